//! The world of the exhaustive tests: one log and one state store, in memory. They never fail.

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_wire::patch::{Layers, Patch};
use halfmoon_wire::{
    Condition, Epoch, Incarnation, InstanceId, LocalId, NewRecord, NodeId, Origin, RecordKind,
    SeqNum, Tag, TagPlace, ValueId, WriteRank, tag,
};

use super::garbage::Garbage;
use crate::Object;
use crate::ops::{Append, AppendOutcome, Cell, StreamRecord, Value, Written};
use crate::payload::{self, Entry, Kind, Stored};

/// The tag of the records that let time pass, in a world with a clock.
pub(super) const CLOCK: Tag = Tag(1);
/// The time that each of those lets pass, in ns.
pub(super) const TICK_NS: u64 = 1_000_000;

/// A value of an object, an input or a result.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct TestValue {
    pub(crate) bytes: Rc<[u8]>,
    /// Whether the value pretends to be too long for a record, so that it becomes a stored value.
    pub(crate) large: bool,
}

/// The numbers of records in the log, by their kind.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Counts {
    pub(crate) init: u32,
    pub(crate) steps: u32,
    pub(crate) fences: u32,
    pub(crate) finish: u32,
    pub(crate) checkpoints: usize,
}

/// A record of the log.
pub(crate) struct Record {
    /// The record's tags, each with its place there.
    pub(crate) tags: Vec<(Tag, u64)>,
    pub(crate) horizon: SeqNum,
    pub(crate) payload: Arc<[u8]>,
}

/// The log and the state store.
#[derive(Default)]
pub(crate) struct World {
    /// All records, including trimmed ones.
    pub(crate) log: Vec<Record>,
    /// Where the records of each tag are.
    pub(super) streams: BTreeMap<Tag, Stream>,
    pub(crate) cells: BTreeMap<Object, Cell<TestValue>>,
    pub(crate) values: BTreeMap<(Object, ValueId), TestValue>,
    pub(crate) counts: Counts,
    pub(super) garbage: Garbage,
    pub(super) fingerprints: Fingerprints,
    /// Whether the sequencer has a clock. Otherwise, every time has come.
    pub(super) has_clock: bool,
    /// Whether values are [books](super::books), and are patched.
    pub(super) has_books: bool,
    /// The records of [the engine](super::following), with the ids of those that may be followed.
    pub(super) sent_by_engine: BTreeMap<SeqNum, Option<LocalId>>,
    /// The first so many strands run before the cluster has patches.
    pub(super) old_strands: usize,
}

/// The records of a tag that are not trimmed.
#[derive(Default)]
pub(super) struct Stream {
    /// The place of the first of them in the tag.
    pub(super) first: u64,
    /// The indices of the records in the log.
    pub(super) records: Vec<usize>,
}

/// Hashes of the log, the cells and the stored values. They are updated with each change.
#[derive(Clone, Copy, Hash, Default)]
pub(super) struct Fingerprints {
    log: u64,
    pub(super) cells: u64,
    pub(super) values: u64,
    /// The safe point. It decides what garbage collection leaves behind.
    pub(super) safe: SeqNum,
}

/// A record's bytes, as a log would hold them at this index.
pub(crate) fn encode(index: usize, record: &Record, bytes: &mut Vec<u8>) {
    let tags: Vec<TagPlace> =
        record.tags.iter().map(|(tag, place)| TagPlace::new(*tag, *place)).collect();
    let record = NewRecord {
        seq: SeqNum(index as u64 + 1),
        epoch: Epoch(1),
        time_ns: 0,
        origin: Origin { engine: NodeId(1), incarnation: Incarnation(1), local: LocalId(1) },
        horizon: record.horizon,
        kind: RecordKind::Data,
        tags: &tags,
        payload: &record.payload,
    };

    record.encode(bytes);
}

impl Value for TestValue {
    fn len_bytes(&self) -> usize {
        // A transaction holds one large value, and has to store the second one.
        if self.large { crate::TXN_HELD_MAX_BYTES } else { self.bytes.len() }
    }

