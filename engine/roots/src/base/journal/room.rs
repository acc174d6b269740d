//! The memory for long journals. A root that is woken with such journals waits until there is room for them.
//! Each function has room for one root at least, so none keeps the others waiting.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_wire::FunctionName;

/// The most pieces that the roots of an engine are woken with, apart from one root of each function.
const PIECES_HELD_MAX: usize = 64;

/// The pieces that the roots of an engine were woken with.
#[derive(Default)]
pub(crate) struct Room {
    of_functions: RefCell<BTreeMap<FunctionName, usize>>,
    pieces: Cell<usize>,
}

/// The room of one root. Dropping this frees it.
pub(crate) struct TakenRoom {
    room: Rc<Room>,
    function: FunctionName,
    pieces: usize,
}

impl Room {
    /// Whether a further root of this function has room, however long its journals are.
    pub(crate) fn admits(&self, function: &FunctionName) -> bool {
        self.pieces.get() < PIECES_HELD_MAX || !self.of_functions.borrow().contains_key(function)
    }

    /// Takes room for this many pieces, even if there is none.
    pub(crate) fn take(self: &Rc<Self>, function: &FunctionName, pieces: usize) -> TakenRoom {
        *self.of_functions.borrow_mut().entry(function.clone()).or_default() += 1;
        self.pieces.update(|held| held + pieces);
        TakenRoom { room: Rc::clone(self), function: function.clone(), pieces }
    }
}

impl Drop for TakenRoom {
    fn drop(&mut self) {
        self.room.pieces.update(|held| held - self.pieces);
        self.room.of_functions.borrow_mut().retain(|function, roots| {
            *roots -= usize::from(*function == self.function);
            *roots > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_that_fills_the_room_keeps_only_its_own_roots_out() {
        let (room, [f, g]) = (Rc::<Room>::default(), ["f", "g"].map(FunctionName::recorded));
        let (first, second) = (room.take(&f, PIECES_HELD_MAX - 1), room.take(&f, 1));
        assert!(!room.admits(&f) && room.admits(&g));

        let other = room.take(&g, 1);
        drop(second);
        assert!(!room.admits(&f) && !room.admits(&g));
        drop(other);
        assert!(room.admits(&f));
        drop(first);
        assert!(room.of_functions.borrow().is_empty());
    }
}
