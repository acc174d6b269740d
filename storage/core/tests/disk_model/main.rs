//! Tests the recovery of a log with random operations and crashes.
//!
//! If writes are under way at a crash, any of their blocks may reach the disk. The log must read back with
//! every change that was durable. It may also have the first few changes that were only accepted.
#![allow(missing_docs, clippy::unwrap_used, reason = "tests")]

mod fuzzing;

use std::collections::BTreeMap;

use halfmoon_log::limits::{BLOCK_BYTES, READ_MAX_BYTES, WRITE_MAX_BYTES};
use halfmoon_log::*;
use halfmoon_wire::*;
use proptest::prelude::*;

const CONFIG: LogConfig = LogConfig {
    id: LogId(0xfeed),
    segment_bytes: 64 << 10,
    contents: Contents::Records,
    tail_bytes: 8 << 10,
};

/// Something that happens to the log or its disk.
#[derive(Clone, Debug)]
enum Step {
    /// Records are appended.
    Append { count: usize, payload_bytes: usize },
    /// The next epoch is promised. Later records belong to it.
    Promise,
    /// The last few records are cut.
    Cut { count: u64 },
    /// The log is trimmed up to a few positions before its durable end.
    Trim { before_end: u64 },
    /// The log begins again, a few positions after the last trimmed one.
    Begin { after_trimmed: u64 },
    /// A mark is written: an empty batch that says that everything before it is durable.
    Mark,
    /// The next write begins.
    Write,
    /// One of the writes that are under way completes.
    Complete { index: usize },
    /// The node crashes and reads its log back. The seed decides which blocks are on the disk.
    Crash { seed: u64 },
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1usize..6, 0usize..6000)
            .prop_map(|(count, payload_bytes)| Step::Append { count, payload_bytes }),
        1 => Just(Step::Promise),
        1 => (0u64..8).prop_map(|count| Step::Cut { count }),
        1 => (0u64..20).prop_map(|before_end| Step::Trim { before_end }),
        1 => (0u64..9).prop_map(|after_trimmed| Step::Begin { after_trimmed }),
        1 => Just(Step::Mark),
        8 => Just(Step::Write),
        8 => (0usize..4).prop_map(|index| Step::Complete { index }),
        1 => any::<u64>().prop_map(|seed| Step::Crash { seed }),
    ]
}

/// The state of a log, with its records.
#[derive(Clone, PartialEq, Debug, Default)]
struct State {
    /// The bytes of each record, by its position.
    records: BTreeMap<u64, Vec<u8>>,
    end: u64,
    promised: u64,
    trimmed: u64,
    /// The epochs with their first positions, in ascending order.
    history: Vec<(u64, u64)>,
}

impl State {
    fn trim(&mut self, to: u64) {
        self.trimmed = to;
        while self.history.get(1).is_some_and(|(_, first)| *first <= to) {
            self.history.remove(0);
        }
    }

    fn cut(&mut self, to: u64) {
        self.records.retain(|seq, _| *seq <= to);
        self.history.retain(|(_, first)| *first <= to);
        self.end = to;
    }

    /// Whether both logs are the same, apart from trimmed records.
    fn equals(&self, other: &Self) -> bool {
        let first_kept = self.trimmed + 1;
        (self.end, self.promised, self.trimmed) == (other.end, other.promised, other.trimmed)
            && self.history == other.history
            && self.records.range(first_kept..).eq(other.records.range(first_kept..))
    }
}

/// A write that is under way.
struct PendingWrite {
    write: Write,
    bytes: Vec<u8>,
}

/// A log with its disk.
struct Fixture {
    log: Log,
    /// The bytes of each segment, by its number.
    segments: BTreeMap<u64, Vec<u8>>,
    /// Files of dropped segments. New segments use them again, with their old bytes.
    free_files: Vec<Vec<u8>>,
    writes: Vec<PendingWrite>,
    /// The expected state of the log after each change since the last start, by its ticket. Ticket 0 stands
    /// for the state that was read back, and ticket 1 for the `Open` batch.
    expected: Vec<(Ticket, State)>,
    epoch: u64,
    /// The number of records that were made. Each record contains it, so no two records are equal.
    record_count: u64,
    buffer: Vec<u8>,
}

