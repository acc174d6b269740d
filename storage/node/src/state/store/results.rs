//! Keeps the short results of one part: packed, and without a write for their expiry (F8 in `halfmoon-fold`).
//!
//! - X1. The part has one time, its *cutoff*. Each short result that expires before it has lapsed. No read
//!   finds such a result, also after a crash.
//! - X2. A merge drops the lapsed results that it meets. It leaves a deletion in place of each, because a
//!   lower level may have the Init of the same root.
//! - X3. The clock of the log may go back. So a batch lowers the cutoff as far as its own results need. Some
//!   lapsed ones may then come back, which the wrong clock had ended early.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use fjall::compaction::filter::Verdict;
use fjall::{Keyspace, OwnedWriteBatch, UserValue};
use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Names, SHORT_BELOW_BYTES, lapses_at};
use halfmoon_wire::{InstanceId, broken};
use xxhash_rust::xxh3::xxh3_128;

use crate::limits::STORE_APART_BYTES;
use crate::state::entry::parse_u64;

const _: () = assert!(SHORT_BELOW_BYTES <= STORE_APART_BYTES as usize, "X2");

const CUTOFF_KEY: &[u8] = b"!cutoff";
/// The number of a name follows this.
const NAME_PREFIX: &[u8] = b"!name";

/// So many results stand for all. Their ids are hashes, so neighbours have nothing in common.
const SAMPLED: usize = 128;

/// What all threads of a part know of its short results.
#[derive(Default)]
pub(super) struct ShortResults {
    cutoff_ns: AtomicU64,
    names: RwLock<Names>,
    /// Whether the format of the directory allows packed results.
    may_pack: AtomicBool,
}

/// The cutoff at one moment, in ns since 1970. It holds for all that was written before.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Cutoff(u64);

impl Cutoff {
    fn hides(self, key: &[u8], stored: &[u8]) -> bool {
        lapses_at(key, stored).is_some_and(|at_ns| at_ns < self.0)
    }

    /// What a merge does with an entry (X2).
    pub(super) fn verdict(self, key: &[u8], stored: &[u8]) -> Verdict {
        match self.hides(key, stored) {
            // Without a trace of the result, its Init would come back.
            true if broken!(LapseUncoversInit) => Verdict::Destroy,
            true => Verdict::Remove,
            false => Verdict::Keep,
        }
    }
}

impl ShortResults {
    /// Reads the cutoff and the names, once the database is open.
    pub(super) fn read_back(&self, values: &Keyspace) -> fjall::Result<()> {
        let cutoff_ns = values.get(CUTOFF_KEY)?.and_then(|stored| parse_u64(&stored));
        self.cutoff_ns.store(cutoff_ns.unwrap_or(0), Ordering::SeqCst);

        let mut names = self.names.write().unwrap_or_else(PoisonError::into_inner);
        for pair in values.prefix(NAME_PREFIX) {
            let (key, name) = pair.into_inner()?;
            if names.number(&name).is_none_or(|number| name_key(number) != *key) {
                return Err(damage("the name of a function is missing"));
            }
        }
        Ok(())
    }

    pub(super) fn allow_packing(&self) {
        self.may_pack.store(true, Ordering::Relaxed);
    }

    pub(super) fn cutoff(&self) -> Cutoff {
        Cutoff(self.cutoff_ns.load(Ordering::SeqCst))
    }

    /// Lets all short results lapse that expire before this time (X1).
    pub(super) fn lapse_before(&self, values: &Keyspace, time_ns: u64) -> fjall::Result<()> {
        if self.cutoff_ns.fetch_max(time_ns, Ordering::SeqCst) < time_ns
            && !broken!(LapseNotWritten)
        {
            values.insert(CUTOFF_KEY, time_ns.to_le_bytes())?;
        }
        Ok(())
    }

