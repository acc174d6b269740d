//! Suspended roots. A *Suspend* ends the run of a root, and writes the root into the
//! [wait table](halfmoon_wire::wait). A *Wake* deletes it there, and begins a new run. In between, no engine
//! has the root, and it does not hold the log.
//!
//! The new run begins with the *journals* of the root and its callees, which have every answer that the
//! functions have got. The driver keeps them, and answers from them. They are only bytes here.
//!
//! - Y1. A Suspend takes the place of the root's next step. It is refused if a request to cancel the root, or
//!   a choice of its version, has come since the attempt looked.
//! - Y2. The journals have all that any attempt has done. That holds by itself where every attempt has to
//!   make a step next, as at a wait or in a pinned tree (A3). Anywhere else, it holds only if one engine has
//!   seen all attempts of the run. So an engine that attempts another one's run says so first, and the
//!   Suspend is then refused.
//! - Y3. Any engine may wake a root, on the condition that the image was not written since the engine read
//!   it. The Wake is a checkpoint whose horizon is the position of that read. It decides nothing, so a
//!   needless one is harmless.
//! - Y4. A Wake takes whatever place it gets among the root's steps, because a trimmed tag begins at 0 again.
//! - Y5. A woken root counts as begun at its Wake, so it keeps no table from being switched. It still sees
//!   functions and tables as they were declared when it first began.
//! - Y6. A request to cancel a root is appended only while the root is not suspended. Otherwise, it would be
//!   trimmed unseen. A suspended root gets the request with its Wake.
//! - Y7. The first run of a delayed start does nothing but suspend the root. So the function begins after a
//!   Wake, which the sequencer refuses before its time.

use halfmoon_wire::wait::{self, Cancellation, Carried, Failures, Image, Rest};
use halfmoon_wire::{Condition, InstanceId, NodeId, RunId, SeqNum, tag};

use crate::batch::Batch;
use crate::change::Writes;
use crate::checkpoint::history_of_wake;
use crate::ops::{Append, AppendOutcome, Value as _, Written};
use crate::payload::{Body, Entry, Init, Launch, Stored, Woken};
pub use crate::pieces::read_journals;
use crate::queue::{self, Paced};
use crate::step_log::{Logged, store, tags_of};
use crate::{
    Attempt, Fault, INPUT_INLINE_MAX_BYTES, Object, Ops, ProtocolResult, Stop, halfmoon_read, ids,
    lineage, root,
};

/// What the driver adds to the image of a root.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Suspension {
    /// The driver's engine.
    pub engine: NodeId,
    /// The positions of the deployments whose binaries the root may run, unless a version is chosen.
    pub needs: Vec<SeqNum>,
    /// The encoded journals. `None`: those with which the root was woken.
    pub journals: Option<Vec<u8>>,
    /// Longer journals are kept in pieces of this many bytes.
    pub piece_bytes: usize,
    /// What the root has done, for people.
    pub trail: Vec<u8>,
    /// The attempts that have failed.
    pub failures: Failures,
}

/// How far the journals of a failed root reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reached {
    /// The run that they are of.
    pub run: RunId,
    /// The place of the root's next step.
    pub place: u64,
    /// Whether every attempt has to make that step before it does anything else (Y2).
    pub is_before_step: bool,
}

/// A root that was found suspended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Asleep {
    /// The root's image.
    pub image: Image,
    /// The position of the Suspend.
    pub since: SeqNum,
    /// The position at which the image was read.
    pub(crate) seen_at: SeqNum,
}

/// Why a root is woken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The root's time has come.
    Due,
    /// An object that the root watches was written.
    Changed,
    /// The root is to be cancelled at its wait.
    Asked,
    /// The root is cancelled, without running its function.
    Cancelled,
    /// The root is admitted to its line (L2 in [`crate::queue`]).
    Admission(Option<Paced>),
    /// A person has resumed the root, which forgets its failures.
    Resumed {
        /// Whether the root runs the version that is deployed now, or the one that it began with. `None`:
        /// that stays as it is.
        current: Option<bool>,
        /// Whether the current version may give other inputs to the calls that it replays.
        accepts_inputs: bool,
    },
}

