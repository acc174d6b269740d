//! The notes by which engines [offer](halfmoon_host::offers) roots to each other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use halfmoon_host::offers::{Heard, Offers};
use halfmoon_wire::NodeId;

/// A note counts until each engine has written this many later ones, on average.
const COUNTS_FOR: usize = 4;

/// The last note of each engine.
#[derive(Default)]
pub(super) struct Board {
    notes: RefCell<BTreeMap<NodeId, Note>>,
    written: Cell<usize>,
}

struct Note {
    number: usize,
    offers: Offers,
    starts_all: bool,
}

impl Board {
    /// Takes the note of an engine, and returns what the others tell it. All offers go to the first engine
    /// that starts all programs.
    pub(super) fn exchange(&self, me: NodeId, offers: Offers, starts_all: bool) -> Heard {
        self.written.update(|written| written + 1);
        let (mut notes, number) = (self.notes.borrow_mut(), self.written.get());
        notes.insert(me, Note { number, offers, starts_all });

        let recent = notes.iter().filter(|(_, it)| number - it.number <= COUNTS_FOR * notes.len());
        let taker = recent.clone().find(|(_, it)| it.starts_all && !it.offers.is_away);
        let is_taker = taker.is_some_and(|(node, _)| *node == me);
        let others = recent.filter(|(node, _)| **node != me).map(|(_, note)| &note.offers);
        let offered = others.clone().flat_map(|it| &it.offered).filter(|_| is_taker);
        Heard {
            offered: offered.map(|(root, _)| *root).collect(),
            returned: others.flat_map(|it| it.returned.clone()).collect(),
        }
    }
}
