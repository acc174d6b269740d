//! The *lineage* of a root: what it takes over from its earlier runs, and from the root that has started it.
//!
//! - N1. The names of callees and of detached roots follow from the root's first run, and from the number of
//!   the call among all that the caller has ever begun. Random numbers follow from these names, and so do the
//!   keys that a function gives to others. A later run has a position of the log in its id, which differs in
//!   a restored cluster. If names followed from that, a call from a backup would pay again, under a new key.
//! - N2. A child is a part of its parent's call, so it sees the same deployment.
//! - N3. A spawned root sees the deployment that was current when its spawner began. With the newest one, old
//!   input would meet new code. With the spawner's own, a loop that spawns its next round would never get new
//!   code. A delayed start sees the deployment that is current at its time.
//! - N4. Whatever a root starts has the root's cause. So the guard of an adoption holds for it, too.
//!
//! A person who resumes a root with the current version moves all three positions there.

use halfmoon_wire::payload::{Launch, Lineage};
use halfmoon_wire::wait::Image;
use halfmoon_wire::{InstanceId, RunId, SeqNum};

use crate::{Attempt, Ops, ids};

/// The positions of a [`Lineage`], as they count for a root.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Positions {
    /// The root sees functions and tables as they were declared here.
    pub declared_at: SeqNum,
    /// The roots that it spawns see them as they were declared here.
    pub spawns_at: SeqNum,
    /// The root's work was decided on here.
    pub caused_at: SeqNum,
}

impl Positions {
    /// The positions of a root that has taken over nothing, and has first begun at `began`.
    #[must_use]
    pub const fn all(began: SeqNum) -> Self {
        Self { declared_at: began, spawns_at: began, caused_at: began }
    }

    /// The positions of a root that has first begun at `began`, and may have a chosen version.
    fn new(lineage: &Lineage, began: SeqNum, chosen_version: Option<SeqNum>) -> Self {
        let inherited = Self {
            declared_at: lineage.declared_at.unwrap_or(began),
            spawns_at: lineage.spawns_at.unwrap_or(began),
            caused_at: lineage.caused_at.unwrap_or(began),
        };
        chosen_version.map_or(inherited, Self::all)
    }

    /// The positions of a suspended root.
    #[must_use]
    pub fn of(image: &Image) -> Self {
        Self::new(&image.init.lineage, image.declared_at, image.chosen_version)
    }

    /// The earliest position. If anything was deployed after it, the current version changes something.
    #[must_use]
    pub fn earliest(self) -> SeqNum {
        self.declared_at.min(self.caused_at)
    }

    /// The lineage of a root that this one starts in this way (N2 to N4).
    #[must_use]
    pub fn passed_on(self, launch: Launch) -> Lineage {
        let (declared_at, spawns_at) = match launch {
            Launch::ChildOf(_) => (Some(self.declared_at), Some(self.spawns_at)),
            // With its spawner's deployment, a loop of spawned roots would never get new code.
            Launch::Plain if halfmoon_wire::broken!(SpawnKeepsDeployment) => {
                (Some(self.declared_at), Some(self.declared_at))
            }
            Launch::Plain => (Some(self.spawns_at), None),
            Launch::Delayed(_) => (None, None),
        };
        let caused_at = Some(self.caused_at);
        Lineage { declared_at, spawns_at, caused_at, ..Lineage::default() }
    }
}

impl<O: Ops> Attempt<O> {
    /// The positions of this root.
    #[must_use]
    pub fn positions(&self) -> Positions {
        Positions::new(&self.identity.lineage, self.first_began(), self.chosen_version)
    }

    /// The positions as of which this root may run functions, unless a version is chosen.
    pub fn deployments(&self) -> impl Iterator<Item = SeqNum> + use<O> {
        self.identity.lineage.deployments().chain([self.first_began()])
    }

    /// Counts a call that the driver has answered from the journal, because an earlier run has begun it.
    pub const fn note_replayed_call(&mut self) {
        self.replayed_calls += 1;
    }

    /// The name of the callee or the detached root that has this number in the present run (N1).
    pub(crate) fn name_of_call(&self, call: u32) -> InstanceId {
        let identity = &self.identity;
        match identity.lineage.first_run {
            Some(first_run) => {
                ids::callee(first_run, identity.known_as, self.replayed_calls + call)
            }
            None => ids::callee(identity.run, identity.instance, call),
        }
    }
}

/// The lineage of the run that follows the run `before` (N1). A root of a release without lineages gets
/// one here. Its earlier names are in its journals or its history, and so stay.
pub(crate) fn after_run(lineage: Lineage, before: RunId) -> Lineage {
    let first_run = lineage.first_run.or((!broken!(NamesFollowRun)).then_some(before));
    Lineage { first_run, ..lineage }
}