impl Fixture {
    fn new() -> Self {
        Self {
            log: Log::resume(CONFIG, Recovered::empty()),
            segments: BTreeMap::new(),
            free_files: Vec::new(),
            writes: Vec::new(),
            expected: vec![(Ticket(0), State::default()), (Ticket(1), State::default())],
            epoch: 1,
            record_count: 0,
            buffer: vec![0; WRITE_MAX_BYTES],
        }
    }

    /// The expected state with all accepted changes.
    fn accepted_state(&self) -> State {
        self.expected.last().unwrap().1.clone()
    }

    fn make_record(&mut self, seq: u64, payload_bytes: usize) -> Vec<u8> {
        self.record_count += 1;
        let payload = vec![u8::try_from(self.record_count % 251).unwrap(); payload_bytes];
        let mut bytes = Vec::new();
        NewRecord {
            seq: SeqNum(seq),
            epoch: Epoch(self.epoch),
            time_ns: self.record_count,
            origin: Origin::default(),
            horizon: SeqNum(0),
            kind: RecordKind::Data,
            tags: &[],
            payload: &payload,
        }
        .encode(&mut bytes);
        bytes
    }

    fn append(&mut self, count: usize, payload_bytes: usize) {
        let mut state = self.accepted_state();
        let mut bytes = Vec::new();
        for _ in 0..count {
            let seq = state.end + 1;
            let record = self.make_record(seq, payload_bytes);
            bytes.extend_from_slice(&record);
            state.records.insert(seq, record);
            state.end = seq;
            if state.history.last().is_none_or(|(epoch, _)| *epoch < self.epoch) {
                state.history.push((self.epoch, seq));
            }
        }

        let checked = self.log.accepted().check(&bytes).unwrap();
        let ticket = self.log.append(Epoch(self.epoch), checked, &bytes);
        self.expected.push((ticket, state));
    }

    fn cut(&mut self, to: u64) {
        let mut state = self.accepted_state();
        state.cut(to);
        let ticket = self.log.cut(Epoch(self.epoch), SeqNum(to));
        self.expected.push((ticket, state));
    }

    fn begin_write(&mut self) {
        let segment = self.log.segment_wanted();
        self.segments.entry(segment.0).or_insert_with(|| {
            let new_file = || vec![0; usize::try_from(CONFIG.segment_bytes).unwrap()];
            self.free_files.pop().unwrap_or_else(new_file)
        });
        if let Some(write) = self.log.next_write(segment, &mut self.buffer) {
            assert!(write.len.is_multiple_of(BLOCK_BYTES) && write.len > 0);
            let bytes = self.buffer[..write.len].to_vec();
            self.writes.push(PendingWrite { write, bytes });
        }
    }

    /// Copies those blocks of a write to the disk for which `is_written` returns `true`.
    fn write_blocks(&mut self, pending: &PendingWrite, is_written: impl Fn(usize) -> bool) {
        let segment = self.segments.get_mut(&pending.write.segment.0).unwrap();
        let start = usize::try_from(pending.write.offset).unwrap();
        for (index, block) in pending.bytes.chunks(BLOCK_BYTES).enumerate() {
            if is_written(index) {
                let offset = start + index * BLOCK_BYTES;
                segment[offset..offset + block.len()].copy_from_slice(block);
            }
        }
    }

    fn complete_write(&mut self, index: usize) {
        if self.writes.is_empty() {
            return;
        }

        let pending = self.writes.remove(index % self.writes.len());
        self.write_blocks(&pending, |_| true);
        self.log.completed(pending.write.number);
        while let Some(dropped) = self.log.drop_segment(SeqNum::MAX) {
            self.free_files.push(self.segments.remove(&dropped.0).unwrap());
        }
    }

    fn complete_everything(&mut self) {
        while !self.log.is_idle() {
            self.begin_write();
            self.complete_write(0);
        }
    }

