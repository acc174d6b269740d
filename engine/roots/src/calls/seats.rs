//! The places of roots on an engine. [`Admission`] decides who gets one, and a root keeps it as a [`Seat`].

use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_wire::FunctionName;

use super::admission::{Admission, Kind};

/// All places of one kind.
#[derive(Clone)]
pub(crate) struct Seats {
    admission: Rc<RefCell<Admission>>,
    kind: Kind,
}

/// The place of one root. Dropping it frees the place.
pub(crate) struct Seat {
    seats: Seats,
    function: FunctionName,
}

impl Seats {
    pub(crate) fn new(admission: &Rc<RefCell<Admission>>, kind: Kind) -> Self {
        Self { admission: Rc::clone(admission), kind }
    }

    /// Takes a place for a root of this function, if the function may have another one.
    #[cfg(test)]
    pub(crate) fn find(&self, function: &FunctionName) -> Option<Seat> {
        let has_room = self.admission.borrow().has_room(self.kind, function);
        has_room.then(|| self.take(function))
    }

    /// Takes a place, even if none is free.
    pub(crate) fn take(&self, function: &FunctionName) -> Seat {
        self.admission.borrow_mut().take(self.kind, function);
        Seat { seats: self.clone(), function: function.clone() }
    }

    /// The number of places that all functions have.
    pub(crate) fn taken(&self) -> usize {
        self.admission.borrow().taken(self.kind)
    }
}

impl Seat {
    pub(crate) const fn kind(&self) -> Kind {
        self.seats.kind
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.admission.borrow_mut().give_back(self.seats.kind, &self.function);
    }
}
