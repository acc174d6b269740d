//! What a session does because its program has several versions.

use halfmoon_channel::{Cause, Outcome as Answer, is_unfit_input};
use halfmoon_host::WorkerLost;
use halfmoon_host::value::Value;
use halfmoon_protocol::Fault;
use halfmoon_protocol::payload::Launch;
use halfmoon_wire::broken;

use super::callees::cut_text;
use super::{Cancel, Session};
use crate::base::ops::Halt;

impl Session {
    /// Tells the function whether its version is replaced. That decides which bytes it writes, so all
    /// attempts get the same answer. A write that the journal has is not made again.
    pub(super) fn reply_if_replaced(&mut self, id: u64) -> Result<(), WorkerLost> {
        self.asking.excuse_next_value();
        let at = self.attempt.reads_at().max(self.plan.positions.declared_at);
        let is_replaced = self.calls.base.registry.borrow().is_replaced(&self.plan.function, at)
            && !self.has_entries_ahead();
        self.worker.shared().reply(id, &if is_replaced { Answer::Done } else { Answer::Absent })
    }

    /// Parks the root if the function has failed to parse an input that was meant for another version.
    pub(super) fn check_input_fits(&self, error: &Value) -> Result<(), Halt> {
        if self.has_operated || broken!(UnfitInputEnds) {
            return Ok(());
        }
        let error = error.bytes();
        if !is_unfit_input(&error) || !self.may_have_input_of_other_version() {
            return Ok(());
        }
        // Such a call has done nothing in this round, so there is nothing to undo.
        if self.plan.cancel == Cancel::Asked
            && !self.plan.is_version_chosen
            && !self.has_entries_ahead()
        {
            return Err(Halt::Cancelled);
        }
        let why = format!(
            "{}. Another version of {} has accepted the call. Roll back, or deploy a version that reads the \
             input, and resume the call",
            cut_text(&String::from_utf8_lossy(&error)),
            self.plan.function.name
        );
        Err(Fault::OtherCall(why.into()).into())
    }

    /// Whether a value or a name is refused in a call that cannot wait for a repair, because nothing of it is
    /// kept. Its client gets the refusal as the result. To send the request again would not help.
    pub(super) fn is_final_refusal(&self) -> bool {
        matches!(self.cause, Some(Cause::InexactJson | Cause::UnknownName))
            && self.callees.is_empty()
            && self.is_root_without_trace()
    }

    fn may_have_input_of_other_version(&self) -> bool {
        if !self.is_root() {
            let is_under_way = |slot| self.tree.journals.borrow().is_under_way(slot);
            return self.plan.is_version_chosen && self.plan.slot.is_none_or(is_under_way);
        }

        let identity = self.attempt.identity();
        let lineage = identity.lineage;
        let is_first_of_child = matches!(identity.launch, Launch::ChildOf(_)) && lineage.round == 0;
        let made_at = if is_first_of_child { lineage.declared_at } else { lineage.caused_at };
        let since = made_at.unwrap_or(self.attempt.first_began())..=self.plan.positions.declared_at;
        self.calls.base.registry.borrow().has_had_other_version(&self.plan.function, since)
    }
}
