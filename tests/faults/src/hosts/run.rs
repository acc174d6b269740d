//! One run of `hosts`: what an operator does with three hosts, step by step.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;

use super::machines::Machines;
use super::operator::Operator;
use super::playbook::{self, Playbooks};
use super::zones::Zones;
use super::{benchmarks, day_two, disasters, inventories, later, planned};
use crate::rdma::Image;

/// The hosts of the example inventory.
pub(super) const HOSTS: [u8; 3] = [1, 2, 3];
/// The number of nodes on these hosts. There are three on each.
pub(super) const NODES: usize = 9;
/// The hosts that are never replaced. The operator asks their etcd.
const KEPT: [u8; 2] = [1, 2];
/// The fourth host of the inventory `cloud`. It has only an engine.
const WORKER: u8 = 11;
/// The only host of a cluster over RDMA.
const EMULATED: u8 = 1;
/// The ports that are open on a host of this inventory: SSH, etcd, the nodes, and their metrics.
/// `docs/operating/install.md` lists them.
pub(super) const PORTS: [u16; 8] = [22, 2379, 2380, 7100, 7101, 7110, 7111, 8080];
/// The example program whose function tries to read the files of its cluster.
pub(super) const PRYING: &str = "prying";
/// The example program that has the function `count`.
pub(super) const COUNTING: &str = "each_kind";
/// The limit for a unit's exposure score, as `systemd-analyze security` reports it.
const EXPOSURE_MAX: f64 = 2.0;

#[derive(clap::Args)]
pub(super) struct Arguments {
    /// The name of the control groups
    #[arg(long)]
    name: String,
    /// Where the files of this run go
    #[arg(long)]
    folder: PathBuf,
    /// The system that hosts start from
    #[arg(long)]
    base: PathBuf,
    /// The program, for the operator's machine
    #[arg(long)]
    program: PathBuf,
    /// The package to install
    #[arg(long)]
    pub(super) package: PathBuf,
    /// Where the functions are
    #[arg(long)]
    pub(super) functions: PathBuf,
    /// The package to upgrade to
    #[arg(long)]
    next: Option<PathBuf>,
    /// A package whose nodes cannot talk with those of the others
    #[arg(long)]
    pub(super) incompatible: Option<PathBuf>,
    /// Make a cluster of one emulated host instead, which starts from this
    #[command(flatten)]
    image: Option<Image>,
    /// The round trip between hosts, in ms
    #[arg(long)]
    zones: Option<u16>,
    /// Recover from disasters instead
    #[arg(long)]
    disasters: bool,
    /// Do planned work while nodes are down instead
    #[arg(long)]
    planned: bool,
    /// Compare variants of the settings instead
    #[arg(long)]
    bench: bool,
    /// Keep the hosts until the input ends
    #[arg(long)]
    keep: bool,
}

/// The steps that are done, and how long each has taken.
#[derive(Default)]
pub(super) struct Steps(Vec<(&'static str, Duration)>);

impl Steps {
    /// Takes a step, and notes its time. An error says in which step it has occurred.
    pub(super) fn take<T>(
        &mut self,
        name: &'static str,
        step: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        println!("hosts: {name}");
        let began = Instant::now();
        let result = step().with_context(|| name);
        self.0.push((name, began.elapsed()));
        result
    }

    fn print(&self) {
        for (name, took) in &self.0 {
            println!("{:>7.1} s  {name}", took.as_secs_f64());
        }
        let all: Duration = self.0.iter().map(|(_, took)| *took).sum();
        println!("{:>7.1} s  in all", all.as_secs_f64());
    }
}

/// Runs all steps. Returns whether they succeeded.
pub(super) fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    // Exit when the standard input is closed. This process is PID 1 of its namespace, so all others end with
    // it.
    std::thread::spawn(|| {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).ok();
        std::process::exit(1);
    });

    let Arguments { name, folder, base, .. } = arguments;
    fs::create_dir_all(folder)?;
    let mut machines = Machines::new(folder, base, name, arguments.zones)?;
    let mut steps = Steps::default();
    let result = take_steps(arguments, &mut machines, &mut steps);

    steps.print();
    if let Err(error) = &result {
        println!("hosts: FAILED: {error:#}");
    }
    if arguments.keep {
        loop {
            machines.zones.iter().for_each(Zones::read_round_trip);
            std::thread::sleep(Duration::from_secs(1));
        }
    }
    Ok(result.is_ok())
}

