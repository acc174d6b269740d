//! Benchmarks, with hardly any load.

use std::process::Command;

use crate::support::{HALFMOON, Scratch, text};

/// Runs a benchmark in a directory, and returns its standard output.
fn bench(scratch: &Scratch, arguments: &[&str]) -> String {
    let output = Command::new(HALFMOON)
        .arg("bench")
        .args(arguments)
        .current_dir(scratch.path("."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn a_benchmark_leaves_a_report_that_can_be_compared() {
    let scratch = Scratch::new();
    let options = ["--clients", "1", "--rounds", "1", "--seconds", "1"];
    let output = bench(&scratch, &[&["functions", "--output", "report"][..], &options].concat());
    assert!(output.contains("10 recorded steps"), "{output}");

    let read = |name: &str| std::fs::read_to_string(scratch.path("report").join(name)).unwrap();
    assert!(read("report.html").contains("<polyline"));
    assert!(read("functions.csv").starts_with("a call does,clients,calls/s,range,"));
    assert!(read("latencies.hlog").contains("Tag=nothing__1_at_once,"));

    let output = bench(&scratch, &["compare", "report", "report/report.json"]);
    assert!(output.starts_with("0 of "), "{output}");
    let files = std::fs::read_dir(scratch.path(".")).unwrap().count();
    assert_eq!(files, 1, "only the report is left");
}

#[test]
fn appends_are_not_lost_when_a_sequencer_dies_and_the_log_is_long() {
    let scratch = Scratch::new();
    // With this many records, the log would be trimmed if the benchmark left garbage collection on.
    let output = bench(&scratch, &["failover", "--runs", "1", "--rate", "3000"]);
    assert!(output.contains("lost 0, doubled 0"), "{output}");
}
