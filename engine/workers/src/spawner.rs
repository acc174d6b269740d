//! Starts and ends worker processes, reads what they print, and writes binaries to disk.
//!
//! All this may block, so the engine's main thread leaves it to a thread of its own, the *spawner thread*.
//! That thread is the parent of all workers, so the kernel kills them when it ends. The processes that
//! workers have started are killed with them: see [`descendants`](crate::descendants). Workers run in a
//! [`Sandbox`].

mod census;
mod child;
mod output;
mod path_watch;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use halfmoon_channel::{EngineSide, Inheritance, SPIN_ENV};
use halfmoon_registry::manifest::Version;
use halfmoon_sandbox::Sandbox;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};

use crate::binaries::{Binaries, Program, StoreError};
use crate::bundles;
use crate::descendants::WorkerMarker;
use crate::pool::WorkerId;
use census::Census;
use child::{Child, End};
pub use output::Label;
use path_watch::PathWatch;

/// The pause between two checks of the workers and their descendants. A function that allocates as fast as it
/// can gains about 100 MiB in that time.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// A build with AddressSanitizer looks for leaks at its end. That needs ptrace, which the sandbox refuses,
/// and so the program would fail.
pub(crate) const LEAKS_VARIABLE: (&str, &str) = ("LSAN_OPTIONS", "detect_leaks=0");
/// Variables that workers get from the engine's own environment.
const INHERITED_VARIABLES: [&str; 6] =
    ["PATH", "LANG", "TZ", "RUST_LOG", "RUST_BACKTRACE", SPIN_ENV];

/// Starts and ends the processes of workers. No call blocks. [`Spawner::poll`] reports the results.
pub trait Spawner {
    /// Starts a worker from a binary. The worker connects to `channel`. Once it has had the
    /// own time `within`, or more if it is a bundle, [`Event::StartIsOver`] follows.
    fn spawn(
        &self,
        id: WorkerId,
        version: Version,
        channel: &EngineSide,
        label: Label,
        within: Duration,
    );

    /// Reports [`Event::HasDescendant`] if a worker has a descendant that may be from `oldest` to `youngest`
    /// old.
    fn look_for_descendants(&self, id: WorkerId, oldest: Duration, youngest: Duration);

    /// Ends a worker.
    fn kill(&self, id: WorkerId);

    /// Puts a binary on disk.
    fn store(&self, version: Version, binary: Vec<u8>);

    /// Tries whether the disk takes a write.
    fn check_disk(&self);

    /// Deletes all binaries on disk but these.
    fn keep(&self, binaries: BTreeSet<Version>);

    /// The next event, if there is one.
    fn poll(&self) -> Option<Event>;

    /// Whether the sandbox limits which files workers can use.
    fn restricts_files(&self) -> bool;
}

/// What a [`Spawner`] reports.
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants say what their fields are")]
pub enum Event {
    /// The worker's process runs.
    Started { id: WorkerId, pid: u32 },
    /// The worker's process could not be started.
    NotStarted { id: WorkerId, error: io::Error },
    /// The worker was not started, because its binary is not on disk.
    NoBinary(WorkerId),
    /// The worker has had all the time that it gets for its start.
    StartIsOver { id: WorkerId, within: Duration },
    /// A path of the sandbox leads to another file than when the worker started. This is reported again and
    /// again, until the worker is gone.
    Outdated(WorkerId),
    /// The answer to [`Spawner::look_for_descendants`].
    HasDescendant(WorkerId),
    /// The worker's process is gone. `how` says how it ended.
    Exited { id: WorkerId, how: String },
    /// The kernel has killed the worker's process for lack of memory. It had about `mib` of that.
    KilledForMemory { id: WorkerId, mib: u64 },
    /// The answer to [`Spawner::store`].
    Stored { version: Version, outcome: Result<(), StoreError> },
    /// The answer to [`Spawner::check_disk`].
    DiskChecked(Result<(), StoreError>),
}

/// What each worker may take of its machine.
#[derive(Clone, Debug)]
pub struct Rations {
    /// A worker that takes more memory with its descendants is killed; 0 means no limit.
    pub memory_mib: u32,
    /// Whether it may poll for messages before it sleeps.
    pub may_poll: bool,
    /// The file in which the kernel counts its kills for lack of memory, in a line `oom_kill N`.
    pub kills_file: PathBuf,
}

/// The handle to the spawner thread.
pub struct ThreadedSpawner {
    orders: Sender<Order>,
    /// Wakes the thread after an order.
    bell: Arc<OwnedFd>,
    events: Receiver<Event>,
    restricts_files: bool,
    thread: Option<JoinHandle<()>>,
}

