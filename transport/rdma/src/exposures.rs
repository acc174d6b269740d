//! The regions that this node exposes over RDMA, and their registrations.
//!
//! A region that is withdrawn stays registered for a moment. First its peers are asked to stop writing to it,
//! and each one answers when it has done so. If the region were revoked at once, a write that is under way
//! would fail, and end the peer's lane.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_transport::{Access, LaneId, Memory, RegionId};

use crate::note::NoteKind;
use crate::verbs::{Device, Reach, Registration};

/// The time in which peers have to stop writing to a withdrawn region. After that it is revoked: a peer that
/// still writes to it loses its lane, and none of its bytes arrive.
const LEAVE_TIME: Duration = Duration::from_secs(1);

/// The exposed and the withdrawn regions, by their ids.
#[derive(Default)]
pub(crate) struct Exposures {
    exposed: BTreeMap<u32, Exposure>,
    /// The highest id that was given to a region so far.
    last_id: u32,
    /// Regions that are withdrawn and still registered.
    withdrawn: BTreeMap<u32, Withdrawn>,
}

struct Exposure {
    memory: Arc<dyn Memory>,
    access: Access,
    /// One registration for each adapter that has needed one.
    registrations: Vec<Rc<Registration>>,
}

struct Withdrawn {
    registrations: Vec<Rc<Registration>>,
    /// Lanes whose peers may still write to the region.
    lanes: Vec<LaneId>,
    /// When the region is revoked at the latest.
    deadline: Instant,
}

/// The answer to a peer that asks where a region is.
pub(crate) enum Answer {
    /// A note that says where the region is.
    Here(NoteKind),
    Withdrawn,
    /// The peer may not write there.
    Forbidden,
    /// The memory cannot be registered.
    Unregistered(io::Error),
}

impl Exposures {
    /// Adds a region under the id that it was given.
    pub(crate) fn add(&mut self, region: RegionId, memory: Arc<dyn Memory>, access: Access) {
        self.last_id = self.last_id.max(region.0);
        let registrations = Vec::new();
        self.exposed.insert(region.0, Exposure { memory, access, registrations });
    }

    /// Notes that an id was given to a region that is exposed over TCP only.
    pub(crate) fn skip(&mut self, region: RegionId) {
        self.last_id = self.last_id.max(region.0);
    }

    /// The regions that only a lane's peer may write to.
    pub(crate) fn of_lane(&self, lane: LaneId) -> Vec<u32> {
        let of_lane = |(_, exposure): &(&u32, &Exposure)| exposure.access == Access::Lane(lane);
        self.exposed.iter().filter(of_lane).map(|(region, _)| *region).collect()
    }

    /// What the peer of a lane is told about a region. Registers the region with the lane's adapter if
    /// necessary.
    pub(crate) fn answer(&mut self, region: u32, lane: LaneId, device: &Rc<Device>) -> Answer {
        let Some(exposure) = self.exposed.get_mut(&region) else {
            let has_existed = region != 0 && region <= self.last_id;
            return if has_existed { Answer::Withdrawn } else { Answer::Forbidden };
        };

        if !exposure.is_for(lane) {
            return Answer::Forbidden;
        }

        match exposure.registration(device) {
            Ok(registration) => Answer::Here(NoteKind::Exposed {
                region,
                rkey: registration.rkey(),
                address: registration.address(),
                len: registration.len() as u64,
            }),
            Err(error) => Answer::Unregistered(error),
        }
    }

    /// The registration of this memory with an adapter, if there is one. A region is registered so that peers
    /// can write to it, but the adapter can also send from there.
    pub(crate) fn registration_of(
        &self,
        memory: &Arc<dyn Memory>,
        device: &Rc<Device>,
    ) -> Option<Rc<Registration>> {
        let start = memory.words().as_ptr() as u64;
        let len = size_of_val(memory.words());
        let mut registrations = self.exposed.values().flat_map(|exposure| &exposure.registrations);
        registrations
            .find(|registration| {
                registration.address() == start
                    && registration.len() >= len
                    && registration.is_of(device)
            })
            .cloned()
    }

