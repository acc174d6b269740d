//! Finds the frames of a thread that has crashed or thrown an exception, and prints their functions, files
//! and lines.

use std::cell::RefCell;
use std::ffi::{CStr, c_void};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::{mem, ptr};

use super::print;

/// The most frames that are looked at.
const FRAMES_MAX: usize = 64;
/// The most frames that are printed.
const PRINTED_MAX: usize = 32;
/// The most characters of a function's name. Templates of C++ have far more.
const NAME_MAX_CHARS: usize = 200;
/// An access that is this near to the stack pointer has met the end of the stack.
const NEAR_STACK_BYTES: usize = 64 * 1024;
/// The packages whose frames are not printed: the SDK, and the standard library of Rust.
const HIDDEN_PACKAGES: [&str; 8] = [
    "halfmoon::",
    "halfmoon_c::",
    "halfmoon_channel::",
    "halfmoon_crash::",
    "std::",
    "core::",
    "alloc::",
    "__rust",
];
/// The functions of the C library in which an abort or a ruined heap shows, apart from those that begin with
/// `_` or `malloc`. In a static program, only their names tell them from the user's.
const OF_LIBC: [&str; 11] = [
    "abort",
    "calloc",
    "cfree",
    "free",
    "gsignal",
    "munmap_chunk",
    "pthread_kill",
    "raise",
    "realloc",
    "sysmalloc",
    "unlink_chunk",
];

/// The frames of the crash that are found so far, each as the address behind its instruction. The first 0
/// ends them.
static FOUND: [AtomicUsize; FRAMES_MAX] = [const { AtomicUsize::new(0) }; FRAMES_MAX];
static IS_UNWINDING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The same for the last exception of this thread.
    static THROWN: RefCell<[usize; FRAMES_MAX]> = const { RefCell::new([0; FRAMES_MAX]) };
}

/// The registers of the code that a signal has interrupted.
pub(super) struct Registers<'a>(&'a mut libc::mcontext_t);

impl<'a> Registers<'a> {
    pub(super) const fn of(context: &'a mut libc::ucontext_t) -> Self {
        Self(&mut context.uc_mcontext)
    }

    pub(super) const fn is_near_stack(&self, address: usize) -> bool {
        self.stack().abs_diff(address) < NEAR_STACK_BYTES
    }

    /// No backtrace leads out of an address without code, such as that of a null pointer to a function. So if
    /// the access to `address` was a call, this goes back into that call's instruction.
    pub(super) fn undo_call_of(&mut self, address: Option<usize>) {
        if address == Some(self.instruction()) {
            self.undo_call();
        }
    }
}

#[cfg(target_arch = "x86_64")]
impl Registers<'_> {
    pub(super) const fn instruction(&self) -> usize {
        self.0.gregs[libc::REG_RIP as usize] as usize
    }

    const fn stack(&self) -> usize {
        self.0.gregs[libc::REG_RSP as usize] as usize
    }

    fn undo_call(&mut self) {
        // SAFETY: a call has just put its return address there. If not, the read may crash, which only ends
        // the report.
        let after = unsafe { ptr::with_exposed_provenance::<i64>(self.stack()).read_unaligned() };
        self.0.gregs[libc::REG_RIP as usize] = after.wrapping_sub(1);
        self.0.gregs[libc::REG_RSP as usize] += size_of::<i64>() as i64;
    }
}

#[cfg(target_arch = "aarch64")]
impl Registers<'_> {
    pub(super) const fn instruction(&self) -> usize {
        self.0.pc as usize
    }

    const fn stack(&self) -> usize {
        self.0.sp as usize
    }

    fn undo_call(&mut self) {
        const LINK_REGISTER: usize = 30;
        self.0.pc = self.0.regs[LINK_REGISTER].wrapping_sub(4);
    }
}

/// A function in a backtrace.
struct Frame {
    text: String,
    /// Whether the function is likely to be one that the user has written.
    is_own: bool,
}

/// Frames, each with the file from which it was loaded.
pub(super) struct Located([Option<Origin>; FRAMES_MAX]);

#[derive(Clone, Copy)]
struct Origin {
    /// The address behind the frame's instruction, and that of the instruction in its file.
    address: usize,
    offset: usize,
    /// The file, and the exported name before the instruction. Either may be empty.
    file: &'static CStr,
    name: &'static CStr,
}

/// In a static program, the unwinder allocates when it is first used. A crash is too late for that.
pub(super) fn prepare() {
    // SAFETY: this has no state of its own, so it needs no lock.
    unsafe { backtrace::trace_unsynchronized(|_| false) };
}

/// Finds the frames from the instruction `crashed_at` outwards. This may crash.
pub(super) fn unwind_from(crashed_at: usize) {
    FOUND[0].store(crashed_at.wrapping_add(1), Ordering::SeqCst);
    let (mut free, mut is_outside) = (FOUND[1..].iter(), false);
    let note = |frame: &backtrace::Frame| {
        // The frames before are those of handlers. All after have the address behind their call.
        let address = frame.ip().addr();
        if !is_outside {
            is_outside = address == crashed_at;
            return true;
        }
        free.next().map(|place| place.store(address, Ordering::SeqCst)).is_some()
    };
    IS_UNWINDING.store(true, Ordering::SeqCst);
    // SAFETY: as in `prepare`.
    unsafe { backtrace::trace_unsynchronized(note) };
    stop_unwinding();
}

/// Returns whether [`unwind_from`] was under way.
pub(super) fn stop_unwinding() -> bool {
    IS_UNWINDING.swap(false, Ordering::SeqCst)
}

