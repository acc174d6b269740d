//! Decides which rows of a file are written. Only hashes of their keys and values are kept.

use std::hash::{BuildHasher as _, RandomState};

use anyhow::{Context as _, ensure};
use halfmoon_api::objects::Object;

/// The most rows of a file. Each takes 32 bytes of memory.
const ROWS_MAX: u32 = 100_000_000;

pub(super) const CHANGED: &str = "the file has changed while it was read";

/// What becomes of a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// It is written.
    New,
    /// The last row with its key has the same value.
    Repeated,
    /// The last row with its key has another value.
    Overruled,
    /// The table has its value. Another write might undo that of a function.
    Stored,
    /// The table has another value.
    Differs,
}

struct Row {
    /// With 64 bits, a key of a large table might pass for one of a large file.
    key: [u64; 2],
    value: u64,
    number: u32,
    fate: Fate,
}

#[derive(Default)]
pub(super) struct Plan {
    hashers: [RandomState; 2],
    /// After [`Self::find_repeats`], they are in the order of their keys, and then of their numbers.
    rows: Vec<Row>,
}

impl Plan {
    /// Adds the next row of the file.
    pub(super) fn add(&mut self, object: &Object) -> anyhow::Result<()> {
        let number = u32::try_from(self.rows.len())?;
        ensure!(number < ROWS_MAX, "the file has more than {ROWS_MAX} rows; import it in parts");
        let (key, value) = self.hashes(object);
        self.rows.push(Row { key, value, number, fate: Fate::New });
        Ok(())
    }

    /// Has to be called once, after the last row was added.
    pub(super) fn find_repeats(&mut self) {
        self.rows.sort_unstable_by_key(|row| (row.key, row.number));
        for same_key in self.rows.chunk_by_mut(|one, next| one.key == next.key) {
            let [earlier @ .., last] = same_key else { continue };
            for row in earlier {
                row.fate = if row.value == last.value { Fate::Repeated } else { Fate::Overruled };
            }
        }
    }

    /// Notes that the table has this object.
    pub(super) fn note_stored(&mut self, object: &Object) {
        let (key, value) = self.hashes(object);
        let end = self.rows.partition_point(|row| row.key <= key);
        if let Some(last) = self.rows[..end].last_mut().filter(|row| row.key == key) {
            last.fate = if last.value == value { Fate::Stored } else { Fate::Differs };
        }
    }

    /// The fate of the row with this number. Fails if that row was another object when it was added.
    pub(super) fn fate(&self, number: u64, object: &Object) -> anyhow::Result<Fate> {
        let (key, value) = self.hashes(object);
        let found =
            self.rows.binary_search_by_key(&(key, number), |row| (row.key, row.number.into()));
        let row = found.ok().map(|index| &self.rows[index]).filter(|row| row.value == value);
        Ok(row.context(CHANGED)?.fate)
    }

    pub(super) fn count(&self, fate: Fate) -> u64 {
        self.rows.iter().filter(|row| row.fate == fate).count() as u64
    }

    pub(super) const fn len(&self) -> u64 {
        self.rows.len() as u64
    }

    fn hashes(&self, Object { key, value }: &Object) -> ([u64; 2], u64) {
        (self.hashers.each_ref().map(|it| it.hash_one(key)), self.hashers[0].hash_one(value))
    }
}
