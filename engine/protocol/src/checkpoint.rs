//! Checkpoints, which allow the log to be trimmed while a root runs for a long time.
//!
//! A new attempt of a root needs the log from the root's initial cursor on, so that part of the log cannot be
//! trimmed. A checkpoint is a record from which the root goes on in another run, with a later initial cursor.
//! The record carries over what a new attempt needs of the time before: the Init, the steps, and the answers
//! that the function got without a step. These are its *history*.
//!
//! - C1. A checkpoint is made directly before the step of an operation, and takes that step's place. No
//!   attempt can get past the operation without a record at this place. So no attempt has got a later answer,
//!   which would be lost, or has made a later write, which would be made twice.
//! - C2. An attempt of the previous run finds the checkpoint when it tries to append that step. The attempt
//!   then starts over.
//! - C3. A new attempt runs the function from its beginning. Until the function reaches the checkpoint, it
//!   gets its answers from the history alone, and its writes are not made again (W4).
//! - C4. At a checkpoint, no callee is under way. The outcomes of earlier callees are in the history. A root
//!   that makes no steps between its calls appends a marker now and then, so that there is a place for a
//!   checkpoint (see [`crate::marker`]).
//! - C5. As long as no step follows a checkpoint, no attempt has gone further. So the checkpoint can be
//!   replaced by one at the end of the log, and the function need not run for that. This is done for roots
//!   that are parked, or wait for their next attempt.
//! - C6. A history has a long value once for each object, and then only patches. Of a value whose ranges the
//!   function has only written, it has the length.

mod history;
mod positions;
mod reads;

use std::collections::BTreeMap;

use halfmoon_wire::wait::Carried;
use halfmoon_wire::{Condition, RunId, SeqNum, tag};

use crate::call::{Ended, Outcome, Point};
use crate::init::InitState;
use crate::marker::LastMarker;
use crate::ops::{Append, AppendOutcome, StreamRecord, Value};
use crate::payload::{Body, Entry, Init, Lineage, Stored, Woken};
use crate::step_log::{StepLog, parse, store};
use crate::{
    Attempt, Fault, HISTORY_MAX_BYTES, INPUT_INLINE_MAX_BYTES, Mode, Object, Ops, ProtocolResult,
    REMEMBERED_MAX, ReadSet, Stop, halfmoon_read, ids, lineage, root,
};
use history::History;
pub(crate) use history::NextOperation;
use positions::ReadPositions;
use reads::{Read, Versions};

/// Answers that the function of a root got, and that are in no step. The next checkpoint carries them over.
pub(crate) struct Answers<V> {
    /// The cursor of each log-free read, by [`Attempt::cursor_moves`] and object. The value can be read again
    /// at that cursor.
    reads: ReadPositions,
    /// The lengths of the values of which it has written ranges, by the same keys.
    lengths: BTreeMap<(u32, Object), usize>,
    /// The values that the function gets from the last checkpoint, while that is ahead.
    replayed: Versions<V>,
    /// The times that the function was told, in ns, by [`Attempt::cursor_moves`].
    times: BTreeMap<u32, u64>,
    /// The ends of callees, by the number of the call.
    calls: BTreeMap<u32, Ended<V>>,
    /// Bytes of the callees' results.
    result_bytes: usize,
    /// Whether there is more than a checkpoint can carry over. The root then makes no checkpoint any more.
    is_full: bool,
}

/// The last checkpoint of a root.
pub(crate) struct LastCheckpoint {
    history: History,
    /// The position of the record in the log.
    seq: SeqNum,
    /// The place of the record among the root's steps.
    place: u64,
    /// Whether the function has yet to reach the checkpoint. Until it does, it gets its answers from
    /// `history`.
    is_ahead: bool,
}

impl<V> Default for Answers<V> {
    fn default() -> Self {
        let (reads, times, calls) = Default::default();
        let (lengths, replayed) = (BTreeMap::new(), Versions::default());
        Self { reads, lengths, replayed, times, calls, result_bytes: 0, is_full: false }
    }
}

