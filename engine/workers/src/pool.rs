//! Decides which invocation runs in which worker process. The pool's owner starts and stops the processes.
//!
//! [`Shares`] counts the workers and the places in the queue that each function has. Its rules S1 and S2 say
//! whether a function may have another one. The pool adds these rules:
//!
//! - P1. A worker runs functions of one binary. An isolated function has its worker to itself, and other
//!   functions share theirs. An invocation gets a worker of its own only if no shared one has room. For all
//!   its life, a worker belongs to the namespace for which it was started.
//! - P2. Calls never deadlock because all workers are taken. Rule S2 sets aside [`DEPTH_MAX`] workers for
//!   callees, so the deepest callee always finds one. Each of these workers runs one invocation at a time.
//! - P3. The number of invocations that wait is bounded. Further ones are refused at once.
//! - P4. If a worker dies before it is ready, the invocation that has waited longest for its binary fails. So
//!   a binary that cannot start is not retried for ever.
//! - P5. No function keeps the others out, however many invocations it has and however slow they are. By rule
//!   S1, it gets neither all workers nor all places in the queue. A callee counts towards the function of its
//!   root. A worker with many invocations counts towards the root function of one of them.
//! - P6. If several functions may have a worker, the one whose namespace has the fewest workers is served
//!   first. Among these, it is the function that has the fewest itself, and then the one that was served
//!   longest ago. Of the invocations of one function, the deepest is served first, then the oldest.
//! - P7. An invocation may limit how many others share its worker. It gets a worker even if other invocations
//!   keep coming. For that, while it waits, one worker of its root function gets no further invocations until
//!   that worker is idle.
//! - P8. An interpreter uses one processor. So the invocations of a bundle are spread over a worker for each
//!   processor. None of them waits for the start of a worker while it could share another one. The same holds
//!   for the async functions of any binary, for some time after they have filled their thread.
//! - P9. Of one binary, only one worker for each processor starts at a time, or two of an executable. More
//!   would slow each other down, and a burst of short invocations is over before they are ready.
//! - P10. A function *spoils* a worker if that has to end because of it, as after a time limit. The others
//!   there may run for long. So until that worker is gone, the function's trees share workers only with each
//!   other. The further workers that it spoils then count towards its own share.
//! - P11. A deferred invocation lets the others of its function go first, except once in a while.
//! - P12. If the kernel kills a worker for lack of memory, its function is *curbed*: half as many of its
//!   invocations run at once. Otherwise, they would go on killing each other. The curb is eased as they end.
//! - P13. Before a version is deployed, it gets as many workers as those that it replaces have in use. Only
//!   the first of them may take the place of another worker.

mod ahead;
mod assignments;
mod curbs;
mod queues;
mod schedule;
mod spread;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use halfmoon_channel::RunsAs;
use halfmoon_host::counts::Counts;
use halfmoon_host::shares::Shares;
use halfmoon_host::{DEPTH_MAX, Refused, WorkerRequest};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{FunctionName, broken};
use litemap::LiteMap;

use assignments::{Assigned, Assignments, Capacity};
use curbs::Curb;
use queues::{QueueKey, Queues, Waiting};

/// Sizes of an engine's pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolConfig {
    /// The most worker processes. This must be more than [`DEPTH_MAX`], because that many are set aside for
    /// callees. Choose by memory: an idle worker costs its code's pages and the part of its arena that it has
    /// used. This number also bounds how many isolated functions run at once. A caller that waits for its
    /// callee counts as running.
    pub workers_max: usize,
    /// The number of idle workers that are kept, however long they have been idle.
    pub workers_min: usize,
    /// The most invocations that may wait for a worker.
    pub queue_max: usize,
    /// How long a worker beyond `workers_min` is kept idle.
    pub idle_for: Duration,
    /// The number of processors, at least one.
    pub processors: usize,
}

/// The number of a worker process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WorkerId(pub u64);

/// The number of an invocation in the pool, while it waits and while it runs. Later invocations have higher
/// numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// An action that the pool's owner has to carry out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Start a process of this binary. Then call [`Pool::ready`] or [`Pool::exited`].
    Spawn(WorkerId, Version),
    /// Run the invocation in this worker. Then call [`Pool::left`] or [`Pool::exited`].
    Assign(Ticket, WorkerId),
    /// End an idle process. Then call [`Pool::exited`].
    Stop(WorkerId),
    /// Tell the invocation that it gets no worker, because its binary does not start.
    Fail(Ticket),
}

#[derive(Debug)]
struct Worker {
    version: Version,
    /// The namespace of the worker's invocations.
    namespace: String,
    state: WorkerState,
}

