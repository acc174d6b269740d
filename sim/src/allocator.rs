//! The simulator's allocator. A run makes countless small allocations, and thousands of large ones that it
//! hardly touches, such as the rings of lanes.
//!
//! glibc maps each large one separately, as `.cargo/config.toml` asks, and so need not clear it. But it
//! prefers free room in its heap, and clearing that takes half of a run's time. So small allocations stay out
//! of that heap.

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// The size from which glibc maps an allocation.
const LARGE_BYTES: usize = 128 << 10;

#[global_allocator]
static ALLOCATOR: BySize = BySize;

struct BySize;

fn allocator_for(layout: Layout) -> &'static dyn GlobalAlloc {
    if layout.size() < LARGE_BYTES { &MiMalloc } else { &System }
}

// SAFETY: A block is freed with the layout with which it was allocated, and so by the same allocator.
unsafe impl GlobalAlloc for BySize {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller keeps the same contract.
        unsafe { allocator_for(layout).alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller keeps the same contract.
        unsafe { allocator_for(layout).alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The caller keeps the same contract.
        unsafe { allocator_for(layout).dealloc(block, layout) }
    }
}
