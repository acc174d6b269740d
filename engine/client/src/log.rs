//! The handle to the log.

mod reading;

use std::fmt;
use std::future::Future;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use halfmoon_index::{LogStats, NewAppend, Outcome, SubmitError};
use halfmoon_wire::{
    Epoch, LocalId, Message, NodeId, RecordRef, Records, Refusal, SeqNum, Shortage, StoreTroubles,
    Tag, broken, limits::RECORD_MAX_BYTES,
};
use thiserror::Error;

use crate::core::{Backoff, Core, Ended, SequencerLane, bump};
use crate::requests::{Hold, Peer, Reply};
pub(crate) use reading::{LogPart, LogRead};

/// A record to append: see [`NewAppend`].
pub type AppendRequest<'a> = NewAppend<'a>;

/// The number of bytes to ask for when one record is wanted. The first record always comes whole.
const READ_ONE_BYTES: u32 = 4 * 1024;

/// How long an append by [`Log::append_later`] waits for another one with which it can be sent, in ns. If
/// it is sent alone, the appends of other engines wait for its flush. So this is longer than a short call.
const GATHER_NS: u64 = 10_000_000;

/// The most appends of a [group](Log::append_in_group), and how long its first one waits for the others, in
/// ns. Longer groups save little more, and leave the nodes idle meanwhile.
const GROUP_MAX: u32 = 24;
const GROUP_NS: u64 = 3_000_000;

/// A handle to the log, for tasks of one thread. Its clones belong to the same client.
#[derive(Clone)]
pub struct Log(pub(crate) Rc<Core>);

/// How an append ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Appended {
    /// The record is committed at this position, and applied here.
    At(SeqNum),
    /// A condition failed, because another record came first. That record is applied here.
    Conflict {
        /// The index of the condition.
        condition: u16,
        /// The position of the other record; 0 if it is trimmed.
        winner: SeqNum,
    },
    /// A condition names a greater length than the tag has. That is a mistake of the appender.
    Gap {
        /// The index of the condition.
        condition: u16,
        /// The tag's length.
        length: u64,
    },
    /// The append's horizon is below the safe point, so the log that its root needs may be trimmed.
    RootGone {
        /// The safe point.
        safe_point: SeqNum,
    },
    /// This incarnation of the engine was evicted, and the record is not in the log.
    Evicted,
    /// The sequencer could not parse the append, and the record is not in the log.
    Invalid,
}

/// The reason why the log did not do what was asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum LogError {
    /// Too many appends or requests wait for an answer. Nothing was done.
    #[error("too many appends or reads are under way")]
    Busy,
    /// The append breaks a limit. Nothing was done.
    #[error("{what} of the append: {value}, over the limit of {limit}")]
    TooLarge {
        /// The name of the limit.
        what: &'static str,
        /// The size or count that is over the limit.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// The client has ended while the append was under way. The record may be in the log, or may still get
    /// there.
    #[error("the engine stopped before it knew whether the record is in the log")]
    Unknown,
    /// The client has ended. Nothing was done.
    #[error("the engine has stopped")]
    Closed,
    /// The log breaks its own rules, so this engine cannot go on. Nothing was done.
    #[error("the log is not the one that this engine has seen before")]
    Broken,
    /// The log was trimmed past this client's position. Nothing was done.
    #[error("the log was trimmed past this engine's position")]
    Behind,
    /// The record is trimmed: no storage node has it any more.
    #[error("the record was trimmed from the log")]
    Trimmed,
    /// No storage node gave the record in time.
    #[error("no storage node answered in time")]
    Unavailable,
}

/// A future of the answer to an append. The append is sent whether the future is polled or not. Dropping the
/// future only discards the answer.
#[must_use = "the answer says whether the record is in the log"]
pub struct PendingAppend {
    core: Rc<Core>,
    state: AppendState,
}

