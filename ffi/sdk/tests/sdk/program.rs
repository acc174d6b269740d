//! Tests with the example program as a process: it prints its manifest, is started by a person, and serves an
//! engine.
#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "../../../../tests/cluster/built.rs"]
#[expect(dead_code, reason = "the file is shared with other tests")]
mod built;

use std::path::PathBuf;
use std::process::Command;

use halfmoon::testing::{Ended, FakeEngine, ProcessLaunch};

/// The path of the example program.
fn counter() -> PathBuf {
    let program = built::example("counter");
    assert!(program.exists(), "cargo builds the examples with the tests: {program:?}");
    program
}

#[test]
fn a_program_that_a_person_starts_prints_how_to_deploy_it() {
    let output = Command::new(counter()).output().unwrap();
    assert_eq!(output.status.code(), Some(64));
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.contains("halfmoon deploy"), "{text}");
}

#[test]
fn a_program_prints_its_manifest() {
    let output = Command::new(counter()).env(halfmoon::DESCRIBE_ENV, "1").output().unwrap();
    assert!(output.status.success());
    let manifest: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(manifest["functions"][1]["name"], "look");
    assert_eq!(manifest["functions"][1]["read_only"], true);
}

#[test]
fn a_program_serves_its_engine() {
    let mut engine = FakeEngine::new(ProcessLaunch(|| Command::new(counter()))).unwrap();
    for expected_count in 1..=3 {
        let count = Ended::Returned(expected_count.to_string().into_bytes());
        assert_eq!(engine.invoke("count", b"visits").unwrap(), count);
    }
    assert_eq!(engine.invoke("look", b"visits").unwrap(), Ended::Returned(b"3".to_vec()));
    assert_eq!(engine.object("counters", b"visits"), Some(&b"3"[..]));
}

#[test]
fn the_engine_for_tests_refuses_a_program_that_prints_no_manifest() {
    let error = FakeEngine::new(ProcessLaunch(|| Command::new("true"))).err().unwrap();
    assert_eq!(error.to_string(), "the program prints no manifest if HALFMOON_DESCRIBE=1");
}

#[test]
fn a_program_with_a_bad_descriptor_prints_an_error() {
    let run = |fd: &str| {
        let mut command = Command::new(counter());
        command.env("HALFMOON_CHANNEL_FD", fd).env("HALFMOON_DOORBELL_FD", "1");
        command.output().unwrap()
    };
    for fd in ["x", "900", "2", "-1"] {
        let output = run(fd);
        assert_eq!(output.status.code(), Some(69), "{fd}");
        assert!(output.stderr.starts_with(b"halfmoon: "), "{fd}");
    }
}
