//! What a directory remembers of its own past, and of its cluster.

use halfmoon_wire::{NodeId, broken};
use serde::{Deserialize, Serialize};

use super::{Admission, Mark, Progress, key};
use crate::{ClusterError, ClusterInfo, MetaStore, typed};

/// A directory remembers this many places. It gets a new one with each boot. So a metadata store from a
/// backup names a place that is still known.
const PLACES_MAX: usize = 256;

/// The contents of the file `history` in the directory of a storage node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// The [generation](Mark::generation) of the directory.
    pub(super) generation: u64,
    /// Where the directory has served, the latest place last (D5).
    places: Vec<u64>,
    /// How far the directory had got when it left some of these places (D6).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    departures: Vec<(u64, Progress)>,
    /// The record of the cluster, as the node has last read it.
    pub record: Option<ClusterInfo>,
    /// The mark that has shown that the directory is old. So it stays old if the store forgets that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) newer: Option<Mark>,
}

impl History {
    /// Parses the file of a directory that belongs to this cluster. `None` if it is damaged.
    #[must_use]
    pub fn parse(bytes: &[u8], cluster: u128) -> Option<Self> {
        let mut history: Self = serde_json::from_slice(bytes).ok()?;
        history.record.take_if(|record| record.id() != cluster);
        history.newer.take_if(|_| history.record.is_none());
        Some(history)
    }

    /// The contents of the file.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and lists can be written as JSON")
    }

    /// Whether the directory was found to be old.
    #[must_use]
    pub const fn is_old(&self) -> bool {
        self.newer.is_some()
    }

    /// Remembers the mark of the node, once an entrant has to wait for the other members.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn note_old(
        &mut self,
        store: &dyn MetaStore,
        cluster: u128,
        node: NodeId,
    ) -> Result<(), ClusterError> {
        if self.newer.is_none() && !broken!(OldDirectoryForgets) {
            self.newer = typed::read(store, &key(cluster, node))?;
        }
        Ok(())
    }

    /// Notes that a process is about to serve from the directory. Returns whether the history has changed. It
    /// then has to be durable before [`Keeper::begin`](super::Keeper::begin).
    pub fn note(&mut self, admission: &Admission) -> bool {
        let before = self.clone();
        self.newer = None;
        if let Some(mark) = admission.mark.as_ref().filter(|it| it.generation > self.generation) {
            (self.generation, self.places) = (mark.generation, vec![mark.place]);
            self.departures.clear();
        }

        let place = admission.process.place;
        if !self.places.contains(&place) {
            self.places.push(place);
            self.places.drain(..self.places.len().saturating_sub(PLACES_MAX));
        }
        if let Some(mark) = admission.mark.as_ref().filter(|it| self.departure(it.place).is_none())
        {
            self.departures.push((mark.place, admission.progress));
        }
        self.departures.retain(|(left, _)| *left != place && self.places.contains(left));
        before != *self
    }

    /// Whether the directory, which has got as far as `progress`, is at least as new as the mark (D2).
    pub(super) fn reaches(&self, mark: &Mark, progress: &Progress) -> bool {
        let has_served_there = self.places.contains(&mark.place) || broken!(ForkedDiskTrusted);
        // What the directory has written in later places does not make up for what it lacks from that one.
        let departure = self.departure(mark.place).filter(|_| !broken!(LaterWritesCount));
        let progress = departure.unwrap_or(progress);
        self.generation > mark.generation
            || self.generation == mark.generation
                && has_served_there
                && progress.covers(&mark.progress)
    }

    fn departure(&self, place: u64) -> Option<&Progress> {
        self.departures.iter().find(|(left, _)| *left == place).map(|(_, progress)| progress)
    }
}