enum AppendState {
    /// The answer comes under this token. The append has this id.
    Waiting(u64, LocalId),
    /// The append was not sent. This is the answer.
    Ready(Result<Appended, LogError>),
    /// The future has returned the answer.
    Over,
}

/// A whole record, copied.
#[derive(Clone)]
pub struct Record(Vec<u8>);

/// How many places the records in the log have in tags. A record with three tags has three places.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TagPlaces {
    /// The number of places now.
    pub taken: u64,
    /// The most places that the sequencer allows.
    pub max: u64,
}

impl Log {
    /// Appends a record, which is sent in this turn. The answer is right even if sequencers change meanwhile.
    /// If the client ends before there is an answer, the result is [`LogError::Unknown`].
    pub fn append(&self, request: &AppendRequest<'_>) -> PendingAppend {
        self.append_by(request, 0)
    }

    /// Appends a record that no caller waits for. It is sent together with the next append of this client, or
    /// after 10 ms at the latest. So while there are other appends, it costs neither a message nor a flush of
    /// its own.
    pub fn append_later(&self, request: &AppendRequest<'_>) -> PendingAppend {
        let by_ns = self.0.executor.now_ns().saturating_add(GATHER_NS);
        self.append_by(request, by_ns)
    }

    /// Appends a record of a *group*. If `more_come`, it waits a moment for those, so that all cost one
    /// message and one flush. Returns whether the record is the first of its group, too.
    pub fn append_in_group(
        &self,
        request: &AppendRequest<'_>,
        more_come: bool,
    ) -> (PendingAppend, bool) {
        let before = self.0.grouped.replace(self.0.grouped.get().saturating_add(1));
        let by_ns = self.group_by_ns(more_come && before < GROUP_MAX - 1);
        (self.append_by(request, by_ns), before == 0)
    }

    /// Appends a record together with the [group](Self::append_in_group) that waits. Without one, it is sent
    /// in this turn.
    pub fn append_with_group(&self, request: &AppendRequest<'_>) -> PendingAppend {
        self.append_by(request, self.group_by_ns(self.0.grouped.get() > 0))
    }

    fn group_by_ns(&self, waits: bool) -> u64 {
        if waits { self.0.executor.now_ns().saturating_add(GROUP_NS) } else { 0 }
    }

    /// Sends the records of [`Self::append_later`] at once, because somebody waits for one of them now.
    pub fn hurry(&self) {
        self.0.send_by_ns.update(|by_ns| if by_ns == u64::MAX { by_ns } else { 0 });
    }

    /// Appends a record, which is sent at `by_ns` at the latest.
    fn append_by(&self, request: &AppendRequest<'_>, by_ns: u64) -> PendingAppend {
        PendingAppend { core: self.0.clone(), state: self.submit(request, by_ns) }
    }

    /// Appends without waiting for the answer.
    ///
    /// # Errors
    /// The append was not taken.
    pub fn post(&self, request: &AppendRequest<'_>) -> Result<(), LogError> {
        match self.submit(request, 0) {
            AppendState::Waiting(token, _) => self.0.appends.borrow_mut().detach(token),
            AppendState::Ready(Err(error)) => return Err(error),
            AppendState::Ready(Ok(_)) | AppendState::Over => {}
        }
        Ok(())
    }

    /// The last position applied here. All reads see the log up to it.
    #[must_use]
    pub fn applied(&self) -> SeqNum {
        self.0.applied()
    }

    /// The last position known here to be committed.
    #[must_use]
    pub fn committed(&self) -> SeqNum {
        self.0.applied_log.borrow().committed()
    }

    /// When a recent record came from the sequencer, by the executor's clock.
    #[must_use]
    pub fn arrived_ns(&self, seq: SeqNum) -> Option<u64> {
        self.0.arrivals.borrow().time_ns(seq)
    }

