//! The *wait table*: the objects that stand for suspended roots. A suspended root has no engine, and does not
//! hold the log. It is a few objects of this table, which are folded, copied and backed up like any others.
//!
//! ```text
//! a | root                                    the root's image
//! c | root | child                            a child of the root, and how it has ended
//! d | state | function | time | root | engine when to wake the root, and which engine has suspended it
//! f | root                                    the image of a root that has failed unnoticed
//! j | root | number                           a piece of the root's journals, if those are long
//! l | time | batch | line                     a waiter of the line may be admitted
//! m | object                                  a marker: roots that watch the object may have missed a write
//! n | position | root                         the root may run what was deployed at this position
//! p | line                                    the time of the line's last start, under a rate
//! q | line                                    an entrant of the line may be suspended
//! r | function | time | root                  the root has missed a write, and waits for room to be woken
//! s | name of a function                      the next run of the function's schedule
//! t | line | is waiter | number | root        the root is an entrant of the line
//! w | object | root                           the root watches the object
//! ```
//!
//! Functions, objects and lines are hashes of their names. Integers are big-endian, so the keys sort by them.
//! Only images, pieces, children, schedules and paces have values.

pub mod child;
mod image;
pub mod line;
mod request;
mod timer;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::payload::Object;
use crate::{InstanceId, NodeId, SeqNum, Writer};
pub use image::{Cancellation, Carried, Failures, Image, Rest};
pub use request::{CONDITIONS_MAX, Request, Until, digest};
pub use timer::Timer;

/// The name of the table. No name of a user's table has a dot.
pub const TABLE: &str = "halfmoon.wait";

/// The first byte of the key of each child.
pub const CHILD: u8 = b'c';
/// The first byte of each key that says when to wake a root.
pub const DUE: u8 = b'd';
/// The first byte of the key of each piece of journals.
pub const PIECE: u8 = b'j';
/// The first byte of each marker.
pub const MARKER: u8 = b'm';
/// The first byte of each key that keeps deployed binaries.
pub const NEED: u8 = b'n';
/// The first byte of each key that says that a root is ready.
pub const READY: u8 = b'r';
/// The first byte of the key of each schedule.
pub const SCHEDULE: u8 = b's';
/// The first byte of each key by which a root watches an object.
pub const WATCH: u8 = b'w';
/// The first byte of the key of an image.
pub const IMAGE: u8 = b'a';
/// The first byte of the key of a root that is listed as failed.
pub const FAILURE: u8 = b'f';
/// The first byte of the key of each line.
pub const LINE: u8 = b'q';
/// The first byte of each marker of a line.
pub const LINE_MARKER: u8 = b'l';
/// The first byte of the key of each line's pace.
pub const PACE: u8 = b'p';
/// The first byte of the key of each suspended entrant of a line.
pub const STANDING: u8 = b't';

/// Why a root is suspended, in one word.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum State {
    /// The function waits.
    Waiting = 0,
    /// The root waits for its next attempt.
    Retrying = 1,
    /// The root waits for a person.
    Parked = 2,
    /// The root has ended with an error, and nobody waited for it. It is listed until a person deals with it.
    Failed = 3,
    /// The root waits for admission in a [line](mod@line). Its time says since when, and does not wake it.
    InLine = 4,
}

/// The roots of one function in one state. Their keys lie together, in the order of their times.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Queue {
    /// The state of the roots.
    pub state: State,
    /// A hash of the function's full name.
    pub function: u64,
}

/// The key that says when to wake a root.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Due {
    /// The root's queue.
    pub queue: Queue,
    /// The time by the sequencer's clock, in ns since 1970. `u64::MAX`: no time wakes the root.
    pub at_ns: u64,
    /// The root.
    pub root: InstanceId,
    /// The engine that has suspended the root.
    pub engine: NodeId,
}

/// The key that says that a root has to be woken as soon as its function has room.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ready {
    /// A hash of the function's full name, as in [`Queue`].
    pub function: u64,
    /// Since when the root is ready, by the sequencer's clock, in ns since 1970.
    pub at_ns: u64,
    /// The root.
    pub root: InstanceId,
}

impl State {
    /// All states, in the order of their keys.
    pub const ALL: [Self; 5] =
        [Self::Waiting, Self::Retrying, Self::Parked, Self::Failed, Self::InLine];

    /// Whether engines wake a root in this state by themselves.
    #[must_use]
    pub const fn goes_on(self) -> bool {
        !matches!(self, Self::Parked | Self::Failed)
    }
}

impl Queue {
    /// The queue of the function with this full name.
    #[must_use]
    pub fn of(state: State, function: &str) -> Self {
        Self { state, function: xxh3_64(function.as_bytes()) }
    }

    /// The bytes with which all keys of the queue begin.
    #[must_use]
    pub fn prefix(self) -> Vec<u8> {
        [&[DUE, self.state as u8][..], &self.function.to_be_bytes()].concat()
    }
}

