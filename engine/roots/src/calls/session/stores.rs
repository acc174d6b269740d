//! What a session checks before its function uses an [external table](crate::stores), or a renewed one.

use halfmoon_host::operation::Operation;

use super::Session;
use crate::base::ops::{Halt, OpsError};
use crate::base::stores::External;

impl Session {
    /// Whether [`Self::admit`] may have anything to check.
    pub(super) fn has_guarded_tables(&self) -> bool {
        let registry = self.calls.base.registry.borrow();
        registry.has_claims() || registry.has_renewals()
    }

    /// Stops the attempt if an operation is on an external table that it cannot use now. This comes before
    /// the journal notes that the operation may have an effect. So the root can be suspended.
    pub(super) async fn admit(&mut self, operation: &Operation) -> Result<(), Halt> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other operation uses such a table")]
        let (table, is_write) = match operation {
            Operation::Read { table, .. }
            | Operation::ReadMany { table, .. }
            | Operation::Scan { table, .. } => (table, false),
            Operation::Write { table, .. } | Operation::WriteAt { table, .. } => (table, true),
            _ => return Ok(()),
        };
        let Some(table) = self.table(table) else { return Ok(()) };
        if self
            .calls
            .base
            .registry
            .borrow()
            .is_renewed_after(&table.name, self.plan.positions.declared_at)
        {
            self.send_batch().await?;
            return Err(Halt::Ops(OpsError::Renewed(table.name)));
        }
        let Some(external) = External::of(&self.calls.base, &table.name) else { return Ok(()) };

        let mut admitted = external.admit(self.plan.positions.caused_at);
        if is_write && !table.is_in_log() {
            admitted = admitted.and_then(|()| external.check_link());
        }

        // An attempt that fails with an open batch leaves a journal that is not whole.
        if admitted.is_err() || !is_write {
            self.send_batch().await?;
        }
        admitted.map_err(Halt::Ops)
    }
}
