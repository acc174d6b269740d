//! The io_uring backend, with all `unsafe` code of this package.

use std::io;
use std::mem;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, Probe, cqueue, opcode, squeue};

use crate::op::{Done, Op, flushes};

/// Entries of the submission queue. When it is full, it is handed to the kernel at once.
const ENTRIES: u32 = 1024;

/// How long a dropped reactor waits for operations that the kernel still works on.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// How long a dropped reactor waits for the kernel to cancel operations.
const CANCEL_MAX: Timespec = Timespec::new().sec(1);

/// The user data of a cancellation's completion. Other completions have the index of their operation in
/// `running`.
const CANCELLATION: u64 = u64::MAX;

/// A ring, and the operations that the kernel is working on.
///
/// An entry of the submission queue points to memory that its operation owns. The operation is put into a
/// slot of `running` before the entry is pushed. It stays there until `finish` takes its completion.
pub(crate) struct Uring {
    ring: IoUring,
    /// The operations, in slots.
    running: Vec<Option<Running>>,
    /// The indexes of the free slots.
    free: Vec<usize>,
    /// How many of the operations are for a disk.
    disk_ops: usize,
    /// Completions that were taken from the kernel and not handled yet.
    ended: Vec<cqueue::Entry>,
    events: Events,
}

/// How the ring waits for an eventfd.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Events {
    /// It reads the counter, which resets it.
    Read,
    /// Older kernels let such a read fail at once. There, it polls, and a system call resets the counter.
    Polled,
}

struct Running {
    user: u32,
    token: u64,
    op: Op,
}

impl Uring {
    /// Creates a ring with the best set of features that the kernel has. This fails if the ring lacks
    /// anything that [`missing_feature`] checks.
    pub(crate) fn new() -> io::Result<Self> {
        let best = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .setup_cqsize(ENTRIES * 4)
            .build(ENTRIES);
        let ring = match best {
            Ok(ring) => ring,
            Err(_) => IoUring::builder()
                .setup_coop_taskrun()
                .setup_taskrun_flag()
                .build(ENTRIES)
                .or_else(|_| IoUring::new(ENTRIES))?,
        };

        if let Some(feature) = missing_feature(&ring) {
            let why = format!("the kernel's io_uring has no {feature}; Linux has it from 5.11 on");
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        let (running, free, ended) = (Vec::new(), Vec::new(), Vec::new());
        Ok(Self { ring, running, free, disk_ops: 0, ended, events: Events::Read })
    }

    /// The number of operations that the kernel is working on.
    pub(crate) fn in_flight(&self) -> usize {
        self.running.len() - self.free.len()
    }

    /// Queues an operation. Its memory and lengths were checked before.
    pub(crate) fn start(&mut self, user: u32, token: u64, op: Op) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.running.push(None);
            self.running.len() - 1
        });
        self.disk_ops += usize::from(is_for_disk(&op));
        let running = self.running[index].insert(Running { user, token, op });
        let entry = entry(&mut running.op, self.events).user_data(index as u64);

        loop {
            // SAFETY: the entry's buffers belong to the operation that was just put into `running`.
            // The operation stays there until `finish` takes its completion. `drop` waits for the
            // completion, or leaks the operation. The buffers are on the heap, behind a `Vec`, a
            // `Box` or an `Arc`, so they do not move when `running` grows. The operation also keeps
            // its files and sockets open.
            if unsafe { self.ring.submission().push(&entry) }.is_ok() {
                return;
            }
            // The queue is full. The kernel takes all of it, unless it lacks memory or has completions that
            // do not fit. Taking the completions helps in both cases.
            if self.ring.submit().is_err() {
                self.ended.extend(self.ring.completion());
            }
        }
    }

    /// Hands the queued operations to the kernel. With `wait`, this also waits for a completion, for at most
    /// this long. It makes no system call if nothing is queued and there is nothing to wait for.
    pub(crate) fn enter(&mut self, wait: Option<Duration>) -> io::Result<()> {
        let has_no_completion = self.ended.is_empty() && self.ring.completion().is_empty();
        let args = SubmitArgs::new();

        let submitted = match wait {
            Some(wait) if has_no_completion => {
                let timeout = Timespec::from(wait);
                let mut flags = EnterFlags::EXT_ARG | EnterFlags::GETEVENTS;
                // Otherwise, an idle node would count as a processor that waits for a disk.
                if self.disk_ops == 0 && self.ring.params().is_feature_no_iowait() {
                    flags |= EnterFlags::NO_IOWAIT;
                }
                let (queued, args) = (self.ring.submission().len() as u32, args.timespec(&timeout));
                // SAFETY: this is the call of `submit_with_args`, with one more flag. With `EXT_ARG`, the
                // kernel reads `args` and its timeout, which both outlive the call.
                unsafe { self.ring.submitter().enter(queued, 1, flags.bits(), Some(&args)) }
            }
            Some(_) | None => {
                let queue = self.ring.submission();
                // If the ring defers its task work (`DEFER_TASKRUN`), completions appear only when the
                // program asks the kernel for them.
                let needs_kernel = !queue.is_empty() || queue.taskrun() || queue.cq_overflow();
                drop(queue);
                if needs_kernel { self.ring.submitter().submit_with_args(0, &args) } else { Ok(0) }
            }
        };

        match submitted {
            Ok(_) => Ok(()),
            Err(error) => match error.raw_os_error() {
                // No completion in time; interrupted; or completions must be reaped first.
                Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
                _ => Err(error),
            },
        }
    }

    /// Takes all completions, and passes each to `take`, with its user.
    pub(crate) fn reap(&mut self, mut take: impl FnMut(u32, Done)) {
        let mut ended = mem::take(&mut self.ended);
        ended.extend(self.ring.completion());
        for entry in ended.drain(..) {
            if let Some((user, done)) = self.finish(&entry) {
                take(user, done);
            }
        }
        self.ended = ended;
    }

    /// Asks the kernel to cancel all operations that are under way. Operations that cannot be cancelled, such
    /// as writes to a disk, end by themselves.
    fn cancel(&mut self) {
        // These calls may fail because nothing is left to do. Their errors are ignored, because the
        // completions show what has ended.
        drop(self.ring.submit());
        let cancelled_all =
            self.ring.submitter().register_sync_cancel(Some(CANCEL_MAX), CancelBuilder::any());
        if cancelled_all.is_err() {
            // Kernels before 6.0 can only cancel one operation at a time.
            self.cancel_each();
        }
    }

    /// Asks the kernel to cancel each operation.
    fn cancel_each(&mut self) {
        for index in (0..self.running.len()).filter(|index| self.running[*index].is_some()) {
            let entry = opcode::AsyncCancel::new(index as u64).build().user_data(CANCELLATION);
            // SAFETY: the entry points to no memory.
            if unsafe { self.ring.submission().push(&entry) }.is_err() {
                drop(self.ring.submit());
                // SAFETY: as above. If there is still no room for the entry, the operation is waited for.
                drop(unsafe { self.ring.submission().push(&entry) });
            }
        }
        drop(self.ring.submit());
    }

    /// Takes the operation that a completion is for out of `running`. `None` for a cancellation.
    fn finish(&mut self, entry: &cqueue::Entry) -> Option<(u32, Done)> {
        let index = usize::try_from(entry.user_data()).ok()?;
        let Running { user, token, mut op } = self.running.get_mut(index).and_then(Option::take)?;
        self.free.push(index);
        self.disk_ops -= usize::from(is_for_disk(&op));
        if let Op::Event { event, counter } = &mut op {
            if entry.result() == -libc::EAGAIN {
                self.events = Events::Polled;
            }
            if self.events == Events::Polled {
                rustix::io::read(&*event, &mut counter[..]).ok();
            }
        }

        let result = match usize::try_from(entry.result()) {
            Ok(count) => Ok(count),
            Err(_) => Err(io::Error::from_raw_os_error(entry.result().wrapping_neg())),
        };
        Some((user, Done { token, op, result }))
    }
}

