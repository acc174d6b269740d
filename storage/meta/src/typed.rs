//! Typed values in a [`MetaStore`], stored as JSON, and the loop that changes them.

use halfmoon_wire::{NodeId, Versions};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{CasError, ClusterError, Entry, Expected, MetaError, MetaStore};

/// How often a change is tried again while others change the same key. Each failed try means that another
/// process succeeded. If a change loses this many times in a row, another process misbehaves.
const ATTEMPTS_MAX: u32 = 256;

/// How many writes of one change may have an unknown outcome while the value stays the same. A store that is
/// full gives no other answer, and its error has to reach the user.
const UNKNOWN_MAX: usize = 8;

/// What to do with the current value.
pub(crate) enum Change<T, R> {
    /// Leaves the value as it is. The field is the result of the operation.
    Keep(R),
    /// Writes the first field as the new value. The second field is the result of the operation.
    Write(T, R),
}

/// The part of a value that every release understands. Only the value of the key `cluster` has it.
#[derive(Deserialize)]
struct Versioned {
    #[serde(default)]
    lane_version: u16,
}

/// Parses a stored value.
pub(crate) fn decode<T: DeserializeOwned>(key: &str, entry: &Entry) -> Result<T, MetaError> {
    let corrupt = |error: serde_json::Error| MetaError::Corrupt {
        place: format!("key {key}"),
        why: error.to_string(),
    };
    let parsed = serde_json::from_slice(&entry.value).map_err(corrupt);

    // A value that names a lane version newer than ours is refused as `ReleaseTooOld`, whether it parses or
    // not. A later release may have written fields that this one does not know, so `Corrupt` would mislead.
    let active =
        serde_json::from_slice(&entry.value).map_or(0, |value: Versioned| value.lane_version);
    if active > Versions::OURS.newest() { Err(MetaError::ReleaseTooOld { active }) } else { parsed }
}

/// Returns the node whose number follows `prefix` in a key.
pub(crate) fn node_in_key(key: &str, prefix: &str) -> Result<NodeId, MetaError> {
    let number = key.strip_prefix(prefix).and_then(|number| number.parse().ok());
    number.map(NodeId).ok_or_else(|| MetaError::Corrupt {
        place: key.to_owned(),
        why: "it is not the number of a node".to_owned(),
    })
}

/// Reads and parses a value.
pub(crate) fn read<T: DeserializeOwned>(
    store: &dyn MetaStore,
    key: &str,
) -> Result<Option<T>, MetaError> {
    store.get(key)?.map(|entry| decode(key, &entry)).transpose()
}

/// Writes a value, in the place of any other.
pub(crate) fn put<T>(store: &dyn MetaStore, key: &str, value: &T) -> Result<(), ClusterError>
where
    T: Serialize + DeserializeOwned + Clone + PartialEq,
{
    change(store, key, |found: Option<T>| {
        let is_there = found.as_ref() == Some(value);
        Ok(if is_there { Change::Keep(()) } else { Change::Write(value.clone(), ()) })
    })
}

/// Deletes the keys that begin with `prefix`. One that is written meanwhile stays.
pub(crate) fn delete_all(store: &dyn MetaStore, prefix: &str) -> Result<(), ClusterError> {
    for (key, entry) in store.list(prefix)? {
        match store.delete(&key, entry.revision) {
            Ok(()) | Err(CasError::Conflict { .. }) => {}
            Err(CasError::Failed(error)) => return Err(error.into()),
            Err(CasError::Unknown { source }) => return Err(ClusterError::Unknown(source)),
        }
    }
    Ok(())
}

fn encode<T: Serialize>(key: &str, value: &T) -> Result<Vec<u8>, MetaError> {
    serde_json::to_vec(value)
        .map_err(|error| MetaError::Corrupt { place: format!("key {key}"), why: error.to_string() })
}

/// Changes a value by compare-and-set: reads the value, calls `decide`, and writes what that returns. If
/// another process has changed the value in the meantime, this starts again.
///
/// After a write of unknown outcome, `decide` is called again with the current value. `decide` has to
/// recognise its own change in that value, if making the change twice would do harm.
pub(crate) fn change<T, R>(
    store: &dyn MetaStore,
    key: &str,
    mut decide: impl FnMut(Option<T>) -> Result<Change<T, R>, ClusterError>,
) -> Result<R, ClusterError>
where
    T: Serialize + DeserializeOwned,
{
    let mut current = store.get(key)?;
    // The writes of unknown outcome that may still take effect, because the value has not changed since.
    let mut unknown = 0;
    for _ in 0..ATTEMPTS_MAX {
        let value = current.as_ref().map(|entry| decode(key, entry)).transpose()?;
        let (next, result) = match decide(value)? {
            Change::Keep(result) => return Ok(result),
            Change::Write(next, result) => (next, result),
        };

        let bytes = encode(key, &next)?;
        let expected = Expected::of(current.as_ref());
        match store.compare_and_set(key, expected, &bytes) {
            Ok(_) => return Ok(result),
            Err(CasError::Conflict { current: found }) => (current, unknown) = (found, 0),
            Err(CasError::Unknown { source }) => {
                current = store.get(key).map_err(ClusterError::Unknown)?;
                unknown = if Expected::of(current.as_ref()) == expected { unknown + 1 } else { 0 };
                if unknown == UNKNOWN_MAX {
                    return Err(ClusterError::Unknown(source));
                }
            }
            Err(CasError::Failed(error)) if unknown > 0 => {
                return Err(ClusterError::Unknown(error));
            }
            Err(CasError::Failed(error)) => return Err(error.into()),
        }
    }

    Err(ClusterError::Contended { key: key.to_owned(), attempts: ATTEMPTS_MAX })
}
