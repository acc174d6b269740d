//! Says where a worker has crashed. A handler for the signals of faults prints the signal and a backtrace on
//! standard error, and then lets the signal end the process.
//!
//! That takes more than is safe in a signal handler, but the process is lost anyway. The signal is printed
//! first, with nothing but a write. If the rest crashes or hangs, the process still ends by that signal.

mod frames;
mod memory;

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::fmt;
use std::io::{Cursor, Write as _};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI32, Ordering};
use std::{mem, ptr};

use self::frames::Registers;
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

thread_local! {
    static IS_REPORTING: Cell<bool> = const { Cell::new(false) };
}

type Handler = unsafe extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

/// Reports crashes of this process from now on. Handlers that it has already come first.
pub fn report_crashes() {
    let earlier = SIGNALS.map(|(signal, ..)| action_of(signal));
    if EARLIER.set(earlier).is_err() {
        return;
    }
    for ((signal, ..), earlier) in SIGNALS.into_iter().zip(earlier) {
        if earlier.sa_sigaction != libc::SIG_IGN {
            let sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_NODEFER;
            let sa_sigaction = handle as Handler as usize;
            set_action(signal, &libc::sigaction { sa_sigaction, sa_flags, ..earlier });
        }
    }
}

/// Lets this thread report a crash even if its stack is full. That takes memory only then.
pub fn prepare_thread() {
    if EARLIER.get().is_some()
        && let Some(first) = memory::map(STACK_BYTES)
    {
        let stack = libc::stack_t { ss_sp: first.cast(), ss_flags: 0, ss_size: STACK_BYTES };
        // SAFETY: the memory is new, has this size, and is never unmapped.
        unsafe { libc::sigaltstack(&raw const stack, ptr::null_mut()) };
    }
}

unsafe extern "C" fn handle(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    let index = SIGNALS.iter().position(|(known, ..)| *known == signal);
    let Some((index, earlier)) = index.zip(EARLIER.get()).filter(|_| !IS_REPORTING.get()) else {
        end(signal)
    };
    // SAFETY: these are the arguments that the kernel has given to this handler.
    if unsafe { is_handled_by(&earlier[index], signal, info, context) } {
        return;
    }
    // Another thread reports already, and then ends the process.
    while FIRST.compare_exchange(0, signal, Ordering::Relaxed, Ordering::Relaxed).is_err() {
        std::thread::sleep(std::time::Duration::from_secs(REPORT_MAX_S.into()));
    }
    IS_REPORTING.set(true);
    limit_time();

    // SAFETY: with `SA_SIGINFO`, the kernel passes both, and they stay until this handler ends.
    let (info, context) = unsafe { (&*info, &mut *context.cast::<libc::ucontext_t>()) };
    let is_access = info.si_code > 0 && [libc::SIGSEGV, libc::SIGBUS].contains(&signal);
    // SAFETY: the kernel has sent the signal for an access, so it has set the address.
    let address = is_access.then(|| unsafe { info.si_addr() }.addr());
    let (mut registers, (_, name, cause)) = (Registers::of(context), SIGNALS[index]);

    // The line break ends what the function has printed.
    match address {
        Some(address) if registers.is_near_stack(address) => {
            print(format_args!("\nthe function crashed with {name}: a stack overflow"));
        }
        Some(address) => {
            print(format_args!("\nthe function crashed with {name}: {cause}, at {address:#x}"));
        }
        None => print(format_args!("\nthe function crashed with {name}: {cause}")),
    }
    if has_room() {
        registers.undo_call_of(address);
        if let Some(place) = frames::print_frames(registers.instruction()) {
            print(format_args!("{SUMMARY}{place}"));
        }
    }
    end(signal)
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

/// Whether the stack of this handler is large enough for a backtrace. Rust gives the threads that a function
/// starts a small one.
fn has_room() -> bool {
    let mut stack = libc::stack_t { ss_sp: ptr::null_mut(), ss_flags: 0, ss_size: 0 };
    // SAFETY: this only writes to `stack`.
    unsafe { libc::sigaltstack(ptr::null(), &raw mut stack) };
    stack.ss_flags & libc::SS_ONSTACK == 0 || stack.ss_size >= STACK_BYTES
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
