//! Asks the state store for kept results: what is kept of a root with an idempotency key after its records
//! are trimmed.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use halfmoon_host::stages::Stage;

use super::OpsError;
use crate::base::Base;
use crate::base::tree::Tree;

/// What is kept of a root, encoded; `None` if nothing is kept.
type Kept = Result<Option<Vec<u8>>, OpsError>;

/// A future of what is kept of a root. Creating it already sends the question to the state store, even if
/// nothing polls it afterwards.
pub(crate) enum KeptResult {
    /// The answer was there at once.
    Known(Kept),
    Asked(Pin<Box<dyn Future<Output = Kept>>>),
}

impl KeptResult {
    pub(super) fn new(
        base: &Base,
        tree: &Rc<Tree>,
        question: impl Future<Output = Kept> + 'static,
    ) -> Self {
        let mut question = Box::pin(question);
        // The first poll sends the question.
        match question.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Self::Known(answer),
            Poll::Pending => {
                let (tree, executor) = (Rc::clone(tree), base.executor.clone());
                // The question counts as an operation under way only once a task waits for the answer.
                Self::Asked(Box::pin(async move {
                    let _under_way = tree.begin_operation(executor.now_ns());
                    let _lap = tree.stopwatch.lap(&executor, Stage::Read);
                    question.await
                }))
            }
        }
    }

    /// What is kept according to this answer, or else according to another one. Both have to arrive.
    pub(super) fn or(self, other: Self) -> Self {
        match self {
            Self::Known(Ok(None)) => other,
            Self::Known(_) | Self::Asked(_) => {
                Self::Asked(Box::pin(async move { Ok(self.await?.or(other.await?)) }))
            }
        }
    }
}

impl Future for KeptResult {
    type Output = Kept;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Kept> {
        match &mut *self {
            Self::Known(answer) => Poll::Ready(std::mem::replace(answer, Err(OpsError::Invalid))),
            Self::Asked(question) => question.as_mut().poll(context),
        }
    }
}
