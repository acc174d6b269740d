//! Children: callees that are declared to wait, or are in a queue. Each runs as a root of its own, and
//! joining it is a wait.

use halfmoon_channel::wait::child;
use halfmoon_channel::{Answer, Operation};

use super::waits::Until;
use super::{Ops, unexpected};
use crate::{Error, Result, Value};

/// The id of a child, as its key in [`child::TABLE`].
pub(crate) type Child = [u8; 16];

impl Ops {
    /// Notes that a call has started a child.
    pub(super) fn note_child(&mut self, id: u128) -> Child {
        self.children.push(id.to_be_bytes());
        id.to_be_bytes()
    }

    /// Waits for the end of a child, which runs `function`.
    pub(super) async fn join_child(&mut self, function: &str, child: Child) -> Result<Value> {
        let end = self.wait_for_child(child).await?;
        match end.as_deref().and_then(child::parse_end) {
            Some(Ok(result)) => Ok(Value::copy_of(result)),
            Some(Err(error)) => Err(self.met.of_callee(function, error, true)),
            None => Err(unexpected("a child", &Answer::Absent)),
        }
    }

    async fn wait_for_child(&mut self, child: Child) -> Result<Option<Value>> {
        let changed = self.wait_for_change(&[Until::child_ended(&child)], None).await?;
        self.children.retain(|other| *other != child);
        Ok(changed.and_then(|(_, end)| end))
    }

    /// Waits for the children that the function has not joined, now that it has `returned`. If it has failed,
    /// or is cancelled meanwhile, they are cancelled first. Returns how the function ends.
    pub(crate) async fn join_children(&mut self, returned: Result<Vec<u8>>) -> Result<Vec<u8>> {
        match &returned {
            Err(error) if error.is_of_attempt() => return returned,
            Err(_) => self.cancel_children().await?,
            Ok(_) => {}
        }

        let mut returned = returned;
        while let Some(child) = self.children.last().copied() {
            match self.wait_for_child(child).await {
                Ok(_) => {}
                Err(Error::Cancelled) => {
                    self.cancel_children().await?;
                    returned = returned.and(Err(Error::Cancelled));
                }
                Err(error) if error.is_of_attempt() => return Err(error),
                // The function cannot wait any more, so its children run on.
                Err(error) => return returned.and(Err(error)),
            }
        }
        returned
    }

    async fn cancel_children(&mut self) -> Result<()> {
        for child in self.children.clone() {
            let id = self
                .link
                .send(&Operation::CancelChild { child: u128::from_be_bytes(child) })
                .await?;
            self.wait_until_done(id).await?;
        }
        Ok(())
    }
}
