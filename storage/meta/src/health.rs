//! What is wrong with a store that answers, and what its marks say of storage nodes. `halfmoon status` shows
//! these problems, and sequencers count them for an alert.

use std::time::Duration;

use crate::marks::{self, Standing};
use crate::{CasError, ClusterError, Expected, MetaStore, cluster};

/// The key that is written to see whether the store takes writes.
const PROBE: &str = "probe";

/// Lists the problems of this cluster, in words. Writes to the store once.
///
/// # Errors
/// The store cannot be read.
pub fn problems(store: &dyn MetaStore, id: u128) -> Result<Vec<String>, ClusterError> {
    // The record is read second, so it has each epoch that a mark names.
    let marks = marks::list(store, id)?;
    let found = match cluster::find(store) {
        Err(ended @ ClusterError::Ended) => return Ok(vec![ended.to_string()]),
        found => found?,
    };
    let Some(info) = found.filter(|info| info.id() == id) else {
        let lost = "the metadata store has lost this cluster: run `halfmoon recover`";
        return Ok(vec![lost.to_owned()]);
    };

    let mut problems = Vec::new();
    if marks.iter().any(|(_, mark)| mark.progress.promised > info.epoch().0) {
        problems.push("the metadata store is behind the storage nodes".to_owned());
    }
    let probe = store.get(PROBE)?;
    match store.compare_and_set(PROBE, Expected::of(probe.as_ref()), b"true") {
        // After a conflict, the store has just taken the write of another node.
        Ok(_) | Err(CasError::Conflict { .. }) => {}
        Err(CasError::Failed(error) | CasError::Unknown { source: error }) => problems.push(
            format!("the metadata store takes no writes, so no sequencer can take over ({error})"),
        ),
    }

    for (node, mark) in marks.iter().filter(|(node, _)| info.is_needed(*node)) {
        match mark.standing {
            Standing::Old { .. } => problems.push(format!(
                "storage node {node} has an old disk, and is rebuilt once it and the other members run"
            )),
            Standing::Ahead => problems.push(format!(
                "storage node {node} has committed records that the cluster has lost: keep its disk"
            )),
            Standing::Serving | Standing::Asked | Standing::Stopped | Standing::Emptied => {}
        }
    }
    Ok(problems)
}

/// Names the members of the store that are down. It waits for their answers for at most `within`, and
/// otherwise goes by those to the call before.
#[must_use]
pub fn problems_of_members(store: &dyn MetaStore, within: Duration) -> Vec<String> {
    let problem = |member| format!("the member of etcd at {member} does not answer");
    store.members_down(within).into_iter().map(problem).collect()
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::NodeId;

    use super::*;
    use crate::{Durability, FileStore};

    #[test]
    fn a_store_without_the_cluster_and_an_old_disk_are_problems() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let of = |cluster| problems(&store, cluster).unwrap().join("; ");
        assert!(of(7).contains("has lost this cluster"));

        cluster::create(&store, 7, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
        assert_eq!(of(7), "");
        assert!(of(8).contains("has lost this cluster"));
        marks::leave_out(&store, 7, NodeId(2), 1).unwrap();
        assert!(of(7).starts_with("storage node 2 has an old disk"));
    }
}
