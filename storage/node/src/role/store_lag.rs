//! Notices that the state store falls behind, and tells those who have to know.
//!
//! Appends do not wait for the state store. So a node whose embedded database is slow, or hangs, would look
//! healthy until its disk is full of log.

use std::time::{Duration, Instant};

use super::Core;
use crate::disk::Disk;
use crate::limits::{STORE_LAG_MAX, STORE_WATCH_EVERY};
use crate::metrics::set;

/// For how long the state store has been at its present work: one write, or one cycle of garbage collection.
pub(super) struct StoreLag {
    lag: Duration,
    next_look: Instant,
    /// The number of the write that the embedded database had at the last look.
    write: Option<u64>,
    /// When a look first found that write.
    write_seen: Instant,
}

impl StoreLag {
    pub(super) const fn new(now: Instant) -> Self {
        Self { lag: Duration::ZERO, next_look: now, write: None, write_seen: now }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.lag >= STORE_LAG_MAX
    }

    /// Notes what is under way.
    fn look(&mut self, write: Option<u64>, cycle_began: Option<Instant>, now: Instant) {
        if write.is_none() || write != self.write {
            (self.write, self.write_seen) = (write, now);
        }
        self.lag = now.saturating_duration_since(cycle_began.unwrap_or(now).min(self.write_seen));
        self.next_look = now + STORE_WATCH_EVERY;
    }
}

impl<D: Disk> Core<D> {
    /// Looks at the state store, if that is due.
    pub(super) fn watch_store(&mut self) {
        if self.now < self.store_lag.next_look {
            return;
        }
        let was_behind = self.store_lag.is_behind();
        let cycle_began = self.collecting.cycle_under_way(self.state.folded());
        self.store_lag.look(self.state.write_under_way(), cycle_began, self.now);

        let (node, size) = (self.config.node, self.state.size());
        set(&self.metrics.state_lag_seconds, self.store_lag.lag.as_secs());
        set(&self.metrics.state_bytes, size.bytes);
        set(&self.metrics.state_unmerged_buffers, size.unmerged_buffers);

        match (was_behind, self.store_lag.is_behind()) {
            (false, true) => tracing::warn!(%node, unmerged_buffers = size.unmerged_buffers,
                "the state store is more than a minute behind its writes"),
            (true, false) => {
                tracing::info!(%node, "the state store has done the work that was late")
            }
            (false, false) | (true, true) => return,
        }
        self.tell_engines_of_store();
    }

    /// Tells the engines the status of the state store. They show it in the status of the cluster.
    pub(super) fn tell_engines_of_store(&mut self) {
        for lane in self.lanes.of_engines() {
            self.send_status(lane);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_behind_while_one_write_lasts_but_not_while_it_is_busy_or_idle() {
        let mut now = Instant::now();
        let mut lag = StoreLag::new(now);
        let found = [None, None, Some(1), Some(2), Some(2), Some(3), None].map(|write| {
            now += STORE_LAG_MAX;
            lag.look(write, None, now);
            lag.is_behind()
        });
        assert_eq!(found, [false, false, false, false, true, false, false]);
    }
}
