//! The seats of an engine. A seat is the right to run a root, so the number of seats limits the roots that
//! are under way. Functions share the seats by the rules of [`shares`](halfmoon_host::shares), so that no
//! function takes them all.
//!
//! A root that rests for long gives up its seat, and takes a *bed*. Beds are shared in the same way.

use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_host::shares::{Place, Shares};
use halfmoon_wire::FunctionName;

/// All seats of an engine, or all of its beds.
pub(crate) struct Seats(Rc<RefCell<Shares>>);

/// The seat or the bed of one root. Dropping it frees the place.
pub(crate) struct Seat {
    seats: Rc<RefCell<Shares>>,
    function: FunctionName,
}

impl Seats {
    pub(crate) fn new(count: usize) -> Self {
        Self(Rc::new(RefCell::new(Shares::new(count))))
    }

    /// Takes a seat for a root of this function, if the function may have another one.
    pub(crate) fn find(&self, function: &FunctionName) -> Option<Seat> {
        self.has_room_for(function).then(|| self.take(function))
    }

    /// Whether this function may have another seat.
    pub(crate) fn has_room_for(&self, function: &FunctionName) -> bool {
        let root_depth = 0;
        self.0.borrow().find(function, root_depth).is_some()
    }

    /// Takes a seat, even if none is free.
    pub(crate) fn take(&self, function: &FunctionName) -> Seat {
        self.0.borrow_mut().take(function, Place::Shared);
        Seat { seats: Rc::clone(&self.0), function: function.clone() }
    }

    /// The number of seats that this function has.
    pub(crate) fn of(&self, function: &FunctionName) -> usize {
        self.0.borrow().of(function)
    }

    /// The number of seats that all functions have.
    pub(crate) fn taken(&self) -> usize {
        self.0.borrow().taken()
    }
}

impl Seat {
    /// Whether this is one of these seats.
    pub(crate) fn is_of(&self, seats: &Seats) -> bool {
        Rc::ptr_eq(&self.seats, &seats.0)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.borrow_mut().give_back(&self.function, Place::Shared);
    }
}
