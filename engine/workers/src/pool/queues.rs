//! The invocations that wait for a worker.

use std::collections::BTreeMap;

use halfmoon_channel::RunsAs;
use halfmoon_host::shares::{Place, Shares};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::FunctionName;

use super::Ticket;

/// A deferred invocation goes first once in so many times, so that it ends under any load. The number is a
/// prime, so that no function which takes turns with others always misses it.
const DEFERRED_FIRST_EVERY: u64 = 29;

/// What decides which queue an invocation waits in. The invocations in one queue differ only in their age and
/// in the version of their binary, and the oldest is served first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct QueueKey {
    /// The function of the root.
    pub(super) root: FunctionName,
    /// The depth in the tree of calls; a root is at 0.
    pub(super) depth: usize,
    pub(super) function: FunctionName,
    /// Whether a direct or indirect caller runs the same function.
    pub(super) recursive: bool,
    pub(super) runs_as: RunsAs,
    /// Whether the function is in a bundle.
    pub(super) interpreted: bool,
    /// The most invocations in the worker, this one included.
    pub(super) invocations_max: usize,
    /// Whether the invocations let others go first.
    pub(super) is_deferred: bool,
}

/// An invocation that waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) version: Version,
    /// How many invocations of the function may run at once; 0 means any number.
    pub(super) concurrency: u32,
    /// The place that the invocation takes among all that wait.
    pub(super) place: Place,
}

/// The invocations of one queue. Those with lower tickets are older.
pub(super) type Queue = BTreeMap<Ticket, Waiting>;

/// All invocations that wait.
#[derive(Debug)]
pub(super) struct Queues {
    queues: BTreeMap<QueueKey, Queue>,
    /// The queue in which each invocation waits.
    key_of: BTreeMap<Ticket, QueueKey>,
    /// The places in the queues, by the function of the root.
    shares: Shares,
    /// For each root function, the value of `served_count` when the function was last served.
    last_served: BTreeMap<FunctionName, u64>,
    /// How many invocations have got a worker so far.
    served_count: u64,
}

impl Queues {
    pub(super) const fn new(places: usize) -> Self {
        Self {
            queues: BTreeMap::new(),
            key_of: BTreeMap::new(),
            shares: Shares::new(places),
            last_served: BTreeMap::new(),
            served_count: 0,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&QueueKey, &Queue)> {
        self.queues.iter()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// The number of invocations that wait.
    pub(super) const fn len(&self) -> usize {
        self.shares.taken()
    }

    /// The number of invocations that wait in one queue.
    pub(super) fn len_of(&self, key: &QueueKey) -> usize {
        self.queues.get(key).map_or(0, BTreeMap::len)
    }

    /// Finds a place for an invocation at this depth, if it may wait.
    pub(super) fn find_place(&self, root: &FunctionName, depth: usize) -> Option<Place> {
        self.shares.find(root, depth)
    }

    pub(super) fn add(&mut self, key: QueueKey, ticket: Ticket, waiting: Waiting) {
        // A new function goes behind those that wait already. Otherwise, one that comes and goes would be
        // served before them again and again.
        self.last_served.entry(key.root.clone()).or_insert(self.served_count);
        self.shares.take(&key.root, waiting.place);
        self.key_of.insert(ticket, key.clone());
        self.queues.entry(key).or_default().insert(ticket, waiting);
    }

    /// Notes that an invocation has got a worker, and removes it if it has waited.
    pub(super) fn remove_served(&mut self, key: &QueueKey, ticket: Ticket) {
        self.remove(key, ticket);
        self.served_count += 1;
        if let Some(last_served) = self.last_served.get_mut(&key.root) {
            *last_served = self.served_count;
        }
    }

    /// Removes an invocation that does not wait any more, if it is here.
    pub(super) fn withdraw(&mut self, ticket: Ticket) {
        if let Some(key) = self.key_of.get(&ticket).cloned() {
            self.remove(&key, ticket);
            self.forget_gone_functions();
        }
    }

    fn remove(&mut self, key: &QueueKey, ticket: Ticket) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        let Some(waiting) = queue.remove(&ticket) else { return };
        if queue.is_empty() {
            self.queues.remove(key);
        }
        self.key_of.remove(&ticket);
        self.shares.give_back(&key.root, waiting.place);
    }

    /// Whether a queue has to let the other kind go first now (P11).
    pub(super) const fn gives_way(&self, key: &QueueKey) -> bool {
        key.is_deferred != self.served_count.is_multiple_of(DEFERRED_FIRST_EVERY)
    }

    /// When the function of a root was last served. A lower number means longer ago.
    pub(super) fn last_served(&self, root: &FunctionName) -> Option<u64> {
        self.last_served.get(root).copied()
    }

    /// Forgets when a function was last served, if none of its invocations wait.
    pub(super) fn forget_gone_functions(&mut self) {
        let Self { last_served, shares, .. } = self;
        if !last_served.is_empty() {
            last_served.retain(|root, _| shares.of(root) > 0);
        }
    }
}
