//! The reactor: starts operations for several users, and waits for all of them in one place.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_transport::polling::Poller;
use rustix::io::Errno;

use crate::op::{Done, Op};
use crate::poll::Poll;
use crate::uring::Uring;
use crate::waker::Waker;

/// How a reactor works and waits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The backend to use. `None`: io_uring if possible.
    pub backend: Option<Backend>,
    /// How the thread waits.
    pub polling: Polling,
}

/// How a thread waits for work.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Polling {
    /// The thread looks for work without a pause, and never sleeps. It needs a processor of its own.
    Busy,
    /// While work comes often, the thread looks for more before it sleeps: see [`Poller`].
    Adaptive,
    /// The thread sleeps at once.
    #[default]
    Sleeping,
}

impl Polling {
    /// All ways to wait.
    pub const ALL: [Self; 3] = [Self::Busy, Self::Adaptive, Self::Sleeping];

    /// The name in flags and reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Adaptive => "adaptive",
            Self::Sleeping => "sleeping",
        }
    }
}

/// The interface of the kernel that a reactor uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backend {
    /// io_uring.
    Uring,
    /// `poll` and plain system calls.
    Poll,
}

/// Why a reactor cannot be made, or why it has failed.
#[derive(Debug, thiserror::Error)]
pub enum ReactorError {
    /// The kernel refuses an event descriptor, which every backend needs.
    #[error("the kernel refuses an event descriptor: {0}")]
    Event(#[source] io::Error),
    /// io_uring was demanded, and the kernel refuses it.
    #[error(
        "io_uring is refused ({0}); see `sysctl kernel.io_uring_disabled`, or allow the use of `poll`"
    )]
    Uring(io::Error),
    /// Waiting failed.
    #[error("waiting for completions failed: {0}")]
    Wait(io::Error),
}

/// One user of a shared reactor: a part of the program with its own queue of completions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UserId(u32);

/// A source of events other than the reactor's operations. One example is a network adapter, which writes
/// completions into memory, and makes a descriptor readable only on request.
pub trait Watch {
    /// Whether there is something to take. This is called often, and makes no system call.
    fn ready(&mut self) -> bool;

    /// Tells the source to make its descriptor readable at the next event. The reactor calls this before it
    /// sleeps. The owner of the source has started an operation that waits for the descriptor, so the event
    /// ends the sleep. Returns whether an event has come already.
    fn arm(&mut self) -> bool;
}

/// A reactor that several parts of one thread use.
pub type SharedReactor = Rc<RefCell<Reactor>>;

/// The backend in use, with its state.
enum Driver {
    Uring(Box<Uring>),
    Poll(Poll),
}

/// Starts operations, waits, and hands out completions.
pub struct Reactor {
    driver: Driver,
    /// The completions of each user that were not taken yet.
    queues: Vec<VecDeque<Done>>,
    /// The number of completions in all queues.
    untaken: usize,
    /// The number of writes to files that are under way.
    writes: usize,
    waker: Waker,
    polling: Polling,
    poller: Poller,
    watched: Vec<Rc<RefCell<dyn Watch>>>,
}

/// The reactor itself, as a user. Its only operation waits for the waker.
const WAKER_USER: u32 = 0;

/// The most operations under way at once. Further ones end at once, with an error.
pub const MAX_IN_FLIGHT: usize = 1 << 14;

impl Backend {
    /// The backend's name for people.
    #[must_use]
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Uring => "io_uring",
            Self::Poll => "poll and plain system calls (io_uring is refused here)",
        }
    }
}

