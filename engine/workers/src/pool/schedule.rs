//! Gives workers to invocations that wait.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use halfmoon_host::shares::Place;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::FunctionName;

use super::assignments::{Assignments, Capacity};
use super::queues::{Queue, QueueKey, Waiting};
use super::{Action, Pool, Ticket, Worker, WorkerId, WorkerState};

/// The workers that have yet to start, for invocations that are entitled to a worker now.
#[derive(Default)]
struct Plan {
    workers: Vec<PlannedWorker>,
    /// How many invocations of each queue were promised a place in these workers.
    promised: BTreeMap<QueueKey, usize>,
}

struct PlannedWorker {
    version: Version,
    /// The function of the first invocation that is promised a place.
    first: FunctionName,
    capacity: Capacity,
    /// The root function whose share the worker counts towards.
    root: FunctionName,
    place: Place,
}

/// An invocation that may have a worker now.
struct Candidate {
    ticket: Ticket,
    version: Version,
    placement: Placement,
}

/// Where an invocation runs.
#[derive(Clone, Copy)]
enum Placement {
    /// The invocation runs beside others in this worker.
    Busy(WorkerId),
    /// The invocation runs beside others in the worker with this index in the plan.
    Planned(usize),
    /// The invocation gets the first place in a worker that runs nothing yet.
    Own(Place),
}

/// What has become of an invocation that may have a worker.
#[derive(PartialEq, Eq)]
enum Start {
    /// It has its worker.
    Done,
    /// It waits for the worker with this index in the plan.
    InPlanned(usize),
    /// It waits for a worker that is not planned yet.
    InNew(Place),
}

impl Plan {
    fn promised_to(&self, key: &QueueKey) -> usize {
        self.promised.get(key).copied().unwrap_or(0)
    }
}

impl Pool {
    /// Gives workers to the invocations that are next, and starts the workers that are missing for them.
    ///
    /// If a worker has yet to start, the invocations for it stay in their queues. They are only *promised* a
    /// place in it. Promised places count as taken while this function runs, so that no other invocation gets
    /// them.
    pub(super) fn schedule(&mut self) {
        if self.queues.is_empty() {
            self.queues.forget_gone_functions();
            return;
        }

        let mut starting = self.starting();
        let mut missing = Vec::new();
        let mut plan = Plan::default();
        while let Some((key, Candidate { ticket, version, placement })) = self.next(&plan) {
            let place = match self.start(&key, ticket, version, placement) {
                Start::Done => continue,
                Start::InPlanned(index) => {
                    self.promise(&mut plan, index, key);
                    continue;
                }
                Start::InNew(place) => place,
            };

            self.worker_shares.take(&key.root, place);
            let fits =
                |id| self.workers[id].version == version && self.workers[id].may_run(&key.function);
            match starting.iter().position(fits) {
                Some(index) => _ = starting.swap_remove(index),
                None => missing.push((version, key.function.clone(), key.interpreted)),
            }
            let (root, capacity) =
                (key.root.clone(), Capacity::new(place, self.kept_apart(&key).cloned()));
            plan.workers.push(PlannedWorker {
                version,
                first: key.function.clone(),
                capacity,
                root,
                place,
            });
            let index = plan.workers.len() - 1;
            self.promise(&mut plan, index, key);
        }

        self.close_shared_workers(&plan);

        // The promises end here. They are made again at the next call.
        for PlannedWorker { root, place, .. } in plan.workers {
            self.worker_shares.give_back(&root, place);
        }
        for (key, count) in plan.promised {
            self.running.remove(&key.function, count);
        }

        self.queues.forget_gone_functions();
        for (version, function, interpreted) in missing {
            self.spawn_in_turn(version, function.namespace(), interpreted);
        }
    }

    /// Gives a worker to an invocation that no other one is ahead of. Returns `false` if it has to wait.
    pub(super) fn start_at_once(
        &mut self,
        key: &QueueKey,
        ticket: Ticket,
        waiting: &Waiting,
    ) -> bool {
        let placement = self.find_placement(&Plan::default(), key, waiting);
        placement.is_some_and(|at| self.start(key, ticket, waiting.version, at) == Start::Done)
    }

    /// Gives an invocation to its worker, unless that has yet to start.
    fn start(&mut self, key: &QueueKey, ticket: Ticket, version: Version, at: Placement) -> Start {
        match at {
            Placement::Busy(id) => {
                self.assign(key, ticket, id);
                if self.spreads(key, version) {
                    self.spawn_ahead(key, version);
                }
            }
            Placement::Own(place) => {
                let Some(id) = self.take_idle(version, &key.function) else {
                    return Start::InNew(place);
                };
                self.worker_shares.take(&key.root, place);
                self.use_idle(id, key, place);
                self.assign(key, ticket, id);
            }
            Placement::Planned(index) => return Start::InPlanned(index),
        }
        Start::Done
    }

    /// The workers that are already starting.
    fn starting(&self) -> Vec<WorkerId> {
        let starting = self.workers.iter().filter(|(_, it)| it.state == WorkerState::Starting);
        starting.map(|(id, _)| *id).collect()
    }

    /// The invocation that is served next, by P6, and its queue.
    fn next(&self, plan: &Plan) -> Option<(QueueKey, Candidate)> {
        let candidates = self.queues.iter().filter_map(|(key, queue)| {
            let candidate = self.candidate(plan, key, queue)?;
            Some((key, candidate))
        });
        let next = candidates.min_by_key(|(key, candidate)| {
            let QueueKey { root, depth, .. } = key;
            (
                self.worker_shares.of_namespace(root),
                self.worker_shares.of(root),
                self.queues.last_served(root),
                Reverse(*depth),
                self.queues.gives_way(key),
                candidate.ticket,
            )
        });
        next.map(|(key, candidate)| (key.clone(), candidate))
    }

