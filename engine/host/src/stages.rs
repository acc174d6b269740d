//! Where the time of a call has gone. All times are durations on one engine, so no clocks have to agree.

use std::fmt::Write as _;
use std::ops::{Index, IndexMut};
use std::time::Duration;

/// The name of the whole time in the header `Server-Timing`.
const TOTAL: &str = "total";

/// What a call waits for. If it waits for several things at once, the time counts for the last of these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The gateway reads the request, and hands it to the main thread. The answer comes back.
    Http,
    /// A function runs, or its messages to the engine are under way.
    Function,
    /// A function waits for a worker.
    Worker,
    /// Other transactions change the same object, and go first.
    Contention,
    /// A storage node or an external store is asked for a value.
    Read,
    /// A message goes to the sequencer, and its answer comes back. The answer to an append is its record.
    Sequencer,
    /// A quorum makes a record or a value durable, and says so.
    Flush,
}

/// The times of one call in µs, by [`Stage`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Stages {
    each_us: [u32; Stage::ALL.len()],
    /// The whole time. It also has pauses between attempts.
    pub total_us: u32,
}

impl Stage {
    /// All stages, in the order in which a short call passes them.
    pub const ALL: [Self; 7] = [
        Self::Http,
        Self::Worker,
        Self::Function,
        Self::Contention,
        Self::Read,
        Self::Sequencer,
        Self::Flush,
    ];

    /// The name in metrics, headers and reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Worker => "worker",
            Self::Function => "function",
            Self::Contention => "contention",
            Self::Read => "read",
            Self::Sequencer => "sequencer",
            Self::Flush => "flush",
        }
    }
}

impl Stages {
    /// Adds the gateway's share to the times of the main thread. The gateway has seen the call take `whole`.
    #[must_use]
    pub fn at_gateway(mut self, whole: Duration) -> Self {
        let whole_us = u32::try_from(whole.as_micros()).unwrap_or(u32::MAX);
        // The main thread's turn may have begun before the request came.
        self[Stage::Http] = whole_us.saturating_sub(self.total_us);
        Self { total_us: whole_us, ..self }
    }

    /// The time of all stages together.
    #[must_use]
    pub fn sum_us(&self) -> u32 {
        self.each_us.into_iter().fold(0, u32::saturating_add)
    }

    /// The value of the header `Server-Timing`, whose unit is ms.
    #[must_use]
    pub fn to_header(&self) -> String {
        let mut text = String::with_capacity(192);
        let stages = Stage::ALL.into_iter().map(|stage| (stage.name(), self[stage], ", "));
        for (name, us, end) in stages.chain([(TOTAL, self.total_us, "")]) {
            let _ok = write!(text, "{name};dur={}.{:03}{end}", us / 1000, us % 1000);
        }
        text
    }

    /// Parses that header. A proxy may have added entries of its own. `None` if one of ours is missing.
    #[must_use]
    pub fn from_header(text: &str) -> Option<Self> {
        let find = |name: &str| {
            let mut entries = text.split(',');
            let ms = entries.find_map(|it| it.trim().strip_prefix(name)?.strip_prefix(";dur="))?;
            Some((ms.parse::<f64>().ok()? * 1e3).round() as u32)
        };
        let mut stages = Self { total_us: find(TOTAL)?, ..Self::default() };
        for stage in Stage::ALL {
            stages[stage] = find(stage.name())?;
        }
        Some(stages)
    }
}

impl Index<Stage> for Stages {
    type Output = u32;

    fn index(&self, stage: Stage) -> &u32 {
        &self.each_us[stage as usize]
    }
}

impl IndexMut<Stage> for Stages {
    fn index_mut(&mut self, stage: Stage) -> &mut u32 {
        &mut self.each_us[stage as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_has_milliseconds_and_survives_a_proxy() {
        let mut stages = Stages { total_us: 2100, ..Stages::default() };
        (stages[Stage::Function], stages[Stage::Flush]) = (7, 2050);
        let stages = stages.at_gateway(Duration::from_micros(2140));

        let header = "http;dur=0.040, worker;dur=0.000, function;dur=0.007, contention;dur=0.000, \
                      read;dur=0.000, sequencer;dur=0.000, flush;dur=2.050, total;dur=2.140";
        assert_eq!(stages.to_header(), header);
        assert_eq!(Stages::from_header(&format!("reader;dur=9, miss, {header}")), Some(stages));
        assert_eq!(Stages::from_header("total;dur=3"), None);
    }
}
