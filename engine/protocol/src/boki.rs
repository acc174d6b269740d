//! The protocol `boki`: every read and every write is logged, as in the system Boki. The other protocols are
//! compared with this one.
//!
//! - B1. A read is made, and then logged, so every attempt reads the same.
//! - B2. A write has one step before the cell is written, and one after. The first step gives the write its
//!   rank among the writes of the cell. The second one says that the write is done. So the write takes effect
//!   once, and all attempts agree on its rank.

use halfmoon_wire::WriteRank;

use crate::payload::Body;
use crate::{Attempt, Object, Ops, ProtocolResult, Stop, halfmoon_write};

/// Reads the cell, then logs what it read: one append, as in `halfmoon-write`.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
) -> ProtocolResult<Option<O::Value>, O> {
    halfmoon_write::read(attempt, object).await
}

/// Logs the start of the write, writes the cell, and logs the end: two appends.
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    value: Option<&O::Value>,
) -> ProtocolResult<(), O> {
    let intent = attempt.step(async |_, _| Ok(Body::WriteIntent { object: object.clone() }));
    let intent = intent.await?;
    if !matches!(&intent.body, Body::WriteIntent { object: written } if written == object) {
        return attempt.nondeterministic(&intent.body, "the start of a write");
    }

    // If the second step is recorded already, another attempt has written the cell.
    if attempt.peek().await?.is_none() {
        let instance = attempt.identity.instance;
        let rank = WriteRank { cursor: intent.seq, counter: 0, instance };
        assert_rule!(rank == attempt.rank(), "B2: the first step gives a write its rank");
        attempt.ops.put_cell(object, rank, value).await.map_err(Stop::Ops)?;
    }

    let done = attempt.step(async |_, _| Ok(Body::WriteDone { object: object.clone() })).await?;
    if !matches!(&done.body, Body::WriteDone { object: written } if written == object) {
        return attempt.nondeterministic(&done.body, "the end of a write");
    }

    Ok(())
}
