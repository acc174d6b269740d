//! What storage nodes keep of a root whose records are trimmed: its Init and its result.
//!
//! A client may send a request again when the log has no record of the root any more. The root must not run a
//! second time then.
//!
//! - P1. If the index shows no steps of a root, the attempt first asks the storage nodes what they keep of
//!   it. The root gets an Init only if they keep nothing. Only a root with an idempotency key has to ask,
//!   because any other root has a new random id.
//! - P2. The attempt asks after it has loaded the root's steps. The storage node that answers has folded the
//!   log at least up to where the index began. So each record up to the initial cursor is either among the
//!   steps or in the answer. If there is a later record, the log refuses the Init: the place of the Init
//!   is taken, or the root's horizon is too old.

use halfmoon_wire::{FunctionName, InstanceId};

use crate::call::Ended;
use crate::payload::{End, Init, KeptRoot};
use crate::{Attempt, Fault, Object, Ops, ProtocolResult, Stop};

/// What an attempt knows about the trimmed records of its root. `Q` is the future of the storage nodes'
/// answer.
pub(crate) enum KeptRootState<Q> {
    /// Nothing is kept of the root.
    Nothing,
    /// The attempt has asked, and has no answer yet.
    Asked(Q),
    /// What is kept of the root.
    Known(Box<KeptRoot>),
}

impl<O: Ops> Attempt<O> {
    /// Waits until it is known whether anything is kept of this root. If so, the root has ended before, and
    /// the attempt stops with that result.
    pub async fn stop_if_root_has_ended(&mut self) -> ProtocolResult<(), O> {
        let root = self.identity.root;
        loop {
            match &mut self.kept_root {
                KeptRootState::Nothing => return Ok(()),
                KeptRootState::Asked(question) => {
                    let answer = question.await;
                    if answer.is_err() {
                        // The attempt may go on after an error, and still needs the answer. So it asks again.
                        self.kept_root = KeptRootState::Asked(self.ops.kept_root(root));
                    }
                    self.kept_root = match parse(root, answer.map_err(Stop::Ops)?)? {
                        Some(kept) => KeptRootState::Known(Box::new(kept)),
                        None => KeptRootState::Nothing,
                    };
                }
                KeptRootState::Known(kept) => {
                    if is_other_request(&kept.init, &self.identity.function, self.input.fingerprint)
                    {
                        return Err(Stop::KeyReused);
                    }
                    // If no end is kept, the Finish is in the log, but this engine has not applied it yet.
                    let ended = load_end(&self.ops, kept).await?.ok_or(Stop::RootGone)?;
                    return Err(Stop::Ended(Box::new(ended)));
                }
            }
        }
    }
}

/// Asks what is kept of a root whose Init is trimmed.
pub(crate) async fn find<O: Ops>(ops: &O, root: InstanceId) -> ProtocolResult<Option<KeptRoot>, O> {
    parse(root, ops.kept_root(root).await.map_err(Stop::Ops)?)
}

/// The end of a root, with its result. `None`: what is kept has no end yet.
pub(crate) async fn load_end<O: Ops>(
    ops: &O,
    kept: &KeptRoot,
) -> ProtocolResult<Option<Ended<O::Value>>, O> {
    let Some(End { status, result, point, .. }) = &kept.end else { return Ok(None) };
    let result = crate::step_log::load(ops, &Object::of_instance(kept.init.root), result).await?;
    Ok(Some(Ended { status: *status, result, point: *point }))
}

/// Whether a request differs in its function or its input from the Init with the same idempotency key.
pub(crate) fn is_other_request(init: &Init, function: &FunctionName, fingerprint: u128) -> bool {
    init.function != *function || init.fingerprint != fingerprint
}

/// Decodes the storage nodes' answer. `None`: nothing is kept of the root.
fn parse<V, E>(root: InstanceId, kept: Option<Vec<u8>>) -> Result<Option<KeptRoot>, Stop<V, E>> {
    let Some(bytes) = kept else { return Ok(None) };
    let kept = KeptRoot::decode(&bytes).map_err(|source| Fault::CorruptResult { root, source })?;
    Ok(Some(kept))
}
