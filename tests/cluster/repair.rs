//! Failing calls are found, repaired and cancelled through any engine.

use serde_json::Value;

use crate::support::{Dev, Scratch, example, halfmoon, text};

/// Runs a command with `--json`. Returns its output.
fn json(arguments: &[&str]) -> Value {
    let output = halfmoon(&[arguments, &["--json"]].concat());
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output.stderr)))
}

/// The addresses of a cluster's engines.
fn engines(data: &str) -> Vec<String> {
    let listed = json(&["node", "list", "--data-dir", data]);
    let gateways =
        listed["nodes"].as_array().unwrap().iter().filter_map(|node| node["gateway"].as_str());
    gateways.map(str::to_owned).collect()
}

#[test]
fn a_parked_call_is_listed_resumed_and_cancelled_at_every_engine() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &["--engines", "2"]);
    dev.deploy(&example("unruly"));
    let engines = engines(data.to_str().unwrap());
    assert_eq!(engines.len(), 2);

    for (server, outcome) in [(&engines[0], "finished"), (&engines[1], "cancelled")] {
        let marker = scratch.path(outcome);
        std::fs::write(&marker, "").unwrap();
        let marker_name = marker.to_str().unwrap();
        let output = halfmoon(&["invoke", "stumble", marker_name, "--server", &dev.server()]);
        assert!(text(&output.stderr).contains("SIGABRT"), "{}", text(&output.stderr));

        let listed = json(&["invocations", "--state", "parked", "--server", server]);
        assert_eq!(listed["invocations"].as_array().unwrap().len(), 1, "{listed}");
        let id = listed["invocations"][0]["id"].as_str().unwrap();
        if outcome == "cancelled" {
            let output = halfmoon(&["invocations", "cancel", id, "--server", server]);
            assert_eq!(
                text(&output.stdout),
                format!("{id} cancelled\n"),
                "{}",
                text(&output.stderr)
            );
            continue;
        }

        std::fs::remove_file(&marker).unwrap();
        let output = halfmoon(&["invocations", "resume", id, "--server", server]);
        assert!(output.status.success(), "{}", text(&output.stderr));

        // The next attempt of the call may be under way.
        let answer = loop {
            let answer = json(&["invocations", "show", id, "--server", server]);
            if answer["status"] != "running" {
                break answer;
            }
        };

        assert_eq!(
            (&answer["status"], &answer["result"]),
            (&"finished".into(), &1.into()),
            "{answer}"
        );
    }
}