impl<V> Answers<V> {
    /// Whether another answer can be remembered. If not, the root makes no checkpoint any more.
    fn has_room(&mut self) -> bool {
        let count = self.reads.len() + self.lengths.len() + self.times.len() + self.calls.len();
        if count >= REMEMBERED_MAX || self.result_bytes > HISTORY_MAX_BYTES {
            self.give_up();
        }
        !self.is_full
    }

    /// Each log-free read, with its [`Attempt::cursor_moves`] and its cursor. Reads of a length count as made
    /// at `horizon`. `None`: they are forgotten.
    pub(crate) fn reads(
        &self,
        horizon: SeqNum,
    ) -> Option<impl Iterator<Item = (u32, &Object, SeqNum)>> {
        let lengths = self.lengths.keys().map(move |(at, object)| (*at, object, horizon));
        (!self.is_full).then(|| self.reads.iter().chain(lengths))
    }

    /// Forgets all answers. The root makes no checkpoint any more.
    pub(crate) fn give_up(&mut self) {
        *self = Self { is_full: true, ..Self::default() };
    }

    /// Forgets the answers that the function got when [`Attempt::cursor_moves`] was higher than
    /// `cursor_moves`.
    fn forget_after(&mut self, cursor_moves: u32) {
        self.reads.forget_after(cursor_moves);
        self.lengths.retain(|(at, _), _| *at <= cursor_moves);
        self.times.retain(|at, _| *at <= cursor_moves);
    }
}

impl LastCheckpoint {
    /// Parses the history of the checkpoint at `seq`.
    pub(crate) fn parse(seq: SeqNum, place: u64, history: &[u8]) -> Result<Self, Fault> {
        let history = History::decode(history).map_err(|source| Fault::Corrupt { seq, source })?;
        Ok(Self { history, seq, place, is_ahead: true })
    }

    /// The steps that an attempt finds if it starts from the checkpoint. They come from the history, and get
    /// the places directly before the checkpoint's.
    pub(crate) fn steps(&self) -> StepLog {
        let first = self.place.saturating_sub(self.history.steps.len() as u64);
        let steps = (first..).zip(&self.history.steps).map(|(place, step)| StreamRecord {
            seq: self.seq,
            place,
            payload: step.as_slice().into(),
        });
        StepLog::with_carried(first, steps.collect())
    }

    /// The place after the checkpoint.
    pub(crate) const fn next_place(&self) -> u64 {
        self.place + 1
    }

    /// Whether the checkpoint is a Wake. No operation of its run comes before it.
    pub(crate) fn is_wake(&self) -> bool {
        self.history.next == NextOperation::AfterWake
    }

    /// What the root had read at the checkpoint.
    pub(crate) const fn read_set(&self) -> &ReadSet {
        &self.history.read_set
    }

    /// Takes what the root has carried over. The attempt keeps it up to date from then on.
    pub(crate) fn take_carried(&mut self) -> Carried {
        std::mem::take(&mut self.history.carried)
    }

    /// A lower bound for the times that functions of the tree are told after the checkpoint.
    pub(crate) const fn earliest_now_ns(&self) -> u64 {
        self.history.earliest_now_ns
    }
}

impl<O: Ops> Attempt<O> {
    /// Asks for a checkpoint as soon as there can be one. The driver calls this if this root has kept the log
    /// from being trimmed for too long.
    pub const fn want_checkpoint(&mut self) {
        self.wants_checkpoint = true;
    }

    /// Whether a checkpoint is wanted, and could be made before the next step.
    pub(crate) const fn is_checkpoint_due(&self) -> bool {
        self.wants_checkpoint && !self.answers.is_full
    }

    /// Whether the function has yet to reach the last checkpoint.
    pub(crate) fn is_before_checkpoint(&self) -> bool {
        self.last_checkpoint.as_ref().is_some_and(|last| last.is_ahead)
    }

    /// Whether the function has replayed all steps before the last checkpoint, but has not passed the
    /// checkpoint itself.
    fn is_at_checkpoint(&self) -> bool {
        let last = self.last_checkpoint.as_ref().filter(|last| last.is_ahead);
        last.is_some_and(|last| last.place == self.log.next)
    }

