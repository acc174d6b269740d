//! The large reads and writes of backups, restores and `verify`.
//!
//! Where the machine allows io_uring, a thread has several requests in flight while the caller computes
//! checksums. Elsewhere, each read or write is a plain system call of the caller. Opening, flushing and
//! renaming files is always left to the caller.

#![forbid(unsafe_code)]

mod reader;
mod ring;
mod writer;

pub use reader::{Reader, Span};
pub use writer::{WriteError, Writer};

use bytes::Bytes;
use halfmoon_reactor::AlignedBuffer;
use ring::Ring;

/// A way to read and write files.
#[derive(Clone, Copy, Debug)]
pub struct Files(Option<&'static Ring>);

impl Files {
    /// Plain system calls, one after the other.
    pub const PLAIN: Self = Self(None);

    /// io_uring if the machine allows it, and otherwise [`Self::PLAIN`].
    #[must_use]
    pub fn best() -> Self {
        Self(Ring::of_process())
    }
}

/// Turns a buffer into bytes for a [`Writer`]. They keep their address, as a write that bypasses the page
/// cache requires.
#[must_use]
pub fn share(buffer: AlignedBuffer) -> Bytes {
    struct Owner(AlignedBuffer);

    impl AsRef<[u8]> for Owner {
        fn as_ref(&self) -> &[u8] {
            self.0.bytes()
        }
    }

    Bytes::from_owner(Owner(buffer))
}

#[cfg(test)]
mod tests;
