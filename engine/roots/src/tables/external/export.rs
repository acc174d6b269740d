//! Moves the objects of a `halfmoon-read` table from the cluster to its store. Any number of engines may do
//! that at once.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::{join_all, join3};
use halfmoon_host::value::Value;
use halfmoon_protocol::external::{self, EVICTIONS_MAX};
use halfmoon_protocol::ops::{Value as _, Written};
use halfmoon_protocol::{Object, Stop};
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::{SeqNum, broken, scan};

use super::pace::Pace;
use crate::base::Fullness;
use crate::base::horizons::Horizon;
use crate::base::ops::{EngineOps, Halt, OpsError, batch_ops};
use crate::base::stores::External;
use crate::base::stores::contract::{Action, Header, Rank, Row, StoreError};
use crate::tables::table_keys::LIST_WITHIN_NS;

/// The most objects that are read at once. A storage node sends values of up to 512 KiB without asking for
/// room, so this also limits the memory that such values take.
const OBJECTS_MAX: usize = 128;
/// For how long the objects of a put are gathered, in ns. They hold the log meanwhile.
const GATHER_MAX_NS: u64 = 1_000_000_000;
/// The log has room for the evictions of at least this many puts.
const PUTS_IN_LOG_MIN: u64 = 64;

/// What an export has not put yet.
struct Left {
    /// The start of the log when the export began.
    upto: SeqNum,
    unlisted: Range<Vec<u8>>,
    unread: Unread,
    /// The objects that are read, each with the position at which that was.
    read: VecDeque<(Rc<Horizon>, Outgoing)>,
}

/// The objects of one put.
struct Batch {
    outgoing: Vec<Outgoing>,
    /// None of them was read before this position.
    held: Rc<Horizon>,
}

/// The keys of a page that are still to be read.
pub(super) struct Unread {
    keys: VecDeque<Vec<u8>>,
    /// How many are read at once. A storage node reads a long value from its disk even if there is no room
    /// for it. So this follows the number that has fitted.
    at_once: usize,
}

/// An object on its way to the store.
pub(super) struct Outgoing {
    pub(super) object: Object,
    /// The write that becomes the row. Its value is as the cluster has it.
    pub(super) written: Written<Value>,
    /// Whether that is the object's last write.
    pub(super) is_last: bool,
}

