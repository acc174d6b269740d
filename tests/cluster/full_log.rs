//! A log that is full: the memory in which engines and the sequencer find its records is used up.

use std::time::Instant;

use serde_json::json;

use crate::support::{Dev, HALFMOON, Scratch, TIMEOUT, block_on, text};

/// More orders than fit into the log with `--log-table-mib 1`.
const ORDERS_MAX: u64 = 20_000;

#[test]
fn a_full_log_refuses_new_calls_with_429_and_loses_nothing() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    block_on(async {
        let dev = Dev::start_with(&data, &["--log-table-mib", "1", "--collect", "false"]);
        dev.deploy(*HALFMOON);

        let mut acknowledged = 0;
        let refusal = loop {
            let reply = dev.invoke("order", &json!({"id": "a"}), None).await.unwrap();
            if !reply.status.is_success() {
                break reply;
            }
            acknowledged += 1;
            assert!(acknowledged < ORDERS_MAX, "nothing is refused");
        };

        assert!(acknowledged > 0);
        assert_eq!(refusal.status, 429, "{refusal:?}");
        assert!(format!("{refusal:?}").contains("the log is full"), "{refusal:?}");
        dev.kill_everything();

        // Garbage collection makes room, although the memory limit is as low as before.
        let dev = Dev::start_with(&data, &["--log-table-mib", "1"]);
        let end = Instant::now() + TIMEOUT;
        let reply = loop {
            let reply = dev.invoke("order", &json!({"id": "a"}), Some("after")).await.unwrap();
            if reply.status != 429 {
                break reply;
            }
            assert!(Instant::now() < end, "the log stays full: {reply:?}");
        };

        assert_eq!(text(&reply.body), (acknowledged + 1).to_string());
        assert!(dev.stop());
    });
}