/// The outcome of [`wake`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Woke {
    /// The root belongs to this engine now.
    Yes,
    /// The sequencer's clock has not reached the root's time, or a release has changed its queue.
    Early,
    /// Another engine has woken the root first.
    Lost,
}

impl<O: Ops> Attempt<O> {
    /// How far this attempt of a root has come. `None`: it has yet to reach the last checkpoint, or the
    /// end of a batch.
    #[must_use]
    pub fn reached(&self, is_before_step: bool) -> Option<Reached> {
        // The Init has place 0, even if this attempt has not seen it there.
        let (run, place) = (self.identity.run, self.log.next.max(1));
        let is_before_step = is_before_step && self.outstanding.is_empty();
        let is_behind = self.is_before_checkpoint() || matches!(self.batch, Batch::Replayed { .. });
        (!is_behind).then_some(Reached { run, place, is_before_step })
    }

    /// Says that this engine attempts a run which belongs to another one (Y2).
    pub async fn announce_rival(&self) -> ProtocolResult<(), O> {
        let Some(init) = self.known_init() else {
            return Ok(());
        };
        let image = wait::image(self.identity.root).tag();
        let tags = vec![tag::rivals(self.identity.run)];
        let conditions = vec![Condition::NothingAfter { tag: image, after: init }];
        let append = Append::of(&self.entry(Body::Rival), tags, conditions, self.identity.horizon);

        match self.ops.append(append).await.map_err(Stop::Ops)? {
            AppendOutcome::Appended(_) => Ok(()),
            AppendOutcome::Conflict { .. } => Err(Stop::RunLost),
            AppendOutcome::Gap { .. } | AppendOutcome::RootGone => Err(Stop::RootGone),
        }
    }

    /// Suspends a root whose function does not run ([`Stop::Asleep`]). Call this on a new attempt. It returns
    /// if the root stays awake, because some attempt may have gone further than `reached`. A root that is set
    /// aside never runs again, so it needs no journals, and no `reached`.
    pub async fn suspend_idle(
        mut self,
        rest: Rest,
        suspension: Suspension,
        reached: Option<Reached>,
    ) -> ProtocolResult<(), O> {
        assert_rule!(reached.is_some() || rest == Rest::SetAside, "Y2: the journals are whole");
        self.go_on_after_checkpoint();
        while let Some(step) = self.replay().await? {
            if let Body::Waited(outcome) = step.body {
                self.note_outcome(outcome);
            }
        }

        let here = (self.identity.run, self.log.next);
        let is_behind = reached.is_some_and(|reached| (reached.run, reached.place) != here);
        if is_behind && !halfmoon_wire::broken!(MovesBehindLog) || self.known_init().is_none() {
            return Ok(());
        }

        let is_alone = Condition::Length { tag: tag::rivals(self.identity.run), length: 0 };
        let must_be_alone = reached.is_some_and(|reached| !reached.is_before_step);
        let conditions = must_be_alone.then_some(is_alone).into_iter().collect();

        let at = self.ops.applied();
        self.read_inbox().await?;
        self.suspend(rest, suspension, at, conditions).await
    }

    /// Suspends a root whose start is delayed until `at_ns` (Y7). Returns if that has met a conflict.
    pub async fn delay(mut self, at_ns: u64, suspension: Suspension) -> ProtocolResult<(), O> {
        self.ensure_init().await?;
        let reached = self.reached(true);
        self.suspend_idle(Rest::Delayed { at_ns }, suspension, reached).await
    }

