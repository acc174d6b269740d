//! Where the time of the median call goes, and that of the slowest ones. Medians of the stages would not add
//! up. So calls of about the same latency are taken together, and the mean of each stage is shown.

use std::collections::BTreeMap;
use std::ops::Range;

use halfmoon_host::stages::{Stage, Stages};

use crate::load::{EndedCall, Notes, micros};

/// The time outside of the engine: in the client, in the kernels, and on the wire.
pub(super) const NETWORK: &str = "network";
/// The time in the engine that is in no stage.
const OTHER: &str = "other";
const PARTS: usize = Stage::ALL.len() + 2;
/// Latencies within this factor are taken together. So there are fewer than 2000 groups.
const GROUP_FACTOR: f64 = 1.01;

/// The µs of a call, by the name of their part.
pub(super) type Split = BTreeMap<String, f64>;

/// The number of calls and the sum of each part, by latency.
#[derive(Default)]
pub(super) struct ByLatency(BTreeMap<u32, (f64, [f64; PARTS])>);

/// The names of the parts, in their order.
pub(super) fn names() -> Vec<&'static str> {
    [&[NETWORK][..], &Stage::ALL.map(Stage::name), &[OTHER]].concat()
}

impl Notes<Option<String>> for ByLatency {
    fn note(&mut self, call: EndedCall<Option<String>>) {
        let Some(stages) = call.answer.as_deref().and_then(Stages::from_header) else { return };
        let latency_us = micros(call.latency) as f64;
        let network_us = (latency_us - f64::from(stages.total_us)).max(0.0);
        let other_us = stages.total_us.saturating_sub(stages.sum_us());

        let in_engine = Stage::ALL.map(|stage| stages[stage]).into_iter().chain([other_us]);
        let parts_us = [network_us].into_iter().chain(in_engine.map(f64::from));
        self.add(latency_us.log(GROUP_FACTOR) as u32, 1.0, parts_us);
    }
}

impl ByLatency {
    pub(super) fn merge(&mut self, other: Self) {
        other.0.into_iter().for_each(|(group, (calls, sums))| self.add(group, calls, sums));
    }

    fn add(&mut self, group: u32, calls: f64, parts_us: impl IntoIterator<Item = f64>) {
        let (count, sums) = self.0.entry(group).or_default();
        *count += calls;
        sums.iter_mut().zip(parts_us).for_each(|(sum, us)| *sum += us);
    }

    /// The mean of the calls between these quantiles. It is empty if no answer had stages.
    pub(super) fn split(&self, shares: Range<f64>) -> Split {
        let all: f64 = self.0.values().map(|(count, _)| count).sum();
        let (from, to) = (shares.start * all, shares.end * all);

        let (mut split, mut before) = (Split::new(), 0.0);
        for (count, sums) in self.0.values() {
            let within = (to.min(before + count) - from.max(before)).max(0.0);
            for (name, sum) in names().into_iter().zip(sums) {
                *split.entry(name.to_owned()).or_default() += sum / count * within / (to - from);
            }
            before += count;
        }
        split
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_slowest_calls_have_their_own_stages() {
        let mut all = ByLatency::default();
        for number in 0..1000 {
            let mut stages = Stages::default();
            (stages[Stage::Read], stages[Stage::Flush]) =
                (30, if number < 10 { 9000 } else { 200 });
            stages.total_us = stages.sum_us() + 5;
            let latency = Duration::from_micros(u64::from(stages.total_us) + 70);
            all.note(EndedCall {
                due: tokio::time::Instant::now(),
                latency,
                answer: Some(stages.to_header()),
            });
        }

        let us =
            |split: Split| [NETWORK, "read", "flush", OTHER].map(|name| split[name].round() as u32);
        assert_eq!(us(all.split(0.45..0.55)), [70, 30, 200, 5]);
        assert_eq!(us(all.split(0.99..1.0)), [70, 30, 9000, 5]);
    }
}
