//! `halfmoon node`: lists the cluster's nodes, and changes its members.

mod forget;
mod replace;

use std::process::ExitCode;
use std::sync::Arc;

use halfmoon_cluster::Layout;
use halfmoon_cluster::cluster_nodes::{self, ClusterNodes, KnownNode, State};
use halfmoon_meta::versions::Program;
use halfmoon_meta::{ClusterInfo, MetaStore};
use halfmoon_wire::{NodeId, Role};
use serde_json::{Value, json};

use crate::cli::{MetaTarget, Node, NodeList};
use crate::commands::print;

pub(crate) fn run(options: &Node) -> anyhow::Result<ExitCode> {
    match options {
        Node::List(options) => list(options),
        Node::Replace(options) => replace::run(options),
        Node::Forget(options) => forget::run(options),
    }
}

/// Opens the metadata store of a cluster.
pub(crate) fn open_metadata(target: &MetaTarget) -> anyhow::Result<Arc<dyn MetaStore>> {
    match &target.meta {
        Some(address) => Ok(halfmoon_meta::open_existing(address)?),
        None => Layout::new(target.data_dir.clone())?.open(),
    }
}

fn list(options: &NodeList) -> anyhow::Result<ExitCode> {
    let cluster = cluster_nodes::list(&open_metadata(&options.cluster)?)?;
    if options.json {
        print(&as_json(&cluster).to_string());
    } else {
        describe(&cluster).iter().for_each(|line| print(line));
    }
    Ok(ExitCode::SUCCESS)
}

fn as_json(cluster: &ClusterNodes) -> Value {
    let info = &cluster.info;
    let nodes: Vec<Value> = cluster.nodes.iter().map(|known| node_as_json(info, known)).collect();
    json!({
        "cluster": format!("{:032x}", info.id()),
        "epoch": info.epoch().0,
        "in_charge": info.holder.as_ref().map(|holder| holder.node().0),
        "members": numbers(&info.members.nodes()),
        "members_version": info.members.version,
        "lane_version": info.lane_version,
        "members_committed_in_epoch": info.members.committed_in().map(|epoch| epoch.0),
        "nodes": nodes,
    })
}

fn node_as_json(info: &ClusterInfo, known: &KnownNode) -> Value {
    let entry = known.entry.as_ref();
    let mut node = json!({
        "node": known.node.0,
        "role": known.role.name(),
        "state": known.state,
        "answers": known.answers,
        "trouble": known.trouble,
        "address": entry.map(|entry| entry.address.to_string()),
        "gateway": entry.and_then(|entry| entry.gateway).map(|gateway| gateway.to_string()),
        "incarnation": entry.map(|entry| entry.incarnation().0),
        "pid": entry.map(|entry| entry.pid),
        "release": known.program.as_ref().and_then(|program| program.release.as_ref()),
        "lane_versions": known.program.as_ref().map(|Program { versions, .. }| {
            json!({ "oldest": versions.oldest(), "newest": versions.newest() })
        }),
    });

    match known.role {
        Role::Storage => {
            let is_member = info.members.nodes().contains(&known.node);
            node["member"] = json!(is_member);
            node["has_state"] = json!(is_member && info.has_state(known.node));
            if let Some(status) = known.status {
                node["epoch_promised"] = json!(status.promised.0);
                node["log_end"] = json!(status.end.0);
                node["watermark"] = json!(status.durable.0);
                node["watermark_epoch"] = json!(status.epoch.0);
                node["copied_bytes"] = json!(status.copied_bytes);
            }
        }
        Role::Sequencer => node["in_charge"] = json!(is_active(info, known.node)),
        Role::Engine | Role::Observer => {}
    }

    node
}

