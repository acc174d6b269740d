//! Incarnations and addresses of nodes. An *incarnation* numbers the starts of a node: each start gets a
//! higher one.

use std::net::SocketAddr;

use halfmoon_wire::{Incarnation, NodeId, Role};
use serde::{Deserialize, Serialize};

use crate::typed::{self, Change};
use crate::{CasError, ClusterError, MetaStore, versions};

/// The prefix of the keys of [`NodeEntry`]. The role and the number of the node follow.
const ENTRIES: &str = "nodes/";

/// The prefix of the keys of [`Counter`]. The number of the node follows.
const INCARNATIONS: &str = "incarnations/";

/// The key of a number that all later incarnations exceed. Only a store that has lost its counters has it.
const FLOOR: &str = "incarnation-floor";

/// The transport of a node's lanes, its connections to other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum TransportKind {
    /// Memory of one process.
    Local,
    /// TCP on the reactor.
    Tcp,
}

/// Where a node listens.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    #[serde(with = "role_name")]
    role: Role,
    node: u32,
    incarnation: u64,
    /// The address for lanes to the node.
    pub address: SocketAddr,
    /// The address for HTTP requests to functions. Only engines have one.
    pub gateway: Option<SocketAddr>,
    /// The address for HTTP requests that show or change the cluster, if it is not that of the gateway.
    ///
    /// Earlier releases refuse entries that have this field or `https`. So both are left out if they have
    /// their default values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<SocketAddr>,
    /// Whether the node answers HTTP requests over TLS only.
    #[serde(default, skip_serializing_if = "is_false")]
    pub https: bool,
    /// The transport of the node's lanes.
    pub transport: TransportKind,
    /// The process id on the node's host, for a person who looks for the process.
    pub pid: u32,
}

impl NodeEntry {
    /// The entry of this process, which listens at `address` over TCP and has no gateway.
    #[must_use]
    pub fn new(role: Role, node: NodeId, incarnation: Incarnation, address: SocketAddr) -> Self {
        Self {
            role,
            node: node.0,
            incarnation: incarnation.0,
            address,
            gateway: None,
            admin: None,
            https: false,
            transport: TransportKind::Tcp,
            pid: std::process::id(),
        }
    }

    /// The role of the node.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// The number of the node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    /// The incarnation of the node. For a sequencer this is its epoch.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation)
    }
}

/// The last incarnation that was given out for a node, and the process that got it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Counter {
    incarnation: u64,
    pid: u32,
}

/// Takes the next incarnation of `node`. It is higher than all before, and no other caller gets it. If the
/// outcome of the write was unknown, a number may be skipped.
///
/// # Errors
/// Errors of the store.
pub fn next_incarnation(store: &dyn MetaStore, node: NodeId) -> Result<Incarnation, ClusterError> {
    next_incarnation_after(store, node, Incarnation(0))
}

/// Like [`next_incarnation`], for a node that remembers its `last` one. The store may have gone back since.
///
/// # Errors
/// Errors of the store.
pub fn next_incarnation_after(
    store: &dyn MetaStore,
    node: NodeId,
    last: Incarnation,
) -> Result<Incarnation, ClusterError> {
    let floor = last.0.max(typed::read(store, FLOOR)?.unwrap_or(0));
    typed::change(store, &counter_key(node), |current: Option<Counter>| {
        let incarnation = current.map_or(0, |it| it.incarnation).max(floor).saturating_add(1);
        let next = Counter { incarnation, pid: std::process::id() };
        Ok(Change::Write(next, Incarnation(incarnation)))
    })
}

/// Lists the last incarnation of each node, by node.
///
/// # Errors
/// Errors of the store, or a key that is not one of a node.
pub fn incarnations(store: &dyn MetaStore) -> Result<Vec<(NodeId, Incarnation)>, ClusterError> {
    let mut all = Vec::new();
    for (key, entry) in store.list(INCARNATIONS)? {
        let node = typed::node_in_key(&key, INCARNATIONS)?;
        let counter: Counter = typed::decode(&key, &entry)?;
        all.push((node, Incarnation(counter.incarnation)));
    }
    all.sort_unstable();
    Ok(all)
}

