//! Separates the long cells of an old store from their keys.
//!
//! Releases up to 0.2.0 created the keyspace `cells` without that option, and the options of a keyspace
//! cannot be changed. So the cells are moved to a second keyspace, and then back into a new `cells`. Those
//! releases can read the result. Each move first copies all cells durably, and then deletes the keyspace that
//! had them. So a crash at any moment loses nothing, and the next start goes on.

use std::path::Path;

use fjall::{Database, Keyspace};

use super::embedded::{self, Embedded, MergedBy, SYNCED_KEY};
use crate::NodeError;
use crate::error::room;
use crate::limits::{ROOM_LEAST_BYTES, STORE_BUFFER_BYTES, STORE_JOURNAL_BYTES};

/// The name of the keyspace for cells.
const CELLS: &str = "cells";
/// The name of the keyspace that has the cells between the two moves.
const MOVED_CELLS: &str = "moved-cells";

/// The bytes of cells that are written in one batch.
const BATCH_BYTES: usize = 1 << 20;

/// The room that a move needs besides that for the cells: for journals, and for the files of a merge.
const ROOM_BESIDES_BYTES: u64 = 3 * STORE_JOURNAL_BYTES + STORE_BUFFER_BYTES + ROOM_LEAST_BYTES;

/// Where a store has its cells.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CellsPlace {
    /// In `cells`, where long values lie between the keys.
    Unseparated,
    /// In the keyspace between the two moves. Earlier releases would not find them.
    Moved,
    /// In `cells`, where long values are kept apart.
    Separated,
}

impl CellsPlace {
    pub(super) fn of(database: &Database) -> fjall::Result<Self> {
        if database.keyspace_exists(CELLS) && !open_keyspace(database, CELLS)?.is_kv_separated() {
            return Ok(Self::Unseparated);
        }
        Ok(if database.keyspace_exists(MOVED_CELLS) { Self::Moved } else { Self::Separated })
    }

    /// The name of the keyspace.
    pub(super) const fn keyspace(self) -> &'static str {
        match self {
            Self::Unseparated | Self::Separated => CELLS,
            Self::Moved => MOVED_CELLS,
        }
    }
}

/// Only a store without parts is old enough to need a move.
fn open_keyspace(database: &Database, name: &str) -> fjall::Result<Keyspace> {
    embedded::open_keyspace(database, name, MergedBy::Database)
}

/// Makes the moves that the store at `path` still needs. After an error, the store is whole, and can be used
/// as it is.
pub(crate) fn separate_cells(path: &Path) -> Result<(), NodeError> {
    // The database frees the files of a deleted keyspace only when it is closed.
    while move_cells(&Embedded::open(path)?)? {}
    Ok(())
}

/// Makes the next move. Returns `false` if none is needed.
fn move_cells(embedded: &Embedded) -> Result<bool, NodeError> {
    let Some(moved) = copy_cells(embedded)? else { return Ok(false) };
    moved.persist(embedded.synced)?;
    let deleted = embedded.database.delete_keyspace(embedded.cells.clone());
    deleted.map_err(NodeError::store(&embedded.path))?;
    Ok(true)
}

/// Copies the cells to their next place. Returns the database with the cells in that place, or `None` if they
/// need not move.
fn copy_cells(embedded: &Embedded) -> Result<Option<Embedded>, NodeError> {
    let Embedded { path, database, cells, .. } = embedded;
    let next_place = match embedded.cells_place {
        CellsPlace::Unseparated => CellsPlace::Moved,
        CellsPlace::Moved => CellsPlace::Separated,
        CellsPlace::Separated => return Ok(None),
    };

    let target = open_keyspace(database, next_place.keyspace()).map_err(NodeError::store(path))?;
    let needed = cells.disk_space().saturating_sub(target.disk_space()) + ROOM_BESIDES_BYTES;
    if room(path).is_some_and(|room| room < needed) {
        return Err(NodeError::Full { path: path.clone() });
    }

    make_equal(database, cells, &target).map_err(NodeError::store(path))?;
    let mut moved = embedded.clone();
    moved.cells = target;
    Ok(Some(moved))
}

