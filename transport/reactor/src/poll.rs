//! The backend without io_uring. It waits for sockets with `poll`, and then uses plain system calls.

use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use halfmoon_transport::memory;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, SendFlags};
use smallvec::SmallVec;

use crate::op::{Done, Op, flushes};

/// At most this many bytes are moved between a socket and memory at once.
const COPY_BYTES: usize = 256 * 1024;
/// So many descriptors are polled without an allocation.
const INLINE_DESCRIPTORS: usize = 32;

/// Operations that wait for a descriptor, and operations that have ended.
#[derive(Default)]
pub(crate) struct Poll {
    /// The waiting operations, in the order in which they were started.
    waiting: Vec<Waiting>,
    /// The indexes of those whose descriptors are ready, in ascending order.
    ready: Vec<usize>,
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
            | Op::Event { .. }
            | Op::Recv { .. }
            | Op::RecvMemory { .. }
            | Op::Send { .. }
            | Op::SendMemory { .. } => self.waiting.push(Waiting { user, token, op }),
        }
    }

    /// Carries out the operations whose descriptors are ready. With `wait`, this first sleeps until an
    /// operation can go on, for at most this long.
    pub(crate) fn enter(&mut self, wait: Option<Duration>) -> io::Result<()> {
        let wait = if self.ended.is_empty() { wait.unwrap_or_default() } else { Duration::ZERO };
        self.wait_for_descriptors(wait)?;

        let mut removed = 0;
        for index in &self.ready {
            match carry_out_on_socket(&mut self.waiting[index - removed].op) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => {
                    let Waiting { user, token, op } = self.waiting.remove(index - removed);
                    self.ended.push((user, Done { token, op, result }));
                    removed += 1;
                }
            }
        }
        Ok(())
    }

    /// Waits until a descriptor is ready, for at most this long. Notes all that are.
    fn wait_for_descriptors(&mut self, at_most: Duration) -> io::Result<()> {
        let timeout = Timespec::try_from(at_most).map_err(|_| io::ErrorKind::InvalidInput)?;
        let mut descriptors = SmallVec::<PollFd<'_>, INLINE_DESCRIPTORS>::new();
        descriptors.extend(self.waiting.iter().map(|waiting| waits_for(&waiting.op)));

        let count = match poll(&mut descriptors, Some(&timeout)) {
            Ok(count) => count,
            Err(rustix::io::Errno::INTR) => 0,
            Err(error) => return Err(error.into()),
        };
        self.ready.clear();
        for (index, descriptor) in descriptors.iter().enumerate().rev() {
            if self.ready.len() == count {
                break;
            }
            if !descriptor.revents().is_empty() {
                self.ready.push(index);
            }
        }
        self.ready.reverse();
        Ok(())
    }

    /// Takes the operations that have ended.
    pub(crate) fn reap(&mut self, mut take: impl FnMut(u32, Done)) {
        for (user, done) in self.ended.drain(..) {
            take(user, done);
        }
    }
}

/// The descriptor that an operation waits for, and the event.
fn waits_for(op: &Op) -> PollFd<'_> {
    match op {
        Op::Readable(fd)
        | Op::Event { event: fd, .. }
        | Op::Recv { socket: fd, .. }
        | Op::RecvMemory { socket: fd, .. } => PollFd::new(fd, PollFlags::IN),
        Op::Writable(fd) | Op::Send { socket: fd, .. } | Op::SendMemory { socket: fd, .. } => {
            PollFd::new(fd, PollFlags::OUT)
        }
        Op::Write { .. } | Op::Read { .. } => unreachable!("operations on files never wait"),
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
        Op::Event { event, counter } => Ok(rustix::io::read(&*event, &mut counter[..])?),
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
        | Op::Event { .. }
        | Op::Recv { .. }
        | Op::RecvMemory { .. }
        | Op::Send { .. }
        | Op::SendMemory { .. } => Ok(0),
    }
}
