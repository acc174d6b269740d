//! One stream of HTTP/2, with the limits that a connection has in HTTP/1.1.
//!
//! A stream has a place from its head until the last byte of its answer is written. Its client *holds it up*
//! while the gateway waits for more of its body, or for the client to take its answer.
//!
//! | the client | limit | at the limit |
//! |---|---|---|
//! | holds up the body | that of the request's handler | the request is answered |
//! | holds up the answer | [`Limits::stall`](super::Limits::stall) without taking a byte | the stream is reset |
//! | holds up either | [`SLOW_AFTER`], if another stream has found no place | the stream is reset |
//! | sends data that is discarded | [`DISCARD_TIMEOUT`], [`DISCARD_MAX_BYTES`] | the stream is reset, without an error |
//!
//! hyper cannot reset a stream once it has all of the answer. If that is still held up, the connection is
//! closed. So the end of a long answer is kept back until the rest is written.

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, timeout_at};

use super::http2::Connection;
use super::{
    DISCARD_MAX_BYTES, DISCARD_PAUSE_MAX, DISCARD_PAUSE_MAX_AT_END, DISCARD_TIMEOUT, SLOW_AFTER,
};

/// An answer is *long* if it may have more bytes than one frame. Clients have room for a short one, unless
/// they have stopped to read the whole connection.
const SHORT_MAX_BYTES: u64 = 16 * 1024;

tokio::task_local! {
    /// The body of the request, if its handler has not read it to its end. A [`Stream`] must not own it: h2
    /// holds a lock while it drops a [`Piece`], and a body takes that lock when it is dropped.
    static UNREAD: Cell<Option<Incoming>>;
}

/// The places for the streams of all connections to one address.
#[derive(Debug)]
pub(crate) struct StreamPlaces {
    free: AtomicUsize,
    /// How many streams have found no place.
    refusals: AtomicUsize,
}

impl StreamPlaces {
    pub(crate) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self { free: AtomicUsize::new(count), refusals: AtomicUsize::new(0) })
    }

    fn take(&self) -> bool {
        let one_less = |free: usize| free.checked_sub(1);
        let is_taken = self.free.try_update(Ordering::Relaxed, Ordering::Relaxed, one_less).is_ok();
        if !is_taken {
            self.refusals.fetch_add(1, Ordering::Relaxed);
        }
        is_taken
    }

    fn refusals(&self) -> usize {
        self.refusals.load(Ordering::Relaxed)
    }
}

/// An open stream. Dropping it frees its place.
pub(super) struct Stream {
    connection: Arc<Connection>,
    has_place: bool,
    progress: Mutex<Progress>,
}

struct Progress {
    /// Whether the handler waits for more of the body.
    awaits_body: bool,
    /// How many pieces of the answer hyper has got, and has not written yet.
    pieces: usize,
    /// When the stream has last got on.
    since: Instant,
    /// Whether the connection's activity counts the stream as slow.
    is_slow: bool,
    /// Whether the gateway has ended the stream: by its answer, or by a reset.
    is_ended: bool,
    /// The stream's task, if it waits until the pieces are written.
    waker: Option<Waker>,
}

impl Stream {
    pub(super) fn open(connection: Arc<Connection>) -> Arc<Self> {
        let has_place = connection.places.take();
        connection.activity.state().streams.open += 1;
        let progress = Progress {
            awaits_body: false,
            pieces: 0,
            since: Instant::now(),
            is_slow: false,
            is_ended: !has_place,
            waker: None,
        };
        Arc::new(Self { connection, has_place, progress: Mutex::new(progress) })
    }