    /// Notes that the function has reached the last checkpoint. It is an error if steps before the checkpoint
    /// are left.
    pub(crate) fn pass_checkpoint(&mut self) -> ProtocolResult<(), O> {
        if !self.is_at_checkpoint() {
            let (place, recorded) = (self.log.next, "something else, before a checkpoint,");
            let now = "another operation".into();
            return Err(Fault::NotDeterministic { place, recorded, now }.into());
        }
        self.go_on_after_checkpoint();
        Ok(())
    }

    /// Goes on after the last checkpoint, whether or not the function has made all steps before it.
    pub(crate) fn go_on_after_checkpoint(&mut self) {
        if let Some(last) = self.last_checkpoint.as_mut().filter(|last| last.is_ahead) {
            (last.is_ahead, self.answers.replayed) = (false, Versions::default());
            self.log.next = last.next_place();
            (self.point, self.last_written) = (Point { cursor: last.seq, counter: 0 }, None);
            self.last_marker = LastMarker::at(last.seq);
        }
    }

    /// Notes that the function has reached an operation that may make no step. If this is where the last
    /// checkpoint stands, the attempt goes on after the checkpoint.
    pub(crate) fn arrive_at(&mut self, next: NextOperation) {
        let Some(last) = self.last_checkpoint.as_ref().filter(|last| last.is_ahead) else {
            return;
        };
        // An earlier checkpoint was made before this operation, and reset the counter. The replay does the
        // same.
        if last.history.earlier.contains(&next) {
            (self.point.counter, self.last_written) = (0, None);
        }
        if last.history.next == next && self.is_at_checkpoint() {
            self.go_on_after_checkpoint();
        }
    }

    /// Forgets the answers that the function got after the present [`Attempt::cursor_moves`]. The attempt
    /// calls this when it has gone back to repeat a read or the body of a transaction.
    pub(crate) fn forget_later_answers(&mut self) {
        self.answers.forget_after(self.cursor_moves);
        if let Some(last) = &mut self.last_checkpoint {
            last.is_ahead = self.log.next <= last.place;
            // Before the checkpoint, the log may be trimmed.
            self.point.cursor = self.point.cursor.max(last.seq);
        }
    }

    /// The value of `object` for a log-free read before the last checkpoint. `None`: the history does not
    /// have this read, because the function was changed and reads something else now. The function then gets
    /// the value at the checkpoint. `Some(None)`: the object did not exist.
    pub(crate) fn read_before_checkpoint(&mut self, object: &Object) -> Option<Option<O::Value>> {
        let last = self.last_checkpoint.as_ref().filter(|last| last.is_ahead)?;
        if broken!(HistoryWithoutReads) {
            return None;
        }
        let (reads, key) = (&last.history.reads, (self.cursor_moves, object.clone()));
        if *reads.get(&key)? == Read::Absent {
            return Some(None);
        }
        self.answers.replayed.value(&self.ops, reads, &key).map(Some)
    }

    /// The length of a large value whose ranges the function has written before the last checkpoint.
    pub(crate) fn len_before_checkpoint(&self, object: &Object) -> Option<usize> {
        let last = self.last_checkpoint.as_ref().filter(|last| last.is_ahead)?;
        match last.history.reads.get(&(self.cursor_moves, object.clone()))? {
            Read::Length(len) => Some(*len),
            read @ (Read::Absent | Read::Value(_) | Read::Patched { .. }) => {
                read.value_len().filter(|len| *len > self.ops.inline_max_bytes())
            }
        }
    }

    /// The time that the function was told before the last checkpoint.
    pub(crate) fn time_before_checkpoint(&self) -> Option<u64> {
        let last = self.last_checkpoint.as_ref().filter(|last| last.is_ahead)?;
        if broken!(HistoryWithoutTimes) {
            return None;
        }
        last.history.times.get(&self.cursor_moves).copied()
    }

    /// Whether the last checkpoint has the outcome of a callee with this number.
    pub(crate) fn has_call_before_checkpoint(&self, call: u32) -> bool {
        self.last_checkpoint.as_ref().is_some_and(|last| last.history.calls.contains_key(&call))
    }

