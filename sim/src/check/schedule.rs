//! Checks the runs of the one function that has a schedule, record by record.

use std::collections::BTreeSet;

use halfmoon_roots::schedules::parse_time;
use halfmoon_wire::payload::{Body, Entry, Stored};
use halfmoon_wire::{InstanceId, RecordRef, tag, wait};

use super::waits::Finding;

// The rules, in the words in which a violation is reported.
const NOT_EARLY: &str = "no scheduled run starts early";
const ONCE: &str = "a planned time has one run at most";
const ONE_AT_A_TIME: &str = "no scheduled run starts before the last one has ended";
const AS_DEPLOYED: &str = "a function runs by itself only while it has a schedule";

/// What the log says about the schedule.
#[derive(Default)]
pub(crate) struct ScheduleLedger {
    is_deployed: bool,
    /// The planned times that have run, in ns since 1970. Those from before lineages are forgotten if the
    /// plan is replaced.
    times_ns: BTreeSet<u64>,
    /// Whether a run has had a lineage. From then on, the plan keeps its past.
    has_past: bool,
    /// The run that has not ended.
    running: Option<InstanceId>,
}

impl ScheduleLedger {
    /// Whether the function has a schedule now.
    pub(crate) const fn is_deployed(&self) -> bool {
        self.is_deployed
    }

    pub(crate) fn note_deployment(&mut self, record: &RecordRef<'_>) {
        let has = |word: &[u8]| record.payload().windows(word.len()).any(|part| part == word);
        if record.tags().any(|place| place.tag() == tag::registry()) && has(b"\"beat\"") {
            self.is_deployed = has(b"\"cron\"");
        }
    }

    /// Judges the next record of the log.
    pub(crate) fn judge(&mut self, record: &RecordRef<'_>, entry: &Entry) -> Result<(), Finding> {
        if let Body::Finish { .. } = entry.body {
            self.running.take_if(|running| *running == entry.instance);
        }
        if !entry
            .writes()
            .any(|(object, _)| object.table == wait::TABLE && object.key[0] == wait::SCHEDULE)
        {
            return Ok(());
        }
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
        let rules = [
            (NOT_EARLY, record.time_ns() >= planned_ns),
            (ONCE, is_new),
            (ONE_AT_A_TIME, running.is_none()),
            (AS_DEPLOYED, self.is_deployed),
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