    /// Adds results to a batch, with the names and the cutoff that they need.
    pub(super) fn write<'a>(
        &self,
        results: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        values: &Keyspace,
        batch: &mut OwnedWriteBatch,
    ) {
        let mut first_ns = u64::MAX;
        for (key, result) in results {
            let stored = self.pack(key, result, |key, name| batch.insert(values, key, name));
            first_ns = first_ns.min(lapses_at(key, &stored).unwrap_or(u64::MAX));
            batch.insert(values, key, stored);
        }
        // A new result must not count as lapsed because the clock was ahead before.
        if !broken!(NewResultLapses)
            && self.cutoff_ns.fetch_min(first_ns, Ordering::SeqCst) > first_ns
        {
            batch.insert(values, CUTOFF_KEY, first_ns.to_le_bytes()); // X3
        }
    }

    /// The form in which a result is stored. `write` gets the key and the value of each new name.
    pub(super) fn pack(
        &self,
        key: &[u8],
        result: &[u8],
        mut write: impl FnMut(Vec<u8>, &[u8]),
    ) -> UserValue {
        if !self.may_pack.load(Ordering::Relaxed) || result.len() >= SHORT_BELOW_BYTES {
            return result.into();
        }
        let mut names = self.names.write().unwrap_or_else(PoisonError::into_inner);
        let known = names.all().len();
        let packed = names.pack(key, result);
        for (number, name) in (known as u64..).zip(&names.all()[known..]) {
            write(name_key(number), name);
        }
        packed.as_deref().unwrap_or(result).into()
    }

    /// What a reader gets of any entry that the database has just found.
    pub(super) fn shown(
        &self,
        key: &[u8],
        found: Option<UserValue>,
    ) -> fjall::Result<Option<UserValue>> {
        found.map_or(Ok(None), |stored| self.shown_at(self.cutoff(), key, stored))
    }

    /// The same for an entry that the database had before this cutoff was taken.
    pub(super) fn shown_at(
        &self,
        cutoff: Cutoff,
        key: &[u8],
        stored: UserValue,
    ) -> fjall::Result<Option<UserValue>> {
        if cutoff.hides(key, &stored) {
            return Ok(None);
        }
        if !Kind::Result.matches(key) || !Names::is_packed(&stored) {
            return Ok(Some(stored));
        }
        let result = self.names.read().unwrap_or_else(PoisonError::into_inner).unpack(key, &stored);
        Ok(Some(result.ok_or_else(|| damage("a packed result does not parse"))?.into()))
    }

    /// About how many bytes have lapsed since an earlier cutoff, and are not dropped yet.
    pub(super) fn lapsed_bytes(&self, values: &Keyspace, since: Cutoff) -> fjall::Result<u64> {
        // The sample stays in one place until the next cleaning, so its blocks are in the cache.
        let from = xxh3_128(&since.0.to_le_bytes()) / 2;
        let (first, end) = (key::result(InstanceId(from)), [Kind::Result as u8 + 1]);
        let (cutoff, mut bytes, mut upto) = (self.cutoff(), 0, u128::MAX);
        for (index, pair) in values.range(&*first..&end[..]).enumerate() {
            let key = pair.key()?;
            if index == SAMPLED {
                upto = key::root_of(&key).map_or(upto, |root| root.0);
                break;
            }
            if values.size_of(&key)?.is_some_and(|len| (len as usize) < SHORT_BELOW_BYTES)
                && let Some(stored) = values.get(&key)?
                && cutoff.hides(&key, &stored)
                && !since.hides(&key, &stored)
            {
                bytes += key.len() + stored.len();
            }
        }
        let all = bytes as f64 * u128::MAX as f64 / (upto - from) as f64;
        Ok(all as u64)
    }
}

fn name_key(number: u64) -> Vec<u8> {
    [NAME_PREFIX, &number.to_be_bytes()].concat()
}

fn damage(what: &'static str) -> fjall::Error {
    io::Error::new(io::ErrorKind::InvalidData, what).into()
}

#[cfg(test)]
pub(super) mod tests;