    /// The next invocation of one queue, if it may have a worker now.
    fn candidate(&self, plan: &Plan, key: &QueueKey, queue: &Queue) -> Option<Candidate> {
        let promised = plan.promised_to(key);
        if queue.len() <= promised {
            return None;
        }

        // Usually, the oldest invocation represents its whole queue. But if each invocation needs a worker of
        // its own, each worker must have the binary of its invocation. So in that case, the invocations that
        // were promised a worker are skipped.
        let skipped = if key.invocations_max == 1 { promised } else { 0 };
        let (ticket, waiting) = queue.iter().nth(skipped)?;
        let placement = self.find_placement(plan, key, waiting)?;
        Some(Candidate { ticket: *ticket, version: waiting.version, placement })
    }

    /// Finds a worker for an invocation, if it may have one now.
    fn find_placement(&self, plan: &Plan, key: &QueueKey, waiting: &Waiting) -> Option<Placement> {
        let Waiting { version, concurrency, .. } = *waiting;
        let is_at_limit = concurrency > 0 && self.running.of(&key.function) >= concurrency as usize;
        if (is_at_limit || self.is_curbed(&key.function)) && !key.recursive {
            return None;
        }

        let has_room = |id: &WorkerId| match self.workers.get(id) {
            Some(worker @ Worker { state: WorkerState::Busy(assigned), .. }) => {
                self.fits(&assigned.capacity, key) && worker.may_run(&key.function)
            }
            Some(_) | None => false,
        };
        let open = self.open_workers.range((version, WorkerId(0))..);
        let first = open.take_while(|(of, _)| *of == version).map(|(_, id)| *id).find(has_room);
        if let Some(id) = if self.spreads(key, version) {
            first.and_then(|_| self.least_busy(key, version))
        } else {
            first
        } {
            return Some(Placement::Busy(id));
        }

        let planned = plan.workers.iter().position(|worker| {
            worker.version == version
                && worker.first.namespace() == key.function.namespace()
                && self.fits(&worker.capacity, key)
        });
        if let Some(index) = planned {
            return Some(Placement::Planned(index));
        }

        self.worker_shares.find(&key.root, key.depth).map(Placement::Own)
    }

    /// Promises places in a planned worker to as many invocations of a queue as the worker has room for.
    fn promise(&mut self, plan: &mut Plan, index: usize, key: QueueKey) {
        let waiting = self.queues.len_of(&key) - plan.promised_to(&key);
        let capacity = &mut plan.workers[index].capacity;
        let count = waiting.min(capacity.free_for(&key));
        capacity.add(&key, count);
        self.running.add(&key.function, count);
        *plan.promised.entry(key).or_default() += count;
    }

    /// Takes the most recently used idle worker that may run this function.
    fn take_idle(&mut self, version: Version, function: &FunctionName) -> Option<WorkerId> {
        let idle = self.idle_workers.get_mut(&version)?;
        let may_run = |id| self.workers.get(id).is_some_and(|worker| worker.may_run(function));
        let index = idle.iter().rposition(may_run)?;
        Some(idle.remove(index))
    }

    /// Begins to use an idle worker.
    fn use_idle(&mut self, id: WorkerId, key: &QueueKey, place: Place) {
        let capacity = Capacity::new(place, self.kept_apart(key).cloned());
        if let Some(worker) = self.workers.get_mut(&id) {
            let assignments = Assignments::new(key.root.clone(), place, capacity);
            worker.state = WorkerState::Busy(Box::new(assignments));
            self.open_workers.insert((worker.version, id));
        }
    }

    /// Gives an invocation to a worker that has room for it.
    fn assign(&mut self, key: &QueueKey, ticket: Ticket, id: WorkerId) {
        self.queues.remove_served(key, ticket);
        if let Some(Worker { state: WorkerState::Busy(assigned), version, .. }) =
            self.workers.get_mut(&id)
        {
            assigned.add(ticket, key);
            if !assigned.capacity.is_shared() {
                self.open_workers.remove(&(*version, id));
            }
        }

        self.running.add(&key.function, 1);
        self.actions.push_back(Action::Assign(ticket, id));
    }

    /// Applies P7. If a waiting invocation limits how many others share its worker, closes one worker of its
    /// root function.
    fn close_shared_workers(&mut self, plan: &Plan) {
        if self.open_workers.is_empty() {
            return;
        }

        let mut roots = BTreeSet::new();
        for (key, queue) in self.queues.iter() {
            let is_limited = key.invocations_max < usize::MAX;
            if is_limited && queue.len() > plan.promised_to(key) {
                roots.insert(key.root.clone());
            }
        }
        for root in roots {
            if let Some(id) = self.shared_worker_to_close(&root) {
                self.close_by(id, Capacity::close);
            }
        }
    }

    /// Finds the worker that runs the fewest invocations, among the shared workers of a root function.
    /// Returns `None` if one of these workers is closed already.
    fn shared_worker_to_close(&self, root: &FunctionName) -> Option<WorkerId> {
        let mut fewest: Option<(usize, WorkerId)> = None;
        for (id, worker) in &self.workers {
            let WorkerState::Busy(assigned) = &worker.state else { continue };
            if assigned.root != *root || !assigned.capacity.is_shared() {
                continue;
            }
            if assigned.capacity.is_closed() {
                return None;
            }
            let candidate = (assigned.len(), *id);
            if fewest.is_none_or(|fewest| candidate < fewest) {
                fewest = Some(candidate);
            }
        }
        fewest.map(|(_, id)| id)
    }
}
