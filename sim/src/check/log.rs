//! Checks the log. All engines must see the same one, and it must keep its rules.
//!
//! - If one engine has applied a record at a position, every engine applies the same record there, in this
//!   and in every later epoch. So what is committed is never lost.
//! - Positions are dense. Epochs never go back. Time goes back only when a wrong clock is corrected.
//! - Unless all clocks jump, each record has the true time at which it was ordered, give or take a second.
//!   The checks of keys, waits, rates and schedules go by these timestamps, and so by the true time.
//! - An append is in the log at most once, and only as it was asked for.
//! - The conditions of an append held when its record got its position. So no place in a tag is given twice.
//! - An append that is answered is in the log, after everything that was answered before it began. An append
//!   that is refused is not in the log, and committed records justify the refusal.
//! - A read of a tag returns the first or last record in the range that was asked for.
//! - The log is trimmed no further than a quorum of storage nodes has folded it. A reader that asks for a
//!   trimmed record learns that it is trimmed, and never gets another record in its place.

mod answers;
mod reads;

use std::rc::Rc;

use halfmoon_wire::limits::CLOCK_WRONG_NS;
use halfmoon_wire::{Condition, Epoch, Evict, RecordKind, RecordRef, SafePoint, SeqNum, Tag};
use rustc_hash::FxHashMap;

use super::Judge;
use crate::shared::Shared;
use crate::time::{RIGHT_WITHIN_NS, SECOND, WallClock};
pub use reads::KnownPart;

/// The payload of an append begins with its name, which has this many bytes.
pub const NAME_BYTES: usize = 8;

// The rules, in the words in which a violation is reported.
const AGREE: &str = "every engine applies the same log";
const ONCE: &str = "an append is in the log at most once, as it was asked for";
const DENSE: &str = "positions are dense, times and epochs grow";
const TRUE_TIME: &str =
    "the log has the true time, so no key expires and no wait ends early or late";
const CONDITIONS: &str = "conditions hold where their record stands";
const ANSWER: &str = "an answered append is where the answer says";
const REAL_TIME: &str = "what began after an answer comes after it in the log";
const REFUSAL: &str = "a refusal is true, and its reason is committed";
const READ: &str = "a read of a tag returns the right neighbour";
const TRIMMED: &str = "only what a quorum has folded is trimmed";

/// The name of an append. No other append of any engine has it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AppendName(pub u64);

/// Everything that is known of the log, and of the requests to it.
pub struct History {
    shared: Rc<Shared>,
    judge: Judge,
    /// The records that engines have applied, by position.
    records: Vec<AppliedRecord>,
    /// The records of each tag, in order.
    tags: FxHashMap<Tag, Vec<TagRecord>>,
    /// The appends that clients have asked for. Their names are indices into this list.
    appends: Vec<Append>,
    /// The last position that any client was told.
    known: SeqNum,
    safe_point: SeqNum,
    /// The start of the log according to each safe point, in order.
    starts: Vec<LogStart>,
    /// Some records up to here were trimmed before any engine applied them. There may have been a safe point
    /// among them.
    missed_upto: SeqNum,
    /// The position of the last record that is not a safe point.
    last_non_safe_point: SeqNum,
    /// The epoch of the last record.
    epoch: Epoch,
    /// The time of the last record.
    time_ns: u64,
    /// How far the time of the log may be behind the true time, and ahead of it, in ns. `None`: it may be
    /// anything.
    off_max_ns: Option<(u64, u64)>,
    evictions: Vec<Evict>,
    /// Whether clients announce every append by [`Self::ask`]. Functions do not announce theirs.
    are_announced: bool,
    counts: LogCounts,
}

/// A new start of the log.
struct LogStart {
    /// The position of the safe point's record that sets this start.
    record: SeqNum,
    /// The log begins after this position.
    after: SeqNum,
}

