//! The setting `processor`.

use std::fs;
use std::time::Instant;

use crate::manual_cluster::{ManualCluster, NODES};
use crate::support::{TIMEOUT, text};

/// The ids of the threads of a process that may run only on this processor.
fn pinned_threads(pid: u32, processor: &str) -> Vec<String> {
    let line = format!("Cpus_allowed_list:\t{processor}\n");
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let pinned = threads.filter(|thread| {
        fs::read_to_string(thread.path().join("status")).is_ok_and(|status| status.contains(&line))
    });
    pinned.map(|thread| thread.file_name().into_string().unwrap()).collect()
}

#[test]
fn only_the_main_thread_of_each_role_is_pinned() {
    let cluster = ManualCluster::new(&["--without-authentication"]);
    let refused = cluster.run("sequencer", "11", &["--processor", "99999"]).output().unwrap();
    assert!(text(&refused.stderr).contains("cannot pin the main thread"), "{refused:?}");

    // With one processor, all threads look pinned.
    let [_, .., last] = halfmoon_reactor::pinning::allowed()[..] else { return };
    let processor = last.to_string();
    let nodes = NODES.map(|node| cluster.node(node, &["--processor", &processor]));
    cluster.until_up(None, nodes.len());

    let end = Instant::now() + TIMEOUT;
    for node in &nodes {
        while pinned_threads(node.pid(), &processor) != [node.pid().to_string()] {
            assert!(
                Instant::now() < end,
                "{}: {:?}",
                node.role,
                pinned_threads(node.pid(), &processor)
            );
        }
    }
}