    /// The outcome of a call that was made before the last checkpoint. `None`: this call comes after it.
    pub(crate) fn outcome_before_checkpoint(
        &mut self,
        call: u32,
    ) -> ProtocolResult<Option<Outcome<O::Value>>, O> {
        let Some(last) = self.last_checkpoint.as_ref().filter(|last| last.is_ahead) else {
            return Ok(None);
        };

        let done = last.history.calls.get(&call).filter(|_| !broken!(HistoryWithoutCalls));
        let Some(done) = done else {
            if !broken!(HistoryWithoutCalls) {
                self.pass_checkpoint()?;
            }
            return Ok(None);
        };

        let done = Entry::decode(done);
        let done = done.map_err(|source| Fault::Corrupt { seq: last.seq, source })?;
        let Body::CallDone { status, result: Stored::Inline(result), point, .. } = done.body else {
            return self.nondeterministic(&done.body, "a call");
        };

        let ended = Ended { status, result: self.ops.inline(&result), point };
        Ok(Some(Outcome::of(call, ended)))
    }

    /// Whether the log-free write that comes next was made before the last checkpoint.
    pub(crate) fn wrote_before_checkpoint(&mut self) -> ProtocolResult<bool, O> {
        let Some(last) = self.last_checkpoint.as_ref().filter(|last| last.is_ahead) else {
            return Ok(false);
        };
        if self.is_at_checkpoint() && self.point.counter >= last.history.writes {
            self.pass_checkpoint()?;
            return Ok(false);
        }
        Ok(true)
    }

    /// Remembers a log-free read.
    pub(crate) fn note_read(&mut self, object: Object, cursor: SeqNum) {
        if self.is_root() && self.answers.has_room() {
            self.answers.reads.note(self.cursor_moves, object, cursor);
        }
    }

    /// Corrects the position of the reads that the function has made after `cursor_moves` (PC4).
    pub(crate) fn move_reads_after(&mut self, cursor_moves: u32, to: SeqNum) {
        self.answers.reads.move_after(cursor_moves, to);
    }

    /// Remembers the length of a value whose ranges the function writes (C6).
    pub(crate) fn note_len(&mut self, object: Object, len: usize) {
        if !self.is_before_checkpoint() && self.is_root() && self.answers.has_room() {
            self.answers.lengths.insert((self.cursor_moves, object), len);
        }
    }

    /// Remembers the outcome of a call.
    pub(crate) fn note_call(&mut self, call: u32, ended: &Ended<O::Value>) {
        if self.is_root() && !self.is_before_checkpoint() && self.answers.has_room() {
            let Ended { status, result, point } = ended;
            self.answers.result_bytes += result.len_bytes();
            let ended = Ended { status: *status, result: result.kept(), point: *point };
            self.answers.calls.insert(call, ended);
        }
    }

    /// Remembers a time that the function was told.
    pub(crate) fn note_time(&mut self, time_ns: u64) {
        if self.is_root() && self.answers.has_room() {
            self.answers.times.insert(self.cursor_moves, time_ns);
        }
    }

    /// Prepares for an operation that makes a step. If a checkpoint is wanted, and no attempt has made this
    /// step yet, the checkpoint is made here.
    pub(crate) async fn before_step(&mut self) -> ProtocolResult<(), O> {
        self.cursor_moves += 1;
        self.end_rereading();
        if self.is_at_checkpoint() {
            self.go_on_after_checkpoint();
        }
        if self.wants_checkpoint && !self.is_before_checkpoint() {
            self.make_checkpoint(NextOperation::Step).await?;
        }
        Ok(())
    }