/// Counts of what happened to the log.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LogCounts {
    /// Appends that were asked for.
    pub appends: u64,
    /// Appends that were answered with a position.
    pub appended: u64,
    /// Appends that were refused.
    pub refused: u64,
    /// Reads of tags, records and the tail.
    pub reads: u64,
    /// Engine incarnations taken out of the log.
    pub evictions: u64,
    /// How many times the log was trimmed.
    pub trims: u64,
    /// Records that were trimmed.
    pub trimmed: u64,
}

/// A record's place in a tag.
#[derive(Clone, Copy)]
struct TagRecord {
    seq: SeqNum,
    place: u64,
}

/// A record as engines apply it.
struct AppliedRecord {
    /// The record. Empty: no engine has applied it.
    bytes: Box<[u8]>,
    /// The index of the append that made the record, if a client has announced it.
    append: Option<usize>,
}

/// An append that a client has asked for.
struct Append {
    horizon: SeqNum,
    conditions: Vec<Condition>,
    tags: Vec<Tag>,
    len: usize,
    /// The last position that any client had been told before the append was asked for.
    after: SeqNum,
    /// The length of each condition's tag, as the append's engine knew it when the append was asked for.
    ///
    /// The sequencer may refuse the append because a tag is too short. That sequencer may be deposed, and may
    /// know only as much of the log as the append's engine. So the refusal is judged by these lengths, even
    /// if another engine has seen more of the tag.
    lengths: Vec<u64>,
    /// The position of the append's record, once an engine has applied it.
    seq: Option<SeqNum>,
    is_refused: bool,
}

/// An append that is about to be made.
#[derive(Clone, Copy, Debug)]
pub struct NewAppend<'a> {
    /// The position from which the appender needs the log.
    pub horizon: SeqNum,
    /// The conditions.
    pub conditions: &'a [Condition],
    /// The tags of the record.
    pub tags: &'a [Tag],
    /// Bytes of the payload.
    pub len: usize,
    /// The length of each condition's tag, as the appender's engine has applied it.
    pub lengths: &'a [u64],
}

/// The payload of an append: its name, and bytes that follow from it.
#[must_use]
pub fn payload(name: AppendName, len: usize) -> Vec<u8> {
    let mut bytes = name.0.to_le_bytes().to_vec();
    let mut salt = name.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    while bytes.len() < len {
        salt = salt.rotate_left(7).wrapping_mul(0x2545_f491_4f6c_dd1d);
        bytes.extend_from_slice(&salt.to_le_bytes());
    }
    bytes.truncate(len.max(NAME_BYTES));
    bytes
}

impl History {
    /// An empty log.
    #[must_use]
    pub fn new(shared: Rc<Shared>, judge: Judge) -> Self {
        Self {
            shared,
            judge,
            records: Vec::new(),
            tags: FxHashMap::default(),
            appends: Vec::new(),
            known: SeqNum::ZERO,
            safe_point: SeqNum::ZERO,
            starts: Vec::new(),
            missed_upto: SeqNum::ZERO,
            last_non_safe_point: SeqNum::ZERO,
            epoch: Epoch(0),
            time_ns: 0,
            off_max_ns: None,
            evictions: Vec::new(),
            are_announced: true,
            counts: LogCounts::default(),
        }
    }

    /// An empty log that functions write to. The module `functions` judges what they append.
    #[must_use]
    pub fn of_functions(shared: Rc<Shared>, judge: Judge) -> Self {
        Self { are_announced: false, ..Self::new(shared, judge) }
    }

    /// Demands that the log is within a second and `spread_ns` of the true time. It may be further behind by
    /// `lag_ns`.
    pub const fn expect_true_time(&mut self, spread_ns: u64, lag_ns: u64) {
        let off_ns = spread_ns + SECOND + RIGHT_WITHIN_NS;
        self.off_max_ns = Some((off_ns + lag_ns, off_ns));
    }

    /// Counts of what happened to the log.
    #[must_use]
    pub fn counts(&self) -> LogCounts {
        let (evictions, trimmed) = (self.evictions.len() as u64, self.start().0);
        LogCounts { evictions, trimmed, ..self.counts }
    }

