//! Decides whether a root may run on this engine now. Nothing here waits, or knows the engine.
//!
//! | who asks | answer | if it may not run |
//! |---|---|---|
//! | a new request | [`Admission::admit`] | it is refused |
//! | a root that the log has given to this engine | [`Admission::next_queued`] | it waits, or is suspended |
//! | a suspended root whose time has come | [`Admission::wakes`] | it stays suspended |
//! | a root whose function is in a queue | [`Admission::lines`] | it waits for admission |
//! | the next attempt of a root | [`Admission::streaks`] | its pause is longer |
//! | a client whose root waits for a worker | [`Admission::crowds`] | it is refused |
//! | a client whose root waits for a busy object | [`Admission::busy_crowds`] | it is refused |
//!
//! Each root here has a place of some [`Kind`]. Functions share the places of each kind by the rules of
//! [`shares`](halfmoon_host::shares), so that no function takes them all. They share the engine's
//! [memory](halfmoon_host::budget) in the same way. A root gets a seat only while its function has memory.

mod budgets;
mod crowds;
mod streaks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use halfmoon_client::TagPlaces;
use halfmoon_host::budget::{Account, Budget, LONG_BYTES};
use halfmoon_host::shares::{Place, Shares};
use halfmoon_protocol::lines::Lines;
use halfmoon_wire::{FunctionName, InstanceId, Tag, broken};

pub(crate) use budgets::Budgets;
pub(crate) use crowds::{Count, Crowds};
pub(crate) use streaks::{FAILING_FROM, Streaks};

/// The most roots that one engine may have under way. When no seat is free, further requests are refused.
const SEATS: usize = 16 * 1024;
/// A small engine has a seat for so many bytes of its budget, and at least a quarter of all seats. Even a
/// root without an input takes memory.
const BYTES_PER_SEAT: usize = 32 * 1024;
/// An engine has a place of the kind [`Kind::Load`] for so many bytes of its budget. That is room for the
/// longest input and its copies.
const BYTES_PER_LOAD: usize = 32 * 1024 * 1024;
/// The least number of such places.
const LOADS_MIN: usize = 4;
/// The beds of an engine. A function that has its share of them gets no further requests. If it is alone, its
/// share is 262,144.
const BEDS: usize = 384 * 1024;
/// A function may have this many beds, even if others have taken all. They may have inherited their roots.
pub(crate) const OWN_BEDS: usize = 256;
/// The most roots without a seat that are being suspended at once.
const EXITS: usize = 512;
/// The most roots of one function that wait for a seat, as long as the log has room.
const QUEUED_MAX: usize = 1024;
/// The usual value of [`Parts::awake_max`](crate::Parts::awake_max). It is enough to keep all workers busy.
pub const AWAKE_MAX: usize = 1024;

/// What this engine knows of the load of each function.
pub(crate) struct Admission {
    /// The places that are taken, by their kind.
    places: [Shares; 4],
    pub(super) memory: Arc<Budget>,
    /// The mean length of the latest results, for each function whose results are long.
    result_bytes: BTreeMap<FunctionName, usize>,
    /// The functions for which many clients wait.
    pub(crate) crowds: Crowds,
    /// The same for busy objects, by their tags.
    pub(crate) busy_crowds: Crowds<Tag>,
    /// Roots that this engine has to run and that wait for a seat, by their function. They were inherited,
    /// or started by a step of this engine, or their rest is over.
    queued: BTreeMap<FunctionName, VecDeque<Queued>>,
    /// See [`Parts::awake_max`](crate::Parts::awake_max).
    awake_max: usize,
    /// Whether the log fills up, so that no root may wait for a seat.
    pub(crate) is_pressed: bool,
    /// The functions whose attempts fail here.
    pub(crate) streaks: Streaks,
    /// How many roots that have failed may be woken.
    pub(crate) budgets: Budgets,
    /// The roots of the whole cluster whose functions are in queues.
    pub(crate) lines: Lines,
}

/// The kind of a root's place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The right to run.
    Seat,
    /// The root is parked, or waits long for its next attempt.
    Bed,
    /// The root has found no seat, and is being suspended.
    Exit,
    /// The root reads its input and its journals from the state store. Only then is it known how much memory
    /// they take. It has a seat or an exit, too.
    Load,
}

/// A root that waits for a seat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Queued {
    pub(crate) root: InstanceId,
    /// Whether it needs a place of the kind [`Kind::Load`].
    pub(crate) must_load: bool,
}

/// What becomes of a root that waits for a seat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    /// The first root of its function gets a seat.
    Run(Queued),
    /// The last one gets an exit, because too many wait.
    Suspend(Queued),
}

impl Admission {
    pub(crate) fn new(awake_max: usize, memory: Arc<Budget>) -> Self {
        let seats = (memory.max() / BYTES_PER_SEAT).clamp(SEATS / 4, SEATS);
        let loads = (memory.max() / BYTES_PER_LOAD).max(LOADS_MIN);
        Self {
            places: [seats, BEDS, EXITS, loads].map(Shares::new),
            memory,
            result_bytes: BTreeMap::new(),
            crowds: Crowds::default(),
            busy_crowds: Crowds::default(),
            queued: BTreeMap::new(),
            awake_max,
            is_pressed: false,
            streaks: Streaks::default(),
            budgets: Budgets::default(),
            lines: Lines::default(),
        }
    }

