//! `halfmoon verify`: checks the disks of a cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use halfmoon_cluster::{Layout, output};
use halfmoon_meta::ClusterInfo;
use halfmoon_verify::Report;

use crate::cli::Verify;
use crate::commands::print;

pub(crate) fn run(options: &Verify) -> anyhow::Result<ExitCode> {
    let (chosen, info) = chosen_directories(options)?;
    let (directories, empty): (Vec<PathBuf>, Vec<PathBuf>) =
        chosen.into_iter().partition(|directory| directory.join("identity").exists());
    anyhow::ensure!(
        !directories.is_empty(),
        "{} holds no storage node's data; name directories of storage nodes, or that of a cluster with \
         --data-dir",
        empty.first().map_or_else(String::new, |directory| directory.display().to_string())
    );

    let mut report = halfmoon_verify::verify(&directories, info.as_ref(), |doing| {
        if !options.json {
            print(&format!("{doing} …"));
        }
    })?;
    for directory in empty {
        report.flaws += 1;
        report.first_flaws.push(format!(
            "{} holds nothing: its node has lost its disk, or keeps its data elsewhere",
            directory.display()
        ));
    }

    if options.json {
        print(&serde_json::to_string(&report)?);
    } else {
        show(&report);
    }

    Ok(if report.flaws == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the directories to check. If the user has not named them, also returns the cluster's record from
/// the metadata store.
fn chosen_directories(options: &Verify) -> anyhow::Result<(Vec<PathBuf>, Option<ClusterInfo>)> {
    if !options.nodes.is_empty() {
        return Ok((options.nodes.clone(), None));
    }
    let (directories, info) = Layout::new(options.data_dir.clone())?.storage_directories()?;
    Ok((directories, Some(info)))
}

fn show(report: &Report) {
    print("node  epoch promised  segments  log ends at  agrees to  stale");
    for replica in &report.replicas {
        print(&format!(
            "{:>4}  {:>14}  {:>8}  {:>11}  {:>9}  {:>5}",
            replica.node,
            replica.promised_epoch,
            replica.segments,
            replica.end,
            replica.agrees_to,
            replica.stale_records
        ));
    }

    print(&format!(
        "log: {} records, {} epochs, {} tags, {} evictions; on a quorum up to {}",
        report.records, report.epochs, report.tags, report.evictions, report.on_quorum
    ));
    print(&format!(
        "steps: {} roots ({} unfinished), {} instances, {} steps",
        report.roots, report.unfinished_roots, report.instances, report.steps
    ));

    if let Some(state) = &report.state {
        print(&format!(
            "state on {} nodes: {} cells ({} not on a quorum), {} stored values ({} named by \
             records), {} bases, {} binaries",
            state.nodes,
            state.cells,
            state.cells_behind,
            state.values,
            state.values_named,
            state.bases,
            state.binaries
        ));
    }

    for note in &report.notes {
        output::show(&format!("note: {note}"));
    }
    for flaw in &report.first_flaws {
        output::show(&format!("FLAW: {flaw}"));
    }

    let further_flaws = report.flaws - report.first_flaws.len() as u64;
    if further_flaws > 0 {
        print(&format!("… and {further_flaws} more"));
    }

    print(&format!("flaws {}", report.flaws));
}
