//! Finds keys that wait for each other. A waiter waits for any holder of its line, and a parent for its
//! child. If all roots that a line waits for in this way only wait for each other, none will ever go on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use halfmoon_api::queues::Queue;
use halfmoon_wire::InstanceId;
use halfmoon_wire::wait::Rest;
use halfmoon_wire::wait::line::Line;

use super::lengths::Walk;
use super::{describe_line, head, limits};
use crate::base::Look;
use crate::base::ops::Halt;
use crate::calls::{Calls, sleepers};

/// The time between two searches, in ms. A queue is searched only if a call has waited there for as long.
const SEARCH_EVERY_MS: u64 = 5000;
/// The most lines of a queue that one search begins at. The next one goes on behind them.
const LINES_MAX: usize = 256;
/// The most lists of keys that a search makes for one queue.
const LISTS_MAX: usize = 16;
/// The most roots that are read for one line. Usually, the first one is seen to go on.
const ROOTS_MAX: usize = 4096;
/// The most cycles that are named, and the most keys of each.
const NAMED_MAX: usize = 8;

/// What the searches have found.
#[derive(Default)]
pub(super) struct Cycles {
    /// Each cycle in words, by its first line.
    pub(super) found: BTreeMap<Line, String>,
    /// The hash of the key at which the next search of each queue begins.
    next_keys: BTreeMap<u64, u128>,
    due_ns: u64,
}

/// Checks the known cycles and some further lines, if that is due.
pub(super) async fn search(calls: &Calls, queues: &[(u64, Queue)]) -> Result<(), Halt> {
    let (cycles, now_ns) = (&calls.queues.cycles, calls.base.now_ns());
    if now_ns < cycles.borrow().due_ns {
        return Ok(());
    }
    cycles.borrow_mut().due_ns = now_ns + SEARCH_EVERY_MS * 1_000_000;

    let mut lines: Vec<_> = cycles.borrow().found.keys().copied().collect();
    for (hash, _) in queues.iter().filter(|(_, it)| it.oldest_wait_ms >= Some(SEARCH_EVERY_MS)) {
        lines.extend(next_suspects(calls, *hash).await?);
    }

    let (mut found, mut stuck) = (BTreeMap::new(), BTreeSet::new());
    for line in lines {
        if found.len() < NAMED_MAX
            && !stuck.contains(&line)
            && let Some((holder, keys)) = cycle_through(calls, line).await?
        {
            stuck.extend(keys.keys().copied());
            let first = keys.keys().next().copied().unwrap_or(line);
            let names = Vec::from_iter(keys.into_values().take(NAMED_MAX)).join(" and ");
            found.insert(
                first,
                format!("the calls in {names} wait for each other; cancel one, such as {holder}"),
            );
        }
    }
    calls.base.metrics.keys_deadlocked.store(stuck.len() as u64, Ordering::Relaxed);
    cycles.borrow_mut().found = found;
    Ok(())
}

/// The next lines of a queue that have waiters, and whose holders are all suspended.
async fn next_suspects(calls: &Calls, queue: u64) -> Result<Vec<Line>, Halt> {
    let key = calls.queues.cycles.borrow_mut().next_keys.remove(&queue).unwrap_or(0);
    let (mut last, mut lines) = (Line { queue, key }, Vec::new());
    let (mut walk, at_once) = (Walk::new(last), limits(&calls.base, last).at_once);
    'lists: for _ in 0..LISTS_MAX {
        let Some(lengths) = walk.step(calls).await? else { return Ok(lines) };
        for length in lengths {
            last = length.line;
            if lines.len() == LINES_MAX {
                break 'lists;
            }
            lines.extend((length.waiters > 0 && length.holders.len() >= at_once).then_some(last));
        }
    }
    calls.queues.cycles.borrow_mut().next_keys.insert(queue, last.key);
    Ok(lines)
}

/// If a line waits for itself and for nothing that goes on: one of the holders, and all lines in words.
async fn cycle_through(
    calls: &Calls,
    first: Line,
) -> Result<Option<(InstanceId, BTreeMap<Line, String>)>, Halt> {
    let (look, mut keys, mut holders) = (Look::new(&calls.base), BTreeMap::new(), BTreeSet::new());
    let (mut lines, mut roots, mut seen) = (vec![first], Vec::new(), BTreeSet::new());
    while let Some(line) = lines.pop() {
        for (entrant, sleeps) in
            head(calls, line, limits(&calls.base, line).at_once).await?.entrants
        {
            if entrant.is_waiter || !sleeps {
                return Ok(None);
            }
            holders.insert(entrant.root);
            roots.push(entrant.root);
        }

        while let Some(root) = roots.pop() {
            if !seen.insert(root) {
                continue;
            }
            let Some(image) = look.outline(root).await?.filter(|_| seen.len() <= ROOTS_MAX) else {
                return Ok(None);
            };
            let children: Option<Vec<_>> = image.watched().iter().map(sleepers::child_in).collect();
            match (&image.rest, image.init.ticket(), children) {
                (Rest::InLine { .. }, Some(ticket), _) => {
                    let is_new =
                        keys.insert(ticket.line, describe_line(&calls.base, &image.init)).is_none();
                    lines.extend(is_new.then_some(ticket.line));
                }
                (Rest::Waiting { deadline_ns: None, .. }, _, Some(children))
                    if !children.is_empty() =>
                {
                    roots.extend(children)
                }
                _ => return Ok(None),
            }
        }
    }
    Ok(holders.pop_first().filter(|_| keys.contains_key(&first)).map(|holder| (holder, keys)))
}