impl Worker {
    /// Whether P1 lets the worker run a function of its binary.
    fn may_run(&self, function: &FunctionName) -> bool {
        self.namespace == function.namespace()
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum WorkerState {
    Starting,
    Idle { since: Duration },
    Busy(Box<Assignments>),
    Stopping,
}

/// The pool of one engine.
#[derive(Debug)]
pub struct Pool {
    config: PoolConfig,
    workers: LiteMap<WorkerId, Worker>,
    /// Idle workers, the most recently used last.
    idle_workers: BTreeMap<Version, Vec<WorkerId>>,
    /// Busy workers that may take further invocations.
    open_workers: BTreeSet<(Version, WorkerId)>,
    /// Busy workers, by the function of the root.
    worker_shares: Shares,
    queues: Queues,
    running: RunningCounts,
    /// The workers that are spoiled, with the root functions that have done it (P10).
    spoiled: BTreeSet<(WorkerId, FunctionName)>,
    /// The binaries whose async functions are spread, each with the time until which they are (P8).
    full_until: BTreeMap<Version, Duration>,
    curbs: BTreeMap<FunctionName, Curb>,
    actions: VecDeque<Action>,
    last_worker: u64,
    now: Duration,
    /// No worker has to be stopped before this time.
    first_overdue: Duration,
}

/// How many invocations run.
#[derive(Default, Debug)]
struct RunningCounts {
    by_function: Counts<FunctionName>,
    total: usize,
}

impl PoolConfig {
    /// The sizes for a machine with `cores`.
    #[must_use]
    pub fn for_cores(cores: usize) -> Self {
        Self {
            workers_max: (cores * 16).clamp(32, 256) + DEPTH_MAX,
            workers_min: cores * 2,
            queue_max: 32 * 1024,
            idle_for: Duration::from_mins(1),
            processors: cores.max(1),
        }
    }
}

impl Pool {
    /// An empty pool. `workers_max` is raised above [`DEPTH_MAX`] if it is not.
    #[must_use]
    pub fn new(config: PoolConfig) -> Self {
        let workers_max = config.workers_max.max(DEPTH_MAX + 1);
        Self {
            config: PoolConfig { workers_max, ..config },
            workers: LiteMap::new(),
            idle_workers: BTreeMap::new(),
            open_workers: BTreeSet::new(),
            worker_shares: Shares::new(workers_max - DEPTH_MAX),
            queues: Queues::new(config.queue_max),
            running: RunningCounts::default(),
            spoiled: BTreeSet::new(),
            full_until: BTreeMap::new(),
            curbs: BTreeMap::new(),
            actions: VecDeque::new(),
            last_worker: 0,
            now: Duration::ZERO,
            first_overdue: Duration::MAX,
        }
    }

    /// Sets the number of processors, which falls if other engines use them, too.
    pub fn use_processors(&mut self, processors: usize) {
        let PoolConfig { workers_min, processors, .. } = PoolConfig::for_cores(processors);
        self.config = PoolConfig { workers_min, processors, ..self.config };
        self.first_overdue = self.now;
    }

    /// Sets the time since some fixed moment, and stops workers that have been idle for too long. The time
    /// never goes back.
    pub fn tick(&mut self, now: Duration) {
        self.now = now.max(self.now);
        if self.now >= self.first_overdue {
            self.stop_overdue();
        }
        if !self.curbs.is_empty() {
            self.end_old_curbs();
        }
    }

    #[cold]
    fn stop_overdue(&mut self) {
        let mut idle = self.idle_since();
        idle.sort_unstable();
        let surplus = idle.len().saturating_sub(self.config.workers_min);
        self.first_overdue = Duration::MAX;
        for (since, id) in idle.into_iter().take(surplus) {
            let overdue = since.saturating_add(self.config.idle_for);
            if self.now < overdue {
                self.first_overdue = overdue;
                return;
            }
            self.stop(id);
        }
    }

    /// The idle workers, each with the time at which it became idle.
    fn idle_since(&self) -> Vec<(Duration, WorkerId)> {
        let since = |worker: &Worker| match worker.state {
            WorkerState::Idle { since } => Some(since),
            WorkerState::Starting | WorkerState::Busy(_) | WorkerState::Stopping => None,
        };
        self.workers.iter().filter_map(|(id, worker)| Some((since(worker)?, *id))).collect()
    }

    /// Requests a worker for an invocation. [`Action::Assign`] or [`Action::Fail`] is the answer.
    pub fn request(&mut self, ticket: Ticket, request: WorkerRequest) -> Result<(), Refused> {
        let WorkerRequest {
            version,
            function,
            root,
            concurrency,
            depth,
            recursive,
            runs_as,
            interpreted,
            invocations_max,
            is_deferred,
        } = request;
        if depth >= DEPTH_MAX {
            return Err(Refused::TooDeep);
        }
        let place = self.queues.find_place(&root, depth);
        let place = place.ok_or(Refused::QueueFull { waiting: self.queues.len() })?;

        let invocations_max = match runs_as {
            RunsAs::Process => 1,
            RunsAs::Thread | RunsAs::Task => invocations_max.unwrap_or(usize::MAX),
        };
        let key = QueueKey {
            root,
            depth,
            function,
            recursive,
            runs_as,
            interpreted,
            invocations_max,
            is_deferred,
        };
        let waiting = Waiting { version, concurrency, place };
        if self.queues.is_empty() && self.start_at_once(&key, ticket, &waiting) {
            return Ok(());
        }
        self.queues.add(key, ticket, waiting);
        self.schedule();
        Ok(())
    }

    /// Withdraws an invocation's request for a worker. This has no effect once the invocation has a worker.
    pub fn withdraw(&mut self, ticket: Ticket) {
        self.queues.withdraw(ticket);
    }

    /// Notes that a process is ready.
    pub fn ready(&mut self, id: WorkerId) {
        self.make_idle(id);
        self.schedule();
    }

    /// Notes that an invocation has left its worker. Returns whether the pool's owner has to end the worker,
    /// because it is unfit (see [`Pool::close`]) and runs nothing any more.
    #[must_use]
    pub fn left(&mut self, id: WorkerId, ticket: Ticket) -> bool {
        let Some(Worker { state: WorkerState::Busy(assigned), .. }) = self.workers.get_mut(&id)
        else {
            return false;
        };
        let removed = assigned.remove(ticket, &mut self.worker_shares);
        let (is_empty, is_unfit) = (assigned.is_empty(), assigned.capacity.is_unfit());
        if let Some(Assigned { function, .. }) = removed {
            self.running.remove(&function, 1);
            self.ease_curb(&function);
        }

        if is_empty && !is_unfit {
            self.make_idle(id);
        }
        self.schedule();
        is_empty && is_unfit
    }

    /// Marks a worker as *unfit*: it gets no further invocations, and has to end after its last one.
    pub fn close(&mut self, id: WorkerId) {
        self.close_by(id, Capacity::close_for_good);
    }

    /// Closes a worker because of one of its invocations (P10).
    pub fn spoil(&mut self, id: WorkerId, ticket: Ticket) {
        if let Some(Worker { state: WorkerState::Busy(assigned), .. }) = self.workers.get(&id)
            && !broken!(SpoilerSharesWorkers)
        {
            self.spoiled.extend(assigned.root_of(ticket).map(|root| (id, root.clone())));
        }
        self.close(id);
    }

    /// The root function of a queue, if P10 keeps it apart from the others.
    fn kept_apart<'a>(&self, key: &'a QueueKey) -> Option<&'a FunctionName> {
        self.spoiled.iter().any(|(_, root)| *root == key.root).then_some(&key.root)
    }

