//! The places of roots on an engine. [`Admission`] decides who gets one, and a root keeps it as a [`Seat`].

use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_host::budget::{Account, Charge};
use halfmoon_wire::FunctionName;

use super::admission::{Admission, Kind, Queued};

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
    /// The memory of the root's input and woken journals, and that which it keeps free for its result.
    memory: Charge,
    /// Whether the root has a place of the kind [`Kind::Load`], too.
    is_loading: bool,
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
        Seat {
            seats: self.clone(),
            function: function.clone(),
            memory: Charge::default(),
            is_loading: false,
        }
    }

    /// Takes a place for a root that has waited for one.
    pub(crate) fn take_for(&self, function: &FunctionName, root: Queued) -> Seat {
        let mut seat = self.take(function);
        seat.weigh(0);
        if root.must_load {
            self.admission.borrow_mut().take(Kind::Load, function);
            seat.is_loading = true;
        }
        seat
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

    /// The bytes that are counted for the root.
    pub(crate) fn bytes(&self) -> usize {
        self.memory.amount()
    }

    /// Notes that the root has this many bytes, and expects a result.
    pub(crate) fn weigh(&mut self, bytes: usize) {
        let runs = self.kind() == Kind::Seat;
        let of_result =
            if runs { self.seats.admission.borrow().result_bytes(&self.function) } else { 0 };
        self.charge(bytes + of_result);
    }

    /// Counts exactly this many bytes for the root.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.memory.set(
            &self.seats.admission.borrow().memory,
            || Account::of(&self.function),
            bytes,
        );
    }

    /// Whether the root's function would have room for so many bytes, without this root.
    pub(crate) fn has_memory_for(&self, bytes: usize) -> bool {
        self.seats.admission.borrow().has_memory(&self.function, self.bytes(), bytes)
    }

    /// Counts so many bytes more, if the root's function has room. Returns whether it has.
    pub(crate) fn try_add(&mut self, bytes: usize) -> bool {
        let has_room = self.seats.admission.borrow().has_memory(&self.function, 0, bytes);
        if has_room {
            self.charge(self.bytes() + bytes);
        }
        has_room
    }

    /// Lets another root load.
    pub(crate) fn end_loading(&mut self) {
        if std::mem::take(&mut self.is_loading) {
            self.seats.admission.borrow_mut().give_back(Kind::Load, &self.function);
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.end_loading();
        self.seats.admission.borrow_mut().give_back(self.seats.kind, &self.function);
    }
}
