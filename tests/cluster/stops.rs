//! Engines that are stopped, or whose number another process takes.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use rustix::process::{Signal, kill_process};

use crate::support::{Dev, HALFMOON, Scratch, TIMEOUT, block_on, example, text};
use crate::waiting::until_exists;

/// Sends a request without a body to the first engine, on a connection of its own. Returns the whole answer.
fn ask(dev: &Dev, request: &str) -> String {
    let mut stream = TcpStream::connect(dev.engines[0]).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(
        stream,
        "{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// Asks the first engine for its health until it is not healthy. Returns that answer.
fn until_unhealthy(dev: &Dev) -> String {
    loop {
        let health = ask(dev, "GET /healthz");
        if !health.starts_with("HTTP/1.1 200") {
            return health;
        }
    }
}

#[test]
fn a_stopping_engine_finishes_running_calls_and_refuses_new_ones() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--drain-s", "600", "--stop-notice-s", "0"]);
    dev.deploy(&example("unruly"));
    let marker = scratch.path("marker");
    let call = Command::new(*HALFMOON)
        .args(["invoke", "wait", marker.to_str().unwrap(), "--server", &dev.server()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    block_on(until_exists(&marker));
    kill_process(dev.pid(), Signal::TERM).unwrap();
    let health = until_unhealthy(&dev);

    assert!(health.starts_with("HTTP/1.1 503"), "{health}");
    let refused = loop {
        let answer = ask(&dev, "POST /v1/functions/count/invoke");
        if !answer.starts_with("HTTP/1.1 200") {
            break answer;
        }
    };
    assert!(refused.starts_with("HTTP/1.1 503") && refused.contains("stopping"), "{refused}");

    std::fs::remove_file(marker).unwrap();
    let output = call.wait_with_output().unwrap();
    assert_eq!(text(&output.stdout), "waited\n");
    assert!(dev.wait_for_success());
}

#[test]
fn an_engine_that_has_given_notice_is_not_ready_but_takes_calls() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--in-process", "--stop-notice-s", "600"]);
    dev.deploy(&example("unruly"));

    kill_process(dev.pid(), Signal::TERM).unwrap();
    assert!(until_unhealthy(&dev).starts_with("HTTP/1.1 503"));
    let answer = ask(&dev, "POST /v1/functions/count/invoke");
    kill_process(dev.pid(), Signal::KILL).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[test]
fn running_calls_still_have_the_log_while_a_cluster_in_one_process_stops() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--in-process", "--drain-s", "600"]);
    dev.deploy(&example("unruly"));
    let marker = scratch.path("marker");
    let call = Command::new(*HALFMOON)
        .args(["invoke", "linger", marker.to_str().unwrap(), "--server", &dev.server()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let gates = [scratch.path("marker.1"), scratch.path("marker.2")];
    block_on(until_exists(&gates[0]));
    kill_process(dev.pid(), Signal::TERM).unwrap();
    until_unhealthy(&dev);

    // After each gate, the function counts. That needs the sequencer and the storage nodes.
    for gate in gates {
        block_on(until_exists(&gate));
        std::fs::remove_file(gate).unwrap();
    }

    let output = call.wait_with_output().unwrap();
    assert_eq!(text(&output.stdout).trim(), "1 2 3");
    assert!(dev.wait_for_success());
}

#[test]
fn an_engine_whose_number_another_process_takes_ends_and_says_why() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);

    let meta = data.join("meta");
    let other = Command::new(*HALFMOON)
        .args(["run", "--role", "engine", "--node", "21", "--meta", meta.to_str().unwrap()])
        .args(["--data-dir", scratch.path("other").to_str().unwrap()])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let why = "another engine was started as number 21";
    dev.until_logged(why);

    // `dev` has restarted its own engine, and so has taken the number back.
    let output = other.wait_with_output().unwrap();
    assert!(!output.status.success());
    assert!(text(&output.stderr).contains(why), "{}", text(&output.stderr));
    assert!(dev.stop());
}
