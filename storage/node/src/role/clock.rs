//! Tells the sequencer the clock and the settings of this node. The node decides nothing by its own clock.

use std::time::{Duration, Instant, SystemTime};

use halfmoon_transport::LaneId;
use halfmoon_wire::Message;
use halfmoon_wire::health::{Health, Probe, ProbeAnswer, Setting};

use super::Core;
use crate::disk::Disk;

/// What a node knows of the time since 1970.
pub(super) struct Clock {
    /// Reads the node's own clock, in ns.
    own_ns: Box<dyn Fn() -> u64>,
    /// The last time of the log that a sequencer has told, in ns, and when it has. If the clocks do not
    /// agree, the next sequencer goes on from there.
    told: Option<(u64, Instant)>,
}

impl Clock {
    pub(super) fn new(own_ns: impl Fn() -> u64 + 'static) -> Self {
        Self { own_ns: Box::new(own_ns), told: None }
    }

    pub(super) fn of_machine() -> Self {
        Self::new(|| nanos(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()))
    }
}

impl<D: Disk> Core<D> {
    /// Answers a probe, unless a higher epoch is promised.
    pub(super) fn answer_probe(&mut self, lane: LaneId, probe: Probe) {
        let Probe { epoch, asked_ns, log_time_ns } = probe;
        if self.replica.log().accepted().promised > epoch {
            return;
        }

        let Self { clock, config, now, .. } = self;
        clock.told = log_time_ns.map(|time_ns| (time_ns, *now)).or(clock.told);
        let run_on = |(time_ns, at): (u64, Instant)| {
            time_ns.saturating_add(nanos(now.saturating_duration_since(at)))
        };
        let answer = ProbeAnswer {
            epoch,
            asked_ns,
            clock_ns: (clock.own_ns)(),
            log_time_ns: clock.told.map(run_on),
            keep_results_ns: Some(config.keep_results_ns()),
            settings: vec![Setting::new("keep_results_s", config.keep_results.as_secs())],
        };
        self.lanes.send(lane, &Message::Health(Health::ProbeAnswer(Box::new(answer))));
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
