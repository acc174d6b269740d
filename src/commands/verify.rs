//! `halfmoon verify`: checks the disks of a cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use halfmoon_cluster::Layout;
use halfmoon_meta::{ClusterInfo, MemberSet, disks};
use halfmoon_verify::Report;
use halfmoon_wire::NodeId;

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

/// Checks the storage nodes of the cluster in a data directory.
pub(crate) fn cluster(layout: &Layout, progress: impl FnMut(&str)) -> anyhow::Result<Report> {
    let (directories, info) = directories(layout)?;
    Ok(halfmoon_verify::verify(&directories, Some(&info), progress)?)
}

/// Returns the directories to check. If the user has not named them, also returns the cluster's record from
/// the metadata store.
fn chosen_directories(options: &Verify) -> anyhow::Result<(Vec<PathBuf>, Option<ClusterInfo>)> {
    if !options.nodes.is_empty() {
        return Ok((options.nodes.clone(), None));
    }
    let (directories, info) = directories(&Layout::new(options.data_dir.clone())?)?;
    Ok((directories, Some(info)))
}

/// Returns the directories of the members that have stored something, and the cluster's record.
pub(crate) fn directories(layout: &Layout) -> anyhow::Result<(Vec<PathBuf>, ClusterInfo)> {
    let meta = layout.open()?;
    let (info, with_disk) = (halfmoon_meta::cluster::read(&*meta)?, disks::list(&*meta)?);

    // The recovery sets have the members, and those replaced nodes that a recovery still needs.
    let mut nodes: Vec<NodeId> = info.recovery_sets().flat_map(MemberSet::nodes).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.retain(|node| {
        with_disk.contains(node) || layout.node("storage", *node).join("identity").exists()
    });
    Ok((nodes.into_iter().map(|node| layout.node("storage", node)).collect(), info))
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
        print(&format!("note: {note}"));
    }
    for flaw in &report.first_flaws {
        print(&format!("FLAW: {flaw}"));
    }

    let further_flaws = report.flaws - report.first_flaws.len() as u64;
    if further_flaws > 0 {
        print(&format!("… and {further_flaws} more"));
    }

    print(&format!("flaws {}", report.flaws));
}