    /// The current epoch; 0 if no sequencer is known yet.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.0.epoch()
    }

    /// The sequencers that have published their addresses.
    #[must_use]
    pub fn sequencers(&self) -> Vec<SequencerLane> {
        self.0.sequencers.borrow().clone()
    }

    /// The members to which no lane is up.
    #[must_use]
    pub fn members_without_lane(&self) -> Vec<NodeId> {
        let outboxes = self.0.outboxes.borrow();
        let without = outboxes.members.iter().filter(|member| !member.outbox.is_up);
        without.map(|member| member.node).collect()
    }

    /// The members whose state stores have fallen behind their writes.
    #[must_use]
    pub fn members_with_store_behind(&self) -> Vec<NodeId> {
        let outboxes = self.0.outboxes.borrow();
        let behind = outboxes.members.iter().filter(|member| member.store.is_behind);
        behind.map(|member| member.node).collect()
    }

    /// Whether any member lacks room on its disk.
    #[must_use]
    pub fn has_shortage(&self) -> bool {
        let outboxes = self.0.outboxes.borrow();
        outboxes.members.iter().any(|member| member.store.troubles.shortage > Shortage::None)
    }

    /// Each member, with the troubles that it has told. Only a shortage outlasts the lane.
    #[must_use]
    pub fn troubles_of_members(&self) -> Vec<(NodeId, StoreTroubles)> {
        let outboxes = self.0.outboxes.borrow();
        outboxes.members.iter().map(|member| (member.node, member.store.troubles)).collect()
    }

    /// The number and the address of the forwarder, if this engine has tried in vain to reach it for five
    /// seconds. By then, the sequencer has replaced a forwarder that has ended.
    #[must_use]
    pub fn unreachable_forwarder(&self) -> Option<(NodeId, String)> {
        const REACHED_WITHIN_NS: u64 = 5_000_000_000;
        let missing = self.0.missing_forwarder.borrow();
        let (node, address, since_ns) = missing.as_ref()?;
        let is_late = self.0.executor.now_ns() >= since_ns.saturating_add(REACHED_WITHIN_NS);
        is_late.then(|| (*node, address.clone()))
    }

    /// The members that have not flushed a record which was committed more than `ns` ago.
    #[must_use]
    pub fn members_behind(&self, ns: u64) -> Vec<NodeId> {
        let before_ns = self.sequencer_time_ns().unwrap_or(0).saturating_sub(ns);
        self.0.applied_log.borrow().members_behind(before_ns).collect()
    }

    /// Whether all nodes speak this lane version ([`halfmoon_wire::version`]), as far as it is known here. If
    /// not, the directory is asked again, so a later call may have another result.
    #[must_use]
    pub fn is_version_active(&self, version: u16) -> bool {
        let is_known = self.lane_version() >= version;
        if !is_known {
            self.0.needs_look_up.set(true);
        }
        is_known
    }

    /// The active lane version when the directory was last asked.
    #[must_use]
    pub fn lane_version(&self) -> u16 {
        self.0.lane_version.get()
    }

    /// Whether the opening record of the current epoch is applied. From then on, appends are sent.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.applied_log.borrow().is_open()
    }

    /// The safe point, as of the last position applied.
    #[must_use]
    pub fn safe_point(&self) -> SeqNum {
        self.0.applied_log.borrow().safe_point()
    }

    /// The start of the log, as of the last position applied. The log begins after this position.
    #[must_use]
    pub fn start(&self) -> SeqNum {
        self.0.applied_log.borrow().tags().log_start()
    }

    /// The index begins after this position. Reads of tags see all later records, up to the last one applied.
    /// They may also see some earlier ones. The value that an object had at this position is its base.
    #[must_use]
    pub fn index_start(&self) -> SeqNum {
        self.0.applied_log.borrow().tags().index_start()
    }

    /// Statistics of the part of the log that is not trimmed.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.0.applied_log.borrow().stats()
    }

    /// Whether this incarnation of the engine was evicted.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.0.submissions.borrow().is_evicted()
    }

    /// Whether the log contradicts what this client has seen of it before. The client has then stopped using
    /// it.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.0.ended.get() == Some(Ended::Broken)
    }

    /// Whether the log was trimmed past this client's position. The client has then stopped using it.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.0.ended.get() == Some(Ended::Behind)
    }

    /// The number of appends without an answer.
    #[must_use]
    pub fn unanswered(&self) -> usize {
        self.0.submissions.borrow().unanswered()
    }

    /// Says how to find the least horizon of the engine's unfinished roots, which is `None` if it has none.
    /// The engine reports it to the sequencer as its safe point.
    ///
    /// A report also names the applied position. With that, the engine promises that its safe point covers
    /// all roots that it has inherited up to this position. So an observer that is shown an Evict record must
    /// note these roots before it returns.
    pub fn set_least_horizon(&self, find: impl Fn() -> Option<SeqNum> + 'static) {
        *self.0.least_horizon.borrow_mut() = Box::new(find);
    }

    /// Shows every record to `observer`, in order, from the next one applied on. This happens before any task
    /// learns of the record. The observer may read and append. It must not add observers, which would miss
    /// records.
    pub fn on_apply(&self, observer: impl FnMut(RecordRef<'_>) + 'static) {
        self.0.observers.borrow_mut().push(Box::new(observer));
    }

    /// Waits until `seq` is applied.
    ///
    /// # Errors
    /// The client ends before that.
    pub async fn wait_applied(&self, seq: SeqNum) -> Result<(), LogError> {
        self.0.until_applied(seq).await.map_err(LogError::from)
    }

    /// The last position ordered, as of some moment after the call. It may not be committed yet.
    ///
    /// # Errors
    /// The client ends before a sequencer has answered.
    pub async fn tail(&self) -> Result<SeqNum, LogError> {
        let _question = self.0.begin_tail_question();
        let mut backoff = Backoff::new();
        loop {
            if let Some(ended) = self.0.ended.get() {
                return Err(ended.into());
            }

            let changes_seen = self.0.outboxes.borrow().change_count();
            let ask = self.0.ask(Peer::Sequencer, Hold::default(), None, |token, out| {
                Message::AskTail { token }.encode(out);
            });

            match ask {
                Some(ask) => {
                    if let Ok(Reply::Tail(seq)) = ask.await {
                        return Ok(seq);
                    }
                }
                None => self.0.outboxes_changed_or(changes_seen, &mut backoff).await,
            }
        }
    }

    /// Waits until every record that was ordered before the call is applied, except for records that are lost
    /// with their sequencer. A sequencer's answer about the end of the log is valid only in its epoch. So if
    /// the epoch changes, the new sequencer is asked, too.
    ///
    /// # Errors
    /// The client ends before that.
    pub async fn catch_up(&self) -> Result<(), LogError> {
        loop {
            let epoch = self.epoch();
            let tail = self.tail().await?;
            if self.epoch() == epoch && self.0.until_applied_in(epoch, tail).await? {
                return Ok(());
            }
        }
    }

    /// Calls `read` with an applied record, if the record is still in memory. Returns what `read` has
    /// returned.
    pub fn with_cached<R>(&self, seq: SeqNum, read: impl FnOnce(RecordRef<'_>) -> R) -> Option<R> {
        self.0.applied_log.borrow().record(seq).map(read)
    }

    /// A record, from memory or from a storage node. Waits until it is applied.
    ///
    /// # Errors
    /// [`LogError::Unavailable`] at `deadline_ns`; [`LogError::Trimmed`] if there is no such record any more.
    /// In the second case, the index begins after `seq` from now on.
    pub async fn record(&self, seq: SeqNum, deadline_ns: u64) -> Result<Record, LogError> {
        if let Some(record) = self.cached(seq) {
            return Ok(record);
        }

        let fetch = async {
            self.wait_applied(seq).await?;
            match self.cached(seq) {
                Some(record) => Ok(record),
                None => {
                    self.fetch(seq, READ_ONE_BYTES, |records| Record::first_of(records, seq)).await
                }
            }
        };

        let executor = &self.0.executor;
        executor.timeout_at(deadline_ns, fetch).await.unwrap_or(Err(LogError::Unavailable))
    }

    /// Shows the first records of a range to `visit`, in order, until they have `max_bytes`. They come from
    /// memory or from a storage node. Returns the position of the last one. The range is applied, and not
    /// empty.
    ///
    /// # Errors
    /// Like [`Self::record`]. No record was shown then.
    pub async fn visit(
        &self,
        range: RangeInclusive<SeqNum>,
        max_bytes: usize,
        deadline_ns: u64,
        mut visit: impl FnMut(RecordRef<'_>),
    ) -> Result<SeqNum, LogError> {
        let (mut next, mut bytes) = (*range.start(), 0);
        let mut show = |record: RecordRef<'_>| {
            (record.seq() == next && range.contains(&next) && bytes < max_bytes).then(|| {
                (next, bytes) = (next.next(), bytes + record.bytes().len());
                visit(record);
                record.seq()
            })
        };
        let seqs = (range.start().0..).map(SeqNum);
        if let Some(last) = seqs.map_while(|seq| self.with_cached(seq, &mut show)?).last() {
            return Ok(last);
        }

        let take = |all: Vec<u8>| Records::new(&all).map_while(|it| show(it.ok()?)).last();
        let fetch = self.fetch(*range.start(), max_bytes.try_into().unwrap_or(u32::MAX), take);
        self.0.executor.timeout_at(deadline_ns, fetch).await.unwrap_or(Err(LogError::Unavailable))
    }

    /// The time at position `seq`, in ns since 1970, for an execution that began at `since`. This is the
    /// timestamp of the record at `seq`. But a new sequencer's clock may be behind, so timestamps can go
    /// back, and an execution must never see that. In that case, the result is the latest timestamp between
    /// the two positions.
    ///
    /// # Errors
    /// [`LogError::Unavailable`] at `deadline_ns`; [`LogError::Trimmed`] if the record at `seq` is trimmed.
    pub async fn time_ns(
        &self,
        since: SeqNum,
        seq: SeqNum,
        deadline_ns: u64,
    ) -> Result<u64, LogError> {
        if seq == SeqNum::ZERO {
            return Ok(0);
        }
        let timestamp_ns = self.record(seq, deadline_ns).await?.view().time_ns();
        if broken!(TimeGoesBack) {
            return Ok(timestamp_ns);
        }
        Ok(self.0.applied_log.borrow().clock().time(since, seq, timestamp_ns))
    }

    /// The time of the sequencer's clock, in ns since 1970. It is behind by the time that the last answer to
    /// [`Self::tail`] was under way. `None` before the first answer.
    #[must_use]
    pub fn sequencer_time_ns(&self) -> Option<u64> {
        let (time_ns, told_at_ns) = self.0.told_time_ns.get()?;
        Some(time_ns.saturating_add(self.0.executor.now_ns().saturating_sub(told_at_ns)))
    }

    /// How much later than [`Self::sequencer_time_ns`] the true time may be, in ns. This is 0 unless the
    /// clocks of the members differ.
    #[must_use]
    pub fn doubt_ns(&self) -> u64 {
        self.0.doubt_ns.get()
    }

    /// How many places the records in the log have in tags.
    #[must_use]
    pub fn places(&self) -> TagPlaces {
        let taken = self.0.applied_log.borrow().tags().place_count();
        TagPlaces { taken, max: self.0.places_max.get() }
    }

    /// The length of a tag in the applied log, as conditions count it: one more than the place of the tag's
    /// last record. Once all records of the tag are trimmed, the length is 0. [`Self::tag_positions`] may
    /// still know them.
    #[must_use]
    pub fn tag_len(&self, tag: Tag) -> u64 {
        self.0.applied_log.borrow().tags().len(tag)
    }

    /// The length of the tag, and the position of its last record that is known; 0 if there is none.
    #[must_use]
    pub fn tag_end(&self, tag: Tag) -> (u64, SeqNum) {
        self.0.applied_log.borrow().tags().end(tag)
    }

    /// The record that has this place in the tag, if it is applied.
    #[must_use]
    pub fn at(&self, tag: Tag, place: u64) -> Option<SeqNum> {
        self.0.applied_log.borrow().tags().at(tag, place)
    }

    /// Whether [`Self::read_prev`] finds a record of the tag in the applied log.
    #[must_use]
    pub fn has_record(&self, tag: Tag) -> bool {
        let applied_log = self.0.applied_log.borrow();
        matches!(applied_log.tags().read_prev(tag, applied_log.applied()), Ok(Some(_)))
    }

    /// All applied records of the tag that are known, in ascending order. Some or all of them may be trimmed.
    /// A tag begins anew if it gets a record after all earlier ones were trimmed. The earlier ones are then
    /// left out.
    #[must_use]
    pub fn tag_positions(&self, tag: Tag) -> Vec<SeqNum> {
        self.0.applied_log.borrow().tags().seqs(tag).to_vec()
    }

    /// The last `count` of [`Self::tag_positions`] that are at or before `max`.
    #[must_use]
    pub fn last_tag_positions(&self, tag: Tag, max: SeqNum, count: usize) -> Vec<SeqNum> {
        let applied_log = self.0.applied_log.borrow();
        let all = applied_log.tags().seqs(tag);
        let end = all.partition_point(|seq| *seq <= max);
        all[end.saturating_sub(count)..end].to_vec()
    }

    /// The last record of the tag at or before `max`. Waits until `max` is applied.
    ///
    /// # Errors
    /// The client ends before that.
    pub async fn read_prev(&self, tag: Tag, max: SeqNum) -> Result<Option<SeqNum>, LogError> {
        loop {
            let read = self.0.applied_log.borrow().tags().read_prev(tag, max);
            if let Ok(seq) = read {
                return Ok(seq);
            }
            self.wait_applied(max).await?;
        }
    }

    /// The first record of the tag at or after `min`, among those applied. Waits until `min` is applied.
    ///
    /// # Errors
    /// The client ends before that.
    pub async fn read_next(&self, tag: Tag, min: SeqNum) -> Result<Option<SeqNum>, LogError> {
        loop {
            let read = self.0.applied_log.borrow().tags().read_next(tag, min);
            if let Ok(seq) = read {
                return Ok(seq);
            }
            self.wait_applied(min).await?;
        }
    }

    /// Queues an append, which is sent at `by_ns` at the latest. All queued appends are sent together.
    fn submit(&self, request: &AppendRequest<'_>, by_ns: u64) -> AppendState {
        if let Some(ended) = self.0.ended.get() {
            return AppendState::Ready(Err(ended.into()));
        }

        self.0.send_by_ns.set(self.0.send_by_ns.get().min(by_ns));
        let mut appends = self.0.appends.borrow_mut();
        let token = appends.open();
        match self.0.submissions.borrow_mut().submit(token, request) {
            Ok(local) => {
                bump(&self.0.counts.appends);
                AppendState::Waiting(token, local)
            }
            Err(error) => {
                appends.cancel(token);
                AppendState::Ready(match error {
                    SubmitError::Full => Err(LogError::Busy),
                    SubmitError::TooLarge { what, value, limit } => {
                        Err(LogError::TooLarge { what, value, limit })
                    }
                    SubmitError::Evicted => Ok(Appended::Evicted),
                })
            }
        }
    }

    /// Copies an applied record, if it is still in memory.
    fn cached(&self, seq: SeqNum) -> Option<Record> {
        self.with_cached(seq, |record| Record(record.bytes().to_vec()))
    }

    /// Reads from an applied record on, from the storage nodes, one after another. `take` gets the records of
    /// each answer, until it returns something.
    async fn fetch<T>(
        &self,
        seq: SeqNum,
        max_bytes: u32,
        mut take: impl FnMut(Vec<u8>) -> Option<T>,
    ) -> Result<T, LogError> {
        bump(&self.0.counts.remote_records);
        let mut backoff = Backoff::new();
        let mut read = LogRead::new(&self.0, seq, max_bytes);
        loop {
            let mut is_trimmed = false;
            read.begin_round();
            while let Some((_, part)) = read.next_answer().await {
                match part {
                    LogPart::Records(_, records) => {
                        if let Some(taken) = take(records) {
                            return Ok(taken);
                        }
                    }
                    // Another node may have kept the record for longer.
                    LogPart::Trimmed(_) => is_trimmed = true,
                    LogPart::Nothing => {}
                }
            }

            if let Some(ended) = self.0.ended.get() {
                return Err(ended.into());
            }

            if is_trimmed {
                self.0.applied_log.borrow_mut().hide_up_to(seq);
                return Err(LogError::Trimmed);
            }

            self.0.executor.sleep(backoff.next_ns(&self.0)).await;
        }
    }
}

impl Record {
    /// Takes the first of these records, if it is the one at `seq`.
    fn first_of(mut records: Vec<u8>, seq: SeqNum) -> Option<Self> {
        let len = match RecordRef::parse(&records) {
            Ok(record) if record.seq() == seq => record.bytes().len(),
            Ok(_) | Err(_) => return None,
        };
        debug_assert!(len <= RECORD_MAX_BYTES, "the parser has checked the length");
        records.truncate(len);
        Some(Self(records))
    }

    /// The record.
    ///
    /// # Panics
    /// Never: the bytes were parsed before.
    #[must_use]
    pub fn view(&self) -> RecordRef<'_> {
        RecordRef::parse_again(&self.0).expect("the bytes were parsed when the record was made")
    }
}

