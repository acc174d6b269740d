//! Results outlive the log, for as long as they are kept.

use std::time::Duration;

use serde_json::{Value, json};

use crate::long_calls::{COLLECTING, count, open_gate, until_trimmed};
use crate::support::{Dev, Scratch, TIMEOUT, block_on, example, halfmoon, post, text};
use crate::waiting::until;

/// What `halfmoon invocations show` prints. `None` if there is no such invocation.
fn show(dev: &Dev, id: &str) -> Option<Value> {
    let output = halfmoon(&["invocations", "show", id, "--json", "--server", &dev.server()]);
    output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
}

/// Calls `count` with an idempotency key. Returns the result, or the code of the error.
async fn call(dev: &Dev, key: &str, input: &str) -> String {
    let headers = [("idempotency-key", key)];
    let reply = post(dev.engines[0], "/v1/functions/count/invoke", &headers, input).await.unwrap();
    let answer: Value = serde_json::from_slice(&reply.body).unwrap();
    answer["error"]["code"].as_str().map_or_else(|| answer.to_string(), str::to_owned)
}

/// Begins a call without an idempotency key, and expects the answer "still running". Returns the call's id.
async fn begin(dev: &Dev, path: &str, headers: &[(&str, &str)], input: &str) -> String {
    let reply = post(dev.engines[0], path, headers, input).await.unwrap();
    assert_eq!(reply.status, 202, "{}", text(&reply.body));
    let answer: Value = serde_json::from_slice(&reply.body).unwrap();
    answer["id"].as_str().unwrap().to_owned()
}

#[test]
fn a_result_outlives_the_log_and_every_process() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    block_on(async {
        let mut dev = Dev::start_with(&data, &COLLECTING);
        dev.deploy(&example("unruly"));
        assert_eq!(call(&dev, "key", "called").await, "1");

        let started = begin(&dev, "/v1/functions/count/start", &[], "started").await;
        let file = scratch.path("file");
        let deadline = [("halfmoon-deadline-ms", "1")];
        let input = file.to_str().unwrap();
        let timed_out = begin(&dev, "/v1/functions/wait/invoke", &deadline, input).await;
        open_gate(&file).await;

        let results = [(started, json!(1)), (timed_out, json!("waited"))];
        for (id, _) in &results {
            let has_ended =
                async || show(&dev, id).is_some_and(|answer| answer["state"] == "finished");
            until("the result", has_ended).await;
        }

        let end = count(&dev, "others").await.position;
        until_trimmed(&dev, end).await;

        for _ in 0..2 {
            for (id, result) in &results {
                let answer = show(&dev, id).unwrap();
                assert!(
                    answer["result"] == *result || answer["result_text"] == *result,
                    "{answer}"
                );
            }
            let server = dev.server();
            let again = ["invoke", "count", "called", "--key", "key", "--server", &server];
            assert_eq!(text(&halfmoon(&again).stdout), "1\n");
            assert_eq!(call(&dev, "key", "other").await, "key_reused");
            dev.kill_everything();
            dev = Dev::start_with(&data, &COLLECTING);
        }

        for counter in ["called", "started"] {
            assert_eq!(count(&dev, counter).await.count, 2, "{counter} was counted once before");
        }
        assert!(dev.stop());
    });
}

#[test]
fn a_key_can_be_used_anew_once_its_result_is_deleted() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let settings = [&COLLECTING[..], &["--keep-results-s", "1"]].concat();
    block_on(async {
        let dev = Dev::start_with(&data, &settings);
        dev.deploy(&example("unruly"));

        let started = begin(&dev, "/v1/functions/count/start", &[], "started").await;
        until("a new effect", async || {
            count(&dev, "others").await;
            let result = call(&dev, "key", "called").await;
            assert!(result == "1" || result == "2", "{result}");
            result == "2"
        })
        .await;
        assert!(dev.stop());

        // The cluster is restarted, because a running engine remembers its latest results for longer.
        let dev = Dev::start_with(&data, &settings);
        until("the deletion of the result", async || {
            count(&dev, "others").await;
            show(&dev, &started).is_none()
        })
        .await;
        assert_eq!(count(&dev, "started").await.count, 2);
        assert!(dev.stop());
    });
}

#[test]
fn a_key_expires_in_an_idle_cluster() {
    let scratch = Scratch::new();
    // The safe points that follow a call are over sooner.
    let dev = Dev::start_with(&scratch.path("data"), &["--keep-results-s=20"]);
    dev.deploy(&example("unruly"));
    block_on(async {
        assert_eq!(call(&dev, "key", "idle").await, "1");
        // A repeated request appends nothing.
        let new_call = async {
            while call(&dev, "key", "idle").await != "2" {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::time::timeout(3 * TIMEOUT, new_call).await.expect("the key expires");
    });
}
