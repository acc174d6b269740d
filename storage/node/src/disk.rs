//! Reads and writes segment files. All operations are asynchronous. Tests and the simulator have disks of
//! their own.

use std::fs::File;
use std::io;
use std::sync::Arc;

use halfmoon_reactor::{AlignedBuffer, Done, Op, SharedReactor, UserId};

/// A read or write that has completed, with its buffer.
pub struct DiskDone {
    /// The number that the caller has given the operation.
    pub token: u64,
    /// The number of bytes read or written, or the error.
    pub result: io::Result<usize>,
    /// The buffer that was passed in.
    pub buffer: AlignedBuffer,
}

/// A disk. Reads and writes complete in any order, and [`Disk::next_done`] then returns them with their
/// tokens.
pub trait Disk {
    /// The type of a segment file.
    type File: Clone;

    /// Writes the first `len` bytes of `buffer`. With `durable`, the write completes only once they survive a
    /// loss of power.
    fn write(
        &mut self,
        file: &Self::File,
        offset: u64,
        buffer: AlignedBuffer,
        len: usize,
        durable: bool,
        token: u64,
    );

    /// Reads `len` bytes into `buffer`.
    fn read(
        &mut self,
        file: &Self::File,
        offset: u64,
        buffer: AlignedBuffer,
        len: usize,
        token: u64,
    );

    /// Returns the next operation that has completed.
    fn next_done(&mut self) -> Option<DiskDone>;
}

/// The disk of the machine, which the thread's reactor reads and writes.
pub struct ReactorDisk {
    reactor: SharedReactor,
    user: UserId,
}

impl ReactorDisk {
    /// Uses this reactor, which may have other users.
    #[must_use]
    pub fn new(reactor: SharedReactor) -> Self {
        let user = reactor.borrow_mut().register();
        Self { reactor, user }
    }
}

impl Disk for ReactorDisk {
    type File = Arc<File>;

    fn write(
        &mut self,
        file: &Arc<File>,
        offset: u64,
        buffer: AlignedBuffer,
        len: usize,
        durable: bool,
        token: u64,
    ) {
        let op = Op::Write { file: file.clone(), buffer, len, offset, durable };
        self.reactor.borrow_mut().start(self.user, token, op);
    }

    fn read(
        &mut self,
        file: &Arc<File>,
        offset: u64,
        buffer: AlignedBuffer,
        len: usize,
        token: u64,
    ) {
        let op = Op::Read { file: file.clone(), buffer, len, offset };
        self.reactor.borrow_mut().start(self.user, token, op);
    }

    fn next_done(&mut self) -> Option<DiskDone> {
        loop {
            let Done { token, op, result } = self.reactor.borrow_mut().take(self.user)?;
            // This disk submits only reads and writes, so the pattern always matches.
            if let Op::Write { buffer, .. } | Op::Read { buffer, .. } = op {
                return Some(DiskDone { token, result, buffer });
            }
        }
    }
}
