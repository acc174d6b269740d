//! Times a request at its connection. With cold caches, it takes longer to build a request and to parse its
//! answer than a fast engine takes for the call. So a benchmark builds the request early, and holds its bytes
//! back until it is due.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

tokio::task_local! {
    static OF_TASK: Stopwatch;
}

/// Holds the requests of one task back until it is started, and notes when their answers come.
#[derive(Clone, Debug)]
pub struct Stopwatch(Arc<Mutex<State>>);

#[derive(Debug)]
enum State {
    /// These connections wait for the start.
    Holding(Vec<Waker>),
    Running,
    Answered(Instant),
}

impl Stopwatch {
    /// A stopwatch that has not been started.
    #[must_use]
    pub fn holding() -> Self {
        Self(Arc::new(Mutex::new(State::Holding(Vec::new()))))
    }

    /// Lets the requests go.
    pub fn start(&self) {
        let before = std::mem::replace(&mut *lock(&self.0), State::Running);
        if let State::Holding(connections) = before {
            connections.into_iter().for_each(Waker::wake);
        }
    }

    /// Waits until the stopwatch of this task is started, if it has one. This is for the requests of other
    /// clients than ours.
    pub async fn until_started() {
        let timing = Timing::default();
        timing.begin_request();
        std::future::poll_fn(|context| timing.poll_start(context)).await;
    }

    /// Runs `work`, which sends requests from this task. Also returns when the last byte of the last answer
    /// was read. Without an answer, that is the end of the work.
    pub async fn time<T>(self, work: impl Future<Output = T>) -> (T, Instant) {
        let result = OF_TASK.scope(self.clone(), work).await;
        match *lock(&self.0) {
            State::Answered(at) => (result, at),
            State::Holding(_) | State::Running => (result, Instant::now()),
        }
    }
}

/// The stopwatch of the request that a connection carries, if it has one.
#[derive(Clone, Debug, Default)]
pub(super) struct Timing(Arc<Mutex<Option<Stopwatch>>>);

impl Timing {
    /// The next request is one of the current task.
    pub(super) fn begin_request(&self) {
        *lock(&self.0) = OF_TASK.try_with(Stopwatch::clone).ok();
    }

    fn poll_start(&self, context: &Context<'_>) -> Poll<()> {
        let Some(stopwatch) = &*lock(&self.0) else { return Poll::Ready(()) };
        match &mut *lock(&stopwatch.0) {
            State::Holding(connections) => {
                connections.push(context.waker().clone());
                Poll::Pending
            }
            started @ (State::Running | State::Answered(_)) => {
                *started = State::Running;
                Poll::Ready(())
            }
        }
    }

    fn note_read(&self) {
        if let Some(stopwatch) = &*lock(&self.0)
            && let started @ (State::Running | State::Answered(_)) = &mut *lock(&stopwatch.0)
        {
            *started = State::Answered(Instant::now());
        }
    }
}

/// A stream that obeys the stopwatches of its requests.
pub(super) struct Timed<S> {
    pub(super) stream: S,
    pub(super) timing: Timing,
}

impl<S: AsyncRead + Unpin> AsyncRead for Timed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer).map_ok(|()| self.timing.note_read())
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Timed<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.timing.poll_start(context));
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
