//! The faults that a run injects into its network.

use std::io;

use halfmoon_transport::{DownReason, LaneId};

use super::{Event, Host, Net, NetProfile, Network};

impl Net {
    /// Cuts the direction from one host to another. Nothing arrives any more, and what was on its way waits.
    pub fn cut(&self, from: Host, to: Host) {
        let mut network = self.0.borrow_mut();
        if network.cuts.insert((from, to)) {
            network.counts.cuts += 1;
        }
    }

    /// Ends a cut.
    pub fn heal(&self, from: Host, to: Host) {
        let mut network = self.0.borrow_mut();
        if network.cuts.remove(&(from, to)) {
            network.deliver_waiting();
        }
    }

    /// Ends every cut.
    pub fn heal_all(&self) {
        let mut network = self.0.borrow_mut();
        network.cuts.clear();
        network.deliver_waiting();
    }

    /// Whether what one host sends does not reach the other.
    #[must_use]
    pub fn is_cut(&self, from: Host, to: Host) -> bool {
        self.0.borrow().cuts.contains(&(from, to))
    }

    /// Breaks the lanes between two hosts. Only a part of what is under way arrives. The two ends notice the
    /// end of their lane at different times, within `notice_ns`.
    pub fn break_between(&self, one: Host, other: Host, notice_ns: u64) {
        let mut network = self.0.borrow_mut();
        for (site, lane) in network.lanes_between(one, other) {
            network.break_lane(site, lane, notice_ns);
        }
    }

    /// Whether one host has a lane to the other.
    pub(crate) fn has_lane(&self, from: Host, to: Host) -> bool {
        !self.0.borrow().lanes_between(from, to).is_empty()
    }

    /// Changes how the network behaves from now on.
    pub fn set_profile(&self, profile: NetProfile) {
        self.0.borrow_mut().profile = profile;
    }
}

impl Network {
    /// The lanes between two hosts, each with its site on the first host.
    fn lanes_between(&self, one: Host, other: Host) -> Vec<(usize, LaneId)> {
        let mut lanes = Vec::new();
        for (index, site) in self.sites.iter().enumerate() {
            if site.host != one || !site.is_alive {
                continue;
            }
            for lane in site.lanes.lanes() {
                let out = site.lanes.get(lane).and_then(|end| end.out);
                if out.is_some_and(|out| self.sites[self.wires[out].to.site].host == other) {
                    lanes.push((index, lane));
                }
            }
        }
        lanes
    }

    fn break_lane(&mut self, site: usize, lane: LaneId, notice_ns: u64) {
        let Some(end) = self.sites[site].lanes.get(lane) else { return };
        let (Some(out), Some(inbound)) = (end.out, end.inbound) else { return };
        if self.wires[out].is_sending_over || self.wires[inbound].is_sending_over {
            return;
        }

        self.counts.broken += 1;
        for wire in [out, inbound] {
            let receiver = self.wires[wire].to;
            let at = self.now + self.random.within(1..=notice_ns);
            self.sever(wire, Vec::new(), None);
            let reason = DownReason::Lost(io::ErrorKind::ConnectionReset);
            let (site, lane) = (receiver.site, receiver.lane);
            self.schedule(at, Event::Break { site, lane, reason });
        }
    }

    /// Delivers what has waited for the end of a cut.
    fn deliver_waiting(&mut self) {
        for wire in 0..self.wires.len() {
            if self.wires[wire].has_undelivered() {
                self.deliver(wire);
            }
        }
    }
}
