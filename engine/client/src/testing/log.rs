//! The log of a test. All nodes share it, so no records are copied from node to node. Each node only decides
//! which part of the log it shows.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_wire::*;

use super::MEMBERS;

/// A record, both encoded and with the fields that tests look at.
pub struct LogRecord {
    pub bytes: Vec<u8>,
    pub origin: Origin,
    pub tags: Vec<Tag>,
}

/// The log that all nodes share.
#[derive(Default)]
pub struct SharedLog {
    /// The current epoch.
    pub epoch: u64,
    pub history: Vec<EpochStart>,
    pub records: Vec<LogRecord>,
    /// The index of each record, by its engine, the engine's incarnation, and its local id.
    indices: BTreeMap<(u32, u64, u64), usize>,
    /// The first position that the sequencer has in memory. Earlier records come from storage nodes.
    pub window_start: u64,
    /// Appends with a horizon below this position are refused. The records below this position are folded.
    pub safe_point: u64,
    /// The log is trimmed up to this position.
    pub start: u64,
    /// The results of roots that ended up to this position are no longer kept.
    pub forgotten: u64,
    /// The records of each tag. A tag begins anew once all of its records are trimmed.
    tags: BTreeMap<Tag, Vec<SeqNum>>,
    /// The members, if they are not [`MEMBERS`].
    pub members: Option<Vec<NodeId>>,
    /// The most places that the records of the log may have in tags; `None` if there is no limit.
    pub places_max: Option<u64>,
    /// The time of the sequencers' clocks, in ns since 1970.
    pub clock_ns: u64,
    /// How much later the true time may be, as sequencers tell it, in ns.
    pub doubt_ns: u64,
    /// Whether records have the time of those clocks. Otherwise, they have the time 0.
    pub has_timestamps: bool,
    /// Whether sequencers do not tell the time. Calls then get no seeds, like those of releases before 0.3.0.
    pub has_old_node: bool,
}

impl SharedLog {
    /// Appends a record with the highest possible horizon.
    pub fn put(&mut self, kind: RecordKind, origin: Origin, tags: &[Tag], payload: &[u8]) {
        self.put_with(kind, origin, SeqNum::MAX, tags, payload);
    }

    /// Appends a record.
    pub(super) fn put_with(
        &mut self,
        kind: RecordKind,
        origin: Origin,
        horizon: SeqNum,
        tags: &[Tag],
        payload: &[u8],
    ) {
        let place = |tag: &Tag| self.seqs(*tag).len() as u64;
        let places: Vec<_> = tags.iter().map(|tag| TagPlace::new(*tag, place(tag))).collect();
        let seq = SeqNum(self.records.len() as u64 + 1);
        for at in &places {
            let seqs = self.tags.entry(at.tag()).or_default();
            seqs.truncate(usize::try_from(at.place()).unwrap());
            seqs.push(seq);
        }

        let mut bytes = Vec::new();
        NewRecord {
            seq,
            epoch: Epoch(self.epoch),
            time_ns: if self.has_timestamps { self.clock_ns } else { 0 },
            origin,
            horizon,
            kind,
            tags: &places,
            payload,
        }
        .encode(&mut bytes);

        self.indices.insert(key_of(origin), self.records.len());
        self.records.push(LogRecord { bytes, origin, tags: tags.to_vec() });
        if kind == RecordKind::SafePoint {
            self.start = self.start.max(SafePoint::parse(payload).unwrap().start.0);
        }
    }

    /// Changes the Inits that the log has.
    pub fn change_inits(&mut self, change: impl Fn(&mut payload::Init)) {
        for stored in &mut self.records {
            let record = RecordRef::parse(&stored.bytes).unwrap();
            let Ok(mut entry) = payload::Entry::decode(record.payload()) else { continue };
            let Some(init) = &mut entry.init else { continue };
            change(init);

            let mut bytes = Vec::new();
            NewRecord {
                seq: record.seq(),
                epoch: record.epoch(),
                time_ns: record.time_ns(),
                origin: record.origin(),
                horizon: record.horizon(),
                kind: record.kind(),
                tags: &Vec::from_iter(record.tags()),
                payload: &entry.encode(),
            }
            .encode(&mut bytes);
            stored.bytes = bytes;
        }
    }

