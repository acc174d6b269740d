//! Chooses the *cut*, the position where the log of a backup ends, and the views of the state that fit it.
//!
//! A *view* is a snapshot of a storage node's state store. The nodes take their views at almost the same
//! moment, while engines go on writing. With its view, a node reports two positions:
//!
//! - `end`: how much of the log the node had when it took the view.
//! - `latest`: no write in the view comes from a function that had seen more of the log than this.
//!
//! A view fits a cut if `latest <= cut <= end`. A backup has the log up to the cut, and enough views that fit
//! the cut. Then these rules hold:
//!
//! - K1. *Nothing is missing.* A function waits until its write is acknowledged. Only then does it append a
//!   record, or send a reply, that depends on the write. So by the time a node had the record at the cut,
//!   each write that the log up to the cut depends on was on a quorum. The backup has enough views to include
//!   a member of every quorum.
//! - K2. *Nothing is from the future.* No view has a write whose function had seen a record after the cut. So
//!   a restored cluster has none of these later writes, and they have overwritten nothing that it needs. A
//!   function that had seen no such record goes on from the cut in the restored cluster, and makes the same
//!   writes again.
//! - K3. *Such a cut can always be made.* For that, the backup names a position that no node has yet. Each
//!   node takes its view when its log reaches the position, and only then flushes the record there. Until a
//!   quorum has taken views, the position is not committed, so no function has seen it. So all views of this
//!   quorum fit the position.

use halfmoon_wire::{NodeId, SeqNum, StateView, broken};

/// The end of a backup's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cut {
    pub(crate) position: SeqNum,
    /// The indexes of the views that fit.
    pub(crate) views: Vec<usize>,
}

/// Finds the latest cut that at least `needed` views fit.
pub(crate) fn choose(views: &[StateView], needed: usize) -> Option<Cut> {
    // The log of an older epoch may differ from that of the latest one.
    let epoch = views.iter().map(|view| view.epoch).max()?;
    let mut ends: Vec<SeqNum> = views.iter().map(|view| view.end).collect();
    ends.sort_unstable_by(|a, b| b.cmp(a));

    for position in ends {
        let mut fitting = Vec::new();
        for (index, view) in views.iter().enumerate() {
            let has_the_log = position <= view.end || broken!(CutBeyondViews);
            let has_no_later_writes = view.latest <= position || broken!(CutBeforeWrites);
            if view.epoch == epoch && has_the_log && has_no_later_writes {
                fitting.push(index);
            }
        }
        if fitting.len() >= needed {
            return Some(Cut { position, views: fitting });
        }
    }

    None
}

/// Says why these views have no cut: one reason for each node whose view does not fit.
pub(crate) fn misfits(views: &[(NodeId, StateView)]) -> Vec<String> {
    let epoch = views.iter().map(|(_, view)| view.epoch).max().unwrap_or_default();
    let of_epoch = views.iter().filter(|(_, view)| view.epoch == epoch);
    let latest = of_epoch.filter(|(_, view)| view.latest <= view.end).map(|(_, view)| view.latest);
    let latest = latest.max().unwrap_or_default();

    let misfit = |(node, view): &(NodeId, StateView)| {
        let why = if view.epoch < epoch {
            format!("is still in epoch {}, and others are in epoch {epoch}", view.epoch)
        } else if view.end < view.latest.max(latest) {
            let (end, needed) = (view.end, view.latest.max(latest));
            format!("has the log only up to position {end}, but the state needs it up to {needed}")
        } else {
            return None;
        };
        Some(format!("{node} {why}"))
    };
    views.iter().filter_map(misfit).collect()
}

#[cfg(test)]
mod tests;