impl Reactor {
    /// A reactor for this thread.
    pub fn new(options: Options) -> Result<Self, ReactorError> {
        let driver = match options.backend {
            Some(Backend::Poll) => Driver::Poll(Poll::default()),
            Some(Backend::Uring) => {
                Driver::Uring(Box::new(Uring::new().map_err(ReactorError::Uring)?))
            }
            None => match Uring::new() {
                Ok(ring) => Driver::Uring(Box::new(ring)),
                // That passes, and is no reason to use `poll` for good.
                Err(error)
                    if matches!(
                        Errno::from_io_error(&error),
                        Some(Errno::MFILE | Errno::NFILE)
                    ) =>
                {
                    return Err(ReactorError::Event(error));
                }
                Err(error) => {
                    tracing::warn!(%error, "io_uring is not available, so poll is used");
                    Driver::Poll(Poll::default())
                }
            },
        };

        let waker = Waker::new().map_err(ReactorError::Event)?;
        let mut reactor = Self {
            driver,
            queues: vec![VecDeque::new()],
            untaken: 0,
            writes: 0,
            waker,
            polling: options.polling,
            poller: Poller::default(),
            watched: Vec::new(),
        };
        reactor.start_for(WAKER_USER, 0, Op::event(Arc::clone(reactor.waker.event())));
        Ok(reactor)
    }

    /// Like [`Self::new`], but the reactor can be shared.
    pub fn shared(options: Options) -> Result<SharedReactor, ReactorError> {
        Ok(Rc::new(RefCell::new(Self::new(options)?)))
    }

    /// The backend in use.
    #[must_use]
    pub const fn backend(&self) -> Backend {
        match self.driver {
            Driver::Uring(_) => Backend::Uring,
            Driver::Poll(_) => Backend::Poll,
        }
    }

    /// A waker that ends this reactor's sleep from any thread.
    #[must_use]
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Registers a user of this reactor, with a queue of completions of its own.
    pub fn register(&mut self) -> UserId {
        self.queues.push(VecDeque::new());
        UserId(u32::try_from(self.queues.len() - 1).expect("a handful of users"))
    }

    /// Adds a source of events, which the reactor checks before each sleep. The source must not use the
    /// reactor while it is checked.
    pub fn watch(&mut self, watch: Rc<RefCell<dyn Watch>>) {
        self.watched.push(watch);
    }

    /// Starts an operation. Its [`Done`] has the token. An operation that cannot be started ends at once,
    /// with the error.
    pub fn start(&mut self, user: UserId, token: u64, op: Op) {
        self.start_for(user.0, token, op);
    }

    /// Whether a user has a completion to take.
    #[inline]
    #[must_use]
    pub fn has_done(&self, user: UserId) -> bool {
        self.untaken > 0 && !self.queues[user.0 as usize].is_empty()
    }

    /// The next completion of a user.
    #[inline]
    pub fn take(&mut self, user: UserId) -> Option<Done> {
        let done = self.queues[user.0 as usize].pop_front()?;
        self.untaken -= 1;
        Some(done)
    }

    /// Hands new operations to the kernel, and collects what has completed. This never waits.
    pub fn turn(&mut self) -> Result<(), ReactorError> {
        self.enter(None)
    }

    /// Does a [`turn`](Self::turn), but sleeps first if there is nothing to take. The sleep ends when there
    /// is something to take, when a [`Waker`] is called, or after `at_most`. With io_uring and without
    /// polling, a wait usually makes one system call, or none.
    pub fn wait(&mut self, at_most: Duration) -> Result<(), ReactorError> {
        // A wake-up ends this wait, even if it came before the call.
        if self.waker.take_signal() || self.untaken > 0 || at_most.is_zero() || self.is_ready() {
            return self.enter(None);
        }

        match self.polling {
            Polling::Busy => self.spin(at_most),
            Polling::Adaptive => self.poll_or_sleep(at_most),
            Polling::Sleeping => self.sleep(at_most),
        }
    }

    /// Looks for work until there is some, without sleeping.
    fn spin(&mut self, at_most: Duration) -> Result<(), ReactorError> {
        let end = Instant::now() + at_most;
        while !self.has_work()? && Instant::now() < end {
            // A write may need a thread of the kernel on this processor. That would wait for milliseconds,
            // until the scheduler takes the processor away.
            if self.writes > 0 {
                std::thread::yield_now();
            } else {
                std::hint::spin_loop();
            }
        }
        Ok(())
    }