    fn scan(&self) -> Result<Recovered, CorruptError> {
        let mut scan = Scan::new(CONFIG);
        for (id, bytes) in &self.segments {
            scan.segment(SegmentId(*id), bytes, |_| {})?;
        }
        scan.finish()
    }

    /// Crashes, reads the log back, and checks that no durable change is missing.
    fn crash(&mut self, seed: u64) {
        let mut random = seed | 1;
        for pending in std::mem::take(&mut self.writes) {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(seed);
            let is_complete = (random >> 33).is_multiple_of(3);
            let is_written = |block: usize| is_complete || (random >> (20 + block % 40)) & 1 == 1;
            self.write_blocks(&pending, is_written);
        }

        let durable = self.log.durable().ticket;
        let recovered = self.scan().expect("a crash is not damage");
        let unused = self.segments.split_off(&(recovered.segment().0 + 1));
        self.free_files.extend(unused.into_values());
        self.log = Log::resume(CONFIG, recovered);

        let found = self.read_back();
        let fits = |(ticket, state): &&(Ticket, State)| *ticket >= durable && state.equals(&found);
        let Some((_, state)) = self.expected.iter().find(fits).cloned() else {
            panic!("{:?} was read back, after {durable:?} was durable", self.log.accepted());
        };
        self.expected = vec![(Ticket(0), state.clone()), (Ticket(1), state)];
    }

    /// Reads all records from disk, as the index says.
    fn read_back(&self) -> State {
        let summary = self.log.accepted();
        let mut state = State {
            records: BTreeMap::new(),
            end: summary.end.0,
            promised: summary.promised.0,
            trimmed: summary.trimmed.0,
            history: summary.history.iter().map(|start| (start.epoch.0, start.first.0)).collect(),
        };

        let mut next = summary.trimmed.next();
        while next <= summary.end {
            // The index has one entry for each run of batches. At an even position, this reads one run. At an
            // odd position, it also reads the runs that follow directly.
            let run_bytes_max = next.0 % 2 * READ_MAX_BYTES;
            let run = self.log.find(next, run_bytes_max).expect("every position is indexed");
            let start = usize::try_from(run.offset).unwrap();
            let end = start + usize::try_from(run.bytes).unwrap();
            let bytes = &self.segments[&run.segment.0][start..end];

            let mut records = Vec::new();
            let last = extract(CONFIG.id, &run, bytes, next, 9000, &mut records).unwrap();
            for record in Records::new(&records) {
                let record = record.unwrap();
                assert_eq!(record.seq(), next);
                state.records.insert(next.0, record.bytes().to_vec());
                next = next.next();
            }
            assert_eq!(last.next(), next);
        }

        state
    }

