//! Decides which epoch may change a node's log, and when the node publishes a watermark.
//!
//! A sequencer that begins an epoch first *seals* the log: it asks the node to promise the epoch. Once the
//! epoch is open, the sequencer sends a *welcome*, which describes the log of the epoch. Then it sends a
//! *stream* of records.
//!
//! - S1. Once an epoch is promised, nothing of an older epoch is accepted or published. The promise is
//!   written into the log, after all records that were accepted earlier. The answer to the seal waits until
//!   these records and the promise are durable.
//! - W1. The log may have records at its end that the log of the new epoch lacks. The node cuts them when it
//!   gets the welcome. It publishes a watermark in the new epoch only once that cut is durable.
//! - B1. The log of the new epoch may be trimmed so far that it begins after the end of the node's log. A
//!   node that only lags behind asks other storage nodes for the records in between. If these records are
//!   gone, the node drops its records, and its log begins again where the epoch's log begins. Promises stay
//!   in force.
//! - B2. The welcome names only the epochs from the start of the log on. If the node's log has none of them,
//!   the node cannot tell which of its last records the epoch's log has. So it keeps only the records that it
//!   knows to be committed, and asks for all others again. No commit depends on the records that it cuts: the
//!   record at the start of the log is committed, and this node lacks it. So a quorum without this node has
//!   flushed that record and all before it, and each later recovery finds it there.
//! - K1. A node never cuts records that it knows to be committed. A welcome without them shows that other
//!   members have lost data. The node refuses it, and keeps what may be the last copy.
//!
//! The shell (the code that does the I/O) passes in messages and completed writes, and carries out the
//! [`Effect`]s in order.

use std::collections::VecDeque;

use halfmoon_wire::{Epoch, EpochStart, Records, SeqNum, agreement, broken};

use crate::effect::{
    Effect, LogState, ReadAnswer, ReadPlan, StreamError, StreamOutcome, WelcomeInfo,
};
use crate::limits::QUEUE_MAX_BYTES;
use crate::log::{Log, Ticket, Write};
use crate::summary::FollowError;
use crate::{LogSummary, SegmentId};

/// When the watermark of this node includes a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WatermarkRule {
    /// Once the record is flushed. It survives a loss of power on all machines.
    AfterFlush,
    /// Once the record is in memory. It is flushed later, and is lost if a quorum of nodes crashes at the
    /// same time.
    FromMemory,
}

/// A node's log, and the epoch that it follows.
#[derive(Clone, Debug)]
pub struct Replica {
    rule: WatermarkRule,
    log: Log,
    /// The ticket of the last promise that this process has made. A *ticket* is the number of a change to the
    /// log, by which the log tells whether that change is durable yet.
    last_promise: Ticket,
    followed: Option<FollowedEpoch>,
    /// A sequencer has told this process that its log is committed up to here.
    committed: SeqNum,
    /// The seals that wait for their answers.
    seals: Vec<Seal>,
    effects: VecDeque<Effect>,
}

/// The epoch that the node follows, as its sequencer has described it ([`WelcomeInfo`]).
#[derive(Clone, Debug)]
struct FollowedEpoch {
    epoch: Epoch,
    start: SeqNum,
    history: Vec<EpochStart>,
    window_start: SeqNum,
    peers: usize,
    /// How many peers in a row have answered that they have trimmed the next record.
    peers_without_next: usize,
    /// The ticket of the change that made this log agree with the log of the epoch. Watermarks may be
    /// published once that change is durable (W1).
    agreed_at_ticket: Ticket,
    /// The last published watermark.
    published: Option<SeqNum>,
    source: Source,
}

/// Where the next records come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    /// From the stream of the sequencer, which was requested and has not arrived yet.
    RequestedStream,
    /// From the stream of the sequencer.
    Stream,
    /// From a storage node that has the log.
    Peer,
    /// From nowhere, because the log's queue is full. The records are requested again once it has room.
    Paused,
}

/// A request to promise an epoch.
#[derive(Clone, Copy, Debug)]
struct Seal {
    /// The sender, by the number that the shell has given it.
    asker: u64,
    /// The request is answered once this change is durable.
    answer_after: Ticket,
}

impl Replica {
    /// Creates a replica with this log.
    #[must_use]
    pub const fn new(rule: WatermarkRule, log: Log) -> Self {
        Self {
            rule,
            log,
            last_promise: Ticket(0),
            followed: None,
            committed: SeqNum::ZERO,
            seals: Vec::new(),
            effects: VecDeque::new(),
        }
    }

