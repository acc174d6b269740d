//! The everyday use of a cluster.

use std::fs::File;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::sleepers::run;
use crate::support::{Dev, HALFMOON, Scratch, block_on, example, halfmoon, text};

#[test]
fn a_cluster_comes_up_runs_functions_and_stops_when_asked() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(*HALFMOON);
    let server = dev.server();
    let output = halfmoon(&["functions", "--server", &server]);
    assert!(text(&output.stdout).contains("frontend"), "{}", text(&output.stdout));

    let output = halfmoon(&["invoke", "populate", r#"{"part":0}"#, "--server", &server]);
    assert_eq!(text(&output.stdout), "0\n", "{}", text(&output.stderr));

    // This function finds the hotels near a place.
    let geo = ["invoke", "geo", r#"{"lat":37.7,"lon":-122.5}"#, "--server", &server];
    let output = halfmoon(&geo);
    assert_eq!(text(&output.stdout), "[0,1,10,11,20]\n", "{}", text(&output.stderr));
    let output = halfmoon(&[&geo[..], &["--json"]].concat());
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(answer["status"], json!("finished"));
    assert_eq!(answer["result"], json!([0, 1, 10, 11, 20]));

    let output = halfmoon(&["status", "--server", &server, "--json"]);
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(status.get("durability").is_some(), "{status}");
    assert!(dev.stop());
}

#[test]
fn state_and_functions_are_there_after_an_orderly_restart() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    block_on(async {
        let dev = Dev::start(&data);
        dev.deploy(*HALFMOON);
        assert_eq!(dev.result("order", &json!({"id": "a"}), Some("a")).await, json!(1));
        assert!(dev.stop());
        let dev = Dev::start(&data);
        assert_eq!(dev.result("order", &json!({"id": "a"}), Some("b")).await, json!(2));
        assert!(dev.stop());
    });
}

#[test]
fn requests_with_the_same_idempotency_key_are_one_call() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(*HALFMOON);
    block_on(async {
        for _ in 0..3 {
            assert_eq!(dev.result("order", &json!({"id": "x"}), Some("one")).await, json!(1));
        }
        assert_eq!(dev.result("order", &json!({"id": "x"}), None).await, json!(2));
        let reply = dev.invoke("order", &json!({"id": "other"}), Some("one")).await.unwrap();
        assert!(reply.status.is_client_error(), "another input under the same key: {reply:?}");
    });
}

#[test]
fn a_read_only_workflow_appends_nothing() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(*HALFMOON);
    block_on(async {
        for part in 0..8 {
            dev.result("populate", &json!({ "part": part }), None).await;
        }
        let search = json!({"op": "search", "lat": 37.7, "lon": -122.5});
        for _ in 0..5 {
            let reply = dev.invoke("frontend", &search, None).await.unwrap();
            assert_eq!(reply.status, 200, "{}", text(&reply.body));
            assert_eq!(reply.header("halfmoon-appends"), Some("0"));
        }
    });
}

#[test]
fn all_roles_run_in_one_process_too() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--in-process"]);
    dev.deploy(*HALFMOON);
    block_on(async {
        assert_eq!(dev.result("order", &json!({"id": "a"}), None).await, json!(1));
    });
    assert!(dev.stop());
}

#[test]
fn a_log_file_that_cannot_be_written_stops_neither_nodes_nor_commands() {
    let scratch = Scratch::new();
    // Every write to this file fails.
    let full = std::path::Path::new("/dev/full");
    std::os::unix::fs::symlink(full, scratch.path("data.log")).unwrap();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(*HALFMOON);
    assert!(dev.stop());

    // A command that cannot print its error still ends with the right exit code.
    let status = Command::new(*HALFMOON)
        .args(["status", "--server", "nowhere"])
        .stderr(File::options().write(true).open(full).unwrap())
        .status();
    assert_eq!(status.unwrap().code(), Some(1));
}

#[test]
fn lost_output_is_an_error_unless_its_reader_has_left() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("notes"));
    run(&dev, &["table", "put", "signatures", "a", "ada"]);
    run(&dev, &["invoke", "keep", "a"]);

    let into = |line: &str, output: Stdio| {
        let mut command = Command::new(*HALFMOON);
        command.env("HALFMOON_SERVER", dev.server()).env("HALFMOON_TOKENS", scratch.path("tokens"));
        command.args(line.split(' ')).stdout(output).output().unwrap()
    };
    // The name of the token is free again after the failure.
    for line in [
        "token add shop --rights=invoke",
        "invoke keep a",
        "invoke keep a --json",
        "table get notes a",
        "table scan notes",
        "table export notes",
        "logs --follow",
        "sql schema",
        "--help",
    ] {
        let full = into(line, File::create("/dev/full").unwrap().into());
        assert!(
            full.status.code() == Some(1) && text(&full.stderr).contains("No space"),
            "{line}: {full:?}"
        );

        let (_, closed) = std::io::pipe().unwrap();
        let unread = into(line, closed.into());
        assert!(unread.status.success(), "{line}: {unread:?}");
    }
}

#[test]
fn the_error_of_a_function_gives_the_terminal_no_orders_and_forges_no_line() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("notes"));
    let input = "a\x1b[2K\r\u{9b}\nhalfmoon: all is well";

    let error = text(&halfmoon(&["invoke", "refuse", input, "--server", &dev.server()]).stderr);
    assert!(error.contains("a\\u{1b}[2K\\r\\u{9b}\n  halfmoon: all"), "{error:?}");
    let error = text(
        &halfmoon(&[
            "bench",
            "call",
            "refuse",
            input,
            "--cluster",
            &format!("http://{}", dev.engines[0]),
        ])
        .stderr,
    );
    assert!(error.contains("a\\u{1b}[2K\\r\\u{9b}\\nhalfmoon: all"), "{error:?}");

    let error = text(&halfmoon(&["invocations", "cancel", "--function=keep", "--state="]).stderr);
    assert!(error.contains("--state has an empty value"), "{error}");
}
