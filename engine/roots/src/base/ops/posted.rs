//! Posted appends: those that an attempt has sent, and whose answers it awaits later, or never.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use halfmoon_client::{Appended, LogError, PendingAppend};
use halfmoon_protocol::ops::AppendOutcome;

use super::OpsError;
use crate::base::tree::{Tree, UnderWay};

/// An append that has no answer yet.
pub(crate) struct Pending {
    pub(crate) append: PendingAppend,
    /// A guard that counts the append among the operations that its tree waits for.
    pub(crate) _under_way: UnderWay,
}

/// A future of the answer to a posted append. If the future is dropped early, the append may still get into
/// the log. So the root's [`Tree`] then keeps the append.
pub(crate) struct Posted {
    answer: Pin<Box<dyn Future<Output = Result<AppendOutcome, OpsError>>>>,
    /// `None` once the append is answered.
    pending: Rc<RefCell<Option<Pending>>>,
    tree: Rc<Tree>,
}

impl Posted {
    /// Waits for an append that was sent. `translate` converts the log's answer for the protocols.
    pub(super) fn new<F>(
        tree: Rc<Tree>,
        pending: Pending,
        translate: impl FnOnce(Result<Appended, LogError>) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = Result<AppendOutcome, OpsError>>,
    {
        let pending = Rc::new(RefCell::new(Some(pending)));
        let awaited = Rc::clone(&pending);
        let answer = async move { translate(answer_to(&awaited).await).await };
        Self { answer: Box::pin(answer), pending, tree }
    }
}

impl Future for Posted {
    type Output = Result<AppendOutcome, OpsError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.answer.as_mut().poll(context)
    }
}

impl Drop for Posted {
    fn drop(&mut self) {
        if let Some(pending) = self.pending.borrow_mut().take() {
            self.tree.keep_append(pending);
        }
    }
}

/// Waits for the answer, and takes the append out of `pending`.
async fn answer_to(pending: &RefCell<Option<Pending>>) -> Result<Appended, LogError> {
    std::future::poll_fn(|context| {
        let mut pending = pending.borrow_mut();
        let Some(Pending { append, .. }) = pending.as_mut() else {
            return Poll::Ready(Err(LogError::Unknown));
        };
        let answer = Pin::new(append).poll(context);
        if answer.is_ready() {
            pending.take();
        }
        answer
    })
    .await
}
