//! The bytes that lanes carry in this benchmark. Both ends know them, so a receiver can check each one.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use halfmoon_transport::{Memory, memory};

pub(super) const PATTERN_BYTES: usize = 2 << 20;

/// A wrong byte is read again after this time. If it is right then, it has only come late.
const LATE_BY_MAX: Duration = Duration::from_millis(200);

/// Bytes that do not repeat, from an xorshift generator. All releases have to make the same ones.
pub(super) static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let next = |word: &u64| {
        let word = word ^ (word << 13);
        let word = word ^ (word >> 7);
        Some(word ^ (word << 17))
    };
    let words = std::iter::successors(Some(0x9e37_79b9_7f4a_7c15), next);
    words.take(PATTERN_BYTES / 8).flat_map(u64::to_le_bytes).collect()
});

/// Checks the contents of a message against a part of [`PATTERN`]. An error is a text for people.
pub(super) fn check_message(found: &[u8], part: Range<usize>) -> Result<(), String> {
    let Some(difference) = difference(found, &PATTERN[part]) else { return Ok(()) };
    Err(format!(
        "a message has arrived changed, with a right checksum: {difference}; check the memory of both \
         hosts, and report this"
    ))
}

/// Checks that a write has put a part of [`PATTERN`] at `offset`. An error is a text for people.
pub(super) fn check_write(
    memory: &dyn Memory,
    offset: usize,
    part: Range<usize>,
) -> Result<(), String> {
    let compare = || {
        let mut found = vec![0; part.len()];
        memory::copy_out(memory.words(), offset as u64, &mut found)
            .expect("writes go to places within the memory");
        difference(&found, &PATTERN[part.clone()])
    };
    let Some(difference) = compare() else { return Ok(()) };

    std::thread::sleep(LATE_BY_MAX);
    Err(match compare() {
        None => format!(
            "a write has arrived after the message that follows it: {difference}; check that the adapter \
             keeps the order of writes (`write order` in the lines of doctor)"
        ),
        Some(_) => format!(
            "a write has arrived changed: {difference}; check the firmware and the error counters of both \
             adapters, and the memory of both hosts"
        ),
    })
}

fn difference(found: &[u8], expected: &[u8]) -> Option<String> {
    if found == expected {
        return None;
    }
    let mut wrong =
        (0..).zip(found.iter().zip(expected)).filter(|(_, (found, right))| found != right);
    let Some((index, (byte, right))) = wrong.next() else {
        return Some(format!("it has {} bytes instead of {}", found.len(), expected.len()));
    };
    let (len, others) = (found.len(), wrong.count());
    Some(format!(
        "byte {index} of {len} is {byte:#04x} instead of {right:#04x}, and {others} more are wrong"
    ))
}
