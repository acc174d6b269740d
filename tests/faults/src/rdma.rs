//! `cargo xtask rdma`: the RDMA transport with real verbs, on a machine that has no adapter.
//!
//! A kernel with Soft-RoCE runs in a machine that qemu emulates. This needs no hardware virtualization, so it
//! also works in virtual machines and containers. The emulated machine can read this machine's files, so it
//! can run programs that were built here. These tests show whether verbs are used correctly. They say nothing
//! about the speed.

mod bench;
mod cluster;
mod image;
mod machine;
mod wire;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;

use crate::chaos::find_faketime;
use crate::run::{Tally, cargo, has, target};
pub(crate) use cluster::program;
use cluster::{Check, DEMO, LARGE_VALUES, REMOVAL};
pub(crate) use image::Image;
pub(crate) use machine::command_with_own_system;
use machine::{Clock, Machine, Outcome};

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Run only tests whose names contain this
    filter: Option<String>,
    /// Run only the checks of a whole cluster: the demo, the demo while the device is removed, and large
    /// values
    #[arg(long, conflicts_with = "filter")]
    whole: bool,
    /// Run only two machines, joined by a wire. First `bench transport` runs between them. Then they are a
    /// cluster, with the demo, kills on both machines, and a check of the disks. This takes some minutes
    #[arg(long, conflicts_with_all = ["filter", "whole"])]
    two_machines: bool,
    /// Run only the tests of the contract, on a wire that loses 1 % of the packets
    #[arg(long, conflicts_with_all = ["whole", "two_machines", "script"])]
    loss: bool,
    /// Run this shell script in the machine instead of the tests. `target/rdma/share` is `/mnt` there
    #[arg(long, conflicts_with_all = ["filter", "whole", "two_machines"])]
    script: Option<PathBuf>,
}

/// The devices on which tests run.
struct Network {
    /// Shell commands that make them.
    make: &'static str,
    /// The address at which the tests listen.
    address: &'static str,
    /// A command that has to succeed after the tests.
    check: &'static str,
}

const LOSSLESS: Network = Network { make: MAKE_DEVICE, address: "10.9.0.1", check: "true" };
const LOSSY: Network =
    Network { make: include_str!("rdma/lossy.sh"), address: "10.9.0.2", check: "has_lost" };

/// How long the machine may take for all tests, or for a script.
const TIME_MAX: Duration = Duration::from_secs(400);

/// Programs that are needed, and the packages that have them on Debian.
const PROGRAMS: &[(&str, &str)] = &[
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("cpio", "cpio"),
    ("modprobe", "kmod"),
    ("depmod", "kmod"),
    ("rdma", "iproute2"),
    ("mkfs.ext4", "e2fsprogs"),
    ("apt-get", "apt"),
    ("dpkg-deb", "dpkg"),
    ("strip", "binutils"),
];

/// Files that are needed, and the packages that have them on Debian.
const FILES: &[(&str, &str)] =
    &[("/bin/busybox", "busybox-static"), ("/etc/libibverbs.d/rxe.driver", "ibverbs-providers")];

/// Runs what the arguments ask for.
pub(crate) fn command(arguments: &Arguments) -> anyhow::Result<Tally> {
    let tally = match &arguments.script {
        Some(script) => with_machine("a script", |machine| {
            let outcome = machine.run(script, &[], Clock::Real, TIME_MAX)?;
            Ok(Tally::of("the script", outcome.status == Some(0)))
        })?,
        None if arguments.two_machines => wire::run()?,
        None if arguments.whole => with_machine("a cluster over Soft-RoCE", |machine| {
            cluster::run(machine, &[DEMO, REMOVAL, LARGE_VALUES])
        })?,
        None if arguments.loss => with_machine("Soft-RoCE with losses", |machine| {
            run_tests(machine, &LOSSY, arguments.filter.as_deref().or(Some("conformance")))
        })?,
        None if arguments.filter.is_none() => tests_and(&[DEMO, REMOVAL, LARGE_VALUES])?,
        None => with_machine("RDMA over Soft-RoCE", |machine| {
            run_tests(machine, &LOSSLESS, arguments.filter.as_deref())
        })?,
    };
    tally.print_details();
    println!("{tally}");
    Ok(tally)
}

/// Runs the demo on a cluster over Soft-RoCE.
pub(crate) fn demo() -> anyhow::Result<Tally> {
    with_machine("the demo over Soft-RoCE", |machine| cluster::run(machine, &[DEMO]))
}

/// Runs what `cargo xtask rdma` runs besides [`demo`].
pub(crate) fn all_but_demo() -> anyhow::Result<Tally> {
    tests_and(&[REMOVAL, LARGE_VALUES])
}