    fn apply(&mut self, step: &Step) {
        let mut state = self.accepted_state();
        match *step {
            Step::Append { count, payload_bytes } => self.append(count, payload_bytes),
            Step::Promise => {
                self.epoch += 1;
                state.promised = self.epoch;
                let ticket = self.log.promise(Epoch(self.epoch));
                self.expected.push((ticket, state));
            }
            Step::Cut { count } => {
                let to = state.end.saturating_sub(count).max(state.trimmed);
                self.cut(to);
            }
            Step::Begin { after_trimmed } => {
                let start = state.trimmed + after_trimmed;
                let (epoch, first) = (Epoch(self.epoch), SeqNum(start.saturating_sub(3)));
                state.records.clear();
                (state.end, state.trimmed) = (start, start);
                state.history = vec![(epoch.0, first.0)];
                let ticket = self.log.begin(SeqNum(start), EpochStart { epoch, first });
                self.expected.push((ticket, state));
            }
            Step::Trim { before_end } => {
                // Only durable records are ever trimmed, and no cut goes below them.
                let end = self.log.durable().end.0.min(state.end);
                let to = end.saturating_sub(before_end).max(state.trimmed);
                state.trim(to);
                let ticket = self.log.trim(SeqNum(to));
                self.expected.push((ticket, state));
            }
            Step::Mark => {
                if self.log.needs_mark() {
                    let ticket = self.log.mark();
                    self.expected.push((ticket, state));
                }
            }
            Step::Write => self.begin_write(),
            Step::Complete { index } => self.complete_write(index),
            Step::Crash { seed } => self.crash(seed),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn a_crash_at_any_moment_loses_nothing_that_was_durable(
        steps in prop::collection::vec(any_step(), 1..120),
        seed in any::<u64>(),
    ) {
        let mut fixture = Fixture::new();
        for step in &steps {
            fixture.apply(step);
        }
        fixture.crash(seed);
        fixture.complete_everything();
        fixture.crash(0);
    }

    #[test]
    fn damage_before_a_mark_is_reported_or_loses_no_records(
        steps in prop::collection::vec(any_step(), 10..80),
        place in any::<prop::sample::Index>(),
        bit in 0u8..8,
    ) {
        let mut fixture = Fixture::new();
        for step in &steps {
            fixture.apply(step);
        }

        fixture.append(1, 10);
        fixture.complete_everything();
        fixture.log.mark();
        fixture.complete_everything();
        let before = fixture.scan().unwrap().summary().clone();
        let mark = fixture.log.durable().number;

        // All segments have the same length.
        let segment_bytes = usize::try_from(CONFIG.segment_bytes).unwrap();
        let place = place.index(fixture.segments.len() * segment_bytes);
        let (index, offset) = (place / segment_bytes, place % segment_bytes);
        let (id, segment) = fixture.segments.iter_mut().nth(index).unwrap();

        // Damage to the mark itself is not noticed.
        let block = offset / BLOCK_BYTES * BLOCK_BYTES;
        let is_mark = Batch::parse(CONFIG.id, SegmentId(*id), &segment[block..])
            .is_some_and(|batch| batch.place.number == mark);
        prop_assume!(!is_mark);

        segment[offset] ^= 1 << bit;
        if let Ok(recovered) = fixture.scan() {
            prop_assert_eq!(recovered.summary(), &before);
        }
    }
}

#[test]
fn a_missing_segment_is_damage() {
    let mut fixture = Fixture::new();
    for _ in 0..40 {
        fixture.append(3, 4000);
        fixture.complete_everything();
    }
    assert!(fixture.segments.len() > 3);

    for missing in [1, 2] {
        let bytes = fixture.segments.remove(&missing).unwrap();
        let error = fixture.scan().unwrap_err();
        assert!(error.to_string().contains("does not start"), "{error}");
        fixture.segments.insert(missing, bytes);
    }

    fixture.scan().unwrap();
}

#[test]
fn batches_left_from_before_a_crash_do_not_rejoin_the_log_when_the_same_record_is_written_again() {
    let mut fixture = Fixture::new();
    fixture.complete_everything();

    // The first of three writes does not reach the disk, and the others do.
    for _ in 0..3 {
        fixture.append(1, 100);
        fixture.begin_write();
    }
    fixture.complete_write(2);
    fixture.complete_write(1);
    fixture.writes.clear();
    fixture.crash(0);
    assert_eq!(fixture.log.accepted().end, SeqNum(0));

    // After the restart, the node writes the same first record at the same place.
    fixture.complete_everything();
    fixture.record_count = 0;
    fixture.append(1, 100);
    fixture.complete_everything();
    fixture.crash(0);
    assert_eq!(fixture.log.accepted().end, SeqNum(1), "the old second and third records are void");
}

#[test]
fn reads_from_memory_do_not_skip_records_that_a_cut_has_removed_from_memory() {
    let mut fixture = Fixture::new();
    fixture.complete_everything();
    fixture.append(4, 50);
    fixture.complete_everything();

    // Records 1 and 2 stay in the log, but are no longer in memory.
    fixture.cut(2);
    fixture.append(1, 50);
    fixture.complete_everything();
    assert_eq!(fixture.log.read_tail(SeqNum(1), SeqNum(3), 1 << 20), None);
    assert_eq!(fixture.log.read_tail(SeqNum(3), SeqNum(3), 1 << 20).unwrap().last, SeqNum(3));
}
