//! `halfmoon bench failover --role storage --replace`: a storage node loses its disk, and a spare replaces
//! it.

use std::path::Path;
use std::process::ExitCode;

use halfmoon_cluster::options::Common;
use halfmoon_cluster::output::print;
use halfmoon_storage::{Inspection, StateItem};
use halfmoon_wire::NodeId;
use serde_json::json;

use super::{Replaced, TABLE, replace};
use crate::cluster::with_directory;
use crate::failover::{Arguments, Findings, verify};
use crate::report::exit_code;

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

pub(crate) fn run(options: &Arguments, common: &Common) -> anyhow::Result<ExitCode> {
    let results = with_directory(options.local.data_dir.as_ref(), |directory| {
        measure(options, common, directory)
    })?;
    if options.json {
        print(&as_json(options, &results).to_string());
    } else {
        show(options, &results);
    }
    Ok(exit_code(results.has_passed()))
}

fn measure(options: &Arguments, common: &Common, directory: &Path) -> anyhow::Result<RunResults> {
    let say = |text: String| {
        if !options.json {
            print(&text);
        }
    };

    let own = options.start_log(directory, common)?;
    let layout = own.layout.clone();
    let (replaced, findings) = own.run(|own| {
        let (mut client, cluster) = (own.log_client()?, own.supervisor.cluster());
        let mut appends = Vec::new();
        let replaced = replace(&mut client, &cluster, options, &mut appends, &say)?;
        say("reading the log back …".to_owned());
        Ok((replaced, verify(layout.open()?, &appends)?))
    })?;

    let (directories, info) = layout.storage_directories()?;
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

fn show(options: &Arguments, results: &RunResults) {
    let RunResults { replaced, findings, report, values_on_new } = results;
    print("phase    lasted s   appends   p50 ms   p99 ms p99.9 ms   max ms   gap ms");
    for phase in &replaced.phases {
        print(&format!(
            "{:<8} {:>8.1} {:>9} {:>8.2} {:>8.2} {:>8} {:>8.1} {:>8.1}",
            phase.name,
            phase.lasted_s,
            phase.appends,
            phase.p50_ms,
            phase.p99_ms,
            phase.p999_ms.map(|ms| format!("{ms:.2}")).unwrap_or_default(),
            phase.latency_max_ms,
            phase.gap_ms
        ));
    }

    print(&format!(
        "storage node {} lost its disk under {} appends/s, and {} took its place; {} MiB of state \
         copied",
        replaced.old,
        options.rate(),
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

fn as_json(options: &Arguments, results: &RunResults) -> serde_json::Value {
    let RunResults { replaced, findings, report, values_on_new } = results;
    let phases: serde_json::Map<String, serde_json::Value> =
        replaced.phases.iter().map(|phase| (phase.name.to_owned(), json!(phase))).collect();
    json!({
        "what": "storage node lost its disk, and was replaced",
        "rate_per_s": options.rate(),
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
        "transport": options.local.settings.transport.on_one_machine(),
    })
}