/// Runs every test that needs an adapter, and these checks of a whole cluster.
fn tests_and(checks: &[Check]) -> anyhow::Result<Tally> {
    with_machine("RDMA over Soft-RoCE", |machine| {
        let mut tally = run_tests(machine, &LOSSLESS, None)?;
        tally.add(cluster::run(machine, checks)?);
        Ok(tally)
    })
}

/// Builds the tests that need an adapter, and runs them in the machine.
fn run_tests(machine: &Machine, network: &Network, filter: Option<&str>) -> anyhow::Result<Tally> {
    let programs = build_tests()?;
    let script = machine.share().join("tests.sh");
    std::fs::write(&script, test_script(&programs, network, filter))?;
    let Outcome { status, lines } = machine.run(&script, &[], Clock::Real, TIME_MAX)?;

    let mut tally = xtask::test::cargo_tally(&lines);
    if status != Some(0) && tally.failed.is_empty() {
        tally.add(Tally::failure("tests over Soft-RoCE: the machine ended before they did"));
    }
    Ok(tally)
}

/// Returns a kernel with Soft-RoCE, or the reason why there is none.
pub(crate) fn image() -> anyhow::Result<Result<Image, String>> {
    match missing() {
        Some(why) => Ok(Err(why)),
        None => image::prepare(&target().join("rdma")),
    }
}

/// Makes a machine and passes it to `run`. If that is not possible here, the result says why `name` was
/// skipped.
fn with_machine(
    name: &str,
    run: impl FnOnce(&Machine) -> anyhow::Result<Tally>,
) -> anyhow::Result<Tally> {
    match image()? {
        Ok(image) => run(&Machine::new(image, &target().join("rdma"))?),
        Err(why) => Ok(Tally::skip(name, why)),
    }
}

/// Returns a message that names the first program or file that this machine lacks, and its package.
pub(crate) fn missing() -> Option<String> {
    let program = PROGRAMS.iter().find(|(program, _)| !has(program));
    let missing = program.or_else(|| FILES.iter().find(|(file, _)| !Path::new(file).exists()));
    let missing =
        missing.or_else(|| find_faketime().is_none().then_some(&("libfaketime", "libfaketime")));
    missing.map(|(name, package)| format!("{name} is missing (package {package})"))
}

/// Builds the tests of the transport. Returns their programs.
fn build_tests() -> anyhow::Result<Vec<PathBuf>> {
    let mut command = cargo();
    command.args(["test", "--quiet", "--no-run", "--package", "halfmoon-rdma"]);
    command.args(["--tests", "--message-format", "json"]);
    let output = command.stderr(std::process::Stdio::inherit()).output()?;
    anyhow::ensure!(output.status.success(), "the tests of halfmoon-rdma do not build");

    let text = String::from_utf8(output.stdout).context("cargo's messages are not valid UTF-8")?;
    let mut programs = Vec::new();
    for line in text.lines() {
        let message: serde_json::Value = serde_json::from_str(line)?;
        programs.extend(message["executable"].as_str().map(PathBuf::from));
    }
    anyhow::ensure!(!programs.is_empty(), "halfmoon-rdma has no tests");
    Ok(programs)
}

/// Returns a shell script that makes a device and runs the programs on it.
fn test_script(programs: &[PathBuf], network: &Network, filter: Option<&str>) -> String {
    let Network { make, address, check } = network;
    let mut script = format!("{make}\nstatus=0\n");
    for program in programs {
        let filter = filter.unwrap_or_default();
        script += &format!(
            "HALFMOON_TEST_RDMA={address} timeout 300 {} --test-threads 1 --skip on_stand_in {filter} \
             || status=1\n",
            program.display(),
        );
    }
    format!("{script}{check} && exit $status\n")
}

/// Shell commands that make a Soft-RoCE device on an address of the machine. The link also gets an IPv6
/// link-local address. The pause lets the kernel finish duplicate address detection for it.
const MAKE_DEVICE: &str = "set -e
ip link add v0 type veth peer name v1
ip addr add 10.9.0.1/24 dev v0
ip link set v0 up
ip link set v1 up
sleep 1
rdma link add rxe0 type rxe netdev v0
set +e";

/// Runs a program. Returns its output or, if it failed, the last line of its error messages.
fn output_of(command: &mut std::process::Command) -> anyhow::Result<Result<String, String>> {
    let program = command.get_program().to_string_lossy().into_owned();
    // Some of the programs are in folders that only an administrator's `PATH` has.
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));

    let output = command.output().with_context(|| format!("cannot run {program}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(Ok(text(&output.stdout)));
    }
    let errors = text(&output.stderr);
    let last = errors.lines().last().unwrap_or("no reason given");
    Ok(Err(format!("{program}: {last}")))
}
