//! Notices that the process stands still again and again, as under a tight quota. Each stall may be too short
//! for a takeover, but all appends wait for it.

/// A longer time between two turns is a stall, in ns. An idle main thread has a turn every 20 ms.
const STALL_NS: u64 = 60_000_000;

/// One stall counts for at most this long, in ns. A single pause is over once it is noticed.
const STALL_MAX_NS: u64 = 2_000_000_000;

/// The process is slow if stalls take half of a period of this length, in ns.
const PERIOD_NS: u64 = 10_000_000_000;

/// The stalls of the main thread.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    last_turn_ns: u64,
    period_ends_ns: u64,
    /// The time of all stalls in this period, and in the one before.
    stalled_ns: [u64; 2],
}

impl Stalls {
    pub(crate) fn note_turn(&mut self, now_ns: u64) {
        let gap_ns = now_ns.saturating_sub(std::mem::replace(&mut self.last_turn_ns, now_ns));
        if gap_ns > STALL_NS {
            self.stalled_ns[0] += gap_ns.min(STALL_MAX_NS);
        }
        if now_ns >= self.period_ends_ns {
            self.period_ends_ns = now_ns.saturating_add(PERIOD_NS);
            self.stalled_ns = [0, self.stalled_ns[0]];
        }
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.stalled_ns.iter().any(|stalled_ns| *stalled_ns >= PERIOD_NS / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_short_stalls_are_slow_but_an_idle_thread_or_one_pause_is_not() {
        let (mut stalls, mut now_ns) = (Stalls::default(), 0);
        let found = [(20, 1000), (60_000, 1), (250, 40), (20, 1000)].map(|(gap_ms, turns)| {
            for _ in 0..turns {
                now_ns += gap_ms * 1_000_000;
                stalls.note_turn(now_ns);
            }
            stalls.is_slow()
        });
        assert_eq!(found, [false, false, true, false]);
    }
}
