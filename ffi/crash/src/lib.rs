//! Says where a worker has crashed. A handler for the signals of faults prints the signal and a backtrace on
//! standard error, and then lets the signal end the process.
//!
//! That takes more than is safe in a signal handler, but the process is lost anyway. The signal is printed
//! first, with nothing but a write. If the rest crashes or hangs, the process still ends by that signal.
//!
//! The crash may have ruined the heap, or hold its lock. So a program with the [`Allocator`] reports with new
//! memory. Any other one has a thread for that, the *reporter*, to which the C library gives a heap of its
//! own.

mod frames;
mod memory;

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::fmt;
use std::io::{Cursor, Write as _};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::{mem, ptr};

use self::frames::{Located, Registers};
pub use self::frames::{note_throw, print_throw};
pub use self::memory::Allocator;

/// The beginning of the line that sums up a crash. The sanitizers of gcc and clang begin theirs alike.
pub const SUMMARY: &str = "SUMMARY: ";

/// The signals of faults, each with its name and its usual cause.
const SIGNALS: [(c_int, &str, &str); 6] = [
    (libc::SIGSEGV, "SIGSEGV", "an invalid access to memory"),
    (libc::SIGBUS, "SIGBUS", "an invalid access to memory"),
    (libc::SIGABRT, "SIGABRT", "an abort"),
    (libc::SIGFPE, "SIGFPE", "an invalid division"),
    (libc::SIGILL, "SIGILL", "a trap, or an instruction that this processor lacks"),
    (libc::SIGTRAP, "SIGTRAP", "a trap"),
];
/// The most seconds that a report may take. It takes far less, unless it waits for a lock of its own thread.
const REPORT_MAX_S: u32 = 10;
/// The size of the stack on which a thread reports. Its own one may be full.
const STACK_BYTES: usize = 1024 * 1024;
/// The most bytes of a line of the report.
const LINE_MAX_BYTES: usize = 512;

/// What the program did about each of the [`SIGNALS`] before.
static EARLIER: OnceLock<[libc::sigaction; SIGNALS.len()]> = OnceLock::new();
/// The signal that is being reported, or 0.
static FIRST: AtomicI32 = AtomicI32::new(0);

/// Whether the program has the [`Allocator`], and so needs no reporter.
static HAS_ALLOCATOR: AtomicBool = AtomicBool::new(false);
/// The process whose reporter waits, or 0. The child of a `fork` has none.
static REPORTER_IN: AtomicI32 = AtomicI32::new(0);
/// What the reporter waits for.
static FOR_REPORTER: OnceLock<Located> = OnceLock::new();

thread_local! {
    static IS_REPORTING: Cell<bool> = const { Cell::new(false) };
    /// The instruction that has overflowed the stack, while an earlier handler has the signal. That of Rust
    /// aborts.
    static OVERFLOW_AT: Cell<Option<usize>> = const { Cell::new(None) };
}

type Handler = unsafe extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

/// Reports crashes of a program that has the [`Allocator`], until it calls [`report_crashes`]. Handlers that
/// it has, or sets meanwhile, take the place of this.
pub fn report_crashes_of_start() {
    for (signal, ..) in SIGNALS {
        let earlier = action_of(signal);
        if earlier.sa_sigaction == libc::SIG_DFL {
            install(signal, handle_at_start, earlier);
        }
    }
    frames::prepare();
    give_signal_stack();
}

/// Notes that the program has the [`Allocator`].
pub fn note_allocator() {
    HAS_ALLOCATOR.store(true, Ordering::Relaxed);
}

/// Reports crashes of this process from now on. Handlers that it has already come first.
pub fn report_crashes() {
    let earlier = SIGNALS.map(|(signal, ..)| match action_of(signal) {
        own if own.sa_sigaction == handle_at_start as Handler as usize => {
            libc::sigaction { sa_sigaction: libc::SIG_DFL, ..own }
        }
        other => other,
    });
    if EARLIER.set(earlier).is_err() {
        return;
    }
    for ((signal, ..), earlier) in SIGNALS.into_iter().zip(earlier) {
        if earlier.sa_sigaction != libc::SIG_IGN {
            install(signal, handle, earlier);
        }
    }
    frames::prepare();
}

fn install(signal: c_int, handler: Handler, earlier: libc::sigaction) {
    let sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_NODEFER;
    set_action(signal, &libc::sigaction { sa_sigaction: handler as usize, sa_flags, ..earlier });
}

