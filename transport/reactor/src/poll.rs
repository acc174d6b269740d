//! The backend without io_uring. It waits for sockets with `poll`, and then uses plain system calls.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_transport::memory;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, SendFlags};

use crate::op::{Done, Op, flushes};

/// At most this many bytes are moved between a socket and memory at once.
const COPY_BYTES: usize = 256 * 1024;

/// Operations that wait for a descriptor, and operations that have ended.
#[derive(Default)]
pub(crate) struct Poll {
    /// The waiting operations, numbered in the order in which they were started.
    waiting: BTreeMap<u64, Waiting>,
    /// The number that was given to the last waiting operation.
    last_number: u64,
    /// The operations that have ended, each with its user.
    ended: Vec<(u32, Done)>,
}

struct Waiting {
    user: u32,
    token: u64,
    op: Op,
}

impl Poll {
    /// How many operations were started and not reaped yet.
    pub(crate) fn in_flight(&self) -> usize {
        self.waiting.len() + self.ended.len()
    }

    /// Starts an operation. Operations on files are carried out at once, because `poll` cannot wait for a
    /// disk.
    pub(crate) fn start(&mut self, user: u32, token: u64, mut op: Op) {
        match &mut op {
            Op::Write { .. } | Op::Read { .. } => {
                let result = carry_out_on_file(&mut op);
                self.ended.push((user, Done { token, op, result }));
            }
            Op::Readable(_)
            | Op::Writable(_)
            | Op::Recv { .. }
            | Op::RecvMemory { .. }
            | Op::Send { .. }
            | Op::SendMemory { .. } => {
                self.last_number += 1;
                self.waiting.insert(self.last_number, Waiting { user, token, op });
            }
        }
    }

    /// Carries out the operations whose descriptors are ready. With `wait`, this first sleeps until an
    /// operation can go on, for at most this long.
    pub(crate) fn enter(&mut self, wait: Option<Duration>) -> io::Result<()> {
        let wait = if self.ended.is_empty() { wait.unwrap_or_default() } else { Duration::ZERO };
        for number in self.wait_for_descriptors(wait)? {
            let Some(mut waiting) = self.waiting.remove(&number) else { continue };
            match carry_out_on_socket(&mut waiting.op) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.waiting.insert(number, waiting);
                }
                result => {
                    let Waiting { user, token, op } = waiting;
                    self.ended.push((user, Done { token, op, result }));
                }
            }
        }
        Ok(())
    }

    /// Waits until a descriptor is ready, for at most this long. Returns the numbers of all operations whose
    /// descriptors are ready.
    fn wait_for_descriptors(&self, at_most: Duration) -> io::Result<Vec<u64>> {
        let timeout = Timespec::try_from(at_most).map_err(|_| io::ErrorKind::InvalidInput)?;
        let mut numbers = Vec::with_capacity(self.waiting.len());
        let mut descriptors = Vec::with_capacity(self.waiting.len());
        for (number, waiting) in &self.waiting {
            let Some((descriptor, events)) = waits_for(&waiting.op) else { continue };
            numbers.push(*number);
            descriptors.push(PollFd::new(descriptor, events));
        }

        match poll(&mut descriptors, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }

        let mut ready = Vec::new();
        for (number, descriptor) in numbers.into_iter().zip(&descriptors) {
            if !descriptor.revents().is_empty() {
                ready.push(number);
            }
        }
        Ok(ready)
    }

    /// Takes the operations that have ended.
    pub(crate) fn reap(&mut self, mut take: impl FnMut(u32, Done)) {
        for (user, done) in self.ended.drain(..) {
            take(user, done);
        }
    }
}

/// The descriptor that an operation waits for, and the event. `None` for operations on files.
fn waits_for(op: &Op) -> Option<(&Arc<OwnedFd>, PollFlags)> {
    match op {
        Op::Readable(fd) | Op::Recv { socket: fd, .. } | Op::RecvMemory { socket: fd, .. } => {
            Some((fd, PollFlags::IN))
        }
        Op::Writable(fd) | Op::Send { socket: fd, .. } | Op::SendMemory { socket: fd, .. } => {
            Some((fd, PollFlags::OUT))
        }
        Op::Write { .. } | Op::Read { .. } => None,
    }
}

/// Carries out an operation on a socket, as far as that is possible without waiting.
fn carry_out_on_socket(op: &mut Op) -> io::Result<usize> {
    match op {
        Op::Recv { socket, buffer, from } => {
            let into = &mut buffer[*from..];
            let (count, _) = rustix::net::recv(&*socket, into, RecvFlags::DONTWAIT)?;
            Ok(count)
        }
        Op::RecvMemory { socket, memory, offset, len } => {
            let mut bytes = vec![0; (*len).min(COPY_BYTES)];
            let (count, _) = rustix::net::recv(&*socket, &mut bytes[..], RecvFlags::DONTWAIT)?;
            memory::copy_in(memory.words(), *offset as u64, &bytes[..count])
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            Ok(count)
        }
        Op::Send { socket, buffer, from } => {
            let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
            Ok(rustix::net::send(&*socket, &buffer[*from..], flags)?)
        }
        Op::SendMemory { socket, memory, offset, len } => {
            let mut bytes = Vec::new();
            memory::append_out(memory.words(), *offset as u64, (*len).min(COPY_BYTES), &mut bytes)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
            Ok(rustix::net::send(&*socket, &bytes, flags)?)
        }
        Op::Readable(_) | Op::Writable(_) | Op::Write { .. } | Op::Read { .. } => Ok(0),
    }
}

/// Carries out an operation on a file.
fn carry_out_on_file(op: &mut Op) -> io::Result<usize> {
    match op {
        Op::Write { file, buffer, len, offset, durable } => {
            file.write_all_at(&buffer.bytes()[..*len], *offset)?;
            // `flushes` is false only in the test that plants a missing flush as a bug.
            if *durable && flushes() {
                file.sync_data()?;
            }
            Ok(*len)
        }
        Op::Read { file, buffer, len, offset } => {
            let mut read = 0;
            while read < *len {
                let at = *offset + read as u64;
                match file.read_at(&mut buffer.bytes_mut()[read..*len], at)? {
                    0 => break,
                    count => read += count,
                }
            }
            Ok(read)
        }
        Op::Readable(_)
        | Op::Writable(_)
        | Op::Recv { .. }
        | Op::RecvMemory { .. }
        | Op::Send { .. }
        | Op::SendMemory { .. } => Ok(0),
    }
}
