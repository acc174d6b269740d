//! Counts the sleepers of the cluster. An engine goes through their keys once, after its start. The log tells
//! it of all changes to the keys that it has passed.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use halfmoon_host::counts::Counts;
use halfmoon_host::sync::give_way;
use halfmoon_wire::broken;
use halfmoon_wire::wait::line::Standing;
use halfmoon_wire::wait::{self, Due, Queue, State};

use super::keys::list_patiently;
use crate::base::Base;
use crate::calls::Calls;

/// How far an engine has counted. Most counts are its metrics.
#[derive(Default)]
pub(super) struct Census {
    /// The keys before this one are counted.
    counted_before: Vec<u8>,
    /// The sleepers of each function in each state.
    pub(super) by_queue: Counts<Queue>,
    /// The holders and the waiters of each queue, by its hash.
    pub(super) entrants: BTreeMap<u64, [u64; 2]>,
    /// The number of watchers, by the first bits of their objects' markers. It is empty before the first one.
    watchers: Vec<u32>,
}

/// So many bits select a count of watchers. The counts take 1 MiB.
const WATCHERS_BITS: u32 = 18;

/// The index of the count for a marker, or for the key of one of its watchers.
fn index_of(key: &[u8]) -> usize {
    let bits = key.get(1..).and_then(<[u8]>::first_chunk).copied().unwrap_or_default();
    (u32::from_be_bytes(bits) >> (u32::BITS - WATCHERS_BITS)) as usize
}

const END: [u8; 1] = [wait::WATCH + 1];

impl Census {
    /// Notes a write of the log.
    pub(super) fn note(&mut self, base: &Base, key: &[u8], exists: bool) {
        if *key < *self.counted_before {
            self.add(base, key, exists);
        }
    }

    /// Counts a key that has come, or has gone.
    fn add(&mut self, base: &Base, key: &[u8], has_come: bool) {
        if let Some(due) = Due::parse(key) {
            add_to_metrics(base, due, has_come);
            match has_come {
                true => self.by_queue.add(due.queue, 1),
                false => self.by_queue.remove(&due.queue, 1),
            }
        } else if let Some(Standing { line, entrant }) = Standing::parse(key) {
            let count =
                &mut self.entrants.entry(line.queue).or_default()[usize::from(entrant.is_waiter)];
            *count = if has_come { *count + 1 } else { count.saturating_sub(1) };
        } else if key.first() == Some(&wait::WATCH) {
            self.watchers.resize(1 << WATCHERS_BITS, 0);
            let count = &mut self.watchers[index_of(key)];
            *count = count.saturating_add_signed(if has_come { 1 } else { -1 });
        }
    }

    /// Whether the object with this marker may have watchers. That only decides how soon an engine looks.
    pub(super) fn may_be_watched(&self, marker: &[u8]) -> bool {
        !self.is_complete()
            || self.watchers.get(index_of(marker)).is_some_and(|count| *count > 0)
            || broken!(EachMarkerUrgent)
    }

    /// Whether all sleepers are counted.
    pub(super) fn is_complete(&self) -> bool {
        self.counted_before == END
    }
}

/// Counts all sleepers.
pub(super) async fn run(calls: Rc<Calls>) {
    for kind in [wait::DUE, wait::STANDING, wait::WATCH] {
        let (mut from, end) = (vec![kind], [kind + 1]);
        while from != end {
            let page = list_patiently(&calls, &from, &end).await;
            from = page.end;
            {
                let mut census = calls.sleepers.census.borrow_mut();
                page.keys.iter().for_each(|key| census.add(&calls.base, key, true));
                census.counted_before.clone_from(&from);
            }
            give_way().await;
        }
    }
}

fn add_to_metrics(base: &Base, due: Due, has_come: bool) {
    let count = |gauge: &AtomicU64| {
        let now = gauge.load(Ordering::Relaxed);
        gauge.store(if has_come { now + 1 } else { now.saturating_sub(1) }, Ordering::Relaxed);
    };

    let metrics = &base.metrics;
    match due.queue.state {
        State::Waiting | State::InLine => count(&metrics.suspended_waiting),
        State::Retrying => count(&metrics.suspended_retrying),
        State::Parked => count(&metrics.suspended_parked),
        State::Failed => count(&metrics.failed_unnoticed),
    }
    if due.queue.state == State::Parked && due.engine == base.me.engine {
        count(&metrics.parked);
    }
}