    /// Makes a checkpoint before transaction `number`, which cannot commit without a step. `cursor_moves` is
    /// the value of [`Attempt::cursor_moves`] before the transaction. Returns whether there is a checkpoint
    /// now.
    pub(crate) async fn checkpoint_before_transaction(
        &mut self,
        number: u32,
        cursor_moves: u32,
    ) -> ProtocolResult<bool, O> {
        if self.is_before_checkpoint() {
            return Ok(false);
        }

        let moves_in_body = std::mem::replace(&mut self.cursor_moves, cursor_moves);
        if broken!(BodyForgotten) {
            self.forget_later_answers();
        }

        let is_made = self.make_checkpoint(NextOperation::Transaction(number)).await?;
        if !is_made {
            self.cursor_moves = moves_in_body;
        }

        Ok(is_made)
    }

    /// Makes a checkpoint before the operation `next`, if that is possible and no attempt has made the next
    /// step. Returns whether there is a checkpoint now.
    pub(crate) async fn make_checkpoint(&mut self, next: NextOperation) -> ProtocolResult<bool, O> {
        let has_callee = !self.outstanding.is_empty() && !broken!(CheckpointBesideCallee);
        let is_logged = self.identity.mode != Mode::Unlogged;
        if has_callee
            || self.transaction.is_some()
            || !is_logged
            || !self.is_root()
            || self.answers.is_full
        {
            return Ok(false);
        }

        self.ensure_init().await?;
        if self.peek().await?.is_some() {
            return Ok(false);
        }

        self.wants_checkpoint = false;
        match self.draft_history().await {
            Ok(Some(history)) => self.append_checkpoint(History { next, ..history }).await,
            Ok(None) => {
                self.answers.give_up();
                Ok(false)
            }
            // The log or the state store does not answer now. The function goes on without a checkpoint.
            Err(Stop::Ops(_) | Stop::SnapshotTooOld) => Ok(false),
            Err(stop) => Err(stop),
        }
    }

    /// Makes a checkpoint while a side effect of the root runs, or renews the one that was made at this place
    /// (A4). Returns whether there is a new checkpoint.
    pub async fn checkpoint_in_side_effect(&mut self) -> ProtocolResult<bool, O> {
        let is_here = |last: &&LastCheckpoint| {
            last.next_place() == self.log.next && last.history.next == NextOperation::Step
        };
        match self.last_checkpoint.as_ref().filter(is_here) {
            _ if self.log.has_next() || !self.outstanding.is_empty() => Ok(false),
            Some(last) => self.append_checkpoint(last.history.clone()).await,
            None => self.make_checkpoint(NextOperation::Step).await,
        }
    }

    /// Replaces the last checkpoint by one at the end of the log, unless a step follows it (C5). Returns
    /// whether there is a new checkpoint.
    pub(crate) async fn renew_checkpoint(mut self) -> ProtocolResult<bool, O> {
        let Some(last) = self.last_checkpoint.take().filter(|last| last.is_ahead) else {
            return Ok(false);
        };
        self.log.next = last.next_place();

        let step_is_due = last.history.next == NextOperation::Step || broken!(RenewedAnywhere);
        let has_later_step = self.log.ahead().next().is_some();
        if !step_is_due || has_later_step {
            return Ok(false);
        }
        self.append_checkpoint(last.history).await
    }

    /// Appends a checkpoint with this history at the next place. Returns whether there is one now.
    async fn append_checkpoint(&mut self, mut history: History) -> ProtocolResult<bool, O> {
        assert_rule!(!self.log.has_next(), "C1, C5: a checkpoint takes the place of no known step");
        assert_rule!(!self.is_before_checkpoint(), "C3: the history is replayed first");
        assert_rule!(self.outstanding.is_empty(), "C4: no callee is under way at a checkpoint");
        assert_rule!(self.transaction.is_none(), "T7: a checkpoint goes before a transaction");

        let Draft { run, lineage, append } = match self.draft_checkpoint(&mut history).await {
            Ok(draft) => draft,
            Err(Stop::Ops(_)) => return Ok(false),
            Err(stop) => return Err(stop),
        };

        let horizon = append.horizon;
        match self.ops.append(append).await.map_err(Stop::Ops)? {
            AppendOutcome::Appended(seq) => {
                let place = self.log.next;
                (self.identity.run, self.identity.horizon) = (run, horizon);
                (self.identity.lineage, self.identity.queuing) = (lineage, self.queuing());
                (self.init, self.earliest_now_ns) =
                    (InitState::Known(seq), history.earliest_now_ns);
                (self.log, self.last_marker) = (StepLog::at(place + 1), LastMarker::at(seq));
                (self.point, self.last_written) = (Point { cursor: seq, counter: 0 }, None);
                self.last_checkpoint =
                    Some(LastCheckpoint { history, seq, place, is_ahead: false });
                self.answers = Answers::default();
                Ok(true)
            }
            AppendOutcome::Conflict { condition: 0, winner: Some(winner) } => {
                self.log.learn(winner);
                Ok(false)
            }
            AppendOutcome::Conflict { condition: 1, .. } => Err(Stop::Cancelled),
            // The log has no Init of the previous run: the root has ended, and is trimmed.
            AppendOutcome::Conflict { .. }
            | AppendOutcome::Gap { .. }
            | AppendOutcome::RootGone => Err(Stop::RootGone),
        }
    }