    /// Says why a new request for this function gets no seat, if it gets none. `full_log` is set if the last
    /// places in the log are not for this root.
    pub(crate) fn admit(
        &self,
        function: &FunctionName,
        input_bytes: usize,
        full_log: Option<TagPlaces>,
    ) -> Result<(), String> {
        if let Some(TagPlaces { taken, max }) = full_log {
            return Err(format!(
                "the log is full: {taken} of {max} places are taken; new invocations are refused"
            ));
        }

        let resting = self.shares(Kind::Bed).of(function);
        if (resting >= OWN_BEDS || broken!(NoOwnBeds)) && !self.has_room(Kind::Bed, function) {
            let what = "resume or cancel them: `halfmoon invocations` lists them";
            return Err(format!(
                "{resting} invocations of {function} are parked here, or wait to be tried again; {what}"
            ));
        }

        if !self.has_room(Kind::Seat, function) {
            let (all, own) = (self.taken(Kind::Seat), self.shares(Kind::Seat).of(function));
            return Err(format!(
                "{all} invocations are under way here, {own} of them of {function}"
            ));
        }

        if !self.has_memory(function, 0, input_bytes) && !broken!(AdmittedWithoutMemory) {
            return Err(self.memory.why_full(Account::of(function), function));
        }
        Ok(())
    }

    /// Whether a root of this function may have `wanted` bytes, in place of those that it `has`.
    pub(crate) fn has_memory(&self, function: &FunctionName, has: usize, wanted: usize) -> bool {
        self.memory.taken() == 0 || self.memory.has_room(Account::of(function), has, wanted)
    }

    /// The memory that a root of this function keeps free for its result.
    pub(crate) fn result_bytes(&self, function: &FunctionName) -> usize {
        self.result_bytes.get(function).copied().unwrap_or(0)
    }

    /// Notes the length of a result.
    pub(crate) fn note_result(&mut self, function: &FunctionName, bytes: usize) {
        let before = self.result_bytes.remove(function);
        let mean = before.map_or(bytes, |before| (3 * before + bytes) / 4);
        if mean > LONG_BYTES {
            self.result_bytes.insert(function.clone(), mean);
        }
    }

    /// Lets a root wait for a seat.
    pub(crate) fn queue(&mut self, function: FunctionName, root: Queued) {
        self.queued.entry(function).or_default().push_back(root);
    }

    /// The functions whose roots wait for a seat.
    pub(crate) fn with_queued(&self) -> Vec<FunctionName> {
        if self.queued.is_empty() { Vec::new() } else { self.queued.keys().cloned().collect() }
    }

    /// What to do next for the roots of a function that wait for a seat. Call [`Self::unqueue`] once it is
    /// done.
    pub(crate) fn next_queued(&self, function: &FunctionName) -> Option<Next> {
        let queued = self.queued.get(function)?;
        let may_load = |root: &Queued| !root.must_load || self.has_room(Kind::Load, function);
        let has_memory = self.has_memory(function, 0, 0) || broken!(QueuedWithoutMemory);
        if has_memory && self.has_room(Kind::Seat, function) || broken!(QueuedTakesAnySeat) {
            return queued.front().copied().filter(may_load).map(Next::Run);
        }

        let queued_max = if self.is_pressed { 0 } else { QUEUED_MAX };
        let must_leave = queued.len() > queued_max && self.has_room(Kind::Exit, function);
        queued.back().copied().filter(|root| must_leave && may_load(root)).map(Next::Suspend)
    }

    /// Notes that the root which [`Self::next_queued`] has named does not wait any more.
    pub(crate) fn unqueue(&mut self, function: &FunctionName, next: Next) {
        let Some(queued) = self.queued.get_mut(function) else { return };
        match next {
            Next::Run(_) => queued.pop_front(),
            Next::Suspend(_) => queued.pop_back(),
        };
        if queued.is_empty() {
            self.queued.remove(function);
        }
    }

    /// How many more roots of a function may be woken now. Those that have failed need a
    /// [budget](Self::budgets), too.
    pub(crate) fn wakes(&self, function: &FunctionName) -> usize {
        let queued = self.queued.get(function).map_or(0, VecDeque::len);
        let awake = self.shares(Kind::Seat).of(function) + queued;
        // Without memory, a few roots wait in the log. They then get it before new requests do.
        let may_wait = queued == 0 && !self.is_pressed;
        let has_room =
            self.has_room(Kind::Seat, function) && (may_wait || self.has_memory(function, 0, 0));
        if has_room { self.awake_max.saturating_sub(awake) } else { 0 }
    }

    /// Whether a function may have another place.
    pub(crate) fn has_room(&self, kind: Kind, function: &FunctionName) -> bool {
        let root_depth = 0;
        self.shares(kind).find(function, root_depth).is_some()
    }

    /// Takes a place, even if none is free.
    pub(crate) fn take(&mut self, kind: Kind, function: &FunctionName) {
        self.places[kind as usize].take(function, Place::Shared);
    }

    pub(crate) fn give_back(&mut self, kind: Kind, function: &FunctionName) {
        self.places[kind as usize].give_back(function, Place::Shared);
    }

    /// The number of places that all functions have.
    pub(crate) const fn taken(&self, kind: Kind) -> usize {
        self.shares(kind).taken()
    }

    const fn shares(&self, kind: Kind) -> &Shares {
        &self.places[kind as usize]
    }
}
