//! An attempt is one physical execution of an instance. The engine's session, its *driver*, holds the attempt
//! and runs the function.
//!
//! ```text
//! root:    root::start ─▶ Attempt ─ operations ─▶ finish ─▶ reply ─▶ Finish::append
//! callee:  begin_call ─▶ Envelope ─▶ Attempt::callee ─ operations ─▶ finish ─▶ Outcome ─▶ join_calls
//! ```
//! An attempt carries out one operation after another, so its methods take `&mut self`. Each callee has an
//! attempt of its own, and any number of callees may run at the same time. Dropping an attempt has the effect
//! of a crash.
//!
//! The *point* of an attempt is its cursor together with its counter of log-free writes.

use std::collections::BTreeSet;

use halfmoon_wire::limits::{KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES, VALUE_MAX_BYTES};
use halfmoon_wire::wait::Carried;
use halfmoon_wire::{FunctionName, SeqNum, WriteRank};

use crate::batch::{Batch, Batching};
use crate::call::{self, BeginCall, Ended, Envelope, Input, Outcome, Point, Status};
use crate::checked::{self, Reads, Write};
use crate::checkpoint::{Answers, LastCheckpoint};
use crate::finish::{self, Ending};
use crate::following::Predecessors;
use crate::init::InitState;
use crate::kept_root::KeptRootState;
use crate::marker::LastMarker;
use crate::ops::Value;
use crate::payload::ArgumentHash;
use crate::payload::{Body, Launch, Lineage, Provenance};
use crate::reread::{Look, Rereading, Stretch};
use crate::reservations::Wanted;
use crate::root::{self, Identity};
use crate::step_log::{StepLog, last_step};
use crate::transaction::{self, Commit, Frame, Open, Run, Writes};
use crate::{
    Mode, Object, Ops, Protocol, ProtocolResult, Refused, Stop, TableSpec, boki, external, fence,
    fresh, halfmoon_read, halfmoon_write, ids, switching, unlogged,
};

/// The outcome of a callee's start.
pub enum Callee<O: Ops> {
    /// Run the function.
    Run(Box<Attempt<O>>),
    /// The callee has ended before. The driver hands this outcome to [`Attempt::join_calls`].
    Ended(Outcome<O::Value>),
}

/// How a transaction begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BeginTransaction {
    /// Run the body.
    Run,
    /// Do not run the body. It writes this object, which has changed since the instance has read it. Without
    /// an object, an earlier release of Halfmoon gave the transaction up after many conflicts.
    Refused(Option<Object>),
}

/// One attempt of one instance.
pub struct Attempt<O: Ops> {
    pub(crate) ops: O,

    // What is attempted.
    pub(crate) identity: Identity,
    pub(crate) input: Input<O::Value>,
    /// The caller's number for this call; 0 for roots.
    pub(crate) call: u32,
    /// Whether this root has an idempotency key. If so, its reply has to wait for its Init.
    pub(crate) keyed: bool,
    /// Whether storage nodes keep the result of this root after its records are trimmed.
    pub(crate) keeps_result: bool,
    /// Whether the root's idempotency key is free again once its records are trimmed.
    pub(crate) frees_key: bool,
    /// The position at which the root began, or was last woken. It uses tables under the protocols that they
    /// had there.
    pub(crate) began: SeqNum,
    /// Set if an operator has resumed the root with a later version of its function. The root then runs the
    /// version that was deployed at this position.
    pub(crate) chosen_version: Option<SeqNum>,
    /// Set if the root was ever suspended: the position at which it first began. `began` is that of its Wake.
    pub(crate) first_began: Option<SeqNum>,
    /// What the root has carried over from its earlier runs.
    pub(crate) carried: Carried,
    /// Whether the function makes its undo calls, so that it is not told of a cancel (Z5).
    pub(crate) is_shielded: bool,

    // What the log has of the instance.
    pub(crate) log: StepLog,
    pub(crate) init: InitState<O::Posted>,
    pub(crate) kept_root: KeptRootState<O::KeptRoot>,
    /// Whether the attempt has steps, or has written without one.
    pub(crate) has_effects: bool,
    /// The number of steps that this attempt has appended itself.
    pub(crate) own_steps: u32,
    /// The position at which the driver has chosen the line of the root that is started next (L7).
    pub(crate) line_chosen_at: SeqNum,