    /// The last position that any engine has applied.
    #[must_use]
    pub fn end(&self) -> SeqNum {
        SeqNum(self.records.len() as u64)
    }

    /// The last position that any engine has applied, apart from those of safe points.
    #[must_use]
    pub fn last_non_safe_point(&self) -> SeqNum {
        self.last_non_safe_point
    }

    /// The safe point, as of the last record that any engine has applied.
    #[must_use]
    pub fn safe_point(&self) -> SeqNum {
        self.safe_point
    }

    /// The log begins after this position, as of the last record that any engine has applied.
    fn start(&self) -> SeqNum {
        self.starts.last().map_or(SeqNum::ZERO, |start| start.after)
    }

    /// The last position that any client was told. Everything that begins now has to come after it.
    #[must_use]
    pub fn known(&self) -> SeqNum {
        self.known
    }

    /// Notes that a client is told this position.
    pub fn learned(&mut self, seq: SeqNum) {
        self.known = self.known.max(seq);
    }

    /// Notes an append that is about to be made, and names it.
    pub fn ask(&mut self, new: &NewAppend<'_>) -> AppendName {
        self.counts.appends += 1;
        self.appends.push(Append {
            horizon: new.horizon,
            conditions: new.conditions.to_vec(),
            tags: new.tags.to_vec(),
            len: new.len.max(NAME_BYTES),
            after: self.known,
            lengths: new.lengths.to_vec(),
            seq: None,
            is_refused: false,
        });

        AppendName(self.appends.len() as u64 - 1)
    }

    /// Judges a record that an engine applies. `before` is the position of the record that the same engine
    /// has applied before, or `None` if it begins with this one.
    pub fn apply(&mut self, before: Option<SeqNum>, record: &RecordRef<'_>) {
        let seq = record.seq();
        match before {
            Some(before) if seq != before.next() => {
                self.report(DENSE, format!("record {seq} is applied after {before}"));
            }
            Some(_) => {}
            None => {
                self.judge_start(seq.prev());
                self.note_missed(record);
            }
        }

        let index = index_of(seq);
        if index < self.records.len() {
            self.judge_repetition(index, record);
        } else if index == self.records.len() {
            self.extend(record);
        } else {
            self.report(DENSE, format!("record {seq} is applied, and record {index} never was"));
        }
    }

    /// Judges a record at a position that the history has already. The record must equal the one there.
    ///
    /// [`Self::note_missed`] may have left the position empty, because no engine was running when the record
    /// was ordered. Then no engine can have appended the record, so a data record there is a violation.
    fn judge_repetition(&mut self, index: usize, record: &RecordRef<'_>) {
        let seq = record.seq();
        let known = &mut self.records[index];
        if known.bytes.is_empty() {
            known.bytes = record.bytes().into();
            if record.kind() == RecordKind::Data {
                self.report(TRIMMED, format!("an engine that has a lease lacks record {seq}"));
            }
        } else if *known.bytes != *record.bytes() {
            let (epoch, kind) = (record.epoch(), record.kind());
            let known = RecordRef::parse(&known.bytes).map(|known| known.epoch());
            let what = format!(
                "an engine applies a {kind:?} of epoch {epoch} at {seq}, and another one has \
                 applied a record of epoch {known:?} there"
            );
            self.report(AGREE, what);
        }
    }

    /// Fills the gap between the end of the history and `record` with empty entries.
    ///
    /// An engine begins with `record`, so the records in the gap are trimmed. No engine has applied them,
    /// because none was running when they were ordered. So only sequencers can have made them.
    fn note_missed(&mut self, record: &RecordRef<'_>) {
        if record.seq() <= self.end().next() {
            return;
        }
        while self.end().next() < record.seq() {
            self.records.push(AppliedRecord { bytes: Box::default(), append: None });
        }
        self.missed_upto = self.end();
        self.time_ns = record.time_ns();
        if record.kind() != RecordKind::Open {
            self.epoch = record.epoch();
        }
    }

