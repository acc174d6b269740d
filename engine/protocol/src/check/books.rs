//! A *book* is a value that is just too long for the records of its program. It stands for the number of its
//! marks, so a lost or a stale range changes the outcome. A record's patch has room for two marks,
//! and a stored one for six.

use super::world::TestValue;

/// The bytes of a mark.
pub(super) const MARK: [u8; 8] = [1; 8];
/// The most marks of a book.
pub(super) const MARKS_MAX: u32 = 10;
const BOOK_BYTES: usize = offset(MARKS_MAX + 3);
/// The longest value in a record.
pub(super) const INLINE_MAX_BYTES: usize = BOOK_BYTES - 1;

/// Where the mark with this index stands. Marks do not touch each other.
pub(super) const fn offset(index: u32) -> usize {
    index as usize * 2 * MARK.len()
}

/// The book that has the marks with these indices.
pub(super) fn with_marks(indices: impl IntoIterator<Item = u32>) -> TestValue {
    let mut bytes = [0; BOOK_BYTES];
    for index in indices {
        bytes[offset(index)..][..MARK.len()].copy_from_slice(&MARK);
    }
    TestValue::small(&bytes)
}

/// The number of marks, if the value is a book.
pub(super) fn marks(value: &TestValue) -> Option<u32> {
    let is_marked = |index: &u32| value.bytes[offset(*index)..].starts_with(&MARK);
    (value.bytes.len() == BOOK_BYTES).then(|| (0..MARKS_MAX).filter(is_marked).map(|_| 1).sum())
}
