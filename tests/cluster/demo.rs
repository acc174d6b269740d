//! `halfmoon demo`, with each of its applications.

use crate::support::{Scratch, halfmoon, text};

#[test]
fn the_demo_runs_under_each_protocol_and_loses_nothing() {
    let scratch = Scratch::new();
    let report = scratch.path("report");
    let output =
        halfmoon(&["demo", "--quick", "--json", "--output", &report.display().to_string()]);
    assert!(output.status.success(), "{}", text(&output.stderr));

    let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for protocol in ["halfmoon-read", "halfmoon-write", "boki", "unlogged"] {
        let outcome = &result["protocols"][protocol];
        assert!(outcome["acknowledged"].as_u64() > Some(0), "{protocol}: {outcome}");
    }
    let verdict = &result["verdict"];
    assert!(verdict["lost"] == 0 && verdict["doubled"] == 0, "{verdict}");
    let page = std::fs::read_to_string(report.join("report.html")).unwrap();
    assert!(
        page.contains("With a log: 0 lost, 0 doubled") && page.contains("sequencer<"),
        "{page}"
    );
}

/// Runs the demo of an application under a protocol, while one node of each role is killed. Checks that
/// nothing is lost or doubled.
fn check_application(name: &str, clients: &str, protocol: &str) {
    let scratch = Scratch::new();
    let report = scratch.path("report").display().to_string();
    let mut arguments = vec!["demo", "--quick", "--json", "--output", &report, "--app", name];
    arguments.extend(["--clients", clients, "--protocols", protocol]);
    let output = halfmoon(&arguments);
    assert!(output.status.success(), "{}", text(&output.stderr));

    let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let outcome = &result["protocols"][protocol];
    assert!(outcome["acknowledged"].as_u64() > Some(0), "{outcome}");
    let verdict = &result["verdict"];
    assert!(verdict["lost"] == 0 && verdict["doubled"] == 0, "{verdict}");
}

#[test]
fn reviews_of_movies_are_written_once() {
    check_application("movie", "8", "halfmoon-write");
}

#[test]
fn messages_reach_each_reader_once() {
    check_application("retwis", "8", "halfmoon-read");
}

#[test]
fn many_clients_move_money_and_the_sum_stays_the_same() {
    check_application("bank", "64", "halfmoon-read");
}