    /// Withdraws a region. It stays registered until the peers of `lanes` have stopped writing to it.
    ///
    /// Returns the registrations. Peers can reach the region for as long as anything holds one of them.
    pub(crate) fn withdraw(
        &mut self,
        region: RegionId,
        lanes: Vec<LaneId>,
    ) -> Vec<Rc<Registration>> {
        let Some(exposure) = self.exposed.remove(&region.0) else { return Vec::new() };
        let registrations = exposure.registrations;
        if !registrations.is_empty() && !lanes.is_empty() {
            let deadline = Instant::now() + LEAVE_TIME;
            let withdrawn = Withdrawn { registrations: registrations.clone(), lanes, deadline };
            self.withdrawn.insert(region.0, withdrawn);
        }
        registrations
    }

    /// Which peers may write to a region.
    pub(crate) fn access(&self, region: RegionId) -> Option<Access> {
        self.exposed.get(&region.0).map(|exposure| exposure.access)
    }

    /// Notes that the peer of a lane does not write to a withdrawn region any more.
    pub(crate) fn note_left(&mut self, region: u32, lane: LaneId) {
        let Some(withdrawn) = self.withdrawn.get_mut(&region) else { return };
        withdrawn.lanes.retain(|writer| *writer != lane);
        if withdrawn.lanes.is_empty() {
            self.withdrawn.remove(&region);
        }
    }

    /// Forgets a lane that is down. Its queue pair has to be destroyed by now, so that its peer cannot write
    /// any more.
    pub(crate) fn remove_lane(&mut self, lane: LaneId) {
        self.exposed.retain(|_, exposure| exposure.access != Access::Lane(lane));
        for withdrawn in self.withdrawn.values_mut() {
            withdrawn.lanes.retain(|writer| *writer != lane);
        }
        self.withdrawn.retain(|_, withdrawn| !withdrawn.lanes.is_empty());
    }

    /// Drops the registrations that were made for a lane, because it uses TCP from now on.
    pub(crate) fn drop_registrations_for(&mut self, lane: LaneId) {
        for exposure in self.exposed.values_mut() {
            if exposure.access == Access::Lane(lane) {
                exposure.registrations.clear();
            }
        }
    }

    /// Drops all registrations with an adapter. No lane may use this adapter any more.
    pub(crate) fn forget_device(&mut self, device: &Rc<Device>) {
        let exposed = self.exposed.values_mut().map(|exposure| &mut exposure.registrations);
        let withdrawn = self.withdrawn.values_mut().map(|withdrawn| &mut withdrawn.registrations);
        for registrations in exposed.chain(withdrawn) {
            registrations.retain(|registration| !registration.is_of(device));
        }
    }

    /// Revokes the withdrawn regions to which peers may still write after the deadline.
    pub(crate) fn revoke_late(&mut self) {
        if self.withdrawn.is_empty() {
            return;
        }

        let now = Instant::now();
        self.withdrawn.retain(|region, Withdrawn { lanes, deadline, .. }| {
            let is_late = now >= *deadline;
            if is_late {
                tracing::warn!(
                    region,
                    ?lanes,
                    "peers did not stop writing to a withdrawn region in time, so it is revoked"
                );
            }
            !is_late
        });
    }
}

#[cfg(all(test, feature = "verbs"))]
impl Exposures {
    /// Whether a withdrawn region is still registered.
    pub(crate) fn is_registered(&self, region: RegionId) -> bool {
        self.withdrawn.contains_key(&region.0)
    }
}

impl Exposure {
    fn is_for(&self, lane: LaneId) -> bool {
        match self.access {
            Access::Any => true,
            Access::Lane(only) => only == lane,
        }
    }

    /// The registration with an adapter. If there is none yet, it is made.
    fn registration(&mut self, device: &Rc<Device>) -> io::Result<Rc<Registration>> {
        let existing = self.registrations.iter().find(|existing| existing.is_of(device));
        if let Some(existing) = existing {
            return Ok(Rc::clone(existing));
        }
        let new = Registration::new(device, Arc::clone(&self.memory), Reach::Peer)?;
        let new = Rc::new(new);
        self.registrations.push(Rc::clone(&new));
        Ok(new)
    }
}
