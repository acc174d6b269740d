//! `halfmoon bench failover --role storage --replace`: a storage node loses its disk, and a spare replaces
//! it.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use halfmoon_bench::failover::{self, Findings, ReplaceOptions, Replaced, TABLE, verify};
use halfmoon_bench::log_client::LogClient;
use halfmoon_cluster::supervisor::{self, Supervisor};
use halfmoon_cluster::{EnginePorts, Layout};
use halfmoon_storage::{Inspection, StateItem};
use halfmoon_wire::NodeId;
use serde_json::json;

use super::failover::rate;
use super::{
    BENCH_NODE, READER_NODE, cluster_options, log_files_hint, with_directory, without_collection,
};
use crate::cli::{BenchFailover, Common, Durability};
use crate::commands::print;
use crate::commands::verify as disks;

/// The results of the whole run.
struct RunResults {
    replaced: Replaced,
    /// The comparison of the log with all answers.
    findings: Findings,
    /// The check of the disks.
    report: halfmoon_verify::Report,
    /// The number of values on the new member's disk.
    values_on_new: u64,
}

impl RunResults {
    /// Whether nothing is lost, doubled or damaged, and the new member has everything.
    fn has_passed(&self) -> bool {
        let Self { replaced, findings, report, values_on_new } = self;
        let damaged = findings.lost + findings.doubled + replaced.values_damaged + report.flaws;
        damaged == 0 && *values_on_new == replaced.values
    }
}

pub(super) fn run(options: &BenchFailover, common: &Common) -> anyhow::Result<ExitCode> {
    let results =
        with_directory(options.data_dir.as_ref(), |directory| measure(options, common, directory))?;
    if options.json {
        print(&as_json(options, &results).to_string());
    } else {
        show(options, &results);
    }
    Ok(if results.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure(
    options: &BenchFailover,
    common: &Common,
    directory: &Path,
) -> anyhow::Result<RunResults> {
    let say = |text: String| {
        if !options.json {
            print(&text);
        }
    };

    let layout = Layout::new(Some(directory.join("state")))?;
    let opened = layout.open_or_create(Durability::Flush.into(), None)?;
    let settings = without_collection(&options.settings);
    let without_spare =
        cluster_options(EnginePorts::new(0, 0)?, options.standbys, &settings, common);
    let cluster_options = supervisor::Options { spares: 1, ..without_spare };
    let supervisor = Supervisor::start(layout.clone(), opened, cluster_options)?;

    let logs = || log_files_hint(&layout);
    let polling = options.settings.polling.polling();
    let mut client = LogClient::join(layout.open()?, BENCH_NODE, polling).with_context(logs)?;
    let load = ReplaceOptions {
        rate_per_s: rate(options),
        size_bytes: options.size as usize,
        state_mib: options.state_mib,
    };

    let mut appends = Vec::new();
    let cluster = supervisor.cluster();
    let replaced =
        failover::replace(&mut client, &cluster, &load, &mut appends, &say).with_context(logs)?;
    say("reading the log back …".to_owned());
    let findings = verify(layout.open()?, READER_NODE, &appends).with_context(logs)?;
    drop(client);
    supervisor.stop();

    let (directories, info) = disks::directories(&layout)?;
    let progress = |doing: &str| say(format!("{doing} …"));
    let report = halfmoon_verify::verify_without_steps(&directories, Some(&info), progress)?;
    let values_on_new = count_values(&layout.node("storage", NodeId(replaced.new)))?;
    Ok(RunResults { replaced, findings, report, values_on_new })
}

/// Counts the values of the benchmark on a storage node's disk.
fn count_values(directory: &Path) -> anyhow::Result<u64> {
    let mut count = 0;
    Inspection::open(directory)?.state(|item| {
        if let StateItem::Value { object, .. } = item {
            count += u64::from(object.table == TABLE);
        }
    })?;
    Ok(count)
}

fn show(options: &BenchFailover, results: &RunResults) {
    let RunResults { replaced, findings, report, values_on_new } = results;
    print("phase    lasted s   appends   p50 ms   p99 ms   max ms   gap ms");
    for phase in &replaced.phases {
        print(&format!(
            "{:<8} {:>8.1} {:>9} {:>8.2} {:>8.2} {:>8.1} {:>8.1}",
            phase.name,
            phase.lasted_s,
            phase.appends,
            phase.p50_ms,
            phase.p99_ms,
            phase.latency_max_ms,
            phase.gap_ms
        ));
    }

    print(&format!(
        "storage node {} lost its disk under {} appends/s, and {} took its place; {} MiB of state \
         copied",
        replaced.old,
        rate(options),
        replaced.new,
        options.state_mib
    ));

    print(&format!(
        "state: {} values, {} damaged, {values_on_new} on the new member's disk; durability: flush; all \
         roles on this machine",
        replaced.values, replaced.values_damaged
    ));
    report.first_flaws.iter().for_each(|flaw| print(&format!("FLAW: {flaw}")));
    print(&format!(
        "disks of {} storage nodes: {} records, on a quorum up to {}, flaws {}",
        report.replicas.len(),
        report.records,
        report.on_quorum,
        report.flaws
    ));

    print(&format!(
        "{} acknowledged, {} without an answer ({} of them in the log)",
        findings.acknowledged, findings.unknown, findings.unknown_present
    ));
    print(&format!("lost {}, doubled {}", findings.lost, findings.doubled));
}

fn as_json(options: &BenchFailover, results: &RunResults) -> serde_json::Value {
    let RunResults { replaced, findings, report, values_on_new } = results;
    let phases: serde_json::Map<String, serde_json::Value> =
        replaced.phases.iter().map(|phase| (phase.name.to_owned(), json!(phase))).collect();
    json!({
        "what": "storage node lost its disk, and was replaced",
        "rate_per_s": rate(options),
        "size_bytes": options.size,
        "standbys": options.standbys,
        "state_bytes": u64::from(options.state_mib) << 20,
        "old": replaced.old,
        "new": replaced.new,
        "phases": phases,
        "values": replaced.values,
        "values_damaged": replaced.values_damaged,
        "values_on_new_member": values_on_new,
        "acknowledged": findings.acknowledged,
        "unknown": findings.unknown,
        "unknown_present": findings.unknown_present,
        "lost": findings.lost,
        "doubled": findings.doubled,
        "flaws_on_disks": report.flaws,
        "durability": "flush",
        "transport": options.settings.transport.on_one_machine(),
    })
}
