//! Divides a limited number of places among functions, so that no function keeps the others out. A *place* is
//! a worker, a place in a queue, or a seat.
//!
//! - S1. A function gets a further place only while its number of places is less than twice the number of
//!   free ones (`FREE_FACTOR`). So a function that is alone gets two thirds of all places. If others were
//!   there before, the function gets a part of what they have left. The last eighth of all places
//!   (`NEWCOMERS_PART`) is for functions that have no place yet. The last half of that eighth is for
//!   namespaces that have none.
//! - S2. [`DEPTH_MAX`] more places are set aside for callees, so that no call waits forever. A callee at
//!   depth d that gets no place by S1 takes one of these, as long as fewer than d of them are taken. Suppose
//!   that all invocations with a place wait for callees. The deepest of these callees still gets a place,
//!   because the callees above it have taken fewer than d.

use std::borrow::Borrow;
use std::cmp::Ordering;

use halfmoon_wire::FunctionName;

use crate::DEPTH_MAX;
use crate::counts::Counts;

/// The number of free places, multiplied by this factor, limits the places of one function. A higher factor
/// would leave less to others. A lower one would leave places idle when a function is alone.
const FREE_FACTOR: usize = 2;
/// One in this many places is for functions that have no place yet. On a small machine, that leaves room for
/// four more functions when others take all they can.
const NEWCOMERS_PART: usize = 8;

/// The kind of a place: the rule under which it was given.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// The place is shared by rule S1.
    Shared,
    /// The place is set aside by rule S2.
    Aside,
}

/// Counts the places that each function and each namespace has.
#[derive(Debug)]
pub struct Shares {
    /// The places to share, whether they are taken or not.
    places: usize,
    /// Shared places that are taken.
    taken: usize,
    /// Places set aside that are taken.
    aside: usize,
    functions: Counts<FunctionName>,
    namespaces: Counts<NamespaceOf>,
}

/// The namespace of a function, as a key. It shares the text of the function's name.
#[derive(Debug, Eq)]
struct NamespaceOf(FunctionName);

impl Borrow<str> for NamespaceOf {
    fn borrow(&self) -> &str {
        self.0.namespace()
    }
}

impl Ord for NamespaceOf {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.namespace().cmp(other.0.namespace())
    }
}

impl PartialOrd for NamespaceOf {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for NamespaceOf {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

/// Rule S1, for a function that has `own` of the places that are `taken`.
pub(crate) const fn gets_share(
    places: usize,
    taken: usize,
    own: usize,
    of_namespace: usize,
) -> bool {
    let (free, for_newcomers) = (places.saturating_sub(taken), places / NEWCOMERS_PART);
    if of_namespace == 0 {
        free > 0
    } else if own == 0 {
        free > for_newcomers / 2
    } else {
        free > for_newcomers && own < free * FREE_FACTOR
    }
}

impl Shares {
    /// Makes this many places to share, and those that are set aside.
    #[must_use]
    pub const fn new(places: usize) -> Self {
        Self { places, taken: 0, aside: 0, functions: Counts::new(), namespaces: Counts::new() }
    }

    /// Finds a place for an invocation, if it may have one now. `depth` is the invocation's depth in its tree
    /// of calls. `function` is the function of the tree's root, and the place counts towards its share.
    #[must_use]
    pub fn find(&self, function: &FunctionName, depth: usize) -> Option<Place> {
        if gets_share(self.places, self.taken, self.of(function), self.of_namespace(function)) {
            return Some(Place::Shared);
        }
        (self.aside < depth.min(DEPTH_MAX)).then_some(Place::Aside)
    }

    /// Takes a place, even if none is free.
    pub fn take(&mut self, function: &FunctionName, place: Place) {
        match place {
            Place::Shared => self.taken += 1,
            Place::Aside => self.aside += 1,
        }
        self.functions.add(function.clone(), 1);
        self.namespaces.add(NamespaceOf(function.clone()), 1);
    }

    /// Gives back a place that was taken.
    pub fn give_back(&mut self, function: &FunctionName, place: Place) {
        match place {
            Place::Shared => self.taken -= 1,
            Place::Aside => self.aside -= 1,
        }
        self.functions.remove(function, 1);
        self.namespaces.remove(function.namespace(), 1);
    }

    /// The number of places that are taken, those set aside included.
    #[must_use]
    pub const fn taken(&self) -> usize {
        self.taken + self.aside
    }

    /// The number of places that a function has.
    #[must_use]
    pub fn of(&self, function: &FunctionName) -> usize {
        self.functions.of(function)
    }

    /// The number of places that all functions in the namespace of this one have.
    #[must_use]
    pub fn of_namespace(&self, function: &FunctionName) -> usize {
        self.namespaces.of(function.namespace())
    }
}
