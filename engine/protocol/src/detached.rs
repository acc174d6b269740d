//! *Detached* roots, which a function starts. A *child* is a detached root whose end its parent can wait for.
//! That end is a promise, so the rules of [waits](crate::wait) and of [watched objects](crate::watch) hold.
//!
//! - H1. The step that starts a child also writes the child's [object](child), which says that it runs.
//! - H2. The child's Finish writes its end into that object, with a marker, on the condition that the object
//!   still exists. So the end is kept for as long as the parent sleeps.
//! - H3. A parent deletes the objects of its children by its own Finish or just before, however it ends. A
//!   replay still finds them, because it reads at earlier cursors. So no object is left, and none is written
//!   later.
//! - H4. A spawned root may have an idempotency key. It then begins like a client's request, by P1 and P2. If
//!   a call has the key, the step says so. Without that step, a replay after the key has expired would start
//!   a second call.
//! - H5. The seed and the names of such a root follow from the name that it would have without a key. So two
//!   calls with one key share nothing, and a restored cluster repeats the same call (N1).
//! - H6. A call keeps the way in which it was begun, whatever is deployed since. A detached root would get
//!   the id of the callee whose place it takes, and would do that one's work again.
//! - H7. The end of a child needs no marker if its parent is awake. The Finish then has the condition that
//!   the parent was not suspended since. A later Suspend finds the end, or is refused (Z3).

use halfmoon_wire::limits::narrow;
use halfmoon_wire::wait::{self, child};
use halfmoon_wire::{Condition, InstanceId, SeqNum, ValueId, tag};

use crate::call::Ended;
use crate::change::{self, Writes};
use crate::ops::Value as _;
use crate::payload::{Body, Entry, Init, Launch, Lineage, Seed, Stored};
use crate::root::{self, Request, Requested};
use crate::step_log::{Logged, parse, store};
use crate::{
    Attempt, Mode, Object, Ops, Order, ProtocolResult, Refused, Stop, fence, halfmoon_read, ids,
    watch,
};

impl<O: Ops> Attempt<O> {
    /// How an earlier attempt has launched the next call, if the log has it as a detached root (H6).
    pub async fn launch_of_next_call(&self) -> ProtocolResult<Option<Launch>, O> {
        // An Init or a checkpoint may stand before the step.
        for place in self.log.ahead().take(2) {
            if let Some(init) = parse(&self.known_step(place).await?)?.body.detached()
                && init.root == self.name_of_call(self.calls)
            {
                return Ok(Some(init.launch));
            }
        }
        Ok(None)
    }

    /// Whether the log shows that an earlier attempt has begun the next call as a callee (H6).
    pub async fn is_next_call_callee(&self) -> ProtocolResult<bool, O> {
        let callee = ids::callee(self.identity.run, self.identity.instance, self.calls);
        match self.ops.at_place(tag::step(callee), 0).await.map_err(Stop::Ops)? {
            Some(first) => Ok(parse(&first)?.instance == callee),
            None => Ok(self.has_call_before_checkpoint(self.calls)),
        }
    }

    /// Begins a detached call: a function runs as a root of its own. Returns the id of that root.
    ///
    /// The Init of the new root is in a step of this instance. So an engine finds the root among the
    /// unfinished ones, and starts it with [`crate::root::start`] and no request. Under [`Mode::Unlogged`]
    /// nothing is recorded, so the driver has to start the root with `request`.
    pub async fn call_detached(
        &mut self,
        request: Request<O::Value>,
    ) -> ProtocolResult<InstanceId, O> {
        self.note_line_chosen(request.queuing.as_deref());
        self.end_batch().await?;
        self.check_may_log()?;
        self.check_may_have_effects()?;
        if request.launch != Launch::Plain && self.identity.mode != Mode::Halfmoon {
            return Err(Refused::CannotWait.into());
        }
        self.before_step().await?;

        let (call, callee) = (self.calls, self.name_of_call(self.calls));
        self.calls += 1;
        if self.identity.mode == Mode::Unlogged {
            return Ok(callee);
        }

        if self.is_before_checkpoint()
            && let Some(step) = self.replay().await?
        {
            let Some(init) = step.body.detached() else {
                return self.nondeterministic(&step.body, "a spawn or a call");
            };
            return Ok(init.root);
        }

        let init = self.init_of_detached(callee, call, request).await?;
        let step = self.step(async |_, _| Ok(start_of(init.clone()))).await?;
        if step.body.detached().is_none_or(|init| init.root != callee) {
            return self.nondeterministic(&step.body, "a spawn or a call");
        }

        Ok(callee)
    }

