//! A cluster that deletes the records which it does not need any more.

use serde_json::{Value, json};

use crate::support::{Dev, Scratch, block_on, example, halfmoon, text};
use crate::waiting::until;

const CALLS: u64 = 40;

fn start(data: &std::path::Path) -> Dev {
    Dev::start_with(data, &["--collect", "true"])
}

/// What the status says of the log.
fn log(dev: &Dev) -> Value {
    let output = halfmoon(&["status", "--json", "--server", &dev.server()]);
    let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    status["log"].clone()
}

/// Adds one to a counter, in a call with a key of its own. Returns the count.
async fn count(dev: &Dev, number: u64) -> Value {
    dev.result("count", &json!("calls"), Some(&format!("key-{number}"))).await
}

#[test]
fn calls_happen_once_though_the_log_is_trimmed_and_every_node_is_killed() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = start(&data);
    dev.deploy(&example("unruly"));
    let is_trimmed =
        |dev: &Dev| log(dev)["records"].as_u64().is_some_and(|records| records < CALLS / 2);
    block_on(async {
        for number in 1..=CALLS {
            assert_eq!(count(&dev, number).await, json!(number));
        }
        until("a short log", async || is_trimmed(&dev)).await;
        assert_eq!(count(&dev, 1).await, json!(1), "the call with this key is not repeated");
    });
    dev.kill_everything();

    // After the restart, the earlier calls are no longer in the log.
    let dev = start(&data);
    block_on(async {
        assert_eq!(count(&dev, 2).await, json!(2));
        assert_eq!(count(&dev, CALLS + 1).await, json!(CALLS + 1));
    });
    assert!(dev.stop());

    let output = halfmoon(&["verify", "--json", "--data-dir", data.to_str().unwrap()]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success(), "{report:#} {}", text(&output.stderr));
    assert!(report["start"].as_u64().unwrap() > CALLS, "{report:#}");
}