fn take_steps(
    arguments: &Arguments,
    machines: &mut Machines,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    let Arguments { folder, base, program, package, functions, next, keep, .. } = arguments;
    let key = base.with_file_name("key");
    let playbooks = Playbooks::new(folder, &key, program, package)?;
    let prying = &functions.join(PRYING);
    let hosts = if arguments.image.is_some() { &[EMULATED][..] } else { &KEPT };
    let operator = Operator::new(program, folder, hosts);
    if *keep {
        let script = operator.write_script(&playbooks.environment())?;
        println!("to run commands and playbooks there: {}", script.display());
    }

    if let Some(image) = &arguments.image {
        take_rdma_steps(image, prying, machines, &playbooks, &operator, steps)?;
        return benchmarks::compare_transports(arguments, &playbooks, &operator, steps);
    }

    steps.take("three hosts boot", || machines.boot(&HOSTS))?;
    if arguments.disasters {
        return disasters::run_all(arguments, machines, &playbooks, &operator, steps);
    }
    if arguments.planned {
        return planned::run_all(arguments, machines, &playbooks, &operator, steps);
    }
    if arguments.bench {
        return benchmarks::run_all(arguments, machines, &playbooks, &operator, steps);
    }
    let is_cloud = arguments.zones.is_some();
    if is_cloud {
        playbooks.use_cloud()?;
        steps.take("a fourth host boots", || machines.boot(&[WORKER]))?;
    }
    steps.take("mistakes are refused", || check_mistakes(machines, &playbooks))?;
    steps.take("site.yml --check", || playbooks.must_play("site.yml", &["--check"]))?;
    if next.is_some() {
        steps.take("a refused host stays refused", || check_refused_host(machines, &playbooks))?;
    }
    steps.take("site.yml", || playbooks.must_play("site.yml", &[]))?;
    if next.is_some() {
        inventories::run_all(machines, &playbooks, &operator, steps)?;
    }
    steps.take("commands work with the file of settings", || operator.check_settings_file())?;
    steps.take("site.yml stops without the authority", || {
        let elsewhere = operator.lose_credentials()?;
        playbooks.must_refuse("site.yml", "run replace-authority.yml")?;
        Ok(fs::rename(elsewhere, operator.credentials(""))?)
    })?;
    steps.take("site.yml again changes nothing", || check_unchanged(&playbooks))?;
    steps.take("no other port is open, and units are confined", || check_exposure(machines))?;
    steps.take("the demo runs from outside", || operator.short_demo())?;
    steps.take("nodes talk over TCP", || operator.wait_for_lanes("tcp", "rdma"))?;
    steps.take("bench.yml fetches a report", || {
        let rounds = ["functions", "--clients=1", "--rounds=1", "--seconds=1"];
        let options = [&rounds[..], &["--tail-seconds=1", "--overload-seconds=0"]].concat();
        check_benchmark(&playbooks, folder, &options).map(drop)
    })?;
    steps.take("a missing token or certificate is refused", || operator.check_refusals())?;
    steps.take("functions cannot read the files of nodes", || operator.check_sandbox(prying))?;
    steps.take("Prometheus reaches all nodes", || {
        operator.check_prometheus(NODES + usize::from(is_cloud))
    })?;

    let Some(next) = next else { return Ok(()) };
    if is_cloud {
        steps.take("remove-host.yml removes the fourth host", || {
            playbooks.must_play("remove-host.yml", &["-e", "removed_host=host11"])?;
            machines.lose(WORKER);
            let line = "    host11: {address: 10.0.0.11, host_id: 11}\n";
            playbooks.edit(playbook::HOSTS, &[(line, ""), (", host11: {}", "")])
        })?;
    }
    day_two::run_all(arguments, machines, &playbooks, &operator, steps)?;
    steps.take("bench.yml runs all benchmarks", || check_all_benchmarks(&playbooks, folder))?;
    later::run_all(arguments, next, machines, &playbooks, &operator, steps)
}

/// Takes the steps for a cluster on one host that has a device for RDMA.
fn take_rdma_steps(
    image: &Image,
    prying: &Path,
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    steps.take("an emulated host boots", || machines.emulate(EMULATED, image))?;

    playbooks.edit(
        playbook::HOSTS,
        &[
            (", host2: {}, host3: {}", ""),
            ("    host2: {address: 10.0.0.2, host_id: 2}\n", ""),
            ("    host3: {address: 10.0.0.3, host_id: 3}\n", ""),
        ],
    )?;
    // Nodes use a software device such as Soft-RoCE only with the setting `transport: rdma`.
    let settings = "halfmoon_rdma: true\nhalfmoon_settings: {transport: rdma, ";
    playbooks.edit(playbook::VARIABLES, &[("halfmoon_settings: {", settings)])?;

    steps.take("site.yml", || playbooks.must_play("site.yml", &[]))?;
    steps.take("the demo runs from outside", || operator.slow_demo())?;
    steps.take("nodes talk over RDMA", || operator.wait_for_lanes("rdma", "tcp"))?;
    steps.take("functions cannot read the files of nodes", || operator.check_sandbox(prying))
}

/// Checks that another run of `site.yml` changes nothing.
pub(super) fn check_unchanged(playbooks: &Playbooks) -> anyhow::Result<()> {
    let result = playbooks.must_play("site.yml", &[])?;
    anyhow::ensure!(result.changes == 0, "{} tasks changed something", result.changes);
    Ok(())
}