/// Starts the reporter, if crashes are reported, and the program needs one. Without it, the thread that has
/// crashed does its best.
pub fn start_reporter(stack_bytes: usize) {
    /// This allocates nothing before the crash. So the C library then chooses a heap that is not locked.
    extern "C" fn wait(_: *mut c_void) -> *mut c_void {
        IS_REPORTING.set(true);
        SIGNALS.into_iter().for_each(|(signal, ..)| unblock(signal));
        print_and_end(FOR_REPORTER.wait())
    }

    if EARLIER.get().is_none() || HAS_ALLOCATOR.load(Ordering::Relaxed) {
        return;
    }
    // SAFETY: the calls only fill in and read these variables, and `wait` fits a thread. It inherits a mask
    // with all signals, so it takes none that is meant for the program.
    unsafe {
        let (mut options, mut thread, mut all, mut before) = mem::zeroed();
        libc::pthread_attr_init(&raw mut options);
        libc::pthread_attr_setstacksize(&raw mut options, stack_bytes);
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, &raw mut before);
        if libc::pthread_create(&raw mut thread, &raw const options, wait, ptr::null_mut()) == 0 {
            REPORTER_IN.store(libc::getpid(), Ordering::Relaxed);
        }
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, ptr::null_mut());
        libc::pthread_attr_destroy(&raw mut options);
    }
}

/// Lets a write to a closed socket or pipe fail with `EPIPE`, as it does in Rust and Python, unless the
/// program has chosen otherwise. Unlike an ignored signal, a handler is not passed on to other programs.
pub fn survive_broken_pipes() {
    const extern "C" fn nothing(_: c_int) {}

    let earlier = action_of(libc::SIGPIPE);
    if earlier.sa_sigaction == libc::SIG_DFL {
        let (sa_sigaction, sa_flags) = (nothing as extern "C" fn(c_int) as usize, libc::SA_RESTART);
        set_action(libc::SIGPIPE, &libc::sigaction { sa_sigaction, sa_flags, ..earlier });
    }
}

/// Lets this thread report a crash even if its stack is full. That takes memory only then.
pub fn prepare_thread() {
    if EARLIER.get().is_some() {
        give_signal_stack();
    }
}

fn give_signal_stack() {
    if let Some(first) = memory::map(STACK_BYTES) {
        let stack = libc::stack_t { ss_sp: first.cast(), ss_flags: 0, ss_size: STACK_BYTES };
        // SAFETY: the memory is new, has this size, and is never unmapped.
        unsafe { libc::sigaltstack(&raw const stack, ptr::null_mut()) };
    }
}

/// What the kernel tells of a signal.
struct Fault<'a> {
    signal: c_int,
    /// The address of an invalid access. The processor tells none for a pointer outside of the address space.
    address: Option<usize>,
    registers: Registers<'a>,
}

impl Fault<'_> {
    /// # Safety
    /// These are the arguments of a handler with `SA_SIGINFO` that has not ended.
    unsafe fn new(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) -> Self {
        // SAFETY: as the caller promises.
        let (info, context) = unsafe { (&*info, &mut *context.cast::<libc::ucontext_t>()) };
        let is_access = [libc::SIGSEGV, libc::SIGBUS].contains(&signal)
            && info.si_code > 0
            && info.si_code != libc::SI_KERNEL;
        // SAFETY: the kernel has sent the signal for an access, so it has set the address.
        let address = is_access.then(|| unsafe { info.si_addr() }.addr());
        Self { signal, address, registers: Registers::of(context) }
    }

    /// The instruction, if it has overflowed the stack.
    fn overflow_at(&self) -> Option<usize> {
        let is_overflow = self.address.is_some_and(|it| self.registers.is_near_stack(it));
        is_overflow.then(|| self.registers.instruction())
    }
}

unsafe extern "C" fn handle_at_start(
    signal: c_int,
    info: *mut libc::siginfo_t,
    context: *mut c_void,
) {
    // SAFETY: these are the arguments that the kernel has given to this handler.
    report("program", unsafe { Fault::new(signal, info, context) })
}

unsafe extern "C" fn handle(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    let index = SIGNALS.iter().position(|(known, ..)| *known == signal);
    if let Some((index, earlier)) = index.zip(EARLIER.get()).filter(|_| !IS_REPORTING.get()) {
        // SAFETY: these are the arguments that the kernel has given to this handler.
        let before =
            OVERFLOW_AT.replace(unsafe { Fault::new(signal, info, context) }.overflow_at());
        // SAFETY: as above.
        let is_handled = unsafe { is_handled_by(&earlier[index], signal, info, context) };
        OVERFLOW_AT.set(before);
        if is_handled {
            return;
        }
    }
    // SAFETY: as above.
    report("function", unsafe { Fault::new(signal, info, context) })
}

