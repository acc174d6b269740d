//! A cluster whose nodes have certificates.

use crate::manual_cluster::{ManualCluster, NODES};
use crate::support::text;

#[test]
fn nodes_only_talk_to_nodes_and_commands_with_a_certificate() {
    let cluster = ManualCluster::new(&[]);
    cluster.certificate("alice");
    let _nodes = NODES.map(|node| cluster.node_with_certificate(node, &[]));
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
}
