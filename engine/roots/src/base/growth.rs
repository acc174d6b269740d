//! Decides what an engine refuses while storage nodes lack room. Reads, deletions, drops, cancels and the
//! ends of calls are never refused: they need the room that is saved here.
//!
//! A storage node cannot refuse a record, and does not know which call a value belongs to. So the engines
//! refuse, before anything is sent.

use halfmoon_wire::{NodeId, Shortage, broken};

use super::Base;

/// A value or an input of more bytes than this is refused one degree sooner.
const SMALL_MAX_BYTES: usize = 16 << 10;

/// Something that takes room on the disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Growth {
    /// Many objects are written from outside, or are converted by a switch.
    Bulk,
    /// A deployment. It may bring the function that deletes.
    Binary,
    /// This many bytes of a request that has had no effect yet, and so can be refused as a whole.
    New(usize),
    /// This many bytes of a call that has begun.
    Begun(usize),
    /// The records and the result of a new call, which may only read or delete.
    Call,
}

impl Growth {
    /// The least shortage in which this is refused.
    const fn refused_from(self) -> Shortage {
        match self {
            Self::Call | Self::Begun(..=SMALL_MAX_BYTES) => Shortage::Dire,
            Self::Binary | Self::Begun(_) | Self::New(..=SMALL_MAX_BYTES) => Shortage::Severe,
            Self::Bulk | Self::New(_) => Shortage::Mild,
        }
    }

    /// The members for whose sake this is refused. There are none if a quorum has room. A member that cannot
    /// be reached is given as `None`.
    fn hindered_by(self, members: &[(NodeId, Option<Shortage>)]) -> Vec<NodeId> {
        let reached = members.iter().filter_map(|(node, shortage)| Some((*node, (*shortage)?)));
        let (short, roomy): (Vec<_>, Vec<_>) =
            reached.partition(|(_, shortage)| *shortage >= self.refused_from());
        if roomy.len() > members.len() / 2 && !broken!(OneFullMemberRefuses) {
            return Vec::new();
        }
        short.into_iter().map(|(node, _)| node).collect()
    }
}

impl Base {
    /// Says why the cluster has no room for this, if it has none.
    pub(crate) fn check_room(&self, growth: Growth) -> Result<(), String> {
        if !self.log.has_shortage() {
            return Ok(());
        }
        let lost = self.log.members_without_lane();
        let members = self.log.troubles_of_members().into_iter();
        let members =
            members.map(|(node, told)| (node, (!lost.contains(&node)).then_some(told.shortage)));
        let nodes = growth.hindered_by(&members.collect::<Vec<_>>());
        if nodes.is_empty() {
            return Ok(());
        }

        let nodes: Vec<_> = nodes.iter().map(|node| format!("storage node {node}")).collect();
        Err(format!(
            "the disk is full on {}; delete objects, drop a table, or add room",
            nodes.join(" and ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::broken;

    use super::*;

    fn hindered(growth: Growth, shortages: [Option<Shortage>; 3]) -> Vec<u32> {
        let members: Vec<_> = (1..).map(NodeId).zip(shortages).collect();
        growth.hindered_by(&members).iter().map(|node| node.0).collect()
    }

    #[test]
    fn growth_is_refused_only_if_each_quorum_needs_a_member_without_room() {
        let [roomy, mild, _, dire] = Shortage::ALL.map(Some);
        assert_eq!(hindered(Growth::Bulk, [dire, roomy, mild]), [1, 3]);
        assert_eq!(hindered(Growth::Bulk, [None, roomy, mild]), [3]);
        assert!(hindered(Growth::Call, [dire, roomy, mild]).is_empty());
        assert!(hindered(Growth::Bulk, [None, None, roomy]).is_empty());

        let goes_on = || hindered(Growth::Bulk, [dire, roomy, roomy]).is_empty();
        assert!(goes_on());
        broken::set(Some("OneFullMemberRefuses"));
        assert!(!goes_on());
        broken::set(None);
    }

    #[test]
    fn a_call_that_has_begun_may_write_what_a_new_one_may_not() {
        for bytes in [0, SMALL_MAX_BYTES, SMALL_MAX_BYTES + 1] {
            let shortages = [Some(Growth::New(bytes).refused_from()); 3];
            assert!(hindered(Growth::Begun(bytes), shortages).is_empty());
            assert!(hindered(Growth::Call, shortages).is_empty());
        }
    }
}
