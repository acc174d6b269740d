//! Adds up the results of many runs, and formats them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde_json::json;

use crate::world::{Counts, Outcome};

/// The results of many runs, each of one seed.
#[derive(Default)]
pub struct Report {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The violations: the seed of the run, and what was found to be wrong.
    pub violations: Vec<(u64, String)>,
    total: Counts,
    virtual_ns: u64,
}

impl Report {
    /// Adds the result of one seed.
    pub fn add(&mut self, seed: u64, outcome: &Outcome) {
        self.seeds += 1;
        if let Some(violation) = &outcome.violation {
            self.violations.push((seed, violation.to_string()));
        }
        self.virtual_ns += outcome.ended_ns;
        self.total.add(&outcome.counts);
    }

    /// Notes that the run of one of these seeds has ended in a panic.
    pub fn panicked(&mut self, first: u64, last: u64) {
        self.violations.push((first, format!("a panic, with a seed from {first} to {last}")));
    }

    /// Formats the report for a person.
    #[must_use]
    pub fn to_text(&self, wall: Duration) -> String {
        let mut text = String::new();
        let total = &self.total;
        let faults: u64 = self.faults().values().sum();
        writeln!(text, "faults injected: {faults}").ok();
        for (name, count) in self.faults() {
            writeln!(text, "  {name}: {count}").ok();
        }

        writeln!(
            text,
            "appends {} ({} in the log, {} refused), reads {}, operations of the state store {}",
            total.log.appends, total.log.appended, total.log.refused, total.log.reads, total.store
        )
        .ok();
        writeln!(
            text,
            "records {}, epochs {}, evictions {}, storage nodes replaced {}, added or removed {}, roots \
             with a reply {}",
            total.records, total.epochs, total.log.evictions, total.replaced, total.resized, total.instances
        )
        .ok();
        writeln!(
            text,
            "from snapshots: disks {}, twins {}, metadata stores {}, empty ones {}; stories {}",
            total.old_disks, total.twins, total.old_metadata, total.rebuilt_metadata, total.stories
        )
        .ok();
        let Counts { lasting, standstills, .. } = total;
        writeln!(text, "runs with faults that stay {lasting}, explained standstills {standstills}")
            .ok();
        writeln!(
            text,
            "the log was trimmed {} times, {} of them while things failed: {} records; stored values \
             deleted {}, binaries deleted {}, keys used anew {}",
            total.log.trims,
            total.trims_during_faults,
            total.log.trimmed,
            total.deleted_values,
            total.deleted_binaries,
            total.reused_keys
        )
        .ok();
        writeln!(
            text,
            "roots suspended at waits {}, after failed attempts {}",
            total.waits, total.rests
        )
        .ok();

        let (wall_s, virtual_s) = (wall.as_secs_f64(), self.virtual_ns as f64 / 1e9);
        write!(
            text,
            "wall time {wall_s:.1} s for {virtual_s:.0} s of virtual time, {} events, {:.0} appends/s",
            total.events,
            self.appends_per_s(wall)
        )
        .ok();

        text
    }

    /// Formats the report for a program.
    #[must_use]
    pub fn to_json(&self, wall: Duration) -> String {
        let total = &self.total;
        let violations: Vec<_> = self
            .violations
            .iter()
            .map(|(seed, what)| json!({ "seed": seed, "what": what }))
            .collect();
        json!({
            "seeds": self.seeds,
            "violations": violations,
            "faults": self.faults(),
            "appends": total.log.appends,
            "appended": total.log.appended,
            "refused": total.log.refused,
            "reads": total.log.reads,
            "store_operations": total.store,
            "function_instances": total.instances,
            "records": total.records,
            "epochs": total.epochs,
            "evictions": total.log.evictions,
            "storage_nodes_replaced": total.replaced,
            "storage_nodes_added_or_removed": total.resized,
            "old_disks": total.old_disks,
            "twins": total.twins,
            "old_metadata_stores": total.old_metadata,
            "empty_metadata_stores": total.rebuilt_metadata,
            "stories": total.stories,
            "lasting_faults": total.lasting,
            "standstills": total.standstills,
            "trims": total.log.trims,
            "trims_in_trouble": total.trims_during_faults,
            "trimmed_records": total.log.trimmed,
            "deleted_values": total.deleted_values,
            "deleted_binaries": total.deleted_binaries,
            "new_keys": total.reused_keys,
            "suspended_at_waits": total.waits,
            "suspended_after_failures": total.rests,
            "events": total.events,
            "virtual_s": self.virtual_ns as f64 / 1e9,
            "wall_s": wall.as_secs_f64(),
            "appends_per_s": self.appends_per_s(wall),
        })
        .to_string()
    }

    fn appends_per_s(&self, wall: Duration) -> f64 {
        self.total.log.appends as f64 / wall.as_secs_f64().max(1e-9)
    }

    /// The number of faults of each kind. These are the faults that plans have injected, and those of the
    /// network, the disks and the metadata store, which also occur without a plan.
    fn faults(&self) -> BTreeMap<String, u64> {
        let total = &self.total;
        let mut faults: BTreeMap<String, u64> = BTreeMap::new();
        for (fault, count) in &total.faults {
            faults.insert(words(&format!("{fault:?}")), *count);
        }

        for (name, count) in [
            ("write torn", total.net.torn),
            ("write stopped half way", total.net.half),
            ("batch late", total.net.late),
            ("lane broken", total.net.broken),
            ("direction cut", total.net.cuts),
            ("disk write failed", total.disk.failed),
            ("disk slow", total.disk.slow),
            ("segment without room", total.disk.full),
            ("block lost", total.disk.lost),
            ("block damaged", total.disk.damaged),
            ("value damaged", total.disk.damaged_values),
            ("metadata call failed", total.meta_failed),
        ] {
            faults.insert(name.to_owned(), count);
        }

        faults
    }
}

/// The words of a name in camel case. `KillStorage` becomes `kill storage`.
fn words(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
    }
    words
}