    /// Whether the log has the record of an append.
    pub(super) fn has(&self, origin: Origin) -> bool {
        // A test may have cut the log. Then another record may be at this index now.
        let index = self.indices.get(&key_of(origin));
        let record = index.and_then(|index| self.records.get(*index));
        record.is_some_and(|record| record.origin == origin)
    }

    /// The records of a tag, unless all of them are trimmed.
    fn seqs(&self, tag: Tag) -> &[SeqNum] {
        let seqs = self.tags.get(&tag).map_or(&[][..], Vec::as_slice);
        // A test may have cut the log. Then the last of these records are gone.
        let seqs = &seqs[..seqs.partition_point(|seq| seq.0 <= self.records.len() as u64)];
        if seqs.last().is_some_and(|last| last.0 > self.start) { seqs } else { &[] }
    }

    /// Folds and trims all records below this position.
    pub fn trim(&mut self, below: u64) {
        self.safe_point = below;
        self.window_start = self.window_start.max(below);
        let (safe_point, start) = (SeqNum(below), SeqNum(below - 1));
        let payload = SafePoint::new(safe_point, start).to_bytes();
        self.put(RecordKind::SafePoint, Origin::default(), &[], &payload);
    }

    /// The records that are folded.
    fn folded(&self) -> impl DoubleEndedIterator<Item = RecordRef<'_>> {
        let folded = usize::try_from(self.safe_point.saturating_sub(1)).unwrap();
        let records = self.records.iter().take(folded);
        records.map(|record| RecordRef::parse(&record.bytes).unwrap())
    }

    /// The folded records that have this tag, each with its position and its decoded payload.
    fn entries(&self, tag: Tag) -> impl DoubleEndedIterator<Item = (SeqNum, payload::Entry)> {
        let tagged = self.folded().filter(move |record| record.tags().any(|at| at.tag() == tag));
        tagged.filter_map(|record| {
            Some((record.seq(), payload::Entry::decode(record.payload()).ok()?))
        })
    }

    /// The table and the key of each object with a folded write, in order.
    pub(super) fn objects_with_base(&self) -> BTreeSet<(String, Vec<u8>)> {
        let mut all = BTreeSet::new();
        for entry in self.folded().flat_map(|record| payload::Entry::decode(record.payload())) {
            all.extend(
                entry.writes().map(|(object, _)| (object.table.to_string(), object.key.to_vec())),
            );
        }
        all
    }

    /// The last folded write to an object.
    pub(super) fn base(&self, wanted: ObjectKey<'_>) -> Option<(SeqNum, Option<payload::Stored>)> {
        // The deployments are kept together, as if they were one object.
        if wanted == registry::Part::new(0).object() {
            let (mut all, mut last) = (Vec::new(), None);
            for record in self.folded() {
                if record.tags().any(|at| at.tag() == tag::registry()) {
                    registry::add(&mut all, record.seq(), record.payload());
                    last = Some(record.seq());
                }
            }
            return last.map(|last| (last, Some(payload::Stored::Inline(all))));
        }

        self.entries(tag::object(wanted.table, wanted.key)).rev().find_map(|(seq, entry)| {
            let own = entry
                .writes()
                .filter(|(it, _)| *it.table == *wanted.table && *it.key == *wanted.key);
            own.last().map(|(_, value)| (seq, value.cloned()))
        })
    }

    /// The roots of which something is kept.
    pub(super) fn kept_roots(&self) -> BTreeSet<InstanceId> {
        let mut roots = BTreeSet::new();
        for (_, entry) in self.entries(tag::intent()).filter(|(seq, _)| seq.0 > self.forgotten) {
            roots.extend(entry.inits().filter(|init| init.keeps_result).map(|init| init.root));
        }
        roots
    }

    /// What is kept of a root.
    pub(super) fn kept_root(&self, root: InstanceId) -> Option<payload::KeptRoot> {
        let (mut init, mut end) = (None, None);
        let entries = self.entries(tag::step(root));
        for (_, entry) in entries.filter(|(seq, _)| seq.0 > self.forgotten) {
            init = init.or_else(|| entry.init_of(root).cloned());
            if let payload::Body::Finish { status, result, point, trail, .. } = entry.body {
                // The Finish may free the root's key.
                init.take_if(|_| entry.init.is_some_and(|repeated| !repeated.keeps_result));
                end = Some(payload::End { status, result, point, kept_until_ns: u64::MAX, trail });
            }
        }
        init.filter(|init| init.keeps_result).map(|init| payload::KeptRoot { init, end })
    }

    /// Moves the safe point to this position, and trims nothing.
    pub fn move_safe_point(&mut self, to: u64) {
        self.safe_point = to;
        let payload = SafePoint::new(SeqNum(to), SeqNum::ZERO).to_bytes();
        self.put(RecordKind::SafePoint, Origin::default(), &[], &payload);
    }

    /// Evicts an incarnation of an engine, and all earlier ones. `heir` gets their roots.
    pub fn evict(&mut self, evicted: (NodeId, Incarnation), heir: (NodeId, Incarnation)) {
        let (engine, incarnation) = evicted;
        let payload = Evict { engine, incarnation, heirs: vec![heir] }.to_bytes();
        self.put(RecordKind::Evict, Origin::default(), &[], &payload);
    }

    /// Returns the refusal if a condition does not hold. `index` is the index of the condition in its append.
    pub(super) fn judge(
        &self,
        index: usize,
        condition: Condition,
        from: Origin,
    ) -> Option<Refusal> {
        let index = u16::try_from(index).unwrap();
        match condition {
            Condition::Length { tag, length } => {
                let seqs = self.seqs(tag);
                let current = seqs.len() as u64;
                let winner = seqs.get(usize::try_from(length).unwrap()).copied();
                match winner {
                    Some(winner) => Some(Refusal::Conflict { condition: index, winner }),
                    None if current == length => None,
                    // All records of the tag are trimmed, the winner among them.
                    None if current == 0 => {
                        Some(Refusal::Conflict { condition: index, winner: SeqNum(0) })
                    }
                    None => Some(Refusal::Gap { condition: index, length: current }),
                }
            }
            Condition::NotBefore { time_ns } => (self.clock_ns < time_ns)
                .then_some(Refusal::Conflict { condition: index, winner: SeqNum(0) }),
            Condition::NothingAfter { tag, after } => {
                let last = self.seqs(tag).last().copied().filter(|last| *last > after);
                last.map(|winner| Refusal::Conflict { condition: index, winner })
            }
            Condition::LastIs { tag, local } => {
                let winner = self.seqs(tag).last().copied().unwrap_or_default();
                let last = usize::try_from(winner.0).unwrap().checked_sub(1);
                let holds =
                    last.is_some_and(|at| self.records[at].origin == Origin { local, ..from });
                (!holds).then_some(Refusal::Conflict { condition: index, winner })
            }
        }
    }

    /// The storage nodes that are members now.
    pub(super) fn present_members(&self) -> Vec<NodeId> {
        self.members.clone().unwrap_or_else(|| MEMBERS.to_vec())
    }

    /// Opens the next epoch.
    pub fn open(&mut self) {
        self.epoch += 1;
        let first = SeqNum(self.records.len() as u64 + 1);
        self.history.push(EpochStart { epoch: Epoch(self.epoch), first });
        let payload = Open { members: self.present_members() }.to_bytes();
        self.put(RecordKind::Open, Origin::default(), &[], &payload);
    }

    /// The records from this position on, as many as `max_bytes` has room for, and at least one.
    pub(super) fn chunk(&self, from: u64, max_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        let from = usize::try_from(from.max(self.start + 1) - 1).unwrap();
        for record in self.records.iter().skip(from) {
            if !bytes.is_empty() && bytes.len() + record.bytes.len() > max_bytes {
                break;
            }
            bytes.extend_from_slice(&record.bytes);
        }
        bytes
    }
}

/// An origin as a key of a map.
fn key_of(origin: Origin) -> (u32, u64, u64) {
    (origin.engine.0, origin.incarnation.0, origin.local.0)
}

/// A handle to the shared log. Each node has one, and so has the test.
pub type LogHandle = Rc<RefCell<SharedLog>>;
