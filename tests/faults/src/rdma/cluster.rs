//! Three checks of a whole cluster over RDMA. They run in an emulated machine with a Soft-RoCE device:
//!
//! - The demo runs, with its kills and its audit.
//! - The demo runs while the device is removed. The cluster has to continue over TCP.
//! - Functions write and read large values, which must not be copied on the way. Then the report of a
//!   benchmark has to name RDMA, and TCP once the device is removed.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use super::machine::{Clock, Machine, Outcome};
use super::{MAKE_DEVICE, output_of};
use crate::build;
use crate::run::{Tally, target};

/// How long the machine may take for one check. If nothing else uses the processors, the demo takes two
/// or three minutes.
const TIME_MAX: Duration = Duration::from_mins(10);

/// The beginning of each script that runs `halfmoon`.
pub(super) const PRELUDE: &str = include_str!("prelude.sh");

/// The demo with one protocol, few kills, and as many requests as emulated processors can handle.
const DEMO_COMMAND: &str =
    "demo --transport rdma --quick --protocols halfmoon-read --segment-mib 4 --rate 20";

/// The label of a line in the output of [`REMOVAL`]. The line says how many bytes the nodes had written
/// before the device was removed.
const BEFORE_REMOVAL: &str = "before the removal";

/// A script for a machine with a device, and the judge of the lines that it prints.
pub(super) struct Check {
    name: &'static str,
    script: &'static str,
    judge: fn(&[String]) -> Result<(), String>,
}

/// Runs the demo.
pub(super) const DEMO: Check =
    Check { name: "whole", script: include_str!("whole.sh"), judge: judge_demo };

/// Runs the demo, and removes the device.
pub(super) const REMOVAL: Check =
    Check { name: "removed", script: include_str!("removed.sh"), judge: judge_removed };

/// Runs a function that writes values of 1 MiB, and another one that reads them.
pub(super) const LARGE_VALUES: Check =
    Check { name: "values", script: include_str!("values.sh"), judge: judge_values };

pub(super) fn run(machine: &Machine, checks: &[Check]) -> anyhow::Result<Tally> {
    let program = program()?;
    fs::copy(&program, machine.share().join("halfmoon"))?;
    for example in ["large_values", "events"] {
        fs::copy(stripped(&format!("examples/{example}"))?, machine.share().join(example))?;
    }

    let mut tally = Tally::default();
    for one in checks {
        tally.add(check(machine, one)?);
    }
    Ok(tally)
}

/// Builds `halfmoon` with RDMA.
pub(crate) fn program() -> anyhow::Result<PathBuf> {
    stripped("halfmoon")
}

/// Builds the programs with optimizations, because emulated processors are slow. Returns a copy of
/// `program` without symbols, which are the largest part of the file.
fn stripped(program: &str) -> anyhow::Result<PathBuf> {
    let built = build::released()?.join(program);
    let folder = target().join("rdma");
    fs::create_dir_all(&folder)?;
    let stripped = folder.join(built.file_name().context("a program has a name")?);
    let mut strip = Command::new("strip");
    output_of(strip.arg("-o").arg(&stripped).arg(&built))?.map_err(anyhow::Error::msg)?;
    Ok(stripped)
}

fn check(machine: &Machine, Check { name, script, judge }: &Check) -> anyhow::Result<Tally> {
    println!("$ rdma: {name}");
    let file = machine.share().join(format!("{name}.sh"));
    let script = script.replace("DEMO", DEMO_COMMAND);
    fs::write(&file, format!("{MAKE_DEVICE}\n{PRELUDE}\n{script}"))?;
    let Outcome { status, lines } = machine.run(&file, &[], Clock::Slow, TIME_MAX)?;
    let verdict = match status {
        Some(0) => judge(&lines),
        Some(status) => Err(format!("the script ended with {status}")),
        None => Err("the machine ended before the script did".to_owned()),
    };
    Ok(Tally::judged(&format!("rdma, {name}"), verdict))
}

/// The bytes that nodes have written over each transport.
struct Traffic {
    rdma: u64,
    tcp: u64,
}

/// Finds the last line with `label`, and parses how many bytes nodes have written.
fn bytes_written(lines: &[String], label: &str) -> Result<Traffic, String> {
    let bytes = lines.iter().rev().find_map(|line| {
        let rest = line.split_once(label)?.1.strip_prefix(": ")?;
        let (rdma, rest) = rest.split_once(" bytes over RDMA, ")?;
        let tcp = rest.strip_suffix(" bytes over TCP")?;
        Some(Traffic { rdma: rdma.parse().ok()?, tcp: tcp.parse().ok()? })
    });
    bytes.ok_or_else(|| format!("no line says how many bytes went over RDMA and TCP {label}"))
}

/// The label of the lines that say how many bytes nodes have written. The last such line has the total.
const TOTAL_LABEL: &str = "between nodes";

/// Checks that the demo's audit has found nothing wrong.
pub(super) fn check_audit(lines: &[String]) -> Result<(), String> {
    let is_clean = lines.iter().any(|line| line == "lost 0, doubled 0");
    is_clean.then_some(()).ok_or_else(|| "the audit is not clean".to_owned())
}

