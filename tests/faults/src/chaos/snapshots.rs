//! The case `--snapshots`: whatever holds state comes back older, or twice. Some running node always knows
//! better, so nothing may be lost.

use std::cell::RefCell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use halfmoon_cluster::Layout;
use halfmoon_wire::NodeId;

use super::driver::Driver;
use super::net::{self, PORT};
use super::plan::{ENGINES, ETCD, Fault, Node, SEQUENCERS, STORAGE};
use super::scenario::CALM;
use super::stage::Stage;
use crate::cluster::Cluster;
use crate::run::must_run;

/// The exit code of a node that must not be started again.
const UNUSABLE: i32 = 65;

pub(super) fn play(stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
    driver.pass(CALM)?;
    let (disk, metadata) = (snapshot(stage, driver, STORAGE[1])?, snapshot(stage, driver, ETCD)?);
    driver.pass(2 * CALM)?;

    restore(stage, driver, STORAGE[1], Some(&disk))?;
    let log = stage.setup.log(STORAGE[1]);
    let is_emptied =
        || fs::read_to_string(&log).is_ok_and(|it| it.contains("directory is emptied"));
    driver.expect("the old disk is emptied", is_emptied)?;
    driver.supervise(|| stage.setup.cluster.wait_until_whole())?;
    stage.print("the old disk is rebuilt");

    for node in [STORAGE[0], driver.active_sequencer(), ENGINES[0]] {
        start_twin(stage, driver, node)?;
        driver.wait_until_ready()?;
    }

    // The snapshot lacks a change of members, and some epochs.
    restore(stage, driver, ETCD, Some(&metadata))?;
    let before = stage.gateways.epoch();
    driver.during(Fault::KillActive, |driver| {
        driver.expect("a standby takes over", || stage.gateways.epoch() > before)
    })?;
    driver.pass(CALM)?;

    roll_hosts_back(stage, driver)?;

    driver.cluster.is_etcd_full = true;
    driver.during(Fault::Kill(ETCD), |_| Ok(()))?;
    driver.expect_problem("takes no writes")?;
    driver.cluster.is_etcd_full = false;
    restore(stage, driver, ETCD, None)?;
    driver.expect_problem("has lost this cluster")?;
    recover(stage, driver)?;
    driver.pass(CALM)
}

/// Lets two storage nodes go back together with etcd, and then gives them their newer disks again.
fn roll_hosts_back(stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
    let [one, other, _] = STORAGE;
    let older = [snapshot(stage, driver, one)?, snapshot(stage, driver, other)?];
    let metadata = snapshot(stage, driver, ETCD)?;
    driver.pass(2 * CALM)?;

    let swap = |driver: &mut Driver<'_>, metadata: Option<&Path>| {
        driver.during(Fault::Kill(one), |driver| {
            driver.during(Fault::Kill(other), |driver| {
                for (node, kept) in [one, other].into_iter().zip(&older) {
                    let (data, taken) = (stage.setup.data(node), kept.with_extension("taken"));
                    copy(&data, &taken)?;
                    fill(&data, Some(kept))?;
                    fs::remove_dir_all(kept)?;
                    fs::rename(taken, kept)?;
                }
                metadata.map_or(Ok(()), |metadata| restore(stage, driver, ETCD, Some(metadata)))
            })
        })
    };
    swap(driver, Some(&metadata))?;
    for node in [one, other] {
        driver.expect_problem(&format!("storage node {} has an old disk", node.id()))?;
    }
    swap(driver, None)?;
    driver.wait_until_ready()?;
    stage.print("two hosts have gone back, and their newer disks serve again");
    driver.pass(CALM)
}

/// Replaces the contents of a directory, which itself may be a mount point.
fn fill(directory: &Path, from: Option<&Path>) -> anyhow::Result<()> {
    must_run(Command::new("find").arg(directory).args(["-mindepth", "1", "-delete"]))?;
    from.map_or(Ok(()), |from| copy(from, directory))
}

/// Copies the directory of a node, which is frozen meanwhile. Returns the copy.
fn snapshot(stage: &Stage, driver: &mut Driver<'_>, node: Node) -> anyhow::Result<PathBuf> {
    let target = stage.setup.folder.join(format!("snapshot-{node}"));
    // An earlier snapshot may be there.
    fs::remove_dir_all(&target).ok();
    driver.during(Fault::Pause(node), |_| copy(&stage.setup.data(node), &target))?;
    Ok(target)
}

/// Kills a node, and starts it again from a snapshot, or with an empty directory.
fn restore(
    stage: &Stage,
    driver: &mut Driver<'_>,
    node: Node,
    snapshot: Option<&Path>,
) -> anyhow::Result<()> {
    driver.during(Fault::Kill(node), |_| fill(&stage.setup.data(node), snapshot))?;
    let how = if snapshot.is_some() { "is back from a snapshot" } else { "is wiped" };
    stage.print(&format!("{node} {how}"));
    Ok(())
}

/// Starts a second process of a node, and checks that it ends, and names the first one. The first engine ends
/// before that, and takes its number back when it is restarted.
fn start_twin(stage: &Stage, driver: &mut Driver<'_>, node: Node) -> anyhow::Result<()> {
    let root = stage.setup.folder.join("twins");
    let twins = Cluster { layout: Layout::new(Some(root))?, ..stage.setup.cluster.clone() };
    if STORAGE.contains(&node) {
        copy(&snapshot(stage, driver, node)?, &twins.layout.node(node.role(), NodeId(node.id())))?;
    }

    let (log, address) = (stage.setup.folder.join(format!("{node}-twin.log")), net::address(node));
    let mut command = net::inside(node);
    let file = File::create(&log)?;
    twins.add_node(command.arg(&twins.program), node.role(), node.id(), file.try_clone()?)?;
    // A node with a supervisor says there why it ends.
    command.stdout(file);
    command.args([format!("--listen={address}:0"), format!("--http={address}:{}", PORT + 1)]);
    let twin = RefCell::new(command.args(&stage.setup.settings).spawn()?);
    stage.print(&format!("{node} has a twin"));

    let status = || twin.borrow_mut().try_wait().ok().flatten();
    driver.expect("the twin ends", || status().is_some())?;
    let (code, log) = (status().and_then(|status| status.code()), fs::read_to_string(log)?);
    let names_other = |line: &str| {
        ["also runs at", "of this one, at"]
            .iter()
            .any(|it| line.contains(&format!("{it} {address}:")))
    };
    anyhow::ensure!(
        code == Some(UNUSABLE) && log.lines().any(names_other),
        "the twin of {node} has ended with {code:?}: {log}"
    );
    Ok(())
}

/// Does what the manual says if etcd is empty.
fn recover(stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
    let mut command = Command::new(&stage.setup.cluster.program);
    command.args(["recover", "--meta", &stage.setup.cluster.meta()?]);
    driver.supervise(|| must_run(&mut command))?;
    for node in SEQUENCERS.into_iter().chain(ENGINES) {
        driver.during(Fault::Kill(node), |_| Ok(()))?;
    }
    driver.wait_until_ready()
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    must_run(Command::new("cp").args(["--archive", "--no-target-directory"]).args([from, to]))
}