    // How far the attempt has come. All of this is the same in every attempt.
    /// The cursor, and the number of log-free writes since it has moved.
    pub(crate) point: Point,
    /// The object of the last log-free write. `None`: the cursor has moved since, or the last write may be a
    /// callee's.
    pub(crate) last_written: Option<Object>,
    /// The number of events that may have moved the cursor. Between two of them, all log-free reads of an
    /// object have the same answer.
    pub(crate) cursor_moves: u32,
    /// The number of calls that were begun in this run.
    pub(crate) calls: u32,
    /// The number of calls of earlier runs that the function has passed.
    pub(crate) replayed_calls: u32,
    /// Calls that were begun and not joined.
    pub(crate) outstanding: BTreeSet<u32>,
    /// The number of random draws.
    pub(crate) draws: u64,
    /// A lower bound for the times that [`Attempt::now`] returns, in ns since 1970. At first, it is the time
    /// at which the root began. It also keeps time from going backwards across a checkpoint.
    pub(crate) earliest_now_ns: u64,

    /// The argument hash of the present operation, and whether a recorded step has to match it.
    pub(crate) argument_hash: Option<(ArgumentHash, bool)>,

    // Reads.
    /// What is known of the cursor at which a root has begun.
    pub(crate) start: fresh::Start,
    pub(crate) reads: Reads,
    pub(crate) stretch: Stretch,
    pub(crate) rereading: Rereading<O>,

    // Batches.
    /// Whether this attempt has read ahead in a batch (Q2).
    pub(crate) has_read_ahead: bool,
    pub(crate) batching: Batching,
    pub(crate) batch: Batch,
    /// How far the attempt had come when the log got its last batch.
    pub(crate) after_batch: Option<Progress>,

    // Checkpoints of a root.
    /// Whether there should be a checkpoint as soon as there can be one.
    pub(crate) wants_checkpoint: bool,
    pub(crate) last_marker: LastMarker,
    pub(crate) last_checkpoint: Option<LastCheckpoint>,
    /// The answers that the function got without a step, such as those of log-free reads. The next checkpoint
    /// has to carry them over.
    pub(crate) answers: Answers<O::Value>,

    // Transactions.
    /// The number of transactions that were begun.
    pub(crate) transactions: u32,
    /// The transaction under way: this instance's own, or that of a caller.
    pub(crate) transaction: Option<Open<O::Value>>,
    /// The next run of the transaction's body, if the body has to run again.
    pub(crate) rerun: Option<Run>,
    /// The reservation of the transaction under way.
    pub(crate) reservation: Option<O::Reservation>,
    /// Set until its next run has waited for a reservation: the objects of the run before.
    pub(crate) to_reserve: Option<Wanted>,
}

/// How far an attempt had come at some moment. [`Attempt::go_back`] returns there.
#[derive(Clone, Debug)]
pub struct Progress {
    cursor_moves: u32,
    /// The place of the next step.
    next: u64,
    point: Point,
    last_written: Option<Object>,
}

impl<O: Ops> Attempt<O> {
    pub(crate) fn new(ops: O, identity: Identity, input: Input<O::Value>, point: Point) -> Self {
        let began = identity.horizon;
        let earliest_now_ns = identity.seed.map_or(0, |seed| seed.began_ns);
        Self {
            ops,
            identity,
            input,
            keyed: false,
            keeps_result: false,
            frees_key: false,
            call: 0,
            point,
            last_written: None,
            log: StepLog::default(),
            init: InitState::Unknown,
            kept_root: KeptRootState::Nothing,
            has_effects: false,
            own_steps: 0,
            line_chosen_at: began,
            cursor_moves: 0,
            began,
            chosen_version: None,
            first_began: None,
            carried: Carried::default(),
            is_shielded: false,
            argument_hash: None,
            start: fresh::Start::Confirmed,
            reads: Reads::default(),
            stretch: Stretch::default(),
            rereading: Rereading::No,
            has_read_ahead: false,
            batching: Batching::Off,
            batch: Batch::None,
            after_batch: None,
            wants_checkpoint: false,
            last_marker: LastMarker::at(began),
            earliest_now_ns,
            answers: Answers::default(),
            last_checkpoint: None,
            calls: 0,
            replayed_calls: 0,
            outstanding: BTreeSet::new(),
            draws: 0,
            transactions: 0,
            transaction: None,
            rerun: None,
            reservation: None,
            to_reserve: None,
        }
    }

