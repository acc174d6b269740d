//! Memory for the report of a crash: a heap, and a stack.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr;

use rustix::mm::{MapFlags, ProtFlags};

use super::IS_REPORTING;

/// The least bytes that a report maps at a time.
const CHUNK_BYTES: usize = 4 * 1024 * 1024;

/// The system's allocator, except for the thread that reports a crash. That one takes new pages and frees
/// nothing, because a program in C has often ruined its heap by then.
#[derive(Debug)]
pub struct Allocator;

thread_local! {
    /// The first free byte of the report's last chunk, and the number of free bytes.
    static FREE: Cell<(*mut u8, usize)> = const { Cell::new((ptr::null_mut(), 0)) };
}

/// Maps new memory that is zeroed and never unmapped.
pub(super) fn map(bytes: usize) -> Option<*mut u8> {
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: a null hint lets the kernel choose the address, so no mapping of this process is replaced.
    let mapped = unsafe {
        rustix::mm::mmap_anonymous(ptr::null_mut(), bytes, protection, MapFlags::PRIVATE)
    };
    mapped.ok().map(<*mut _>::cast)
}

/// Runs `work` on a new stack, which is never freed. Does nothing if there is no memory for that.
pub(super) fn on_new_stack(bytes: usize, mut work: &mut dyn FnMut()) {
    extern "C" fn run(work: &mut &mut dyn FnMut()) {
        work();
    }

    if let Some(first) = map(bytes) {
        // SAFETY: the stack is new, and ends at the end of a page.
        unsafe { call_on(&mut work, run, first.wrapping_add(bytes)) };
    }
}

/// Calls `run(work)` on the stack below `top`. An unwinder finds its way back to the old stack.
#[unsafe(naked)]
unsafe extern "C" fn call_on(
    work: &mut &mut dyn FnMut(),
    run: extern "C" fn(&mut &mut dyn FnMut()),
    top: *mut u8,
) {
    #[cfg(target_arch = "x86_64")]
    std::arch::naked_asm!(
        ".cfi_startproc",
        "push rbp",
        ".cfi_def_cfa_offset 16",
        ".cfi_offset rbp, -16",
        "mov rbp, rsp",
        ".cfi_def_cfa_register rbp",
        "mov rsp, rdx",
        "call rsi",
        "leave",
        ".cfi_def_cfa rsp, 8",
        "ret",
        ".cfi_endproc",
    );
    #[cfg(target_arch = "aarch64")]
    std::arch::naked_asm!(
        ".cfi_startproc",
        "stp x29, x30, [sp, #-16]!",
        "mov x29, sp",
        ".cfi_def_cfa x29, 16",
        ".cfi_offset x29, -16",
        ".cfi_offset x30, -8",
        "mov sp, x2",
        "blr x1",
        "mov sp, x29",
        "ldp x29, x30, [sp], #16",
        "ret",
        ".cfi_endproc",
    );
}

/// Zeroed memory from a chunk, or null.
#[cold]
fn take(layout: Layout) -> *mut u8 {
    let (mut next, mut left) = FREE.get();
    let needed = layout.size() + layout.align();
    if left < needed {
        left = needed.max(CHUNK_BYTES);
        let Some(chunk) = map(left) else { return ptr::null_mut() };
        next = chunk;
    }
    FREE.set((next.wrapping_add(needed), left - needed));
    next.wrapping_add(next.addr().wrapping_neg() % layout.align())
}

// SAFETY: `take` gives each byte out once, as aligned as it is asked. A thread reports until the process
// ends, and shares nothing meanwhile. So `System` gets back only what it has given.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if IS_REPORTING.get() {
            return take(layout);
        }
        // SAFETY: the caller promises the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if IS_REPORTING.get() {
            return take(layout);
        }
        // SAFETY: the caller promises the same.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        if !IS_REPORTING.get() {
            // SAFETY: the caller promises the same.
            unsafe { System.dealloc(old, layout) };
        }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !IS_REPORTING.get() {
            // SAFETY: the caller promises the same.
            return unsafe { System.realloc(old, layout, size) };
        }
        let new = Layout::from_size_align(size, layout.align()).map_or(ptr::null_mut(), take);
        if !new.is_null() {
            // SAFETY: both have at least so many bytes, and `new` is new.
            unsafe { new.copy_from_nonoverlapping(old, size.min(layout.size())) };
        }
        new
    }
}