impl External<'_> {
    /// Exports all bases, and evicts those that are the last writes of their objects. Afterwards, the store
    /// has every write up to `upto`, or a later one. `upto` is not after the start of the log.
    pub(super) async fn export(
        &self,
        upto: SeqNum,
        seen: Header,
        pace: &mut Pace,
    ) -> Result<(), Halt> {
        let (unlisted, unread) = (scan::range(&[], None), Unread::new(Vec::new()));
        let mut left = Left { upto, unlisted, unread, read: VecDeque::new() };
        let (mut to_put, mut to_evict) = (self.gather(&mut left, *pace).await, None);

        while let Ok(Some(batch)) = to_put {
            let gather = self.gather(&mut left, *pace);
            let put = self.put_batch(&batch, upto, seen, pace);
            let (put, evicted, next) = join3(put, self.evict_batch(to_evict), gather).await; // X2
            put?;
            (to_put, to_evict) = (evicted.and(next), Some(batch)); // E2
        }
        self.evict_batch(to_evict).await.and(to_put.map(drop))
    }

    /// Reads the objects of the next put (X1). `None`: there are no more.
    async fn gather(&self, left: &mut Left, pace: Pace) -> Result<Option<Batch>, Halt> {
        let base = self.base;
        let rows_max = pace.rows.min((base.log.places().max / PUTS_IN_LOG_MIN) as usize);
        let until_ns = base.now_ns() + GATHER_MAX_NS;
        let has_room = |left: &Left| left.fitting(rows_max, pace.bytes()) == left.read.len();

        while left.read.is_empty() || has_room(left) && base.now_ns() < until_ns {
            if !left.unread.is_empty() {
                Box::pin(self.read_more(left)).await?;
            } else if left.unlisted.is_empty() {
                break;
            } else {
                self.list_more(left).await?;
            }
        }

        let Some(held) = left.read.front().map(|(held, _)| Rc::clone(held)) else {
            return Ok(None);
        };
        let len = left.fitting(rows_max, pace.bytes()).max(1);
        let outgoing = left.read.drain(..len).map(|(_, outgoing)| outgoing).collect();
        Ok(Some(Batch { outgoing, held }))
    }

    async fn list_more(&self, left: &mut Left) -> Result<(), Halt> {
        let min_folded = if broken!(ExportFromLaggingNode) { SeqNum::ZERO } else { left.upto }; // E1
        let deadline_ns = self.base.now_ns() + LIST_WITHIN_NS;
        let range = &left.unlisted.start[..]..&left.unlisted.end[..];
        let page =
            self.base.state.bases_in(&self.claim.table, range, min_folded, deadline_ns).await;
        let page = page.map_err(|error| Stop::Ops(error.into()))?;
        (left.unread.keys, left.unlisted.start) = (page.keys.into(), page.end);
        Ok(())
    }

    async fn read_more(&self, left: &mut Left) -> Result<(), Halt> {
        // What is not exported now stays a base, so the next export finds it.
        if self.base.fullness() >= Fullness::Crowded {
            let why = StoreError::Unavailable("the log has no room for an export".to_owned());
            return Err(Stop::Ops(self.error(&why)));
        }

        let held = Rc::new(self.base.hold(self.base.log.applied()));
        let read = async |ops: &EngineOps, object| self.read_base(ops, object, held.get()).await;
        let outgoing = self.read_some(&mut left.unread, read).await?;
        left.read.extend(outgoing.into_iter().map(|outgoing| (Rc::clone(&held), outgoing)));
        Ok(())
    }

    /// Takes a number, puts the rows, and notes the number (E12).
    async fn put_batch(
        &self,
        Batch { outgoing, held }: &Batch,
        as_of: SeqNum,
        seen: Header,
        pace: &mut Pace,
    ) -> Result<(), Halt> {
        if broken!(EvictedBeforePut) {
            self.evict(outgoing, held.get(), false).await?;
        }
        let number = self.begin_export(seen, Some(pace.begun)).await?;

        let rows = outgoing.iter().map(|outgoing| outgoing.row(self.claim.owner.era)).collect();
        let began_ns = self.base.now_ns();
        let put = self.request(Action::Put { rows, as_of, export: Some(number) }).await; // E3
        pace.note_put(number, self.base.now_ns() - began_ns);
        put.map_err(Stop::Ops)?;
        self.note_export(number).await
    }

    async fn evict_batch(&self, batch: Option<Batch>) -> Result<(), Halt> {
        let Some(Batch { outgoing, held }) = batch else { return Ok(()) };
        self.evict(&outgoing, held.get(), false).await.map(drop)
    }

    /// Reads the base of an object, if the store may lack it. The caller holds the log from `at` on.
    async fn read_base(
        &self,
        ops: &EngineOps,
        object: Object,
        at: SeqNum,
    ) -> Result<Option<Outgoing>, Halt> {
        if broken!(ExportBeyondSafePoint) {
            let written = external::in_cluster(ops, &object, at).await?;
            return Ok(written.map(|written| Outgoing { object, written, is_last: true }));
        }

        // A base stays until its eviction is folded. The store has it already.
        if external::is_evicted(ops, &object, at).await? {
            return Ok(None);
        }

        // The index comes first, as in every read. Otherwise, a write could be trimmed in between.
        let log = &self.base.log;
        let last =
            log.read_prev(object.tag(), at).await.map_err(|error| Stop::Ops(error.into()))?;
        let start = log.start().max(log.index_start());
        let min_folded = if broken!(ExportFromLaggingNode) { SeqNum::ZERO } else { start }; // E1
        let found = ops.base_from(&object, min_folded, SeqNum::MAX).await.map_err(Stop::Ops)?;

        let Some(written) = external::write_in(ops, &object, found).await? else { return Ok(None) };
        let is_last = last <= Some(written.seq) || broken!(EvictedAfterWrite); // E7

        // The adoption has evicted this base. In the new era, it would overwrite a newer row (E11).
        if written.seq < self.claim.since && !is_last && !broken!(RestoredBaseExported) {
            return Ok(None);
        }
        Ok(Some(Outgoing { object, written, is_last }))
    }

    /// Reads the objects of the first keys, as many as there is room for, and takes these keys away. Returns
    /// those that the cluster has, in the order of their keys.
    pub(super) async fn read_some(
        &self,
        Unread { keys, at_once }: &mut Unread,
        read: impl AsyncFn(&EngineOps, Object) -> Result<Option<Outgoing>, Halt>,
    ) -> Result<Vec<Outgoing>, Halt> {
        let some: Vec<Vec<u8>> = keys.drain(..keys.len().min(*at_once)).collect();
        let ops = batch_ops(self.base, VALUE_MAX_BYTES);
        let object =
            |key: &Vec<u8>| Object { table: self.claim.table.as_str().into(), key: key[..].into() };
        let results = join_all(some.iter().map(|key| read(&ops, object(key)))).await;

        // Without room for any object, it would be of no use to go on.
        let fitted = results.iter().filter(|result| result.is_ok()).count();
        let has_progress = fitted > 0;
        *at_once = (fitted + fitted / 4 + 1).min(OBJECTS_MAX);

        let mut outgoing = Vec::new();
        for (key, result) in some.into_iter().zip(results).rev() {
            match result {
                Err(Stop::Ops(OpsError::ArenaFull)) if has_progress => keys.push_front(key),
                result => outgoing.extend(result?.filter(|found| found.written.value.is_some())),
            }
        }
        outgoing.reverse();
        Ok(outgoing)
    }

    /// Evicts the objects that were last written by what is exported. They were read at the position `at`.
    /// Returns whether no condition has failed.
    pub(super) async fn evict(
        &self,
        outgoing: &[Outgoing],
        at: SeqNum,
        is_adopting: bool,
    ) -> Result<bool, Halt> {
        // One object that was written meanwhile would make the log refuse a whole record.
        let log = &self.base.log;
        let mut objects = Vec::new();
        for Outgoing { object, .. } in outgoing.iter().filter(|outgoing| outgoing.is_last) {
            let last = log.read_prev(object.tag(), log.applied()).await;
            if is_adopting || last.is_ok_and(|last| last <= Some(at)) {
                objects.push(object);
            }
        }

        let ops = batch_ops(self.base, 0);
        let evict = |objects| external::evict(&ops, objects, at, is_adopting);
        let results = join_all(objects.chunks(EVICTIONS_MAX).map(evict)).await;
        results.into_iter().try_fold(true, |all, is_done| Ok(all & is_done?))
    }
}

