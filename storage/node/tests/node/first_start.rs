//! Tests that a node recovers by itself if it is killed at any flush of its first start.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use halfmoon_wire::*;

use crate::support::*;

/// The environment variable with the directory in which a child process of the test starts its node.
const CHILD_DIR: &str = "HALFMOON_TEST_FIRST_START";
/// A first start flushes less often than this.
const FLUSHES_MAX: u32 = 500;

/// Starts a node in `dir`, and runs it until it can serve.
fn start(dir: &Path) -> Node {
    let mut node = Node::open(dir, 1);
    run_until(&mut [&mut node], &mut [], |nodes, _| nodes[0].role.has_begun());
    node
}

/// A helper, and not a test by itself. The test below runs it in a child process, which it kills.
#[test]
fn first_start() {
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        start(&PathBuf::from(dir));
    }
}

/// Runs a first start in a child process. The process is killed when one of its threads begins flush number
/// `flush`. Returns whether it was killed.
fn start_and_kill(dir: &Path, flush: u32) -> bool {
    let flushes = "fsync,fdatasync";
    let inject = format!("inject={flushes}:signal=SIGKILL:when={flush}");
    let mut strace = Command::new("strace");
    strace.args(["-f", "-o", "/dev/null", "-e", &format!("trace={flushes}"), "-e", &inject]);
    strace
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "first_start::first_start"])
        .env(CHILD_DIR, dir);
    let status = strace.stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap();
    !status.success()
}

fn can_trace() -> bool {
    let mut strace = Command::new("strace");
    strace.args(["-o", "/dev/null", "true"]).stderr(Stdio::null());
    strace.status().is_ok_and(|status| status.success())
}

#[test]
fn a_node_that_is_killed_at_any_flush_of_its_first_start_comes_back() {
    if !can_trace() {
        let test = "a_node_that_is_killed_at_any_flush_of_its_first_start_comes_back";
        return skip(test, "no strace here, or it may not trace; install it");
    }

    for flush in 1..FLUSHES_MAX {
        let dir = tempfile::tempdir().unwrap();
        let was_killed = start_and_kill(dir.path(), flush);
        let mut node = start(dir.path());

        let mut peer = Peer::dial(WireRole::Engine, 10, &mut node);
        let (object, id) = (ObjectKey { table: "default/rooms", key: b"1" }, ValueId(1));
        let request = StateRequest::PutValue {
            object,
            id,
            at: SeqNum::ZERO,
            value: ValueSource::Inline(b"one"),
        };
        peer.request(&mut node, request, |reply| assert_eq!(*reply, StateReply::Done));

        if !was_killed {
            assert!(flush > 5, "the first start had too few flushes: {}", flush - 1);
            return;
        }
    }

    panic!("a first start flushes {FLUSHES_MAX} times or more");
}