    fn copy_to(&self, record: &mut Vec<u8>) {
        assert!(!self.large, "large values stay where they are");
        record.extend_from_slice(&self.bytes);
    }

    fn to_vec(&self) -> Vec<u8> {
        self.bytes.to_vec()
    }

    fn patched(self, patches: &[Patch]) -> Self {
        Self { bytes: Layers { stored: &self.bytes, patches }.to_vec().into(), ..self }
    }

    fn digest(&self) -> u64 {
        halfmoon_wire::patch::digest([&self.bytes])
    }

    fn patch_from(&self, stored: &Self, max_bytes: usize) -> Option<Patch> {
        Patch::between(&stored.bytes, self.bytes.len(), [&self.bytes], max_bytes)
    }
}

impl TestValue {
    pub(crate) fn small(bytes: &[u8]) -> Self {
        Self { bytes: bytes.into(), large: false }
    }
}

/// A hash that is the same in every run.
pub(crate) fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Stream {
    fn len(&self) -> u64 {
        self.first + self.records.len() as u64
    }
}

impl World {
    pub(crate) fn tail(&self) -> SeqNum {
        SeqNum(self.log.len() as u64)
    }

    /// The record at this place of a tag.
    pub(super) fn record_at(&self, tag: Tag, place: u64) -> Option<StreamRecord> {
        let stream = self.streams.get(&tag)?;
        let index = usize::try_from(place.checked_sub(stream.first)?).ok()?;
        let index = *stream.records.get(index)?;
        let payload = Arc::clone(&self.log[index].payload);
        Some(StreamRecord { seq: SeqNum(index as u64 + 1), place, payload })
    }

    fn length(&self, tag: Tag) -> u64 {
        self.streams.get(&tag).map_or(0, Stream::len)
    }

    /// The records of a stream, in order.
    pub(crate) fn stream(&self, tag: Tag) -> Vec<StreamRecord> {
        let Some(stream) = self.streams.get(&tag) else { return Vec::new() };
        (stream.first..stream.len()).filter_map(|place| self.record_at(tag, place)).collect()
    }

    /// The last record of a tag at or before `max`.
    pub(crate) fn last(&self, tag: Tag, max: SeqNum) -> Option<StreamRecord> {
        let stream = self.streams.get(&tag)?;
        let count = stream.records.partition_point(|index| (*index as u64) < max.0);
        self.record_at(tag, stream.first + count.checked_sub(1)? as u64)
    }

    /// The time of the sequencer's clock at a position, in ns.
    pub(super) fn time_ns(&self, at: SeqNum) -> u64 {
        TICK_NS * self.last(CLOCK, at).map_or(1, |tick| tick.place + 2)
    }

    /// The answer that the sequencer would give to an append.
    pub(crate) fn judge(&self, append: &Append) -> AppendOutcome {
        if self.is_below_horizon(append) {
            return AppendOutcome::RootGone;
        }

        let mut conditions = append.conditions.iter().enumerate();
        let failure = conditions.find_map(|(index, condition)| self.failure(index, *condition));
        failure.unwrap_or_else(|| AppendOutcome::Appended(self.tail().next()))
    }

    /// The outcome of an append if its condition with this index fails. `None`: the condition holds.
    fn failure(&self, index: usize, condition: Condition) -> Option<AppendOutcome> {
        match condition {
            Condition::Length { tag, length: wanted } => {
                let length = self.length(tag);
                if length == wanted {
                    return None;
                }
                if length > wanted {
                    return Some(match self.record_at(tag, wanted) {
                        None => AppendOutcome::RootGone,
                        winner => AppendOutcome::Conflict { condition: index, winner },
                    });
                }
                Some(match length {
                    0 => AppendOutcome::Conflict { condition: index, winner: None },
                    _ => AppendOutcome::Gap { condition: index },
                })
            }
            Condition::NothingAfter { tag, after } => {
                let winner = self.last(tag, SeqNum::MAX).filter(|last| last.seq > after)?;
                Some(AppendOutcome::Conflict { condition: index, winner: Some(winner) })
            }
            Condition::LastIs { tag, local } => {
                let winner = self.last(tag, SeqNum::MAX);
                let last = winner.as_ref().and_then(|last| self.sent_by_engine.get(&last.seq));
                let holds = last == Some(&Some(local))
                    || broken!(PredecessorOnlyLogged)
                        && self.sent_by_engine.values().any(|it| *it == Some(local))
                    || broken!(AnyOwnPredecessor) && last.is_some();
                (!holds).then_some(AppendOutcome::Conflict { condition: index, winner })
            }
            Condition::NotBefore { time_ns } => {
                let is_early = self.has_clock && self.time_ns(SeqNum::MAX) < time_ns;
                is_early.then_some(AppendOutcome::Conflict { condition: index, winner: None })
            }
        }
    }