    /// Starts an attempt of a callee: looks up its last step in the local index.
    pub async fn callee(ops: O, envelope: Envelope<O::Value>) -> ProtocolResult<Callee<O>, O> {
        let instance = envelope.instance;
        // Inside a transaction's body a callee logs nothing, so it has nothing to replay.
        let is_logged = envelope.transaction.is_none() && envelope.mode != Mode::Unlogged;
        let last = match is_logged {
            true => last_step(&ops, instance).await.map_err(Stop::Ops)?,
            false => None,
        };

        if let Some(last) = &last
            && let Some(ended) = root::end_in::<O>(&ops, instance, last).await?
        {
            let reads = checked::of_finish(&ops, last).await?;
            return Ok(Callee::Ended(Outcome { reads, ..Outcome::of(envelope.call, ended) }));
        }

        let identity = Identity {
            instance,
            known_as: envelope.known_as,
            root: envelope.root,
            run: envelope.run,
            horizon: envelope.horizon,
            function: envelope.function,
            version: [0; 32],
            mode: envelope.mode,
            read_only: envelope.read_only,
            trace: None,
            seed: envelope.seed,
            launch: Launch::Plain,
            provenance: Provenance::default(),
            lineage: Lineage { first_run: envelope.first_run, ..Lineage::default() },
            queuing: None,
        };

        let input = Input { value: envelope.input, fingerprint: 0 };
        let mut attempt = Self::new(ops, identity, input, envelope.point);
        attempt.call = envelope.call;
        attempt.earliest_now_ns = envelope.earliest_now_ns;
        attempt.began = envelope.began;
        attempt.reads = Reads::of_callee(envelope.reads);
        if let Some(last) = last {
            attempt.log.learn_up_to(0, &last);
        }
        if let Some(seq) = envelope.init {
            attempt.init = InitState::Known(seq);
        }

        attempt.transaction = envelope.transaction.map(|frame| Open { frame, own: None });
        if attempt.identity.mode == Mode::Boki && attempt.transaction.is_none() {
            let step = attempt.step(async |_, _| Ok(Body::Begin)).await?;
            if !matches!(step.body, Body::Begin) {
                return attempt.nondeterministic(&step.body, "the start of a callee");
            }
        }

        Ok(Callee::Run(Box::new(attempt)))
    }

    /// The identity of the instance. If the log has an Init of this root, function and version are from
    /// there.
    #[must_use]
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The function's input. If the log has an Init of this root, the input is from there.
    #[must_use]
    pub const fn input(&self) -> &O::Value {
        &self.input.value
    }

    /// The fingerprint of the input.
    #[must_use]
    pub const fn fingerprint(&self) -> u128 {
        self.input.fingerprint
    }

    /// The [`Ops`] through which this attempt uses the log and the state store.
    #[must_use]
    pub const fn ops(&self) -> &O {
        &self.ops
    }

    /// The attempt's cursor and counter. The cursor says how far the attempt has seen the log.
    ///
    /// The last cursor of a root is of use to its client. If the client's next request names that cursor, the
    /// request sees the root's writes, on any engine.
    #[must_use]
    pub const fn point(&self) -> Point {
        self.point
    }

    /// The number of steps that this attempt has appended itself. No earlier attempt has made them.
    #[must_use]
    pub const fn own_steps(&self) -> u32 {
        self.own_steps
    }