    /// Checks that the log may begin after `start`: a quorum has folded everything up to there.
    fn judge_start(&self, start: SeqNum) {
        let folded = self.shared.folded_by_quorum();
        if start > folded {
            let what = format!("the log begins after {start}, and is folded up to {folded}");
            self.report(TRIMMED, what);
        }
    }

    /// Judges the record at `seq`, which moves the safe point or the start of the log.
    fn move_safe_point(&mut self, seq: SeqNum, new: SafePoint) {
        let (safe_point, start) = (self.safe_point, self.start());
        let grows = new.safe_point > safe_point || new.start > start;
        let shrinks = new.safe_point < safe_point || new.start < start;
        if !grows || shrinks || new.safe_point > seq || new.start >= new.safe_point {
            self.report(DENSE, format!("{new:?} at {seq}, after {safe_point} and {start}"));
        }

        self.judge_start(new.start);
        self.counts.trims += u64::from(new.start > start);
        self.safe_point = new.safe_point;
        self.starts.push(LogStart { record: seq, after: new.start });
    }

    /// Compares the timestamp of a record with the true time.
    fn judge_time(&self, record: &RecordRef<'_>) {
        let Some((behind_ns, ahead_ns)) = self.off_max_ns else { return };
        let (seq, time_ns) = (record.seq(), record.time_ns());
        let true_ns = self.shared.ordered_at(record.epoch(), seq).map(WallClock::true_ns);
        if !true_ns.is_some_and(|ns| (ns - behind_ns..=ns + ahead_ns).contains(&time_ns)) {
            self.report(TRUE_TIME, format!("record {seq} has {time_ns}, and not {true_ns:?}"));
        }
    }

    /// Judges a record that no engine has applied before, and adds it to the log.
    fn extend(&mut self, record: &RecordRef<'_>) {
        let seq = record.seq();
        // Time goes back when a wrong clock is corrected, and then by more than `CLOCK_WRONG_NS`. A smaller
        // step back is a violation.
        let went_back_ns = self.time_ns.saturating_sub(record.time_ns());
        if record.epoch() < self.epoch || (1..=CLOCK_WRONG_NS).contains(&went_back_ns) {
            self.report(DENSE, format!("record {seq} goes back in epoch or time"));
        }

        if (record.epoch() > self.epoch) != (record.kind() == RecordKind::Open) {
            self.report(DENSE, format!("record {seq}: an epoch begins with an opening record"));
        }

        self.judge_time(record);
        (self.epoch, self.time_ns) = (record.epoch(), record.time_ns());
        let mut append = None;
        match record.kind() {
            RecordKind::Data => {
                self.judge_origin(record);
                if self.are_announced {
                    append = self.judge_append(record);
                } else {
                    self.counts.appends += 1;
                    self.counts.appended += 1;
                }
            }
            RecordKind::Open => {}
            RecordKind::Evict => self.evictions.extend(Evict::parse(record.payload()).ok()),
            RecordKind::SafePoint => {
                if let Ok(new) = SafePoint::parse(record.payload()) {
                    self.move_safe_point(seq, new);
                }
            }
        }

        if record.kind() != RecordKind::SafePoint {
            self.last_non_safe_point = seq;
        }

        for at in record.tags() {
            let (tag, place) = (at.tag(), at.place());
            let expected = self.length(tag);
            let begins_anew = place == 0 && self.may_be_trimmed(tag);
            if place != expected && !begins_anew {
                let what = format!("record {seq} is number {place} of tag {tag}, not {expected}");
                self.report(CONDITIONS, what);
            }
            self.tags.entry(tag).or_default().push(TagRecord { seq, place });
        }

        self.records.push(AppliedRecord { bytes: record.bytes().into(), append });
    }