fn judge_demo(lines: &[String]) -> Result<(), String> {
    check_audit(lines)?;
    check_only_rdma(lines)
}

fn check_only_rdma(lines: &[String]) -> Result<(), String> {
    match bytes_written(lines, TOTAL_LABEL)? {
        Traffic { rdma: 0, .. } => Err("nothing went over RDMA".to_owned()),
        Traffic { tcp: 0, .. } => Ok(()),
        Traffic { tcp, .. } => Err(format!("{tcp} bytes went over TCP, and there was a device")),
    }
}

/// Before the removal, everything must go over RDMA. Afterwards, something must go over TCP.
fn judge_removed(lines: &[String]) -> Result<(), String> {
    check_audit(lines)?;
    let before = bytes_written(lines, BEFORE_REMOVAL)?;
    let at_end = bytes_written(lines, TOTAL_LABEL)?;

    if before.rdma == 0 {
        return Err("nothing went over RDMA".to_owned());
    }
    if before.tcp > 0 {
        return Err(format!("{} bytes went over TCP before the device was gone", before.tcp));
    }
    if at_end.tcp == 0 {
        return Err("nothing went over TCP when the device was gone".to_owned());
    }
    Ok(())
}

/// The number after `label`, in the last line that has both.
pub(super) fn number(lines: &[String], label: &str) -> Result<u64, String> {
    let number = |line: &String| line.split_once(label)?.1.strip_prefix(": ")?.trim().parse().ok();
    lines.iter().rev().find_map(number).ok_or_else(|| format!("no line says: {label}"))
}

/// Checks that values go over RDMA and are not copied. The transport may copy the first value, because an
/// engine registers its memory only when that value leaves. So for the transport, only copies of the last
/// value count.
fn judge_values(lines: &[String]) -> Result<(), String> {
    if number(lines, "values in place")? == 0 {
        return Err("no value was written straight into a function's memory".to_owned());
    }
    for label in [
        "bytes copied by the engine on the way in",
        "bytes copied by the engine on the way out",
        "bytes copied by the transport with the last value",
    ] {
        let bytes = number(lines, label)?;
        if bytes != 0 {
            return Err(format!("{label}: {bytes}"));
        }
    }
    for expected in [
        "events in the longest record: 9999",
        "report with-device: transport RDMA, on all",
        "report without-device: transport TCP, on all",
    ] {
        if !lines.iter().any(|line| line == expected) {
            return Err(format!("no line says: {expected}"));
        }
    }
    check_only_rdma(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<String> {
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_run_with_a_device_must_use_rdma_and_no_tcp() {
        let judge = |rdma: u64, tcp: u64| {
            judge_demo(&lines(&format!(
                "[ 1.0 s] between nodes: 1 bytes over RDMA, 1 bytes over TCP\n\
                 between nodes: {rdma} bytes over RDMA, {tcp} bytes over TCP\nlost 0, doubled 0"
            )))
        };
        assert_eq!(judge(9, 0), Ok(()));
        assert!(judge(9, 1).is_err());
        assert!(judge(0, 0).is_err());
        assert!(judge_demo(&lines("lost 0, doubled 0")).is_err());
    }

    #[test]
    fn large_values_must_arrive_in_place_and_without_any_copy() {
        let judge = |[landed, inwards, outwards, last]: [u64; 4]| {
            judge_values(&lines(&format!(
                "values in place: {landed}\n\
                 bytes copied by the engine on the way in: {inwards}\n\
                 bytes copied by the engine on the way out: {outwards}\n\
                 bytes copied by the transport before the last value: 3145728\n\
                 bytes copied by the transport with the last value: {last}\n\
                 between nodes: 9 bytes over RDMA, 0 bytes over TCP\n\
                 events in the longest record: 9999\n\
                 report with-device: transport RDMA, on all\n\
                 report without-device: transport TCP, on all"
            )))
        };
        assert_eq!(judge([1, 0, 0, 0]), Ok(()));
        for bad in [[0, 0, 0, 0], [1, 7, 0, 0], [1, 0, 7, 0], [1, 0, 0, 7]] {
            assert!(judge(bad).is_err(), "{bad:?}");
        }
        assert!(judge_values(&[]).is_err());
    }

    #[test]
    fn tcp_must_be_used_after_the_device_is_removed_and_not_before() {
        let judge = |before: u64, after: u64, audit: &str| {
            judge_removed(&lines(&format!(
                "before the removal: 5 bytes over RDMA, {before} bytes over TCP\n\
                 between nodes: 5 bytes over RDMA, {after} bytes over TCP\n{audit}"
            )))
        };
        assert_eq!(judge(0, 7, "lost 0, doubled 0"), Ok(()));
        assert!(judge(7, 7, "lost 0, doubled 0").is_err());
        assert!(judge(0, 0, "lost 0, doubled 0").is_err());
        assert!(judge(0, 7, "lost 1, doubled 0").is_err());
    }
}
