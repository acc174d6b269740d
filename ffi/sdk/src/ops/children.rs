//! Children: callees that are declared to wait, or are in a queue. Each runs as a root of its own, and
//! joining it is a wait.

use halfmoon_channel::wait::child;
use halfmoon_channel::{Answer, ErrorKind};

use super::unjoined::Handle;
use super::waits::Until;
use super::{Ops, unexpected};
use crate::{Error, Result, Value};

/// The id of a child, as its key in [`child::TABLE`].
pub(crate) type Child = [u8; 16];

impl Ops {
    /// Waits for the end of a child, which runs `function`.
    pub(super) async fn join_child(&mut self, function: &str, child: Child) -> Result<Value> {
        let end = self.end_of_child(child).await?;
        self.result_of_child(function, end.as_deref())
    }

    /// The same for a child to which the function's own cancel has gone on.
    pub(super) async fn join_cancelled_child(
        &mut self,
        function: &str,
        child: Child,
    ) -> Result<Value> {
        let end = self.end_of_child(child).await?;
        let result = self.result_of_child(function, end.as_deref());
        let is_cancelled =
            end.as_deref().and_then(ErrorKind::of_child).is_some_and(ErrorKind::is_cancelled);
        if is_cancelled { Err(Error::Cancelled) } else { result }
    }

    async fn end_of_child(&mut self, child: Child) -> Result<Option<Value>> {
        self.unjoined.await_child(child);
        let end = self.wait_for_child(child).await?;
        self.unjoined.join(Handle::Child(child));
        Ok(end)
    }

    fn result_of_child(&mut self, function: &str, end: Option<&[u8]>) -> Result<Value> {
        match end.and_then(child::parse_end) {
            Some(Ok(result)) => Ok(Value::copy_of(result).into_result(&mut self.link.flaws)),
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