    /// Appends a Suspend with these further conditions. The attempt has read its inbox up to `at`. Returns
    /// only if the Suspend has met a conflict.
    pub(crate) async fn suspend(
        &mut self,
        rest: Rest,
        mut suspension: Suspension,
        at: SeqNum,
        mut conditions: Vec<Condition>,
    ) -> ProtocolResult<(), O> {
        let (journals, piece_bytes) = (suspension.journals.take(), suspension.piece_bytes);
        let mut image = self.image(rest, suspension, at).await?;
        let mut writes = match journals {
            Some(journals) => {
                self.carry_journals(journals, piece_bytes, &mut image.carried).await?
            }
            None => Vec::new(),
        };
        if broken!(PiecesWrittenFirst) && !writes.is_empty() {
            let body = Body::Change { writes: std::mem::take(&mut writes) };
            crate::change::append(&self.ops, body, Vec::new(), self.identity.horizon).await?;
        }
        let (root, run) = (self.identity.root, self.identity.run);

        let (object, value) = (wait::image(root), self.ops.inline(&image.encode()));
        let id = ids::unique_value_id(run, root, self.log.next, self.ops.nonce());
        let stored = store(&self.ops, INPUT_INLINE_MAX_BYTES, &object, id, &value).await?;
        writes.insert(0, (object, Some(stored)));
        let empty = || Some(Stored::Inline(Vec::new()));
        writes.extend(image.other_objects().into_iter().map(|object| (object, empty())));
        writes.extend(queue::writes_of_suspend(&image, at));

        conditions.push(Condition::NothingAfter { tag: tag::resume(root), after: at });
        if !broken!(SuspendIgnoresInbox) {
            conditions.push(Condition::NothingAfter { tag: tag::inbox(root), after: at });
        }
        match self.append_step(Body::Suspend { writes }, &conditions).await? {
            Logged::Step(_) => Err(Stop::Asleep),
            Logged::PlaceTaken | Logged::ConditionFailed(_) => Ok(()),
        }
    }

    /// The image of this root at the position `at`, with the journals that it was woken with.
    async fn image(
        &self,
        rest: Rest,
        suspension: Suspension,
        at: SeqNum,
    ) -> ProtocolResult<Image, O> {
        let Suspension { engine, mut needs, trail, failures, .. } = suspension;
        let horizon = self.identity.horizon;
        let now_ns = self.ops.timestamp(horizon, at).await.map_err(Stop::Ops)?;
        let chosen_version = root::chosen_version(self).await?;
        needs.extend(chosen_version);

        let mut init = self.init_with(horizon, Stored::Inline(self.input.value.to_vec()));
        if rest.takes_new_version(&init) {
            needs.clear();
        }
        if let (Rest::Delayed { .. }, Launch::Delayed(_)) = (&rest, init.launch) {
            init.launch = Launch::Plain;
        }

        Ok(Image {
            init,
            run: self.identity.run,
            engine,
            declared_at: self.first_began(),
            chosen_version,
            needs,
            now_ns: now_ns.max(self.earliest_now_ns),
            rest,
            carried: Carried { failures, trail, ..self.carried.clone() },
        })
    }
}

/// Reads the image of a root at the position `at`. `None`: the root is not suspended there. The caller holds
/// the log from `at` on, until it has made use of the answer.
pub async fn find<O: Ops>(
    ops: &O,
    root: InstanceId,
    at: SeqNum,
) -> ProtocolResult<Option<Asleep>, O> {
    read_image(ops, &wait::image(root), at).await
}

/// Reads the image that is the value of an object at the position `at`.
pub(crate) async fn read_image<O: Ops>(
    ops: &O,
    object: &Object,
    at: SeqNum,
) -> ProtocolResult<Option<Asleep>, O> {
    let written = halfmoon_read::last_written(ops, object, at).await?;
    let Some(Written { seq, value: Some(value) }) = written else { return Ok(None) };
    let image = Image::decode(&value.to_vec()).map_err(|source| Fault::Corrupt { seq, source })?;
    Ok(Some(Asleep { image, since: seq, seen_at: at }))
}

/// Wakes a root (Y3).
pub async fn wake<O: Ops>(ops: &O, asleep: Asleep, reason: Reason) -> ProtocolResult<Woke, O> {
    let others = asleep.image.other_objects();
    wake_deleting(ops, asleep, others, reason).await
}

