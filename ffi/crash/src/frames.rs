//! Finds the frames of a thread that has crashed, and prints their functions, files and lines.

use std::ffi::{CStr, c_void};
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
const HIDDEN_PACKAGES: [&str; 7] =
    ["halfmoon::", "halfmoon_c::", "halfmoon_channel::", "std::", "core::", "alloc::", "__rust"];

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

/// Prints the frames from the instruction `crashed_at` outwards. Returns the first one of the program's own.
pub(super) fn print_frames(crashed_at: usize) -> Option<String> {
    let mut addresses = Vec::new();
    let note = |frame: &backtrace::Frame| {
        // The frames before are those of this handler. All after have the address behind their call.
        match frame.ip().addr() {
            address if !addresses.is_empty() => addresses.push(address),
            address if address == crashed_at => addresses.push(address + 1),
            _ => {}
        }
        addresses.len() < FRAMES_MAX
    };
    // SAFETY: this has no state of its own, so it needs no lock.
    unsafe { backtrace::trace_unsynchronized(note) };

    let mut place = None;
    let frames = addresses.into_iter().filter(|address| *address != 0).flat_map(frames_before);
    for (number, frame) in frames.take(PRINTED_MAX).enumerate() {
        print(format_args!("  #{number} {}", frame.text));
        place = place.or(frame.is_own.then_some(frame.text));
    }
    place
}

/// The functions that have the instruction before an address: those that were inlined, and then the outer
/// one.
fn frames_before(address: usize) -> Vec<Frame> {
    let pointer = ptr::without_provenance_mut(address);
    let (file, name, offset) = loaded_from(pointer);
    let file_name = file.rsplit('/').next().unwrap_or_default();
    // To find the lines of these would use their heap, and tell little.
    if ["libc.so", "libstdc++.so", "libc++", "libgcc_s.so"]
        .iter()
        .any(|it| file_name.starts_with(it))
    {
        let name = backtrace::SymbolName::new(name.as_bytes());
        let name = if name.as_bytes().is_empty() { "?".to_owned() } else { format!("{name:#}") };
        return vec![Frame { text: format!("in {name}, of {file_name}"), is_own: false }];
    }

    let (mut frames, mut is_known) = (Vec::new(), false);
    let note = |symbol: &backtrace::Symbol| {
        is_known = true;
        frames.extend(frame_of(symbol));
    };
    // SAFETY: only one thread reports. If the program resolves a backtrace of its own meanwhile, the worst is
    // a crash, which only ends the report.
    unsafe { backtrace::resolve_unsynchronized(pointer, note) };
    if !is_known {
        frames.push(Frame { text: format!("at offset {offset:#x} of {file_name}"), is_own: true });
    }
    frames
}

/// `None` for a frame that is not printed.
fn frame_of(symbol: &backtrace::Symbol) -> Option<Frame> {
    let name = symbol.name().map_or("?".to_owned(), |name| format!("{name:#}"));
    let file = symbol.filename().map(|file| file.to_string_lossy()).unwrap_or_default();
    let is_hidden = HIDDEN_PACKAGES.iter().any(|it| name.trim_start_matches('<').starts_with(it));
    if is_hidden || file.starts_with("/rustc/") || file.ends_with("/halfmoon.hpp") {
        return None;
    }

    let is_own =
        !name.starts_with("hm_") && !name.starts_with("__") && !file.starts_with("/usr/include/");
    let name: String = name.chars().take(NAME_MAX_CHARS).collect();
    let place = symbol.lineno().map(|line| format!(", at {file}:{line}")).unwrap_or_default();
    Some(Frame { text: format!("in {name}{place}"), is_own })
}

/// The file from which an address was loaded, the exported name before it, and its offset in the file.
fn loaded_from(address: *const c_void) -> (String, String, usize) {
    // SAFETY: all zeros are valid, and `dladdr` only writes to them. Its texts are null or end with a NUL.
    unsafe {
        let mut found: libc::Dl_info = mem::zeroed();
        libc::dladdr(address, &raw mut found);
        let [file, name] = [found.dli_fname, found.dli_sname].map(|text| {
            if text.is_null() {
                String::new()
            } else {
                CStr::from_ptr(text).to_string_lossy().into()
            }
        });
        (file, name, address.addr() - 1 - found.dli_fbase.addr())
    }
}