    /// Spawns a root with the id that its idempotency key gives it, unless a call has that key (H4). `now_ns`
    /// is the time of the sequencer's clock.
    pub async fn spawn_with_key(
        &mut self,
        root: InstanceId,
        request: Request<O::Value>,
        now_ns: u64,
    ) -> ProtocolResult<(), O> {
        self.note_line_chosen(request.queuing.as_deref());
        self.end_batch().await?;
        self.check_may_log()?;
        self.check_may_have_effects()?;
        match (self.identity.mode, request.launch) {
            (Mode::Unlogged, _) => return Err(Refused::KeyUnlogged.into()),
            (Mode::Boki, Launch::Delayed(_)) => return Err(Refused::CannotWait.into()),
            (Mode::Halfmoon | Mode::Boki, _) => {}
        }
        // The new root reads at a position before its Init, and has to follow this instance's writes.
        fence::before_read(self, Order::Sequential).await?;
        self.before_step().await?;

        let call = self.calls;
        self.calls += 1;
        let step = loop {
            if let Some(step) = self.replay().await? {
                break step;
            }
            if self.is_before_checkpoint() {
                self.pass_checkpoint()?;
                continue;
            }
            // The key may be that of this tree's own root.
            match root == self.identity.root {
                true => self.ensure_init().await.map(drop)?,
                false => self.prepare_init_for_step().await?,
            }
            if self.peek().await?.is_some() {
                continue;
            }

            let (body, is_free) = self.start_with_key(root, call, &request, now_ns).await?;
            if body == (Body::KeyTaken { is_same: true }) && broken!(KeyTakenUnlogged) {
                return Ok(());
            }
            if let Logged::Step(step) = self.append_step(body, is_free.as_slice()).await? {
                break step;
            }
        };

        if let Body::KeyTaken { is_same } = step.body {
            return if is_same { Ok(()) } else { Err(Refused::KeyReused.into()) };
        }
        match step.body.detached() {
            Some(init) if init.root == root => Ok(()),
            Some(_) | None => self.nondeterministic(&step.body, "a spawn or a call"),
        }
    }

    /// The step of [`Self::spawn_with_key`], as the log is now, and its condition.
    async fn start_with_key(
        &self,
        root: InstanceId,
        call: u32,
        request: &Request<O::Value>,
        began_ns: u64,
    ) -> ProtocolResult<(Body, Option<Condition>), O> {
        let (function, fingerprint) = (request.function.clone(), request.input.fingerprint);
        if let Some(is_same) =
            root::is_taken(&self.ops, root, &Requested { function, fingerprint }).await?
        {
            return Ok((Body::KeyTaken { is_same }, None));
        }

        let (name, above) = match halfmoon_wire::broken!(KeyNamesCall) {
            true => (root, Seed::default()),
            false => (self.name_of_call(call), self.identity.seed.unwrap_or_default()),
        };
        let init = Init {
            cursor: Some(self.ops.applied().max(self.point.cursor)),
            seed: Some(Seed { began_ns, has_key: true, ..ids::detached_seed(above, name) }),
            provenance: request.provenance.clone(),
            lineage: Lineage { first_run: Some(ids::detached_run(name)), ..request.lineage },
            ..self.init_of_detached(root, call, request.clone()).await?
        };
        let is_free = Condition::Length { tag: tag::step(root), length: 0 };
        Ok((Body::Detached(init.into()), (!broken!(KeyUnchecked)).then_some(is_free)))
    }

