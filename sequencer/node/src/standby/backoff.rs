//! The suspicion timeout: how long the active sequencer has to be silent before a standby takes over.
//!
//! A silent sequencer may still be alive. It is safe to take over from it, but that costs an epoch, and a log
//! can only have a limited number of epochs until it is trimmed. Sequencers would take over from each other
//! for ever if a takeover needs longer than the timeout. So a sequencer that takes over again and again
//! because of silence waits longer each time. It forgets all of that once it has heard the active sequencer
//! for a while.

/// The suspicion timeout stays the same for this many takeovers, because machines really do hang now and
/// then.
const FREE_TAKEOVERS: u32 = 8;

/// The suspicion timeout is doubled at most this many times.
const DOUBLINGS_MAX: u32 = 10;

/// The period after which one takeover is forgotten, in ns. In the long run, a sequencer that keeps taking
/// over does so once per period, or 144 times a day. So two sequencers that never see each other begin 288
/// epochs a day.
const FORGOTTEN_AFTER_NS: u64 = 600_000_000_000;

/// The trouble is over once heartbeats have come for this long, in ns.
const CALM_NS: u64 = 5_000_000_000;

/// Heartbeats count as steady while no gap between them is longer than this, in ns.
const GAP_MAX_NS: u64 = 1_000_000_000;

/// The recent takeovers of this sequencer that were caused by silence.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct TakeoverBackoff {
    /// The number of takeovers that are not forgotten.
    takeovers: u32,
    /// When the current period began, in ns. At its end, one takeover is forgotten.
    since_ns: u64,
    /// The latest stretch of steady heartbeats.
    heard: Option<Stretch>,
}

/// The times of the first and the last heartbeat of a stretch, in ns.
#[derive(Clone, Copy, Debug)]
struct Stretch {
    first_ns: u64,
    last_ns: u64,
}

impl TakeoverBackoff {
    /// Notes a takeover from a sequencer that was silent.
    pub(crate) fn note_takeover(&mut self, now_ns: u64) {
        self.forget(now_ns);
        if self.takeovers == 0 {
            self.since_ns = now_ns;
        }
        self.takeovers = (self.takeovers + 1).min(FREE_TAKEOVERS + DOUBLINGS_MAX);
        self.heard = None;
    }

    /// Notes a heartbeat of the active sequencer.
    pub(crate) fn note_heartbeat(&mut self, now_ns: u64) {
        let steady = self.heard.filter(|heard| now_ns.saturating_sub(heard.last_ns) <= GAP_MAX_NS);
        let first_ns = steady.map_or(now_ns, |heard| heard.first_ns);
        self.heard = Some(Stretch { first_ns, last_ns: now_ns });
        if now_ns.saturating_sub(first_ns) >= CALM_NS {
            self.takeovers = 0;
        }
    }

    /// Returns the current suspicion timeout, in ns. `usual_ns` is the configured one.
    pub(crate) fn suspect_ns(&mut self, now_ns: u64, usual_ns: u64) -> u64 {
        self.forget(now_ns);
        usual_ns.saturating_mul(1 << self.takeovers.saturating_sub(FREE_TAKEOVERS))
    }

    /// Forgets one takeover for each period that has ended.
    fn forget(&mut self, now_ns: u64) {
        let count = now_ns.saturating_sub(self.since_ns) / FORGOTTEN_AFTER_NS;
        self.takeovers = self.takeovers.saturating_sub(u32::try_from(count).unwrap_or(u32::MAX));
        self.since_ns = self.since_ns.saturating_add(count.saturating_mul(FORGOTTEN_AFTER_NS));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL_NS: u64 = 400;

    #[test]
    fn the_suspicion_timeout_doubles_after_many_takeovers_until_they_are_forgotten() {
        let mut backoff = TakeoverBackoff::default();
        let mut now_ns = 7 * FORGOTTEN_AFTER_NS;
        for _ in 0..FREE_TAKEOVERS {
            backoff.note_takeover(now_ns);
        }
        assert_eq!(backoff.suspect_ns(now_ns, USUAL_NS), USUAL_NS);

        backoff.note_takeover(now_ns);
        backoff.note_takeover(now_ns);
        assert_eq!(backoff.suspect_ns(now_ns, USUAL_NS), 4 * USUAL_NS);

        now_ns += FORGOTTEN_AFTER_NS;
        assert_eq!(backoff.suspect_ns(now_ns - 1, USUAL_NS), 4 * USUAL_NS);
        assert_eq!(backoff.suspect_ns(now_ns, USUAL_NS), 2 * USUAL_NS);

        for _ in 0..100 {
            backoff.note_takeover(now_ns);
        }
        assert_eq!(backoff.suspect_ns(now_ns, USUAL_NS), USUAL_NS << DOUBLINGS_MAX);
        assert_eq!(backoff.suspect_ns(now_ns + 100 * FORGOTTEN_AFTER_NS, USUAL_NS), USUAL_NS);
    }

    #[test]
    fn all_takeovers_are_forgotten_once_heartbeats_come_steadily() {
        let mut backoff = TakeoverBackoff::default();
        (0..100).for_each(|_| backoff.note_takeover(0));
        let mut now_ns = 0;
        let mut hear = |gap_ns: u64| {
            for _ in 0..=CALM_NS / gap_ns {
                now_ns += gap_ns;
                backoff.note_heartbeat(now_ns);
            }
            backoff.suspect_ns(now_ns, USUAL_NS)
        };

        assert_eq!(hear(GAP_MAX_NS + 1), USUAL_NS << DOUBLINGS_MAX);
        assert_eq!(hear(GAP_MAX_NS), USUAL_NS);
    }
}
