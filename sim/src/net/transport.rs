//! The transport of one site. A node uses it like any other transport, but it leads into the simulated
//! network.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_transport::contract::MAX_WRITE_BYTES;
use halfmoon_transport::lanes::MAX_LANES;
use halfmoon_transport::memory;
use halfmoon_transport::regions::Regions;
use halfmoon_transport::{
    Access, DialError, DownReason, ExposeError, LaneId, ListenError, Memory, Occurrence, PostError,
    RegionId, RemoteSpan, Source, Token, Transport,
};

use super::wire::{Content, Parcel, Write};
use super::{Event, LaneEnd, Network, QUEUE_BYTES, WRITE_OVERHEAD_BYTES};

/// The transport of one site. Dropping it is a crash.
pub struct SimTransport {
    network: Rc<RefCell<Network>>,
    site: usize,
}

impl SimTransport {
    pub(super) fn new(network: Rc<RefCell<Network>>, site: usize) -> Self {
        Self { network, site }
    }

    /// The number of the site, as [`super::Net::next_woken_site`] returns it.
    #[must_use]
    pub fn site(&self) -> usize {
        self.site
    }
}

impl Transport for SimTransport {
    /// If an address ends with `:0`, the network chooses a free port.
    fn listen(&mut self, address: &str) -> Result<String, ListenError> {
        let mut network = self.network.borrow_mut();
        let mut name = address.to_owned();
        if let Some(host) = address.strip_suffix(":0") {
            network.last_port += 1;
            name = format!("{host}:{}", network.last_port);
        }

        if network.listening.contains_key(&name) {
            return Err(ListenError::InUse { address: name });
        }
        network.listening.insert(name.clone(), self.site);
        Ok(name)
    }

    fn dial(&mut self, address: &str) -> Result<LaneId, DialError> {
        let mut network = self.network.borrow_mut();
        let lane = network.sites[self.site].lanes.add(LaneEnd::default());
        let lane = lane.ok_or(DialError::TooManyLanes { limit: MAX_LANES })?;

        let site = self.site;
        // A connection takes a round trip before anything can be sent.
        let distance_ns =
            network.listening.get(address).map_or(0, |to| network.distance(site, *to));
        let at = network.now + network.delay() + 2 * distance_ns;
        let event = match network.listening.get(address) {
            Some(to) => Event::Dial { site, lane, to: *to, tries: 0 },
            None => {
                let reason = DownReason::Unreachable(io::ErrorKind::ConnectionRefused);
                Event::Break { site, lane, reason }
            }
        };

        network.schedule(at, event);
        Ok(lane)
    }

    fn greet(&mut self, lane: LaneId, greeting: &[u8]) {
        let mut network = self.network.borrow_mut();
        let Some(end) = network.sites[self.site].lanes.get_mut(lane) else { return };
        match end.out {
            Some(out) => network.send(out, [Parcel::Greeting(greeting.to_vec())]),
            // The greeting is sent when the peer is reached.
            None => end.greeting = Some(greeting.to_vec()),
        }
    }

    fn close(&mut self, lane: LaneId, reason: DownReason) {
        self.network.borrow_mut().take_down(self.site, lane, reason);
    }

    fn expose(&mut self, memory: Arc<dyn Memory>, access: Access) -> Result<RegionId, ExposeError> {
        let site = &mut self.network.borrow_mut().sites[self.site];
        if let Access::Lane(lane) = access
            && site.lanes.get(lane).is_none()
        {
            return Err(ExposeError::Dead);
        }
        site.regions.expose(memory, access)
    }

    fn withdraw(&mut self, region: RegionId) {
        self.network.borrow_mut().sites[self.site].regions.withdraw(region);
    }

    fn post_write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), PostError> {
        let site = &mut self.network.borrow_mut().sites[self.site];
        let end = site.lanes.get_mut(lane).filter(|end| end.is_up).ok_or(PostError::Dead)?;
        if end.bytes_in_flight > QUEUE_BYTES {
            return Err(PostError::Full);
        }

        let len = source.len();
        if len > MAX_WRITE_BYTES {
            return Err(PostError::BadSource);
        }

        let content = match source {
            Source::Bytes { head, parts, tail } => {
                let mut bytes = Vec::with_capacity(len);
                bytes.extend_from_slice(head);
                parts.iter().for_each(|part| bytes.extend_from_slice(part));
                bytes.extend_from_slice(tail);
                Content::Bytes(bytes)
            }
            Source::Memory { memory, offset, len } => {
                memory::check_bounds(memory.words(), offset, len)
                    .map_err(|_| PostError::BadSource)?;
                Content::Memory { memory, offset, len }
            }
        };

        let is_signalled = token.is_some();
        end.bytes_in_flight += len + WRITE_OVERHEAD_BYTES;
        end.tokens.extend(token);
        if end.posted.is_empty() {
            site.unsent.push(lane);
        }

        end.posted.push(Parcel::Write(Write { to, content, is_signalled }));
        Ok(())
    }

    fn has_room(&self, lane: LaneId) -> bool {
        let network = self.network.borrow();
        let end = network.sites[self.site].lanes.get(lane);
        end.is_some_and(|end| end.is_up && end.bytes_in_flight <= QUEUE_BYTES)
    }

    fn flush(&mut self) {
        let mut network = self.network.borrow_mut();
        for lane in std::mem::take(&mut network.sites[self.site].unsent) {
            let Some(end) = network.sites[self.site].lanes.get_mut(lane) else { continue };
            let posted = std::mem::take(&mut end.posted);
            if let Some(out) = end.out {
                network.send(out, posted);
            }
        }
    }

    fn poll(&mut self, occurrences: &mut Vec<Occurrence>) {
        occurrences.append(&mut self.network.borrow_mut().sites[self.site].occurrences);
    }
}

impl Drop for SimTransport {
    fn drop(&mut self) {
        let mut network = self.network.borrow_mut();
        let site = self.site;
        network.listening.retain(|_, listener| *listener != site);
        network.sites[site].is_alive = false;

        // When a process dies, the kernel closes the connections, and peers learn of the end at once. When a
        // whole machine dies, they learn of it late.
        let delay = network.profile.death_notice_delay;
        let is_silent = network.random.chance(delay.chance);

        let lanes: Vec<LaneId> = network.sites[site].lanes.lanes().collect();
        for lane in lanes {
            let Some(end) = network.sites[site].lanes.remove(lane) else { continue };
            if let Some(inbound) = end.inbound {
                network.wires[inbound].is_receiver_down = true;
            }
            let notice_ns = if is_silent {
                network.random.within(1..=delay.longest_ns)
            } else {
                network.delay()
            };
            if let Some(out) = end.out {
                network.sever(out, end.posted, Some(notice_ns));
            }
        }

        network.sites[site].occurrences.clear();
        network.sites[site].regions = Regions::new();
    }
}
