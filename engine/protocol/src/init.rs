//! Init: the record of the beginning of a root. A root may have several runs. The run that gets the Init
//! *wins*, and only that run has effects. The Init comes before any effect of the root's *tree*: the root,
//! its callees, their callees, and so on.
//!
//! - I1. The Init is in the first record with the tag of the root's steps (`Step(root)`), so at most one run
//!   ever has one. The Init is a record of its own, or part of the first step.
//! - I2. Some things happen only once an Init *of their own run* is durable: log-free writes, side effects,
//!   the acknowledgement of an asynchronous request, and the reply to a request with a key.
//! - I3. An Init that is a record of its own does not count as a step. It moves neither cursor nor counter.
//! - I4. The step of a callee has the condition that the log has the Init of its run. So it may be sent right
//!   behind the Init, and share its flush. If it comes first, it waits for the Init, and is sent again.
//!
//! A root appends its Init when something in the list of I2 needs it. A callee cannot do that: it asks the
//! session of its root, which calls [`Attempt::send_init`], and waits until the log has the Init.

use halfmoon_wire::{Condition, InstanceId, RunId, SeqNum, tag};

use crate::call::Input;
use crate::kept_root::KeptRootState;
use crate::ops::{Append, AppendOutcome};
use crate::payload::{Body, Entry, Init, Stored};
use crate::step_log::{collision, inline, parse, store};
use crate::{
    Attempt, Fault, INPUT_INLINE_MAX_BYTES, Mode, Object, Ops, ProtocolResult, Stop, ids, queue,
};

/// What an attempt knows of the Init of its run. `S` is the future of an append that was sent.
pub(crate) enum InitState<S> {
    /// The Init is not in the log, as far as is known.
    Unknown,
    /// The root has sent the Init as a record of its own, and has no answer yet.
    Sent(S),
    /// The Init is committed at this position.
    Known(SeqNum),
}

impl<O: Ops> Attempt<O> {
    /// Waits until the Init of this run is durable, and appends it if that is necessary. Returns the position
    /// of the Init, which is 0 for an unlogged tree.
    pub async fn ensure_init(&mut self) -> ProtocolResult<SeqNum, O> {
        let point = self.point;
        loop {
            assert_rule!(self.point == point, "I3: an Init moves neither cursor nor counter");
            match self.init {
                InitState::Known(seq) => return Ok(seq),
                InitState::Sent(_) => self.take_init_answer().await?,
                InitState::Unknown if self.identity.mode == Mode::Unlogged => {
                    return Ok(SeqNum::ZERO);
                }
                InitState::Unknown if self.is_root() => {
                    let append = self.init_append().await?;
                    let outcome = self.ops.append(append).await.map_err(Stop::Ops)?;
                    self.note_init_outcome(outcome).await?;
                }
                InitState::Unknown => self.wait_for_init_of_root().await?,
            }
        }
    }

    /// Sends the root's Init in the background, as a record of its own, unless the root has sent it before.
    /// In a callee, this does nothing. The driver calls this when a callee has called [`Ops::need_init`].
    pub async fn send_init(&mut self) -> ProtocolResult<(), O> {
        self.post_init().await?;
        self.ops.hurry();
        Ok(())
    }

    /// Like [`Self::send_init`], but the Init waits a moment for the first step of a callee (I4).
    pub(crate) async fn post_init(&mut self) -> ProtocolResult<(), O> {
        let is_logged = self.identity.mode != Mode::Unlogged;
        if self.is_root() && is_logged && matches!(self.init, InitState::Unknown) {
            let append = self.init_append().await?;
            self.init = InitState::Sent(self.ops.post(append));
        }
        Ok(())
    }

    /// Waits for the answer to an Init that was sent in the background. If none was sent, this waits for
    /// ever.
    ///
    /// While a driver waits for a worker or a callee, it also waits for this future. Otherwise, if the Init
    /// is refused, a callee that needs it would wait for ever. The driver may drop the future, and call this
    /// function again.
    pub async fn watch_init(&mut self) -> ProtocolResult<(), O> {
        if !matches!(self.init, InitState::Sent(_)) || broken!(NeverWatchesInit) {
            return std::future::pending().await;
        }
        self.await_init_answer().await
    }

    /// Waits for the answer to an Init that was sent in the background. If none was sent, this returns at
    /// once.
    pub(crate) async fn take_init_answer(&mut self) -> ProtocolResult<(), O> {
        if matches!(self.init, InitState::Sent(_)) {
            self.ops.hurry();
        }
        self.await_init_answer().await
    }

    async fn await_init_answer(&mut self) -> ProtocolResult<(), O> {
        if let InitState::Sent(sent) = &mut self.init {
            let outcome = sent.await;
            // The answer comes only once, so a second caller must not wait for it.
            self.init = InitState::Unknown;
            self.note_init_outcome(outcome.map_err(Stop::Ops)?).await?;
        }
        Ok(())
    }

    /// Makes sure that a step can be appended. A root's step may carry the Init, and a callee's step needs
    /// one that is on its way.
    pub(crate) async fn prepare_init_for_step(&mut self) -> ProtocolResult<(), O> {
        if self.is_root() {
            return self.take_init_answer().await;
        }
        if !self.has_root_sent_init() {
            self.ensure_init().await?;
        }
        Ok(())
    }

    /// Whether the root of this callee has posted its Init before the call. It does so unless the callee only
    /// reads.
    pub(crate) const fn has_root_sent_init(&self) -> bool {
        !self.identity.read_only
    }

