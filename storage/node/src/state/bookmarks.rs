//! Keeps the bookmark of a copy in the embedded database (C7 in `copy.rs`). So a store that is cleared or set
//! aside loses the bookmark together with its values.

use halfmoon_wire::broken;

use crate::state::{KeyValue, State};

/// The bookmarks of a state store.
pub(super) struct Bookmarks {
    /// The one from before this start, until a copy takes it.
    found: Vec<u8>,
    /// The next one. It waits until the database has the state log up to this entry.
    next: Option<(u64, Vec<u8>)>,
}

impl Bookmarks {
    /// Reads the bookmark of a database that has got no write yet. The state log is trimmed up to `trimmed`.
    pub(super) fn open(database: &mut dyn KeyValue, trimmed: u64, has_all_state: bool) -> Self {
        let mut found = database.bookmark();
        let has_lost_writes = database.synced().entries < trimmed && !broken!(BookmarkOutlivesLoss);
        if !found.is_empty() && (has_lost_writes || has_all_state) {
            // The next sync note hides the loss, so the bookmark has to go before it.
            found.clear();
            database.set_bookmark(Vec::new());
        }
        Self { found, next: None }
    }
}

impl<F: Clone> State<F> {
    /// Takes the bookmark from before this start. It is empty if there is none.
    pub(crate) fn take_bookmark(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bookmarks.found)
    }

    /// Has a bookmark written once the database has all writes that are accepted by now. If an earlier one
    /// still waits, this one is dropped. Otherwise, none would be written while a copy is quick.
    pub(crate) fn offer_bookmark(&mut self, bookmark: Vec<u8>) {
        let last_entry = self.last_accepted();
        self.bookmarks.next.get_or_insert((last_entry, bookmark));
        self.write_bookmark_if_due();
    }

    pub(crate) fn remove_bookmark(&mut self) {
        self.bookmarks.next = None;
        self.database.set_bookmark(Vec::new());
    }

    pub(super) fn write_bookmark_if_due(&mut self) {
        let Some((last_entry, _)) = self.bookmarks.next else { return };
        let is_due = self.has_applied(last_entry) || broken!(BookmarkBeforeValues);
        if let Some((_, bookmark)) = self.bookmarks.next.take_if(|_| is_due) {
            self.database.set_bookmark(bookmark);
        }
    }
}
