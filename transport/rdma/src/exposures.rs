//! The regions that this node exposes over RDMA, and their registrations.
//!
//! A region that is withdrawn stays registered for a moment. First its peers are asked to stop writing to it,
//! and each one answers when it has done so. If the region were revoked at once, a write that is under way
//! would fail, and end the peer's lane.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_reactor::Waker;
use halfmoon_transport::regions::Target;
use halfmoon_transport::{Access, LaneId, Memory, RegionId};
use halfmoon_wire::broken;

use crate::control::ControlKind;
use crate::registrar::Registrar;
use crate::verbs::{Device, Reach, Registration};

/// The time in which peers have to stop writing to a withdrawn region. After that it is revoked: a peer that
/// still writes to it loses its lane, and none of its bytes arrive.
const LEAVE_TIME: Duration = Duration::from_secs(1);

/// A larger region is registered in the background, once its lane is up.
const AT_ONCE_MAX_BYTES: usize = 1 << 20;

/// The exposed and the withdrawn regions, by their ids.
pub(crate) struct Exposures {
    exposed: BTreeMap<u32, Exposure>,
    /// The highest id that was given to a region so far.
    last_id: u32,
    /// Regions that are withdrawn and still registered.
    withdrawn: BTreeMap<u32, Withdrawn>,
    waker: Waker,
    /// `None` until it is needed.
    registrar: Option<Registrar>,
    /// What the registrar works on, in order.
    orders: VecDeque<Order>,
}

/// A registration in the background.
pub(crate) struct Order {
    pub(crate) region: u32,
    device: Arc<Device>,
    /// The lanes whose peers wait for it.
    pub(crate) lanes: Vec<LaneId>,
    /// Whether the adapter is gone. The registration would keep it open.
    is_void: bool,
}

struct Exposure {
    memory: Arc<dyn Memory>,
    access: Access,
    /// One registration for each adapter that has needed one.
    registrations: Vec<Rc<Registration>>,
    /// Whether a registration in the background has failed. Only a peer has that tried again.
    has_failed: bool,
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
    /// A control message that says where the region is.
    Here(ControlKind),
    /// The region is being registered. [`Exposures::finished_order`] names the lane when that is done.
    Later,
    Withdrawn,
    /// The peer may not write there.
    Forbidden,
    /// The memory cannot be registered.
    Unregistered(io::Error),
}

impl Exposures {
    pub(crate) const fn new(waker: Waker) -> Self {
        Self {
            exposed: BTreeMap::new(),
            last_id: 0,
            withdrawn: BTreeMap::new(),
            waker,
            registrar: None,
            orders: VecDeque::new(),
        }
    }

    /// Adds a region under the id that it was given.
    pub(crate) fn add(&mut self, region: RegionId, memory: Arc<dyn Memory>, access: Access) {
        self.last_id = self.last_id.max(region.0);
        let registrations = Vec::new();
        self.exposed
            .insert(region.0, Exposure { memory, access, registrations, has_failed: false });
    }

    /// Notes that an id was given to a region that is exposed over TCP only.
    pub(crate) fn skip(&mut self, region: RegionId) {
        self.last_id = self.last_id.max(region.0);
    }

    /// Registers the regions that only a new lane's peer may write to. Returns the control messages that say
    /// where they are. This happens at once, so that the lane can still use TCP if it fails.
    ///
    /// A region for all peers is registered only when the first peer asks for it. Such regions are large,
    /// like the memory of workers, and hardly any peer writes to them.
    pub(crate) fn register_for(
        &mut self,
        lane: LaneId,
        device: &Arc<Device>,
    ) -> io::Result<Vec<ControlKind>> {
        let all = self.exposed.iter_mut();
        all.filter(|(_, exposure)| exposure.access == Access::Lane(lane))
            .map(|(region, exposure)| exposure.control(*region, device))
            .collect()
    }