impl Due {
    /// The key.
    #[must_use]
    pub fn key(self) -> Vec<u8> {
        let Self { queue, at_ns, root, engine } = self;
        let (at, root, engine) =
            (at_ns.to_be_bytes(), root.0.to_be_bytes(), engine.0.to_be_bytes());
        [&queue.prefix()[..], &at, &root, &engine].concat()
    }

    /// Parses a key. `None`: it is of another kind.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<Self> {
        let (&[DUE, state], rest) = key.split_first_chunk()? else { return None };
        let (function, rest) = rest.split_first_chunk()?;
        let (at, rest) = rest.split_first_chunk()?;
        let (root, engine) = rest.split_first_chunk()?;

        let state = *State::ALL.get(usize::from(state))?;
        Some(Self {
            queue: Queue { state, function: u64::from_be_bytes(*function) },
            at_ns: u64::from_be_bytes(*at),
            root: InstanceId(u128::from_be_bytes(*root)),
            engine: NodeId(u32::from_be_bytes(engine.try_into().ok()?)),
        })
    }
}

impl Ready {
    /// The bytes with which the keys of all ready roots of a function begin.
    #[must_use]
    pub fn prefix(function: u64) -> Vec<u8> {
        [&[READY][..], &function.to_be_bytes()].concat()
    }

    /// The key.
    #[must_use]
    pub fn key(self) -> Vec<u8> {
        let Self { function, at_ns, root } = self;
        [&Self::prefix(function)[..], &at_ns.to_be_bytes(), &root.0.to_be_bytes()].concat()
    }

    /// Parses a key. `None`: it is of another kind.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<Self> {
        let (function, rest) = key.strip_prefix(&[READY])?.split_first_chunk()?;
        let (at, root) = rest.split_first_chunk()?;
        Some(Self {
            function: u64::from_be_bytes(*function),
            at_ns: u64::from_be_bytes(*at),
            root: InstanceId(u128::from_be_bytes(root.try_into().ok()?)),
        })
    }
}

/// The object of the wait table with this key.
#[must_use]
pub fn object(key: Vec<u8>) -> Object {
    Object { table: TABLE.into(), key: key.into() }
}

/// The object whose value is the image of a root. It exists exactly while the root is suspended.
#[must_use]
pub fn image(root: InstanceId) -> Object {
    object([&[IMAGE][..], &root.0.to_be_bytes()].concat())
}

/// The object whose value is the image of a root in the state [`State::Failed`]. A later call with the same
/// idempotency key may be suspended meanwhile, so this is not [`image`].
#[must_use]
pub fn failure(root: InstanceId) -> Object {
    object([&[FAILURE][..], &root.0.to_be_bytes()].concat())
}

/// The object whose value is a piece of a root's journals. A Wake leaves it, and the root's Finish deletes
/// it.
#[must_use]
pub fn piece(root: InstanceId, number: u8) -> Object {
    object([&[PIECE][..], &root.0.to_be_bytes(), &[number]].concat())
}

/// The object that says when the schedule of the function with this full name runs next.
#[must_use]
pub fn schedule(function: &str) -> Object {
    object([&[SCHEDULE][..], function.as_bytes()].concat())
}

/// The marker of a watched object.
#[must_use]
pub fn marker(watched: &Object) -> Object {
    let mut name = Vec::new();
    Writer(&mut name).text(&watched.table).bytes(&watched.key);
    object([&[MARKER][..], &xxh3_128(&name).to_be_bytes()].concat())
}

/// The bytes with which the keys of all roots begin that watch the object with this marker.
#[must_use]
pub fn watchers(marker: &[u8]) -> Vec<u8> {
    [&[WATCH], marker.get(1..).unwrap_or_default()].concat()
}

/// The key by which a root watches an object.
#[must_use]
pub fn watch(watched: &Object, root: InstanceId) -> Vec<u8> {
    [&watchers(&marker(watched).key)[..], &root.0.to_be_bytes()].concat()
}

/// The root whose key of [`watch`] this is.
#[must_use]
pub fn watcher(key: &[u8]) -> Option<InstanceId> {
    key.last_chunk().map(|root| InstanceId(u128::from_be_bytes(*root)))
}

/// The key that keeps the binaries which were in use at this position, for a root.
#[must_use]
pub fn need(deployed: SeqNum, root: InstanceId) -> Vec<u8> {
    [&[NEED][..], &deployed.0.to_be_bytes(), &root.0.to_be_bytes()].concat()
}

/// The position in a key of [`need`].
#[must_use]
pub fn needed(key: &[u8]) -> Option<SeqNum> {
    let position = key.strip_prefix(&[NEED])?.first_chunk()?;
    Some(SeqNum(u64::from_be_bytes(*position)))
}

#[cfg(test)]
mod tests;