impl Left {
    /// How many of the objects that are read fit into a put.
    fn fitting(&self, rows_max: usize, bytes_max: usize) -> usize {
        let sums = self.read.iter().take(rows_max).scan(0, |bytes, (_, outgoing)| {
            *bytes += outgoing.len_bytes();
            Some(*bytes)
        });
        sums.take_while(|bytes| *bytes <= bytes_max).count()
    }
}

impl Unread {
    pub(super) fn new(keys: Vec<Vec<u8>>) -> Self {
        Self { keys: keys.into(), at_once: OBJECTS_MAX }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}

impl Outgoing {
    fn len_bytes(&self) -> usize {
        self.object.key.len() + self.written.value.as_ref().map_or(0, Value::len_bytes)
    }

    pub(super) fn row(&self, era: u32) -> Row {
        let value = self.written.value.as_ref().filter(|value| !external::is_deletion(*value));
        let (key, rank) = (self.object.key.clone(), Rank::at(era, self.written.seq));
        Row { key: key.to_vec(), rank, value: value.map(Value::bytes) }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use halfmoon_client::testing::World;
    use halfmoon_host::operation::{Finished, Message};
    use halfmoon_registry::{Claim, Owner};

    use super::*;
    use crate::testing::{Scripted, TestEngine};

    #[test]
    fn long_values_are_all_read_in_order_and_few_of_them_in_vain() {
        let host = Scripted(|input, _| Message::Finish(Finished::Returned(input.clone())));
        let engine =
            TestEngine::new(World::new(), Rc::new(host), br#"{"functions":[{"name":"f"}]}"#);
        let (owner, since) = (Owner { cluster: 1, era: 1 }, SeqNum::ZERO);
        let claim = Rc::new(Claim { table: "default/t".into(), store: "db".into(), owner, since });
        let table = External { base: &engine.inner.base, claim };

        let (room, reads) = (Cell::new(0_u32), Cell::new(0));
        let read = async |_: &EngineOps, object| {
            reads.set(reads.get() + 1);
            room.set(room.get().checked_sub(1).ok_or(Stop::Ops(OpsError::ArenaFull))?);
            let written = Written { seq: since, value: Some(Value::from(vec![1])) };
            Ok(Some(Outgoing { object, written, is_last: true }))
        };

        let keys: Vec<Vec<u8>> = (0..=255).map(|number| vec![number]).collect();
        let (mut unread, mut found) = (Unread::new(keys.clone()), Vec::new());
        while !unread.is_empty() {
            room.set(8);
            let some = table.read_some(&mut unread, &read).now_or_never().unwrap().ok().unwrap();
            found.extend(some.into_iter().map(|outgoing| outgoing.object.key.to_vec()));
        }
        assert_eq!(found, keys);
        assert!(reads.get() < 2 * keys.len(), "{} reads", reads.get());
    }
}
