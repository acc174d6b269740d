//! Bytes that stay valid until their function returns. The temporaries of C++ give out such bytes.
//!
//! A loop may make any number of them, and nobody tells when one is no longer used. So:
//!
//! - K1. No value stays in the arena, whose room further reads need. Other values stay in place, up to a
//!   limit. All else is copied.
//! - K2. Beyond a limit, the oldest copies are *closed*: their memory is freed, but their addresses are not
//!   used again. So a late use crashes, and never finds other bytes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use halfmoon_channel::limits::BUFFER_ALIGN_BYTES;

use crate::buffers::{Pages, hm_value};

/// The most bytes of values that stay in place. Views take room that other calls need.
const IN_PLACE_MAX_BYTES: usize = 16 * 1024 * 1024;
/// What a value takes besides its bytes.
const OVERHEAD_BYTES: usize = 256;
/// The most bytes of open copies. That is four of the largest values.
const OPEN_MAX_BYTES: usize = 64 * 1024 * 1024;
/// The most closed blocks. Each may take one of the 65,530 mappings that a process has.
const CLOSED_MAX: usize = 16 * 1024;
/// The least size of a block of copies.
const BLOCK_BYTES: usize = 256 * 1024;
/// So many blocks stay open whatever their size, because one expression may have as many temporaries.
const OPEN_MIN: usize = 4;

/// The copy of some bytes. It stays open for as long as this lives.
pub(crate) struct KeptCopy {
    block: Arc<Pages>,
    offset: usize,
}

/// What one function keeps, or one thread outside of functions.
#[derive(Default)]
struct Kept {
    in_place: Vec<hm_value>,
    in_place_bytes: usize,
    /// The blocks of copies, the newest last, and the used bytes of that one.
    open: VecDeque<Arc<Pages>>,
    used_bytes: usize,
    open_bytes: usize,
    closed: VecDeque<Arc<Pages>>,
}

thread_local! {
    static KEPT: RefCell<Kept> = RefCell::default();
    /// A block of the last function, so that the next one needs no system call.
    static SPARE: RefCell<Option<Arc<Pages>>> = const { RefCell::new(None) };
}

/// Runs a function, and then frees what it has kept.
pub(crate) fn during<T>(function: impl FnOnce() -> T) -> T {
    let outer = KEPT.take();
    let result = function();
    let is_spare = |block: &Arc<Pages>| block.len() == BLOCK_BYTES && Arc::strong_count(block) == 1;
    if let Some(block) = KEPT.replace(outer).open.pop_back().filter(is_spare) {
        SPARE.set(Some(block));
    }
    result
}

/// Whether a value of this length may stay in place. If so, pass it to [`hold`] instead of freeing it.
pub(crate) fn reserve_place(len: usize) -> bool {
    let reserve = |kept: &RefCell<Kept>| {
        let total = &mut kept.borrow_mut().in_place_bytes;
        let fits = *total + len <= IN_PLACE_MAX_BYTES;
        *total += if fits { len + OVERHEAD_BYTES } else { 0 };
        fits
    };
    KEPT.try_with(reserve).unwrap_or(false)
}

/// Frees a value when the function returns.
pub(crate) fn hold(value: hm_value) {
    KEPT.try_with(|kept| kept.borrow_mut().in_place.push(value)).ok();
}

impl KeptCopy {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let copy =
            KEPT.try_with(|kept| kept.borrow_mut().allocate(bytes.len())).unwrap_or_else(|_| {
                // The thread is ending, and has no variables any more.
                let block = Arc::new(Pages::map(bytes.len().max(1)));
                std::mem::forget(Arc::clone(&block));
                Self { block, offset: 0 }
            });
        copy.block.fill(copy.offset, bytes);
        copy
    }

    pub(crate) fn first(&self) -> *const u8 {
        self.block.at(self.offset)
    }
}

impl Kept {
    fn allocate(&mut self, len: usize) -> KeptCopy {
        let len = len.max(1).next_multiple_of(BUFFER_ALIGN_BYTES);
        if let Some(block) = self.open.back().filter(|block| self.used_bytes + len <= block.len()) {
            let offset = self.used_bytes;
            self.used_bytes += len;
            return KeptCopy { block: Arc::clone(block), offset };
        }

        let spare = SPARE.try_with(|spare| spare.borrow_mut().take_if(|_| len <= BLOCK_BYTES));
        let block =
            spare.ok().flatten().unwrap_or_else(|| Arc::new(Pages::map(len.max(BLOCK_BYTES))));
        (self.used_bytes, self.open_bytes) = (len, self.open_bytes + block.len());
        self.open.push_back(Arc::clone(&block));
        self.close_oldest();
        KeptCopy { block, offset: 0 }
    }

    /// Applies K2. A block stays open for a value that still lives, and ends with that.
    fn close_oldest(&mut self) {
        while self.open_bytes > OPEN_MAX_BYTES
            && self.open.len() > OPEN_MIN
            && let Some(mut block) = self.open.pop_front()
        {
            self.open_bytes -= block.len();
            if let Some(pages) = Arc::get_mut(&mut block) {
                pages.close();
                self.closed.push_back(block);
            }
        }
        self.closed.drain(..self.closed.len().saturating_sub(CLOSED_MAX));
    }
}
