//! The lanes of a node and their traffic, for readers on other threads.
//!
//! The node's own thread updates these figures now and then. So the gauge also shows whether that thread
//! hangs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use crate::carrier::PeerLane;
use crate::contract::{Traffic, TransportTraffic};

/// How often the figures are updated.
const UPDATE_EVERY: Duration = Duration::from_millis(100);

/// The traffic of a node and its lanes, as of the last update.
#[derive(Debug)]
pub struct TrafficGauge {
    start: Instant,
    /// When the next update is due, in ns since `start`.
    due_ns: AtomicU64,
    /// The time of the last update, in ns since `start`. 0 before the first update, and after
    /// [`Self::pause`].
    updated_ns: AtomicU64,
    tcp: TransportGauge,
    rdma: TransportGauge,
    lanes: Mutex<Vec<PeerLane>>,
}

/// The [`TransportTraffic`] as of the last update.
#[derive(Debug, Default)]
struct TransportGauge {
    lanes: AtomicU64,
    bytes: AtomicU64,
    copied: AtomicU64,
}

impl Default for TrafficGauge {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            due_ns: AtomicU64::new(0),
            updated_ns: AtomicU64::new(0),
            tcp: TransportGauge::default(),
            rdma: TransportGauge::default(),
            lanes: Mutex::default(),
        }
    }
}

impl TrafficGauge {
    /// Updates the figures if an update is due, and returns whether it has updated them. `lanes` are the
    /// lanes that are up. Only the node's own thread calls this, and does so in every turn.
    ///
    /// The call does not wait. It allocates only if there are more lanes than ever before.
    pub fn update_if_due(
        &self,
        now: Instant,
        traffic: impl FnOnce() -> Traffic,
        lanes: impl Iterator<Item = PeerLane>,
    ) -> bool {
        let ns = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let now_ns = ns(now.saturating_duration_since(self.start));
        if now_ns < self.due_ns.load(Ordering::Relaxed) {
            return false;
        }

        let mut known = match self.lanes.try_lock() {
            Ok(known) => known,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            // Another thread is reading the lanes. The next turn tries again.
            Err(TryLockError::WouldBlock) => return false,
        };

        self.due_ns.store(now_ns + ns(UPDATE_EVERY), Ordering::Relaxed);
        self.updated_ns.store(now_ns.max(1), Ordering::Relaxed);
        known.clear();
        known.extend(lanes);
        self.note(traffic());
        true
    }

    /// Notes that the node's thread pauses: it will not update the figures for a while, because it restarts
    /// or waits for its disk.
    pub fn pause(&self) {
        self.updated_ns.store(0, Ordering::Relaxed);
    }

    /// The time since the last update. If this is long, the node's thread hangs. `None` before the first
    /// update, and while the thread pauses.
    #[must_use]
    pub fn silent_for(&self, now: Instant) -> Option<Duration> {
        let updated_ns = self.updated_ns.load(Ordering::Relaxed);
        if updated_ns == 0 {
            return None;
        }
        let now = now.saturating_duration_since(self.start);
        Some(now.saturating_sub(Duration::from_nanos(updated_ns)))
    }

    /// The lanes that were up at the last update.
    #[must_use]
    pub fn lanes(&self) -> Vec<PeerLane> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Notes the traffic.
    pub fn note(&self, traffic: Traffic) {
        self.tcp.note(traffic.tcp);
        self.rdma.note(traffic.rdma);
    }

    /// The latest figures.
    #[must_use]
    pub fn read(&self) -> Traffic {
        Traffic { tcp: self.tcp.read(), rdma: self.rdma.read() }
    }
}

impl TransportGauge {
    fn note(&self, traffic: TransportTraffic) {
        self.lanes.store(traffic.lanes, Ordering::Relaxed);
        self.bytes.store(traffic.bytes, Ordering::Relaxed);
        self.copied.store(traffic.copied, Ordering::Relaxed);
    }

    fn read(&self) -> TransportTraffic {
        TransportTraffic {
            lanes: self.lanes.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            copied: self.copied.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::{NodeId, Role};

    use super::*;
    use crate::carrier::Carrier;

    #[test]
    fn the_figures_are_updated_now_and_then_and_stay_the_same_in_between() {
        let gauge = TrafficGauge::default();
        let traffic = |bytes| {
            let rdma = TransportTraffic { lanes: 2, bytes, copied: bytes / 2 };
            let tcp = TransportTraffic { lanes: 1, ..TransportTraffic::default() };
            Traffic { tcp, rdma }
        };
        let lane = PeerLane { role: Role::Storage, node: NodeId(1), carrier: Some(Carrier::Rdma) };
        assert!(gauge.update_if_due(gauge.start, || traffic(5), [lane].into_iter()));
        assert_eq!((gauge.read(), gauge.lanes()), (traffic(5), vec![lane]));

        let too_soon = gauge.start + UPDATE_EVERY / 2;
        assert!(!gauge.update_if_due(
            too_soon,
            || unreachable!("it is too soon"),
            [lane, lane].into_iter()
        ));
        assert_eq!(gauge.lanes(), [lane]);

        gauge.update_if_due(too_soon + UPDATE_EVERY, || traffic(7), std::iter::empty());
        assert_eq!((gauge.read(), gauge.lanes()), (traffic(7), Vec::new()));
    }

    #[test]
    fn a_thread_is_silent_from_its_last_update_on_unless_it_pauses() {
        let gauge = TrafficGauge::default();
        let later = gauge.start + Duration::from_mins(1);
        assert_eq!(gauge.silent_for(later), None, "the thread has not begun");

        gauge.update_if_due(
            gauge.start + Duration::from_secs(20),
            Traffic::default,
            std::iter::empty(),
        );
        assert_eq!(gauge.silent_for(later), Some(Duration::from_secs(40)));

        gauge.pause();
        assert_eq!(gauge.silent_for(later), None);
    }
}
