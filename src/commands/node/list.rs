//! `halfmoon node list`.

use std::fmt::Display;
use std::process::ExitCode;

use halfmoon_api::Request;
use halfmoon_api::nodes::{Node, NodeRole, NodeState, Nodes};
use halfmoon_cluster::cluster_nodes;
use halfmoon_cluster::output::with_causes;
use serde_json::Value;

use super::{bytes, join_numbers, open_metadata};
use crate::cli::{MetaTarget, Target};
use crate::client::send;
use crate::commands::print;
use crate::config::{Origin, Origins};

pub(super) fn run(target: &Target, origins: &Origins) -> anyhow::Result<ExitCode> {
    let list = fetch(target, origins)?;
    if target.json {
        print(&list.to_string());
    } else {
        describe(&serde_json::from_value(list)?).iter().for_each(|line| print(line));
    }
    Ok(ExitCode::SUCCESS)
}

/// Gets the list from an engine, if the target names any, and else from the metadata store and the nodes. The
/// list is needed most when no engine answers.
fn fetch(target: &Target, origins: &Origins) -> anyhow::Result<Value> {
    let from_metadata = || {
        let store = MetaTarget { data_dir: target.data_dir.clone(), meta: target.meta.clone() };
        Ok(serde_json::to_value(cluster_nodes::list(&open_metadata(&store)?)?.document())?)
    };
    if target.server.is_none() {
        return from_metadata();
    }

    match send(target, &Request::nodes().answer_as()) {
        // The metadata of the settings may be of another cluster than the engine of a flag.
        Err(refusal) if origins.of("server") != Origin::Flag => {
            from_metadata().map_err(|error: anyhow::Error| error.context(with_causes(&refusal)))
        }
        answer => answer,
    }
}

fn describe(cluster: &Nodes) -> Vec<String> {
    let committed = match cluster.members_committed_in_epoch {
        Some(_) => "",
        None => ", not in effect yet",
    };

    let members = join_numbers(&cluster.members);
    let holder = cluster.in_charge.map_or_else(
        || "no epoch yet".to_owned(),
        |holder| format!("epoch {}, of sequencer {holder}", cluster.epoch),
    );
    let mut lines = vec![
        format!("{holder}; members {members} (version {}{committed})", cluster.members_version),
        format!(
            "{:>5} {:<10} {:<26} {:<22} {:<8} {:>8} {:>11} {:>6} {:>11} {:>11}",
            "NODE",
            "ROLE",
            "STATE",
            "ADDRESS",
            "RELEASE",
            "PID",
            "INCARNATION",
            "EPOCH",
            "LOG END",
            "WATERMARK"
        ),
    ];

    lines.extend(cluster.nodes.iter().map(|node| table_row(cluster, node)));
    lines.extend(cluster.nodes.iter().filter_map(|node| {
        Some(format!("{} {}: {}", node.role, node.node, node.trouble.as_ref()?))
    }));

    lines.extend(version_note(cluster));
    lines
}

/// Says which nodes keep the cluster from using a newer lane version. Returns `None` if no node speaks a
/// newer version than the cluster uses.
fn version_note(cluster: &Nodes) -> Option<String> {
    let in_use = cluster.lane_version;
    let newest_of = |node: &Node| Some(node.lane_versions?.newest);
    let newest = cluster.nodes.iter().filter_map(newest_of).max()?;
    if newest <= in_use {
        return None;
    }

    let behind: Vec<String> = cluster
        .nodes
        .iter()
        .filter(|node| newest_of(node).is_some_and(|version| version < newest))
        .map(|node| format!("{} {}", node.role, node.node))
        .collect();
    let waits_for = if behind.is_empty() { "a few seconds".to_owned() } else { behind.join(", ") };
    Some(format!(
        "the nodes use lane version {in_use}; before they use {newest}, they wait for {waits_for}"
    ))
}

/// Formats a node as a row of the table.
fn table_row(cluster: &Nodes, node: &Node) -> String {
    fn text(value: Option<impl Display>) -> String {
        value.map_or_else(|| "-".to_owned(), |value| value.to_string())
    }

    format!(
        "{:>5} {:<10} {:<26} {:<22} {:<8} {:>8} {:>11} {:>6} {:>11} {:>11}",
        node.node,
        node.role,
        state_text(cluster, node),
        text(node.gateway.as_ref().or(node.address.as_ref())),
        text(node.release.as_ref()),
        text(node.pid),
        text(node.incarnation),
        text(node.epoch_promised),
        text(node.log_end),
        text(node.watermark),
    )
    .trim_end()
    .to_owned()
}

