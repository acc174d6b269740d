//! Children: callees that are declared to wait, or are in a queue. Each runs as a root of its own, and
//! joining it is a wait.

use halfmoon_channel::Answer;
use halfmoon_channel::wait::child;

use super::unjoined::Handle;
use super::waits::Until;
use super::{Ops, unexpected};
use crate::{Result, Value};

/// The id of a child, as its key in [`child::TABLE`].
pub(crate) type Child = [u8; 16];

impl Ops {
    /// Waits for the end of a child, which runs `function`.
    pub(super) async fn join_child(&mut self, function: &str, child: Child) -> Result<Value> {
        self.unjoined.await_child(child);
        let end = self.wait_for_child(child).await?;
        self.unjoined.join(Handle::Child(child));
        match end.as_deref().and_then(child::parse_end) {
            Some(Ok(result)) => Ok(Value::copy_of(result).into_result()),
            Some(Err(error)) => Err(self.met.of_callee(function, error, true)),
            None => Err(unexpected("a child", &Answer::Absent)),
        }
    }

    /// Waits until the object of a child has its end, and returns that.
    pub(super) async fn wait_for_child(&mut self, child: Child) -> Result<Option<Value>> {
        let changed = self.wait_for_change(&[Until::child_ended(&child)], None).await?;
        Ok(changed.and_then(|(_, end)| end))
    }
}
