//! Creates a new cluster from a backup.
//!
//! The cluster is founded in an empty metadata store. It has an id of its own, so nodes of the old cluster
//! cannot take part in it. Then the directory of each storage node is filled. All directories get the same
//! content.

use std::path::PathBuf;

use halfmoon_meta::restored::{self, Origin};
use halfmoon_meta::{ClusterError, ClusterInfo, MetaStore, pause};
use halfmoon_storage::{DirectoryFiller, FilledDirectory, LogBeginning, Restoration, RoleConfig};
use halfmoon_wire::{Epoch, EpochStart, Incarnation, NodeId, SeqNum};

use crate::check::{Content, read_log, read_state};
use crate::manifest::Manifest;
use crate::parts::Entry;
use crate::unfinished::Counter;
pub use crate::unfinished::Unfinished;
use crate::{Backup, BackupError};

/// A cluster that was founded from a backup.
pub struct NewCluster {
    /// The record of the cluster in the metadata store.
    pub info: ClusterInfo,
    /// Whether this call of [`restore`] has completed at least one directory.
    pub has_filled_any: bool,
    /// What goes on in the cluster. `None` if this call did not have to read the backup.
    pub unfinished: Option<Unfinished>,
}

/// Founds a cluster whose storage nodes are `members`, and fills the directories of some or all of them.
/// The cluster is [paused](pause) if the backup has calls or schedules, and always with `is_paused`.
/// `progress` is called with the number of bytes that were read so far.
///
/// The function can be called again, on this machine or on another one. It then does only the work that is
/// left.
///
/// # Errors
/// Fails if there is a cluster already, the backup is damaged, or a directory cannot be used.
pub fn restore(
    backup: &Backup,
    meta: &dyn MetaStore,
    members: &[NodeId],
    directories: &[(NodeId, PathBuf)],
    is_paused: bool,
    progress: impl FnMut(u64),
) -> Result<NewCluster, BackupError> {
    let manifest = &backup.manifest;
    if let Some((node, _)) = directories.iter().find(|(node, _)| !members.contains(node)) {
        return Err(no_member(*node, members));
    }
    let info = restored::create(meta, &manifest.origin(), members)?;
    // An engine may start before the backup is read, and only asks then. So the pause comes first.
    let mut is_restored = true;
    for (node, _) in directories {
        is_restored &= restored::directory(meta, *node)?.is_none_or(|it| it.is_whole);
    }
    if is_paused || !is_restored {
        pause::begin(meta)?;
    }

    let mut unfilled = Vec::new();
    let mut filled = Vec::new();
    for (node, path) in directories {
        let node = *node;
        // An earlier call may have founded the cluster with other members.
        let directory = restored::directory(meta, node)?
            .ok_or_else(|| no_member(node, &info.members.nodes()))?;
        let mut config = RoleConfig::new(path.clone(), node, info.id());
        if directories.len() == 1 {
            config.state_parts = Some(halfmoon_storage::parts_of_machine());
        }
        // A node gets only one restored directory. It is an error if a different one was filled before.
        if directory.is_whole && !FilledDirectory::exists(&config) {
            return Err(ClusterError::RestoredBefore { node: node.0 }.into());
        }

        match DirectoryFiller::begin(&config, directory.log, &manifest.beginning())? {
            Restoration::Unfilled(filler) => unfilled.push((node, filler)),
            Restoration::Filled(complete) => filled.push((node, complete)),
            Restoration::Published => {}
        }
    }

    let unfinished = fill(backup, &mut unfilled, progress)?;
    if !is_paused && unfinished == Some(Unfinished::default()) {
        pause::end(meta)?;
    }
    for (node, filler) in unfilled {
        filled.push((node, filler.finish(SeqNum(manifest.folded))?));
    }

    let has_filled_any = !filled.is_empty();
    for (node, complete) in filled {
        publish(meta, node, complete)?;
    }
    Ok(NewCluster { info, has_filled_any, unfinished })
}

/// The error for a node that is not among `members`.
fn no_member(node: NodeId, members: &[NodeId]) -> BackupError {
    let members = members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    BackupError::NotAMember { node: node.0, members }
}