    /// Whether a worker with this capacity takes an invocation from a queue.
    fn fits(&self, capacity: &Capacity, key: &QueueKey) -> bool {
        capacity.free_for(key) > 0
            && match &capacity.only_for {
                Some(root) => *root == key.root,
                None => self.kept_apart(key).is_none(),
            }
    }

    /// Replaces a worker as soon as that harms no invocation. A busy worker may stay in use for now, so call
    /// this again later. The last invocations of a closed worker may take long, and such workers must not use
    /// up the pool.
    pub fn retire(&mut self, id: WorkerId) {
        let is_unfit = |worker: &&Worker| match &worker.state {
            WorkerState::Busy(assigned) => assigned.capacity.is_unfit(),
            WorkerState::Starting | WorkerState::Idle { .. } | WorkerState::Stopping => false,
        };
        match self.workers.get(&id).map(|worker| &worker.state) {
            Some(WorkerState::Idle { .. }) => self.stop(id),
            Some(WorkerState::Busy(assigned)) => {
                let unfit_count = self.workers.values().filter(is_unfit).count();
                if !assigned.capacity.is_shared() || unfit_count * 4 < self.config.workers_max {
                    self.close(id);
                }
            }
            Some(WorkerState::Starting | WorkerState::Stopping) | None => {}
        }
    }

    /// Gives a busy worker no further invocations. `close` decides whether that is for now or for good.
    fn close_by(&mut self, id: WorkerId, close: fn(&mut Capacity)) {
        if let Some(Worker { state: WorkerState::Busy(assigned), version, .. }) =
            self.workers.get_mut(&id)
        {
            close(&mut assigned.capacity);
            self.open_workers.remove(&(*version, id));
        }
    }

    /// Notes that a process is gone.
    pub fn exited(&mut self, id: WorkerId) {
        let Some(Worker { version, namespace, state }) = self.workers.remove(&id) else { return };
        self.spoiled.retain(|(spoiled, _)| *spoiled != id);
        match state {
            WorkerState::Busy(assigned) => {
                self.open_workers.remove(&(version, id));
                self.worker_shares.give_back(&assigned.root, assigned.place);
                for function in assigned.functions() {
                    self.running.remove(function, 1);
                }
            }
            WorkerState::Idle { .. } => self.remove_idle(version, id),
            WorkerState::Starting => self.fail_oldest(version, &namespace),
            WorkerState::Stopping => {}
        }
        self.schedule();
    }