    /// Makes the record of a checkpoint. The values that the record names are durable when this returns.
    async fn draft_checkpoint(&mut self, history: &mut History) -> ProtocolResult<Draft, O> {
        let (horizon, run_before) = (self.ops.applied(), self.identity.run);
        // The checkpoint carries over the latest choice of a version, and a request to cancel at a wait. Any
        // later one comes after the new horizon, so it stays in the log.
        let resume_seq = root::chosen_version(self).await?;
        self.read_inbox().await?;
        let (root, run) = (self.identity.root, ids::run_after(run_before, horizon));
        let lineage = lineage::after_run(self.identity.lineage, run_before);
        let init = Init { lineage, ..self.init_for_run(run, horizon).await? };

        history.carried = self.carried.clone();
        let value = self.ops.inline(&history.encode());
        history.carried = Carried::default();
        let id = ids::unique_value_id(run, root, self.log.next, self.ops.nonce());
        let object = Object::of_instance(root);
        let kept = store(&self.ops, INPUT_INLINE_MAX_BYTES, &object, id, &value).await?;

        let woken = self.first_began.map(|declared_at| Woken { declared_at, writes: Vec::new() });
        let body = Body::Checkpoint { began: self.began, resume_seq, history: kept, woken };
        let entry = Entry { instance: root, run, init: Some(init), argument_hash: None, body };
        let tags = vec![tag::step(root), tag::init(run), tag::intent()];
        let conditions = vec![
            Condition::Length { tag: tag::step(root), length: self.log.next },
            Condition::Length { tag: tag::cancel(root), length: 0 },
            Condition::Length { tag: tag::init(run_before), length: 1 },
        ];
        let append = Append::of(&entry, tags, conditions, horizon);

        Ok(Draft { run, lineage, append })
    }

    /// Collects the history up to now. `None`: it is too long for a checkpoint.
    async fn draft_history(&self) -> ProtocolResult<Option<History>, O> {
        let (mut history, first) = match &self.last_checkpoint {
            Some(last) => (last.history.clone(), last.next_place()),
            None => (History::default(), 0),
        };

        if history.next != NextOperation::Step {
            history.earlier.push(history.next);
        }
        history.writes = self.point.counter;
        if !broken!(HistoryWithoutReadSet) {
            history.read_set = self.reads.own();
        }
        let earliest_now_ns = self.ops.timestamp(self.identity.horizon, self.point.cursor).await;
        history.earliest_now_ns = self.earliest_now_ns.max(earliest_now_ns.map_err(Stop::Ops)?);

        let mut size = history.size();
        for place in first..self.log.next {
            let step = self.ops.at_place(tag::step(self.identity.root), place).await;
            let step = step.map_err(Stop::Ops)?.filter(|step| step.seq >= self.identity.horizon);
            let entry = parse(&step.ok_or(Stop::SnapshotTooOld)?)?;
            let Some(carried) = self.carried_step(entry).await? else { continue };
            let carried = carried.encode();
            size.bytes += carried.len();
            if !size.fits() {
                return Ok(None);
            }
            history.steps.push(carried);
        }

        // Later reads are left out. They belong to the body of a transaction, which runs again after the
        // checkpoint.
        let is_earlier = |key: &(u32, Object)| key.0 <= self.cursor_moves;
        let mut versions = Versions::after(&self.ops, &history.reads);
        for (at, object, cursor) in self.answers.reads.iter().filter(|it| it.0 <= self.cursor_moves)
        {
            let key = &(at, object.clone());
            let read =
                versions.next(&self.ops, key, halfmoon_read::read_at(self, &key.1, cursor).await?);
            size.add(&key.1, &read);
            if !size.fits() {
                return Ok(None);
            }
            history.reads.insert(key.clone(), read);
        }
        for (key, len) in self.answers.lengths.iter().filter(|(key, _)| is_earlier(key)) {
            history.reads.entry(key.clone()).or_insert(Read::Length(*len));
        }

        history.times.extend(self.answers.times.range(..=self.cursor_moves));

        for (call, Ended { status, result, point }) in &self.answers.calls {
            let (call, status, point) = (*call, *status, *point);
            let result = Stored::Inline(result.to_vec());
            let done = self.entry(Body::CallDone { call, status, result, point });
            history.calls.insert(call, done.encode());
        }
        Ok(history.size().fits().then_some(history))
    }

