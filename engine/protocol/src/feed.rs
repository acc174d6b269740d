//! Opens and closes the [feeds](halfmoon_wire::feed) of tables, and lets their commits expire.
//!
//! - C1. A change counts only if neither the feed nor the registry has changed since the engine has looked.
//!   So the position after which a feed has all commits never falls, and a declared feed is never closed.

use halfmoon_wire::{Condition, SeqNum, feed, tag};

use crate::ops::Value as _;
use crate::payload::{Body, Stored};
use crate::{Ops, ProtocolResult, change, halfmoon_read};

/// What is done with a feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// It has all commits from now on.
    Open,
    /// Its commits up to this position expire.
    Expire(SeqNum),
    /// It has no commits any more.
    Close,
}

/// The position after which the feed of a table has all commits, if it is open at `at`. The caller holds the
/// log from there on.
pub async fn begins_after<O: Ops>(
    ops: &O,
    table: &str,
    at: SeqNum,
) -> ProtocolResult<Option<SeqNum>, O> {
    let written = halfmoon_read::last_written(ops, &feed::object(table), at).await?;
    Ok(written.and_then(|it| Some(feed::begins_after(it.seq, &it.value?.to_vec()))))
}

/// Takes a step that was decided at `at` (C1). Returns its position, or `None` if another record came first.
pub async fn take<O: Ops>(
    ops: &O,
    table: &str,
    step: Step,
    at: SeqNum,
) -> ProtocolResult<Option<SeqNum>, O> {
    let value = match step {
        Step::Open => Some(Stored::Inline(Vec::new())),
        Step::Expire(upto) => Some(Stored::Inline(upto.0.to_le_bytes().to_vec())),
        Step::Close => None,
    };
    let object = feed::object(table);
    let mut conditions = vec![Condition::NothingAfter { tag: tag::registry(), after: at }];
    conditions
        .extend((!halfmoon_wire::broken!(FeedOpenedTwice)).then(|| change::unchanged(&object, at)));
    change::append(ops, Body::Change { writes: vec![(object, value)] }, conditions, at).await
}