    /// By P4, fails the invocation that has waited longest for this binary in a namespace.
    fn fail_oldest(&mut self, version: Version, namespace: &str) {
        let queues = self.queues.iter().filter(|(key, _)| key.function.namespace() == namespace);
        let waiting = queues.flat_map(|(_, queue)| queue);
        let for_version = waiting.filter(|(_, waiting)| waiting.version == version);
        if let Some(oldest) = for_version.map(|(ticket, _)| *ticket).min() {
            self.queues.withdraw(oldest);
            self.actions.push_back(Action::Fail(oldest));
        }
    }

    /// The next action. Actions must be carried out in their order.
    #[inline]
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Takes the next action if that gives this request its worker.
    pub fn poll_assignment(&mut self, ticket: Ticket) -> Option<WorkerId> {
        let Some(&Action::Assign(assigned, id)) = self.actions.front() else { return None };
        let is_own = assigned == ticket || broken!(ForeignAssignmentTaken);
        is_own.then(|| self.actions.pop_front()).map(|_| id)
    }

    /// The namespace to which a worker belongs (P1).
    #[must_use]
    pub fn namespace_of(&self, id: WorkerId) -> Option<&str> {
        self.workers.get(&id).map(|worker| worker.namespace.as_str())
    }

    /// Whether a worker of this binary is starting.
    #[must_use]
    pub fn is_starting(&self, version: Version) -> bool {
        self.workers.values().any(|it| it.version == version && it.state == WorkerState::Starting)
    }

    /// The number of worker processes. Those that start and those that end count, too.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        self.workers.len()
    }

    /// The number of workers that run an invocation.
    #[must_use]
    pub const fn busy_count(&self) -> usize {
        self.worker_shares.taken()
    }

    /// The number of invocations that have a worker.
    #[must_use]
    pub const fn running_count(&self) -> usize {
        self.running.total
    }

    /// The number of invocations that wait for a worker.
    #[must_use]
    pub const fn waiting_count(&self) -> usize {
        self.queues.len()
    }

    /// Starts a worker, if there may be another one. If not, an idle worker has to end first.
    pub fn spawn(&mut self, version: Version, namespace: &str) {
        if self.workers.len() >= self.config.workers_max {
            self.make_room();
        }
        // A worker that is being stopped counts until it is gone. When it exits, `schedule` runs again.
        if self.workers.len() >= self.config.workers_max {
            return;
        }

        self.last_worker += 1;
        let id = WorkerId(self.last_worker);
        let namespace = namespace.to_owned();
        self.workers.insert(id, Worker { version, namespace, state: WorkerState::Starting });
        self.actions.push_back(Action::Spawn(id, version));
    }

    /// Stops the worker that has been idle for longest, unless one is being stopped already.
    fn make_room(&mut self) {
        if self.workers.values().any(|worker| worker.state == WorkerState::Stopping) {
            return;
        }
        if let Some((_, id)) = self.idle_since().into_iter().min() {
            self.stop(id);
        }
    }

    fn stop(&mut self, id: WorkerId) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.state = WorkerState::Stopping;
            let version = worker.version;
            self.remove_idle(version, id);
            self.actions.push_back(Action::Stop(id));
        }
    }

    /// Notes that a worker has started, or runs nothing any more.
    fn make_idle(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        let version = worker.version;
        match &worker.state {
            WorkerState::Idle { .. } | WorkerState::Stopping => return,
            WorkerState::Starting => {}
            WorkerState::Busy(assigned) => {
                self.worker_shares.give_back(&assigned.root, assigned.place);
                self.open_workers.remove(&(version, id));
            }
        }
        worker.state = WorkerState::Idle { since: self.now };
        self.idle_workers.entry(version).or_default().push(id);
        if self.workers.len() > self.config.workers_min {
            self.first_overdue = self.now;
        }
    }

    fn remove_idle(&mut self, version: Version, id: WorkerId) {
        if let Some(idle) = self.idle_workers.get_mut(&version) {
            idle.retain(|other| *other != id);
            if idle.is_empty() {
                self.idle_workers.remove(&version);
            }
        }
    }
}

impl RunningCounts {
    fn of(&self, function: &FunctionName) -> usize {
        self.by_function.of(function)
    }

    fn add(&mut self, function: &FunctionName, count: usize) {
        self.by_function.add(function.clone(), count);
        self.total += count;
    }

    fn remove(&mut self, function: &FunctionName, count: usize) {
        self.by_function.remove(function, count);
        self.total -= count;
    }
}

#[cfg(test)]
mod tests;
