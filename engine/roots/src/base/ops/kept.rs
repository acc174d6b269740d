//! Asks the state store for kept results: what is kept of a root with an idempotency key after its records
//! are trimmed.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use halfmoon_client::Executor;

use super::OpsError;
use crate::base::Base;
use crate::base::tree::{Tree, UnderWay};

/// What is kept of a root, encoded; `None` if nothing is kept.
type Kept = Result<Option<Vec<u8>>, OpsError>;

/// A future of what is kept of a root. Creating it already sends the question to the state store, even if
/// nothing polls it afterwards.
pub(crate) struct KeptResult {
    question: Pin<Box<dyn Future<Output = Kept>>>,
    /// The answer, if it was there at once.
    answer: Option<Kept>,
    tree: Rc<Tree>,
    executor: Executor,
    /// Counts the question as an operation under way. This is set only once a task waits for the answer.
    under_way: Option<UnderWay>,
}

impl KeptResult {
    pub(super) fn new(
        base: &Base,
        tree: &Rc<Tree>,
        question: impl Future<Output = Kept> + 'static,
    ) -> Self {
        let mut question = Box::pin(question);
        // The first poll sends the question.
        let answer = match question.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        };

        let (tree, executor) = (Rc::clone(tree), base.executor.clone());
        Self { question, answer, tree, executor, under_way: None }
    }
}

impl Future for KeptResult {
    type Output = Kept;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Kept> {
        let this = &mut *self;
        if let Some(answer) = this.answer.take() {
            return Poll::Ready(answer);
        }

        let (tree, now_ns) = (&this.tree, this.executor.now_ns());
        this.under_way.get_or_insert_with(|| tree.begin_operation(now_ns));
        this.question.as_mut().poll(context)
    }
}