    /// The memory of a region, for a write of the peer of a lane.
    pub(crate) fn target(&self, region: u32, lane: LaneId) -> Target<'_> {
        match self.exposed.get(&region) {
            Some(exposure) if exposure.is_for(lane) => Target::Memory(&exposure.memory),
            None if region != 0 && region <= self.last_id => Target::Withdrawn,
            Some(_) | None => Target::Forbidden,
        }
    }

    /// What the peer of a lane is told about a region. Registers the region with the lane's adapter if
    /// necessary.
    pub(crate) fn answer(&mut self, region: u32, lane: LaneId, device: &Arc<Device>) -> Answer {
        if matches!(self.target(region, lane), Target::Forbidden) {
            return Answer::Forbidden;
        }
        let Some(exposure) = self.exposed.get_mut(&region) else { return Answer::Withdrawn };

        let is_small = exposure.memory.len_bytes() <= AT_ONCE_MAX_BYTES;
        let answer = if is_small || exposure.registration(device).is_some() {
            exposure.control(region, device).map(Answer::Here)
        } else {
            let memory = Arc::clone(&exposure.memory);
            self.order(region, Some(lane), device, memory).map(|()| Answer::Later)
        };
        answer.unwrap_or_else(Answer::Unregistered)
    }

    /// Has this memory registered in the background, if it is a region. Later writes then leave from there.
    pub(crate) fn prepare_source(&mut self, memory: &Arc<dyn Memory>, device: &Arc<Device>) {
        let is_it = |it: &Exposure| Arc::ptr_eq(&it.memory, memory) && !it.has_failed;
        if let Some((&region, _)) = self.exposed.iter().find(|(_, exposure)| is_it(exposure)) {
            // Without the registration, writes are copied, and counted as such.
            self.order(region, None, device, Arc::clone(memory)).ok();
        }
    }

    /// Has a region registered in the background, unless that is under way. The peer of `lane` waits for it.
    fn order(
        &mut self,
        region: u32,
        lane: Option<LaneId>,
        device: &Arc<Device>,
        memory: Arc<dyn Memory>,
    ) -> io::Result<()> {
        let is_same =
            |order: &&mut Order| order.region == region && Arc::ptr_eq(&order.device, device);
        if let Some(order) = self.orders.iter_mut().find(is_same) {
            let new = lane.filter(|lane| !order.lanes.contains(lane));
            order.lanes.extend(new);
            return Ok(());
        }

        let registrar = match &self.registrar {
            Some(registrar) => registrar,
            None => self.registrar.insert(Registrar::start(self.waker.clone())?),
        };
        registrar.order(Arc::clone(device), memory)?;
        let (device, lanes) = (Arc::clone(device), Vec::from_iter(lane));
        self.orders.push_back(Order { region, device, lanes, is_void: false });
        Ok(())
    }

    /// Whether a registration is under way in the background.
    pub(crate) fn has_orders(&self) -> bool {
        !self.orders.is_empty()
    }

    /// Takes the next registration that has ended in the background.
    pub(crate) fn finished_order(&mut self) -> Option<(Order, io::Result<()>)> {
        let result = self.registrar.as_ref()?.result()?;
        let order = self.orders.pop_front()?;
        let Some(exposure) = self.exposed.get_mut(&order.region).filter(|_| !order.is_void) else {
            return Some((order, result.map(drop)));
        };
        exposure.has_failed = result.is_err();
        let result = result.map(|registration| exposure.registrations.push(Rc::new(registration)));
        Some((order, result))
    }

    /// The registration of this memory with an adapter, if there is one. A region is registered so that peers
    /// can write to it, but the adapter can also send from there.
    pub(crate) fn registration_of(
        &self,
        memory: &Arc<dyn Memory>,
        device: &Arc<Device>,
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
        if !registrations.is_empty() && !lanes.is_empty() && !broken!(RegionRevokedAtOnce) {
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
        if withdrawn.lanes.is_empty() || broken!(RegionRevokedAfterFirstPeer) {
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
    pub(crate) fn forget_device(&mut self, device: &Arc<Device>) {
        for order in self.orders.iter_mut().filter(|order| Arc::ptr_eq(&order.device, device)) {
            order.lanes.clear();
            order.is_void = true;
        }
        let exposed = self.exposed.values_mut().map(|exposure| &mut exposure.registrations);
        let withdrawn = self.withdrawn.values_mut().map(|withdrawn| &mut withdrawn.registrations);
        for registrations in exposed.chain(withdrawn) {
            registrations.retain(|registration| !registration.is_of(device));
        }
    }

    /// Revokes the withdrawn regions to which peers may still write after the deadline.
    pub(crate) fn revoke_late(&mut self, now: Instant) {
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

#[cfg(test)]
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

    fn registration(&self, device: &Arc<Device>) -> Option<&Rc<Registration>> {
        self.registrations.iter().find(|registration| registration.is_of(device))
    }

    /// The control message that says where the region is. If it is not registered with this adapter, that
    /// happens now.
    fn control(&mut self, region: u32, device: &Arc<Device>) -> io::Result<ControlKind> {
        let control = |registration: &Registration| ControlKind::Exposed {
            region,
            rkey: registration.rkey(),
            address: registration.address(),
            len: registration.len() as u64,
        };
        if let Some(existing) = self.registration(device) {
            return Ok(control(existing));
        }
        let new = Rc::new(Registration::new(device, Arc::clone(&self.memory), Reach::Peer)?);
        self.registrations.push(Rc::clone(&new));
        Ok(control(&new))
    }
}
