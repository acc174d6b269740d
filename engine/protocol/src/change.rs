//! Records that write objects, and belong to no instance.

use halfmoon_wire::{Condition, InstanceId, RunId, SeqNum};

use crate::ops::{Append, AppendOutcome};
use crate::payload::{Body, Entry, Stored};
use crate::step_log::add_tags_of;
use crate::{Object, Ops, ProtocolResult, Stop};

/// The writes of a record. An object without a value is deleted.
pub(crate) type Writes = Vec<(Object, Option<Stored>)>;

/// The condition that an object was not written after a position.
pub(crate) fn unchanged(object: &Object, after: SeqNum) -> Condition {
    Condition::NothingAfter { tag: object.tag(), after }
}

/// Appends a record. Returns its position, or `None` if a condition has failed.
pub(crate) async fn append<O: Ops>(
    ops: &O,
    body: Body,
    conditions: Vec<Condition>,
    horizon: SeqNum,
) -> ProtocolResult<Option<SeqNum>, O> {
    let mut tags = Vec::new();
    add_tags_of(&body, &mut tags);
    let entry =
        Entry { instance: InstanceId(0), run: RunId(0), init: None, argument_hash: None, body };

    match ops.append(Append::of(&entry, tags, conditions, horizon)).await.map_err(Stop::Ops)? {
        AppendOutcome::Appended(seq) => Ok(Some(seq)),
        AppendOutcome::Conflict { .. } => Ok(None),
        AppendOutcome::Gap { .. } | AppendOutcome::RootGone => Err(Stop::RootGone),
    }
}
