//! A cluster whose nodes are started one by one, as on several machines.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::support::{HALFMOON, Scratch, TIMEOUT, halfmoon, text};

/// A node that ends with its test.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait().map(drop)).ok();
    }
}

/// Starts a node that serves HTTP.
fn node(scratch: &Scratch, role: &str, number: &str) -> Node {
    let data = scratch.path(&format!("{role}-{number}"));
    let log = std::fs::File::create(data.with_extension("log")).unwrap();
    let mut command = Command::new(*HALFMOON);
    command.args(["run", "--role", role, "--node", number, "--data-dir"]).arg(&data);
    command.arg("--meta").arg(scratch.path("meta")).args(["--http", "127.0.0.1:0"]);
    Node(command.stdin(Stdio::null()).stderr(log).spawn().unwrap())
}

/// Asks a sequencer or storage node for a path until it answers 200. Returns the whole answer. The address of
/// the node is in its log.
fn until_ok(scratch: &Scratch, node: &str, path: &str) -> String {
    let end = std::time::Instant::now() + TIMEOUT;
    loop {
        let log = std::fs::read_to_string(scratch.path(node).with_extension("log")).unwrap();
        let address = log.split_once("metrics are served address=");
        let address = address.and_then(|(_, rest)| rest.split_whitespace().next());
        let answer = address.map(|address| {
            let mut stream = TcpStream::connect(address).unwrap();
            write!(stream, "GET {path} HTTP/1.1\r\nhost: {address}\r\n\r\n").unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).unwrap();
            answer
        });

        match answer {
            Some(answer) if answer.starts_with("HTTP/1.1 200 ") => return answer,
            answer => assert!(std::time::Instant::now() < end, "{node}: {answer:?}, {log}"),
        }
    }
}

/// Runs a command again and again, until it succeeds. Returns its output.
fn until_success(arguments: &[&str]) -> String {
    let end = std::time::Instant::now() + TIMEOUT;
    loop {
        let output = halfmoon(arguments);
        if output.status.success() {
            return text(&output.stdout);
        }
        assert!(std::time::Instant::now() < end, "{arguments:?}: {}", text(&output.stderr));
    }
}

#[test]
fn a_cluster_is_founded_once_and_a_node_that_is_gone_is_forgotten() {
    let scratch = Scratch::new();
    let meta = scratch.path("meta").to_str().unwrap().to_owned();
    let found = || {
        let output = halfmoon(&["found", "--meta", &meta, "--without-authentication", "--json"]);
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };

    let (first, second) = (found(), found());
    assert_eq!((&first["founded"], &second["founded"]), (&Value::Bool(true), &Value::Bool(false)));
    assert_eq!(first["cluster"], second["cluster"]);

    let _storage = ["1", "2", "3"].map(|number| node(&scratch, "storage", number));
    let _sequencer = node(&scratch, "sequencer", "11");
    let engines = ["21", "22"].map(|number| node(&scratch, "engine", number));
    until_success(&["deploy", *HALFMOON, "--meta", &meta, "--namespace", "n"]);
    assert!(until_success(&["functions", "--meta", &meta]).contains("n."));

    for (node, metric) in [("storage-1", "storage_durable_seq"), ("sequencer-11", "sequencer_tail")]
    {
        until_ok(&scratch, node, "/readyz");
        until_ok(&scratch, node, "/healthz");
        let metrics = until_ok(&scratch, node, "/metrics");
        let value =
            metrics.lines().find_map(|line| line.strip_prefix(&format!("halfmoon_{metric} ")));
        assert!(value.unwrap().parse::<u64>().unwrap() > 0, "{metrics}");
        assert!(metrics.contains("halfmoon_lane{role="), "{metrics}");
    }

    let refused = halfmoon(&["node", "forget", "22", "--meta", &meta]);
    assert!(text(&refused.stderr).contains("stop it first"), "{refused:?}");
    drop(engines);
    until_success(&["node", "forget", "22", "--meta", &meta]);
    assert!(!until_success(&["node", "list", "--meta", &meta]).contains("   22 engine"));
}
