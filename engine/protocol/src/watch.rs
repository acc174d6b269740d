//! Watched tables, on whose objects functions can wait. A *promise* is such an object that is written once.
//!
//! - V1. A write to a watched table writes the object's *wake marker* in the same record. With a second
//!   record, a crash in between would leave the watchers asleep. So such tables are transactional, and a
//!   plain write is a commit.
//! - V2. An engine wakes each watcher that was suspended before the marker. Only then does it delete the
//!   marker, on the condition that the marker was not written again.
//! - V3. A watcher whose function has no room is not woken, but becomes *ready*: one record replaces the key
//!   by which it watches with a key in a queue of its function, on the condition that it still sleeps. That
//!   key is a marker for this root alone. So no function's backlog keeps a marker from being deleted.
//! - V4. Markers without watchers are deleted many at a time, on the condition of V2.

use halfmoon_wire::wait::Ready;
use halfmoon_wire::{SeqNum, ValueId, wait};

use crate::change::{self, Writes};
use crate::ops::Written;
use crate::payload::{Body, Stored};
use crate::step_log::store;
use crate::suspend::Asleep;
use crate::{Object, Ops, ProtocolResult, halfmoon_read};

/// The outcome of [`resolve`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resolved<V> {
    /// The promise has the value from this position on.
    At(SeqNum),
    /// The promise had this value already.
    Before(Written<V>),
    /// The promise was written meanwhile. The caller has to try again.
    Again,
}

/// Resolves a promise from outside, unless it has a value at the position `at`. The caller holds the log from
/// there on.
pub async fn resolve<O: Ops>(
    ops: &O,
    promise: &Object,
    value: &O::Value,
    at: SeqNum,
) -> ProtocolResult<Resolved<O::Value>, O> {
    let written = halfmoon_read::last_written(ops, promise, at).await?;
    if let Some(written) = written.filter(|written| written.value.is_some()) {
        return Ok(Resolved::Before(written));
    }

    let stored = store(ops, ops.inline_max_bytes(), promise, ValueId(ops.nonce()), value).await?;
    let writes = with_marker(promise.clone(), Some(stored));
    let unchanged = (!broken!(ResolveUnconditional)).then_some(promise);
    Ok(change(ops, writes, unchanged, at).await?.map_or(Resolved::Again, Resolved::At))
}

/// The position at which a marker was last written, if it exists at the position `at`.
pub async fn marked_at<O: Ops>(
    ops: &O,
    marker: &Object,
    at: SeqNum,
) -> ProtocolResult<Option<SeqNum>, O> {
    let written = halfmoon_read::last_written(ops, marker, at).await?;
    Ok(written.and_then(|written| written.value.map(|_| written.seq)))
}

/// Deletes a marker, unless it was written after the position `at` (V2).
pub async fn unmark<O: Ops>(ops: &O, marker: &Object, at: SeqNum) -> ProtocolResult<(), O> {
    let unchanged = (!broken!(UnmarkUnconditional)).then_some(marker);
    change(ops, vec![(marker.clone(), None)], unchanged, at).await.map(drop)
}

/// Deletes markers that nobody has watched at the position `at` or later, unless one was written since (V4).
pub async fn unmark_all<O: Ops>(ops: &O, markers: &[Object], at: SeqNum) -> ProtocolResult<(), O> {
    let conditions = markers.iter().map(|marker| change::unchanged(marker, at)).collect();
    let writes = markers.iter().map(|marker| (marker.clone(), None)).collect();
    change::append(ops, Body::Change { writes }, conditions, at).await.map(drop)
}

/// Makes a root ready at this time, in place of its key `watch` (V3). Nothing happens if it was woken since
/// it was found.
pub async fn make_ready<O: Ops>(
    ops: &O,
    asleep: &Asleep,
    watch: Vec<u8>,
    at_ns: u64,
) -> ProtocolResult<(), O> {
    let due = asleep.image.due();
    let ready = Ready { function: due.queue.function, at_ns, root: due.root };
    let writes = vec![
        (wait::object(watch), None),
        (wait::object(ready.key()), Some(Stored::Inline(Vec::new()))),
    ];
    change(ops, writes, Some(&wait::image(due.root)), asleep.seen_at).await.map(drop)
}

pub(crate) fn with_marker(object: Object, value: Option<Stored>) -> Writes {
    let marker = (wait::marker(&object), Some(Stored::Inline(Vec::new())));
    vec![(object, value), marker]
}

/// Appends writes that belong to no instance, unless `unchanged` was written after the position `at`. Returns
/// their position.
async fn change<O: Ops>(
    ops: &O,
    writes: Writes,
    unchanged: Option<&Object>,
    at: SeqNum,
) -> ProtocolResult<Option<SeqNum>, O> {
    let conditions = unchanged.map(|object| change::unchanged(object, at)).into_iter().collect();
    change::append(ops, Body::Change { writes }, conditions, at).await
}
