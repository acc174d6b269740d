//! Puts the commits that an engine applies into the queues of its readers. A commit costs only as much as it
//! has changes, and readers who want them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures_util::future::select;
use halfmoon_api::feeds::EventKind;
use halfmoon_roots::command::NotDone;
use halfmoon_roots::data::Reply;
use halfmoon_roots::feeds::{Applied, FeedCommand, Following, Keys, Wanted};
use halfmoon_wire::feed::Commit;
use halfmoon_wire::{SeqNum, broken};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::{Cursor, Event};

/// The most commits that a pump takes at once.
const COMMITS_AT_ONCE: usize = 256;

/// The bounds on the memory of readers. The simulator lowers them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most bytes of events in the queue of one reader, but for the last event.
    pub queue_bytes: usize,
    /// The most bytes of the events in all queues. Beyond that, all queues are emptied.
    pub queued_bytes: usize,
    /// About the most bytes of one read of earlier commits, and of one page of a snapshot.
    pub read_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { queue_bytes: 4 << 20, queued_bytes: 64 << 20, read_bytes: 256 << 10 }
    }
}

/// The way to an engine.
pub trait Engine {
    /// Hands a command to the engine's thread. If that is not possible, the command is dropped.
    fn send(&self, command: FeedCommand);
    /// Runs a pump in a task of its own.
    fn spawn(&self, pump: Pump);
}

/// What the readers at one engine share.
pub struct Hub<E> {
    engine: E,
    shared: Arc<Shared>,
}

struct Shared {
    /// The tables that have readers.
    tables: Mutex<BTreeMap<String, Weak<Table>>>,
    queued_bytes: Arc<AtomicUsize>,
    limits: Limits,
}

/// A table that the engine follows. Its readers own it.
struct Table {
    queues: Mutex<Queues>,
    /// The pump ends when this is dropped.
    _pump: oneshot::Sender<()>,
}

#[derive(Default)]
struct Queues {
    /// The id of the feed in cursors.
    feed: u64,
    /// The commits up to here have been put into the queues.
    upto: SeqNum,
    /// Whether no further commit will come.
    has_ended: bool,
    last_id: u64,
    /// The queues for single keys, and for prefixes.
    of_keys: Groups,
    of_prefixes: Groups,
    /// How many prefixes there are of each length.
    prefix_lengths: BTreeMap<usize, usize>,
}

/// The queues of the readers who want the same, by their ids.
type Groups = BTreeMap<Arc<[u8]>, BTreeMap<u64, Queue>>;

struct Queue {
    /// The queue has the events after this position (C5).
    after: SeqNum,
    events: Vec<Arc<Queued>>,
    bytes: usize,
    is_filled: Arc<Notify>,
}

/// An event that counts for as long as a queue has it.
struct Queued {
    event: Arc<Event>,
    queued_bytes: Arc<AtomicUsize>,
}

/// The queue of one reader. Dropping this removes it.
pub(crate) struct Subscription {
    table: Arc<Table>,
    keys: Keys,
    id: u64,
    is_filled: Arc<Notify>,
}

/// What a reader finds in its queue.
pub(crate) enum Taken {
    /// Its events up to this position, perhaps with some that it has got before.
    Events(Vec<Arc<Event>>, SeqNum),
    /// Only events after this position, which is later than the reader's.
    Later(SeqNum),
    /// Nothing, and nothing will come.
    Ended,
}

