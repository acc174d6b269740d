//! `halfmoon node`: lists the cluster's nodes, and changes its members.

mod change;
mod forget;
mod list;

use std::fmt::Display;
use std::process::ExitCode;
use std::sync::Arc;

use change::Change;
use halfmoon_cluster::Layout;
use halfmoon_meta::MetaStore;
use halfmoon_wire::NodeId;

use crate::cli::{MetaTarget, Node};
use crate::config::Origins;

pub(crate) fn run(options: &Node, origins: &Origins) -> anyhow::Result<ExitCode> {
    match options {
        Node::List(target) => list::run(target, origins),
        Node::Add(add) => change::run(Change::Add { new: NodeId(add.new) }, &add.change),
        Node::Remove(remove) => {
            change::run(Change::Remove { old: NodeId(remove.old) }, &remove.change)
        }
        Node::Replace(replace) => {
            let (old, new) = (NodeId(replace.old), NodeId(replace.new));
            change::run(Change::Replace { old, new }, &replace.change)
        }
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

fn join_numbers(nodes: &[impl Display]) -> String {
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
