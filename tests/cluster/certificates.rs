//! A cluster whose nodes have certificates.

use crate::manual_cluster::{ManualCluster, NODES};
use crate::support::text;

#[test]
fn nodes_only_talk_to_nodes_and_commands_with_a_certificate() {
    let cluster = ManualCluster::new(&[]);
    cluster.certificate("alice");
    let tokens = cluster.path("tokens");
    cluster.succeed(&["token", "add", "root", "--rights", "admin", "--tokens", &tokens]);
    let _nodes = NODES.map(|node| cluster.node_with_certificate(node, &["--tokens", &tokens]));
    cluster.until_up(Some("alice"), NODES.len());

    // The same command without a certificate says why it gets no answer.
    let listed = cluster.list(None);
    let storage =
        listed["nodes"].as_array().unwrap().iter().find(|node| node["node"] == 1).unwrap();
    assert_eq!(storage["answers"], false);
    assert!(storage["trouble"].as_str().unwrap().contains("uses TLS"), "{storage}");

    let refused = |more: &[&str]| {
        let output = cluster.run("storage", "4", more).output().unwrap();
        assert!(!output.status.success());
        text(&output.stderr)
    };
    let wrong_holder = refused(&["--tls-dir", &cluster.path("pki/storage-1")]);
    assert!(
        wrong_holder.contains("this node is storage-4") && wrong_holder.contains("for storage-1"),
        "{wrong_holder}"
    );
    let unprotected = refused(&["--listen", "0.0.0.0:0"]);
    assert!(
        unprotected.contains("requires authentication") && unprotected.contains("--tls-dir"),
        "{unprotected}"
    );

    // A node that only this machine reaches would wait for the others for ever.
    for (role, node) in [("engine", "22"), ("sequencer", "12"), ("storage", "4")] {
        let output = cluster.run(role, node, &["--tokens", &tokens]).output().unwrap();
        let why = text(&output.stderr);
        assert!(!output.status.success() && why.contains("uses TLS"), "{why}");
    }

    // An engine needs tokens even if only this machine reaches it.
    let own = cluster.certificate("engine-22");
    for more in [&["--tls-dir", &own][..], &["--tls-dir", &own, "--http", "127.0.0.1:0"]] {
        let output = cluster.run("engine", "22", more).output().unwrap();
        let why = text(&output.stderr);
        assert!(!output.status.success() && why.contains("--tokens"), "{why}");
    }
}
