//! Functions that misbehave do not disturb other calls. Their own callers get an error.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

use crate::support::{Dev, HALFMOON, Scratch, block_on, example, halfmoon, text};

/// Makes a call that has to fail. Returns the error.
fn expect_error(dev: &Dev, call: &[&str]) -> String {
    let server = dev.server();
    let output = halfmoon(&[&["invoke", "--server", &server], call].concat());
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stdout));
    text(&output.stderr)
}

/// A cluster with the functions of `functions/unruly.rs`.
struct Unruly {
    dev: Dev,
    /// How often `count` was called by [`Self::check_others`].
    counted: u64,
}

impl Unruly {
    fn start(scratch: &Scratch) -> Self {
        let dev = Dev::start(&scratch.path("data"));
        dev.deploy(&example("unruly"));
        Self { dev, counted: 0 }
    }

    /// Checks that the same engine serves other calls, and has lost none of them.
    fn check_others(&mut self) {
        self.counted += 1;
        let output = halfmoon(&["invoke", "count", "others", "--server", &self.dev.server()]);
        assert_eq!(text(&output.stdout), format!("{}\n", self.counted), "{}", text(&output.stderr));
    }
}

#[test]
fn a_worker_that_crashes_in_the_middle_is_replaced_and_its_effect_happens_once() {
    let scratch = Scratch::new();
    let mut unruly = Unruly::start(&scratch);
    let marker = scratch.path("marker");
    let marker = marker.to_str().unwrap();
    // The first call crashes once, and is attempted again.
    for count in [1, 2] {
        let output = halfmoon(&["invoke", "crash_once", marker, "--server", &unruly.dev.server()]);
        assert_eq!(text(&output.stdout), format!("{count}\n"), "{}", text(&output.stderr));
    }
    assert!(std::fs::exists(marker).unwrap(), "the function did crash");
    unruly.check_others();
}

#[test]
fn a_worker_that_always_crashes_is_given_up_and_its_caller_is_told() {
    let scratch = Scratch::new();
    let mut unruly = Unruly::start(&scratch);
    let message = expect_error(&unruly.dev, &["crash"]);
    assert!(message.contains("SIGABRT") && message.contains("no effect"), "{message}");
    assert!(message.contains("in unruly::crash"), "{message}");
    let message = expect_error(&unruly.dev, &["recurse"]);
    assert!(message.contains("in unruly::recurse"), "{message}");
    unruly.check_others();
}

#[test]
fn a_worker_that_never_answers_is_killed_at_its_timeout_and_its_caller_is_told() {
    let scratch = Scratch::new();
    let mut unruly = Unruly::start(&scratch);
    block_on(async {
        let hang = unruly.dev.invoke("hang", &Value::Null, None).await.unwrap();
        assert_eq!(hang.status, 503, "{}", text(&hang.body));
        assert!(text(&hang.body).contains("1000 ms"), "{}", text(&hang.body));
    });
    unruly.check_others();
}

#[test]
fn a_caller_that_waits_less_than_its_function_takes_is_told_that_it_still_runs() {
    let scratch = Scratch::new();
    let mut unruly = Unruly::start(&scratch);
    let server = unruly.dev.server();
    let output = halfmoon(&["invoke", "hang", "--timeout", "0", "--server", &server]);
    assert_eq!(output.status.code(), Some(75), "{}", text(&output.stderr));
    assert!(text(&output.stdout).starts_with("running as "), "{}", text(&output.stdout));
    unruly.check_others();
}

#[test]
fn a_worker_that_scribbles_over_its_rings_is_killed_and_its_caller_is_told() {
    let scratch = Scratch::new();
    let mut unruly = Unruly::start(&scratch);
    let message = expect_error(&unruly.dev, &["scribble"]);
    // Either the engine notices the damage first, or another thread of the worker does and ends the process.
    let is_noticed = message.contains("ring") || message.contains("the worker died");
    assert!(is_noticed && message.contains("no effect"), "{message}");
    unruly.check_others();
}

#[test]
fn values_results_and_keys_that_are_too_large_are_refused_with_the_limit() {
    let scratch = Scratch::new();
    let mut unruly = Unruly::start(&scratch);
    let message = expect_error(&unruly.dev, &["grow", &((16 << 20) + 1).to_string()]);
    assert!(message.contains("16777216"), "{message}");
    unruly.check_others();

    let message = expect_error(&unruly.dev, &["shout", &(64 << 20).to_string()]);
    assert!(message.contains("result"), "{message}");
    unruly.check_others();

    let long = "k".repeat(2000);
    let message = expect_error(&unruly.dev, &["count", &long]);
    assert!(message.contains("2000") && message.contains("1024"), "{message}");
    unruly.check_others();
}

#[test]
fn an_input_that_is_too_large_is_refused_with_advice() {
    let scratch = Scratch::new();
    let mut unruly = Unruly::start(&scratch);
    let input = scratch.path("input");
    let output = measure(&unruly.dev, &input, INPUT_MAX_BYTES + 1);
    assert_eq!(output.status.code(), Some(1));
    let message = text(&output.stderr);
    assert!(message.contains("8388608") && message.contains("pass its key"), "{message}");
    unruly.check_others();

    // The engine itself has the same limit.
    let mut stream = std::net::TcpStream::connect(unruly.dev.engines[0]).unwrap();
    let head = "POST /v1/functions/count/invoke HTTP/1.1\r\nhost: x\r\nconnection: close\r\n";
    write!(stream, "{head}content-length: {}\r\n\r\n", INPUT_MAX_BYTES + 1).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 413") && answer.contains("8388608"), "{answer}");

    let output = measure(&unruly.dev, &input, INPUT_MAX_BYTES);
    assert_eq!(text(&output.stdout), format!("{INPUT_MAX_BYTES}\n"), "{}", text(&output.stderr));
    unruly.check_others();
}

/// The longest input of a call.
const INPUT_MAX_BYTES: usize = 8 << 20;

/// Calls a function that returns the length of its input, with an input of this length.
fn measure(dev: &Dev, input: &Path, bytes: usize) -> Output {
    std::fs::write(input, vec![b'a'; bytes]).unwrap();
    Command::new(*HALFMOON)
        .args(["invoke", "measure", "-", "--server", &dev.server()])
        .stdin(File::open(input).unwrap())
        .output()
        .unwrap()
}
