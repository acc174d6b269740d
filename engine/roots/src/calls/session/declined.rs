//! The end of a webhook that declines its request (K1 and K3 in [`webhooks`](crate::calls::webhooks)).

use halfmoon_channel::webhook;
use halfmoon_host::operation::Operation;
use halfmoon_host::value::Value;
use halfmoon_protocol::Mode;
use halfmoon_protocol::call::Status;
use halfmoon_wire::broken;

use super::{AttemptLost, Session};
use crate::base::client_end;

impl Session {
    /// Breaks the attempt off if the webhook's result must not be logged. Frees the root's key if the result
    /// must not be kept.
    pub(super) async fn check_declined(
        &mut self,
        result: &Result<Value, Value>,
    ) -> Result<(), AttemptLost> {
        if !self.is_root() {
            return Ok(());
        }

        let (end, value, status) = match result {
            Ok(value) => (Status::Returned, value, webhook::status(&value.bytes())),
            Err(error) => (Status::Failed, error, None),
        };
        let is_declined =
            !self.has_operated && self.is_refused(status)? || self.is_put_off(status).await?;
        if is_declined { Err(AttemptLost::Declined(client_end(end, value))) } else { Ok(()) }
    }

    /// Whether a function that has made no operation declines with this status (K1).
    fn is_refused(&self, status: Option<u16>) -> Result<bool, AttemptLost> {
        if status.is_none_or(|status| status >= 400) && self.attempt.has_left_no_trace() {
            return Ok(true);
        }

        // An earlier attempt has begun the work. To end the call now would leave that half done.
        if matches!(status, Some(401 | 403)) && self.attempt.identity().mode == Mode::Halfmoon {
            let why =
                "the webhook refuses a request that it has begun to work on; has a secret changed?";
            return Err(AttemptLost::Failed(why.to_owned()));
        }
        Ok(false)
    }

    /// Whether the function declines by asking for another delivery (K3). If the log has something of its
    /// root, it cannot. Its Finish then frees the key.
    async fn is_put_off(&mut self, status: Option<u16>) -> Result<bool, AttemptLost> {
        let tree = &self.tree;
        let has_effects =
            tree.may_have_changed.get() || tree.has_children.get() || !self.callees.is_empty();
        if !status.is_some_and(asks_again) || has_effects && !broken!(KeyFreedAfterEffect) {
            return Ok(false);
        }

        if !self.attempt.has_left_no_trace() {
            self.attempt.free_key();
            return Ok(false);
        }
        // An earlier delivery may have been handled. Its answer counts, whatever the function has read now.
        self.attempt.stop_if_root_has_ended().await.map_err(AttemptLost::Stop)?;
        Ok(true)
    }
}

/// Whether senders take this status as a request to deliver the event again.
const fn asks_again(status: u16) -> bool {
    matches!(status, 429 | 500..)
}

/// Whether an operation changes a table or the outside world, or starts or cancels a root. A call does
/// that only by the operations of its callee.
pub(super) const fn changes_something(operation: &Operation) -> bool {
    match operation {
        Operation::Write { .. }
        | Operation::WriteAt { .. }
        | Operation::Spawn { .. }
        | Operation::SpawnAt { .. }
        | Operation::CancelChild { .. }
        | Operation::SideEffectBegin
        | Operation::NamedEffectBegin { .. }
        | Operation::NotUndone { .. }
        | Operation::NextRound { .. }
        | Operation::SideEffectDone { .. } => true,
        Operation::Read { .. }
        | Operation::ReadMany { .. }
        | Operation::Scan { .. }
        | Operation::TxnBegin
        | Operation::TxnCommit
        | Operation::TxnAbort
        | Operation::Call { .. }
        | Operation::CallBegin { .. }
        | Operation::Join { .. }
        | Operation::Wait { .. }
        | Operation::Fence
        | Operation::LimitNext(_)
        | Operation::KeyNextSpawn { .. }
        | Operation::FailNextWait { .. }
        | Operation::Ending { .. }
        | Operation::AboutNext { .. }
        | Operation::IsReplaced
        | Operation::Failing(_)
        | Operation::IsInTransaction
        | Operation::Shield
        | Operation::NoteUndo
        | Operation::LastSqlStep { .. }
        | Operation::NoteSqlStep { .. }
        | Operation::Now
        | Operation::Random
        | Operation::Secret { .. } => false,
    }
}