    /// The log.
    #[must_use]
    pub const fn log(&self) -> &Log {
        &self.log
    }

    /// The log, for trimming, marking and dropping segments.
    pub const fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    /// Returns the next effect to carry out. The shell calls this until there is none.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// The epoch that this node follows.
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        self.followed.as_ref().map(|followed| followed.epoch)
    }

    /// Handles a request to promise an epoch. The answer is an [`Effect::Sealed`].
    pub fn seal(&mut self, asker: u64, epoch: Epoch) {
        let promised = self.log.accepted().promised;
        if epoch < promised {
            let end = self.log.durable().end;
            let history = history_until(self.log.accepted(), end);
            self.effects.push_back(Effect::Sealed { asker, promised, history, end });
            return;
        }

        self.promise(epoch);
        self.seals.retain(|seal| seal.asker != asker);
        self.seals.push(Seal { asker, answer_after: self.log.last_ticket() });
        self.answer_seals();
    }

    /// Promises an epoch, unless this epoch or a later one is already promised.
    pub fn promise(&mut self, epoch: Epoch) {
        if epoch <= self.log.accepted().promised {
            return;
        }
        if !broken!(FlushAfterSeal) && !broken!(OldEpochAccepted) {
            self.followed = None;
        }
        self.last_promise = self.log.promise(epoch);
    }

    /// Notes that the log of an epoch is committed up to this position.
    pub fn note_committed(&mut self, epoch: Epoch, committed: SeqNum) {
        if self.epoch() == Some(epoch) {
            self.committed = self.committed.max(committed.min(self.log.accepted().end));
        }
    }

    /// Forgets the seal of a sender that is gone.
    pub fn forget_seal(&mut self, asker: u64) {
        self.seals.retain(|seal| seal.asker != asker);
    }

    /// Handles the welcome of a sequencer. A sequencer sends one when it has opened its epoch, and on each
    /// new lane.
    pub fn welcome(&mut self, info: WelcomeInfo<'_>) -> Result<(), StreamError> {
        let WelcomeInfo { epoch, start, peers, history, window_start, tail, folded } = info;
        let [oldest, ..] = history else { return Err(StreamError::Welcome { epoch }) };
        let covers_start = start == SeqNum::ZERO || oldest.first <= start;
        if history.last().is_none_or(|last| last.epoch != epoch) || !covers_start {
            return Err(StreamError::Welcome { epoch });
        }

        let accepted = self.log.accepted();
        if epoch < accepted.promised {
            return Ok(());
        }

        // The node's log equals the sequencer's up to `agreed`. If the node already follows the epoch, all of
        // its log agrees. `tail` is not used then, because it may be too low: a welcome on an earlier lane
        // can arrive late.
        let agreed = if self.epoch() == Some(epoch) {
            accepted.end
        } else if broken!(OwnLengthAfterSeal) {
            accepted.end.min(tail)
        } else {
            agreement((&accepted.history, accepted.end), (history, tail))
        };

        // The two logs must agree in the part that this node has trimmed. There is one exception. If the
        // sequencer's log is trimmed further than the node's, the logs may have no epoch in common. Then
        // `agreed` is 0, and that is not an error.
        let is_far_behind = agreed == SeqNum::ZERO && accepted.trimmed < start;
        if agreed < accepted.trimmed && !is_far_behind {
            return Err(StreamError::Trimmed { epoch, agreed });
        }
        let committed = self.committed.max(folded.unwrap_or_default()).min(accepted.end);
        let confirmed = if is_far_behind { tail } else { agreed };
        if confirmed < committed && !broken!(CommittedRecordsCut) {
            return Err(StreamError::Committed { epoch, agreed, committed });
        }

        // The position up to which the log is kept. `None`: it begins again. A node that copies the state has
        // no use for trimmed records.
        let kept = if !is_far_behind {
            Some(agreed)
        } else if broken!(UnknownRecordsKept) {
            folded.map(|_| accepted.end)
        } else {
            let committed = folded.map(|folded| folded.max(accepted.trimmed).min(accepted.end));
            committed.filter(|_| peers > 0)
        };
        self.promise(epoch);

        let known = self.followed.take().filter(|followed| followed.epoch == epoch);
        let mut agreed_at_ticket =
            known.map_or(self.last_promise, |followed| followed.agreed_at_ticket);
        match kept {
            None => {
                let epoch_start = epoch_of(start, history).unwrap_or(*oldest);
                agreed_at_ticket = self.begin_anew(start, epoch_start);
            }
            Some(kept) if kept < self.log.accepted().end => {
                agreed_at_ticket = self.log.cut(epoch, kept);
            }
            Some(_) => {}
        }

        self.followed = Some(FollowedEpoch {
            epoch,
            start,
            history: history.to_vec(),
            window_start,
            peers,
            peers_without_next: 0,
            agreed_at_ticket,
            published: None,
            source: Source::Paused,
        });
        self.request_next();
        self.publish();
        Ok(())
    }

    /// Handles records from the stream of an epoch's sequencer.
    pub fn stream(
        &mut self,
        epoch: Epoch,
        first: SeqNum,
        records: &[u8],
    ) -> Result<StreamOutcome, StreamError> {
        let next = self.log.accepted().end.next();
        if broken!(FlushAfterSeal) && self.log.accepted().promised > epoch {
            return Ok(StreamOutcome::Ignored);
        }

        let Some(followed) = self.followed.as_mut().filter(|followed| followed.epoch == epoch)
        else {
            return Ok(StreamOutcome::Ignored);
        };
        let has_gap = first > next;
        match followed.source {
            Source::Peer | Source::Paused => Ok(StreamOutcome::Ignored),
            // The sequencer sent these records before it got this node's request for the missing ones.
            Source::RequestedStream if has_gap => Ok(StreamOutcome::Ignored),
            Source::Stream if has_gap => {
                self.request_next();
                Ok(StreamOutcome::Ignored)
            }
            Source::Stream | Source::RequestedStream => {
                followed.source = Source::Stream;
                self.accept(records)
            }
        }
    }

    /// Handles records that a storage node has sent in answer to an [`Effect::Fetch`]. Unless they are
    /// accepted, the shell asks another node. If all other nodes have trimmed the next record, this log
    /// begins again (B1).
    pub fn fetched(
        &mut self,
        epoch: Epoch,
        first: SeqNum,
        records: &[u8],
    ) -> Result<StreamOutcome, StreamError> {
        let next = self.log.accepted().end.next();
        let Some(followed) = &mut self.followed else { return Ok(StreamOutcome::Ignored) };
        if followed.epoch != epoch || followed.source != Source::Peer {
            return Ok(StreamOutcome::Ignored);
        }

        if first > next {
            followed.peers_without_next += 1;
            if followed.peers_without_next >= followed.peers {
                self.give_up_fetching();
            }
            return Ok(StreamOutcome::NextIsTrimmed);
        }

        let outcome = self.accept(records)?;
        let has_grown = self.log.accepted().end >= next;
        if !has_grown {
            return Ok(StreamOutcome::Ignored);
        }
        if let Some(followed) = &mut self.followed {
            followed.peers_without_next = 0;
        }
        if outcome == StreamOutcome::Accepted {
            self.request_next();
        }
        Ok(outcome)
    }

    /// Requests the next records, from the sequencer if it can still send them, or else from a storage node.
    fn request_next(&mut self) {
        let is_full = self.log.is_full();
        let from = self.log.accepted().end.next();
        let Some(followed) = self.followed.as_mut() else { return };
        let epoch = followed.epoch;

        if is_full {
            followed.source = Source::Paused;
        } else if from < followed.window_start {
            followed.source = Source::Peer;
            self.effects.push_back(Effect::Fetch { epoch, from });
        } else {
            followed.source = Source::RequestedStream;
            self.effects.push_back(Effect::Follow { epoch, from });
        }
    }

    /// Lays out the next write. See [`Log::next_write`].
    pub fn next_write(&mut self, ready: SegmentId, out: &mut [u8]) -> Option<Write> {
        let write = self.log.next_write(ready, out)?;
        let is_paused =
            self.followed.as_ref().is_some_and(|followed| followed.source == Source::Paused);
        if is_paused && self.log.queued_bytes() < QUEUE_MAX_BYTES / 2 {
            self.request_next();
        }
        Some(write)
    }

    /// Notes that the write with this number ([`Write::number`]) is complete.
    pub fn completed(&mut self, number: u64) {
        if self.log.completed(number) {
            self.answer_seals();
            self.publish();
        }
    }

    /// The highest epoch that was promised, and whether that promise is durable.
    #[must_use]
    pub const fn promised(&self) -> (Epoch, bool) {
        (self.log.accepted().promised, self.log.durable().ticket.0 >= self.last_promise.0)
    }

    /// The current watermark with its epoch, if there is one.
    #[must_use]
    pub fn watermark(&self) -> Option<(Epoch, SeqNum)> {
        let durable = self.log.durable();
        let followed = self
            .followed
            .as_ref()
            .filter(|followed| durable.ticket >= followed.agreed_at_ticket)?;
        let end = match self.rule {
            WatermarkRule::AfterFlush if !broken!(WatermarkBeforeFlush) => durable.end,
            WatermarkRule::AfterFlush | WatermarkRule::FromMemory => self.log.accepted().end,
        };
        Some((followed.epoch, end))
    }

    /// Answers a reader in `epoch`, which wants the records from `from` on. Records in memory are copied to
    /// `out`. Others have to be read from disk. A read from 0, or from a position that is no longer here,
    /// begins where the log does.
    pub fn read(
        &self,
        epoch: Epoch,
        wanted: LogState,
        from: SeqNum,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> ReadAnswer {
        let Some(end) = self.readable(epoch, wanted) else {
            return ReadAnswer { first: from, end: SeqNum::ZERO, plan: ReadPlan::Refused };
        };

        let log_begin = self.log.accepted().trimmed.next();
        // Trimmed records stay on disk for a while, and members that lag behind may read them.
        let oldest = self.log.first().map_or(log_begin, |oldest| oldest.min(log_begin));
        let first = if from < oldest || from == SeqNum::ZERO { log_begin } else { from };

        let in_memory = self.log.read_tail(first, end, max_bytes.saturating_sub(out.len()));
        for part in in_memory.iter().flat_map(|records| &records.parts) {
            out.extend_from_slice(part);
        }

        let is_ready = first > end || in_memory.is_some() || self.log.find(first, 0).is_none();
        let plan = if is_ready { ReadPlan::Ready } else { ReadPlan::Disk };
        ReadAnswer { first, end, plan }
    }

    /// The last position that a reader in `epoch` may read. `None` if the log is not in the state that the
    /// reader wants.
    #[must_use]
    pub fn readable(&self, epoch: Epoch, wanted: LogState) -> Option<SeqNum> {
        let durable = self.log.durable();
        let is_in_state = match wanted {
            LogState::Sealed => {
                self.log.accepted().promised == epoch
                    && durable.ticket >= self.last_promise
                    && self.epoch() != Some(epoch)
            }
            LogState::Following => self.watermark().is_some_and(|(current, _)| current == epoch),
        };
        is_in_state.then_some(durable.end)
    }

    /// Lets this log begin again after `start`. `epoch_start` is the start of the epoch to which `start`
    /// belongs.
    fn begin_anew(&mut self, start: SeqNum, epoch_start: EpochStart) -> Ticket {
        self.effects.push_back(Effect::BeganAnew { start });
        let promised = self.log.accepted().promised;
        let ticket = self.log.begin(start, epoch_start);
        assert!(self.log.accepted().promised == promised, "B1: promises stay in force");
        ticket
    }

    /// Stops asking other storage nodes for the next record, because all of them have trimmed it.
    fn give_up_fetching(&mut self) {
        let Some(followed) = &self.followed else { return };
        let (epoch, start, end) = (followed.epoch, followed.start, self.log.accepted().end);
        let epoch_start = epoch_of(start, &followed.history).filter(|_| end < start);
        let began_anew = epoch_start.map(|epoch_start| self.begin_anew(start, epoch_start));

        let Some(followed) = &mut self.followed else { return };
        followed.peers_without_next = 0;
        if let Some(began_anew) = began_anew {
            followed.agreed_at_ticket = began_anew;
            self.request_next();
        } else {
            // The other nodes have trimmed the log further since the sequencer's welcome. The sequencer
            // answers this request with another welcome.
            followed.source = Source::RequestedStream;
            self.effects.push_back(Effect::Follow { epoch, from: end.next() });
        }
    }

    /// Accepts those of the records that are not in the log yet.
    fn accept(&mut self, records: &[u8]) -> Result<StreamOutcome, StreamError> {
        let Some(followed) = &mut self.followed else { return Ok(StreamOutcome::Ignored) };
        if self.log.is_full() {
            followed.source = Source::Paused;
            return Ok(StreamOutcome::Full);
        }

        followed.assert_is_promised(&self.log);
        let accepted = self.log.accepted();
        let records = records_after(accepted.end, records)?;
        let checked = accepted.check(records)?;
        let is_in_records =
            |start: &&EpochStart| start.first > accepted.end && start.first <= checked.last;
        let named = checked.starts.iter().skip_while(|start| followed.has_forgotten(start));
        if !followed.history.iter().filter(is_in_records).eq(named) {
            return Err(StreamError::History { epoch: followed.epoch, last: checked.last });
        }
        if records.is_empty() {
            return Ok(StreamOutcome::Accepted);
        }

        let epoch = followed.epoch;
        if records.len() <= self.log.body_max() {
            self.log.append(epoch, checked, records);
        } else {
            self.append_in_pieces(epoch, records)?;
        }

        if self.rule == WatermarkRule::FromMemory {
            self.publish();
        }
        Ok(StreamOutcome::Accepted)
    }

    /// Appends records that are too long for one batch.
    fn append_in_pieces(&mut self, epoch: Epoch, records: &[u8]) -> Result<(), StreamError> {
        let limit = self.log.body_max();
        let mut pieces = Vec::new();
        let (mut start, mut end) = (0, 0);
        for record in Records::new(records) {
            let len = record.map_err(FollowError::Record)?.bytes().len();
            if len > limit {
                return Err(StreamError::Long { len });
            }
            if end + len - start > limit {
                pieces.push(&records[start..end]);
                start = end;
            }
            end += len;
        }

        pieces.push(&records[start..end]);
        for piece in pieces {
            let checked = self.log.accepted().check(piece)?;
            self.log.append(epoch, checked, piece);
        }

        Ok(())
    }

    /// Answers each seal once its promise and everything accepted before it are durable (S1).
    fn answer_seals(&mut self) {
        let durable = self.log.durable();
        let accepted = self.log.accepted();
        let is_due =
            |seal: &mut Seal| seal.answer_after <= durable.ticket || broken!(FlushAfterSeal);
        for seal in self.seals.extract_if(.., is_due) {
            self.effects.push_back(Effect::Sealed {
                asker: seal.asker,
                promised: accepted.promised,
                history: history_until(accepted, durable.end),
                end: durable.end,
            });
        }
    }

    /// Publishes the watermark, if it is higher than the last one.
    fn publish(&mut self) {
        let Some((epoch, seq)) = self.watermark() else { return };
        let Some(followed) = &mut self.followed else { return };
        if followed.published < Some(seq) {
            followed.assert_is_promised(&self.log);
            assert!(seq <= self.log.accepted().end, "W1: a watermark has no record that was cut");
            followed.published = Some(seq);
            self.effects.push_back(Effect::Watermark { epoch, seq });
        }
    }
}

