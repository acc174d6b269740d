//! The contract of a metadata store.

use std::fmt;
use std::time::Duration;

use crate::{CasError, MetaError};

/// Longest key, in bytes.
pub const KEY_MAX_BYTES: usize = 256;

/// Largest value, in bytes. Every node reads all metadata when it starts, so larger data belongs on a storage
/// node.
pub const VALUE_MAX_BYTES: usize = 64 * 1024;

/// One store has at most this many keys. This is far more than a cluster needs, and limits what a reader has
/// to hold.
pub const ENTRIES_MAX: usize = 4096;

/// The revision at which a value was written. Revisions grow with every change of the store. No revision is
/// used twice, not even for a key that was deleted and created again.
///
/// The file store counts changes; etcd calls the same number `mod_revision`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A value and its revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The value.
    pub value: Vec<u8>,
    /// The revision at which the value was written. A later [`MetaStore::compare_and_set`] compares it.
    pub revision: Revision,
}

/// The state of a key that a change requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expected {
    /// The key has no value.
    Absent,
    /// The key's value is the one written at this revision.
    At(Revision),
}

impl Expected {
    /// Whether `current` is the expected revision.
    #[must_use]
    pub fn matches(self, current: Option<Revision>) -> bool {
        match self {
            Self::Absent => current.is_none(),
            Self::At(revision) => current == Some(revision),
        }
    }

    /// Expects the value that a read has returned.
    #[must_use]
    pub fn of(entry: Option<&Entry>) -> Self {
        entry.map_or(Self::Absent, |entry| Self::At(entry.revision))
    }
}

/// A small, linearizable, durable map that several processes share.
///
/// # Rules of an implementation
/// - **One order.** All operations of all processes take effect one at a time, each between its call and its
///   return. A read returns the latest value, not a cached one.
/// - **Durable before seen.** A value that was returned to a reader survives a loss of power. So readers do
///   not see a change that is not durable yet.
/// - **Unknown is not failed.** After some failures, such as a lost connection, a change may or may not have
///   taken effect. Then the result is [`CasError::Unknown`], and the caller reads again to find out. Every
///   other error of a change means that nothing was changed.
/// - **Bounded.** Every call returns within a time limit of the implementation. Keys, values and their number
///   are within [`KEY_MAX_BYTES`], [`VALUE_MAX_BYTES`] and [`ENTRIES_MAX`].
///
/// Calls block. They may be made from any thread.
pub trait MetaStore: Send + Sync {
    /// Returns the value of `key`, or `None` if it has none.
    ///
    /// # Errors
    /// The store cannot be read, or its contents are damaged.
    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError>;

    /// Returns all keys that begin with `prefix` with their values, as of one moment, in ascending order.
    ///
    /// # Errors
    /// Those of [`Self::get`].
    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError>;

    /// Writes `value` if the key is in the `expected` state, and returns the revision of the new value.
    ///
    /// # Errors
    /// [`CasError::Conflict`] has the current value. [`CasError::Unknown`]: the value may have been written.
    /// [`CasError::Failed`]: it was not.
    fn compare_and_set(
        &self,
        key: &str,
        expected: Expected,
        value: &[u8],
    ) -> Result<Revision, CasError>;

    /// Removes the key if its value is the one written at `expected`.
    ///
    /// # Errors
    /// Those of [`Self::compare_and_set`]. If the key has no value, this is a conflict with `current: None`.
    fn delete(&self, key: &str, expected: Revision) -> Result<(), CasError>;

    /// Lists the addresses of the members that do not work, if the store has several. Waits for at most
    /// `within`. A member that has not answered by then counts as it did the last time.
    fn members_down(&self, _within: Duration) -> Vec<String> {
        Vec::new()
    }
}

/// Checks that a key has 1 to [`KEY_MAX_BYTES`] bytes of printable ASCII without spaces. Every implementation
/// accepts such keys.
pub(crate) fn check_key(key: &str) -> Result<(), MetaError> {
    let has_good_length = (1..=KEY_MAX_BYTES).contains(&key.len());
    if !has_good_length || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(MetaError::BadKey { key: key.chars().take(KEY_MAX_BYTES).collect() });
    }
    Ok(())
}

/// Checks the size of a value.
pub(crate) fn check_value(key: &str, value: &[u8]) -> Result<(), MetaError> {
    if value.len() > VALUE_MAX_BYTES {
        return Err(MetaError::ValueTooLarge { key: key.to_owned(), bytes: value.len() });
    }
    Ok(())
}
