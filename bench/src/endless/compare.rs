//! `halfmoon bench endless --compare`: how much garbage collection slows calls down.

use std::process::ExitCode;
use std::time::Duration;

use halfmoon_cluster::options::Common;
use halfmoon_cluster::output::print;
use halfmoon_cluster::settings::NodeSettings;
use serde_json::json;

use super::command::{Arguments, SHAPE};
use super::{Latency, Options, run_load};
use crate::cluster::{OwnCluster, run_until_interrupted, with_directory};
use crate::early_end::{in_parts, print_json, watch_for_interrupt};
use crate::rounds::median;

/// How long each load lasts, by default.
const MINUTES: u64 = 1;

/// What happens to records that the cluster does not need any more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Garbage {
    Collected,
    Kept,
}

/// The latencies of two clusters that ran one after the other.
struct Pair {
    with_collection: Latency,
    without_collection: Latency,
}

impl Garbage {
    const fn name(self) -> &'static str {
        match self {
            Self::Collected => "collected",
            Self::Kept => "kept",
        }
    }
}

pub(super) fn run(options: &Arguments, pairs: u32, common: &Common) -> anyhow::Result<ExitCode> {
    if !options.json {
        print(&format!("garbage   {}", Latency::HEADER));
    }

    watch_for_interrupt()?;
    let measured = in_parts(0..pairs, |number| measure_pair(options, number, common))?;

    let p50 = median_ratio(&measured, |latency| latency.p50_ms);
    let p99 = median_ratio(&measured, |latency| latency.p99_ms);
    if options.json {
        let pairs: Vec<_> = measured
            .iter()
            .map(|pair| {
                json!({ "collecting": pair.with_collection, "keeping": pair.without_collection })
            })
            .collect();
        print_json(json!({ "pairs": pairs, "ratio_p50": p50, "ratio_p99": p99 }));
    } else {
        print(&format!(
            "with garbage collection, p50 is {p50:.2} and p99 {p99:.2} times what it is without \
             (medians of {} pairs)",
            measured.len()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Measures one cluster with garbage collection and one without. The order alternates from pair to pair, so
/// that neither always has the fuller disk or the warmer machine.
fn measure_pair(options: &Arguments, number: u32, common: &Common) -> anyhow::Result<Pair> {
    if number.is_multiple_of(2) {
        let with_collection = measure(options, Garbage::Collected, common)?;
        let without_collection = measure(options, Garbage::Kept, common)?;
        return Ok(Pair { with_collection, without_collection });
    }
    let without_collection = measure(options, Garbage::Kept, common)?;
    let with_collection = measure(options, Garbage::Collected, common)?;
    Ok(Pair { with_collection, without_collection })
}

/// Measures the latency of calls on a new cluster, without kills.
fn measure(options: &Arguments, garbage: Garbage, common: &Common) -> anyhow::Result<Latency> {
    let lasting = Duration::from_secs(options.minutes.unwrap_or(MINUTES) * 60);
    let load = Options { clients: options.clients, lasting, kills: false };
    let collect = garbage == Garbage::Collected;
    let settings = NodeSettings { collect, ..options.local.settings.clone() };

    let outcome = with_directory(options.local.data_dir.as_ref(), |directory| {
        OwnCluster::start(&directory.join(garbage.name()), SHAPE, &settings, common)?
            .run(|own| run_until_interrupted(run_load(own, load, &|_| ())))
    })?;
    anyhow::ensure!(outcome.is_exact(), "a call failed or did not happen once: {outcome:?}");

    if !options.json {
        print(&format!("{:<9} {}", garbage.name(), outcome.latency.cells()));
    }
    Ok(outcome.latency)
}

/// Divides a figure with garbage collection by the same figure without it. Returns the median of all pairs.
fn median_ratio(pairs: &[Pair], figure: fn(&Latency) -> f64) -> f64 {
    median(
        pairs.iter().map(|pair| figure(&pair.with_collection) / figure(&pair.without_collection)),
    )
}
