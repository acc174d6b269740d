//! `halfmoon found`: founds a cluster for nodes on several machines.

use std::process::ExitCode;

use halfmoon_meta::{
    Authentication, ClusterError, ClusterInfo, Durability, MetaStore, cluster, recover,
};
use halfmoon_wire::NodeId;
use serde_json::json;

use crate::cli::Found;
use crate::commands::print;

/// The settings that are chosen when a cluster is founded.
#[derive(Clone, Copy)]
struct Terms {
    durability: Durability,
    authentication: Authentication,
}

/// The cluster in the metadata store.
#[derive(PartialEq, Eq, Debug)]
struct Founded {
    info: ClusterInfo,
    /// Whether this run of the command has founded the cluster, not an earlier run.
    is_new: bool,
}

pub(crate) fn run(options: &Found) -> anyhow::Result<ExitCode> {
    let store = halfmoon_meta::open(&options.meta)?;
    let members: Vec<NodeId> = options.members.iter().copied().map(NodeId).collect();
    let authentication = if options.without_authentication {
        Authentication::NotRequired
    } else {
        Authentication::Required
    };

    let terms = Terms { durability: options.durability.into(), authentication };
    let Founded { info, is_new } = found_or_read(&*store, terms, &members)?;

    let names = info.members.nodes().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let is_open = info.authentication == Authentication::NotRequired;
    if options.json {
        let members: Vec<u32> = info.members.nodes().iter().map(|node| node.0).collect();
        print(
            &json!({
                "founded": is_new,
                "cluster": format!("{:032x}", info.id()),
                "members": members,
                "authentication": info.authentication,
            })
            .to_string(),
        );
        return Ok(ExitCode::SUCCESS);
    }

    if is_new {
        print(&format!(
            "founded a cluster with the storage nodes {names}; next: `halfmoon run` for each node, \
             with --meta {}",
            options.meta
        ));
    } else {
        print(&format!("the cluster was there already, with the storage nodes {names}"));
    }

    if is_open {
        print(
            "it does not require authentication: let no other machine reach the ports of its nodes and of \
             its metadata store",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Founds the cluster, or reads the one that an earlier run has founded on the same terms.
fn found_or_read(
    store: &dyn MetaStore,
    terms: Terms,
    members: &[NodeId],
) -> anyhow::Result<Founded> {
    let info = match cluster::read(store) {
        Err(ClusterError::NoCluster) => {
            anyhow::ensure!(
                recover::reports(store)?.is_empty(),
                "storage nodes have the data of a cluster that this metadata store has lost; nothing was \
                 changed. `halfmoon recover` brings that cluster back. A new one needs another store, or \
                 another prefix in etcd"
            );
            let Terms { durability, authentication } = terms;
            let id = cluster::random_id()?;
            match cluster::create_with(store, id, durability, authentication, members) {
                // Another run of the command was faster.
                Err(ClusterError::Exists { .. }) => cluster::read(store)?,
                created => return Ok(Founded { info: created?, is_new: true }),
            }
        }
        existing => existing?,
    };
    ensure_same(&info, terms, members)?;
    Ok(Founded { info, is_new: false })
}

/// Fails if the existing cluster was founded on other terms or with other members. Two differences are
/// allowed: members may have been replaced since, and a cluster of an earlier release requires no
/// authentication.
fn ensure_same(info: &ClusterInfo, terms: Terms, members: &[NodeId]) -> anyhow::Result<()> {
    let durability = match info.durability {
        Durability::Flush => "flush",
        Durability::MemoryQuorum => "memory-quorum",
    };
    anyhow::ensure!(
        info.durability == terms.durability,
        "there is a cluster already, founded with --durability {durability}; nothing was changed"
    );
    anyhow::ensure!(
        terms.authentication == Authentication::Required
            || info.authentication == Authentication::NotRequired,
        "there is a cluster already, which requires authentication; nothing was changed"
    );

    let mut sorted = members.to_vec();
    sorted.sort_unstable();
    anyhow::ensure!(
        !info.is_as_founded() || info.members.nodes() == sorted,
        "there is a cluster already, with the storage nodes {:?}; nothing was changed",
        info.members.nodes().iter().map(|node| node.0).collect::<Vec<_>>()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use halfmoon_meta::FileStore;

    use super::*;

    const TERMS: Terms =
        Terms { durability: Durability::Flush, authentication: Authentication::Required };

    #[test]
    fn founding_again_changes_nothing_and_other_terms_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let three = [3, 1, 2].map(NodeId);
        let first = found_or_read(&store, TERMS, &three).unwrap();
        assert!(first.is_new && first.info.authentication == Authentication::Required);
        let second = found_or_read(&store, TERMS, &three).unwrap();
        assert_eq!((second.info.id(), second.is_new), (first.info.id(), false));

        let refusal = |terms, members: [u32; 3]| {
            found_or_read(&store, terms, &members.map(NodeId)).unwrap_err().to_string()
        };
        let from_memory = Terms { durability: Durability::MemoryQuorum, ..TERMS };
        let why = refusal(from_memory, [1, 2, 3]);
        assert!(why.contains("--durability flush"), "{why}");
        let open = Terms { authentication: Authentication::NotRequired, ..TERMS };
        let why = refusal(open, [1, 2, 3]);
        assert!(why.contains("requires authentication"), "{why}");
        let why = refusal(TERMS, [1, 2, 4]);
        assert!(why.contains("[1, 2, 3]"), "{why}");

        // A playbook still names the first members after one was replaced.
        cluster::take_epoch(&store, NodeId(10), halfmoon_wire::Epoch(0)).unwrap();
        cluster::replace_member(&store, NodeId(2), NodeId(4)).unwrap();
        assert!(!found_or_read(&store, TERMS, &three).unwrap().is_new);
    }

    #[test]
    fn a_cluster_of_an_earlier_release_stays_without_authentication() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let three = [1, 2, 3].map(NodeId);
        let info = cluster::create(&store, 7, Durability::Flush, &three).unwrap();
        assert_eq!(found_or_read(&store, TERMS, &three).unwrap(), Founded { info, is_new: false });
    }
}
