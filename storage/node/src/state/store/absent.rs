//! Tells at once that a part has no base with some key. A batch of new ids asks for thousands of such keys,
//! and the database would look into a filter of each level for each of them.
//!
//! So a part that often finds no base makes one Bloom filter of all their keys, in memory. It also does so at
//! its first large fold, if it is still small enough for that to cost nothing.
//!
//! - A1. A key is added to the filter before its batch is written, and also to a filter that is being made.
//! - A2. A new filter begins between two batches. It answers only once it has all keys of the database.
//! - A3. No key is taken out. A filter that is often mistaken is made anew, and so loses deleted keys.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Instant;

use fjall::{Keyspace, UserKey};
use halfmoon_fold::key::Kind;
use halfmoon_wire::broken;
use xxhash_rust::xxh3::xxh3_64;

use crate::limits::STORE_WATCH_EVERY;

/// No filter is made that would have more keys in a word. With 4, it is mistaken for 0.5 % of the others,
/// with 8 for 3 %, and with 16 for 17 %.
const KEYS_PER_WORD_MAX: u64 = 16;
/// A key sets this many bits, all in one word. So a look costs one access to memory.
const BITS_PER_KEY: usize = 4;
/// The first filter is made once the database was asked in vain for its keys divided by this number.
const FIRST_AFTER_SHARE: u64 = 256;
/// The same for later ones. Those reads have then taken about as long as it takes to make a filter.
const NEXT_AFTER_SHARE: u64 = 2;
/// No filter is made for fewer reads in vain.
const READS_LEAST: u64 = 8 * 1024;
/// A part with up to this many keys is small.
const SMALL_KEYS_MAX: u64 = 1 << 18;
/// The pause after a piece is this many times as long as the piece took. So calls hardly notice.
const REST_FACTOR: u32 = 3;
/// The keys are read in pieces of this many, so that no merge has to keep its old files for long.
const PIECE_KEYS: usize = 16 * 1024;

/// The filter of one part.
pub(super) struct AbsentBases {
    words: u64,
    current: RwLock<Option<Arc<Bloom>>>,
    /// The filter that is being made. The writing thread has the lock until its batch is written (A2).
    next: Mutex<Option<Arc<Bloom>>>,
    /// How often the database has found no base since the current filter was made.
    reads_in_vain: AtomicU64,
}

struct Bloom(Box<[AtomicU64]>);

impl Bloom {
    fn place(&self, key: &[u8]) -> (&AtomicU64, u64) {
        let hash = xxh3_64(key);
        let bytes = hash.to_le_bytes();
        let bits = bytes[..BITS_PER_KEY].iter().fold(0, |bits, byte| bits | 1 << (byte % 64));
        (&self.0[(hash >> 32) as usize % self.0.len()], bits)
    }

    fn add(&self, key: &[u8]) {
        let (word, bits) = self.place(key);
        word.fetch_or(bits, Ordering::Release);
    }

    fn may_have(&self, key: &[u8]) -> bool {
        let (word, bits) = self.place(key);
        word.load(Ordering::Acquire) & bits == bits
    }
}

impl AbsentBases {
    /// A filter takes `bytes`. While the next one is made, there are two.
    pub(super) fn new(bytes: u64) -> Self {
        let (current, next, reads_in_vain) = Default::default();
        Self { words: (bytes / 8).max(1), current, next, reads_in_vain }
    }

    fn current(&self) -> Option<Arc<Bloom>> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads a key with `read`, unless the part is known to have no such base.
    pub(super) fn read<T, E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        if !Kind::Base.matches(key) {
            return read();
        }
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        if current.as_ref().is_some_and(|filter| !filter.may_have(key)) {
            return Ok(None);
        }
        drop(current);
        let found = read()?;
        self.reads_in_vain.fetch_add(found.is_none().into(), Ordering::Relaxed);
        Ok(found)
    }

    /// Has `write` write a batch, which gives values to these keys (A1).
    pub(super) fn write<'a, T>(
        &self,
        keys: impl Iterator<Item = &'a [u8]> + Clone,
        write: impl FnOnce() -> T,
    ) -> T {
        let next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let current = self.current().filter(|_| !broken!(BaseFilterMissesWrite));
        for filter in current.iter().chain(next.iter().filter(|_| !broken!(NextFilterMissesWrite)))
        {
            keys.clone().filter(|key| Kind::Base.matches(key)).for_each(|key| filter.add(key));
        }
        write()
    }

    /// Notes that the part has got a large fold.
    pub(super) fn note_large_fold(&self, values: &Keyspace) {
        if self.current().is_none() && values.approximate_len() as u64 <= SMALL_KEYS_MAX {
            self.reads_in_vain.fetch_max(READS_LEAST, Ordering::Relaxed);
        }
    }

    /// Whether a new filter is worth making (A3).
    pub(super) fn is_due(&self, values: &Keyspace) -> bool {
        let reads = self.reads_in_vain.load(Ordering::Relaxed);
        reads >= READS_LEAST && {
            let keys = values.approximate_len() as u64;
            let share = if self.current().is_some() { NEXT_AFTER_SHARE } else { FIRST_AFTER_SHARE };
            reads >= keys / share && keys <= KEYS_PER_WORD_MAX * self.words
        }
    }

    /// Makes a new filter. It is given up if `goes_on` does not hold between two pieces.
    fn renew(&self, values: &Keyspace, goes_on: impl FnMut() -> bool) {
        let filter = Arc::new(Bloom((0..self.words).map(|_| AtomicU64::new(0)).collect()));
        *self.next.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(&filter));

        // A reader that needs damaged keys meets the same error, and reports it.
        let is_whole = add_all(&filter, values, goes_on).unwrap_or(false);
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        if is_whole || broken!(BaseFilterAnswersEarly) {
            *self.current.write().unwrap_or_else(PoisonError::into_inner) = Some(filter);
        }
        *next = None;
        self.reads_in_vain.store(0, Ordering::Relaxed);
    }
}

