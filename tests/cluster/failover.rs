//! The active sequencer is killed, or paused and resumed, while clients send requests.

use std::collections::BTreeSet;
use std::path::Path;

use halfmoon_meta::{FileStore, MetaStore, cluster};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::orders::{Acknowledged, check, send};
use crate::support::{Dev, Scratch, block_on, example, freeze, halfmoon, process_of};
use crate::waiting::{until, until_changed};

fn store(data: &Path) -> FileStore {
    FileStore::open(data.join("meta")).unwrap()
}

/// Returns the active sequencer, and the number of its epoch.
pub fn active_sequencer(store: &dyn MetaStore) -> (NodeId, u64) {
    let holder = cluster::read(store).unwrap().holder.unwrap();
    (holder.node(), holder.epoch().0)
}

/// A sequencer as an engine knows it.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct KnownSequencer {
    node: u64,
    role: String,
    is_connected: bool,
}

fn known_sequencers(dev: &Dev) -> BTreeSet<KnownSequencer> {
    let output = halfmoon(&["status", "--server", &dev.server(), "--json"]);
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    let sequencers = status["sequencers"].as_array().unwrap().iter();
    sequencers
        .map(|sequencer| KnownSequencer {
            node: sequencer["node"].as_u64().unwrap(),
            role: sequencer["role"].as_str().unwrap().to_owned(),
            is_connected: sequencer["connected"] == true,
        })
        .collect()
}

#[test]
fn a_standby_takes_over_from_a_killed_sequencer_which_returns_as_a_standby() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    let store = store(&data);
    dev.deploy(&example("counted_orders"));

    let acknowledged = Acknowledged::default();
    block_on(async {
        for round in 0..4 {
            let (first, epoch) = active_sequencer(&store);
            let are_both_up = async || {
                let known = known_sequencers(&dev);
                known.len() == 2 && known.iter().all(|sequencer| sequencer.is_connected)
            };
            until("a standby sequencer", are_both_up).await;

            let kill = async {
                // Each round kills after a different number of orders.
                acknowledged.until_more(5 + round * 12).await;
                kill_process(process_of(&store, Role::Sequencer, first), Signal::KILL).unwrap();
            };
            let stage = round.to_string();
            tokio::join!(send(&dev, &stage, &acknowledged), kill);

            let has_new_epoch = || active_sequencer(&store).1 > epoch;
            until_changed(&data.join("meta"), "another active sequencer", has_new_epoch);
            assert_ne!(active_sequencer(&store).0, first, "the standby has taken over");
        }
        check(&dev, &acknowledged).await;
    });
    assert!(dev.stop());
}

#[test]
fn a_sequencer_that_resumes_after_a_takeover_does_no_harm() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    let store = store(&data);
    dev.deploy(&example("counted_orders"));

    let acknowledged = Acknowledged::default();
    block_on(async {
        send(&dev, "before", &acknowledged).await;

        let (first, first_epoch) = active_sequencer(&store);
        let stopped = process_of(&store, Role::Sequencer, first);
        freeze(stopped);
        send(&dev, "stopped", &acknowledged).await;

        let (second, second_epoch) = active_sequencer(&store);
        assert_ne!((second, second_epoch), (first, first_epoch));

        // The first sequencer goes on with all messages that engines had sent to it.
        kill_process(stopped, Signal::CONT).unwrap();
        send(&dev, "resumed", &acknowledged).await;
        check(&dev, &acknowledged).await;

        let expected = [(first, "standby"), (second, "active")].map(|(node, role)| {
            KnownSequencer { node: node.0.into(), role: role.to_owned(), is_connected: true }
        });
        let expected = BTreeSet::from(expected);
        until("the first one as a standby", async || known_sequencers(&dev) == expected).await;
        assert_eq!(active_sequencer(&store), (second, second_epoch), "the second stays active");
    });
    assert!(dev.stop());
}
