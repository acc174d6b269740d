//! Ways in which the tasks of one thread wait for each other.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

pub use futures_util::future::Either;
use pin_project_lite::pin_project;

/// A flag that one task waits for. The task *takes* the flag, which clears it.
#[derive(Default)]
pub struct Notify {
    set: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Notify {
    /// Sets the flag, and wakes the task that waits for it.
    pub fn notify(&self) {
        self.set.set(true);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Takes the flag, or has the task woken when it is set.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.set.take() {
            return Poll::Ready(());
        }
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            *waker = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Waits for the flag, and takes it.
    pub async fn notified(&self) {
        std::future::poll_fn(|context| self.poll(context)).await;
    }
}

/// Yields, so that all other tasks can run. A task that has much to compute calls this from time to time.
pub async fn give_way() {
    let mut has_given_way = false;
    std::future::poll_fn(|context| {
        if has_given_way {
            return Poll::Ready(());
        }
        has_given_way = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Waits until one of two futures is ready, and drops the other one. If both are ready, `a` wins.
pub fn first_of<A: Future, B: Future>(
    a: A,
    b: B,
) -> impl Future<Output = Either<A::Output, B::Output>> {
    FirstOf { a, b }
}

pin_project! {
    /// The future of [`first_of`]. An `async fn` would take twice the room of both futures, and copy them.
    struct FirstOf<A, B> {
        // Fields are dropped in this order. So `b` ends first, as a later argument of a function does.
        #[pin]
        b: B,
        #[pin]
        a: A,
    }
}

impl<A: Future, B: Future> Future for FirstOf<A, B> {
    type Output = Either<A::Output, B::Output>;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.a.poll(context) {
            Poll::Ready(a) => Poll::Ready(Either::Left(a)),
            Poll::Pending => this.b.poll(context).map(Either::Right),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_task_gives_way_once() {
        let mut gives = pin!(give_way());
        assert!(poll(gives.as_mut()).is_pending());
        assert!(poll(gives).is_ready());
    }

    #[test]
    fn a_flag_that_was_set_before_the_wait_is_not_lost() {
        let notify = Notify::default();
        notify.notify();
        assert!(poll(pin!(notify.notified())).is_ready());
        assert!(poll(pin!(notify.notified())).is_pending());
    }
}
