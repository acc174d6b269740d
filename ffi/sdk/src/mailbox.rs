//! Where the messages for an async function wait until it takes them.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use halfmoon_channel::{Incoming, Sender};

/// If the arena has no room for a value, the function tries again after this pause.
pub const ROOM_PAUSE: Duration = Duration::from_millis(1);

/// Who makes the pauses of a function.
#[derive(Clone, Copy)]
pub(crate) enum Timer {
    Tokio,
    /// An event loop of another language. It pauses if a function wakes itself.
    Foreign,
}

/// Where the messages for one invocation arrive.
pub(crate) struct Port {
    sender: Sender,
    mailbox: Arc<Mailbox>,
    timer: Timer,
}

/// The messages for one invocation.
#[derive(Default)]
pub(crate) struct Mailbox(Mutex<Contents>);

#[derive(Default)]
struct Contents {
    messages: VecDeque<Incoming>,
    /// Wakes the function when a message comes.
    message_waker: Option<Waker>,
    /// Whether the engine has given the invocation up.
    is_given_up: bool,
    /// Wakes the function when the engine gives the invocation up.
    give_up_waker: Option<Waker>,
}

impl Port {
    pub(crate) fn new(sender: Sender, timer: Timer) -> Self {
        Self { sender, mailbox: Arc::default(), timer }
    }

    pub(crate) const fn sender(&self) -> &Sender {
        &self.sender
    }

    pub(crate) fn mailbox(&self) -> Arc<Mailbox> {
        Arc::clone(&self.mailbox)
    }

    pub(crate) async fn receive(&mut self) -> Incoming {
        poll_fn(|context| {
            let mut contents = self.mailbox.lock();
            let message = contents.messages.pop_front();
            if message.is_none() {
                contents.message_waker = Some(context.waker().clone());
            }
            message.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits a moment for a message.
    pub(crate) async fn receive_soon(&mut self) -> Option<Incoming> {
        match self.timer {
            Timer::Tokio => tokio::time::sleep(ROOM_PAUSE).await,
            Timer::Foreign => wake_itself().await,
        }
        self.mailbox.lock().messages.pop_front()
    }
}

/// Is pending once.
async fn wake_itself() {
    let mut has_woken = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_woken, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Mailbox {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn put(&self, message: Incoming) {
        let mut contents = self.lock();
        let waker = if matches!(message, Incoming::GivenUp) {
            contents.is_given_up = true;
            contents.give_up_waker.take()
        } else {
            contents.messages.push_back(message);
            contents.message_waker.take()
        };

        drop(contents);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Whether the invocation is given up. If not, the function will be woken when that happens.
    pub(crate) fn poll_given_up(&self, context: &Context<'_>) -> bool {
        let mut contents = self.lock();
        if !contents.is_given_up {
            contents.give_up_waker = Some(context.waker().clone());
        }
        contents.is_given_up
    }
}
