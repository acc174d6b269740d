//! Starts and ends worker processes, reads what they print, and writes binaries to disk.
//!
//! All this may block, so the engine's main thread leaves it to a thread of its own, the *spawner thread*.
//! That thread is the parent of all workers, so the kernel kills them when it ends. The processes that
//! workers have started are killed with them: see [`descendants`](crate::descendants). Workers run in a
//! [`Sandbox`].

mod child;
mod output;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use halfmoon_channel::{EngineSide, Inheritance};
use halfmoon_roots::manifest::Version;
use halfmoon_sandbox::Sandbox;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};

use crate::binaries::{self, Binaries, StoreError};
use crate::descendants::WorkerMarker;
use crate::pool::WorkerId;

use child::Child;

/// The pause between two checks of the memory that workers take. A function that allocates as fast as it can
/// gains about 100 MiB in that time.
const CHECK_MEMORY_EVERY: Duration = Duration::from_millis(100);
/// Variables that workers get from the engine's own environment.
const INHERITED_VARIABLES: [&str; 6] =
    ["PATH", "LANG", "TZ", "RUST_LOG", "RUST_BACKTRACE", "HALFMOON_SPIN"];

/// A text that says what a worker runs now. It is logged with each line that the worker prints.
pub(crate) type Label = Arc<Mutex<String>>;

/// Starts and ends the processes of workers. No call blocks. [`Spawner::poll`] reports the results.
pub(crate) trait Spawner {
    /// Starts a worker from the program at `path`. The worker connects to `channel`.
    fn spawn(&self, id: WorkerId, path: PathBuf, channel: &EngineSide, label: Label);

    /// Ends a worker.
    fn kill(&self, id: WorkerId);

    /// Puts a binary on disk.
    fn store(&self, version: Version, binary: Vec<u8>);

    /// Deletes all binaries on disk but these.
    fn keep(&self, binaries: BTreeSet<Version>);

    /// The next event, if there is one.
    fn poll(&self) -> Option<Event>;

    /// Whether the sandbox limits which files workers can use.
    fn restricts_files(&self) -> bool;
}

/// What a [`Spawner`] reports.
#[derive(Debug)]
pub(crate) enum Event {
    Started {
        id: WorkerId,
        pid: u32,
    },
    NotStarted {
        id: WorkerId,
        error: io::Error,
    },
    /// The worker's process is gone. `how` says how it ended.
    Exited {
        id: WorkerId,
        how: String,
    },
    Stored {
        version: Version,
        outcome: Result<PathBuf, StoreError>,
    },
}

/// The handle to the spawner thread.
pub(crate) struct ThreadedSpawner {
    orders: Sender<Order>,
    /// Wakes the thread after an order.
    bell: Arc<OwnedFd>,
    events: Receiver<Event>,
    restricts_files: bool,
    thread: Option<JoinHandle<()>>,
}

/// An order to the spawner thread.
enum Order {
    Spawn { id: WorkerId, program: PathBuf, channel: Inheritance, label: Label },
    Kill(WorkerId),
    Store { version: Version, binary: Vec<u8> },
    Keep(BTreeSet<Version>),
    Stop,
}

struct SpawnerThread {
    orders: Receiver<Order>,
    bell: Arc<OwnedFd>,
    events: Sender<Event>,
    /// Wakes the engine's main thread after an event.
    wake: Box<dyn Fn() + Send>,
    binaries: Binaries,
    sandbox: Arc<Sandbox>,
    marker: WorkerMarker,
    /// Memory that one worker may take, in MiB; 0 means no limit.
    memory_mib: u32,
    children: BTreeMap<WorkerId, Child>,
    check_memory_at: Instant,
}

impl ThreadedSpawner {
    /// Starts the thread, which calls `wake` after each event. A worker that takes more than `memory_mib` of
    /// memory is killed; 0 means no limit.
    pub(crate) fn start(
        binaries: Binaries,
        sandbox: Arc<Sandbox>,
        marker: WorkerMarker,
        memory_mib: u32,
        wake: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let bell = Arc::new(rustix::event::eventfd(0, flags)?);
        let (order_sender, order_receiver) = channel();
        let (event_sender, event_receiver) = channel();
        let restricts_files = sandbox.restricts_files();
        let thread_state = SpawnerThread {
            orders: order_receiver,
            bell: Arc::clone(&bell),
            events: event_sender,
            wake: Box::new(wake),
            binaries,
            sandbox,
            marker,
            memory_mib,
            children: BTreeMap::new(),
            check_memory_at: Instant::now(),
        };

        let thread = std::thread::Builder::new()
            .name("spawner".to_owned())
            .spawn(move || thread_state.run())?;
        Ok(Self {
            orders: order_sender,
            bell,
            events: event_receiver,
            restricts_files,
            thread: Some(thread),
        })
    }

    /// Sends an order to the thread. Never blocks.
    fn order(&self, order: Order) {
        if self.orders.send(order).is_err() {
            tracing::error!("the thread that starts workers has ended");
        }
        // The write fails only if the bell's counter is full. Then the thread is about to wake anyway.
        rustix::io::write(&self.bell, &1_u64.to_ne_bytes()).ok();
    }
}

impl Spawner for ThreadedSpawner {
    fn spawn(&self, id: WorkerId, program: PathBuf, channel: &EngineSide, label: Label) {
        self.order(Order::Spawn { id, program, channel: channel.inheritance(), label });
    }

