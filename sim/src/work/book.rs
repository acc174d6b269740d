//! One of the counters is a *book*: a value that most engines store, and that each increment changes in a
//! few places. All of its bytes follow from its count. So each read checks the whole value.

use std::ops::Range;

use halfmoon_wire::limits::SHORT_MAX_BYTES;

use super::programs::encode_number;

/// The number of the counter that is a book.
pub(super) const COUNTER: u8 = 1;

/// Each increment fills the next slot. So a patch outgrows its limit after about ten of them.
const SLOT_BYTES: usize = 32;
const SLOTS: usize = SHORT_MAX_BYTES / SLOT_BYTES;
/// The book grows by a slot with each increment, and shrinks again after this many.
const GROWS: usize = 4;

/// The book with this count: the count, the slots, and what it has grown by.
pub(super) fn value(count: i64) -> Vec<u8> {
    let (mut book, count) = (encode_number(count), count as usize);
    for slot in 0..SLOTS {
        let fillings = (count + SLOTS - slot) / SLOTS;
        book.extend([fillings as u8; SLOT_BYTES]);
    }
    for earlier in count - count % GROWS..count {
        book.extend([earlier as u8; SLOT_BYTES]);
    }
    book
}

/// The ranges in which a book differs from that with the count before. `None`: ranges cannot make it.
pub(super) fn changes(count: i64) -> Option<[Range<usize>; 3]> {
    let (len, count) = (value(count).len(), count as usize);
    let slot = size_of::<i64>() + count % SLOTS * SLOT_BYTES;
    let ranges = [slot..slot + SLOT_BYTES, len - SLOT_BYTES..len, 0..size_of::<i64>()];
    (count > 1 && !count.is_multiple_of(GROWS)).then_some(ranges)
}