    /// Finds the append that made a record, and judges whether the record may be at this position. Returns
    /// the index of the append.
    fn judge_append(&mut self, record: &RecordRef<'_>) -> Option<usize> {
        let seq = record.seq();
        let name = record.payload().first_chunk().map(|name| u64::from_le_bytes(*name));
        let index = name.and_then(|name| usize::try_from(name).ok());
        let Some((index, append)) = index.and_then(|index| Some((index, self.appends.get(index)?)))
        else {
            self.report(ONCE, format!("no client has asked for record {seq}"));
            return None;
        };

        let is_as_asked = record.payload() == payload(AppendName(index as u64), append.len)
            && record.horizon() == append.horizon
            && record.tags().map(|place| place.tag()).eq(append.tags.iter().copied());
        if !is_as_asked {
            self.report(ONCE, format!("record {seq} is not what append {index} asked for"));
        }
        if append.is_refused {
            self.report(ONCE, format!("append {index} was refused, and is record {seq}"));
        }
        if let Some(first) = append.seq {
            self.report(ONCE, format!("append {index} is record {first}, and record {seq} too"));
        }

        for condition in &append.conditions {
            let holds = match *condition {
                Condition::Length { tag, length } => {
                    self.length(tag) == length || (length == 0 && self.may_be_trimmed(tag))
                }
                Condition::NothingAfter { tag, after } => self.last(tag) <= after,
                Condition::NotBefore { time_ns } => record.time_ns() >= time_ns,
                Condition::LastIs { .. } => unreachable!("only functions follow commits"),
            };
            if !holds {
                let what = format!("append {index} is record {seq} in spite of {condition:?}");
                self.judge.report(self.shared.now(), CONDITIONS, what);
            }
        }

        self.appends[index].seq = Some(seq);
        Some(index)
    }

    /// Judges whether a record's engine may append it: the engine was not evicted, and the record's horizon
    /// is not below the safe point.
    fn judge_origin(&self, record: &RecordRef<'_>) {
        let (seq, origin) = (record.seq(), record.origin());
        let is_of_origin = |evict: &Evict| {
            evict.engine == origin.engine && origin.incarnation <= evict.incarnation
        };

        if self.evictions.iter().any(is_of_origin) {
            self.report(CONDITIONS, format!("record {seq} is of an engine that was evicted"));
        }

        if record.horizon() < self.safe_point {
            let (horizon, safe_point) = (record.horizon(), self.safe_point);
            let what = format!("record {seq} has horizon {horizon}, below safe point {safe_point}");
            self.report(CONDITIONS, what);
        }
    }

    /// The records of a tag up to a position.
    fn records_up_to(&self, tag: Tag, last: SeqNum) -> &[TagRecord] {
        let places = self.tags.get(&tag).map_or(&[][..], Vec::as_slice);
        &places[..places.partition_point(|record| record.seq <= last)]
    }

    /// The length of a tag at the end of the log. The length is 0 again once all records of the tag are
    /// trimmed.
    fn length(&self, tag: Tag) -> u64 {
        let last = self.tags.get(&tag).and_then(|places| places.last());
        last.filter(|record| record.seq > self.start()).map_or(0, |record| record.place + 1)
    }

    /// The position of a tag's last record.
    fn last(&self, tag: Tag) -> SeqNum {
        let last = self.tags.get(&tag).and_then(|places| places.last());
        last.map_or(SeqNum::ZERO, |record| record.seq)
    }

    /// Whether a safe point that no engine has applied may have trimmed all of a tag.
    fn may_be_trimmed(&self, tag: Tag) -> bool {
        self.last(tag) <= self.missed_upto
    }

    /// Whether all records that a tag had up to `applied` may be trimmed by now.
    fn was_trimmed(&self, tag: Tag, applied: SeqNum) -> bool {
        let last = self.records_up_to(tag, applied).last();
        last.is_some_and(|record| record.seq <= self.shared.folded_by_quorum())
    }

    /// Each record that an engine has applied, in order.
    pub(crate) fn records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        self.records.iter().filter_map(|known| RecordRef::parse(&known.bytes).ok())
    }

    fn report(&self, rule: &'static str, what: String) {
        self.judge.report(self.shared.now(), rule, what);
    }
}

/// The index of a record in the list of all records, which begins with position 1.
fn index_of(seq: SeqNum) -> usize {
    usize::try_from(seq.0).unwrap_or(0).wrapping_sub(1)
}
