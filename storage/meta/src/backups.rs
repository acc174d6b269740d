//! When the newest whole backup of the cluster began. Sequencers show this time as a metric.

use crate::typed::{self, Change};
use crate::{ClusterError, MetaError, MetaStore};

const KEY: &str = "backup";

/// The time of the newest backup, in seconds since 1970. `None` if there has been none.
///
/// # Errors
/// If the store cannot be read.
pub fn newest(store: &dyn MetaStore) -> Result<Option<u64>, MetaError> {
    typed::read(store, KEY)
}

/// Notes that a backup is whole. It takes the place of any other, because that one's clock may have been
/// wrong.
///
/// # Errors
/// If the store cannot be read or written.
pub fn note(store: &dyn MetaStore, began_s: u64) -> Result<(), ClusterError> {
    typed::change(store, KEY, |noted: Option<u64>| {
        Ok(if noted == Some(began_s) { Change::Keep(()) } else { Change::Write(began_s, ()) })
    })
}
