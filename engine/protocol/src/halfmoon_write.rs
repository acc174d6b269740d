//! The protocol `halfmoon-write`: a write appends nothing, and a read is one record.
//!
//! Each object has a *cell* in the state store. The cell holds the value of the write with the highest *rank*
//! ([`WriteRank`](halfmoon_wire::WriteRank)).
//!
//! - W1. The rank of a write depends on the log alone, so it is the same in every attempt.
//! - W2. A write whose rank is lower than the cell's changes nothing. This is success: the write has taken
//!   effect, and a later one has overwritten it.
//! - W3. Nothing is written before the Init of this run is durable. The cursor of a write is never below the
//!   Init's position. Otherwise, a write of an earlier root could have a higher rank than one of a later
//!   root.
//! - W4. After a checkpoint, the writes from before it are not made again. Otherwise, a deleted value could
//!   come back, because the tombstone of the deletion may be collected by then.

use std::cell::RefCell;

use crate::call::Point;
use crate::ops::Cell;
use crate::payload::Body;
use crate::{Attempt, Object, Ops, Order, ProtocolResult, Stop, fence, ids};

/// Reads the cell of `object`, then logs what it read.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
) -> ProtocolResult<Option<O::Value>, O> {
    let look = async |ops: &O| ops.get_cell(object).await.map_err(Stop::Ops);
    read_by(attempt, object, look).await
}

/// Reads the cell of `object` by calling `look`, then logs what it read.
pub(crate) async fn read_by<O: Ops, L>(
    attempt: &mut Attempt<O>,
    object: &Object,
    look: L,
) -> ProtocolResult<Option<O::Value>, O>
where
    L: AsyncFn(&O) -> ProtocolResult<Option<Cell<O::Value>>, O>,
{
    // `looked_up` remembers the value that this attempt reads, so that it need not be loaded from the step.
    let looked_up = RefCell::new(None);
    let step = attempt
        .step(async |attempt, _| {
            let cell = look(&attempt.ops).await?;
            let Some((rank, value)) = cell.and_then(|cell| Some((cell.rank, cell.value?))) else {
                looked_up.replace(None);
                return Ok(Body::Read { object: object.clone(), value: None });
            };

            let (pinned, fingerprint) = attempt.ops.pin(&value);
            let id = || ids::cell_value_id(rank, fingerprint);
            let stored = attempt.store_value(object, id, &pinned).await?;
            looked_up.replace(Some(value));
            Ok(Body::Read { object: object.clone(), value: Some(stored) })
        })
        .await?;

    let Body::Read { object: read, value: stored } = &step.body else {
        return attempt.nondeterministic(&step.body, "a read");
    };

    if read != object {
        return attempt.nondeterministic(&step.body, "a read of another object");
    }

    if !step.by_other_attempt {
        return Ok(looked_up.take());
    }

    // Another attempt has made the step, so the value in its record counts.
    match stored {
        Some(stored) => attempt.load(object, stored).await.map(Some),
        None => Ok(None),
    }
}

/// Writes the cell of `object`. `order` is the order that the object's table promises.
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    value: Option<&O::Value>,
    order: Order,
) -> ProtocolResult<(), O> {
    fence::before_write(attempt, order, object).await?;

    let was_made = attempt.wrote_before_checkpoint()? && !broken!(HistoryWrittenAgain); // W4
    if !broken!(WriteBeforeInit) && !was_made {
        let init = attempt.ensure_init().await?; // W3
        if attempt.point.cursor < init && !broken!(CursorBelowInit) {
            attempt.point = Point { cursor: init, counter: 0 };
            attempt.last_written = None;
        }
    }

    if !was_made {
        let rank = attempt.rank(); // W1
        let follows_init = attempt.known_init().is_some_and(|init| init <= rank.cursor);
        assert_rule!(follows_init, "W3: a write follows the Init, in time and in rank");
        assert_rule!(!attempt.is_before_checkpoint(), "W4: no write is made again");
        attempt.ops.put_cell(object, rank, value).await.map_err(Stop::Ops)?; // W2
    }

    attempt.point.counter += u32::from(!broken!(DroppedCounter));
    attempt.cursor_moves += 1;
    attempt.last_written = Some(object.clone());
    attempt.has_effects = true;

    Ok(())
}
