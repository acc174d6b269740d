//! Checks that the cluster's other machines can reach the address that a node publishes.

use std::net::{IpAddr, SocketAddr};

use halfmoon_meta::{MetaStore, NodeEntry, nodes};
use halfmoon_wire::{NodeId, Role};

use crate::node::options::{RoleName, Run};

/// Which nodes can reach an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reach {
    /// All nodes.
    Everywhere,
    /// Only nodes on this machine. According to the metadata store, no node on another machine needs the
    /// address.
    LocalAndEnough,
    /// Only nodes on this machine. Nodes on other machines need the address, too, and would take this node
    /// for dead.
    LocalButNeededElsewhere,
}

/// Refuses an address that the cluster's other machines cannot reach. For an engine, and while the cluster
/// has no other machines, this only logs a warning. `published` is the address that other nodes get.
pub(crate) fn check(
    options: &Run,
    published: SocketAddr,
    meta: &dyn MetaStore,
) -> anyhow::Result<()> {
    if options.one_machine {
        return Ok(());
    }

    // This machine's address, as its connection to etcd shows it. If that is the loopback address, all nodes
    // that use this etcd are on this machine.
    let Some(own) =
        halfmoon_meta::own_address_towards(&options.meta).filter(|own| !own.is_loopback())
    else {
        return Ok(());
    };

    let role = options.role.into();
    let reach = judge(role, NodeId(options.node), published, &nodes::list(meta)?);
    let danger = format!(
        "this node would publish the address {published}, which other machines cannot reach: start it with \
         {}; or with --one-machine, if all nodes of the cluster run on this machine",
        remedy(options.role, published, own)
    );

    match reach {
        Reach::Everywhere => {}
        Reach::LocalAndEnough => tracing::warn!("{danger}"),
        Reach::LocalButNeededElsewhere => anyhow::bail!(danger),
    }
    Ok(())
}

/// Decides which of the nodes in the metadata store can reach `published`. No other node needs to connect to
/// an engine, and perhaps only a proxy on its own machine calls it.
fn judge(role: Role, node: NodeId, published: SocketAddr, known: &[NodeEntry]) -> Reach {
    let is_local = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
    if !is_local(published.ip()) {
        return Reach::Everywhere;
    }

    let is_elsewhere = |entry: &NodeEntry| {
        entry.role() != Role::Engine && entry.node() != node && !is_local(entry.address.ip())
    };
    if role != Role::Engine && known.iter().any(is_elsewhere) {
        Reach::LocalButNeededElsewhere
    } else {
        Reach::LocalAndEnough
    }
}

/// The flag that gives the node an address that others can reach. `own` is this machine's address.
fn remedy(role: RoleName, published: SocketAddr, own: IpAddr) -> String {
    let address = SocketAddr::new(own, published.port());
    match (role, published.ip().is_unspecified()) {
        (_, true) => format!("--advertise {address}"),
        (RoleName::Engine, false) => format!("--http {address}"),
        (RoleName::Sequencer | RoleName::Storage, false) => format!("--listen {address}"),
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::Incarnation;

    use super::*;

    fn storage(node: u32, address: &str) -> NodeEntry {
        NodeEntry::new(Role::Storage, NodeId(node), Incarnation(1), address.parse().unwrap())
    }

    #[test]
    fn a_local_address_is_refused_only_if_other_machines_have_nodes() {
        let loopback = "127.0.0.1:7101".parse().unwrap();
        let unspecified = "0.0.0.0:7101".parse().unwrap();
        let public = "192.0.2.4:7101".parse().unwrap();
        let node = NodeId(4);

        let elsewhere = [storage(1, "192.0.2.1:7101"), storage(2, "192.0.2.2:7101")];
        assert_eq!(
            judge(Role::Storage, node, loopback, &elsewhere),
            Reach::LocalButNeededElsewhere
        );
        assert_eq!(
            judge(Role::Sequencer, node, unspecified, &elsewhere),
            Reach::LocalButNeededElsewhere
        );
        assert_eq!(judge(Role::Storage, node, public, &elsewhere), Reach::Everywhere);
        assert_eq!(judge(Role::Engine, node, loopback, &elsewhere), Reach::LocalAndEnough);

        let own_earlier_entry = [storage(4, "192.0.2.4:7101")];
        assert_eq!(judge(Role::Storage, node, loopback, &own_earlier_entry), Reach::LocalAndEnough);
        let same_machine = [storage(1, "127.0.0.1:7102")];
        assert_eq!(judge(Role::Storage, node, loopback, &same_machine), Reach::LocalAndEnough);
    }
}
