//! Memory for the report of a crash.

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