fn report(what: &str, mut fault: Fault<'_>) -> ! {
    let signal = fault.signal;
    if IS_REPORTING.get() {
        // An overwritten return address crashes the unwinder. The frames before that one are sound.
        if frames::stop_unwinding() {
            memory::on_new_stack(STACK_BYTES, &mut || hand_over());
        }
        end(signal)
    }
    // Another thread reports already, and then ends the process.
    while FIRST.compare_exchange(0, signal, Ordering::Relaxed, Ordering::Relaxed).is_err() {
        std::thread::sleep(std::time::Duration::from_secs(REPORT_MAX_S.into()));
    }
    IS_REPORTING.set(true);
    limit_time();

    let Some((_, name, cause)) = SIGNALS.into_iter().find(|(known, ..)| *known == signal) else {
        end(signal)
    };
    let overflow_at = fault.overflow_at().or(OVERFLOW_AT.get().filter(|_| signal == libc::SIGABRT));
    // The line break ends what the function has printed.
    match (overflow_at, fault.address) {
        (Some(_), _) => print(format_args!("\nthe {what} crashed with {name}: a stack overflow")),
        (None, Some(address)) => {
            print(format_args!("\nthe {what} crashed with {name}: {cause}, at {address:#x}"));
        }
        (None, None) => print(format_args!("\nthe {what} crashed with {name}: {cause}")),
    }

    fault.registers.undo_call_of(fault.address);
    let crashed_at =
        overflow_at.filter(|_| signal == libc::SIGABRT).unwrap_or(fault.registers.instruction());
    // The threads that a function starts have a small stack for signals, or none.
    memory::on_new_stack(STACK_BYTES, &mut || {
        frames::unwind_from(crashed_at);
        hand_over();
    });
    end(signal)
}

/// Has the frames printed that were found, by the reporter if there is one.
fn hand_over() -> ! {
    let located = Located::of_crash();
    if REPORTER_IN.load(Ordering::Relaxed) != rustix::process::getpid().as_raw_nonzero().get() {
        print_and_end(&located)
    }
    FOR_REPORTER.get_or_init(|| located);
    loop {
        std::thread::sleep(std::time::Duration::from_secs(REPORT_MAX_S.into()));
    }
}

fn print_and_end(located: &Located) -> ! {
    if let Some(place) = located.print(true) {
        print(format_args!("{SUMMARY}{place}"));
    }
    end(libc::SIGABRT)
}

/// Gives the signal to the program's own handler, if it has one. Some runtimes go on after a fault. Others,
/// like that of Rust, put the default back if the fault is not theirs.
unsafe fn is_handled_by(
    earlier: &libc::sigaction,
    signal: c_int,
    info: *mut libc::siginfo_t,
    context: *mut c_void,
) -> bool {
    let (address, ours) = (earlier.sa_sigaction, action_of(signal));
    if address == libc::SIG_DFL {
        return false;
    }
    // SAFETY: the program has installed this function. The kernel passes three arguments to each handler, and
    // so does this.
    unsafe { mem::transmute::<usize, Handler>(address)(signal, info, context) };

    let has_given_up = action_of(signal).sa_sigaction == libc::SIG_DFL
        || earlier.sa_flags & libc::SA_RESETHAND != 0;
    if has_given_up {
        set_action(signal, &ours);
    }
    !has_given_up
}

fn limit_time() {
    set_handler(libc::SIGALRM, end as extern "C" fn(c_int) -> ! as usize);
    unblock(libc::SIGALRM);
    // SAFETY: this only sets a timer.
    unsafe { libc::alarm(REPORT_MAX_S) };
}

/// Ends the process by the signal that is being reported, or else by this one.
extern "C" fn end(signal: c_int) -> ! {
    let signal = Some(FIRST.load(Ordering::Relaxed)).filter(|first| *first != 0).unwrap_or(signal);
    set_handler(signal, libc::SIG_DFL);
    unblock(signal);
    // SAFETY: both only end the process.
    unsafe {
        libc::raise(signal);
        libc::_exit(128 + signal)
    }
}

fn action_of(signal: c_int) -> libc::sigaction {
    // SAFETY: all zeros are a valid action, and the call only writes to it.
    unsafe {
        let mut action = mem::zeroed();
        libc::sigaction(signal, ptr::null(), &raw mut action);
        action
    }
}

fn set_action(signal: c_int, action: &libc::sigaction) {
    // SAFETY: each action of this module has the default, or a handler whose type fits its flags.
    unsafe { libc::sigaction(signal, action, ptr::null_mut()) };
}

fn set_handler(signal: c_int, sa_sigaction: usize) {
    set_action(signal, &libc::sigaction { sa_sigaction, sa_flags: 0, ..action_of(signal) });
}

fn unblock(signal: c_int) {
    // SAFETY: all zeros are the empty set, and the calls use nothing else.
    unsafe {
        let mut set = mem::zeroed();
        libc::sigaddset(&raw mut set, signal);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const set, ptr::null_mut());
    }
}

/// Prints a line with one write, and without a lock or an allocation. A long line is cut.
fn print(text: fmt::Arguments<'_>) {
    let mut line = [b'\n'; LINE_MAX_BYTES];
    let mut cursor = Cursor::new(&mut line[..LINE_MAX_BYTES - 1]);
    _ = cursor.write_fmt(text);
    let len = cursor.position() as usize + 1;
    _ = rustix::io::write(std::io::stderr(), &line[..len]);
}