/// The state of a node, with details such as how much it has copied.
fn state_text(cluster: &Nodes, node: &Node) -> String {
    let detail = match (&node.state, &node.role) {
        (NodeState::Copying, _) => &format!("{} so far", bytes(node.copied_bytes.unwrap_or(0))),
        (NodeState::Down, _) if node.has_state == Some(false) => "has not copied all",
        (NodeState::Up, NodeRole::Sequencer) if node.in_charge == Some(true) => "active",
        (NodeState::Up, NodeRole::Sequencer) => "standby",
        (NodeState::Up, NodeRole::Storage) if cluster.refilling.contains(&node.node) => "refills",
        (NodeState::Leaving | NodeState::Left, _) if node.answers => "still runs",
        (state, _) => return state.to_string(),
    };
    format!("{}, {detail}", node.state)
}

#[cfg(test)]
mod tests {
    use halfmoon_cluster::cluster_nodes::{ClusterNodes, KnownNode, State};
    use halfmoon_meta::versions::Program;
    use halfmoon_meta::{Durability, FileStore, NodeEntry, cluster};
    use halfmoon_wire::{Epoch, Incarnation, NodeId, NodeStatus, Role, SeqNum, Versions};
    use serde_json::json;

    use super::*;

    /// A cluster in which node 4 is about to replace node 2.
    fn cluster_in_change() -> Nodes {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        cluster::create(&store, 7, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
        cluster::take_epoch(&store, NodeId(10), Epoch(0)).unwrap();
        cluster::replace_member(&store, NodeId(2), NodeId(4)).unwrap();
        let info = cluster::read(&store).unwrap();
        let known_node = |role, node, state| {
            let (node, address) = (NodeId(node), ([127, 0, 0, 1], 4000).into());
            let mut entry = NodeEntry::new(role, node, Incarnation(5), address);
            entry.pid = 77;
            let answers = state != State::Down;
            let (versions, release) = (Versions::from(3, 1), Some("0.2.0".to_owned()));
            let (entry, program) =
                (Some(entry), Some(Program { versions, release, machine: None }));
            KnownNode {
                role,
                node,
                entry,
                program,
                state,
                answers,
                status: None,
                pace: None,
                trouble: None,
            }
        };

        let copied_bytes = 50 << 20;
        let status = NodeStatus {
            promised: Epoch(3),
            end: SeqNum(90),
            epoch: Epoch(3),
            durable: SeqNum(88),
            copied_bytes,
            ..NodeStatus::default()
        };

        let cluster = ClusterNodes {
            info,
            nodes: vec![
                known_node(Role::Storage, 2, State::Leaving),
                KnownNode { status: Some(status), ..known_node(Role::Storage, 4, State::Copying) },
                KnownNode {
                    entry: None,
                    program: None,
                    trouble: Some("it uses TLS".to_owned()),
                    ..known_node(Role::Storage, 3, State::Down)
                },
                known_node(Role::Sequencer, 10, State::Up),
                KnownNode {
                    program: Some(Program {
                        versions: Versions::from(3, 0),
                        release: None,
                        machine: None,
                    }),
                    ..known_node(Role::Sequencer, 11, State::Up)
                },
            ],
        };
        cluster.document()
    }

    #[test]
    fn nodes_are_listed_for_a_person_and_for_a_program() {
        let cluster = cluster_in_change();
        let lines = describe(&cluster);
        assert_eq!(
            lines[0],
            "epoch 1, of sequencer 10; members 1, 3, 4 (version 2, not in effect yet)"
        );

        let words = |line: usize| lines[line].split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(words(2), "2 storage leaving, still runs 127.0.0.1:4000 0.2.0 77 5 - - -");
        assert_eq!(words(3), "4 storage copying, 50 MiB so far 127.0.0.1:4000 0.2.0 77 5 3 90 88");
        assert_eq!(words(4), "3 storage down - - - - - - -");
        assert_eq!(words(5), "10 sequencer up, active 127.0.0.1:4000 0.2.0 77 5 - - -");
        assert_eq!(words(6), "11 sequencer up, standby 127.0.0.1:4000 - 77 5 - - -");
        assert_eq!(lines[7], "storage 3: it uses TLS");
        assert_eq!(
            lines[8],
            "the nodes use lane version 3; before they use 4, they wait for sequencer 11"
        );

        let json = json!(cluster);
        assert_eq!(json["members"], json!([1, 3, 4]));
        assert_eq!(json["members_committed_in_epoch"], Value::Null);
        assert_eq!(json["nodes"][1]["copied_bytes"], json!(50 << 20));
        assert_eq!(json["nodes"][1]["state"], "copying");
        assert_eq!(json["nodes"][1]["lane_versions"], json!({ "oldest": 3, "newest": 4 }));
        assert_eq!(json["lane_version"], 3);
        assert_eq!(json["nodes"][1]["has_state"], false);
        assert_eq!(json["nodes"][0]["member"], false);
        assert_eq!(json["nodes"][3]["in_charge"], true);
    }
}