const fn is_for_disk(op: &Op) -> bool {
    matches!(op, Op::Write { .. } | Op::Read { .. })
}

impl Drop for Uring {
    /// Cancels what can be cancelled, and waits for the rest, such as writes to a disk. If an operation does
    /// not end in time, its buffers are leaked, because the kernel may still write to them.
    fn drop(&mut self) {
        let start = Instant::now();
        self.cancel();
        while self.in_flight() > 0 && start.elapsed() < DRAIN_MAX {
            if self.enter(Some(Duration::from_millis(10))).is_err() {
                break;
            }
            self.reap(|_, done| drop(done));
        }

        for running in self.running.drain(..).flatten() {
            mem::forget(running);
        }
    }
}

/// Names a feature that the reactor needs and this ring does not have. A kernel may have any of these
/// features without the others, because distributions backport single features to older kernels.
fn missing_feature(ring: &IoUring) -> Option<&'static str> {
    let parameters = ring.params();
    // The reactor sleeps with a time limit.
    if !parameters.is_feature_ext_arg() {
        return Some("wait with a time limit");
    }
    if !parameters.is_feature_nodrop() {
        return Some("completions that are kept when their queue is full");
    }

    let mut probe = Probe::new();
    if ring.submitter().register_probe(&mut probe).is_err() {
        return Some("list of its operations");
    }

    let needed = [
        (opcode::PollAdd::CODE, "poll"),
        (opcode::Recv::CODE, "receive"),
        (opcode::Send::CODE, "send"),
        (opcode::Read::CODE, "read"),
        (opcode::Write::CODE, "write"),
        (opcode::AsyncCancel::CODE, "cancellation"),
    ];
    needed.into_iter().find(|(code, _)| !probe.is_supported(*code)).map(|(_, name)| name)
}

