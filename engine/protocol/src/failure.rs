//! Roots that have ended with an error while nobody waited for them. The Finish of such a root writes its
//! image into the [wait table](wait). So the root is listed, and can be started again, until a person deals
//! with it. An undo call that has failed is listed in the same way, as a root of its own.

use halfmoon_wire::wait::{self, Carried, Failures, Image, Rest};
use halfmoon_wire::{InstanceId, NodeId, SeqNum, ValueId};

use crate::change::{self, Writes};
use crate::ops::Value as _;
use crate::payload::{Body, Init, Launch, Lineage, Stored};
use crate::root::Request;
use crate::step_log::store;
use crate::suspend::{Asleep, read_image};
use crate::{Attempt, INPUT_INLINE_MAX_BYTES, Mode, Ops, ProtocolResult, ids};

/// What a list says of a root that has failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The engine on which the root has ended.
    pub engine: NodeId,
    /// The number of its attempts.
    pub attempts: u32,
    /// The beginning of its error.
    pub error: String,
    /// Whether one of its side effects may have happened without a result.
    pub is_in_doubt: bool,
    /// What the root has done, for people.
    pub trail: Vec<u8>,
}

impl<O: Ops> Attempt<O> {
    /// The writes by which the Finish of this root lists it as failed. They are based on the log up to `at`.
    pub(crate) async fn writes_of_failure(
        &self,
        failure: &Failure,
        at: SeqNum,
    ) -> ProtocolResult<Writes, O> {
        let input = Stored::Inline(self.input.value.to_vec());
        self.writes_listing(self.init_with(self.identity.horizon, input), failure, at).await
    }

    /// Lists an undo call as failed, and then makes a fence. So it is listed before the next undo call
    /// begins, and a replay does not list it again once a person has dealt with it.
    pub async fn list_not_undone(
        &mut self,
        call: Request<O::Value>,
        failure: &Failure,
    ) -> ProtocolResult<(), O> {
        self.check_may_log()?;
        self.end_batch().await?;
        if self.identity.mode != Mode::Unlogged && !self.identity.read_only {
            self.ensure_init().await?;
            if self.peek().await?.is_none() && !self.is_before_checkpoint() {
                self.append_listing(call, failure).await?;
            }
        }
        self.fence().await
    }

    async fn append_listing(
        &self,
        call: Request<O::Value>,
        failure: &Failure,
    ) -> ProtocolResult<(), O> {
        let Request { function, version, input, provenance, .. } = call;
        let root = ids::not_undone(self.name_of_call(self.calls), &function, input.fingerprint);
        let (horizon, at) = (self.identity.horizon, self.ops.applied());
        let init = Init {
            root,
            function,
            version,
            fingerprint: input.fingerprint,
            seed: self.identity.seed.map(|above| ids::detached_seed(above, root)),
            launch: Launch::Plain,
            provenance,
            lineage: Lineage::default(),
            queuing: None,
            ..self.init_with(horizon, Stored::Inline(input.value.to_vec()))
        };
        let writes = self.writes_listing(init, failure, at).await?;
        // A rival may be faster. Then the call is listed, too.
        let conditions = vec![change::unchanged(&wait::failure(root), at)];
        change::append(&self.ops, Body::Change { writes }, conditions, horizon).await.map(drop)
    }

    /// The writes that list the root with this Init as failed.
    async fn writes_listing(
        &self,
        init: Init,
        failure: &Failure,
        at: SeqNum,
    ) -> ProtocolResult<Writes, O> {
        let (root, horizon) = (init.root, self.identity.horizon);
        let Failure { engine, attempts, error, trail, .. } = failure.clone();
        let failures = Failures { attempts, error, ..Failures::default() };
        let image = Image {
            init,
            run: self.identity.run,
            engine,
            declared_at: self.first_began(),
            chosen_version: None,
            needs: Vec::new(),
            now_ns: self.ops.timestamp(horizon, at).await.map_err(crate::Stop::Ops)?,
            rest: Rest::Failed,
            carried: Carried { failures, trail, ..Carried::default() },
        };

        let (object, value) = (wait::failure(root), self.ops.inline(&image.encode()));
        let id = ValueId(self.ops.nonce());
        let stored = store(&self.ops, INPUT_INLINE_MAX_BYTES, &object, id, &value).await?;
        let mut writes = vec![(object, Some(stored))];

        // Engines count the writes of these keys. An earlier call with the same id may have left its own.
        if find(&self.ops, root, at).await?.is_none() {
            writes.push((wait::object(image.due().key()), Some(Stored::Inline(Vec::new()))));
        }
        Ok(writes)
    }
}

/// Reads the image of a root that is listed as failed at the position `at`.
pub async fn find<O: Ops>(
    ops: &O,
    root: InstanceId,
    at: SeqNum,
) -> ProtocolResult<Option<Asleep>, O> {
    read_image(ops, &wait::failure(root), at).await
}

/// Takes a root off the list, unless that has changed since the position `at`.
pub async fn dismiss<O: Ops>(ops: &O, root: InstanceId, at: SeqNum) -> ProtocolResult<(), O> {
    let Some(Asleep { image, .. }) = find(ops, root, at).await? else { return Ok(()) };

    let object = wait::failure(root);
    let conditions = vec![change::unchanged(&object, at)];
    let writes = vec![(object, None), (wait::object(image.due().key()), None)];
    change::append(ops, Body::Change { writes }, conditions, at).await.map(drop)
}
