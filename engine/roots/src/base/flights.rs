//! *Flights*: the workers of a tree that run side effects.
//!
//! A root that [moves](crate::calls::roots) to the end of the log ends its attempt, and leaves its flights
//! running. The next attempt replays each function up to its side effect, and there exchanges its own worker
//! for that of the flight. Both have got the same answers, so they are in the same state.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_host::Worker;

use crate::base::tree::Tree;

/// The flights of one tree, by the places of their instances in it.
#[derive(Default)]
pub(crate) struct Flights {
    /// Those of the present attempt.
    live: RefCell<BTreeMap<u64, Flight>>,
    /// Those that an earlier attempt has left running.
    left: RefCell<BTreeMap<u64, Flight>>,
}

/// A worker that runs a side effect.
pub(crate) struct Flight {
    pub(crate) worker: Rc<dyn Worker>,
    /// The number of entries in the journal of its function.
    pub(crate) entries: u32,
    /// The ids of the calls that the function has begun and not joined, in order.
    pub(crate) calls: Vec<u64>,
    /// When its time is over, in ns.
    pub(crate) deadline_ns: u64,
}

/// Keeps a flight among the live ones, until this is dropped.
pub(crate) struct InFlight {
    tree: Rc<Tree>,
    instance: u64,
}

impl InFlight {
    pub(crate) fn new(tree: &Rc<Tree>, instance: u64, flight: Flight) -> Self {
        tree.flights.live.borrow_mut().insert(instance, flight);
        tree.changed.notify();
        Self { tree: Rc::clone(tree), instance }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let flight = self.tree.flights.live.borrow_mut().remove(&self.instance);
        drop(flight);
    }
}

impl Flights {
    /// Whether a function of the present attempt runs a side effect.
    pub(crate) fn are_any_live(&self) -> bool {
        !self.live.borrow().is_empty()
    }

    /// Whether an earlier attempt has left a flight that no function has taken yet.
    pub(crate) fn are_any_left(&self) -> bool {
        !self.left.borrow().is_empty()
    }

    /// Whether this instance has a flight from an earlier attempt.
    pub(crate) fn is_left(&self, instance: u64) -> bool {
        self.left.borrow().contains_key(&instance)
    }

    /// Lets the live flights outlive their attempt, which is about to end.
    pub(crate) fn leave(&self) {
        self.left.borrow_mut().append(&mut self.live.borrow_mut());
    }

    /// Takes the flight that an earlier attempt of an instance has left after so many entries.
    pub(crate) fn take(&self, instance: u64, entries: u32) -> Option<Flight> {
        let mut left = self.left.borrow_mut();
        left.get(&instance).filter(|flight| flight.entries == entries)?;
        left.remove(&instance)
    }

    /// Ends the flights of earlier attempts. Their side effects are sent again.
    pub(crate) fn end_left(&self) {
        drop(self.left.take());
    }
}