    pub(super) const fn has_place(&self) -> bool {
        self.has_place
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Runs hyper's `work` for this stream, until the answer is written or the client is too slow.
    pub(super) fn run(self: Arc<Self>, work: impl Future<Output = ()>) -> impl Future<Output = ()> {
        UNREAD.scope(Cell::new(None), self.run_in_scope(work))
    }

    async fn run_in_scope(self: Arc<Self>, work: impl Future<Output = ()>) {
        let mut timer = pin!(tokio::time::sleep(SLOW_AFTER));
        tokio::select! {
            biased;
            () = work => {}
            // To drop the work and the body resets the stream.
            () = self.until_too_slow(timer.as_mut()) => {
                drop(UNREAD.with(Cell::take));
                self.progress().is_ended = true;
            }
        }
        tokio::select! {
            biased;
            () = std::future::poll_fn(|cx| self.poll_written(cx)) => {}
            () = self.until_too_slow(timer) => self.connection.close.notify_one(),
        }
        if let Some(body) = UNREAD.with(Cell::take) {
            Box::pin(self.discard(body)).await;
        }
    }

    /// Reads and throws away what a refused client still sends. A reset could tell it to stop, but some
    /// versions of curl then drop the answer.
    async fn discard(&self, mut body: Incoming) {
        let (end, mut left) = (Instant::now() + DISCARD_TIMEOUT, DISCARD_MAX_BYTES);
        while left > 0 && Instant::now() < end {
            let pause = match self.connection.is_sent_away() {
                true => DISCARD_PAUSE_MAX_AT_END,
                false => DISCARD_PAUSE_MAX,
            };
            let frame = timeout_at(end.min(Instant::now() + pause), body.frame()).await;
            let Ok(Some(Ok(frame))) = frame else { return };
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
        }
    }

    async fn until_too_slow(&self, mut timer: Pin<&mut Sleep>) {
        let Connection { places, limits, activity, .. } = &*self.connection;
        loop {
            let refusals = places.refusals();
            timer.as_mut().await;
            timer.as_mut().reset(Instant::now() + SLOW_AFTER);

            let mut progress = self.progress();
            let is_answering = progress.pieces > 0;
            let still_for = progress.since.elapsed();
            if !(progress.awaits_body || is_answering) || still_for < SLOW_AFTER {
                continue;
            }
            if places.refusals() != refusals || is_answering && still_for >= limits.stall {
                return;
            }
            if !std::mem::replace(&mut progress.is_slow, true) {
                activity.state().streams.slow += 1;
            }
        }
    }

    /// Is ready once hyper has written or dropped all pieces that it has got.
    fn poll_written(&self, cx: &Context<'_>) -> Poll<()> {
        let mut progress = self.progress();
        if progress.pieces == 0 {
            return Poll::Ready(());
        }
        progress.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the stream has got on.
    fn get_on(&self) -> MutexGuard<'_, Progress> {
        let mut progress = self.progress();
        (progress.awaits_body, progress.since) = (false, Instant::now());
        if std::mem::take(&mut progress.is_slow) {
            self.connection.activity.state().streams.slow -= 1;
        }
        progress
    }

    pub(super) fn request_body(self: &Arc<Self>, body: Incoming) -> RequestBody {
        RequestBody { body: Some(body), stream: Arc::clone(self) }
    }

    pub(super) fn answer_body(self: &Arc<Self>, body: axum::body::Body) -> AnswerBody {
        self.get_on().is_ended = body.is_end_stream();
        let is_long = body.size_hint().upper().is_none_or(|len| len > SHORT_MAX_BYTES);
        AnswerBody { is_long: is_long && !body.is_end_stream(), body, stream: Arc::clone(self) }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let Progress { is_slow, is_ended, .. } = *self.progress();
        self.connection.places.free.fetch_add(usize::from(self.has_place), Ordering::Relaxed);
        if !is_ended {
            self.connection.note_reset();
        }

        let streams = &mut self.connection.activity.state().streams;
        streams.open -= 1;
        streams.slow -= usize::from(is_slow);
        streams.since = Instant::now();
    }
}

/// The body of a request. Notes when its handler waits for it.
pub(super) struct RequestBody {
    /// `None` only while this is dropped.
    body: Option<Incoming>,
    stream: Arc<Stream>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(cx);
        let has_waited = self.stream.progress().awaits_body;
        if has_waited != polled.is_pending() {
            self.stream.get_on().awaits_body = polled.is_pending();
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if !self.is_end_stream() {
            UNREAD.try_with(|unread| unread.set(self.body.take())).ok();
        }
    }
}

/// The body of an answer. hyper gets the next piece of a long one only when it has written the last.
pub(super) struct AnswerBody {
    body: axum::body::Body,
    is_long: bool,
    stream: Arc<Stream>,
}

impl Body for AnswerBody {
    type Data = Piece;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, axum::Error>>> {
        if self.is_long {
            ready!(self.stream.poll_written(cx));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) || self.is_end_stream() {
            self.stream.progress().is_ended = true;
        }

        let piece = |bytes| {
            self.stream.get_on().pieces += 1;
            Piece { bytes, stream: Arc::clone(&self.stream) }
        };
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        !self.is_long && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Bytes of an answer. They tell their stream when they are written.
pub(super) struct Piece {
    bytes: Bytes,
    stream: Arc<Stream>,
}

impl Buf for Piece {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if count > 0 {
            drop(self.stream.get_on());
        }
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let waker = {
            let mut progress = self.stream.progress();
            progress.pieces -= 1;
            progress.waker.take()
        };
        waker.into_iter().for_each(Waker::wake);
    }
}
