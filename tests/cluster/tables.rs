//! Tables that are switched to another protocol, while functions use them.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use crate::long_calls::kill_engine;
use crate::support::{Dev, Scratch, block_on, example, halfmoon, post, text};
use crate::waiting::until;

/// The number of names that are stored before the first switch. Every third is deleted again, and every
/// fourth has a value that is kept outside the log.
const NAMES: usize = 40;

/// The two tables to which `store` in `functions/each_kind.rs` writes.
const TABLES: [&str; 2] = ["reads_free", "writes_free"];

/// Calls a function with a text. The length of the text chooses the engine, so that all engines get calls.
async fn call(dev: &Dev, function: &str, input: &str) -> String {
    let path = format!("/v1/functions/{function}/invoke");
    let engine = dev.engines[input.len() % dev.engines.len()];
    let reply = post(engine, &path, &[], input).await.unwrap();
    assert_eq!(reply.status, 200, "{function} {input}: {}", text(&reply.body));
    text(&reply.body)
}

fn name(number: usize) -> String {
    let kind = if number.is_multiple_of(4) { "large" } else { "small" };
    format!("{kind}-{number}")
}

/// Stores all names, and deletes every third one again.
async fn fill(dev: &Dev) {
    for number in 0..NAMES {
        call(dev, "store", &name(number)).await;
        if number.is_multiple_of(3) {
            call(dev, "forget", &name(number)).await;
        }
    }
}

/// Checks that both tables still are as [`fill`] has left them.
async fn check(dev: &Dev) {
    for number in 0..NAMES {
        let state = if number.is_multiple_of(3) { "none" } else { "whole" };
        let name = name(number);
        assert_eq!(call(dev, "look", &name).await, format!("{state} {state}"), "{name}");
    }
}

/// Sets the protocol of a table. A cluster that was just upgraded refuses that at first, so the command is
/// repeated.
pub async fn set_protocol(dev: &Dev, table: &str, protocol: &str) {
    let server = dev.server();
    let arguments = ["table", "set", table, "--protocol", protocol, "--server", &server];
    until("the new protocol to be accepted", async || halfmoon(&arguments).status.success()).await;
}

/// Waits until a table has this protocol, and no switch is under way.
pub async fn until_protocol_is(dev: &Dev, table: &str, protocol: &str) {
    until(protocol, async || {
        let output = halfmoon(&["table", "show", table, "--json", "--server", &dev.server()]);
        let table: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        table["protocol"] == protocol && table["switching_to"].is_null()
    })
    .await;
}

/// Stores, looks up and forgets one name after another, until it is told to stop.
async fn use_tables(dev: &Dev, stop: &AtomicBool) {
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let name = format!("small-used-{}", number % 3);
        call(dev, "store", &name).await;
        assert_eq!(call(dev, "look", &name).await, "whole whole", "{name}, round {number}");
        call(dev, "forget", &name).await;
        assert_eq!(call(dev, "look", &name).await, "none none", "{name}, round {number}");
    }
}

#[test]
fn nothing_is_lost_while_tables_are_switched_and_every_node_is_killed() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    dev.deploy(&example("each_kind"));

    block_on(async {
        fill(&dev).await;

        // Both tables are switched to the other protocol, and back again.
        for protocols in [["halfmoon-write", "halfmoon-read"], ["halfmoon-read", "halfmoon-write"]]
        {
            let stop = AtomicBool::new(false);

            let switch = async {
                for (table, protocol) in TABLES.into_iter().zip(protocols) {
                    set_protocol(&dev, table, protocol).await;
                }
                for (table, protocol) in TABLES.into_iter().zip(protocols) {
                    until_protocol_is(&dev, table, protocol).await;
                }
                stop.store(true, Ordering::Relaxed);
            };
            tokio::join!(use_tables(&dev, &stop), switch);
            check(&dev).await;
        }

        set_protocol(&dev, "reads_free", "halfmoon-write").await;
        set_protocol(&dev, "writes_free", "halfmoon-read").await;
    });
    dev.kill_everything();

    // The engines go on with the switches that had begun.
    let dev = Dev::start(&data);
    block_on(async {
        check(&dev).await;
        until_protocol_is(&dev, "reads_free", "halfmoon-write").await;
        until_protocol_is(&dev, "writes_free", "halfmoon-read").await;
        check(&dev).await;
    });
    assert!(dev.stop());
    let verified = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));
}

