//! Operations and their results.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use halfmoon_transport::Memory;

use crate::AlignedBuffer;

/// Whether durable writes are flushed. The test of power loss plants the bug that they are not.
pub(crate) fn flushes() -> bool {
    !cfg!(all(feature = "planted-no-flush", debug_assertions))
        || std::env::var_os("PLANTED_NO_FLUSH").is_none()
}

/// An operation with everything that it needs. It comes back in [`Done`].
pub enum Op {
    /// Completes when the descriptor can be read (or has failed).
    Readable(Arc<OwnedFd>),
    /// Completes when the descriptor can be written (or has failed).
    Writable(Arc<OwnedFd>),
    /// Completes when a non-blocking eventfd was written to, and resets it. It may complete early.
    Event {
        /// The eventfd.
        event: Arc<OwnedFd>,
        /// A buffer for its counter.
        counter: Box<[u8; 8]>,
    },
    /// Receives into `buffer[from..]`. The operation waits for at least one byte. A result of 0 means that
    /// the peer is gone.
    Recv {
        /// The socket.
        socket: Arc<OwnedFd>,
        /// The buffer. Its length is the limit.
        buffer: Vec<u8>,
        /// The index of the first byte to fill.
        from: usize,
    },
    /// Receives into memory. The result may be less than `len` bytes.
    RecvMemory {
        /// The socket.
        socket: Arc<OwnedFd>,
        /// The memory to receive into.
        memory: Arc<dyn Memory>,
        /// The index of the first byte to fill.
        offset: usize,
        /// The most bytes to receive.
        len: usize,
    },
    /// Sends `buffer[from..]`. The result may be less than its length.
    Send {
        /// The socket.
        socket: Arc<OwnedFd>,
        /// What to send.
        buffer: Vec<u8>,
        /// The index of the first byte to send.
        from: usize,
    },
    /// Sends from memory. The result may be less than `len` bytes.
    SendMemory {
        /// The socket.
        socket: Arc<OwnedFd>,
        /// What to send.
        memory: Arc<dyn Memory>,
        /// The index of the first byte to send.
        offset: usize,
        /// The number of bytes to send.
        len: usize,
    },
    /// Writes the first `len` bytes of the buffer at `offset`.
    Write {
        /// The file.
        file: Arc<File>,
        /// What to write.
        buffer: AlignedBuffer,
        /// The number of bytes to write.
        len: usize,
        /// The place in the file.
        offset: u64,
        /// Whether the operation ends only once the bytes survive a loss of power.
        durable: bool,
    },
    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    Read {
        /// The file.
        file: Arc<File>,
        /// The buffer to read into.
        buffer: AlignedBuffer,
        /// The number of bytes to read.
        len: usize,
        /// The place in the file.
        offset: u64,
    },
}

/// An operation that has ended.
pub struct Done {
    /// The token with which the operation was started.
    pub token: u64,
    /// The operation, with its buffer.
    pub op: Op,
    /// The number of bytes that were moved, or the error.
    pub result: io::Result<usize>,
}

impl Op {
    /// A new [`Op::Event`].
    #[must_use]
    pub fn event(event: Arc<OwnedFd>) -> Self {
        Self::Event { event, counter: Box::default() }
    }

    /// Whether the offset and the length are within the buffer or memory. Otherwise the operation is refused.
    pub(crate) fn is_sound(&self) -> bool {
        match self {
            Self::Readable(_) | Self::Writable(_) | Self::Event { .. } => true,
            Self::Recv { buffer, from, .. } => *from < buffer.len(),
            Self::Send { buffer, from, .. } => *from <= buffer.len(),
            Self::RecvMemory { memory, offset, len, .. }
            | Self::SendMemory { memory, offset, len, .. } => {
                offset.checked_add(*len).is_some_and(|end| end <= memory.len_bytes())
            }
            Self::Write { buffer, len, .. } | Self::Read { buffer, len, .. } => {
                *len <= buffer.len()
            }
        }
    }
}