/// Returns whether it has added the keys of all bases.
fn add_all(
    filter: &Bloom,
    values: &Keyspace,
    mut goes_on: impl FnMut() -> bool,
) -> fjall::Result<bool> {
    let mut after = UserKey::from([Kind::Base as u8]);
    while goes_on() {
        let mut piece = values.range((Excluded(after.clone()), Unbounded));
        for _ in 0..PIECE_KEYS {
            match piece.next().map(fjall::Guard::key).transpose()? {
                Some(key) if Kind::Base.matches(&key) => after = key,
                Some(_) | None => return Ok(true),
            }
            filter.add(&after);
        }
    }
    Ok(false)
}

/// Makes filters on request, until the sender of `requests` is dropped.
pub(super) fn run(bases: &AbsentBases, values: &Keyspace, requests: &Receiver<()>) {
    while requests.recv().is_ok() {
        let mut began = Instant::now();
        let rest = || {
            let pause = (began.elapsed() * REST_FACTOR).min(STORE_WATCH_EVERY);
            let answer = requests.recv_timeout(pause);
            began = Instant::now();
            answer != Err(RecvTimeoutError::Disconnected)
        };
        if bases.is_due(values) {
            bases.renew(values, rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use halfmoon_fold::{Key, StoreContents as _, key};
    use halfmoon_wire::ObjectKey;

    use super::super::embedded::Caches;
    use super::super::merge::GarbageCounter;
    use super::super::parts::Parts;
    use super::*;
    use crate::stagger::Stagger;

    fn base(number: usize) -> Key {
        key::base(ObjectKey { table: "t", key: &number.to_be_bytes() })
    }

    fn write(parts: &Parts, numbers: impl Iterator<Item = usize>) {
        let keys = Vec::from_iter(numbers.map(base));
        let changes = Vec::from_iter(keys.iter().map(|key| (&**key, Some(&[7; 10][..]))));
        let mut garbage = GarbageCounter::new(sync_channel(1).0, Stagger::default());
        parts.first().commit(&changes, &mut garbage).unwrap();
    }

    fn found(parts: &Parts, numbers: impl Iterator<Item = usize>) -> usize {
        numbers.filter(|number| parts.get(&base(*number)).unwrap().is_some()).count()
    }

    #[test]
    fn each_base_is_found_whenever_it_was_written() {
        let (dir, end) = (tempfile::tempdir().unwrap(), PIECE_KEYS + 200);
        let parts = Parts::open(dir.path(), None, Caches::SMALL).unwrap();
        let (bases, values) = (&parts.first().absent, &parts.first().values);
        write(&parts, 100..end);

        let mut pieces = 0..1;
        bases.renew(values, || pieces.next().is_some());
        assert_eq!(found(&parts, 0..end), end - 100);

        // The later writes are before the keys that are still to be read.
        let mut numbers = 0..;
        let write_next = || {
            write(&parts, numbers.next().into_iter());
            true
        };
        bases.renew(values, write_next);
        write(&parts, 2..100);
        assert_eq!(found(&parts, 0..2 * end), end);
    }

    #[test]
    fn after_many_reads_in_vain_a_filter_answers_nearly_all_of_them() {
        let (dir, count) = (tempfile::tempdir().unwrap(), usize::try_from(READS_LEAST).unwrap());
        let parts = Parts::open(dir.path(), None, Caches::SMALL).unwrap();
        let (bases, values) = (&parts.first().absent, &parts.first().values);
        write(&parts, 0..count);
        assert_eq!((found(&parts, 1..2 * count - 1), bases.is_due(values)), (count - 1, false));
        assert_eq!((found(&parts, count..count + 1), bases.is_due(values)), (0, true));

        bases.renew(values, || true);
        assert_eq!(found(&parts, 0..2 * count), count);
        assert!(bases.reads_in_vain.load(Ordering::Relaxed) < READS_LEAST / 100);
    }

    #[test]
    fn each_planted_bug_is_found() {
        let bugs = ["BaseFilterMissesWrite", "NextFilterMissesWrite", "BaseFilterAnswersEarly"];
        let test: fn() = each_base_is_found_whenever_it_was_written;
        broken::assert_found(&bugs.map(|bug| (bug, test)));
    }
}
