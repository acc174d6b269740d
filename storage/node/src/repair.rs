//! Opens the state store at the start of a node. A damaged store is set aside, and a new one is begun.
//!
//! | what is found | what is done |
//! |---|---|
//! | the directory has no identity: a first start was interrupted | the files of the store are removed |
//! | the store cannot be read, and neither log was ever trimmed | the store is rebuilt from the two logs |
//! | the store cannot be read, or lacks what the state log has trimmed | the store is set aside; the state is copied from the other members |
//! | the store lacks what the log has trimmed | nothing yet; the node gives the store up once other members can send the state |
//! | the node gave the store up earlier, because a value did not read back | the store is set aside; its readable part helps if another member has damage of its own |
//!
//! Before anything else changes, the identity records that some of the state was lost. So if the node dies in
//! between, it does not answer for values that it lacks.

use std::fs;
use std::path::Path;

use halfmoon_wire::SeqNum;

use crate::data_dir::{DataDir, Identity, sync_dir};
use crate::host::LostState;
use crate::segment_dir::SegmentDir;
use crate::state::{CellsPlace, Store, StoreSetup, clear, is_given_up, separate_cells, unmark};
use crate::{KeyValue, NodeError};

/// The directory of a store that was set aside. It is kept until the node has all of the state again, or
/// needs its room.
const OLD_STORE: &str = "store.damaged";

/// A usable store, and what the node has lost.
pub(crate) struct OpenedStore {
    pub(crate) database: Store,
    pub(crate) lost_state: Option<LostState>,
}

/// What the start of the node has found out about its logs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Logs {
    /// Whether the directory has no identity yet.
    pub(crate) are_new: bool,
    /// The last position that the log has trimmed.
    pub(crate) trimmed: SeqNum,
    /// The last entry that the state log has trimmed.
    pub(crate) state_trimmed: u64,
}

/// Opens the store of a node, and creates it if necessary. `may_copy` says whether other members have the
/// state.
pub(crate) fn open(
    directory: &DataDir,
    identity: &mut Identity,
    logs: Logs,
    may_copy: impl FnOnce() -> Result<bool, NodeError>,
    setup: &StoreSetup,
    state_dir: &SegmentDir,
) -> Result<OpenedStore, NodeError> {
    let path = directory.path("store");
    if logs.are_new {
        clear(&path).map_err(NodeError::directory("clear", &path))?;
    }

    let has_all_state = identity.has_all_state;
    let mut database = match open_intact_store(&path, logs, has_all_state, setup) {
        Err(error) if error.is_state_lost() => {
            replace_store(directory, identity, logs, may_copy, &error)?;
            Store::open(&path, setup)?
        }
        Ok(store) if store.cells_place() != CellsPlace::Separated => {
            drop(store);
            directory.note_moving(identity, true)?;
            update_store(&path);
            Store::open(&path, setup)?
        }
        result => result?,
    };
    directory.note_moving(identity, database.cells_place() == CellsPlace::Moved)?;

    let mut old_store = identity.has_lost_state.then(|| open_old_store(directory, setup)).flatten();
    database.look_after_segments(state_dir.clone(), old_store.as_mut())?;
    let old_database = old_store.map(|store| Box::new(store) as Box<dyn KeyValue>);
    let lost_state = identity.has_lost_state.then_some(LostState { old_database });
    Ok(OpenedStore { database, lost_state })
}

/// Rewrites the cells of a store that an earlier release has created. If that fails, the node uses the store
/// as it is, and tries again at its next start.
fn update_store(path: &Path) {
    tracing::info!(store = %path.display(), "the cells of the state store are rewritten, once");
    if let Err(error) = separate_cells(path) {
        tracing::warn!(%error, "the cells are not rewritten, so reads beside large values stay slow");
    }
}

/// Opens the store. Fails if it is damaged, or lacks entries that the state log has trimmed.
fn open_intact_store(
    path: &Path,
    logs: Logs,
    has_all_state: bool,
    setup: &StoreSetup,
) -> Result<Store, NodeError> {
    if is_given_up(path) {
        let what = "a value in it does not read back".to_owned();
        return Err(NodeError::StateDamaged { path: path.to_owned(), what });
    }

    let store = Store::open(path, setup)?;
    let (found, expected) = (store.synced().entries, logs.state_trimmed);
    // If a copy is under way, it will bring what is missing.
    if has_all_state && found < expected {
        return Err(NodeError::StoreBehind { found, expected });
    }

    // A store that lacks trimmed records of the log is not given up here. Other members may still need its
    // values. The node keeps it until enough of them can send the state.
    Ok(store)
}

/// Removes a store that cannot be used, or sets it aside. `error` says what is wrong with it.
fn replace_store(
    directory: &DataDir,
    identity: &mut Identity,
    logs: Logs,
    may_copy: impl FnOnce() -> Result<bool, NodeError>,
    error: &NodeError,
) -> Result<(), NodeError> {
    let path = directory.path("store");
    let can_rebuild = logs.state_trimmed == 0 && logs.trimmed == SeqNum::ZERO;
    if can_rebuild || identity.has_lost_state {
        let consequence = if can_rebuild {
            "the state store is built again from the logs"
        } else {
            "the copy of the state begins again"
        };
        tracing::warn!(%error, "{consequence}");
        return clear(&path).map_err(NodeError::directory("clear", &path));
    }

    if !may_copy()? {
        return Err(NodeError::StateGone { path, what: error.to_string() });
    }
    // If the node gave the store up earlier, it has already logged why.
    if !is_given_up(&path) {
        tracing::warn!(%error, "the state store is set aside");
    }
    identity.has_all_state = false;
    identity.has_lost_state = true;
    directory.set_identity(identity)?;
    set_aside(directory)
}

/// Renames the store's directory to [`OLD_STORE`], in place of an earlier one.
fn set_aside(directory: &DataDir) -> Result<(), NodeError> {
    let (path, old_path) = (directory.path("store"), directory.path(OLD_STORE));
    remove_old_store(directory)?;
    fs::rename(&path, &old_path)
        .and_then(|()| sync_dir(&directory.path("")))
        .map_err(NodeError::directory("rename", &path))
}

/// Removes the store that was set aside, if there is one.
pub(crate) fn remove_old_store(directory: &DataDir) -> Result<(), NodeError> {
    let path = directory.path(OLD_STORE);
    if !path.exists() {
        return Ok(());
    }
    // A crash may leave a part of the files. They must not count as a source.
    unmark(&path)
        .and_then(|()| fs::remove_dir_all(&path))
        .map_err(NodeError::directory("remove", &path))
}

/// Opens the store that was set aside, if anything in it can still be read.
fn open_old_store(directory: &DataDir, setup: &StoreSetup) -> Option<Store> {
    let path = directory.path(OLD_STORE);
    if !is_given_up(&path) {
        return None;
    }
    Store::open(&path, &setup.with_small_cache())
        .inspect_err(|error| tracing::debug!(%error, "the store that was set aside cannot be read"))
        .ok()
}