impl PendingAppend {
    /// The id that the record has in its origin. `None`: the append was not taken, or is over.
    #[must_use]
    pub const fn local(&self) -> Option<LocalId> {
        if let AppendState::Waiting(_, local) = self.state { Some(local) } else { None }
    }
}

impl Future for PendingAppend {
    type Output = Result<Appended, LogError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let result = match &this.state {
            AppendState::Waiting(token, _) => {
                match this.core.appends.borrow_mut().poll(*token, context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(None) => Err(LogError::Unknown),
                    Poll::Ready(Some(outcome)) => appended(outcome),
                }
            }
            AppendState::Ready(result) => *result,
            AppendState::Over => return Poll::Ready(Err(LogError::Unknown)),
        };

        this.state = AppendState::Over;
        Poll::Ready(result)
    }
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        if let AppendState::Waiting(token, _) = self.state {
            self.core.appends.borrow_mut().detach(token);
        }
    }
}

fn appended(outcome: Outcome) -> Result<Appended, LogError> {
    Ok(match outcome {
        Outcome::At(seq) => Appended::At(seq),
        Outcome::Refused(refusal) => match refusal {
            Refusal::Conflict { condition, winner } => Appended::Conflict { condition, winner },
            Refusal::Gap { condition, length } => Appended::Gap { condition, length },
            Refusal::RootGone { safe_point } => Appended::RootGone { safe_point },
            Refusal::Evicted => Appended::Evicted,
            Refusal::Invalid => Appended::Invalid,
            // `Submissions` sends such an append again by itself, so this refusal never gets here.
            Refusal::Overloaded => return Err(LogError::Busy),
        },
    })
}

impl From<Ended> for LogError {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Closed => Self::Closed,
            Ended::Broken => Self::Broken,
            Ended::Behind => Self::Behind,
        }
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Log(epoch {}, applied {})", self.epoch(), self.applied())
    }
}

impl fmt::Debug for PendingAppend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let waiting = matches!(self.state, AppendState::Waiting(..));
        f.debug_struct("PendingAppend").field("waiting", &waiting).finish_non_exhaustive()
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Record").field(&self.view().seq()).finish()
    }
}
