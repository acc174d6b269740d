//! A call that runs so long that its first records are trimmed from the log. Its function is `linger` in
//! `functions/unruly.rs`, which waits at two *gates*: files that the function creates, and that the test
//! removes to let it go on.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use halfmoon_meta::FileStore;
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::support::{Dev, Scratch, block_on, example, get, post, process_of, text};
use crate::waiting::{until, until_exists};

/// Arguments for a cluster with garbage collection.
pub const COLLECTING: [&str; 2] = ["--collect", "true"];

/// Waits until the call is at this gate, and lets it go on.
pub async fn open_gate(gate: &Path) {
    until_exists(gate).await;
    std::fs::remove_file(gate).unwrap();
}

/// Opens both gates again and again, because two engines may run the same call, and each makes the gates.
async fn keep_open(gates: [PathBuf; 2]) {
    loop {
        for gate in &gates {
            std::fs::remove_file(gate).ok();
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The result of [`count`].
pub struct Counted {
    pub count: u64,
    /// The position of the call's end in the log.
    pub position: u64,
}

/// Adds one to a counter.
pub async fn count(dev: &Dev, counter: &str) -> Counted {
    let engine = dev.engines[0];
    let reply = post(engine, "/v1/functions/count/invoke", &[], counter).await.unwrap();
    assert_eq!(reply.status, 200, "{}", text(&reply.body));
    let cursor = reply.headers["halfmoon-cursor"].to_str().unwrap();
    Counted { count: text(&reply.body).parse().unwrap(), position: cursor.parse().unwrap() }
}

async fn status(engine: SocketAddr) -> Value {
    serde_json::from_slice(&get(engine, "/v1/status").await.body).unwrap()
}

/// Makes other calls until the log is trimmed up to this position.
pub async fn until_trimmed(dev: &Dev, position: u64) {
    until("the trimmed log", async || {
        count(dev, "others").await;
        let status = status(dev.engines[0]).await;
        let records = status["log"]["records"].as_u64().unwrap();
        status["applied"].as_u64().unwrap() - records >= position
    })
    .await;
}

/// Calls `linger` at the last engine, and at others if that one does not answer. Returns the result.
async fn linger(dev: &Dev, name: &Path) -> String {
    let name = name.to_str().unwrap();
    let mut engines = dev.engines.iter().rev().cycle();
    let mut result = None;
    until("the result", async || {
        let headers = [("idempotency-key", name), ("halfmoon-deadline-ms", "60000")];
        let engine = *engines.next().unwrap();
        let reply = post(engine, "/v1/functions/linger/invoke", &headers, name).await;
        result = reply.ok().filter(|reply| reply.status == 200);
        result.is_some()
    })
    .await;
    text(&result.unwrap().body)
}

/// Kills an engine. `halfmoon dev` starts it again, at another address.
pub async fn kill_engine(engine: SocketAddr, data: &Path) {
    let node = status(engine).await["node"].as_u64().unwrap();
    let store = FileStore::open(data.join("meta")).unwrap();
    let node = NodeId(u32::try_from(node).unwrap());
    kill_process(process_of(&store, Role::Engine, node), Signal::KILL).unwrap();
}

#[test]
fn a_call_whose_first_records_are_trimmed_ends_with_the_right_result() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    block_on(async {
        let dev = Dev::start_with(&data, &COLLECTING);
        dev.deploy(&example("unruly"));
        for is_killed in [false, true] {
            let name = scratch.path(&format!("killed-{is_killed}"));
            let gate = |number: u32| PathBuf::from(format!("{}.{number}", name.display()));

            let others = count(&dev, "others").await.count;

            let meanwhile = async {
                until_exists(&gate(1)).await;
                // Once the call has passed the gate, it does not need the log up to here.
                let before_gate = count(&dev, "others").await.position;
                count(&dev, "others").await;
                open_gate(&gate(1)).await;
                until_exists(&gate(2)).await;
                until_trimmed(&dev, before_gate).await;
                if is_killed {
                    kill_engine(*dev.engines.last().unwrap(), &data).await;
                }
                tokio::spawn(keep_open([gate(1), gate(2)]));
            };

            // Another attempt gets the same answers as the first.
            let (result, ()) = tokio::join!(linger(&dev, &name), meanwhile);
            assert_eq!(result, format!("{others} 1 2 3"));
            assert_eq!(count(&dev, name.to_str().unwrap()).await.count, 4);
        }
        assert!(dev.stop());
    });
}