    /// A step as a checkpoint carries it over: only with those values that the function gets from it. `None`:
    /// the record is an Init, and not a step.
    async fn carried_step(&self, entry: Entry) -> ProtocolResult<Option<Entry>, O> {
        let instance = self.identity.instance;
        if entry.instance != instance || matches!(entry.body, Body::Init) {
            return Ok(None);
        }

        let own = Object::of_instance(instance);
        let mut body = entry.body;
        match &mut body {
            Body::Write { value, .. } => *value = None,
            Body::Batch { writes } => writes.iter_mut().for_each(|(_, value)| *value = None),
            Body::Commit { writes, .. } => writes.clear(),
            Body::Detached(init) | Body::Start { init, .. } => {
                init.input = Stored::Inline(Vec::new())
            }
            Body::Read { object, value: Some(value) } => {
                *value = Stored::Inline(self.load(object, value).await?.to_vec());
            }
            Body::SideEffect { result, .. }
            | Body::CallDone { result, .. }
            | Body::Page { page: result, .. } => {
                *result = Stored::Inline(self.load(&own, result).await?.to_vec());
            }
            Body::Init
            | Body::Read { value: None, .. }
            | Body::WriteIntent { .. }
            | Body::WriteDone { .. }
            | Body::TooManyConflicts { .. }
            | Body::Conflict { .. }
            | Body::Reread { .. }
            | Body::Fence
            | Body::Select { .. }
            | Body::CallIntent { .. }
            | Body::Begin
            | Body::Finish { .. }
            | Body::Cancel
            | Body::Resume { .. }
            | Body::Checkpoint { .. }
            | Body::Marker { .. }
            | Body::Import { .. }
            | Body::Waited(_)
            | Body::Try { .. }
            | Body::GivenUp(_)
            | Body::KeyTaken { .. }
            | Body::Suspend { .. }
            | Body::Ask
            | Body::Change { .. }
            | Body::Rival => {}
        }

        Ok(Some(Entry { argument_hash: entry.argument_hash, ..self.entry(body) }))
    }
}

/// The encoded history of a Wake. `now_ns` is the latest time that the function may have been told.
pub(crate) fn history_of_wake(carried: Carried, now_ns: u64) -> Vec<u8> {
    let next = NextOperation::AfterWake;
    History { next, earliest_now_ns: now_ns, carried, ..History::default() }.encode()
}

/// Parses the history of a checkpoint, and encodes it again, for fuzzing. `None`: it does not parse.
#[doc(hidden)]
#[must_use]
pub fn history_encoded_again(bytes: &[u8]) -> Option<Vec<u8>> {
    History::decode(bytes).ok().map(|history| history.encode())
}

/// A checkpoint that is still to be appended.
struct Draft {
    /// The run that begins with the checkpoint.
    run: RunId,
    lineage: Lineage,
    append: Append,
}
