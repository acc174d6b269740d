//! The invocations that are assigned to one worker, and how many more it has room for.

use std::collections::BTreeMap;

use halfmoon_channel::RunsAs;
use halfmoon_channel::limits::{TASKS_MAX, THREADS_MAX};
use halfmoon_host::counts::Counts;
use halfmoon_host::shares::{Place, Shares};
use halfmoon_wire::FunctionName;

use super::{QueueKey, Ticket};

/// How many invocations a worker runs, and how many it may run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Capacity {
    /// Invocations that run on a thread of their own.
    threads: usize,
    /// Async invocations.
    tasks: usize,
    /// The most invocations that may run here at once. It is the lowest limit of any invocation that the
    /// worker has got since it was last idle.
    invocations_max: usize,
    /// Whether the worker gets no further invocations.
    is_closed: bool,
    /// Whether the worker ends once it is idle.
    is_unfit: bool,
    /// Set if the worker takes only the trees of this function, until it is idle.
    pub(super) only_for: Option<FunctionName>,
}

/// The invocations that are assigned to one worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Assignments {
    pub(super) capacity: Capacity,
    /// A busy worker takes one place in the pool's [`Shares`]. This is the kind of that place.
    pub(super) place: Place,
    /// The function whose share the worker counts towards. It is the root function of one of the invocations.
    pub(super) root: FunctionName,
    invocations: BTreeMap<Ticket, Assigned>,
    /// The number of invocations in this worker, by the function of their root.
    roots: Counts<FunctionName>,
}

/// An invocation that is assigned to a worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Assigned {
    pub(super) function: FunctionName,
    /// The function of its root.
    root: FunctionName,
    runs_as: RunsAs,
}

impl Capacity {
    /// The capacity of an empty worker with this place.
    pub(super) const fn new(place: Place, only_for: Option<FunctionName>) -> Self {
        let invocations_max = match place {
            Place::Shared => usize::MAX,
            // By rule P2 of the pool, a worker that is set aside runs one invocation.
            Place::Aside => 1,
        };
        Self { threads: 0, tasks: 0, invocations_max, is_closed: false, is_unfit: false, only_for }
    }

    /// How many more invocations from a queue the worker has room for.
    pub(super) fn free_for(&self, key: &QueueKey) -> usize {
        if self.is_closed {
            return 0;
        }
        let (taken, slots) = match key.runs_as {
            RunsAs::Process | RunsAs::Thread => (self.threads, THREADS_MAX),
            RunsAs::Task => (self.tasks, TASKS_MAX),
        };
        let free_slots = (slots as usize).saturating_sub(taken);
        let invocations_max = self.invocations_max.min(key.invocations_max);
        free_slots.min(invocations_max.saturating_sub(self.threads + self.tasks))
    }

    /// Adds this many invocations from a queue.
    pub(super) fn add(&mut self, key: &QueueKey, count: usize) {
        *self.count_of(key.runs_as) += count;
        self.invocations_max = self.invocations_max.min(key.invocations_max);
    }

    const fn count_of(&mut self, runs_as: RunsAs) -> &mut usize {
        match runs_as {
            RunsAs::Process | RunsAs::Thread => &mut self.threads,
            RunsAs::Task => &mut self.tasks,
        }
    }

    /// Whether the worker may run several invocations at once.
    pub(super) const fn is_shared(&self) -> bool {
        self.invocations_max > 1
    }

    /// Gives the worker no further invocations until it is idle.
    pub(super) const fn close(&mut self) {
        self.is_closed = true;
    }

    /// Gives the worker no further invocations, and marks it to be ended when it is idle.
    pub(super) const fn close_for_good(&mut self) {
        (self.is_closed, self.is_unfit) = (true, true);
    }

    pub(super) const fn is_unfit(&self) -> bool {
        self.is_unfit
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.is_closed
    }
}

impl Assignments {
    pub(super) const fn new(root: FunctionName, place: Place, capacity: Capacity) -> Self {
        Self { capacity, place, root, invocations: BTreeMap::new(), roots: Counts::new() }
    }

    pub(super) fn add(&mut self, ticket: Ticket, key: &QueueKey) {
        let QueueKey { function, root, runs_as, .. } = key.clone();
        self.capacity.add(key, 1);
        self.roots.add(root.clone(), 1);
        self.invocations.insert(ticket, Assigned { function, root, runs_as });
    }

    /// Removes an invocation. The worker counts towards the share of one root function. If that function has
    /// no invocation left here, the worker counts towards another one that has.
    pub(super) fn remove(
        &mut self,
        ticket: Ticket,
        worker_shares: &mut Shares,
    ) -> Option<Assigned> {
        let removed = self.invocations.remove(&ticket)?;
        *self.capacity.count_of(removed.runs_as) -= 1;
        self.roots.remove(&removed.root, 1);

        if let Some(other_root) = self.roots.first()
            && self.roots.of(&self.root) == 0
        {
            worker_shares.give_back(&self.root, self.place);
            worker_shares.take(other_root, self.place);
            self.root = other_root.clone();
        }
        Some(removed)
    }

    /// The root function of an invocation here.
    pub(super) fn root_of(&self, ticket: Ticket) -> Option<&FunctionName> {
        self.invocations.get(&ticket).map(|assigned| &assigned.root)
    }

    /// The function of each invocation here.
    pub(super) fn functions(&self) -> impl Iterator<Item = &FunctionName> {
        self.invocations.values().map(|assigned| &assigned.function)
    }

    pub(super) fn len(&self) -> usize {
        self.invocations.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.invocations.is_empty()
    }
}
