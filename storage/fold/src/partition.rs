//! Says in which part of a state store each key lies (F7 in `lib.rs`). This belongs to the format on disk.

use halfmoon_wire::{ObjectKey, broken, registry, wait};
use xxhash_rust::xxh3::xxh3_64;

use crate::key::{self, Kind};

/// The division of a state store into parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Partition(usize);

impl Default for Partition {
    fn default() -> Self {
        Self::ONE
    }
}

impl Partition {
    /// All keys are in one part.
    pub const ONE: Self = Self(1);

    /// The most parts. With these, a store carries more than a sequencer.
    pub const PARTS_MAX: u8 = 8;

    /// A division into this many parts. `None` if there are none, or too many.
    #[must_use]
    pub fn new(parts: usize) -> Option<Self> {
        (1..=Self::PARTS_MAX.into()).contains(&parts).then_some(Self(parts))
    }

    /// The number of parts.
    #[must_use]
    pub const fn parts(self) -> usize {
        self.0
    }

    /// The part that has this key, counted from 0.
    #[must_use]
    pub fn part_of(self, key: &[u8]) -> usize {
        if self == Self::ONE {
            return 0;
        }
        subject(key).and_then(hash).map_or(0, |hash| (hash % self.0 as u64) as usize)
    }
}

/// The key that a reminder is about. Every other key stands for itself.
fn subject(key: &[u8]) -> Option<&[u8]> {
    if !Kind::REMINDERS.iter().any(|kind| kind.matches(key)) {
        return Some(key);
    }
    if Kind::NeedReminder.matches(key) || broken!(ReminderInOtherPart) {
        return None;
    }
    let (_, about) = key::parse_reminder(key)?;
    let besides = if Kind::TombstoneReminder.matches(key) { key::TOMBSTONE_BYTES } else { 0 };
    about.get(..about.len().checked_sub(besides)?)
}

/// `None` for binaries, and for everything that says whether they are needed. That is in part 0.
fn hash(key: &[u8]) -> Option<u64> {
    if Kind::Result.matches(key) {
        // These bytes are the key of the object that has the root's stored values.
        return Some(xxh3_64(&u128::from_be_bytes(*key.last_chunk()?).to_le_bytes()));
    }
    if Kind::Binary.matches(key) {
        return None;
    }
    let (object, _) = key::parse_object(key)?;
    (!names_binaries(object)).then(|| xxh3_64(object.key))
}

fn names_binaries(object: ObjectKey<'_>) -> bool {
    let is_need = object.table == wait::TABLE && object.key.first() == Some(&wait::NEED);
    (is_need && !broken!(NeedInOtherPart)) || object.table == registry::Part::new(0).object().table
}
