//! What running nodes say about their hosts. A node writes its node info only when that changes. Nothing that
//! is stored depends on a node info, so one that cannot be read is left out.

use halfmoon_wire::{NodeId, Role};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{CasError, ClusterError, MetaStore, nodes, typed};

/// A kind of node info.
pub trait NodeInfo: Serialize + DeserializeOwned + Clone + Default + PartialEq {
    /// The prefix of its keys.
    const PREFIX: &str;
}

/// The node info of any node about its host.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// What holds the node up. Each text follows the node's name in a sentence.
    pub troubles: Vec<String>,
    /// The [id](crate::machine::id) of the machine, and the core to which the node is pinned.
    pub core: Option<(String, usize)>,
}

impl NodeInfo for Host {
    const PREFIX: &str = "hosts/";
}

/// A node info counts for as long as its process is published.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Signed<T> {
    pid: u32,
    #[serde(rename = "note")]
    info: T,
}

/// Keeps the node info of one node in the store.
#[derive(Debug)]
pub struct Writer<T> {
    key: String,
    written: Option<T>,
}

impl<T: NodeInfo> Writer<T> {
    /// The writer of this process.
    #[must_use]
    pub fn new(role: Role, node: NodeId) -> Self {
        Self { key: key::<T>(role, node), written: None }
    }

    /// Writes the node info, unless it was written last. An empty one is deleted. Blocks.
    pub fn keep(&mut self, store: &dyn MetaStore, info: T) -> Result<(), ClusterError> {
        if self.written.take_if(|written| *written != info).is_none() && self.written.is_some() {
            return Ok(());
        }
        if info != T::default() {
            typed::put(store, &self.key, &Signed { pid: std::process::id(), info: info.clone() })?;
        } else if let Some(entry) = store.get(&self.key)? {
            match store.delete(&self.key, entry.revision) {
                Ok(()) => {}
                Err(CasError::Failed(error) | CasError::Unknown { source: error }) => {
                    return Err(error.into());
                }
                Err(CasError::Conflict { .. }) => return Ok(()),
            }
        }
        self.written = Some(info);
        Ok(())
    }

    /// Makes the next [`Self::keep`] ask the store, which may have lost the node info.
    pub fn forget(&mut self) {
        self.written = None;
    }
}

fn key<T: NodeInfo>(role: Role, node: NodeId) -> String {
    format!("{}{}-{node}", T::PREFIX, role.name())
}

/// The node infos of all published nodes. Blocks.
pub fn list<T: NodeInfo>(store: &dyn MetaStore) -> Result<Vec<(Role, NodeId, T)>, ClusterError> {
    let stored = store.list(T::PREFIX)?;
    if stored.is_empty() {
        return Ok(Vec::new());
    }
    let note_of = |node: nodes::NodeEntry| {
        let wanted = key::<T>(node.role(), node.node());
        let (_, entry) = stored.iter().find(|(key, _)| *key == wanted)?;
        let Signed { pid, info } = serde_json::from_slice(&entry.value).ok()?;
        (pid == node.pid).then_some((node.role(), node.node(), info))
    };
    Ok(nodes::list(store)?.into_iter().filter_map(note_of).collect())
}

/// A sentence for each trouble that a host makes, and for each core that two nodes are pinned to. Blocks.
pub fn problems_of_hosts(store: &dyn MetaStore) -> Result<Vec<String>, ClusterError> {
    let (hosts, mut problems) = (list::<Host>(store)?, Vec::new());
    let name = |(role, node, _): &(Role, NodeId, Host)| match role {
        Role::Storage => format!("storage node {node}"),
        Role::Sequencer | Role::Engine | Role::Observer => format!("{} {node}", role.name()),
    };
    for (index, host @ (.., Host { troubles, core })) in hosts.iter().enumerate() {
        problems.extend(troubles.iter().map(|trouble| format!("{} {trouble}", name(host))));
        if let Some((_, number)) = core
            && let Some(other) = hosts[..index].iter().find(|other| other.2.core == *core)
        {
            problems.push(format!(
                "{} and {} are pinned to the same core, {number}; give each its own `processor`",
                name(other),
                name(host)
            ));
        }
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::Incarnation;

    use super::*;
    use crate::FileStore;
    use crate::nodes::NodeEntry;

    #[test]
    fn a_note_counts_while_its_process_is_published_and_an_empty_one_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let host = Host { troubles: vec!["lacks air".to_owned()], core: Some(("m".to_owned(), 3)) };
        let mut writers = [1, 2, 3].map(|node| Writer::new(Role::Storage, NodeId(node)));
        for (node, writer) in (1..).zip(&mut writers) {
            let address = "127.0.0.1:1".parse().unwrap();
            let mut entry = NodeEntry::new(Role::Storage, NodeId(node), Incarnation(1), address);
            entry.pid += u32::from(node == 3);
            nodes::publish(&store, &entry).unwrap();
            writer.keep(&store, host.clone()).unwrap();
        }

        let problems = problems_of_hosts(&store).unwrap();
        assert_eq!(problems[..2], ["storage node 1 lacks air", "storage node 2 lacks air"]);
        assert!(problems[2].starts_with("storage node 1 and storage node 2 are pinned"));
        assert_eq!(problems.len(), 3, "{problems:?}");

        writers.iter_mut().for_each(|writer| writer.keep(&store, Host::default()).unwrap());
        assert_eq!(store.list(Host::PREFIX).unwrap(), []);
    }
}
