//! Checks the runs of a function that has a schedule, record by record.
//!
//! The simulator restores no backup. But a backup has the plan. So the names of a run are the same in a
//! restored cluster if they follow from the plan's secret and from the planned time alone.

use std::collections::BTreeSet;

use halfmoon_protocol::ids;
use halfmoon_registry::calendar::parse_time;
use halfmoon_wire::payload::{Body, Entry, Stored};
use halfmoon_wire::{InstanceId, Reader, RecordRef, tag, wait};

use super::waits::Finding;

/// The function that runs every second.
pub(crate) const BEAT: &str = "beat";
/// The function that runs once a week, or once a month.
pub(crate) const RARE: &str = "rare";
pub(crate) const SCHEDULED: [&str; 2] = [BEAT, RARE];

// The rules, in the words in which a violation is reported.
const NOT_EARLY: &str = "no scheduled run starts early";
const ONCE: &str = "a planned time has one run at most";
const ONE_AT_A_TIME: &str = "no scheduled run starts before the last one has ended";
const AS_DEPLOYED: &str = "a function runs by itself only while it has a schedule";
const SAME_NAMES: &str = "the names of a scheduled run follow from its time and the first plan";
const LEFT_ALONE: &str = "an engine whose idea of the time lags leaves the plan alone";

/// What the log says about the schedule of one function.
#[derive(Default)]
pub(crate) struct ScheduleLedger {
    function: &'static str,
    is_deployed: bool,
    plan: Option<Stored>,
    /// Whether the registry has changed since the plan was written. After an adoption, it is written again.
    is_plan_old: bool,
    /// The secret of the first plan that has had a past.
    secret: Option<u128>,
    /// The planned times that have run, in ns since 1970. Those from before lineages are forgotten if the
    /// plan is replaced.
    times_ns: BTreeSet<u64>,
    /// Whether a run has had a lineage. From then on, the plan keeps its past.
    has_past: bool,
    /// The run that has not ended.
    running: Option<InstanceId>,
}

impl ScheduleLedger {
    pub(crate) fn of(function: &'static str) -> Self {
        Self { function, ..Self::default() }
    }

    /// The function, if it has a schedule now.
    pub(crate) fn deployed(&self) -> Option<&'static str> {
        self.is_deployed.then_some(self.function)
    }

    pub(crate) fn note_deployment(&mut self, record: &RecordRef<'_>) {
        let has = |word: &[u8]| record.payload().windows(word.len()).any(|part| part == word);
        let is_of_registry = record.tags().any(|place| place.tag() == tag::registry());
        self.is_plan_old |= is_of_registry;
        if is_of_registry && has(format!("{:?}", self.function).as_bytes()) {
            self.is_deployed = has(b"\"cron\"");
        }
    }

    /// Judges the next record of the log.
    pub(crate) fn judge(&mut self, record: &RecordRef<'_>, entry: &Entry) -> Result<(), Finding> {
        if let Body::Finish { .. } = entry.body {
            self.running.take_if(|running| *running == entry.instance);
        }
        let key = wait::schedule(self.function);
        let Some((_, plan)) = entry.writes().find(|(object, _)| **object == key) else {
            return Ok(());
        };
        if self.plan.as_ref() == plan && !self.is_plan_old {
            return Err((LEFT_ALONE, format!("the plan of {} is written again", self.function)));
        }
        (self.plan, self.is_plan_old) = (plan.cloned(), false);
        self.secret = self.secret.or_else(|| secret_of(plan?));

        let Some((init, Stored::Inline(input))) =
            entry.body.detached().map(|init| (init, &init.input))
        else {
            self.times_ns.retain(|_| self.has_past);
            return Ok(());
        };

        let planned_ns = parse_time(&String::from_utf8_lossy(input)).map_err(|why| (ONCE, why))?;
        if !self.has_past && init.lineage.caused_at.is_some() {
            (self.has_past, self.times_ns) = (true, self.times_ns.split_off(&planned_ns));
        }
        let (is_new, running) = (self.times_ns.insert(planned_ns), self.running.replace(init.root));
        let names = self.secret.map(|secret| ids::scheduled(secret, planned_ns));
        let rules = [
            (NOT_EARLY, record.time_ns() >= planned_ns),
            (ONCE, is_new),
            (ONE_AT_A_TIME, running.is_none()),
            (AS_DEPLOYED, self.is_deployed),
            (SAME_NAMES, names.is_none_or(|(id, seed)| (id, Some(seed)) == (init.root, init.seed))),
        ];
        match rules.into_iter().find(|(_, holds)| !holds) {
            Some((rule, _)) => Err((
                rule,
                format!("{} starts at {} for {planned_ns}", init.root, record.time_ns()),
            )),
            None => Ok(()),
        }
    }
}

/// The secret of a plan that has a past. It follows the hash, the time, the offset and the last root.
fn secret_of(plan: &Stored) -> Option<u128> {
    let Stored::Inline(plan) = plan else { return None };
    let mut reader = Reader::new(plan, "plan of a schedule");
    reader.raw(16 + 8 + 4).ok()?;
    reader.option(Reader::instance).ok()?;
    reader.u128().ok()
}
