//! Counts the sleepers of the cluster. An engine goes through their keys once, after its start. The log tells
//! it of all changes to the keys that it has passed.

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use halfmoon_host::sync::give_way;
use halfmoon_wire::wait::{self, Due, State};

use super::keys::list_patiently;
use crate::base::Base;
use crate::calls::Calls;

/// How far an engine has counted. The counts are its metrics.
#[derive(Default)]
pub(super) struct Census {
    /// The keys before this one are counted.
    counted_before: Vec<u8>,
}

const END: [u8; 1] = [wait::DUE + 1];

impl Census {
    /// Notes a write of the log.
    pub(super) fn note(&self, base: &Base, key: &[u8], exists: bool) {
        if *key < *self.counted_before {
            add(base, key, exists);
        }
    }

    /// Whether all sleepers are counted.
    pub(super) fn is_complete(&self) -> bool {
        self.counted_before == END
    }
}

/// Counts all sleepers.
pub(super) async fn run(calls: Rc<Calls>) {
    let mut from = vec![wait::DUE];
    while from != END {
        let page = list_patiently(&calls, &from, &END).await;
        page.keys.iter().for_each(|key| add(&calls.base, key, true));
        from = page.end;
        calls.sleepers.census.borrow_mut().counted_before.clone_from(&from);
        give_way().await;
    }
}

/// Counts a key that has come, or has gone.
fn add(base: &Base, key: &[u8], has_come: bool) {
    let Some(due) = Due::parse(key) else { return };
    let count = |gauge: &AtomicU64| {
        let now = gauge.load(Ordering::Relaxed);
        gauge.store(if has_come { now + 1 } else { now.saturating_sub(1) }, Ordering::Relaxed);
    };

    let metrics = &base.metrics;
    match due.queue.state {
        State::Waiting => count(&metrics.suspended_waiting),
        State::Retrying => count(&metrics.suspended_retrying),
        State::Parked => count(&metrics.suspended_parked),
        State::Failed => count(&metrics.failed_unnoticed),
    }
    if due.queue.state == State::Parked && due.engine == base.me.engine {
        count(&metrics.parked);
    }
}