    /// How far the attempt has come.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress {
            cursor_moves: self.cursor_moves,
            next: self.log.next,
            point: self.point,
            last_written: self.last_written.clone(),
        }
    }

    /// Goes back to the progress `earlier`. The driver calls this after a read whose value it could not hand
    /// to the function. If the function reads again, it finds the step that was logged, just as any other
    /// attempt would.
    pub fn go_back(&mut self, earlier: Progress) {
        // The transaction of RR3 may have begun with the read. It has made no step, and stays open.
        if self.reread_transaction().is_some() {
            return;
        }
        // The read may have sent a batch first. The function does not make those writes again.
        let earlier =
            self.after_batch.take().filter(|it| it.next > earlier.next).unwrap_or(earlier);
        self.cursor_moves = earlier.cursor_moves;
        self.log.next = earlier.next;
        self.point = earlier.point;
        self.last_written = earlier.last_written;
        self.forget_later_answers();
    }

    /// The position at which the root began, or was last woken. It uses tables under the protocols that they
    /// had there.
    #[must_use]
    pub const fn began(&self) -> SeqNum {
        self.began
    }

    /// The position at which the root first began.
    #[must_use]
    pub fn first_began(&self) -> SeqNum {
        self.first_began.unwrap_or(self.began)
    }

    /// What the root has carried over from its earlier runs.
    #[must_use]
    pub const fn carried(&self) -> &Carried {
        &self.carried
    }

    /// Set if an operator has resumed the root with a later version of its function. The root then runs the
    /// version that was deployed at this position.
    ///
    /// A new attempt knows only the choice that the last checkpoint has carried over. If an operator has
    /// chosen a version since then, [`root::chosen_version`] finds that choice in the log.
    #[must_use]
    pub const fn chosen_version(&self) -> Option<SeqNum> {
        self.chosen_version
    }

    /// Notes an operator's latest choice of a version, so that a checkpoint carries the choice over.
    pub const fn note_chosen_version(&mut self, chosen: Option<SeqNum>) {
        self.chosen_version = chosen;
    }

    /// Whether this instance has an open transaction of its own. If so, the attempt cannot end. A transaction
    /// of a caller does not count.
    #[must_use]
    pub fn has_open_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|open| open.own.is_some())
    }

    /// The bytes that this instance's own transaction holds in memory.
    #[must_use]
    pub fn transaction_bytes(&self) -> usize {
        let own = self.transaction.as_ref().filter(|open| open.own.is_some());
        own.map_or(0, |open| open.frame.len_bytes())
    }

    /// The pending commits that the open transaction follows (PC7).
    #[must_use]
    pub fn predecessors(&self) -> Option<&Predecessors> {
        self.transaction.as_ref().or(self.reread_transaction())?.frame.predecessors()
    }

    /// Whether this instance takes part in a transaction of a caller.
    #[must_use]
    pub fn is_in_callers_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|open| open.own.is_none())
    }

    /// The numbers of the calls that were begun and not joined, in the order of their beginning.
    pub fn outstanding(&self) -> impl Iterator<Item = u32> {
        self.outstanding.iter().copied()
    }

    /// Whether this attempt has sent no Init and has had no effect. If so, dropping it leaves no trace.
    #[must_use]
    pub const fn has_left_no_trace(&self) -> bool {
        matches!(self.init, InitState::Unknown) && !self.has_effects && self.batched_writes() == 0
    }

    /// Reads an object. A transaction sees its own writes. It reads all other objects at one position in the
    /// log.
    pub async fn read(
        &mut self,
        table: &TableSpec,
        key: &[u8],
    ) -> ProtocolResult<Option<O::Value>, O> {
        let object = self.object(table, key)?;
        if self.transaction.is_none() && !table.is_in_log() {
            self.end_batch().await?;
            return Ok(external::from_log(table, self.read_cell(table, &object).await?));
        }

        if !self.fits_reread(1) {
            self.commit_reread().await?;
        }
        let in_batch = self.place_in_batch(&object).await?;
        if self.transaction.is_none() && in_batch.is_none() {
            if broken!(CheckpointAnywhere) {
                self.before_step().await?;
            }
            if self.reread_transaction().is_none() {
                fence::before_read(self, table.order).await?;
            }
            self.before_look(Look::Reads(1), self.calls).await?;
        }

        let read = async |attempt: &mut Self| {
            let at = in_batch.unwrap_or(attempt.point.cursor);
            transaction::before_reads(attempt, std::slice::from_ref(&object)).await?;
            let value = match attempt.transaction {
                Some(_) => transaction::read(attempt, &object).await?,
                None => halfmoon_read::read(attempt, object.clone(), at).await?,
            };
            Ok(attempt.seen(table, &object, at, value))
        };
        self.within_reread(read).await
    }

    /// What the function gets for a value of the log, which it has read in its transaction, or else at `at`.
    pub(crate) fn seen(
        &mut self,
        table: &TableSpec,
        object: &Object,
        at: SeqNum,
        value: Option<O::Value>,
    ) -> Option<O::Value> {
        let value = external::from_log(table, value);
        match &mut self.transaction {
            Some(open) => open.frame.note_seen(object, value.is_some()),
            None if table.checks_writes => self.note_seen(object.tag(), at, value.is_some()),
            None => {}
        }
        value
    }

    /// Reads an object of a table that is not in the log alone.
    async fn read_cell(
        &mut self,
        table: &TableSpec,
        object: &Object,
    ) -> ProtocolResult<Option<O::Value>, O> {
        if let Some(switching) = table.switching {
            self.need_confirmed()?;
            self.before_step().await?;
            return switching::read(self, object, table.effective(), switching).await;
        }

        match table.effective() {
            Protocol::Auto | Protocol::HalfmoonRead | Protocol::HalfmoonWrite => {
                self.before_step().await?;
                halfmoon_write::read(self, object).await
            }
            Protocol::Boki => {
                self.before_step().await?;
                boki::read(self, object).await
            }
            Protocol::Unlogged => unlogged::read(self, object).await,
        }
    }

    /// Writes an object; `None` deletes it. Inside a transaction the write is buffered.
    pub async fn write(
        &mut self,
        table: &TableSpec,
        key: &[u8],
        value: Option<O::Value>,
    ) -> ProtocolResult<(), O> {
        let object = self.object(table, key)?;
        self.check_may_have_effects()?;
        if value.as_ref().is_some_and(|value| value.len_bytes() > VALUE_MAX_BYTES) {
            return Err(Refused::ValueTooLong.into());
        }
        let value = external::to_log(&self.ops, table, value)?;

        let ends_reread = self.reread_transaction().map(|open| open.frame.has_read(&object));
        if self.transaction.is_some() || ends_reread == Some(true) {
            let write =
                async |attempt: &mut Self| attempt.write_in_body(table, object, value).await;
            self.within_reread(write).await?;
            return self.commit_reread().await;
        }
        if table.watched || ends_reread.is_some() || !table.is_in_log() && !broken!(CellBeforeBatch)
        {
            self.end_batch().await?;
        }

        let value = value.as_ref();
        if table.switching.is_some() {
            self.before_step().await?;
            return switching::write(self, &object, value).await;
        }

        match table.effective() {
            Protocol::Auto | Protocol::HalfmoonRead => {
                self.write_to_log(Write { table, object, value }).await
            }
            Protocol::HalfmoonWrite => {
                halfmoon_write::write(self, &object, value, table.order).await
            }
            Protocol::Boki => {
                self.before_step().await?;
                boki::write(self, &object, value).await
            }
            Protocol::Unlogged => unlogged::write(self, &object, value).await,
        }
    }

    async fn write_in_body(
        &mut self,
        table: &TableSpec,
        object: Object,
        value: Option<O::Value>,
    ) -> ProtocolResult<(), O> {
        let (len, exists) =
            (value.as_ref().map_or(0, Value::len_bytes), external::exists(table, value.as_ref()));
        transaction::admit_write(self, (table, &object), len, exists)?;
        transaction::write(self, &object, value).await
    }

    /// Begins a transaction, or the next run of its body after [`Commit::Again`].
    pub async fn begin_transaction(&mut self) -> ProtocolResult<BeginTransaction, O> {
        self.end_batch().await?;
        transaction::begin(self).await
    }

    /// Whether the next operation may change the [`Self::predecessors`] (T10 and T11 in [`transaction`]).
    pub fn may_move(&self) -> bool {
        self.to_reserve.is_some() || self.transaction.as_ref().is_some_and(|it| it.frame.may_move)
    }

    /// Ends the body of the transaction, and commits it.
    pub async fn commit(&mut self) -> ProtocolResult<Commit, O> {
        transaction::end(self, Writes::Kept).await
    }

    /// Ends the body of the transaction, and forgets its writes. All that the body has read is from one
    /// position in the log.
    ///
    /// The transaction leaves a record in two cases only (T2). One is that the body had to run again, after a
    /// conflict or a wait for its reservation. The other is that a log-free write came before the
    /// transaction.
    pub async fn abandon(&mut self) -> ProtocolResult<Commit, O> {
        transaction::end(self, Writes::Forgotten).await
    }

    /// Begins a call. `read_only` says whether the callee is declared `read_only`. Any other callee may have
    /// effects, so a root then sends its Init in the background.
    pub async fn begin_call(
        &mut self,
        function: &FunctionName,
        input: Input<O::Value>,
        read_only: bool,
    ) -> ProtocolResult<BeginCall<O::Value>, O> {
        if !broken!(CallBeforeBatch) {
            self.end_batch().await?;
        }
        self.need_confirmed()?;
        transaction::wait_if_due(self, None).await?;
        call::begin(self, function, input, read_only).await
    }

    /// Joins callees that have ended. Their outcomes may be given in any order. Returns their ends in the
    /// order of their calls. If a callee was cancelled, so is the caller ([`Stop::Cancelled`]).
    pub async fn join_calls(
        &mut self,
        outcomes: Vec<Outcome<O::Value>>,
    ) -> ProtocolResult<Vec<Ended<O::Value>>, O> {
        self.end_batch().await?;
        call::join_calls(self, outcomes).await
    }

    /// Records that `call` was the first of several outstanding calls to end. Returns the call that counts as
    /// the first one in all attempts. If an earlier attempt has recorded another call, the driver has to wait
    /// for that call.
    pub async fn select(&mut self, call: u32) -> ProtocolResult<u32, O> {
        self.check_may_log()?;
        if !self.outstanding.contains(&call) {
            return Err(Refused::NoSuchCall.into());
        }

        if self.identity.mode == Mode::Unlogged {
            return Ok(call);
        }

        self.end_batch().await?;
        let step = self.step(async |_, _| Ok(Body::Select { call })).await?;
        let Body::Select { call } = step.body else {
            return self.nondeterministic(&step.body, "a wait for the first of several calls");
        };

        Ok(call)
    }

    /// Makes an empty step. Other instances see the writes before the fence no later than those after it.
    pub async fn fence(&mut self) -> ProtocolResult<(), O> {
        self.check_may_log()?;
        self.end_batch().await?;
        match self.identity.mode {
            Mode::Unlogged => Ok(()),
            Mode::Halfmoon | Mode::Boki => fence::fence(self).await,
        }
    }

    /// The time at the cursor, in ns since 1970. It is the same in every attempt. It is never earlier than
    /// the root's beginning, or than a time that this root or one of its callees was told before.
    pub async fn now(&mut self) -> ProtocolResult<u64, O> {
        if !self.fits_reread(0) {
            self.end_batch().await?;
        }
        self.before_look(Look::Reads(0), self.calls).await?;
        self.within_reread(Self::time_at_cursor).await
    }

    async fn time_at_cursor(&mut self) -> ProtocolResult<u64, O> {
        transaction::wait_if_due(self, None).await?;
        if let Some(time_ns) = self.time_before_checkpoint() {
            return Ok(time_ns);
        }

        let cursor = match &self.transaction {
            Some(open) => open.frame.cursor,
            None => self.point.cursor,
        };
        let time_ns = self.ops.timestamp(self.identity.horizon, cursor).await.map_err(Stop::Ops)?;
        let mut time_ns = time_ns.max(self.earliest_now_ns);
        if let Some(Open { frame, .. }) = &mut self.transaction
            && frame.earliest_now_ns > time_ns
        {
            (time_ns, frame.is_ahead_of_log) = (frame.earliest_now_ns, true); // PC5
        }
        self.note_time(time_ns);
        Ok(time_ns)
    }

    /// 32 random bytes. Every attempt gets the same ones, because they are a hash of the root's seed, the
    /// instance, its round, and the number of this draw.
    pub fn random(&mut self) -> [u8; 32] {
        let index = self.draws;
        self.draws += 1;
        ids::draw(self.identity.seed, self.identity.name_in_round(), index)
    }

    /// Asks storage nodes to keep the result of this root, even if the root has no idempotency key. This has
    /// no effect once the root has an Init. From then on, use [`crate::finish::Finish::keep_result`].
    pub const fn keep_result(&mut self) {
        if matches!(self.init, InitState::Unknown) {
            self.keeps_result = true;
        }
    }

    /// Lets a later request with this root's idempotency key be a new call (F5). The driver knows that the
    /// tree has had no effect.
    pub const fn free_key(&mut self) {
        self.frees_key = self.keeps_result;
    }

    /// Prepares for the end of the function. All that it has read or written counts from then on, so the
    /// driver may act on its result.
    pub async fn before_end(&mut self) -> ProtocolResult<(), O> {
        self.send_batch().await?;
        self.commit_reread().await
    }

    /// Ends the attempt after the function has returned (`Ok`) or failed (`Err`). All calls must have been
    /// joined, and no transaction may be open. Otherwise, the attempt is lost with [`Stop::Refused`].
    pub async fn finish(
        mut self: Box<Self>,
        result: Result<O::Value, O::Value>,
    ) -> ProtocolResult<Ending<O>, O> {
        if !broken!(ReplyBeforeBatch) {
            self.end_batch().await?;
        }
        let (status, value) = match result {
            Ok(value) => (Status::Returned, value),
            Err(value) => (Status::Failed, value),
        };
        finish::finish(self, status, value).await
    }

    /// Ends the attempt after [`Stop::Cancelled`].
    pub async fn finish_cancelled(self: Box<Self>) -> ProtocolResult<Ending<O>, O> {
        let nothing = self.ops.inline(&[]);
        finish::finish(self, Status::Cancelled, nothing).await
    }

    /// Sets the argument hash of the steps that follow. If `is_compared`, a recorded step has to match it
    /// (S4).
    pub fn set_argument_hash(&mut self, argument_hash: Option<ArgumentHash>, is_compared: bool) {
        self.argument_hash = argument_hash.map(|argument_hash| (argument_hash, is_compared));
    }

    /// The position of the log that the function sees now. A transaction may see later commits, too. Its
    /// present run does not move from now on.
    #[must_use]
    pub fn reads_at(&mut self) -> SeqNum {
        let Some(Open { frame, .. }) = &mut self.transaction else { return self.point.cursor };
        (self.to_reserve, frame.may_move) = (None, false);
        frame.cursor
    }

    pub(crate) fn is_root(&self) -> bool {
        self.identity.instance == self.identity.root
    }

    /// Whether its transactions may go beyond the [`narrow`](crate::narrow) limits.
    pub(crate) fn is_wide(&self) -> bool {
        self.identity.seed.is_some_and(|seed| seed.is_compared)
            || halfmoon_wire::broken!(OldCallIsWide)
    }

    pub(crate) const fn known_init(&self) -> Option<SeqNum> {
        match self.init {
            InitState::Known(seq) => Some(seq),
            InitState::Unknown | InitState::Sent(_) => None,
        }
    }

    /// The rank of a log-free write that is made now. It depends on the log alone (W1).
    pub(crate) const fn rank(&self) -> WriteRank {
        let Point { cursor, counter } = self.point;
        WriteRank { cursor, counter, instance: self.identity.instance }
    }

    /// A copy of the open transaction, for a callee that takes part in it.
    pub(crate) fn frame_for_callee(&self) -> Option<Frame<O::Value>> {
        let mut frame = self.transaction.as_ref().map(|open| open.frame.for_callee())?;
        if broken!(BufferStaysAbove) {
            frame.forget_writes();
        }
        Some(frame)
    }

    /// Takes back the transaction from a callee, with what the callee has read and written.
    pub(crate) fn take_frame(&mut self, frame: Frame<O::Value>) {
        if let Some(open) = &mut self.transaction {
            open.frame.take_from(frame);
        }
    }

    /// The object with this key in this table. Refused if the name or the key is too long, or if this attempt
    /// may not use the table now.
    pub(crate) fn object(&self, table: &TableSpec, key: &[u8]) -> ProtocolResult<Object, O> {
        if table.name.len() > TABLE_NAME_MAX_BYTES || key.len() > KEY_MAX_BYTES {
            return Err(Refused::NameTooLong.into());
        }

        let is_unlogged = table.effective() == Protocol::Unlogged;
        if self.identity.mode == Mode::Unlogged && !is_unlogged {
            return Err(Refused::LoggedTable.into());
        }

        // Transactional tables do not switch, but a root can still see both fields set. That happens if the
        // root began during a switch, and is resumed after the table was declared transactional.
        let can_be_in_transaction = table.transactional && table.switching.is_none();
        if self.transaction.is_some() && !can_be_in_transaction {
            return Err(Refused::NotTransactional.into());
        }

        Ok(Object { table: table.name.as_str().into(), key: key.into() })
    }

    pub(crate) fn check_may_have_effects(&self) -> Result<(), Refused> {
        if self.identity.read_only { Err(Refused::ReadOnly) } else { Ok(()) }
    }

    pub(crate) fn check_may_log(&self) -> Result<(), Refused> {
        if self.transaction.is_some() { Err(Refused::InTransaction) } else { Ok(()) }
    }
}