impl FollowedEpoch {
    /// Asserts that no later epoch is promised.
    fn assert_is_promised(&self, log: &Log) {
        // Tests have to find these planted bugs by their effects.
        let is_planted = || broken!(FlushAfterSeal) || broken!(OldEpochAccepted);
        let is_promised = self.epoch == log.accepted().promised;
        assert!(is_promised || is_planted(), "S1: nothing of an older epoch counts");
    }

    /// Whether this epoch ended before those that the welcome names, in the trimmed part of the log (B2).
    fn has_forgotten(&self, start: &EpochStart) -> bool {
        self.history.first().is_some_and(|oldest| {
            start.epoch < oldest.epoch && start.first < oldest.first && oldest.first <= self.start
        })
    }
}

/// Finds the epoch to which a position belongs, and returns its entry in the history.
///
/// Even the position at which the log begins has to be looked up: it need not belong to the first entry. A
/// sequencer removes trimmed epochs from its history only once its own epoch is open.
fn epoch_of(seq: SeqNum, history: &[EpochStart]) -> Option<EpochStart> {
    history.iter().take_while(|start| start.first <= seq).last().copied()
}

/// The starts of the epochs in a log, up to a position.
fn history_until(log: &LogSummary, end: SeqNum) -> Vec<EpochStart> {
    log.history.iter().filter(|start| start.first <= end).copied().collect()
}

/// Returns the rest of `records` after a position.
fn records_after(seq: SeqNum, records: &[u8]) -> Result<&[u8], StreamError> {
    let mut skipped = 0;
    for record in Records::new(records) {
        let record = record.map_err(FollowError::Record)?;
        if record.seq() > seq {
            break;
        }
        skipped += record.bytes().len();
    }

    Ok(&records[skipped..])
}
