//! One run of `chaos`: a cluster comes up, clients work while faults begin and end, and then everything is
//! judged.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;

use super::driver::Driver;
use super::lone::WithLoneProgram;
use super::net::{self, Net};
use super::nodes::{self, Nodes, SEGMENT_MIB, Setup};
use super::plan::{Capabilities, ENGINES, ETCD, STORAGE};
use super::programs::Programs;
use super::scenario::Scenario;
use super::stage::{Stage, Workload};
use super::travel::Travel;
use super::{Built, MachineSupport, Options, machine_support, verdict};
use crate::cluster::Cluster;
use crate::gateways::Gateways;

/// Runs everything, in the namespaces of this process. Returns whether nothing was wrong.
pub(super) fn run(options: &Options, built: &Built) -> anyhow::Result<bool> {
    let seed = options.seed.context("the seed was drawn outside")?;
    let etcd = options.uses_etcd();
    let MachineSupport { capabilities, disk_kind, .. } = machine_support(etcd);
    println!(
        "chaos: seed {seed}; 3 zones with a storage node, a sequencer and an engine each; metadata in {}",
        if etcd { "etcd" } else { "a directory" }
    );

    let folder = nodes::folder(seed);
    fs::create_dir_all(&folder)?;
    let program = copy(&built.halfmoon, &folder, "halfmoon")?;
    let scenario = scenario(options, seed, capabilities, &program);
    let data = folder.join("data");
    let (settings, workload): (_, Box<dyn Workload>) = match options.programs {
        true => {
            let programs = Programs::new(seed, options, built, &data)?;
            (programs.settings(), Box::new(programs))
        }
        false if matches!(scenario, Scenario::Random { .. }) => {
            (Vec::new(), Box::new(WithLoneProgram::new(Travel::default(), &built.functions)?))
        }
        false => (Vec::new(), Box::new(Travel::default())),
    };

    let faketime = nodes::find_faketime();
    let etcd = etcd.then(|| format!("etcd://{}/chaos", net::gateway(ETCD)));
    let cluster = Cluster { etcd, segment_mib: SEGMENT_MIB, ..Cluster::new(&program, data)? };
    let forgetful = matches!(scenario, Scenario::Random { .. }).then_some(STORAGE[1]);
    let setup = Setup { folder: folder.clone(), cluster, settings, forgetful, disk_kind, faketime };
    let stage = Stage::new(setup, Gateways::new(ENGINES.map(net::gateway).to_vec()));
    stage.note(carry_out(&stage, &scenario, &*workload, options.upgrade_from.as_deref()));

    let findings = stage.findings();
    if findings.is_empty() {
        fs::remove_dir_all(&folder).ok();
        println!("chaos passed");
        return Ok(true);
    }

    for finding in &findings {
        println!("WRONG: {finding}");
    }
    println!("logs, disks and history: {}", folder.display());
    println!("chaos FAILED: cargo xtask chaos {}", options.flags().join(" "));
    Ok(false)
}

/// The scenario that the options ask for.
fn scenario(options: &Options, seed: u64, machine: Capabilities, program: &Path) -> Scenario {
    let lasting = Duration::from_secs(options.seconds);
    if let Some(seconds) = options.etcd_outage {
        Scenario::EtcdOutage(Duration::from_secs(seconds))
    } else if let Some(ms) = options.round_trip_ms {
        Scenario::Far { round_trip: Duration::from_millis(ms), lasting }
    } else if options.reboots {
        Scenario::Reboots
    } else if options.split {
        Scenario::Split(lasting)
    } else if options.snapshots {
        Scenario::Snapshots
    } else if options.lasting {
        Scenario::Lasting(machine)
    } else if options.upgrade_from.is_some() {
        Scenario::Upgrade(program.to_owned())
    } else {
        // The clients of programs know by their own clock when a key expires.
        Scenario::Random { seed, lasting, capabilities: machine, keeps_time: options.programs }
    }
}

/// Copies a program into the folder of the run, so that no build replaces it meanwhile.
fn copy(program: &Path, folder: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let copy = folder.join(name);
    fs::copy(program, &copy).with_context(|| format!("cannot copy {}", program.display()))?;
    Ok(copy)
}

/// Runs a cluster under load and faults, and judges it. The nodes begin with the program `older`, if there is
/// one.
fn carry_out(
    stage: &Stage,
    scenario: &Scenario,
    workload: &dyn Workload,
    older: Option<&Path>,
) -> anyhow::Result<()> {
    let nodes = stage.setup.nodes();
    let net = Net::make(&nodes)?;
    let program = older.unwrap_or(&stage.setup.cluster.program);
    let mut cluster = Nodes::create(stage.setup.clone(), program)?;
    for node in nodes {
        cluster.start(node)?;
    }

    let mut driver = Driver::new(cluster, net, stage);
    driver.wait_until_ready()?;
    driver.supervise(|| workload.deploy(stage))?;
    stage.print("the cluster is up, and has the application");

    let began = stage.now();
    std::thread::scope(|scope| {
        let clients = scope.spawn(|| workload.run(stage));
        stage.note(scenario.play(stage, &mut driver));
        stage.end_faults();
        stage.print("no more faults, no more requests");
        verdict::print_counts(stage, &driver, began);
        driver.until(|| clients.is_finished())
    })?;

    stage.note(driver.supervise(|| stage.insist(|| stage.gateways.check_all_ended())));
    stage.print("everything has ended");
    let judged = workload.judge(stage, &mut driver);
    stage.note(judged);
    verdict::judge_nodes(stage, &mut driver.cluster)
}
