//! The results of the demo: the verdict, a table for the terminal, a JSON object, and the files of the
//! report.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::{Value, json};

use super::{Outcome, page, time_line};
use crate::faults::{Faults, Nodes};
use crate::load::quantile_ms;
use crate::report::page::{Provenance, digits};

/// The total damage under all protocols that log. For comparison, also the damage under `unlogged`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Verdict {
    /// Lost effects.
    pub(super) lost: u64,
    /// Doubled effects.
    pub(super) doubled: u64,
    /// Answers that contradict the state.
    pub(super) contradicted: u64,
    /// The damage under `unlogged`, if that protocol was run.
    pub(super) unlogged_damage: Option<u64>,
    /// The number of kills under `unlogged`.
    pub(super) unlogged_kills: u32,
}

/// After this many kills, there must be damage under `unlogged`. A single kill may miss the critical moments
/// of a change.
const KILLS_THAT_DAMAGE: u32 = 20;

/// Sums up a run.
pub(super) fn verdict(outcomes: &[Outcome]) -> Verdict {
    let mut verdict = Verdict::default();
    for outcome in outcomes {
        let findings = &outcome.findings;
        if outcome.protocol.is_logged() {
            verdict.lost += findings.lost;
            verdict.doubled += findings.doubled;
            verdict.contradicted += findings.contradicted;
        } else {
            verdict.unlogged_damage =
                Some(findings.lost + findings.doubled + findings.contradicted);
            verdict.unlogged_kills = outcome.faults.killed();
        }
    }
    verdict
}

impl Verdict {
    /// Whether the protocols that log have no damage.
    pub(super) const fn is_sound(&self) -> bool {
        self.lost == 0 && self.doubled == 0 && self.contradicted == 0
    }

    /// Whether many kills did no damage under `unlogged`. In that case, the kills did not test the other
    /// protocols either.
    pub(super) fn proves_nothing(&self) -> bool {
        self.unlogged_damage == Some(0) && self.unlogged_kills >= KILLS_THAT_DAMAGE
    }

    /// Whether the protocols that log have no damage, and the kills were a real test of them.
    pub(super) fn passes(&self) -> bool {
        self.is_sound() && !self.proves_nothing()
    }
}

/// The object that `--json` prints.
pub(super) fn json(outcomes: &[Outcome], provenance: &Provenance) -> Value {
    let mut protocols = serde_json::Map::new();
    for outcome in outcomes {
        let latency_us = outcome.latency().latency_us;
        let value = json!({
            "requests": outcome.requests,
            "acknowledged": outcome.acknowledged,
            "effects": outcome.findings.effects,
            "kills": outcome.faults.killed(),
            "kills_by_role": kills_by_role(outcome),
            "takeovers_ms": outcome.takeovers_ms,
            "stops": outcome.faults.stops.total(),
            "stops_by_role": outcome.faults.stops,
            "cuts": outcome.faults.cuts.total(),
            "cuts_by_role": outcome.faults.cuts,
            "replaced_storage_nodes": outcome.faults.replaced,
            "lost": outcome.findings.lost,
            "doubled": outcome.findings.doubled,
            "contradicted": outcome.findings.contradicted,
            "p50_us": latency_us.value_at_quantile(0.5),
            "p99_us": latency_us.value_at_quantile(0.99),
            "max_us": latency_us.max(),
            "appends_per_request": outcome.appends_per_request(),
            "examples": outcome.findings.examples,
        });
        protocols.insert(outcome.protocol.name().to_owned(), value);
    }

    json!({
        "protocols": protocols,
        "verdict": verdict(outcomes),
        "provenance": provenance,
    })
}

fn kills_by_role(outcome: &Outcome) -> Value {
    let faults = &outcome.faults;
    let Nodes { engines, storage, sequencers } = faults.kills;
    json!({
        "workers": faults.workers,
        "aimed": faults.aimed,
        "engines": engines,
        "storage": storage,
        "sequencers": sequencers,
    })
}

/// Describes the faults other than kills, with one line for each protocol that had any.
pub(super) fn other_faults(outcomes: &[Outcome]) -> Vec<String> {
    let in_words = |Nodes { engines, storage, sequencers }: Nodes| {
        format!("{engines} engines, {storage} storage nodes, {sequencers} sequencers")
    };

    let mut lines = Vec::new();
    for Outcome { protocol, faults, .. } in outcomes {
        let Faults { stops, cuts, replaced, .. } = *faults;
        if stops.total() + cuts.total() + replaced > 0 {
            lines.push(format!(
                "{}: paused for some seconds: {}; cut off from the others for some seconds: {}; disks \
                 lost, and their nodes replaced: {replaced}",
                protocol.name(),
                in_words(stops),
                in_words(cuts)
            ));
        }
    }
    lines
}

/// The table for the terminal. It has the kills by role: workers, engines, storage nodes and sequencers.
pub(super) fn table(outcomes: &[Outcome]) -> String {
    let mut text = String::from(
        "protocol        p50 ms   p99 ms   max ms  appends/req confirmed  effects  kills w/e/s/q   lost  \
         doubled\n",
    );
    for outcome in outcomes {
        let latency_us = outcome.latency().latency_us;
        let workers = outcome.faults.workers;
        let Nodes { engines, storage, sequencers } = outcome.faults.kills;
        let kills = format!("{workers}/{engines}/{storage}/{sequencers}");

        // Writing to a string cannot fail.
        writeln!(
            text,
            "{:<14} {:>7} {:>8} {:>8} {:>12.2} {:>9} {:>8} {:>14} {:>6} {:>8}",
            outcome.protocol.name(),
            digits(quantile_ms(&latency_us, 0.5)),
            digits(quantile_ms(&latency_us, 0.99)),
            digits(quantile_ms(&latency_us, 1.0)),
            outcome.appends_per_request(),
            outcome.acknowledged,
            outcome.findings.effects,
            kills,
            outcome.findings.lost,
            outcome.findings.doubled,
        )
        .ok();
    }
    text
}

/// Writes the files of the report into `directory`. Returns the path of `report.html`.
pub(super) fn write(
    directory: &Path,
    title: &str,
    outcomes: &[Outcome],
    provenance: &Provenance,
) -> std::io::Result<PathBuf> {
    std::fs::create_dir_all(directory)?;
    let page = directory.join("report.html");
    std::fs::write(&page, page::html(title, outcomes, provenance))?;
    std::fs::write(directory.join("time-line.svg"), time_line::svg(outcomes))?;
    std::fs::write(directory.join("slices.csv"), csv(outcomes))?;
    let json = json(outcomes, provenance).to_string();
    std::fs::write(directory.join("report.json"), json)?;
    Ok(page)
}

/// The latencies of each slice, as CSV.
fn csv(outcomes: &[Outcome]) -> String {
    let mut text = String::from("protocol,slice,succeeded,failed,p50_us,p90_us,p99_us,max_us\n");
    for outcome in outcomes {
        for (index, slice) in outcome.slices.iter().enumerate() {
            let quantile = |share| slice.latency_us.value_at_quantile(share);
            writeln!(
                text,
                "{},{},{},{},{},{},{},{}",
                outcome.protocol.name(),
                index + 1,
                slice.succeeded(),
                slice.failed,
                quantile(0.5),
                quantile(0.9),
                quantile(0.99),
                slice.latency_us.max(),
            )
            .ok();
        }
    }
    text
}
