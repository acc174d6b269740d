//! Stops a function before it adds data that the disks have [no room](crate::base::growth) for.

use halfmoon_host::operation::Operation;
use halfmoon_protocol::ops::Value as _;

use super::Session;
use crate::base::growth::Growth;
use crate::base::ops::{Halt, OpsError};

impl Session {
    pub(super) fn is_root_without_trace(&self) -> bool {
        self.is_root() && self.attempt.has_left_no_trace() && !self.tree.has_unlogged_effects()
    }

    /// Like [`Self::admit`], this comes before the journal notes that the operation may have an effect. So
    /// the root can be suspended. If it waited here, it would hold the log, and no deletion would be folded.
    pub(super) async fn check_growth(&mut self, operation: &Operation) -> Result<(), Halt> {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "what the others add ends with the call"
        )]
        let bytes = match operation {
            Operation::Write { value: Some(value), .. }
            | Operation::WriteAt { bytes: value, .. }
            | Operation::Spawn { input: value, .. }
            | Operation::SpawnAt { input: value, .. } => value.len_bytes(),
            _ => return Ok(()),
        };
        let is_new = self.is_root_without_trace();
        let growth = if is_new { Growth::New(bytes) } else { Growth::Begun(bytes) };
        let Err(why) = self.calls.base.check_room(growth) else { return Ok(()) };

        self.send_batch().await?;
        Err(Halt::Ops(if is_new { OpsError::NoRoomToBegin(why) } else { OpsError::NoRoom(why) }))
    }
}