    /// Orders an append as the sequencer does, and commits it.
    pub(crate) fn append(&mut self, append: &Append) -> AppendOutcome {
        let outcome = self.judge(append);
        if !matches!(outcome, AppendOutcome::Appended(_)) {
            return outcome;
        }

        self.fingerprints = self.after_append(append);
        assert_eq!(append.kind, payload::kind(&append.payload), "an append knows its kind");
        self.count(&append.payload);
        let tags: Vec<_> = append.tags.iter().map(|tag| (*tag, self.length(*tag))).collect();
        for tag in &append.tags {
            self.streams.entry(*tag).or_default().records.push(self.log.len());
        }

        let payload = append.payload.as_slice().into();
        self.log.push(Record { tags, horizon: append.horizon, payload });
        self.garbage.note(append, self.tail());
        outcome
    }

    /// The fingerprints after an append.
    fn after_append(&self, append: &Append) -> Fingerprints {
        Fingerprints {
            log: hash_of(&(self.fingerprints.log, &append.tags, &append.payload)),
            ..self.fingerprints
        }
    }

    /// The fingerprints after the write of a cell.
    pub(super) fn after_cell(&self, object: &Object, cell: &Cell<TestValue>) -> Fingerprints {
        let old = self.cells.get(object).map_or(0, |old| hash_of(&(object, old)));
        Fingerprints {
            cells: self.fingerprints.cells ^ old ^ hash_of(&(object, cell)),
            ..self.fingerprints
        }
    }

    /// The fingerprints after the write of a stored value.
    fn after_value(&self, name: &(Object, ValueId), value: &TestValue) -> Fingerprints {
        let old = self.values.get(name).map_or(0, |old| hash_of(&(name, old)));
        Fingerprints {
            values: self.fingerprints.values ^ old ^ hash_of(&(name, value)),
            ..self.fingerprints
        }
    }

    /// What [`World::fingerprint`] would be after this operation.
    pub(crate) fn fingerprint_after(&self, request: &super::stage::Request) -> u64 {
        use super::stage::Request;
        hash_of(&match request {
            Request::Append(append) if matches!(self.judge(append), AppendOutcome::Appended(_)) => {
                self.after_append(append)
            }
            Request::PutCell(object, (rank, at), value) => {
                let cell = Cell { rank: *rank, value: value.clone() };
                if self.takes_cell(object, *rank, *at) {
                    self.after_cell(object, &cell)
                } else {
                    self.fingerprints
                }
            }
            Request::PutValue(object, id, value) => self.after_value(&(object.clone(), *id), value),
            Request::Append(_)
            | Request::Start(_)
            | Request::First(_)
            | Request::GetCell(_)
            | Request::GetValue(..)
            | Request::Base(..)
            | Request::Pause
            | Request::Settled(_)
            | Request::Drained(_)
            | Request::MayEmpty(_)
            | Request::Until(..)
            | Request::CatchUp => self.fingerprints,
        })
    }

