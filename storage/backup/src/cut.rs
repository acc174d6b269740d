//! Chooses the *cut*, the position where the log of a backup ends, and the snapshots of the state that fit
//! it.
//!
//! A *snapshot* is a storage node's state store at one moment. The nodes take their snapshots at almost the
//! same moment, while engines go on writing. With its snapshot, a node reports two positions:
//!
//! - `end`: how much of the log the node had when it took the snapshot.
//! - `latest`: no write in the snapshot comes from a function that had seen more of the log than this.
//!
//! A snapshot fits a cut if `latest <= cut <= end`. A backup has the log up to the cut, and enough snapshots
//! that fit the cut. Then these rules hold:
//!
//! - K1. *Nothing is missing.* A function waits until its write is acknowledged. Only then does it append a
//!   record, or send a reply, that depends on the write. So by the time a node had the record at the cut,
//!   each write that the log up to the cut depends on was on a quorum. The backup has enough snapshots to
//!   include a member of every quorum.
//! - K2. *Nothing is from the future.* No snapshot has a write whose function had seen a record after the
//!   cut. So a restored cluster has none of these later writes, and they have overwritten nothing that it
//!   needs. A function that had seen no such record goes on from the cut in the restored cluster, and makes
//!   the same writes again.
//! - K3. *Such a cut can always be made.* For that, the backup names a position that no node has yet. Each
//!   node takes its snapshot when its log reaches the position, and only then flushes the record there. Until
//!   a quorum has taken snapshots, the position is not committed, so no function has seen it. So all
//!   snapshots of this quorum fit the position.

use halfmoon_wire::{BackupSnapshot, NodeId, SeqNum, broken};

/// The end of a backup's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cut {
    pub(crate) position: SeqNum,
    /// The indexes of the snapshots that fit.
    pub(crate) snapshots: Vec<usize>,
}

/// Finds the latest cut that at least `needed` snapshots fit.
pub(crate) fn choose(snapshots: &[BackupSnapshot], needed: usize) -> Option<Cut> {
    // The log of an older epoch may differ from that of the latest one.
    let epoch = snapshots.iter().map(|snapshot| snapshot.epoch).max()?;
    let mut ends: Vec<SeqNum> = snapshots.iter().map(|snapshot| snapshot.end).collect();
    ends.sort_unstable_by(|a, b| b.cmp(a));

    for position in ends {
        let mut fitting = Vec::new();
        for (index, snapshot) in snapshots.iter().enumerate() {
            let has_the_log = position <= snapshot.end || broken!(CutBeyondSnapshots);
            let has_no_later_writes = snapshot.latest <= position || broken!(CutBeforeWrites);
            if snapshot.epoch == epoch && has_the_log && has_no_later_writes {
                fitting.push(index);
            }
        }
        if fitting.len() >= needed {
            return Some(Cut { position, snapshots: fitting });
        }
    }

    None
}

/// Says why these snapshots have no cut: one reason for each node whose snapshot does not fit.
pub(crate) fn misfits(snapshots: &[(NodeId, BackupSnapshot)]) -> Vec<String> {
    let epoch = snapshots.iter().map(|(_, snapshot)| snapshot.epoch).max().unwrap_or_default();
    let of_epoch = snapshots.iter().filter(|(_, snapshot)| snapshot.epoch == epoch);
    let latest = of_epoch
        .filter(|(_, snapshot)| snapshot.latest <= snapshot.end)
        .map(|(_, snapshot)| snapshot.latest);
    let latest = latest.max().unwrap_or_default();

    let misfit = |(node, snapshot): &(NodeId, BackupSnapshot)| {
        let why = if snapshot.epoch < epoch {
            format!("is still in epoch {}, and others are in epoch {epoch}", snapshot.epoch)
        } else if snapshot.end < snapshot.latest.max(latest) {
            let (end, needed) = (snapshot.end, snapshot.latest.max(latest));
            format!("has the log only up to position {end}, but the state needs it up to {needed}")
        } else {
            return None;
        };
        Some(format!("{node} {why}"))
    };
    snapshots.iter().filter_map(misfit).collect()
}

#[cfg(test)]
mod tests;