/// Makes a backup. Returns how often its state has the key of an object from [`fill`].
fn names_in_backup(scratch: &Scratch) -> usize {
    let (target, data) = (scratch.path("backups"), scratch.path("data"));
    let (target, data) = (target.to_str().unwrap(), data.to_str().unwrap());
    let output = halfmoon(&["backup", target, "--data-dir", data, "--json"]);
    assert!(output.status.success(), "{}", text(&output.stderr));

    let made: Value = serde_json::from_slice(&output.stdout).unwrap();
    let state = std::fs::read(Path::new(made["backup"].as_str().unwrap()).join("state-000001"));
    std::fs::remove_dir_all(target).unwrap();
    let state = text(&state.unwrap());
    let count = |kind| TABLES.map(|table| state.matches(&format!("{table}{kind}")).count());
    ["large-", "small-"].into_iter().flat_map(count).sum()
}

#[test]
fn objects_that_are_deleted_after_a_switch_leave_the_state_store() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("each_kind"));

    block_on(async {
        fill(&dev).await;
        for (table, protocol) in TABLES.into_iter().zip(["halfmoon-write", "halfmoon-read"]) {
            set_protocol(&dev, table, protocol).await;
            until_protocol_is(&dev, table, protocol).await;
        }
        assert!(names_in_backup(&scratch) > 0);

        for number in 0..NAMES {
            call(&dev, "forget", &name(number)).await;
        }
        until("the objects to be gone", async || {
            // An idle log gets only a few safe points, and garbage collection waits for them.
            call(&dev, "count", "time").await;
            names_in_backup(&scratch) == 0
        })
        .await;
    });
    assert!(dev.stop());
}

#[test]
fn another_engine_goes_on_if_the_one_that_converts_a_table_is_killed() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let mut dev = Dev::start_with(&data, &["--verbose"]);
    dev.deploy(&example("each_kind"));

    block_on(async {
        fill(&dev).await;

        // The engine that takes the request converts the table.
        set_protocol(&dev, "reads_free", "halfmoon-write").await;
        dev.until_logged("the objects of a table are converted");
        kill_engine(dev.engines.remove(0), &data).await;
        until_protocol_is(&dev, "reads_free", "halfmoon-write").await;
        check(&dev).await;
    });
    assert!(dev.stop());
}

#[test]
fn a_table_that_the_system_has_switched_is_ready_for_transactions() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("large_values"));
    block_on(async {
        set_protocol(&dev, "large", "halfmoon-write").await;
        until_protocol_is(&dev, "large", "halfmoon-write").await;
        // If no function uses a table, the system leaves it as it is.
        set_protocol(&dev, "large", "auto").await;
        until_protocol_is(&dev, "large", "halfmoon-write").await;
        // This program uses the table in transactions.
        dev.deploy(&example("unruly"));
        until_protocol_is(&dev, "large", "halfmoon-read").await;
    });
    assert!(dev.stop());
}

#[test]
fn a_new_cluster_switches_a_table_at_the_first_request() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("each_kind"));
    let server = dev.server();
    let set = ["table", "set", "reads_free", "--protocol", "halfmoon-write", "--server", &server];
    let output = halfmoon(&set);
    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
fn a_table_that_transactions_use_is_not_switched() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("each_kind"));
    let server = dev.server();
    let refused = |table, why: &str| {
        let arguments =
            ["table", "set", table, "--protocol", "halfmoon-write", "--server", &server];
        let output = halfmoon(&arguments);
        let message = text(&output.stderr);
        assert!(!output.status.success() && message.contains(why), "{message}");
    };
    refused("counters", "transactions use the table");
    refused("default/nonsense", "there is no table default/nonsense");
}