    /// Notes the outcome of the append that [`init_append`](Self::init_append) has made.
    async fn note_init_outcome(&mut self, outcome: AppendOutcome) -> ProtocolResult<(), O> {
        match outcome {
            AppendOutcome::Appended(seq) => {
                self.init = InitState::Known(seq);
                self.log.next = self.log.next.max(1);
                if broken!(InitMovesCursor) {
                    self.point.cursor = seq;
                }
                Ok(())
            }
            AppendOutcome::Conflict { condition: 0, winner: Some(winner) } => {
                // The first condition has failed: the root has a record already. The attempt ends here if
                // that record belongs to another run.
                self.log.learn(winner);
                self.peek().await.map(drop)
            }
            // The second condition has failed: the log has a request to cancel the root.
            AppendOutcome::Conflict { condition: 1, .. } => Err(Stop::Cancelled),
            // The root's line has no room any more, its queue has other keys, or it has missed a write.
            AppendOutcome::Conflict { condition: 2.., .. } => Err(Stop::RunLost),
            AppendOutcome::Conflict { .. } | AppendOutcome::Gap { .. } => {
                Err(Fault::Gap { place: 0 }.into())
            }
            AppendOutcome::RootGone => Err(Stop::RootGone),
        }
    }

    /// The append of an Init as a record of its own. It is refused if the root has a step, or was cancelled.
    async fn init_append(&mut self) -> ProtocolResult<Append, O> {
        let is_first = self.is_root() && matches!(self.init, InitState::Unknown);
        assert_rule!(is_first, "I1: only a root appends an Init, and only if it knows of none");

        let root = self.identity.root;
        let init = self.first_init().await?;
        let mut tags = vec![tag::step(root), tag::init(self.identity.run), tag::intent()];
        tags.extend(queue::tags_of_entry(&init));
        let mut conditions = vec![
            Condition::Length { tag: tag::step(root), length: 0 },
            Condition::Length { tag: tag::cancel(root), length: 0 },
        ];
        conditions.extend(self.conditions_of_entry());
        conditions.extend(self.conditions_of_start(&Body::Init, &[])?);

        let entry = Entry { init: Some(init), ..self.entry(Body::Init) };
        Ok(Append::of(&entry, tags, conditions, self.identity.horizon))
    }

    /// The Init with which this root begins. A large input is durable when this returns. If the root has
    /// ended before, the attempt stops here.
    pub(crate) async fn first_init(&mut self) -> ProtocolResult<Init, O> {
        self.stop_if_root_has_ended().await?;
        let is_new = matches!(self.kept_root, KeptRootState::Nothing);
        assert_rule!(is_new, "P1: a root gets an Init only if nothing is kept of it");
        self.init_for_run(self.identity.run, self.identity.horizon).await
    }

    /// The Init of this root for a run that begins at `horizon`.
    pub(crate) async fn init_for_run(
        &self,
        run: RunId,
        horizon: SeqNum,
    ) -> ProtocolResult<Init, O> {
        let input = self.keep_input(self.identity.root, run, &self.input).await?;
        let mut init = self.init_with(horizon, input);
        init.seed.take_if(|_| run != self.identity.run && broken!(CheckpointWithoutSeed));
        Ok(init)
    }

    /// The Init of this root with this initial cursor, and with its input in this form.
    pub(crate) fn init_with(&self, cursor: SeqNum, input: Stored) -> Init {
        let identity = &self.identity;
        Init {
            root: identity.root,
            cursor: Some(cursor),
            function: identity.function.clone(),
            version: identity.version,
            input,
            fingerprint: self.input.fingerprint,
            mode: identity.mode,
            read_only: identity.read_only,
            keeps_result: self.keeps_result,
            trace: identity.trace,
            seed: identity.seed,
            launch: identity.launch,
            provenance: identity.provenance.clone(),
            lineage: identity.lineage,
            queuing: self.queuing(),
        }
    }

    /// Makes an input ready to be named by a record, as [`Attempt::store_value`] does for values.
    pub(crate) async fn keep_input(
        &self,
        root: InstanceId,
        run: RunId,
        input: &Input<O::Value>,
    ) -> ProtocolResult<Stored, O> {
        if let Some(inline) = inline(&input.value, INPUT_INLINE_MAX_BYTES) {
            return Ok(inline);
        }
        let (object, id) = (Object::of_instance(root), ids::input_value_id(run));
        Box::pin(store(&self.ops, INPUT_INLINE_MAX_BYTES, &object, id, &input.value)).await
    }

    /// Waits until the index of this callee's engine shows an Init of the root. If the Init belongs to
    /// another run, this run has lost.
    async fn wait_for_init_of_root(&mut self) -> ProtocolResult<(), O> {
        let (root, run) = (self.identity.root, self.identity.run);
        let stream = tag::step(root);
        let first = match self.ops.at_place(stream, 0).await.map_err(Stop::Ops)? {
            Some(first) => first,
            None => {
                if !broken!(NeverAsksForInit) {
                    self.ops.need_init(root, run);
                }
                self.ops.first(stream).await.map_err(Stop::Ops)?
            }
        };

        if first.place > 0 {
            // The first steps of the root are trimmed.
            return Err(Stop::RootGone);
        }

        let entry = parse(&first)?;
        let Some(init) = entry.init_of(root) else {
            return Err(collision(root, entry.instance, first.seq));
        };

        if ids::run_of_record(&entry, init) != run && !broken!(ConditionNamesRoot) {
            return Err(Stop::RunLost);
        }

        self.init = InitState::Known(first.seq);
        Ok(())
    }
}
