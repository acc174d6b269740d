//! The connection as the HTTP library sees it. Notes what is received and sent.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use rustix::net::Shutdown;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::FIRST_BYTE;
use super::activity::{Activity, Phase};

/// A TCP stream that notes its reads and writes in the [`Activity`] of its connection.
pub(super) struct Socket {
    pub(super) stream: Arc<TcpStream>,
    pub(super) activity: Arc<Activity>,
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            match read_and_note_if_drained(&self.stream, buffer) {
                Ok(read) => {
                    let mut state = self.activity.state();
                    if read > 0 && state.phase == Phase::Idle {
                        state.begin(Phase::ReceivingHead);
                    } else if read > 0 && state.phase == Phase::Waiting && state.has_unread_body {
                        state.begin(Phase::Waiting);
                    }
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

/// Reads what has arrived. If that does not fill the buffer, the socket is empty, and Tokio is told so. It
/// would otherwise take a second system call to learn that.
fn read_and_note_if_drained(stream: &TcpStream, buffer: &mut ReadBuf<'_>) -> io::Result<usize> {
    let mut outcome = Err(io::ErrorKind::WouldBlock.into());
    let read = || {
        outcome = stream.try_read_buf(buffer);
        let is_drained = matches!(outcome, Ok(1..)) && buffer.remaining() > 0;
        if is_drained { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
    };
    stream.try_io(Interest::READABLE, read).ok();
    outcome
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        {
            let mut state = self.activity.state();
            state.is_flushed = false;
            // The answer's first byte was sent early. It is reported as written, so the HTTP library goes on
            // with the second.
            if std::mem::take(&mut state.has_sent_first_byte) {
                return Poll::Ready(Ok(FIRST_BYTE.len()));
            }
        }

        loop {
            ready!(self.stream.poll_write_ready(cx))?;
            match self.stream.try_write_vectored(pieces) {
                Ok(written) => {
                    self.activity.state().since = Instant::now();
                    return Poll::Ready(Ok(written));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.activity.state();
        state.is_flushed = true;
        if state.phase == Phase::Answering {
            state.begin(Phase::Idle);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(rustix::net::shutdown(&*self.stream, Shutdown::Write).map_err(io::Error::from))
    }
}

/// The body of a request. Notes when it was read to its end.
pub(super) struct RequestBody {
    pub(super) body: Incoming,
    pub(super) activity: Arc<Activity>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() || self.body.is_end_stream() {
            self.activity.state().has_unread_body = false;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
