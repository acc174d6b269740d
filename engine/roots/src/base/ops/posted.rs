//! Appends that an attempt has sent, and whose answers it awaits at once, later, or never.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use halfmoon_client::{Appended, LogError, PendingAppend};

use crate::base::tree::{Tree, UnderWay};

/// An append that has no answer yet.
pub(crate) struct Pending {
    pub(crate) append: PendingAppend,
    /// A guard that counts the append among the operations that its tree waits for.
    pub(crate) _under_way: UnderWay,
}

/// A future of the answer to an append. If the future is dropped early, the append may still get into the
/// log. So the root's [`Tree`] then keeps the append.
pub(super) struct Sent {
    /// `None` once the append is answered.
    pending: Option<Pending>,
    tree: Rc<Tree>,
}

impl Sent {
    pub(super) const fn new(tree: Rc<Tree>, pending: Pending) -> Self {
        Self { pending: Some(pending), tree }
    }
}

impl Future for Sent {
    type Output = Result<Appended, LogError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(Pending { append, .. }) = &mut self.pending else {
            return Poll::Ready(Err(LogError::Unknown));
        };
        let answer = ready!(Pin::new(append).poll(context));
        self.pending = None;
        Poll::Ready(answer)
    }
}

impl Drop for Sent {
    fn drop(&mut self) {
        if let Some(pending) = self.pending.take() {
            self.tree.keep_append(pending);
        }
    }
}