/// Fills the queues of one table, until it has no reader or the engine sends no more.
pub struct Pump {
    commits: mpsc::UnboundedReceiver<Applied>,
    table: Weak<Table>,
    has_no_reader: oneshot::Receiver<()>,
    shared: Arc<Shared>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<E: Engine> Hub<E> {
    /// A hub without readers.
    pub fn new(engine: E, limits: Limits) -> Arc<Self> {
        let (tables, queued_bytes) = Default::default();
        Arc::new(Self { engine, shared: Arc::new(Shared { tables, queued_bytes, limits }) })
    }

    /// What a reader of these keys asks for.
    pub(crate) fn wanted(&self, keys: &Keys) -> Wanted {
        Wanted { keys: keys.clone(), max_bytes: self.shared.limits.read_bytes }
    }

    /// Sends a command, and waits for its answer.
    pub(crate) async fn ask<T>(
        &self,
        command: impl FnOnce(Reply<T>) -> FeedCommand,
    ) -> Result<T, NotDone> {
        let (reply, answer) = oneshot::channel();
        self.engine.send(command(reply));
        answer.await.map_err(|_| NotDone::Unavailable("the engine is busy, or stops".to_owned()))?
    }

    /// Makes a queue. `feed` is the id of the table's feed.
    pub(crate) async fn subscribe(
        &self,
        (name, feed): (&str, u64),
        keys: &Keys,
    ) -> Result<Subscription, NotDone> {
        let followed = |tables: &BTreeMap<String, Weak<Table>>| {
            tables.get(name)?.upgrade().filter(|table| !lock(&table.queues).has_ended)
        };
        if let Some(table) = followed(&lock(&self.shared.tables)) {
            return Ok(Subscription::new(table, keys));
        }

        let Following { after, commits } =
            self.ask(|reply| FeedCommand::Follow(name.to_owned(), reply)).await?;
        let mut tables = lock(&self.shared.tables);
        // Another reader may have been faster.
        if let Some(table) = followed(&tables) {
            return Ok(Subscription::new(table, keys));
        }
        let (_pump, has_no_reader) = oneshot::channel();
        let queues = Mutex::new(Queues { feed, upto: after, ..Queues::default() });
        let subscription = Subscription::new(Arc::new(Table { queues, _pump }), keys);
        let table = Arc::downgrade(&subscription.table);
        tables.retain(|_, table| table.strong_count() > 0);
        tables.insert(name.to_owned(), table.clone());
        drop(tables);

        self.engine.spawn(Pump { commits, table, has_no_reader, shared: Arc::clone(&self.shared) });
        Ok(subscription)
    }
}

impl Pump {
    /// Does the work.
    pub async fn run(mut self) {
        let mut commits = Vec::new();
        loop {
            select(
                &mut self.has_no_reader,
                pin!(self.commits.recv_many(&mut commits, COMMITS_AT_ONCE)),
            )
            .await;
            let Some(table) = self.table.upgrade().filter(|_| !commits.is_empty()) else { return };
            for Applied { commit, .. } in commits.drain(..) {
                self.shared.make_room();
                lock(&table.queues).add(&commit, &self.shared);
            }
        }
    }
}

impl Drop for Pump {
    fn drop(&mut self) {
        if let Some(table) = self.table.upgrade() {
            let mut queues = lock(&table.queues);
            queues.has_ended = true;
            queues.all().for_each(|queue| queue.is_filled.notify_one());
        }
    }
}

impl Shared {
    fn make_room(&self) {
        if self.queued_bytes.load(Ordering::Relaxed) > self.limits.queued_bytes {
            let tables = Vec::from_iter(lock(&self.tables).values().filter_map(Weak::upgrade));
            tables.iter().for_each(|table| lock(&table.queues).all().for_each(Queue::empty));
        }
    }
}

impl Queues {
    fn all(&mut self) -> impl Iterator<Item = &mut Queue> {
        self.of_keys
            .values_mut()
            .chain(self.of_prefixes.values_mut())
            .flat_map(BTreeMap::values_mut)
    }

    fn groups<'a>(&mut self, keys: &'a Keys) -> (&mut Groups, &'a [u8]) {
        match keys {
            Keys::One(key) => (&mut self.of_keys, key),
            Keys::Prefix(prefix) => (&mut self.of_prefixes, prefix),
        }
    }