    /// Looks for work for as long as the poller allows, and then sleeps.
    fn poll_or_sleep(&mut self, at_most: Duration) -> Result<(), ReactorError> {
        let began = Instant::now();
        let mut poller = std::mem::take(&mut self.poller);
        let mut found_work = Ok(false);
        let is_wait_over = poller.poll(began, at_most, || {
            found_work = self.has_work();
            !matches!(found_work, Ok(false))
        });
        self.poller = poller;
        found_work?;

        if !is_wait_over {
            self.sleep(at_most.saturating_sub(began.elapsed()))?;
        }
        self.poller.note_wait(began.elapsed(), at_most);
        Ok(())
    }

    /// Sleeps until there is work.
    fn sleep(&mut self, at_most: Duration) -> Result<(), ReactorError> {
        let may_sleep = self.waker.prepare_sleep() && !self.arm();
        let entered = self.enter(may_sleep.then_some(at_most));
        self.waker.end_sleep();
        self.waker.take_signal();
        entered
    }

    /// Does a [`turn`](Self::turn). Returns whether the thread has something to do.
    fn has_work(&mut self) -> Result<bool, ReactorError> {
        self.enter(None)?;
        Ok(self.waker.take_signal() || self.untaken > 0 || self.is_ready())
    }

    /// Whether something that is watched has an event.
    fn is_ready(&self) -> bool {
        self.watched.iter().any(|watched| watched.borrow_mut().ready())
    }

    /// Arms everything that is watched. Returns whether something has come already, so that the reactor must
    /// not sleep. The remaining sources are not armed then.
    fn arm(&self) -> bool {
        self.watched.iter().any(|watched| watched.borrow_mut().arm())
    }

    /// Starts an operation, or ends it at once with an error.
    fn start_for(&mut self, user: u32, token: u64, op: Op) {
        let refusal = if !op.is_sound() {
            Some(io::ErrorKind::InvalidInput)
        } else if self.in_flight() >= MAX_IN_FLIGHT {
            Some(io::ErrorKind::ResourceBusy)
        } else {
            None
        };

        if let Some(kind) = refusal {
            self.queues[user as usize].push_back(Done { token, op, result: Err(kind.into()) });
            self.untaken += 1;
            return;
        }

        self.writes += usize::from(matches!(op, Op::Write { .. }));
        match &mut self.driver {
            Driver::Uring(ring) => ring.start(user, token, op),
            Driver::Poll(poll) => poll.start(user, token, op),
        }
    }

    fn in_flight(&self) -> usize {
        match &self.driver {
            Driver::Uring(ring) => ring.in_flight(),
            Driver::Poll(poll) => poll.in_flight(),
        }
    }

    /// Hands new operations to the kernel, and collects completions. With `wait`, this sleeps until there is
    /// one, for at most this long.
    fn enter(&mut self, wait: Option<Duration>) -> Result<(), ReactorError> {
        let (queues, untaken, writes) = (&mut self.queues, &mut self.untaken, &mut self.writes);
        let mut wait_for_waker = None;
        let take = |user: u32, done: Done| {
            if user == WAKER_USER {
                wait_for_waker = Some(done.op);
            } else {
                *writes -= usize::from(matches!(done.op, Op::Write { .. }));
                queues[user as usize].push_back(done);
                *untaken += 1;
            }
        };

        match &mut self.driver {
            Driver::Uring(ring) => {
                ring.enter(wait).map_err(ReactorError::Wait)?;
                ring.reap(take);
            }
            Driver::Poll(poll) => {
                poll.enter(wait).map_err(ReactorError::Wait)?;
                poll.reap(take);
            }
        }

        if let Some(op) = wait_for_waker {
            self.start_for(WAKER_USER, 0, op);
        }
        Ok(())
    }
}

/// Opens a file for direct I/O, or for buffered I/O if the file system refuses direct I/O. Returns the file,
/// and whether its I/O is direct. With `create`, a missing file is created.
pub fn open_direct(path: &Path, create: bool) -> io::Result<(File, bool)> {
    let open = |flags| {
        OpenOptions::new().read(true).write(true).create(create).custom_flags(flags).open(path)
    };
    match open(libc::O_DIRECT) {
        Ok(file) => Ok((file, true)),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok((open(0)?, false)),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
