//! Garbage collection of a storage node, without its I/O.
//!
//! The log is trimmed at its start. Before its oldest records are deleted, a node *folds* them: it writes
//! their effects into its state store. This package decides what is written, and what is deleted later. The
//! node gives a [`Task`] to its state store. The task reads the store ([`StoreContents`]), and returns the
//! changes to write ([`Outcome`]).
//!
//! | word | meaning |
//! |---|---|
//! | reminder | a key that says what to look at later, and when |
//! | result | what is kept of a root with an idempotency key: its Init, and how it has ended |
//! | to name | a record, a base or a result *names* a stored value if it has the value's id. A deployment names a binary by its hash |
//! | round | a group of items that a node deletes together, once nothing can need them any more. There are rounds of tombstones, and rounds of stored values and binaries |
//!
//! - F1. What a fold writes depends only on the records, the store and the stamp (F5). After a crash, the
//!   same records may be folded again, and that changes nothing.
//! - F2. The last record that writes an object becomes the object's base. A deleted object gets a base that
//!   says so. That base stays until every member has folded the deletion. Otherwise a member that copies the
//!   state could bring the value back.
//! - F3. A result *expires* a set time after its root has ended ([`Fold::retention`]). From then on, it
//!   is not given out. But it stays until every member has folded the end. Otherwise a member that copies the
//!   state could be left with the Init alone, or with the result of an earlier root.
//! - F4. A stored value may be deleted once nothing in the store names it, and no new record can name it. So
//!   the value first gets a reminder. Only a root that may have stored the value can still append a record
//!   that names it. The node waits until all such roots have ended, and all of their records are folded. Then
//!   it deletes the value, unless something in the store names it by then. Binaries of functions are deleted
//!   in the same way. Later records may name the value in patches, but only while the object's last write
//!   does.
//! - F5. An expired result is deleted without being read if its reminder has the node's current *stamp*. Such
//!   a reminder promises that its key still has the result for which the reminder was written, and that this
//!   result names no stored value. So a task that replaces or deletes a result also clears or deletes its
//!   reminder. Copies and earlier releases replace results without doing so. Therefore a node takes a new
//!   stamp when it starts, and when it copies a result or a reminder.
//! - F6. A fold reads the old base for two reasons: it may be newer, and it may name a stored value. So a
//!   base is written unread if its position is after [`Fold::ahead_upto`], and the store has no stored value
//!   of its table. If such a value comes late, the sweep finds it. Likewise, a result is written unread if
//!   its root began after all that the store can have, and no result has a reminder.
//! - F7. A store may have several *parts*, of which each keeps or loses its last writes alone. But for F9,
//!   all keys that one decision reads or writes are in one part ([`Partition`]). So F1 to F6 hold for each
//!   part alone.
//! - F8. A *short* result has no reminder, and no task deletes it ([`lapses_at`]). It *lapses*: the store
//!   drops it when a [`Delete`] has reached its time.
//! - F9. A fold keeps each commit of a table that is after the beginning of the table's feed. It takes that
//!   beginning from the newest write of the feed that the store or its records have ([`Feeds`]), and a
//!   [`Delete`] removes the commits up to there. The beginning never falls. So whatever a member has copied,
//!   or lost in a crash, it has all commits from the true beginning up to where it has folded.
//!
//! The formats of keys and values are in `docs/formats/state.md`.

#![forbid(unsafe_code)]

mod binaries;
mod delete;
mod feeds;
mod fold;
pub mod key;
mod last_writes;
mod packed;
mod partition;
mod sweep;
mod task;
mod value;

pub use delete::{Delete, is_named};
pub use feeds::Feeds;
pub use fold::{DecodedSlice, Fold, Slice};
pub use key::Key;
pub use packed::Names;
pub use partition::Partition;
pub use sweep::Sweep;
pub use task::{DeletedCounts, Outcome, RangeEnds, Share, StoreContents, Task, TaskResult, Writes};
pub use value::{Base, BaseValue, SHORT_BELOW_BYTES, expiry_ns, is_at_least_as_new, lapses_at};