    /// Gives each group of readers its part of the next commit.
    fn add(&mut self, commit: &Commit, shared: &Shared) {
        let [mut of_keys, mut of_prefixes] = [BTreeMap::new(), BTreeMap::new()];
        for change in commit.changes() {
            let note = |parts: &mut BTreeMap<Arc<[u8]>, Commit>, groups: &Groups, name: &[u8]| {
                if let Some(part) = parts.get_mut(name) {
                    part.push(change);
                } else if let Some((name, _)) = groups.get_key_value(name) {
                    let part = Commit::new(commit.seq, commit.time_ns);
                    parts.entry(Arc::clone(name)).or_insert(part).push(change);
                }
            };
            note(&mut of_keys, &self.of_keys, change.key);
            for prefix in self.prefix_lengths.keys().map_while(|len| change.key.get(..*len)) {
                note(&mut of_prefixes, &self.of_prefixes, prefix);
            }
        }

        for (parts, groups) in [(of_keys, &mut self.of_keys), (of_prefixes, &mut self.of_prefixes)]
        {
            for (name, part) in parts {
                let cursor = Cursor { feed: self.feed, position: commit.seq, last_key: None };
                let queued = Queued::new(Event::new(EventKind::Commit, cursor, part), shared);
                let queues = groups.get_mut(&name).into_iter().flat_map(BTreeMap::values_mut);
                queues.for_each(|queue| queue.push(&queued, shared.limits.queue_bytes));
            }
        }
        self.upto = commit.seq;
    }
}

impl Queue {
    fn push(&mut self, queued: &Arc<Queued>, max_bytes: usize) {
        if self.bytes > max_bytes {
            self.empty();
        }
        self.bytes += queued.event.bytes();
        self.events.push(Arc::clone(queued));
        self.is_filled.notify_one();
    }

    fn empty(&mut self) {
        let last = std::mem::take(&mut self.events).pop().filter(|_| !broken!(QueueForgetsLoss));
        (self.after, self.bytes) = (last.map_or(self.after, |last| last.event.cursor.position), 0);
    }
}

impl Queued {
    fn new(event: Event, shared: &Shared) -> Arc<Self> {
        shared.queued_bytes.fetch_add(event.bytes(), Ordering::Relaxed);
        Arc::new(Self { event: Arc::new(event), queued_bytes: Arc::clone(&shared.queued_bytes) })
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.queued_bytes.fetch_sub(self.event.bytes(), Ordering::Relaxed);
    }
}

impl Subscription {
    fn new(table: Arc<Table>, keys: &Keys) -> Self {
        let (mut queues, is_filled) = (lock(&table.queues), Arc::new(Notify::new()));
        queues.last_id += 1;
        let (id, after) = (queues.last_id, queues.upto);
        if let Keys::Prefix(prefix) = keys {
            *queues.prefix_lengths.entry(prefix.len()).or_default() += 1;
        }
        let queue =
            Queue { after, events: Vec::new(), bytes: 0, is_filled: Arc::clone(&is_filled) };
        let (groups, name) = queues.groups(keys);
        groups.entry(name.into()).or_default().insert(id, queue);
        drop(queues);
        Self { table, keys: keys.clone(), id, is_filled }
    }

    /// Takes the events for a reader at this position.
    pub(crate) fn take(&self, position: SeqNum) -> Taken {
        let mut queues = lock(&self.table.queues);
        let (upto, has_ended) = (queues.upto, queues.has_ended);
        let (groups, name) = queues.groups(&self.keys);
        let Some(queue) = groups.get_mut(name).and_then(|group| group.get_mut(&self.id)) else {
            return Taken::Ended;
        };
        if position < queue.after {
            return Taken::Later(queue.after);
        } else if has_ended && upto <= position {
            return Taken::Ended;
        }
        let events = std::mem::take(&mut queue.events).into_iter().map(|it| Arc::clone(&it.event));
        (queue.after, queue.bytes) = (upto, 0);
        Taken::Events(events.collect(), upto)
    }

    /// Waits until the queue may have more, or has ended.
    pub(crate) async fn filled(&self) {
        if !lock(&self.table.queues).has_ended {
            self.is_filled.notified().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut queues = lock(&self.table.queues);
        let (groups, name) = queues.groups(&self.keys);
        if let Some(group) = groups.get_mut(name) {
            group.remove(&self.id);
            if group.is_empty() {
                groups.remove(name);
            }
        }
        if let Keys::Prefix(prefix) = &self.keys {
            queues.prefix_lengths.entry(prefix.len()).and_modify(|count| *count -= 1);
            queues.prefix_lengths.retain(|_, count| *count > 0);
        }
    }
}
