//! Roots that have ended with an error while nobody waited for them. The Finish of such a root writes its
//! image into the [wait table](wait). So the root is listed, and can be started again, until a person deals
//! with it.

use halfmoon_wire::wait::{self, Carried, Failures, Image, Rest};
use halfmoon_wire::{InstanceId, NodeId, SeqNum, ValueId};

use crate::change::{self, Writes};
use crate::ops::Value as _;
use crate::payload::{Body, Stored};
use crate::step_log::store;
use crate::suspend::{Asleep, read_image};
use crate::{Attempt, INPUT_INLINE_MAX_BYTES, Ops, ProtocolResult};

/// What a list says of a root that has failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The engine on which the root has ended.
    pub engine: NodeId,
    /// The number of its attempts.
    pub attempts: u32,
    /// The beginning of its error.
    pub error: String,
}

impl<O: Ops> Attempt<O> {
    /// The writes by which the Finish of this root lists it as failed. They are based on the log up to `at`.
    pub(crate) async fn writes_of_failure(
        &self,
        failure: &Failure,
        at: SeqNum,
    ) -> ProtocolResult<Writes, O> {
        let (root, horizon) = (self.identity.root, self.identity.horizon);
        let Failure { engine, attempts, error } = failure.clone();
        let failures = Failures { attempts, error, ..Failures::default() };
        let image = Image {
            init: self.init_with(horizon, Stored::Inline(self.input.value.to_vec())),
            run: self.identity.run,
            engine,
            declared_at: self.first_began(),
            chosen_version: None,
            needs: Vec::new(),
            now_ns: self.ops.timestamp(horizon, at).await.map_err(crate::Stop::Ops)?,
            rest: Rest::Failed,
            carried: Carried { failures, ..Carried::default() },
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
