//! All worker processes of an engine, as the engine's main thread sees them.
//!
//! [`Pool`] decides which invocation runs in which worker, and [`Workers`] carries that out. A [`Spawner`]
//! starts the processes on another thread. The engine talks to each process through a channel in shared
//! memory.
//!
//! A root's *session* answers what a function asks for. It holds a worker as an `AcquiredWorker`. The
//! session may end before its function does. Then the invocation is *abandoned*: nothing that the function
//! still does has an effect.
//!
//! The module `start` starts processes, and `end` handles their end. `departure` handles invocations that
//! leave their worker, and `cancelled` those that have to. `held_up` notes when invocations wait for each
//! other. `machine` notices the troubles of this machine, and `memory` its lack of memory. `others` compares
//! it with other engines. `views` lets workers read large values in place. `ahead` starts the workers of a
//! version before it is deployed.

mod acquired;
mod ahead;
mod arena;
mod buffers;
mod cancelled;
mod deaths;
mod departure;
mod end;
mod held_up;
mod long_value;
mod machine;
mod memory;
mod message;
mod others;
mod process;
mod start;
mod values;
mod views;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use halfmoon_channel::{Doorbell, Inbox, SendError};
use halfmoon_host::AcquireError;
use halfmoon_host::metrics::Metrics;
use halfmoon_host::operation::Message;
use halfmoon_registry::manifest::Version;
use halfmoon_transport::{ExposeError, Memory, RegionId};
use halfmoon_wire::FunctionName;
use litemap::LiteMap;
use tokio::sync::oneshot;

use crate::lines::{Author, Lines};
use crate::masks::Masks;
use crate::pool::{Action, Pool, PoolConfig, Ticket, WorkerId};
use crate::probes::StartProbes;
use crate::spawner::{Event, Spawner};
use ahead::Ahead;
use departure::AbandonedInvocation;
use end::{ExitedProcess, LostWorker};
use held_up::AsyncThread;
use machine::DiskChecks;
use memory::HostMemory;
use others::Others;
use process::WorkerProcess;
use start::SlowStarts;
use views::AllViews;

/// Gives other nodes access to memory.
pub trait Expose {
    /// Lets other nodes write to this memory, under the region that is returned.
    fn expose(&mut self, memory: Arc<dyn Memory>) -> Result<RegionId, ExposeError>;
    /// Ends the access to a region.
    fn withdraw(&mut self, region: RegionId);
}

/// A worker, as `status` shows it.
pub struct WorkerStatus {
    /// The process, once it is started.
    pub pid: Option<u32>,
    /// The binary that the worker runs.
    pub version: Version,
    /// The number of invocations that the worker runs.
    pub invocation_count: usize,
    /// One of the invocations.
    pub first_invocation: Option<Arc<Author>>,
}

/// A request for a worker, for an invocation that waits.
struct PendingRequest {
    version: Version,
    function: FunctionName,
    is_root: bool,
    answer: oneshot::Sender<Result<WorkerId, AcquireError>>,
}

/// What a look at a worker has found that needs an action.
enum Finding {
    Greeted,
    /// The hello has named this SDK, which engines decline.
    Outdated(Version, String),
    /// The worker has not said hello in this time.
    Silent(Duration),
    Broken(SendError),
}

/// Which invocations get workers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Admission {
    All,
    /// Roots get no workers. Their callees do, so that the roots that run already can end.
    CalleesOnly,
    Nothing,
}

/// All workers of an engine.
pub struct Workers {
    pool: RefCell<Pool>,
    processes: RefCell<LiteMap<WorkerId, WorkerProcess>>,
    requests: RefCell<BTreeMap<Ticket, PendingRequest>>,
    /// Workers that were assigned to an invocation which has not taken them yet.
    assigned: RefCell<BTreeMap<Ticket, WorkerId>>,
    admission: Cell<Admission>,
    next_ticket: Cell<u64>,
    now: Cell<Duration>,

    /// Workers that wait for their binary.
    without_binary: RefCell<BTreeMap<Version, Vec<WorkerId>>>,
    /// Binaries that the engine must fetch from the storage nodes.
    missing_binaries: RefCell<Vec<Version>>,
    /// The error of each binary's last failed start.
    start_errors: RefCell<BTreeMap<Version, AcquireError>>,
    /// For each binary, how often its start or its fetch has taken too long.
    slow_starts: RefCell<BTreeMap<Version, SlowStarts>>,
    ahead: RefCell<Vec<Ahead>>,
    deaths: RefCell<deaths::Deaths>,
    probes: RefCell<StartProbes>,
    others: RefCell<Others>,
    memory: RefCell<HostMemory>,
    disk_checks: RefCell<DiskChecks>,
    /// Binaries with a function that seems to have failed because it could not use a file. The operator is
    /// warned once for each binary.
    missed_files: RefCell<BTreeSet<Version>>,

