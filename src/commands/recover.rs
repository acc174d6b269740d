//! `halfmoon recover`: rebuilds the metadata from the storage nodes, or goes on from one of them.

use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use halfmoon_meta::recover::{self, Findings, Holdings, Report};
use halfmoon_meta::{MetaStore, cluster, pause};

use crate::cli::Recover;
use crate::commands::node::open_metadata;
use crate::commands::print;

/// How long storage nodes may take to report. One that runs looks at the store every two seconds. One that
/// cannot start reports each time that its service manager tries.
const REPORTS_WITHIN: Duration = Duration::from_secs(15);

const CHECK_EVERY: Duration = Duration::from_millis(200);

pub(crate) fn run(options: &Recover) -> anyhow::Result<ExitCode> {
    let store = match &options.cluster.meta {
        Some(address) => halfmoon_meta::open(address)?,
        None => open_metadata(&options.cluster)?,
    };
    let present = cluster::find(&*store)?.map(|info| info.id());
    if let Some(cluster) = present {
        recover::begin_roll_call(&*store, cluster)?;
    }
    let findings = collect(&*store, present);
    recover::end_roll_call(&*store)?;

    let findings = findings?;
    ensure!(
        !findings.is_store_taken(&*store)?,
        "the metadata store has another cluster, which has data; nothing was changed"
    );
    describe(&findings);

    let now_ms = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    if !findings.are_complete() {
        go_on_with_loss(&*store, &findings, options, now_ms)?;
    } else if present == Some(findings.record.id()) {
        print("the metadata store has the cluster, and its members can go on; nothing was changed");
    } else {
        if options.paused {
            pause::begin(&*store)?;
        }
        findings.rebuild(&*store, now_ms)?;
        let loss = match findings.are_certain() {
            true => ", and nothing is lost",
            false => {
                ". No running node remembers how far these disks had got. If they are back from \
                 snapshots, the writes since then are lost"
            }
        };
        print(&format!(
            "the metadata is rebuilt{loss}; next: restart the sequencers and the engines, and start all \
             nodes that do not run"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until all nodes of the cluster have reported, or the time is over. `present` is the cluster that the
/// store has.
fn collect(store: &dyn MetaStore, present: Option<u128>) -> anyhow::Result<Findings> {
    let deadline = Instant::now() + REPORTS_WITHIN;
    loop {
        let mut clusters = recover::reports(store)?;
        let own = present.and_then(|cluster| clusters.remove(&cluster));
        ensure!(
            own.is_some() || clusters.len() <= 1,
            "storage nodes of {} clusters have reported; nothing was changed. Give each cluster an empty \
             metadata store of its own",
            clusters.len()
        );

        let findings = own.or_else(|| clusters.into_values().next()).and_then(Findings::of);
        let is_late = Instant::now() >= deadline;
        match findings {
            Some(findings) if is_late || findings.missing().is_empty() => {
                return Ok(findings.checked(store)?);
            }
            None if is_late => bail!(
                "no storage node has reported; nothing was changed. Start them with this metadata store, \
                 and run this command again"
            ),
            Some(_) | None => std::thread::sleep(CHECK_EVERY),
        }
    }
}

fn describe(findings: &Findings) {
    print(&format!("cluster {:032x}", findings.record.id()));
    for Report { node, holdings, .. } in &findings.reports {
        let Holdings { has_all_state, is_old, progress, .. } = holdings;
        let state = if *has_all_state { "all" } else { "a part" };
        let age = if *is_old { ", on an old disk" } else { "" };
        print(&format!(
            "storage node {node} has the log up to position {} of epoch {}, and {state} of the state{age}",
            progress.end, progress.last_epoch
        ));
    }
    for node in findings.missing() {
        print(&format!(
            "storage node {node} has not reported; if the cluster goes on without it, its data is given up"
        ));
    }
}

/// Founds a new cluster on the best directory, if the user accepts the loss.
fn go_on_with_loss(
    store: &dyn MetaStore,
    findings: &Findings,
    options: &Recover,
    now_ms: u64,
) -> anyhow::Result<()> {
    let survivor = findings.survivor().context(
        "no storage node with all of the state has reported; nothing was changed. Start one, or restore a \
         backup",
    )?;
    let (node, end) = (survivor.node, survivor.holdings.progress.end);
    print(&format!(
        "too few sound members are left. A new cluster can go on from storage node {node} alone. It would \
         lose the records after position {end}, and the writes that have not reached that node. Calls among \
         those may run a second time"
    ));
    let missing = Vec::from_iter(findings.missing().iter().map(ToString::to_string));
    if !missing.is_empty() {
        print(&format!(
            "first switch off the hosts of storage nodes {}, and all sequencers and engines that cannot be \
             reached. If they are only cut off, they go on as a second cluster: it acknowledges calls, \
             runs schedules and makes side effects, until its sequencer reaches storage node {node} at its \
             present address. What it does until then is lost",
            missing.join(", ")
        ));
    }
    ensure!(options.accept_loss, "nothing was changed. Start more members, or give --accept-loss");

    let new = findings.go_on_from(store, survivor, options.paused, now_ms)?;
    print(&format!(
        "the new cluster is {:032x}; next: restart storage node {node}, the sequencers and the engines. Then \
         add members with `halfmoon node add`",
        new.id()
    ));
    Ok(())
}