/// Gives `target` the cells of `source`, and no others. It may have some from an attempt that has failed.
fn make_equal(database: &Database, source: &Keyspace, target: &Keyspace) -> fjall::Result<()> {
    for pair in target.iter() {
        let key = pair.key()?;
        if !source.contains_key(&key)? {
            target.remove(key)?;
        }
    }

    let (mut batch, mut bytes) = (database.batch(), 0);
    for pair in source.iter() {
        let (key, value) = pair.into_inner()?;
        // The sync note may claim too much, so the caller writes a new one.
        if *key == *SYNCED_KEY || target.get(&key)?.is_some_and(|found| found == value) {
            continue;
        }

        bytes += key.len() + value.len();
        batch.insert(target, key, value);
        if bytes >= BATCH_BYTES {
            std::mem::replace(&mut batch, database.batch()).commit()?;
            bytes = 0;
        }
    }
    batch.commit()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use fjall::{AbstractTree as _, KeyspaceCreateOptions, PersistMode};
    use halfmoon_wire::SeqNum;

    use super::*;
    use crate::Synced;
    use crate::limits::STORE_APART_UNDIVIDED_BYTES;

    type Cells = BTreeMap<Vec<u8>, Vec<u8>>;

    const SYNCED: Synced = Synced { entries: 7, folded: SeqNum(9) };

    /// Creates a store as release 0.2.0 does. Half of its cells are in a table file, and half in the journal.
    fn old_store(path: &Path) -> Cells {
        let database = Database::builder(path).open().unwrap();
        let keyspace = database.keyspace(CELLS, KeyspaceCreateOptions::default).unwrap();
        let cell = |number: u8| {
            let len = if number.is_multiple_of(10) { BATCH_BYTES / 2 } else { 50 };
            (vec![b'c', number], vec![number; len])
        };
        let cells: Cells = (0..40).map(cell).collect();
        for (index, (key, value)) in cells.iter().enumerate() {
            keyspace.insert(key, value).unwrap();
            if index == cells.len() / 2 {
                keyspace.rotate_memtable_and_wait().unwrap();
            }
        }

        let note = [SYNCED.entries, 0, SYNCED.folded.0].map(u64::to_le_bytes).concat();
        keyspace.insert(SYNCED_KEY, note).unwrap();
        database.persist(PersistMode::SyncAll).unwrap();
        cells
    }

    /// Opens the store, and checks what it has, and where.
    fn open_checked(path: &Path, place: CellsPlace, cells: &Cells) -> Embedded {
        let embedded = Embedded::open(path).unwrap();
        assert_eq!((embedded.cells_place, embedded.synced), (place, SYNCED));
        let pairs = embedded.cells.prefix("c").map(|pair| pair.into_inner().unwrap());
        let found: Cells = pairs.map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        assert!(found == *cells, "the cells differ in {place:?}");
        embedded
    }

    /// Checks that the files with the keys have no long value.
    fn assert_separated(embedded: &Embedded) {
        embedded.cells.rotate_memtable_and_wait().unwrap();
        let version = embedded.cells.tree.current_version();
        let bytes: u64 = version.iter_levels().map(|level| level.size()).sum();
        assert!(
            bytes < 4 * u64::from(STORE_APART_UNDIVIDED_BYTES),
            "{bytes} bytes lie beside the keys"
        );
    }

    #[test]
    fn the_long_cells_of_an_old_store_are_separated_from_the_short_ones() {
        let dir = tempfile::tempdir().unwrap();
        let cells = old_store(dir.path());
        separate_cells(dir.path()).unwrap();
        assert_separated(&open_checked(dir.path(), CellsPlace::Separated, &cells));
    }

    #[test]
    fn moves_that_were_interrupted_go_on_even_if_the_store_was_used_in_between() {
        let dir = tempfile::tempdir().unwrap();
        let mut cells = old_store(dir.path());
        for (number, place) in [(0, CellsPlace::Unseparated), (10, CellsPlace::Moved)] {
            // The move ends before it deletes the old keyspace.
            let moved = copy_cells(&open_checked(dir.path(), place, &cells)).unwrap().unwrap();
            moved.persist(SYNCED).unwrap();
            drop(moved);

            let embedded = open_checked(dir.path(), place, &cells);
            let (deleted, changed) = (vec![b'c', number], vec![b'c', number + 1]);
            embedded.cells.remove(&deleted).unwrap();
            embedded.cells.insert(&changed, "changed").unwrap();
            cells.remove(&deleted);
            cells.insert(changed, b"changed".to_vec());
            assert!(move_cells(&embedded).unwrap());
        }
        assert_separated(&open_checked(dir.path(), CellsPlace::Separated, &cells));
    }
}