    /// Abandoned invocations, in the order of their deadlines.
    abandoned: RefCell<VecDeque<AbandonedInvocation>>,
    /// Abandoned invocations that have ended since the last turn, each with its worker.
    ended_abandoned: RefCell<Vec<(WorkerId, Ticket)>>,
    /// When to search for invocations of cancelled roots next.
    search_cancelled_at: Cell<Duration>,
    /// Workers that have ended or were killed. They are remembered so that their sessions can learn why.
    lost_workers: RefCell<VecDeque<LostWorker>>,
    /// Processes that are gone, but have left messages. They are kept for one turn, so that sessions can take
    /// the messages.
    exited_with_messages: RefCell<Vec<ExitedProcess>>,
    /// Memory of processes that are gone. Other nodes lose their access to it.
    withdrawn_regions: RefCell<Vec<RegionId>>,
    /// See [`Self::limit_locked_arenas`].
    locked_max_bytes: Cell<Option<usize>>,
    views: Rc<AllViews>,
    /// The masks of each namespace that has workers.
    masks: RefCell<BTreeMap<String, Weak<Masks>>>,

    inbox: RefCell<Inbox>,
    spawner: Box<dyn Spawner>,
    doorbell: Doorbell,
    metrics: Arc<Metrics>,
    /// What the functions have logged or printed.
    pub lines: Arc<Lines>,
}

impl Workers {
    /// Makes the host of an engine. It has no workers yet.
    pub fn new(
        config: PoolConfig,
        spawner: Box<dyn Spawner>,
        doorbell: Doorbell,
        metrics: Arc<Metrics>,
    ) -> Rc<Self> {
        Rc::new(Self {
            pool: RefCell::new(Pool::new(config)),
            processes: RefCell::default(),
            requests: RefCell::default(),
            assigned: RefCell::default(),
            admission: Cell::new(Admission::All),
            next_ticket: Cell::new(0),
            now: Cell::new(Duration::ZERO),
            without_binary: RefCell::default(),
            missing_binaries: RefCell::default(),
            start_errors: RefCell::default(),
            slow_starts: RefCell::default(),
            ahead: RefCell::default(),
            deaths: RefCell::default(),
            probes: RefCell::default(),
            others: RefCell::default(),
            memory: RefCell::default(),
            disk_checks: RefCell::default(),
            missed_files: RefCell::default(),
            abandoned: RefCell::default(),
            ended_abandoned: RefCell::default(),
            search_cancelled_at: Cell::default(),
            lost_workers: RefCell::default(),
            exited_with_messages: RefCell::default(),
            withdrawn_regions: RefCell::default(),
            locked_max_bytes: Cell::new(None),
            views: AllViews::new(Arc::clone(&metrics)),
            masks: RefCell::default(),
            inbox: RefCell::new(Inbox::default()),
            spawner,
            doorbell,
            metrics,
            lines: Arc::default(),
        })
    }

    /// Gives no more workers to roots. Roots that already run can finish.
    pub fn drain(&self) {
        self.admission.set(Admission::CalleesOnly);
        // A root that waits for a worker notices that its request is dropped, and stops waiting.
        self.requests.borrow_mut().retain(|_, request| !request.is_root);
    }

    /// Hands out no more workers from now on.
    pub fn stop(&self) {
        self.admission.set(Admission::Nothing);
        self.requests.borrow_mut().clear();
    }

    /// Handles what the spawner and the workers report. Call this at the beginning of each turn. It is cheap
    /// when they report nothing.
    pub fn handle_reports(&self, now: Duration) {
        self.now.set(now);
        self.pool.borrow_mut().tick(now);
        if !self.exited_with_messages.borrow().is_empty() {
            self.remove_exited();
        }
        while let Some(event) = self.spawner.poll() {
            self.handle_event(event);
        }

        self.handle_messages(now);
        if !self.abandoned.borrow().is_empty() || !self.ended_abandoned.borrow().is_empty() {
            self.tend_abandoned(now);
        }
        self.stop_cancelled(now);
        self.tend_views(now);
    }

