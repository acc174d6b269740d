//! Handles what links report, and tells peers about regions.

use std::rc::Rc;
use std::{io, mem};

use halfmoon_transport::regions::Target;
use halfmoon_transport::{
    Access, DownReason, LaneId, NoRdma, Occurrence, RegionId, RemoteSpan, Transport as _,
};

use super::negotiation::with_advice;
use super::{LaneState, Rdma};
use crate::control::ControlKind;
use crate::exposures::Answer;
use crate::link::{Link, LinkEvent, Stage};
use crate::verbs::Registration;

impl Rdma {
    /// Handles everything that was taken from the completion queues.
    #[inline(never)]
    pub(super) fn handle_reports(&mut self) {
        let broken = {
            let mut queues = self.links.queues.borrow_mut();
            mem::swap(&mut queues.finished, &mut self.finished);
            queues.broken.take()
        };

        for index in 0..self.finished.len() {
            let delivered = self.links.deliver(self.finished[index], &mut self.link_events);
            let Some(lane) = delivered else { continue };
            if self.written.last() != Some(&lane) {
                self.written.push(lane);
            }
            if !self.link_events.is_empty() {
                self.handle_link_events(lane);
            }
        }
        self.finished.clear();

        if let Some(key) = broken {
            self.fail_links_of_queue(key);
        }
    }

    #[cold]
    fn fail_links_of_queue(&mut self, key: usize) {
        for lane in self.links.lanes_where(|link| link.completions().key() == key) {
            let why = "a completion queue does not work".to_owned();
            self.link_failed(lane, DownReason::Adapter { why });
        }
    }

    #[cold]
    fn handle_link_events(&mut self, lane: LaneId) {
        let mut events = mem::take(&mut self.link_events);
        for event in events.drain(..) {
            match event {
                LinkEvent::Hello => self.handle_hello(lane),
                LinkEvent::Completed(token) => {
                    if self.is_rdma(lane) {
                        self.occurrences.push(Occurrence::Completed { lane, token });
                    }
                }
                LinkEvent::RegionAsked(region) => self.tell_region(region, lane, Link::push_urgent),
                LinkEvent::RegionLeft(region) => self.exposures.note_left(region, lane),
                LinkEvent::Published(at, word) => self.store_word(lane, at, word),
                LinkEvent::Failed(reason) => self.link_failed(lane, reason),
            }
        }
        self.link_events = events;
    }

    /// Handles the failure of a link. If the link was for a trial, or its lane is not up yet, the lane uses
    /// TCP. Otherwise the lane goes down.
    pub(super) fn link_failed(&mut self, lane: LaneId, reason: DownReason) {
        // If the connection has ended, the peer is gone. That is no failure of RDMA.
        if self.tcp.carrier(lane).is_none() {
            return self.links.remove(lane);
        }

        self.last_failure = Some(reason.clone());
        if self.tcp_lanes.contains_key(&lane) {
            tracing::info!(%lane, %reason, "a trial over RDMA has failed");
            return self.fail_trial(lane, self.why_unproven(lane, NoRdma::NoConnection));
        }
        if self.lanes.get(&lane).is_some_and(LaneState::is_undecided) {
            tracing::warn!(%lane, %reason, "this lane cannot use RDMA");
            self.note_failed_negotiation(lane);
            return self.refuse(lane, self.why_unproven(lane, NoRdma::NoConnection));
        }
        self.fail_lane(lane, reason);
    }

    /// Handles a link whose adapter has not accepted work requests.
    #[cold]
    pub(super) fn post_failed(&mut self, lane: LaneId, error: &io::Error) {
        let why = format!("the adapter refuses a work request: {error}");
        self.link_failed(lane, DownReason::Adapter { why });
    }

    /// Stores a word that the peer of a lane has published, if the peer may write there.
    fn store_word(&mut self, lane: LaneId, at: RemoteSpan, word: u64) {
        let Some(link) = self.links.get_mut(lane) else { return };
        let is_allowed = match self.exposures.target(at.region.0, lane) {
            Target::Memory(memory) => link.store_peer_word(memory, at, word).is_some(),
            Target::Withdrawn => true,
            Target::Forbidden => false,
        };
        if !is_allowed {
            self.fail_lane(lane, DownReason::OutOfBounds);
        }
    }

    /// The link of a lane, if it is connected, and not only for a trial.
    fn connected_link(&mut self, lane: LaneId) -> Option<&mut Link> {
        self.lanes.get(&lane)?;
        self.links.get_mut(lane).filter(|link| link.stage() >= Stage::Connected)
    }

    /// Tells the peer of a lane where a region is. `push` queues the control message.
    fn tell_region(&mut self, region: u32, lane: LaneId, push: fn(&mut Link, ControlKind)) {
        let Some(device) = self.connected_link(lane).map(|link| link.device().clone()) else {
            return;
        };
        let control = match self.exposures.answer(region, lane, &device) {
            Answer::Here(control) => control,
            Answer::Later => return,
            Answer::Withdrawn => ControlKind::Withdrawn { region },
            Answer::Forbidden => return self.fail_lane(lane, DownReason::OutOfBounds),
            Answer::Unregistered(error) => return self.fail_unregistered(lane, &error),
        };
        if let Some(link) = self.links.get_mut(lane) {
            push(link, control);
        }
    }

    /// Answers the peers whose regions were registered in the background.
    pub(super) fn take_registrations(&mut self) {
        while let Some((order, result)) = self.exposures.finished_order() {
            for lane in order.lanes {
                match &result {
                    Ok(()) => self.tell_region(order.region, lane, Link::push_urgent),
                    Err(error) => self.fail_unregistered(lane, error),
                }
            }
        }
    }

    /// Ends a lane because memory for it cannot be registered.
    fn fail_unregistered(&mut self, lane: LaneId, error: &io::Error) {
        tracing::warn!(%lane, error = with_advice(error), "a region cannot be registered");
        self.fail_lane(lane, DownReason::Lost(error.kind()));
    }

    /// Tells the peer of a lane about a new region, if it is for this peer only.
    pub(super) fn announce_new_region(&mut self, region: u32, access: Access) {
        if let Access::Lane(lane) = access {
            self.tell_region(region, lane, Link::push_control);
        }
    }

    /// Tells the peers that may write to a region to stop doing so.
    pub(super) fn ask_peers_to_leave(&mut self, region: RegionId) {
        let Some(access) = self.exposures.access(region) else { return };
        let mut lanes: Vec<LaneId> = match access {
            Access::Any => self.lanes.keys().copied().collect(),
            Access::Lane(lane) => vec![lane],
        };
        lanes.retain(|lane| self.connected_link(*lane).map(|link| link.withdraw(region)).is_some());

        let registrations = self.exposures.withdraw(region, lanes);
        if !registrations.is_empty() {
            self.release(&registrations);
        }
    }

    /// Makes sure that no queued write holds these registrations.
    fn release(&mut self, registrations: &[Rc<Registration>]) {
        for lane in self.links.lanes_where(|link| !link.is_empty()) {
            if let Some(Err(error)) =
                self.links.get_mut(lane).map(|link| link.release(registrations))
            {
                self.fail_unregistered(lane, &error);
            }
        }
    }

    /// Hands over everything that may leave.
    pub(super) fn flush_links(&mut self) {
        while let Err((lane, error)) = self.links.flush() {
            self.post_failed(lane, &error);
        }
    }
}