/// Notes the frames of an exception while they are still there. `personality` is the address of the function
/// that calls this, and that the unwinder has called in its search for a handler.
pub fn note_throw(personality: usize) {
    THROWN.with_borrow_mut(|thrown| {
        *thrown = [0; FRAMES_MAX];
        let (mut free, mut outside) = (thrown.iter_mut(), 0);
        let note = |frame: &backtrace::Frame| {
            outside += usize::from(outside > 0 || frame.symbol_address().addr() == personality);
            // The first two are the personality and the unwinder.
            outside <= 2 || free.next().map(|place| *place = frame.ip().addr()).is_some()
        };
        // SAFETY: as in `prepare`.
        unsafe { backtrace::trace_unsynchronized(note) };
    });
}

/// Prints a line, and the frames that [`note_throw`] has noted. Returns the first one of the program's own.
#[must_use]
pub fn print_throw(line: &str) -> Option<String> {
    print(format_args!("\n{line}"));
    Located::new(&THROWN.replace([0; FRAMES_MAX])).print(false)
}

impl Located {
    /// The thread that has crashed has to call this, because it may hold the loader's lock. Allocates
    /// nothing.
    pub(super) fn of_crash() -> Self {
        Self::new(&FOUND.each_ref().map(|address| address.load(Ordering::SeqCst)))
    }

    fn new(addresses: &[usize; FRAMES_MAX]) -> Self {
        Self(addresses.map(|address| (address != 0).then(|| Origin::of(address))))
    }

    /// Prints the frames. Returns the first one of the program's own.
    pub(super) fn print(&self, has_crashed: bool) -> Option<String> {
        let mut place = None;
        let frames = self.0.iter().map_while(|origin| Some(origin.as_ref()?.frames(has_crashed)));
        for (number, frame) in frames.flatten().take(PRINTED_MAX).enumerate() {
            print(format_args!("  #{number} {}", frame.text));
            place = place.or(frame.is_own.then_some(frame.text));
        }
        place
    }
}

impl Origin {
    fn of(address: usize) -> Self {
        // SAFETY: all zeros are valid, and `dladdr` only writes to them. Its texts are null or end with a
        // NUL. They stay while their file is loaded, and the thread that asks runs code of that file.
        unsafe {
            let mut found: libc::Dl_info = mem::zeroed();
            libc::dladdr(ptr::without_provenance(address - 1), &raw mut found);
            let [file, name] = [found.dli_fname, found.dli_sname]
                .map(|text| if text.is_null() { c"" } else { CStr::from_ptr(text) });
            Self { address, offset: address - 1 - found.dli_fbase.addr(), file, name }
        }
    }

    /// The functions that have the instruction: those that were inlined, and then the outer one.
    fn frames(&self, has_crashed: bool) -> Vec<Frame> {
        let (file, offset) = (self.file.to_string_lossy(), self.offset);
        let file_name = file.rsplit('/').next().unwrap_or_default();
        // To find the lines of these would use their heap, and tell little.
        if ["libc.so", "libstdc++.so", "libc++", "libgcc_s.so"]
            .iter()
            .any(|it| file_name.starts_with(it))
        {
            let name = backtrace::SymbolName::new(self.name.to_bytes());
            let name =
                if name.as_bytes().is_empty() { "?".to_owned() } else { format!("{name:#}") };
            return vec![Frame { text: format!("in {name}, of {file_name}"), is_own: false }];
        }

        let (mut frames, mut is_known) = (Vec::new(), false);
        let note = |symbol: &backtrace::Symbol| {
            is_known = true;
            frames.extend(frame_of(symbol));
        };
        let pointer: *mut c_void = ptr::without_provenance_mut(self.address);
        if has_crashed {
            // SAFETY: only one thread reports. If the program resolves a backtrace of its own meanwhile, the
            // worst is a crash, which only ends the report.
            unsafe { backtrace::resolve_unsynchronized(pointer, note) };
        } else {
            backtrace::resolve(pointer, note);
        }

        if !is_known {
            frames.push(match file_name {
                "" => {
                    Frame { text: format!("at {offset:#x}, where no code is known"), is_own: false }
                }
                _ => Frame { text: format!("at offset {offset:#x} of {file_name}"), is_own: true },
            });
        }
        frames
    }
}

/// `None` for a frame that is not printed.
fn frame_of(symbol: &backtrace::Symbol) -> Option<Frame> {
    let name = symbol.name().map_or("?".to_owned(), |name| format!("{name:#}"));
    let file = symbol.filename().map(|file| file.to_string_lossy()).unwrap_or_default();
    let is_hidden = HIDDEN_PACKAGES.iter().any(|it| name.trim_start_matches('<').starts_with(it));
    if is_hidden || file.starts_with("/rustc/") || file.ends_with("/halfmoon.hpp") {
        return None;
    }

    let stem = name.split('.').next().unwrap_or_default();
    let is_of_libc = symbol.lineno().is_none()
        && (stem.starts_with('_') || stem.starts_with("malloc") || OF_LIBC.contains(&stem));
    let is_of_system = file.starts_with("/usr/include/") || file.contains("/include/c++/");
    let is_own =
        !name.starts_with("hm_") && !name.starts_with("__") && !is_of_libc && !is_of_system;
    let name: String = name.chars().take(NAME_MAX_CHARS).collect();
    let place = symbol.lineno().map(|line| format!(", at {file}:{line}")).unwrap_or_default();
    Some(Frame { text: format!("in {name}{place}"), is_own })
}
