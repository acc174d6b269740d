//! Keeps each feed as it is declared: opens it, lets its old commits expire, and closes it. All engines do
//! this, and the first record counts (C1 in [`halfmoon_protocol::feed`]).
//!
//! A feed begins after a commit that has expired, and not after some time. So a cursor stays valid until a
//! commit after it has expired, however quiet the table is.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_protocol::feed::{self, Step};
use halfmoon_registry::Feed;
use halfmoon_wire::SeqNum;

use super::reading;
use crate::base::{Base, Look, NotDone};

const SECOND_NS: u64 = 1_000_000_000;
/// A feed is looked at so many times within the time for which it keeps a commit.
const LOOKS_PER_TIME: u64 = 16;
/// The longest pause between two looks, in ns.
const PAUSE_MAX_NS: u64 = 600 * SECOND_NS;
/// How often a feed is looked at while other records come first.
const TRIES_MAX: u32 = 16;

#[derive(Default)]
pub(super) struct Keeper {
    /// The declaration that each feed had at its last look, and the time of the next one, in ns.
    looks: RefCell<BTreeMap<String, (Option<Feed>, u64)>>,
    is_busy: Cell<bool>,
}

impl Keeper {
    /// Starts a task that looks at the feeds that are due.
    pub(super) fn begin_if_due(self: &Rc<Self>, base: &Rc<Base>) {
        if self.is_busy.get() || !base.is_caught_up() {
            return;
        }
        let is_due = |(table, feed): &(&str, Option<Feed>)| {
            let last = self.looks.borrow().get(*table).copied();
            last.is_none_or(|(last, next_ns)| last != *feed || next_ns <= base.now_ns())
        };
        let owned = |(table, feed): (&str, _)| (table.to_owned(), feed);
        let due = Vec::from_iter(base.registry.borrow().feeds().filter(is_due).map(owned));
        if !due.is_empty() {
            let task = base.executor.spawn(Rc::clone(self).look_at(Rc::clone(base), due));
            self.is_busy.set(task.is_ok());
        }
    }

    async fn look_at(self: Rc<Self>, base: Rc<Base>, due: Vec<(String, Option<Feed>)>) {
        for (table, feed) in due {
            let pause_ns = match (keep(&base, &table, feed).await, feed) {
                (Ok(()), None) => u64::MAX,
                (Ok(()), Some(feed)) => {
                    (feed.keep_s * SECOND_NS / LOOKS_PER_TIME).min(PAUSE_MAX_NS)
                }
                (Err(error), _) => {
                    tracing::debug!(table, %error, "a feed cannot be looked at");
                    SECOND_NS
                }
            };
            self.looks.borrow_mut().insert(table, (feed, base.now_ns().saturating_add(pause_ns)));
        }
        self.is_busy.set(false);
    }
}

async fn keep(base: &Rc<Base>, table: &str, feed: Option<Feed>) -> Result<(), NotDone> {
    let begins_after = settle(base, table, SeqNum::ZERO).await?;
    // A clock that is ahead would take changes away from readers.
    if let Some((feed, after)) = feed.zip(begins_after).filter(|_| base.log.doubt_ns() == 0) {
        let upto_ns = base.cluster_time_ns().saturating_sub(feed.keep_s * SECOND_NS);
        let expired = last_commit_upto(base, table, after, upto_ns).await?;
        if expired > after {
            settle(base, table, expired).await?;
        }
    }
    Ok(())
}

/// The position of the last folded commit that is after `after`, and not later than a time. Else `after`.
async fn last_commit_upto(
    base: &Base,
    table: &str,
    after: SeqNum,
    upto_ns: u64,
) -> Result<SeqNum, NotDone> {
    // Mostly, the first commit has not expired, so the search begins with that.
    let (mut found, mut from, mut last) = (after, after.next(), base.log.start());
    while from <= last {
        let first = reading::pieces(base, table, (from, 0), 1).await?.pieces.pop();
        match first.filter(|piece| piece.part.time_ns <= upto_ns) {
            Some(piece) => found = piece.part.seq,
            None => last = from.prev(),
        }
        from = SeqNum(found.0.midpoint(last.0)).max(found).next();
    }
    Ok(found)
}

/// Opens or closes the feed of a table as it is declared, and lets its commits expire up to `expired`.
/// Returns the position after which it has all commits, unless it is closed.
pub(super) async fn settle(
    base: &Rc<Base>,
    table: &str,
    expired: SeqNum,
) -> Result<Option<SeqNum>, NotDone> {
    for _ in 0..TRIES_MAX {
        let (look, declared) = (Look::new(base), base.registry.borrow().feed(table));
        let least = declared.map(|feed| feed.since.max(expired));
        let step = match (least, feed::begins_after(&look.ops, table, look.at()).await?) {
            (None, None) => return Ok(None),
            (None, Some(_)) => Step::Close,
            (Some(_), None) => Step::Open,
            (Some(least), Some(after)) if after < least => Step::Expire(least),
            (Some(_), Some(after)) => return Ok(Some(after)),
        };
        feed::take(&look.ops, table, step, look.at()).await?;
    }
    Err(NotDone::unavailable("deployments keep coming"))
}
