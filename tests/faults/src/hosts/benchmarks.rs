//! The steps of `hosts --bench`: `bench.yml` compares variants of the settings, and leaves the cluster as it
//! was.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::machines::{Machines, name};
use super::operator::Operator;
use super::playbook::Playbooks;
use super::run::{Arguments, COUNTING, HOSTS, PORTS, Steps};
use crate::run::must_run;

/// The further port that `docs/operating/install.md` names for `bench.yml`.
const BENCH_PORT: u16 = 7102;
/// Prints what variants change on a host.
const SETTINGS: &str =
    "grep -r ^ /etc/halfmoon /etc/systemd/system --include=*.toml --include=pinning.conf";

pub(super) fn run_all(
    arguments: &Arguments,
    machines: &Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    steps.take("the hosts get a firewall", || HOSTS.into_iter().try_for_each(close_other_ports))?;
    steps.take("site.yml", || playbooks.must_play("site.yml", &[]))?;
    operator.deploy(&arguments.functions.join(COUNTING))?;

    let report = empty_folder("variants")?;
    let before = settings(machines)?;
    steps.take("bench.yml compares two variants, and takes a third one back", || {
        let variants = json!({
            "adaptive": {},
            "sleeping": { "polling": "sleeping" },
            "wrong": { "processor": 1023 },
        });
        let load = ["--rate=50,100,300", "--rounds=5"];
        let result = playbooks.play("bench.yml", &[&variables(&report, &variants, &load)])?;
        let why = "of host1 has not taken the variant wrong";
        ensure!(!result.is_ok && result.output.contains(why), "{}", result.output);
        ensure!(!result.output.contains("its settings back;"), "{}", result.output);
        ensure!(settings(machines)? == before, "the settings are not back");

        must_have(
            &report.join("hosts.txt"),
            &["host1 and host3: TCP works", "host2 and host3: TCP works"],
        )?;
        let parts =
            ["adaptive, p50", "sleeping, p50", "sleeping, not pinned", "TCP with TLS", "HTTPS"];
        must_have(&report.join("report.html"), &parts)
    })?;

    let play = |arguments: &[&str]| {
        let variables =
            json!({ "bench_arguments": arguments, "bench_report": report, "bench_pairs": false });
        playbooks.play("bench.yml", &[&format!("--extra-vars={variables}")])
    };
    steps.take("a run in which calls fail keeps its report", || {
        // The second input is too long for a key.
        fs::write(machines.shared().join("inputs"), format!("short\n{}", "x".repeat(9999)))?;
        let result = play(&["call", "count", "--inputs=/srv/inputs", "--rate=2", "--rounds=1"])?;
        ensure!(
            !result.is_ok && result.output.contains("The benchmark has failed"),
            "{}",
            result.output
        );
        must_have(&report.join("report.html"), &["the first failure"])
    })?;
    steps.take("the next run leaves no file of it, except among the runs", || {
        let result = play(&["transport", "--rounds=1", "--pings=10", "--size=64"])?;
        ensure!(result.is_ok, "{}", result.output);
        ensure!(
            !report.join("call.csv").exists() && fs::read_dir(report.join("runs"))?.count() == 3
        );
        must_have(&report.join("output.txt"), &["tcp, adaptive", "storage of host2: "])
    })
}

/// The last step on a host with Soft-RoCE.
pub(super) fn compare_transports(
    arguments: &Arguments,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    steps.take("bench.yml compares TCP with RDMA", || {
        operator.deploy(&arguments.functions.join(COUNTING))?;
        let report = empty_folder("transports")?;
        let variants =
            json!({ "1-tcp": { "transport": "tcp" }, "2-rdma": { "transport": "rdma" } });
        let variables = variables(&report, &variants, &["--rate=2,5", "--rounds=3"]);
        playbooks.must_play("bench.yml", &[&variables, "--extra-vars=bench_pairs=false"])?;
        must_have(&report.join("report.html"), &["1-tcp</h2>", "TCP, on all", "RDMA, on all"])
    })
}

/// The option of Ansible with which the function `count` is measured under these variants.
fn variables(report: &Path, variants: &Value, load: &[&str]) -> String {
    let arguments = [&["call", "count", "bench-{random:1000}", "--keyed"], load].concat();
    let all =
        json!({ "bench_arguments": arguments, "bench_report": report, "bench_variants": variants });
    format!("--extra-vars={all}")
}

fn close_other_ports(host: u8) -> anyhow::Result<()> {
    let open = PORTS.map(|port| port.to_string()).join(", ");
    let rules = format!(
        "add table ip wall; add chain ip wall input {{ type filter hook input priority 0; }}; \
         add rule ip wall input iifname != lo tcp flags == syn tcp dport != {{ {open}, {BENCH_PORT} }} drop"
    );
    must_run(Command::new("ip").args(["netns", "exec", &name(host), "nft", &rules]))
}

/// The settings of all nodes, which have to run.
fn settings(machines: &Machines) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    for host in HOSTS {
        let states = "systemctl is-active halfmoon@storage halfmoon@sequencer halfmoon@engine";
        let said = machines.run_on(host, SETTINGS)? + &machines.run_on(host, states)?;
        lines.extend(said.lines().map(|line| format!("{host} {line}")));
    }
    lines.sort();
    Ok(lines)
}

/// A folder that outlasts the run, so that a person can look at the report.
fn empty_folder(name: &str) -> anyhow::Result<PathBuf> {
    let folder = xtask::hosts::folder().join("reports").join(name);
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    Ok(folder)
}

fn must_have(file: &Path, parts: &[&str]) -> anyhow::Result<()> {
    let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
    let missing = Vec::from_iter(parts.iter().filter(|part| !text.contains(**part)));
    ensure!(missing.is_empty(), "{} lacks {missing:?}", file.display());
    Ok(())
}