/// Wakes a root that has these objects in the wait table, besides its image.
pub(crate) async fn wake_deleting<O: Ops>(
    ops: &O,
    asleep: Asleep,
    others: Vec<Object>,
    reason: Reason,
) -> ProtocolResult<Woke, O> {
    let Asleep { mut image, seen_at, .. } = asleep;
    let object = wait::image(image.init.root);

    let mut conditions = vec![Condition::NothingAfter { tag: object.tag(), after: seen_at }];
    let deleted = std::iter::once(object.clone()).chain(others);
    let mut writes: Writes = deleted.map(|object| (object, None)).collect();
    let mut tags = Vec::from_iter(queue::tags_of_entry(&image.init));
    if !tags.is_empty() {
        conditions.push(queue::has_same_keys(seen_at));
    }
    match reason {
        Reason::Due => conditions.push(Condition::NotBefore { time_ns: image.due().at_ns }),
        Reason::Changed => {}
        Reason::Asked => {
            image.carried.cancellation = image.carried.cancellation.max(Cancellation::Asked);
        }
        Reason::Cancelled => tags.push(tag::cancel(image.init.root)),
        Reason::Admission(paced) => {
            if let Some(ticket) = image.init.queuing.as_mut().and_then(|it| it.ticket.as_mut()) {
                ticket.is_admitted = true;
            }
            if !broken!(AdmissionIgnoresRelease) {
                conditions.push(Condition::NothingAfter { tag: tag::registry(), after: seen_at });
            }
            conditions.extend(paced.into_iter().flat_map(|paced| paced.conditions(seen_at)));
            writes.extend(paced.into_iter().flat_map(Paced::writes));
        }
        Reason::Resumed { current, accepts_inputs } => {
            if accepts_inputs {
                image.init.lineage.terms.inputs_accepted_at = seen_at;
            }
            let Failures { attempts, undo_ns, .. } = image.carried.failures;
            image.carried.failures = Failures { attempts, undo_ns, ..Failures::default() };
            if let Some(current) = current {
                image.chosen_version = current.then_some(seen_at);
            }
        }
    }
    if broken!(WakeUnconditional) {
        conditions[0] = Condition::NothingAfter { tag: object.tag(), after: SeqNum::MAX };
    }

    let entry = wake_record(ops, image, writes, seen_at).await?;
    tags.extend([tag::step(entry.instance), tag::init(entry.run), tag::intent()]);
    tags.extend(tags_of(entry.body.listed_writes()));

    let append = Append::of(&entry, tags, conditions, seen_at);
    match ops.append(append).await.map_err(Stop::Ops)? {
        AppendOutcome::Appended(_) => Ok(Woke::Yes),
        AppendOutcome::Conflict { condition: 0, .. } => Ok(Woke::Lost),
        AppendOutcome::Conflict { .. } => Ok(Woke::Early),
        AppendOutcome::Gap { .. } | AppendOutcome::RootGone => Err(Stop::RootGone),
    }
}

/// The Wake that begins a run at `horizon`. The values that it names are durable when this returns.
async fn wake_record<O: Ops>(
    ops: &O,
    image: Image,
    writes: Writes,
    horizon: SeqNum,
) -> ProtocolResult<Entry, O> {
    let root = image.init.root;
    let (run, own) = (ids::run_after(image.run, horizon), Object::of_instance(root));

    let lineage = lineage::after_run(image.init.lineage, image.run);
    let mut init = Init { cursor: Some(horizon), lineage, ..image.init };
    if let Stored::Inline(input) = &init.input {
        let (id, input) = (ids::input_value_id(run), ops.inline(input));
        init.input = store(ops, INPUT_INLINE_MAX_BYTES, &own, id, &input).await?;
    }

    let history = ops.inline(&history_of_wake(image.carried, image.now_ns));
    let id = ids::unique_value_id(run, root, 0, ops.nonce());
    let body = Body::Checkpoint {
        began: horizon,
        resume_seq: image.chosen_version,
        history: store(ops, INPUT_INLINE_MAX_BYTES, &own, id, &history).await?,
        woken: Some(Woken { declared_at: image.declared_at, writes }),
    };
    Ok(Entry { instance: root, run, init: Some(init), argument_hash: None, body })
}