/// Writes the backup to each of these directories, except for the parts of the state that all of them have.
fn fill(
    backup: &Backup,
    directories: &mut [(NodeId, Box<DirectoryFiller>)],
    mut progress: impl FnMut(u64),
) -> Result<Option<Unfinished>, BackupError> {
    let earlier = directories.iter().map(|(_, directory)| directory.earlier_parts()).min();
    let Some((earlier_parts, bookmark)) = earlier else { return Ok(None) };
    let (folded, parts) = (SeqNum(backup.manifest.folded), &backup.manifest.state[..]);
    let split = usize::try_from(earlier_parts).ok().and_then(|count| parts.split_at_checked(count));
    let ((done, rest), mut counter) = split
        .zip(Counter::with_bookmark(folded, &bookmark))
        .unwrap_or_else(|| (parts.split_at(0), Counter::new(folded)));

    let mut bytes = done.iter().map(|part| part.bytes).sum();
    let mut add = |content: Content<'_>, state_parts: Option<u64>| {
        counter.add(&content);
        for (_, directory) in &mut *directories {
            match (&content, state_parts) {
                (Content::Records(records), _) => directory.add_records(records)?,
                (Content::Entry(Entry { key, value }), _) => directory.add_value(key, value)?,
                (Content::EndOfPart(_), Some(count)) => {
                    directory.end_part(count, counter.bookmark())?
                }
                (Content::EndOfPart(_), None) => {}
            }
        }
        if let Content::EndOfPart(part) = content {
            bytes += part.bytes;
            progress(bytes);
        }
        Ok(())
    };

    read_log(backup, |content| add(content, None))?;
    let mut count = done.len() as u64;
    read_state(&backup.target, rest, |content| {
        count += u64::from(matches!(content, Content::EndOfPart(_)));
        add(content, Some(count))
    })?;
    Ok(Some(counter.finish()))
}

/// Lets the node start with its filled directory. From then on, no other directory can be filled for this
/// node.
fn publish(
    meta: &dyn MetaStore,
    node: NodeId,
    complete: FilledDirectory,
) -> Result<(), BackupError> {
    if !restored::directory(meta, node)?.is_some_and(|directory| directory.is_whole) {
        restored::mark_whole(meta, node)?;
    }
    Ok(complete.publish()?)
}

impl Manifest {
    /// What the metadata store of the new cluster takes over from the old one.
    fn origin(&self) -> Origin {
        let mut incarnations = Vec::new();
        for (node, incarnation) in &self.incarnations {
            incarnations.push((NodeId(*node), Incarnation(*incarnation)));
        }
        Origin {
            backup: self.id(),
            durability: self.durability,
            authentication: self.authentication,
            lane_version: self.lane_version,
            last_epoch: Epoch(self.epoch),
            sequencer: NodeId(self.sequencer),
            incarnations,
        }
    }

    /// Where the log of each restored node begins, and which epoch the node has promised.
    fn beginning(&self) -> LogBeginning {
        let [epoch, first] = self.start_epoch;
        LogBeginning {
            start: SeqNum(self.start),
            epoch_start: EpochStart { epoch: Epoch(epoch), first: SeqNum(first) },
            promised: Epoch(self.epoch),
        }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_meta::FileStore;

    use super::*;
    use crate::Target;

    #[test]
    fn a_restore_with_other_members_names_those_of_the_founded_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let meta = FileStore::open(directory.path()).unwrap();
        let target = Target::open(directory.path().to_str().unwrap()).unwrap();
        let backup = Backup { manifest: Manifest::without_files(), target };
        let founders = [NodeId(1), NodeId(2), NodeId(3)];
        restore(&backup, &meta, &founders, &[], false, |_| {}).unwrap();

        let directories = [(NodeId(4), directory.path().join("storage-4"))];
        let error =
            restore(&backup, &meta, &[NodeId(4)], &directories, false, |_| {}).err().unwrap();
        assert_eq!(error.to_string(), no_member(NodeId(4), &founders).to_string());
    }
}

#[cfg(test)]
mod fuzzing;
#[cfg(test)]
mod interrupted;