/// Checks that `site.yml` refuses mistakes that would do harm later: wrong variables, and a port that another
/// program uses.
fn check_mistakes(machines: &Machines, playbooks: &Playbooks) -> anyhow::Result<()> {
    inventories::check_variables(playbooks)?;

    machines.run_on(HOSTS[0], "systemd-run --unit=other python3 -m http.server 7101")?;
    playbooks.must_refuse("site.yml", "Port 7101 is in use by python3")?;
    machines.run_on(HOSTS[0], "systemctl stop other").map(drop)
}

/// Checks that `site.yml` waits for a busy package manager, and that it refuses a host with its data in
/// memory twice.
fn check_refused_host(machines: &Machines, playbooks: &Playbooks) -> anyhow::Result<()> {
    fs::write(machines.shared().join("busy.py"), BUSY_PACKAGE_MANAGER)?;
    machines.run_on(HOSTS[0], "systemd-run python3 /srv/busy.py")?;
    machines.run_on(HOSTS[0], "mount --mkdir -t tmpfs none /var/lib/halfmoon")?;
    for _ in 0..2 {
        let result = playbooks.play("site.yml", &[])?;
        anyhow::ensure!(
            !result.is_ok && result.output.contains("is in memory"),
            "{}",
            result.output
        );
    }
    machines.run_on(HOSTS[0], "umount /var/lib/halfmoon").map(drop)
}

/// Holds the lock of dpkg until Ansible has tried twice to install the package.
const BUSY_PACKAGE_MANAGER: &str = r#"import fcntl, subprocess
lock = open("/var/lib/dpkg/lock-frontend", "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
journal = subprocess.Popen(["journalctl", "--follow"], stdout=subprocess.PIPE, text=True)
tries = (line for line in journal.stdout if "deb=/var/cache" in line)
next(tries), next(tries)
"#;

fn check_all_benchmarks(playbooks: &Playbooks, folder: &Path) -> anyhow::Result<()> {
    let page = check_benchmark(playbooks, folder, &["all", "--quick"])?;
    anyhow::ensure!(
        page.contains("tcp, adaptive"),
        "the transport between hosts is missing: {page}"
    );
    Ok(())
}

/// Runs a benchmark on a host, and returns its report. That has to describe the cluster.
fn check_benchmark(
    playbooks: &Playbooks,
    folder: &Path,
    arguments: &[&str],
) -> anyhow::Result<String> {
    let report = folder.join("report");
    let variables = json!({ "bench_arguments": arguments, "bench_report": report });
    playbooks.must_play("bench.yml", &["-e", &variables.to_string()])?;

    let hosts = fs::read_to_string(report.join("hosts.txt"))?;
    anyhow::ensure!(
        hosts.contains("host2 and host3: ") && hosts.contains("rdma device"),
        "{hosts}"
    );
    hosts.lines().take_while(|line| !line.is_empty()).for_each(|line| println!("  {line}"));

    let page = fs::read_to_string(report.join("report.html"))?;
    let (_, provenance) = page.rsplit_once("<small>").context("the report has no last line")?;
    anyhow::ensure!(provenance.contains("transport TCP, on all"), "{provenance}");
    anyhow::ensure!(page.contains("round trip") && page.contains("processors"), "{page}");
    Ok(page)
}

/// The TCP ports on which a host listens, except those on loopback addresses.
pub(super) fn open_ports(machines: &Machines, number: u8) -> anyhow::Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::new();
    for line in machines.run_on(number, "ss -Hltn")?.lines() {
        // The fourth field is the address and the port.
        let own = line.split_whitespace().nth(3).and_then(|field| field.rsplit_once(':'));
        if let Some((address, port)) = own
            && !address.starts_with("127.")
        {
            ports.extend(port.parse::<u16>());
        }
    }
    Ok(ports)
}

/// Compares open ports with the documented ones, and has systemd judge the units.
fn check_exposure(machines: &Machines) -> anyhow::Result<()> {
    for number in HOSTS {
        let open = open_ports(machines, number)?;
        anyhow::ensure!(open == BTreeSet::from(PORTS), "open ports: {open:?}");
    }

    for role in ["storage", "sequencer", "engine"] {
        let command = format!("systemd-analyze security --no-pager halfmoon@{role}");
        let report = machines.run_on(HOSTS[0], &command)?;
        // The last line is, for example, `→ Overall exposure level for halfmoon@engine.service: 1.5 OK`.
        let last = report.lines().last().unwrap_or_default();
        let exposure = last.split(": ").nth(1).and_then(|rest| rest.split(' ').next());
        let exposure: f64 = exposure.context(report.clone())?.parse().context(report.clone())?;
        println!("  halfmoon@{role}: exposure {exposure}");
        anyhow::ensure!(exposure < EXPOSURE_MAX, "{report}");
    }
    Ok(())
}