/// The entry of the submission queue for an operation. It points into the operation's memory.
fn entry(op: &mut Op, events: Events) -> squeue::Entry {
    // The kernel moves at most this much in one operation. Callers go on with the rest.
    let limited = |len: usize| u32::try_from(len.min(1 << 30)).unwrap_or(1 << 30);

    match op {
        Op::Readable(fd) => opcode::PollAdd::new(raw(fd), libc::POLLIN as u32).build(),
        Op::Writable(fd) => opcode::PollAdd::new(raw(fd), libc::POLLOUT as u32).build(),
        Op::Event { event, counter } => match events {
            Events::Read => {
                opcode::Read::new(raw(event), counter.as_mut_ptr(), limited(counter.len())).build()
            }
            Events::Polled => opcode::PollAdd::new(raw(event), libc::POLLIN as u32).build(),
        },
        Op::Recv { socket, buffer, from } => {
            let bytes = &mut buffer[*from..];
            opcode::Recv::new(raw(socket), bytes.as_mut_ptr(), limited(bytes.len())).build()
        }
        Op::RecvMemory { socket, memory, offset, len } => {
            let at = first_byte(memory.words(), *offset);
            opcode::Recv::new(raw(socket), at, limited(*len)).build()
        }
        Op::Send { socket, buffer, from } => {
            let bytes = &buffer[*from..];
            opcode::Send::new(raw(socket), bytes.as_ptr(), limited(bytes.len()))
                .flags(libc::MSG_NOSIGNAL)
                .build()
        }
        Op::SendMemory { socket, memory, offset, len } => {
            let at = first_byte(memory.words(), *offset);
            opcode::Send::new(raw(socket), at.cast_const(), limited(*len))
                .flags(libc::MSG_NOSIGNAL)
                .build()
        }
        Op::Write { file, buffer, len, offset, durable } => {
            let bytes = &buffer.bytes()[..*len];
            opcode::Write::new(Fd(file.as_raw_fd()), bytes.as_ptr(), limited(bytes.len()))
                .offset(*offset)
                .rw_flags(if *durable && flushes() { libc::RWF_DSYNC } else { 0 })
                .build()
        }
        Op::Read { file, buffer, len, offset } => {
            let bytes = &mut buffer.bytes_mut()[..*len];
            opcode::Read::new(Fd(file.as_raw_fd()), bytes.as_mut_ptr(), limited(bytes.len()))
                .offset(*offset)
                .build()
        }
    }
}

fn raw(fd: &impl AsRawFd) -> Fd {
    let fd: RawFd = fd.as_raw_fd();
    Fd(fd)
}

/// Returns the address of a byte in memory that others may write to. `Op::is_sound` has checked that the
/// range lies within the memory. The words are atomic, so the kernel may change them behind a shared
/// reference.
fn first_byte(words: &[AtomicU64], offset: usize) -> *mut u8 {
    words.as_ptr().cast_mut().cast::<u8>().wrapping_add(offset)
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;

    use rustix::event::{EventfdFlags, eventfd};

    use super::*;

    #[test]
    fn an_event_ends_one_wait_in_both_ways_of_waiting() {
        for events in [Events::Read, Events::Polled] {
            let Ok(mut ring) = Uring::new() else { return };
            ring.events = events;
            let event = Arc::new(eventfd(0, EventfdFlags::NONBLOCK).unwrap());
            for _ in 0..3 {
                rustix::io::write(&event, &1u64.to_ne_bytes()).unwrap();
                ring.start(0, 0, Op::event(Arc::clone(&event)));
                while ring.in_flight() > 0 {
                    ring.enter(Some(DRAIN_MAX)).unwrap();
                    ring.reap(|_user, done| assert!(done.result.is_ok()));
                }
                assert_eq!(rustix::io::read(&event, &mut [0; 8]), Err(rustix::io::Errno::AGAIN));
            }
        }
    }

    #[test]
    fn operations_can_be_cancelled_one_by_one() {
        let Ok(mut ring) = Uring::new() else { return };
        let (socket, _silent) = UnixStream::pair().unwrap();
        let socket = Arc::new(OwnedFd::from(socket));
        for token in 0..3 {
            ring.start(0, token, Op::Readable(Arc::clone(&socket)));
        }

        ring.cancel_each();
        let mut ended = Vec::new();
        while ended.len() < 3 {
            ring.enter(Some(DRAIN_MAX)).unwrap();
            ring.reap(|_user, done| ended.push(done.result.unwrap_err().raw_os_error()));
        }
        assert_eq!(ended, [Some(libc::ECANCELED); 3]);
        assert_eq!(ring.in_flight(), 0);
    }
}
