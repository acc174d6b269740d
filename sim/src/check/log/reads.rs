//! Judges what clients read of the log.

use halfmoon_wire::{SeqNum, Tag};

use super::{AppliedRecord, History, READ, REAL_TIME, TRIMMED, index_of};

/// The part of the log that an engine knows when it reads.
#[derive(Clone, Copy, Debug)]
pub struct KnownPart {
    /// The engine knows the records after this position.
    pub after: SeqNum,
    /// The engine has applied the log up to this position.
    pub applied: SeqNum,
}

impl History {
    /// Judges the length of a tag, as an engine has read it. For the engine, the log begins after
    /// `known.after`.
    pub fn judge_length(&mut self, tag: Tag, length: u64, known: KnownPart) {
        let KnownPart { after, applied } = known;
        self.judge_start(after);

        // The safe points that the engine has applied say where the log starts. The engine must not assume an
        // earlier start.
        let applied_starts = self.starts.partition_point(|start| start.record <= applied);
        let start =
            applied_starts.checked_sub(1).map_or(SeqNum::ZERO, |last| self.starts[last].after);
        if after < start {
            self.report(
                TRIMMED,
                format!("at {applied}, the log starts after {start}, not {after}"),
            );
        }

        let last = self.records_up_to(tag, applied).last().filter(|record| record.seq > after);
        let expected = last.map_or(0, |record| record.place + 1);
        self.judge_read(tag, expected == length, || format!("length {length}, not {expected}"));
    }

    /// Judges a read of the last record of a tag at or before `max`. The index of the engine has the records
    /// after `after`.
    pub fn judge_previous(&mut self, tag: Tag, max: SeqNum, found: Option<SeqNum>, after: SeqNum) {
        self.judge_start(after);
        let last = self.records_up_to(tag, max).last().map(|record| record.seq);
        let expected = last.filter(|seq| *seq > after);
        let what = || format!("before {max}: {found:?}, not {expected:?}");
        self.judge_read(tag, expected == found, what);
    }

    /// Judges a read of the first record of a tag at or after `min`. The index of the engine has the records
    /// in `known`.
    pub fn judge_next(&mut self, tag: Tag, min: SeqNum, found: Option<SeqNum>, known: KnownPart) {
        self.judge_start(known.after);
        let (places, min) = (self.records_up_to(tag, known.applied), min.max(known.after.next()));
        let next = places.get(places.partition_point(|record| record.seq < min));
        let expected = next.map(|record| record.seq);
        let what = || format!("after {min}: {found:?}, not {expected:?}");
        self.judge_read(tag, expected == found, what);
    }

    /// Judges the answer that a record is trimmed.
    pub fn judge_trimmed(&mut self, seq: SeqNum) {
        self.counts.reads += 1;
        self.judge_start(seq);
    }

    /// Judges a record that was read.
    pub fn judge_record(&mut self, seq: SeqNum, bytes: &[u8]) {
        self.counts.reads += 1;
        let is_right = |applied: &AppliedRecord| {
            // If no engine has applied the record, its bytes are not known here.
            applied.bytes.is_empty() || *applied.bytes == *bytes
        };
        if !self.records.get(index_of(seq)).is_some_and(is_right) {
            self.report(READ, format!("record {seq} is read with other bytes"));
        }
    }

    /// Judges the answer that the log ends at `tail`. When the client asked, the log was known to reach up to
    /// `known`.
    pub fn judge_tail(&mut self, known: SeqNum, tail: SeqNum) {
        self.counts.reads += 1;
        if tail < known {
            self.report(REAL_TIME, format!("the tail is {tail}, after {known} was known"));
        }
    }

    /// Counts the read of a tag. Reports a violation unless the result is right.
    fn judge_read(&mut self, tag: Tag, is_right: bool, what: impl FnOnce() -> String) {
        self.counts.reads += 1;
        if !is_right {
            let what = format!("tag {tag}: {}", what());
            self.report(READ, what);
        }
    }
}
