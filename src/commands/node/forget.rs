//! `halfmoon node forget`: removes a node from the metadata store, once the node is gone for good.

use std::process::ExitCode;

use halfmoon_cluster::cluster_nodes::{self, ClusterNodes, KnownNode};
use halfmoon_meta::{ClusterInfo, nodes};
use halfmoon_wire::{NodeId, Role};
use serde_json::json;

use super::open_metadata;
use crate::cli::NodeForget;
use crate::commands::print;

pub(super) fn run(options: &NodeForget) -> anyhow::Result<ExitCode> {
    let meta = open_metadata(&options.cluster)?;
    let node = NodeId(options.node);
    let ClusterNodes { info, nodes } = cluster_nodes::list(&meta)?;
    let known: Vec<&KnownNode> =
        nodes.iter().filter(|seen| seen.node == node && seen.entry.is_some()).collect();
    for seen in &known {
        ensure_forgettable(&info, seen)?;
    }

    // An entry that a later incarnation of the node has published in the meantime stays.
    for entry in known.iter().filter_map(|seen| seen.entry.as_ref()) {
        nodes::withdraw(&*meta, entry)?;
    }

    if options.json {
        print(&json!({ "node": node.0, "forgotten": !known.is_empty() }).to_string());
    } else if known.is_empty() {
        print(&format!("no node {node} is known"));
    } else {
        print(&format!("node {node} is forgotten"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails for a node that runs, or that the cluster still needs.
fn ensure_forgettable(info: &ClusterInfo, seen: &KnownNode) -> anyhow::Result<()> {
    let (role, node) = (seen.role.name(), seen.node);
    anyhow::ensure!(!seen.answers, "{role} {node} runs; stop it first");
    if seen.role != Role::Storage {
        return Ok(());
    }

    anyhow::ensure!(
        !info.members.nodes().contains(&node),
        "storage {node} is a member; put another node in its place first, with `halfmoon node replace \
         {node} NEW`"
    );
    anyhow::ensure!(
        !info.is_needed(node),
        "storage {node} is no longer a member, but a recovery may still need it; try again once `halfmoon \
         node list` shows it as left"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use halfmoon_cluster::cluster_nodes::State;
    use halfmoon_meta::{Durability, FileStore, cluster};
    use halfmoon_wire::Epoch;

    use super::*;

    #[test]
    fn only_a_node_that_is_gone_and_not_needed_is_forgotten() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        cluster::create(&store, 7, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
        cluster::take_epoch(&store, NodeId(10), Epoch(0)).unwrap();
        cluster::replace_member(&store, NodeId(2), NodeId(4)).unwrap();
        let info = cluster::read(&store).unwrap();

        // Returns why a node may not be forgotten, or an empty text if it may.
        let refusal = |role, node, answers| {
            let seen = KnownNode {
                role,
                node: NodeId(node),
                entry: None,
                program: None,
                state: State::Down,
                answers,
                status: None,
                pace: None,
                trouble: None,
            };
            let result = ensure_forgettable(&info, &seen);
            result.err().map(|error| error.to_string()).unwrap_or_default()
        };

        assert_eq!(refusal(Role::Engine, 21, false), "");
        assert_eq!(refusal(Role::Storage, 5, false), "");
        assert!(refusal(Role::Engine, 21, true).contains("stop it first"));
        assert!(refusal(Role::Storage, 3, false).contains("is a member"));
        assert!(refusal(Role::Storage, 2, false).contains("is no longer a member"));
    }
}
