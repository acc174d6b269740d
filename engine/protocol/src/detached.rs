//! *Detached* roots, which a function starts. A *child* is a detached root whose end its parent can wait for.
//! That end is a promise, so the rules of [waits](crate::wait) and of [watched objects](crate::watch) hold.
//!
//! - H1. The step that starts a child also writes the child's [object](child), which says that it runs.
//! - H2. The child's Finish writes its end into that object, with a mark, on the condition that the object
//!   still exists. So the end is kept for as long as the parent sleeps.
//! - H3. A parent deletes the objects of its children just before its own Finish, however it ends. A replay
//!   still finds them, because it reads at earlier cursors. So no object is left, and none is written later.

use halfmoon_wire::limits::TXN_WRITES_MAX;
use halfmoon_wire::wait::{self, child};
use halfmoon_wire::{Condition, InstanceId, SeqNum, ValueId};

use crate::call::Ended;
use crate::change::{self, Writes};
use crate::ops::Value as _;
use crate::payload::{Body, Init, Launch, Lineage, Stored};
use crate::root::Request;
use crate::step_log::store;
use crate::{
    Attempt, INLINE_MAX_BYTES, Mode, Object, Ops, ProtocolResult, Refused, halfmoon_read, ids,
    watch,
};

impl<O: Ops> Attempt<O> {
    /// Begins a detached call: a function runs as a root of its own. Returns the id of that root.
    ///
    /// The Init of the new root is in a step of this instance. So an engine finds the root among the
    /// unfinished ones, and starts it with [`crate::root::start`] and no request. Under [`Mode::Unlogged`]
    /// nothing is recorded, so the driver has to start the root with `request`.
    pub async fn call_detached(
        &mut self,
        request: Request<O::Value>,
    ) -> ProtocolResult<InstanceId, O> {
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
                return self.nondeterministic(&step.body, "the start of a detached root");
            };
            return Ok(init.root);
        }

        // Another run may give the same root another input. So the id of the stored input names this run.
        let run = ids::detached_run(ids::callee(self.identity.run, self.identity.instance, call));
        let input = self.keep_input(callee, run, &request.input).await?;
        let init = Init {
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
            lineage: if self.ops.has_lineages() { request.lineage } else { Lineage::default() },
        };

        let step = self.step(async |_, _| Ok(start_of(init.clone()))).await?;
        if step.body.detached().is_none_or(|init| init.root != callee) {
            return self.nondeterministic(&step.body, "the start of a detached root");
        }

        Ok(callee)
    }

    /// The writes by which the Finish of a child tells its parent (H2). They are based on the log up to `at`.
    /// There are none if the parent has ended.
    pub(crate) async fn writes_for_parent(
        &self,
        parent: InstanceId,
        ended: &Ended<O::Value>,
        at: SeqNum,
    ) -> ProtocolResult<Writes, O> {
        let object = object_of(parent, self.identity.root);
        if halfmoon_read::read_at(self, &object, at).await?.is_none() && !broken!(OrphanWritesEnd) {
            return Ok(Writes::new());
        }

        let end = self.ops.inline(&child::encode_end(ended.status, &ended.result.to_vec()));
        let id = ValueId(self.ops.nonce());
        let stored = store(&self.ops, INLINE_MAX_BYTES, &object, id, &end).await?;
        let mut writes = watch::with_mark(object, Some(stored));
        if broken!(ChildEndsWithoutMark) {
            writes.pop();
        }
        Ok(writes)
    }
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
    let written = halfmoon_read::last_written(ops, &object_of(parent, child), at).await?;
    Ok(written.and_then(|written| written.value).is_some_and(|value| value.len_bytes() == 0))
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
    for keys in keys.chunks(TXN_WRITES_MAX) {
        let writes = keys.iter().map(|key| (wait::object(key.clone()), None)).collect();
        change::append(ops, Body::Change { writes }, Vec::from_iter(condition), horizon).await?;
    }
    Ok(())
}
