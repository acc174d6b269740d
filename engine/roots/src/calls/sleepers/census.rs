//! Counts the sleepers of the cluster. An engine goes through their keys once, after its start. The log tells
//! it of all changes to the keys that it has passed.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use halfmoon_host::sync::give_way;
use halfmoon_wire::wait::line::Standing;
use halfmoon_wire::wait::{self, Due, State};

use super::keys::list_patiently;
use crate::base::Base;
use crate::calls::Calls;

/// How far an engine has counted. Most counts are its metrics.
#[derive(Default)]
pub(super) struct Census {
    /// The keys before this one are counted.
    counted_before: Vec<u8>,
    /// The holders and the waiters of each queue, by its hash.
    pub(super) members: BTreeMap<u64, [u64; 2]>,
}

const END: [u8; 1] = [wait::STANDING + 1];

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
        } else if let Some(Standing { line, member }) = Standing::parse(key) {
            let count =
                &mut self.members.entry(line.queue).or_default()[usize::from(member.is_waiter)];
            *count = if has_come { *count + 1 } else { count.saturating_sub(1) };
        }
    }

    /// Whether all sleepers are counted.
    pub(super) fn is_complete(&self) -> bool {
        self.counted_before == END
    }
}

/// Counts all sleepers.
pub(super) async fn run(calls: Rc<Calls>) {
    for kind in [wait::DUE, wait::STANDING] {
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