    /// Removes the processes that were kept for their last messages.
    #[cold]
    fn remove_exited(&self) {
        for ExitedProcess { id, why } in self.exited_with_messages.take() {
            self.remove(id, why);
        }
    }

    /// Frees the places of abandoned invocations that have ended, or had to.
    #[cold]
    fn tend_abandoned(&self, now: Duration) {
        for (id, ticket) in self.ended_abandoned.take() {
            self.note_left(id, ticket);
        }
        self.end_overdue_invocations(now);
    }

    /// Handles what the spawner reports.
    #[cold]
    fn handle_event(&self, event: Event) {
        match event {
            Event::Started { id, pid } => self.note_started(id, pid),
            Event::NotStarted { id, error } => self.handle_failed_start(id, &error),
            Event::NoBinary(id) => self.await_binary(id),
            Event::StartIsOver { id, within } => self.note_start_is_over(id, within),
            Event::Outdated(id) => self.pool.borrow_mut().retire(id),
            Event::HasDescendant(id) => self.kill_for_descendant(id),
            Event::Exited { id, how } => self.handle_exit(id, how),
            Event::KilledForMemory { id, mib } => self.handle_memory_kill(id, mib),
            Event::Stored { version, outcome } => {
                self.start_waiting(version, outcome.map_err(|error| machine::not_stored(&error)));
            }
            Event::DiskChecked(outcome) => self.note_disk_check(outcome),
        }
    }

    /// Takes the messages of all workers, and sends them the answers that had to wait for room.
    fn handle_messages(&self, now: Duration) {
        // The loop borrows the workers. So it only notes which ones need an action, and the actions come
        // after the loop.
        let mut findings = Vec::new();
        for (id, process) in self.processes.borrow_mut().iter_mut() {
            // A hello may come before the spawner's report. But until then, nobody can read the worker's
            // pipes, so it would be unknown when a line was printed.
            if process.is_killed || process.pid.is_none() {
                continue;
            }

            let was_greeted = process.channel.is_greeted();
            process.begin_turn(now);
            process.watch_async_thread();
            if matches!(process.async_thread, AsyncThread::Kept { .. }) {
                self.pool.borrow_mut().note_full_thread(process.version);
            }
            process.notify_those_without_thread();
            let result = self
                .take_messages(*id, process)
                .and_then(|()| process.send_delayed_answers(&self.metrics));
            match result {
                Ok(()) if !was_greeted && process.channel.is_greeted() => {
                    let (version, outdated) = (process.version, process.outdated_sdk.take());
                    self.probes.borrow_mut().note_start(version, outdated.is_none());
                    let outdated = outdated.map(|sdk| Finding::Outdated(version, sdk));
                    findings.push((*id, outdated.unwrap_or(Finding::Greeted)));
                }
                Ok(()) => {
                    if let Some(time) = process.silent_for() {
                        findings.push((*id, Finding::Silent(time)));
                    }
                }
                Err(error) => findings.push((*id, Finding::Broken(error))),
            }
        }

        if !findings.is_empty() {
            self.act_on(findings);
        }
    }

    #[cold]
    fn act_on(&self, findings: Vec<(WorkerId, Finding)>) {
        for (id, finding) in findings {
            match finding {
                Finding::Greeted => self.pool.borrow_mut().ready(id),
                Finding::Outdated(version, sdk) => self.kill_outdated(id, version, &sdk),
                Finding::Silent(time) => self.kill_silent(id, time),
                Finding::Broken(error) => self.kill_broken(id, &error),
            }
        }
    }

    /// Takes messages of one worker.
    #[inline]
    fn take_messages(&self, id: WorkerId, process: &mut WorkerProcess) -> Result<(), SendError> {
        if !process.channel.has_request() {
            return Ok(());
        }
        let note_end = |ticket| self.ended_abandoned.borrow_mut().push((id, ticket));
        process.take_messages(&mut self.inbox.borrow_mut(), note_end)
    }

    /// Carries out what the pool has decided. Returns binaries that must be fetched.
    pub fn carry_out(&self, lanes: &mut impl Expose) -> Vec<Version> {
        for region in self.withdrawn_regions.borrow_mut().drain(..) {
            lanes.withdraw(region);
        }

        loop {
            let action = self.pool.borrow_mut().poll_action();
            match action {
                None => break,
                Some(Action::Spawn(id, version)) => self.create(id, version, lanes),
                Some(Action::Assign(ticket, id)) => self.assign(ticket, id),
                Some(Action::Stop(id)) => self.stop_idle(id),
                Some(Action::Fail(ticket)) => self.fail_request(ticket),
            }
        }

        self.update_metrics();
        self.missing_binaries.take()
    }

