//! What a directory remembers of its own past, and of its cluster.

use halfmoon_wire::broken;
use serde::{Deserialize, Serialize};

use super::{Admission, Mark, Progress};
use crate::ClusterInfo;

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
    /// The record of the cluster, as the node has last read it.
    pub record: Option<ClusterInfo>,
}

impl History {
    /// Parses the file of a directory that belongs to this cluster. `None` if it is damaged.
    #[must_use]
    pub fn parse(bytes: &[u8], cluster: u128) -> Option<Self> {
        let mut history: Self = serde_json::from_slice(bytes).ok()?;
        history.record.take_if(|record| record.id() != cluster);
        Some(history)
    }

    /// The contents of the file.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and lists can be written as JSON")
    }

    /// Notes that a process is about to serve from the directory. Returns whether the history has changed. It
    /// then has to be durable before [`Keeper::begin`](super::Keeper::begin).
    pub fn note(&mut self, admission: &Admission) -> bool {
        let before = (self.generation, self.places.clone());
        if let Some(mark) = admission.mark.as_ref().filter(|it| it.generation > self.generation) {
            (self.generation, self.places) = (mark.generation, vec![mark.place]);
        }

        let place = admission.process.place;
        if !self.places.contains(&place) {
            self.places.push(place);
            self.places.drain(..self.places.len().saturating_sub(PLACES_MAX));
        }
        before != (self.generation, self.places.clone())
    }

    /// Whether the directory, which has got as far as `progress`, is at least as new as the mark (D2).
    pub(super) fn reaches(&self, mark: &Mark, progress: &Progress) -> bool {
        let has_served_there = self.places.contains(&mark.place) || broken!(ForkedDiskTrusted);
        self.generation > mark.generation
            || self.generation == mark.generation
                && has_served_there
                && progress.covers(&mark.progress)
    }
}