fn describe(cluster: &ClusterNodes) -> Vec<String> {
    let info = &cluster.info;
    let committed = match info.members.committed_in() {
        Some(_) => "",
        None => ", not in effect yet",
    };

    let members = join_numbers(&info.members.nodes());
    let holder = info.holder.as_ref().map_or_else(
        || "no epoch yet".to_owned(),
        |holder| format!("epoch {}, of sequencer {}", holder.epoch(), holder.node()),
    );
    let mut lines = vec![
        format!("{holder}; members {members} (version {}{committed})", info.members.version),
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

    lines.extend(cluster.nodes.iter().map(|known| table_row(info, known)));
    lines.extend(cluster.nodes.iter().filter_map(|known| {
        Some(format!("{} {}: {}", known.role.name(), known.node, known.trouble.as_ref()?))
    }));

    lines.extend(version_note(cluster));
    lines
}

/// Says which nodes keep the cluster from using a newer lane version. Returns `None` if no node speaks a
/// newer version than the cluster uses.
fn version_note(cluster: &ClusterNodes) -> Option<String> {
    let in_use = cluster.info.lane_version;
    let newest_of = |known: &KnownNode| Some(known.program.as_ref()?.versions.newest());
    let newest = cluster.nodes.iter().filter_map(newest_of).max()?;
    if newest <= in_use {
        return None;
    }

    let behind: Vec<String> = cluster
        .nodes
        .iter()
        .filter(|known| newest_of(known).is_some_and(|version| version < newest))
        .map(|known| format!("{} {}", known.role.name(), known.node))
        .collect();
    let waits_for = if behind.is_empty() { "a few seconds".to_owned() } else { behind.join(", ") };
    Some(format!(
        "the nodes use lane version {in_use}; before they use {newest}, they wait for {waits_for}"
    ))
}

/// Formats a node as a row of the table.
fn table_row(info: &ClusterInfo, known: &KnownNode) -> String {
    let status = known.status;
    let entry = known.entry.as_ref();
    let text = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
    let address = entry.map(|entry| entry.gateway.unwrap_or(entry.address).to_string());
    format!(
        "{:>5} {:<10} {:<26} {:<22} {:<8} {:>8} {:>11} {:>6} {:>11} {:>11}",
        known.node.0,
        known.role.name(),
        state_text(info, known),
        text(address),
        text(known.program.as_ref().and_then(|program| program.release.clone())),
        text(entry.map(|entry| entry.pid.to_string())),
        text(entry.map(|entry| entry.incarnation().0.to_string())),
        text(status.map(|status| status.promised.0.to_string())),
        text(status.map(|status| status.end.0.to_string())),
        text(status.map(|status| status.durable.0.to_string())),
    )
    .trim_end()
    .to_owned()
}

/// The state of a node, with details such as how much it has copied.
fn state_text(info: &ClusterInfo, known: &KnownNode) -> String {
    match (known.state, known.role) {
        (State::Copying, _) => {
            let copied_bytes = known.status.map_or(0, |status| status.copied_bytes);
            format!("copying, {} so far", bytes(copied_bytes))
        }
        (State::Down, Role::Storage) if !info.has_state(known.node) => {
            "down, has not copied all".to_owned()
        }
        (State::Up, Role::Sequencer) if is_active(info, known.node) => "up, active".to_owned(),
        (State::Up, Role::Sequencer) => "up, standby".to_owned(),
        (State::Leaving | State::Left, _) if known.answers => {
            format!("{}, still runs", state_name(known.state))
        }
        (state, _) => state_name(state).to_owned(),
    }
}

const fn state_name(state: State) -> &'static str {
    match state {
        State::Up => "up",
        State::Down => "down",
        State::Copying => "copying",
        State::Spare => "spare",
        State::Leaving => "leaving",
        State::Left => "left",
    }
}

fn is_active(info: &ClusterInfo, node: NodeId) -> bool {
    info.holder.as_ref().is_some_and(|holder| holder.node() == node)
}

fn numbers(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}

fn join_numbers(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Formats a number of bytes for people.
#[expect(clippy::cast_precision_loss, reason = "three digits of it are shown")]
pub(crate) fn bytes(count: u64) -> String {
    match count {
        0..10_240 => format!("{count} bytes"),
        10_240..10_485_760 => format!("{:.0} KiB", count as f64 / 1024.0),
        10_485_760..10_737_418_240 => format!("{:.0} MiB", count as f64 / 1_048_576.0),
        _ => format!("{:.1} GiB", count as f64 / 1_073_741_824.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use halfmoon_meta::{Durability, FileStore, NodeEntry, cluster};
    use halfmoon_wire::{Epoch, Incarnation, NodeStatus, SeqNum, Versions};

    #[test]
    fn nodes_are_listed_for_a_person_and_for_a_program() {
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
            let (entry, program) = (Some(entry), Some(Program { versions, release }));
            KnownNode { role, node, entry, program, state, answers, status: None, trouble: None }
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
                    program: Some(Program { versions: Versions::from(3, 0), release: None }),
                    ..known_node(Role::Sequencer, 11, State::Up)
                },
            ],
        };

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

        let json = as_json(&cluster);
        assert_eq!(json["members"], json!([1, 3, 4]));
        assert_eq!(json["members_committed_in_epoch"], Value::Null);
        assert_eq!(json["nodes"][1]["copied_bytes"], json!(copied_bytes));
        assert_eq!(json["nodes"][1]["state"], "copying");
        assert_eq!(json["nodes"][1]["lane_versions"], json!({ "oldest": 3, "newest": 4 }));
        assert_eq!(json["lane_version"], 3);
        assert_eq!(json["nodes"][1]["has_state"], false);
        assert_eq!(json["nodes"][0]["member"], false);
        assert_eq!(json["nodes"][3]["in_charge"], true);
    }
}
