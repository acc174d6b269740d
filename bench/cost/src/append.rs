//! Appends and reads, without I/O. An append goes the whole way: from an engine to the sequencer, to a
//! storage node, and back to the engine.

use anyhow::{Context as _, ensure};
use halfmoon_index::{AppliedLog, Limits, NewAppend, Outcome, Submissions};
use halfmoon_log::limits::WRITE_MAX_BYTES;
use halfmoon_log::{Contents, LogConfig, LogId, Recovered, SegmentId};
use halfmoon_order::{Order, Verdict, Window};
use halfmoon_wire::{Epoch, EpochStart, Incarnation, NodeId, Open, SeqNum, Tag, append_views};

const EPOCH: Epoch = Epoch(1);
const ENGINE: NodeId = NodeId(21);
const INCARNATION: Incarnation = Incarnation(1);
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const CONFIG: LogConfig = LogConfig {
    id: LogId(1),
    segment_bytes: 64 << 20,
    contents: Contents::Records,
    tail_bytes: 1 << 20,
};

/// The current time, for all nodes. It never advances.
const NOW_NS: u64 = 1;
/// The size of the sequencer's memory for records.
const WINDOW_BYTES: usize = 16 << 20;
const PAYLOAD_BYTES: usize = 256;
/// The number of different tags. Each record has one tag.
const TAGS: u64 = 64;
/// The number of records that are appended before the first read.
const RECORDS_TO_READ: u64 = 1000;

/// An engine, a sequencer and a storage node.
pub(crate) struct Log {
    /// The engine's unanswered appends.
    submissions: Submissions,
    /// The engine's copy of the log.
    applied_log: AppliedLog,
    /// The sequencer's state.
    order: Order,
    /// The sequencer's latest records.
    window: Window,
    /// The log of the storage node.
    storage: halfmoon_log::Log,
    /// The buffer in which the storage node assembles a write.
    write_buffer: Vec<u8>,
    /// The number of appends so far.
    appended: u64,
}

impl Log {
    /// A log with its first epoch open.
    pub(crate) fn new() -> anyhow::Result<Self> {
        let mut log = Self {
            submissions: Submissions::new(ENGINE, INCARNATION),
            applied_log: AppliedLog::new(Limits::default()),
            order: Order::new(EPOCH),
            window: Window::new(WINDOW_BYTES, SeqNum(1)),
            storage: halfmoon_log::Log::resume(CONFIG, Recovered::empty()),
            write_buffer: vec![0; WRITE_MAX_BYTES],
            appended: 0,
        };

        log.complete_writes();
        let opening = log.order.open(NOW_NS, &Open { members: MEMBERS.to_vec() }, &mut log.window);
        log.applied_log.enter(
            EpochStart { epoch: EPOCH, first: opening },
            SeqNum::ZERO,
            &MEMBERS,
        )?;
        log.submissions.enter(EPOCH);
        log.commit(opening)?;
        log.submissions.opened();
        Ok(log)
    }

    /// A log with records for [`read`](Self::read).
    pub(crate) fn with_records() -> anyhow::Result<Self> {
        let mut log = Self::new()?;
        log.append(RECORDS_TO_READ)?;
        Ok(log)
    }

    /// Appends records. Each one is answered before the next one is submitted.
    pub(crate) fn append(&mut self, times: u64) -> anyhow::Result<()> {
        for _ in 0..times {
            self.appended += 1;
            let append = NewAppend {
                // No safe point passes this horizon, so the sequencer refuses no append.
                horizon: SeqNum::MAX,
                conditions: &[],
                tags: &[Tag(self.appended % TAGS)],
                payload: &[7; PAYLOAD_BYTES],
            };

            self.submissions.submit(self.appended, &append)?;
            let message =
                self.submissions.next_to_send(NOW_NS, 0).context("the engine sends nothing")?;
            let mut appends = append_views(message).context("the message is of another kind")?;
            let (_, append) = appends.next().context("the message is empty")??;
            let verdict = self.order.append(NOW_NS, ENGINE, INCARNATION, &append, &mut self.window);
            self.submissions.sent();
            let Verdict::Ordered(seq) = verdict else {
                anyhow::bail!("the sequencer did not order an append: {verdict:?}")
            };

            self.commit(seq)?;
            let answer = self.submissions.poll_answer().context("an append has no answer")?;
            ensure!(answer.outcome == Outcome::At(seq), "{answer:?}");
        }
        Ok(())
    }

    /// Stores a record, and lets the engine apply it.
    fn commit(&mut self, seq: SeqNum) -> anyhow::Result<()> {
        let span = self.window.span(seq, 1).context("the record is not in the window")?;
        let checked = self.storage.accepted().check(span.records)?;
        self.storage.append(EPOCH, checked, span.records);
        self.applied_log.extend(EPOCH, seq, span.records)?;
        self.window.release(seq.next());
        self.complete_writes();

        for node in MEMBERS {
            self.applied_log.watermark(EPOCH, node, seq);
        }
        let submissions = &mut self.submissions;
        self.applied_log.apply(usize::MAX, |record| submissions.applied(record))?;
        self.applied_log.trim_cache();
        Ok(())
    }

    /// Stands in for the disk: marks all pending writes of the storage node as completed.
    fn complete_writes(&mut self) {
        let all_segments = SegmentId(u64::MAX);
        while let Some(write) = self.storage.next_write(all_segments, &mut self.write_buffer) {
            self.storage.completed(write.number);
        }
    }

    /// Reads the latest record of a tag, `times` times. The tags take turns.
    pub(crate) fn read(&self, times: u64) -> anyhow::Result<()> {
        let last = self.applied_log.applied();
        for number in 0..times {
            let latest = self.applied_log.tags().read_prev(Tag(number % TAGS), last)?;
            // `context` is inlined in some builds and not in others, which would change the count by 6 %.
            let Some(record) = latest.and_then(|latest| self.applied_log.record(latest)) else {
                anyhow::bail!("a tag has no record in memory")
            };
            ensure!(record.payload().len() == PAYLOAD_BYTES, "a record has the wrong length");
        }
        Ok(())
    }
}
