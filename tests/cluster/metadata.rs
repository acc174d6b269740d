//! A cluster whose metadata is in etcd, during and after an outage of etcd.

#[path = "../../storage/meta/tests/stores/etcd.rs"]
mod etcd;

use std::collections::BTreeMap;

use halfmoon_wire::Role;
use rustix::process::{Signal, kill_process};

use crate::failover::active_sequencer;
use crate::orders::{Acknowledged, check, send};
use crate::support::{Dev, HALFMOON, Scratch, block_on, process_of};
use crate::waiting::until;
use etcd::Etcd;

/// Checks that each node logs only the beginning and the end of an outage, and not each request that fails.
fn check_outages_in(log: &str) {
    // For each node, whether an outage has begun and not ended.
    let mut is_away = BTreeMap::new();
    for line in log.lines() {
        let node = line.split(' ').next().unwrap();
        if line.contains(" WARN ") && line.contains("does not answer: ") {
            assert_ne!(is_away.insert(node, true), Some(true), "{log}");
        } else if line.contains("the metadata store answers again") {
            assert_eq!(is_away.insert(node, false), Some(true), "{log}");
        }
    }
}

#[test]
fn requests_go_on_while_etcd_is_down_and_failover_works_once_it_is_back() {
    let name = "requests_go_on_while_etcd_is_down_and_failover_works_once_it_is_back";
    let Some(mut etcd) = Etcd::start(name) else { return };
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let address = format!("etcd://{}/cluster", etcd.address());
    let dev = Dev::start_with(&data, &["--meta", &address]);
    dev.deploy(*HALFMOON);

    let store = etcd.open("cluster");
    let acknowledged = Acknowledged::default();
    block_on(async {
        send(&dev, "with", &acknowledged).await;

        let (first, epoch) = active_sequencer(&*store);
        let sequencer = process_of(&*store, Role::Sequencer, first);

        etcd.kill();
        send(&dev, "without", &acknowledged).await;
        dev.until_logged("asks again until it does");

        etcd.start_again();
        dev.until_logged("the metadata store answers again");
        assert_eq!(
            active_sequencer(&*store),
            (first, epoch),
            "no sequencer took over because of etcd"
        );

        kill_process(sequencer, Signal::KILL).unwrap();
        send(&dev, "again", &acknowledged).await;
        until("another active sequencer", async || active_sequencer(&*store).1 > epoch).await;
        check(&dev, &acknowledged).await;
    });

    check_outages_in(&dev.log());
    assert!(dev.stop());
    // After a restart, the cluster finds its metadata by itself.
    let dev = Dev::start(&data);
    block_on(check(&dev, &acknowledged));
    assert!(dev.stop());
}
