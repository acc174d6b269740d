//! Whether a restored cluster is *paused*: its engines leave the calls and schedules of the backup alone. A
//! pause begins before any engine starts, and ends once. So an engine only has to ask at its start, and for
//! as long as it is paused.

use crate::typed::{self, Change};
use crate::{ClusterError, MetaError, MetaStore};

const KEY: &str = "paused";

/// Whether the cluster is paused.
///
/// # Errors
/// If the store cannot be read.
pub fn is_paused(store: &dyn MetaStore) -> Result<bool, MetaError> {
    Ok(typed::read(store, KEY)?.unwrap_or(false))
}

/// Whether a pause has been ended. A store that has lost its data does not end one.
///
/// # Errors
/// If the store cannot be read.
pub fn has_ended(store: &dyn MetaStore) -> Result<bool, MetaError> {
    Ok(typed::read(store, KEY)? == Some(false))
}

/// Pauses a cluster whose engines have not started yet. A pause that has ended does not begin again.
///
/// # Errors
/// If the store cannot be read or written.
pub fn begin(store: &dyn MetaStore) -> Result<(), ClusterError> {
    typed::change(store, KEY, |is_paused: Option<bool>| {
        Ok(if is_paused.is_some() { Change::Keep(()) } else { Change::Write(true, ()) })
    })
}

/// Pauses a cluster that takes the place of another one in this store.
pub(crate) fn begin_anew(store: &dyn MetaStore) -> Result<(), ClusterError> {
    typed::put(store, KEY, &true)
}

/// Ends the pause. Returns whether there was one.
///
/// # Errors
/// If the store cannot be read or written.
pub fn end(store: &dyn MetaStore) -> Result<bool, ClusterError> {
    typed::change(store, KEY, |is_paused: Option<bool>| {
        Ok(if is_paused == Some(true) { Change::Write(false, true) } else { Change::Keep(false) })
    })
}