    /// The Init of the root that this instance starts by its call with this number. A large input is durable
    /// when this returns.
    async fn init_of_detached(
        &self,
        callee: InstanceId,
        call: u32,
        request: Request<O::Value>,
    ) -> ProtocolResult<Init, O> {
        // Another run may give the same root another input. So the id of the stored input names this run.
        let run = ids::detached_run(ids::callee(self.identity.run, self.identity.instance, call));
        let input = self.keep_input(callee, run, &request.input).await?;
        Ok(Init {
            root: callee,
            cursor: None,
            function: request.function,
            version: request.version,
            input,
            fingerprint: request.input.fingerprint,
            mode: request.mode,
            read_only: request.read_only,
            keeps_result: true,
            trace: request.trace,
            seed: self.identity.seed.map(|above| ids::detached_seed(above, callee)),
            launch: request.launch,
            provenance: self.identity.seed.map(|_| request.provenance).unwrap_or_default(),
            lineage: request.lineage,
            queuing: request.queuing,
        })
    }

    /// The writes by which the Finish of a child tells its parent (H2). They are based on the log up to `at`.
    /// There are none if the parent has ended. They may add to the `conditions` of the Finish.
    pub(crate) async fn writes_for_parent(
        &self,
        parent: InstanceId,
        ended: &Ended<O::Value>,
        at: SeqNum,
        conditions: &mut Vec<Condition>,
    ) -> ProtocolResult<Writes, O> {
        let object = object_of(parent, self.identity.root);
        if halfmoon_read::read_at(self, &object, at).await?.is_none() && !broken!(OrphanWritesEnd) {
            return Ok(Writes::new());
        }

        let end = self.ops.inline(&child::encode_end(ended.status, &ended.result.to_vec()));
        let id = ValueId(self.ops.nonce());
        // The end has one byte more than the result.
        let stored = store(&self.ops, self.ops.inline_max_bytes() + 1, &object, id, &end).await?;
        if !is_known_awake(&self.ops, parent, at).await? && !broken!(ChildEndsWithoutMarker) {
            return Ok(watch::with_marker(object, Some(stored)));
        }

        if !broken!(AwakeParentUnchecked) {
            conditions.push(change::unchanged(&wait::image(parent), at)); // H7
        }
        Ok(vec![(object, Some(stored))])
    }
}

/// Whether the index shows that a root is not suspended at the position `at`.
async fn is_known_awake<O: Ops>(ops: &O, root: InstanceId, at: SeqNum) -> ProtocolResult<bool, O> {
    let last = ops.last(tag::step(root), at).await.map_err(Stop::Ops)?;
    let last = last.and_then(|last| Entry::decode(&last.payload).ok());
    Ok(last.is_some_and(|last| last.instance == root && !matches!(last.body, Body::Suspend { .. })))
}

/// The step that starts a detached root (H1).
fn start_of(init: Init) -> Body {
    let init = Box::new(init);
    let Launch::ChildOf(parent) = init.launch else { return Body::Detached(init) };
    let running = Some(Stored::Inline(child::RUNNING.to_vec()));
    Body::Start { writes: vec![(object_of(parent, init.root), running)], init }
}

fn object_of(parent: InstanceId, child: InstanceId) -> Object {
    child::object(parent, &child.0.to_be_bytes())
}

/// Whether a root has this child, and the child has not ended at the position `at`.
pub async fn is_running_child<O: Ops>(
    ops: &O,
    parent: InstanceId,
    child: InstanceId,
    at: SeqNum,
) -> ProtocolResult<bool, O> {
    let state = state_of_child(ops, &object_of(parent, child), at).await?;
    Ok(state.is_some_and(|value| value.len_bytes() == 0))
}

/// The value of a child's [object](child) at the position `at`.
pub async fn state_of_child<O: Ops>(
    ops: &O,
    object: &Object,
    at: SeqNum,
) -> ProtocolResult<Option<O::Value>, O> {
    Ok(halfmoon_read::last_written(ops, object, at).await?.and_then(|written| written.value))
}

/// Deletes the objects of children, by their keys in the wait table (H3). `horizon` is that of the parent, so
/// the log refuses this once a later call can have the parent's id. Nothing is deleted unless `condition`
/// holds.
pub async fn forget_children<O: Ops>(
    ops: &O,
    keys: &[Vec<u8>],
    horizon: SeqNum,
    condition: Option<Condition>,
) -> ProtocolResult<(), O> {
    for keys in keys.chunks(narrow::WRITES_MAX) {
        let writes = keys.iter().map(|key| (wait::object(key.clone()), None)).collect();
        change::append(ops, Body::Change { writes }, Vec::from_iter(condition), horizon).await?;
    }
    Ok(())
}