/// An order to the spawner thread.
enum Order {
    Spawn { id: WorkerId, version: Version, channel: Inheritance, label: Label, within: Duration },
    LookForDescendants { id: WorkerId, begun: Range<Instant> },
    Kill(WorkerId),
    Store { version: Version, binary: Vec<u8> },
    CheckDisk,
    Keep(BTreeSet<Version>),
    Stop,
}

struct SpawnerThread {
    orders: Receiver<Order>,
    bell: Arc<OwnedFd>,
    events: Sender<Event>,
    /// Wakes the engine's main thread after an event.
    wake: Arc<dyn Fn() + Send + Sync>,
    binaries: Binaries,
    sandbox: Arc<Sandbox>,
    marker: WorkerMarker,
    rations: Rations,
    children: BTreeMap<WorkerId, Child>,
    census: Census,
    /// The orders to look for descendants. They wait for the next update of the census.
    searches: Vec<(WorkerId, Range<Instant>)>,
    path_watch: PathWatch,
    check_at: Instant,
}

impl ThreadedSpawner {
    /// Starts the thread, which calls `wake` after each event.
    pub fn start(
        binaries: Binaries,
        sandbox: Arc<Sandbox>,
        marker: WorkerMarker,
        rations: Rations,
        wake: impl Fn() + Send + Sync + 'static,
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
            wake: Arc::new(wake),
            binaries,
            sandbox,
            marker,
            rations,
            children: BTreeMap::new(),
            census: Census::new(),
            searches: Vec::new(),
            path_watch: PathWatch::new(),
            check_at: Instant::now(),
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
    fn spawn(
        &self,
        id: WorkerId,
        version: Version,
        channel: &EngineSide,
        label: Label,
        within: Duration,
    ) {
        self.order(Order::Spawn { id, version, channel: channel.inheritance(), label, within });
    }

    fn look_for_descendants(&self, id: WorkerId, oldest: Duration, youngest: Duration) {
        // The caller has measured the ages a moment ago.
        let now = Instant::now();
        let [first, last] =
            [oldest + CHECK_EVERY, youngest].map(|age| now.checked_sub(age).unwrap_or(now));
        self.order(Order::LookForDescendants { id, begun: first..last });
    }

    fn kill(&self, id: WorkerId) {
        self.order(Order::Kill(id));
    }

    fn store(&self, version: Version, binary: Vec<u8>) {
        self.order(Order::Store { version, binary });
    }

    fn check_disk(&self) {
        self.order(Order::CheckDisk);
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
        self.children.keys().for_each(|id| self.census.kill_descendants_of(*id));
        self.marker.kill_all();
    }

    /// Carries out all waiting orders. Returns false after [`Order::Stop`].
    fn carry_out_orders(&mut self) -> bool {
        while let Ok(order) = self.orders.try_recv() {
            match order {
                Order::Spawn { id, version, channel, label, within } => {
                    let Some(program) = self.binaries.find(version) else {
                        self.report(Event::NoBinary(id));
                        continue;
                    };
                    match self.start_child(id, &program, channel, label, within) {
                        Ok(child) => {
                            let pid = child.pid().as_raw_nonzero().get().unsigned_abs();
                            self.children.insert(id, child);
                            self.report(Event::Started { id, pid });
                        }
                        Err(error) => self.report(Event::NotStarted { id, error }),
                    }
                }
                Order::LookForDescendants { id, begun } => self.searches.push((id, begun)),
                Order::Kill(id) => {
                    if let Some(child) = self.children.get(&id) {
                        child.kill();
                    }
                }
                Order::Store { version, binary } => self.store(version, binary),
                Order::CheckDisk => self.report(Event::DiskChecked(self.binaries.check_disk())),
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

    /// Stores a binary on a thread of its own, because that may take seconds. Each such thread has a worker
    /// that waits for it, so the pool bounds their number.
    fn store(&self, version: Version, binary: Vec<u8>) {
        let (binaries, events) = (self.binaries.clone(), self.events.clone());
        let (wake, binary) = (Arc::clone(&self.wake), Arc::new(binary));
        let is_bundle = bundles::is_bundle(&binary);
        let store = move || {
            events.send(Event::Stored { version, outcome: binaries.store(version, &binary) }).ok();
            wake();
        };
        match std::thread::Builder::new().name("binary".to_owned()).spawn(store.clone()) {
            Ok(_) => {}
            Err(_) if !is_bundle => store(),
            Err(error) => {
                self.report(Event::Stored {
                    version,
                    outcome: Err(StoreError::Bundle(error.into())),
                });
            }
        }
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
        program: &Program,
        channel: Inheritance,
        label: Label,
        within: Duration,
    ) -> io::Result<Child> {
        let mut environment: Vec<(OsString, OsString)> =
            vec![(LEAKS_VARIABLE.0.into(), LEAKS_VARIABLE.1.into())];
        for name in INHERITED_VARIABLES {
            let usual = (name == SPIN_ENV && !self.rations.may_poll).then(|| "0".into());
            if let Some(value) = std::env::var_os(name).or(usual) {
                environment.push((name.into(), value));
            }
        }
        for (name, value) in program.variables()? {
            environment.retain(|(inherited, _)| *inherited != *name);
            environment.push((name.into(), value.into()));
        }
        for (name, value) in channel.environment.into_iter().chain([self.marker.mark(id)]) {
            environment.push((name.into(), value.into()));
        }

        let kills_before = child::count_kills(&self.rations.kills_file);
        let (process, outputs) =
            program.start(&self.sandbox, &self.binaries.runtimes, &environment, &channel.fds)?;
        Child::new(process, outputs, label, program.start_within(within), kills_before)
    }

    /// Waits for an order, for something that a worker prints, or for the end of a worker. If there are
    /// workers, the wait ends in time to check them.
    fn wait(&self) {
        let pipes: Vec<_> =
            self.children.values().flat_map(|child| child.outputs.pipes()).collect();
        let mut fds = vec![PollFd::new(&self.bell, PollFlags::IN)];
        fds.extend(pipes.iter().map(|pipe| PollFd::new(pipe, PollFlags::IN)));
        for child in self.children.values() {
            fds.extend(child.pidfd.iter().map(|pidfd| PollFd::new(pidfd, PollFlags::IN)));
        }

        let timeout = (!self.children.is_empty()).then(|| {
            fds.extend(self.path_watch.descriptor().map(|fd| PollFd::new(fd, PollFlags::IN)));
            let due_at = self.check_at.min(self.path_watch.due_at());
            let pause = due_at.saturating_duration_since(Instant::now());
            Timespec { tv_sec: 0, tv_nsec: pause.min(CHECK_EVERY).subsec_nanos().into() }
        });
        // If the poll is interrupted, the thread's loop simply runs once more.
        rustix::event::poll(&mut fds, timeout.as_ref()).ok();

        // Reading the bell's counter resets it.
        let mut counter = [0; 8];
        rustix::io::read(&self.bell, &mut counter).ok();
    }

    /// Reads what the workers have printed, and handles those that have ended or are out of date.
    fn look_after_children(&mut self) {
        let mut ended = Vec::new();
        for (id, child) in &mut self.children {
            let end = child.reap(&self.rations.kills_file);
            // This comes second, so that the last lines of a process are read, too.
            child.outputs.read();
            let event = end.map(|end| match end {
                End::ForMemory { mib } => Event::KilledForMemory { id: *id, mib },
                End::Other(how) => Event::Exited { id: *id, how: child.outputs.with_summary(how) },
            });
            ended.extend(event.map(|event| (*id, event)));
        }

        for (id, event) in ended {
            let child = self.children.remove(&id);
            self.census.kill_descendants_of(id);
            self.marker.kill_descendants_of(id);
            // Dropping the child removes its directory for temporary files, which the descendants may have
            // used until now.
            drop(child);
            self.report(event);
        }

        if self.children.is_empty() {
            return;
        }
        if let Some(snapshot) = self.path_watch.poll(&self.sandbox) {
            let outdated = self.children.iter().filter(|(_, child)| *child.snapshot() != snapshot);
            outdated.for_each(|(id, _)| self.report(Event::Outdated(*id)));
        }
        if self.check_at <= Instant::now() {
            self.check_children();
            self.check_at = Instant::now() + CHECK_EVERY;
        }
    }

    /// Checks the memory and the start of each worker, and answers the orders to look for descendants. Idle
    /// workers are checked too, because this thread does not know when a worker begins to run something.
    fn check_children(&mut self) {
        let by_pid =
            self.children.iter().map(|(id, child)| (child.pid().as_raw_nonzero().get(), *id));
        self.census.update(&by_pid.collect(), &self.marker);

        let mut events = Vec::new();
        for (id, child) in &mut self.children {
            let (mib, excess) = self.census.weigh(*id, child.pid(), self.rations.memory_mib.into());
            child.note_memory(mib);
            if let Some(excess) = excess {
                child.kill_for(excess);
            }
            if let Some(within) = child.used_up_start(Instant::now()) {
                events.push(Event::StartIsOver { id: *id, within });
            }
        }

        let found =
            self.searches.drain(..).filter(|(id, begun)| self.census.has_begun_in(*id, begun));
        events.extend(found.map(|(id, _)| Event::HasDescendant(id)));
        events.into_iter().for_each(|event| self.report(event));
    }
}
