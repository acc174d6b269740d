//! Ways in which the tasks of one thread wait for each other.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

pub use futures_util::future::Either;
use futures_util::future::select;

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
        *self.waker.borrow_mut() = Some(context.waker().clone());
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
pub async fn first_of<A, B>(
    a: impl Future<Output = A>,
    b: impl Future<Output = B>,
) -> Either<A, B> {
    match select(pin!(a), pin!(b)).await {
        Either::Left((a, _)) => Either::Left(a),
        Either::Right((b, _)) => Either::Right(b),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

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
