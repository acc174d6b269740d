//! The horizons of the roots on an engine, and of all its other work: the positions from which on they need
//! the log. The engine needs the lowest horizon for each of its reports. So the horizons are kept sorted,
//! which saves a scan of all roots.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_wire::SeqNum;

/// All horizons, each with the number of those who have it.
#[derive(Default)]
pub(crate) struct Horizons(RefCell<BTreeMap<SeqNum, usize>>);

/// One horizon. It stays among the [`Horizons`] until it is dropped.
pub(crate) struct Horizon {
    all: Rc<Horizons>,
    at: Cell<SeqNum>,
}

impl Horizons {
    /// Adds a horizon: the log is needed from this position on.
    pub(crate) fn hold(self: &Rc<Self>, from: SeqNum) -> Horizon {
        self.add(from);
        Horizon { all: Rc::clone(self), at: Cell::new(from) }
    }

    /// The least horizon; `None` if there is none.
    pub(crate) fn least(&self) -> Option<SeqNum> {
        self.0.borrow().first_key_value().map(|(least, _)| *least)
    }

    fn add(&self, horizon: SeqNum) {
        *self.0.borrow_mut().entry(horizon).or_default() += 1;
    }

    fn remove(&self, horizon: SeqNum) {
        let mut all = self.0.borrow_mut();
        if let Some(count) = all.get_mut(&horizon) {
            *count -= 1;
            if *count == 0 {
                all.remove(&horizon);
            }
        }
    }
}

impl Horizon {
    pub(crate) const fn get(&self) -> SeqNum {
        self.at.get()
    }

    pub(crate) fn set(&self, horizon: SeqNum) {
        if horizon == self.at.get() {
            return;
        }
        // The new horizon is added first, so that there is always one for the root.
        self.all.add(horizon);
        self.all.remove(self.at.replace(horizon));
    }
}

impl Drop for Horizon {
    fn drop(&mut self) {
        self.all.remove(self.at.get());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_horizon_follows_horizons_that_move_or_are_dropped() {
        let horizons = Rc::<Horizons>::default();
        assert_eq!(horizons.least(), None);
        let (first, same, last) =
            (horizons.hold(SeqNum(5)), horizons.hold(SeqNum(5)), horizons.hold(SeqNum(9)));
        drop(first);
        assert_eq!(horizons.least(), Some(SeqNum(5)));
        same.set(SeqNum(12));
        assert_eq!((horizons.least(), same.get()), (Some(SeqNum(9)), SeqNum(12)));
        drop(last);
        assert_eq!(horizons.least(), Some(SeqNum(12)));
        drop(same);
        assert_eq!(horizons.least(), None);
    }
}