    /// Counts a record that was appended.
    fn count(&mut self, payload: &[u8]) {
        let entry = Entry::decode(payload);
        let is_checkpoint = |entry: Entry| matches!(entry.body, payload::Body::Checkpoint { .. });
        self.counts.checkpoints += usize::from(entry.is_ok_and(is_checkpoint));
        // A payload that does not parse was appended by a test on purpose.
        let Some(kind) = payload::kind(payload) else { return };
        let count = match kind {
            Kind::Init => &mut self.counts.init,
            Kind::Step => &mut self.counts.steps,
            Kind::Fence => &mut self.counts.fences,
            Kind::Finish => &mut self.counts.finish,
            Kind::Cancel | Kind::Resume | Kind::Rival => return,
        };

        *count += 1;
    }

    /// Writes a cell, if the write is not too late. Its writer had applied the log up to `at`.
    pub(crate) fn put_cell(
        &mut self,
        object: &Object,
        rank: WriteRank,
        at: SeqNum,
        value: Option<TestValue>,
    ) {
        if self.takes_cell(object, rank, at) {
            let cell = Cell { rank, value };
            self.fingerprints = self.after_cell(object, &cell);
            self.cells.insert(object.clone(), cell);
        }
    }

    /// Whether the write of a cell takes effect. Its writer had applied the log up to `at`.
    fn takes_cell(&self, object: &Object, rank: WriteRank, at: SeqNum) -> bool {
        let is_newer = self.cells.get(object).is_none_or(|cell| cell.rank < rank);
        is_newer && !self.is_late(at)
    }

    /// Writes a stored value. Its writer had applied the log up to `at`.
    pub(crate) fn put_value(&mut self, object: &Object, id: ValueId, at: SeqNum, value: TestValue) {
        let name = (object.clone(), id);
        self.garbage.note_put(&name, at);
        self.fingerprints = self.after_value(&name, &value);
        self.values.insert(name, value);
    }

    /// The position of the last Init of this root, unless it is trimmed.
    pub(crate) fn init_of(&self, root: InstanceId) -> Option<SeqNum> {
        let is_init = |found: &StreamRecord| {
            let entry = Entry::decode(&found.payload);
            entry.is_ok_and(|entry| entry.init_of(root).is_some())
        };
        self.stream(tag::step(root)).into_iter().rev().find(is_init).map(|found| found.seq)
    }

    /// The last write of an object, from the log or from the object's base. `Err`: its value is lost.
    pub(crate) fn last_written(
        &self,
        object: &Object,
    ) -> Result<Option<Written<TestValue>>, String> {
        let Some(found) = self.last(object.tag(), SeqNum::MAX) else {
            let Some((seq, value)) = self.garbage.base_of(object) else { return Ok(None) };
            let value = self.value_of(object, value.as_ref())?;
            return Ok(Some(Written { seq: *seq, value }));
        };
        let entry = Entry::decode(&found.payload).map_err(|error| error.to_string())?;
        match entry.written_value(object) {
            Some(value) => {
                Ok(Some(Written { seq: found.seq, value: self.value_of(object, value)? }))
            }
            None => Err(format!("a record under the tag of {object:?} does not write it")),
        }
    }

    /// The value that a record or a base names. `Err`: the value is lost.
    pub(super) fn value_of(
        &self,
        object: &Object,
        stored: Option<&Stored>,
    ) -> Result<Option<TestValue>, String> {
        match stored {
            Some(Stored::Inline(bytes)) => Ok(Some(TestValue::small(bytes))),
            Some(Stored::Large(id)) => {
                let value = self.values.get(&(object.clone(), *id)).cloned();
                value.map(Some).ok_or_else(|| format!("the stored value of {object:?} is lost"))
            }
            Some(Stored::Patched(patched)) => {
                let stored = self.value_of(object, Some(&Stored::Large(patched.id)))?;
                let first =
                    self.value_of(object, patched.stored_patch().map(Stored::Large).as_ref())?;
                let patches =
                    first.map(|it| it.to_vec().into()).into_iter().chain([patched.patch.clone()]);
                Ok(stored.map(|stored| stored.patched(&Vec::from_iter(patches))))
            }
            None => Ok(None),
        }
    }

    /// A hash of everything that an operation can read.
    pub(crate) fn fingerprint(&self) -> u64 {
        hash_of(&self.fingerprints)
    }
}