/// Makes sure that later incarnations of a node are higher than `last`.
///
/// # Errors
/// Errors of the store.
pub fn raise_incarnation(
    store: &dyn MetaStore,
    node: NodeId,
    last: Incarnation,
) -> Result<(), ClusterError> {
    typed::change(store, &counter_key(node), |current: Option<Counter>| match current {
        Some(counter) if counter.incarnation >= last.0 => Ok(Change::Keep(())),
        Some(_) | None => Ok(Change::Write(Counter { incarnation: last.0, pid: 0 }, ())),
    })
}

/// Makes sure that later incarnations of all nodes are higher than `last`.
pub(crate) fn raise_all_incarnations(store: &dyn MetaStore, last: u64) -> Result<(), ClusterError> {
    typed::put(store, FLOOR, &last.max(typed::read(store, FLOOR)?.unwrap_or(0)))
}

/// Publishes where a node listens, in place of the entry of an earlier incarnation.
///
/// # Errors
/// [`ClusterError::NodeSuperseded`]: a later incarnation is published. The calling process has been
/// superseded, and should exit.
pub fn publish(store: &dyn MetaStore, entry: &NodeEntry) -> Result<(), ClusterError> {
    let key = entry_key(entry.role, entry.node());
    typed::change(store, &key, |current: Option<NodeEntry>| match current {
        Some(found) if found.incarnation > entry.incarnation => Err(ClusterError::NodeSuperseded {
            key: key.clone(),
            current: found.incarnation,
            own: entry.incarnation,
        }),
        Some(found) if found == *entry => Ok(Change::Keep(())),
        Some(_) | None => Ok(Change::Write(entry.clone(), ())),
    })
}

/// Withdraws the entry of a node that ends in an orderly way. An entry of another incarnation stays.
///
/// # Errors
/// Errors of the store.
pub fn withdraw(store: &dyn MetaStore, entry: &NodeEntry) -> Result<(), ClusterError> {
    let key = entry_key(entry.role, entry.node());
    let Some(found) = store.get(&key)? else { return Ok(()) };
    if typed::decode::<NodeEntry>(&key, &found)? != *entry {
        return Ok(());
    }
    match store.delete(&key, found.revision) {
        // After a conflict, the entry belongs to a later incarnation, and stays. In both cases, the node info
        // on the versions of this incarnation is no longer needed.
        Ok(()) | Err(CasError::Conflict { .. }) => versions::withdraw(store, entry),
        Err(CasError::Failed(error)) => Err(error.into()),
        Err(CasError::Unknown { source }) => Err(ClusterError::Unknown(source)),
    }
}

/// Finds the entry of a node. `None` if it has published none.
///
/// # Errors
/// Errors of the store.
pub fn find(
    store: &dyn MetaStore,
    role: Role,
    node: NodeId,
) -> Result<Option<NodeEntry>, ClusterError> {
    Ok(typed::read(store, &entry_key(role, node))?)
}

/// Lists all published nodes, by role and then by number.
///
/// # Errors
/// Errors of the store, or a damaged entry.
pub fn list(store: &dyn MetaStore) -> Result<Vec<NodeEntry>, ClusterError> {
    let mut nodes = Vec::new();
    for (key, entry) in store.list(ENTRIES)? {
        nodes.push(typed::decode::<NodeEntry>(&key, &entry)?);
    }
    nodes.sort_by_key(|entry| (entry.role, entry.node));
    Ok(nodes)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_false(value: &bool) -> bool {
    !*value
}

fn counter_key(node: NodeId) -> String {
    format!("{INCARNATIONS}{node}")
}

pub(crate) fn entry_key(role: Role, node: NodeId) -> String {
    format!("{ENTRIES}{}-{node}", role_name::of(role))
}

mod role_name {
    use halfmoon_wire::Role;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    const ALL: [Role; 4] = [Role::Sequencer, Role::Storage, Role::Engine, Role::Observer];

    pub(super) fn of(role: Role) -> &'static str {
        match role {
            Role::Sequencer => "sequencer",
            Role::Storage => "storage",
            Role::Engine => "engine",
            Role::Observer => "observer",
        }
    }

    pub(super) fn serialize<S: Serializer>(role: &Role, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(of(*role))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Role, D::Error> {
        let name = String::deserialize(from)?;
        let found = ALL.into_iter().find(|role| of(*role) == name);
        found.ok_or_else(|| D::Error::custom(format_args!("{name:?} is not a role")))
    }
}
