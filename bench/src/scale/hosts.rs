//! How many keyed updates three large hosts would carry. Each host has a storage node and engines, and one
//! has the sequencer. The rate is that at which the first thread, or the processors of all hosts together,
//! are busy all the time.

use serde::Serialize;

use super::costs::Costs;
use super::model::followers;
use super::turns::UPDATES_OF_BUSY_TURN;
use super::updates::{ENGINES, STORE_PARTS, UpdateCosts};

const HOSTS: u32 = 3;
const PROCESSORS_OF_HOST: u32 = 32;
/// The playbook gives a host one engine for every four processors.
const ENGINES_OF_HOST: u32 = PROCESSORS_OF_HOST / 4;
/// The threads that serve HTTP in an engine of such a host.
const GATEWAY_THREADS: f64 = 2.0;
/// The threads that read short values in a storage node.
const STORE_READERS: f64 = 16.0;
/// The records of a keyed update: its step, which has the Init, and its Finish.
const RECORDS_OF_UPDATE: f64 = 2.0;

/// What the hosts would carry.
#[derive(Debug, Serialize)]
pub struct Hosts {
    /// What an update costs.
    pub costs: UpdateCosts,
    /// The rate that each part could carry if nothing else were in the way. The lowest comes first.
    pub limits: Vec<Part>,
    /// The first limit if busy threads had as many turns for an update as under the measured load.
    pub with_measured_turns: Part,
}

/// A part of the cluster that can be busy all the time.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Part {
    /// The part in words.
    pub name: &'static str,
    /// The rate of updates at which it is.
    pub updates_per_s: f64,
}

impl Hosts {
    /// The hosts in words.
    pub(super) fn description() -> String {
        format!(
            "{HOSTS} hosts with {PROCESSORS_OF_HOST} processors and {ENGINES_OF_HOST} engines each"
        )
    }

    pub(super) fn new(costs: UpdateCosts, of_append: &Costs) -> Self {
        let when_busy = costs.with_shared(|split| split.ns_with(1.0 / UPDATES_OF_BUSY_TURN));
        let with_measured_turns = Self::limits(costs, of_append)[0];
        Self { costs, limits: Self::limits(when_busy, of_append), with_measured_turns }
    }

    fn limits(costs: UpdateCosts, of_append: &Costs) -> Vec<Part> {
        let all_engines = HOSTS * ENGINES_OF_HOST;
        let (engines, (of_sequencer, of_forwarder)) =
            (f64::from(all_engines), followers(all_engines));
        let copy_ns = RECORDS_OF_UPDATE * of_append.copy_ns;
        let sequencer_ns = costs.sequencer_ns + (of_sequencer - f64::from(ENGINES)) * copy_ns;

        // Each engine runs its share of the calls, and applies the records of all others.
        let engine_ns = (costs.engine_ns + (engines - 1.0) * costs.applying_ns) / engines;
        let storage_ns = costs.storage_ns + costs.store_writer_ns + costs.store_others_ns;
        let all_ns = sequencer_ns
            + engines * engine_ns
            + (engines - of_sequencer) * copy_ns
            + costs.gateway_ns
            + costs.worker_ns
            + f64::from(HOSTS) * storage_ns;

        let times_ns = [
            ("the sequencer", sequencer_ns),
            ("the main thread of each storage node", costs.storage_ns),
            ("the thread that writes to each state store", costs.store_writer_ns),
            // A part often has several merges at once, but may need only one.
            ("the merges of each state store", costs.store_merges_ns / f64::from(STORE_PARTS)),
            ("the threads that read from each state store", costs.store_readers_ns / STORE_READERS),
            ("the main thread of each engine", engine_ns + of_forwarder * copy_ns),
            ("the gateway of each engine", costs.gateway_ns / engines / GATEWAY_THREADS),
            ("all processors together", all_ns / f64::from(HOSTS * PROCESSORS_OF_HOST)),
        ];
        let part = |(name, ns): (_, f64)| Part { name, updates_per_s: 1e9 / ns.max(1.0) };
        let mut limits = Vec::from(times_ns.map(part));
        limits.sort_by(|one, other| one.updates_per_s.total_cmp(&other.updates_per_s));
        limits
    }
}

#[cfg(test)]
mod tests {
    use super::super::model::tests::COSTS;
    use super::super::turns::{Spent, Split};
    use super::*;

    const UPDATE: UpdateCosts = UpdateCosts {
        engine_ns: 48_000.0,
        gateway_ns: 24_000.0,
        worker_ns: 10_000.0,
        applying_ns: 0.0,
        sequencer_ns: 3000.0,
        storage_ns: 4000.0,
        store_writer_ns: 10_000.0,
        store_others_ns: 5000.0,
        store_merges_ns: 2000.0,
        store_readers_ns: 2000.0,
        splits: [Split { turn_ns: 0.0, records_ns: 0.0, check: Spent { ns: 0.0, turns: 0.0 } }; 3],
    };

    #[test]
    fn the_busiest_thread_is_the_limit_and_more_engines_do_not_share_the_records_of_others() {
        let first = |costs| Hosts::limits(costs, &COSTS)[0];
        let store = first(UPDATE);
        assert!(store.name.ends_with("state store") && (store.updates_per_s - 1e5).abs() < 1.0);

        let merges = first(UpdateCosts { store_merges_ns: 160_000.0, ..UPDATE });
        assert!(merges.name.contains("merges") && (merges.updates_per_s - 5e4).abs() < 1.0);

        // An engine runs a twenty-fourth of the calls, and applies the records of the rest.
        let engines = first(UpdateCosts { applying_ns: 24_000.0, ..UPDATE });
        assert!(engines.name.ends_with("main thread of each engine"));
        assert!((38_000.0..40_000.0).contains(&engines.updates_per_s), "{engines:?}");
    }
}