    fn kill(&self, id: WorkerId) {
        self.order(Order::Kill(id));
    }

    fn store(&self, version: Version, binary: Vec<u8>) {
        self.order(Order::Store { version, binary });
    }

    fn keep(&self, binaries: BTreeSet<Version>) {
        self.order(Order::Keep(binaries));
    }

    fn poll(&self) -> Option<Event> {
        self.events.try_recv().ok()
    }

    fn restricts_files(&self) -> bool {
        self.restricts_files
    }
}

impl Drop for ThreadedSpawner {
    fn drop(&mut self) {
        self.order(Order::Stop);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that starts workers has panicked");
        }
    }
}

impl SpawnerThread {
    fn run(mut self) {
        // Every child inherits this, so no set-user-id program gets more rights than this process has.
        if let Err(error) = rustix::thread::set_no_new_privs(true) {
            tracing::warn!(%error, "workers run without no_new_privs");
        }

        while self.carry_out_orders() {
            self.wait();
            self.look_after_children();
        }

        self.children.values().for_each(Child::kill);
        self.children.values().for_each(Child::wait);
        self.marker.kill_all();
    }

    /// Carries out all waiting orders. Returns false after [`Order::Stop`].
    fn carry_out_orders(&mut self) -> bool {
        while let Ok(order) = self.orders.try_recv() {
            match order {
                Order::Spawn { id, program, channel, label } => {
                    match self.start_child(id, &program, channel, label) {
                        Ok(child) => {
                            let pid = child.pid().as_raw_nonzero().get().unsigned_abs();
                            self.children.insert(id, child);
                            self.report(Event::Started { id, pid });
                        }
                        Err(error) => self.report(Event::NotStarted { id, error }),
                    }
                }
                Order::Kill(id) => {
                    if let Some(child) = self.children.get(&id) {
                        child.kill();
                    }
                }
                Order::Store { version, binary } => {
                    let outcome = self.binaries.store(version, &binary);
                    self.report(Event::Stored { version, outcome });
                }
                Order::Keep(binaries) => {
                    if let Err(error) = self.binaries.keep(&binaries) {
                        tracing::warn!(%error, "cannot delete unused binaries");
                    }
                }
                Order::Stop => return false,
            }
        }
        true
    }

    fn report(&self, event: Event) {
        // Sending fails only if the engine is ending.
        self.events.send(event).ok();
        (self.wake)();
    }

    /// Starts a worker process, which inherits the engine's channel to it.
    fn start_child(
        &self,
        id: WorkerId,
        program: &Path,
        channel: Inheritance,
        label: Label,
    ) -> io::Result<Child> {
        let mut environment: Vec<(OsString, OsString)> = Vec::new();
        for name in INHERITED_VARIABLES {
            if let Some(value) = std::env::var_os(name) {
                environment.push((name.into(), value));
            }
        }
        for (name, value) in channel.environment.into_iter().chain([self.marker.mark(id)]) {
            environment.push((name.into(), value.into()));
        }

        let (process, outputs) =
            binaries::start(&self.sandbox, program, &environment, &channel.fds)?;
        Child::new(process, outputs, label)
    }

    /// Waits for an order, for something that a worker prints, or for the end of a worker. If the memory of
    /// workers is limited, the wait ends in time to check it.
    fn wait(&self) {
        let mut fds = vec![PollFd::new(&self.bell, PollFlags::IN)];
        for child in self.children.values() {
            fds.push(PollFd::new(&child.pidfd, PollFlags::IN));
            for pipe in child.outputs.iter().filter_map(|output| output.pipe()) {
                fds.push(PollFd::new(pipe, PollFlags::IN));
            }
        }

        let timeout = self.must_check_memory().then(|| {
            let pause = self.check_memory_at.saturating_duration_since(Instant::now());
            Timespec { tv_sec: 0, tv_nsec: pause.min(CHECK_MEMORY_EVERY).subsec_nanos().into() }
        });
        // If the poll is interrupted, the thread's loop simply runs once more.
        rustix::event::poll(&mut fds, timeout.as_ref()).ok();

        // Reading the bell's counter resets it.
        let mut counter = [0; 8];
        rustix::io::read(&self.bell, &mut counter).ok();
    }

    /// Reads what the workers have printed, and handles those that have ended or take too much memory.
    fn look_after_children(&mut self) {
        let mut ended = Vec::new();
        for (id, child) in &mut self.children {
            child.read_outputs();
            if let Some(how) = child.reap() {
                ended.push((*id, how));
            }
        }

        for (id, how) in ended {
            let child = self.children.remove(&id);
            self.marker.kill_descendants_of(id);
            // Dropping the child removes its directory for temporary files, which the descendants may have
            // used until now.
            drop(child);
            self.report(Event::Exited { id, how });
        }

        if self.must_check_memory() && self.check_memory_at <= Instant::now() {
            for child in self.children.values_mut() {
                child.limit_memory(self.memory_mib.into());
            }
            self.check_memory_at = Instant::now() + CHECK_MEMORY_EVERY;
        }
    }

    /// Whether there are workers, and their memory is limited. Idle ones count too, because this thread does
    /// not know when a worker begins to run something.
    fn must_check_memory(&self) -> bool {
        self.memory_mib > 0 && !self.children.is_empty()
    }
}

fn read_label(label: &Label) -> String {
    label.lock().unwrap_or_else(PoisonError::into_inner).clone()
}
