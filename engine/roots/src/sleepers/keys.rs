//! Lists the keys of the wait table. The state store has those that are folded, and the engine keeps the
//! later writes itself. Together, they say exactly which keys exist at the end of the applied log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::rc::Rc;

use halfmoon_client::RangePage;
use halfmoon_wire::{SeqNum, broken, wait};

use crate::engine::Engine;
use crate::ops::OpsError;

/// How long the state store may take to list some keys, in ns.
const LIST_WITHIN_NS: u64 = 10_000_000_000;

/// The most keys of the log that one list looks at.
const LOG_KEYS_MAX: usize = 1024;

/// The writes to the wait table that may not be folded yet. The size of the log bounds their number.
#[derive(Default)]
pub(super) struct LogKeys {
    /// The position of each key's last write, and whether the key exists since.
    last: BTreeMap<Rc<[u8]>, (SeqNum, bool)>,
    /// All writes, the oldest first.
    writes: VecDeque<(SeqNum, Rc<[u8]>)>,
    /// The writes up to this position are forgotten.
    forgotten: SeqNum,
    /// For each list under way, the position after which it needs the writes.
    needed: Vec<SeqNum>,
}

/// Keeps the writes after a position from being forgotten, until it is dropped.
struct Need<'a> {
    engine: &'a Engine,
    after: SeqNum,
}

impl LogKeys {
    pub(super) fn note(&mut self, key: &[u8], exists: bool, seq: SeqNum) {
        let key: Rc<[u8]> = key.into();
        self.last.insert(Rc::clone(&key), (seq, exists));
        self.writes.push_back((seq, key));
    }

    /// Forgets the writes up to the start of the log, unless a list still needs them.
    pub(super) fn trim(&mut self, start: SeqNum) {
        self.forgotten = self.needed.iter().copied().fold(start, SeqNum::min).max(self.forgotten);
        let count = self.writes.partition_point(|(seq, _)| *seq <= self.forgotten);
        for (seq, key) in self.writes.drain(..count) {
            if self.last.get(&key).is_some_and(|(last, _)| *last == seq) {
                self.last.remove(&key);
            }
        }
    }

    /// Applies the writes to a page of the state store that begins at the key `from`.
    fn apply_to(&self, from: &[u8], RangePage { keys, mut end }: RangePage) -> RangePage {
        let mut keys: BTreeSet<Vec<u8>> = keys.into_iter().collect();
        let mut written =
            self.last.range::<[u8], _>((Bound::Included(from), Bound::Excluded(&end[..])));
        for (key, (_, exists)) in written.by_ref().take(LOG_KEYS_MAX) {
            if *exists {
                keys.insert(key.to_vec());
            } else {
                keys.remove(&**key);
            }
        }

        if let Some((next, _)) = written.next() {
            end = next.to_vec();
            keys.split_off(&end);
        }
        RangePage { keys: keys.into_iter().collect(), end }
    }
}

impl Drop for Need<'_> {
    fn drop(&mut self) {
        let needed = &mut self.engine.sleepers.keys.borrow_mut().needed;
        if let Some(index) = needed.iter().position(|after| *after == self.after) {
            needed.swap_remove(index);
        }
    }
}

/// Whether all storage nodes can list keys. The sequencer tells its time from the same lane version on.
pub(super) fn can_be_listed(engine: &Engine) -> bool {
    engine.log.sequencer_time_ns().is_some()
}

/// Lists the first keys from `from` on and before `end`, as they are when this returns. `from` is before
/// `end`.
pub(super) async fn list(engine: &Engine, from: &[u8], end: &[u8]) -> Result<RangePage, OpsError> {
    let keys = &engine.sleepers.keys;
    let after = keys.borrow().forgotten.max(engine.log.index_start());
    keys.borrow_mut().needed.push(after);
    let _need = Need { engine, after };

    let deadline_ns = engine.executor.now_ns() + LIST_WITHIN_NS;
    let folded = match after {
        // The log was never trimmed.
        SeqNum::ZERO => RangePage { keys: Vec::new(), end: end.to_vec() },
        _ => engine.state.bases_in(wait::TABLE, from..end, after, deadline_ns).await?,
    };

    if broken!(ListOnlyBases) {
        return Ok(folded);
    }
    Ok(keys.borrow().apply_to(from, folded))
}

/// Lists like [`list`], and tries again until the state store answers.
pub(super) async fn list_patiently(engine: &Engine, from: &[u8], end: &[u8]) -> RangePage {
    let mut tries = 0;
    loop {
        match list(engine, from, end).await {
            Ok(page) => return page,
            Err(error) => tracing::info!(tries, %error, "suspended calls cannot be listed now"),
        }
        tries += 1;
        engine.executor.sleep(engine.backoff_ns(tries)).await;
    }
}

/// The first key after all that begin with `prefix`. The first byte of a prefix is never the highest one.
pub(super) fn end_of(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}