    /// Gives a worker to the invocation that waits for it. If the request was dropped, frees the place again.
    fn assign(&self, ticket: Ticket, id: WorkerId) {
        match self.requests.borrow_mut().remove(&ticket) {
            Some(request) => {
                self.assigned.borrow_mut().insert(ticket, id);
                request.answer.send(Ok(id)).ok();
            }
            None => self.note_left(id, ticket),
        }
    }

    /// Tells an invocation that no worker starts for it, and why.
    fn fail_request(&self, ticket: Ticket) {
        let request = self.requests.borrow_mut().remove(&ticket);
        let Some(PendingRequest { version, function, answer, .. }) = request else { return };
        let error = self.start_errors.borrow().get(&version).cloned();
        let error = error.unwrap_or_else(|| AcquireError::DoesNotStart(String::new()));
        answer.send(Err(self.judge_start(version, function, error))).ok();
    }

    /// Sets the number of processors that the workers count on.
    pub fn use_processors(&self, processors: usize) {
        self.pool.borrow_mut().use_processors(processors);
    }

    /// Whether no invocation runs, or waits for a worker.
    #[inline]
    pub fn is_idle(&self) -> bool {
        let pool = self.pool.borrow();
        pool.running_count() + pool.waiting_count() == 0
    }

    fn update_metrics(&self) {
        let Self { pool, metrics, .. } = self;
        let pool = pool.borrow();
        let gauges = [
            (&metrics.workers, pool.worker_count()),
            (&metrics.workers_busy, pool.busy_count()),
            (&metrics.invocations_running, pool.running_count()),
            (&metrics.queue_waiting, pool.waiting_count()),
        ];
        for (gauge, count) in gauges {
            gauge.store(count as u64, Ordering::Relaxed);
        }
    }

    /// Sends the queued messages to the workers. Call this at the end of each turn. Returns whether a message
    /// still waits for room in its channel. If so, the main thread must call this again soon.
    pub fn flush(&self) -> bool {
        let (mut waits, mut findings) = (false, Vec::new());
        for (id, process) in self.processes.borrow_mut().iter_mut() {
            if process.is_killed {
                continue;
            }
            match process.channel.flush() {
                Ok(is_sent) => waits |= !is_sent || !process.delayed_answers.is_empty(),
                Err(error) => findings.push((*id, Finding::Broken(error.into()))),
            }
        }

        if !findings.is_empty() {
            self.act_on(findings);
        }
        waits
    }

    /// Whether a worker has sent something that was not taken yet.
    #[inline]
    pub fn has_message(&self) -> bool {
        let processes = self.processes.borrow();
        processes.values().any(|process| !process.is_killed && process.channel.has_request())
    }

    /// Call this before the main thread sleeps. Returns false if a worker has sent something meanwhile.
    #[inline]
    pub fn prepare_sleep(&self) -> bool {
        let processes = self.processes.borrow();
        let is_quiet =
            processes.values().all(|process| process.is_killed || process.channel.prepare_sleep());
        if !is_quiet {
            processes.values().for_each(|process| process.channel.awake());
        }
        is_quiet
    }

    /// Call this after the main thread has slept.
    #[inline]
    pub fn awake(&self) {
        self.processes.borrow().values().for_each(|process| process.channel.awake());
    }

    /// What each worker does.
    pub fn status(&self) -> Vec<WorkerStatus> {
        let status = |process: &WorkerProcess| WorkerStatus {
            pid: process.pid,
            version: process.version,
            invocation_count: process.invocations.len(),
            first_invocation: process.first_invocation().cloned(),
        };
        self.processes.borrow().values().map(status).collect()
    }

    /// Warns the operator if a function has failed because it could not use a file. The warning names the
    /// settings that give access to files.
    fn explain_missed_file(&self, version: Version, instance: &Author, message: &Message) {
        if let Some(error) = message::missed_file(message)
            && self.spawner.restricts_files()
            && self.missed_files.borrow_mut().insert(version)
        {
            tracing::warn!(
                function = %instance.function,
                "a function has failed ({error}); functions only see files that the settings \
                 `sandbox_read` and `sandbox_write` open for them"
            );
        }
    }
}
