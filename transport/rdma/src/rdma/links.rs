//! Handles what links report, and tells peers about regions.

use std::io;
use std::rc::Rc;

use halfmoon_transport::{Access, DownReason, LaneId, NoRdma, Occurrence, RegionId};

use super::negotiation::with_advice;
use super::{LaneState, Rdma};
use crate::exposures::Answer;
use crate::link::LinkEvent;
use crate::note::NoteKind;
use crate::verbs::Registration;

impl Rdma {
    /// Handles everything that the adapters have finished.
    pub(super) fn poll_links(&mut self) {
        self.queues.borrow_mut().collect();
        loop {
            let next = self.queues.borrow_mut().next();
            let Some((lane, finished)) = next else { return };
            let mut events = std::mem::take(&mut self.link_events);
            if let Some(link) = self.link_of(lane) {
                link.handle_finished(finished, &mut events);
            }
            for event in events.drain(..) {
                self.handle_link_event(lane, event);
            }
            self.link_events = events;
        }
    }

    fn handle_link_event(&mut self, lane: LaneId, event: LinkEvent) {
        match event {
            LinkEvent::Hello => self.handle_hello(lane),
            LinkEvent::Completed(token) => {
                if self.lanes.get(&lane).is_some_and(LaneState::is_up) {
                    self.occurrences.push(Occurrence::Completed { lane, token });
                }
            }
            LinkEvent::RegionAsked(region) => self.answer_about_region(region, lane),
            LinkEvent::RegionLeft(region) => self.exposures.note_left(region, lane),
            LinkEvent::Failed(reason) => self.link_failed(lane, reason),
        }
    }

    /// Handles the failure of a link. If the link was for a trial, or its lane is not up yet, the lane uses
    /// TCP. Otherwise the lane goes down.
    pub(super) fn link_failed(&mut self, lane: LaneId, reason: DownReason) {
        if self.tcp_lanes.contains_key(&lane) {
            return self.fail_trial(lane, NoRdma::NoConnection);
        }
        let is_undecided = self.lanes.get(&lane).is_some_and(|state| state.conversation.is_some());
        if is_undecided && reason != DownReason::Corrupt {
            tracing::info!(%lane, %reason, "this lane cannot use RDMA");
            self.note_failed_negotiation(lane);
            return self.refuse(lane, NoRdma::NoConnection);
        }
        self.fail_lane(lane, reason);
    }

    /// Answers a peer that asks where a region is.
    fn answer_about_region(&mut self, region: u32, lane: LaneId) {
        let link = self.lanes.get_mut(&lane).and_then(|state| state.link.as_mut());
        let Some(link) = link else { return };
        match self.exposures.answer(region, lane, link.device()) {
            Answer::Here(note) => link.push_urgent(note),
            Answer::Withdrawn => link.push_urgent(NoteKind::Withdrawn { region }),
            Answer::Forbidden => self.fail_lane(lane, DownReason::OutOfBounds),
            Answer::Unregistered(error) => self.fail_unregistered(lane, error),
        }
    }

    /// Ends a lane because memory for it cannot be registered.
    fn fail_unregistered(&mut self, lane: LaneId, error: io::Error) {
        let kind = error.kind();
        let error = with_advice(error);
        tracing::warn!(%lane, %error, "a region cannot be registered");
        self.fail_lane(lane, DownReason::Lost(kind));
    }

    /// Tells the peer of a newly connected lane where the regions are that only this peer may write to.
    ///
    /// A region for all peers is registered only when the first peer asks for it. Such regions are large,
    /// like the memory of workers, and hardly any peer writes to them. Registering them at once would keep
    /// all of that memory from being swapped out.
    pub(super) fn announce_regions(&mut self, lane: LaneId) -> io::Result<()> {
        for region in self.exposures.of_lane(lane) {
            self.announce_region(region, lane)?;
        }
        Ok(())
    }

    /// Tells the peer of a lane where a region is, if the lane has a connected link.
    fn announce_region(&mut self, region: u32, lane: LaneId) -> io::Result<()> {
        let link = self.lanes.get_mut(&lane).and_then(|state| state.link.as_mut());
        let Some(link) = link.filter(|link| link.is_connected()) else { return Ok(()) };
        match self.exposures.answer(region, lane, link.device()) {
            Answer::Here(note) => link.push_note(note),
            Answer::Unregistered(error) => return Err(error),
            Answer::Withdrawn | Answer::Forbidden => {}
        }
        Ok(())
    }

    /// Tells the peer of a lane about a new region, if it is for this peer only.
    pub(super) fn announce_new_region(&mut self, region: u32, access: Access) {
        if let Access::Lane(lane) = access
            && let Err(error) = self.announce_region(region, lane)
        {
            self.fail_unregistered(lane, error);
        }
    }

    /// Tells the peers that may write to a region to stop doing so.
    pub(super) fn ask_peers_to_leave(&mut self, region: RegionId) {
        let Some(access) = self.exposures.access(region) else { return };
        let lanes: Vec<LaneId> = match access {
            Access::Any => self.lanes.keys().copied().collect(),
            Access::Lane(lane) => vec![lane],
        };

        let mut asked = Vec::new();
        for lane in lanes {
            let link = self.lanes.get_mut(&lane).and_then(|state| state.link.as_mut());
            if let Some(link) = link.filter(|link| link.is_connected()) {
                link.push_note(NoteKind::Withdrawn { region: region.0 });
                asked.push(lane);
            }
        }

        let registrations = self.exposures.withdraw(region, asked);
        if !registrations.is_empty() {
            self.release(&registrations);
        }
    }

    /// Makes sure that no queued write holds these registrations.
    fn release(&mut self, registrations: &[Rc<Registration>]) {
        let mut failed = Vec::new();
        for (lane, state) in &mut self.lanes {
            if let Some(link) = &mut state.link
                && let Err(error) = link.release(registrations)
            {
                failed.push((*lane, error));
            }
        }
        for (lane, error) in failed {
            self.fail_unregistered(lane, error);
        }
    }

    /// Hands over everything that may leave, on each link.
    pub(super) fn flush_links(&mut self) {
        let mut failed = Vec::new();
        for (lane, state) in self.lanes.iter_mut().chain(&mut self.tcp_lanes) {
            if let Some(link) = &mut state.link
                && link.is_connected()
                && let Err(error) = link.flush()
            {
                failed.push((*lane, error.kind()));
            }
        }

        for (lane, kind) in failed {
            if self.tcp_lanes.contains_key(&lane) {
                self.fail_trial(lane, NoRdma::NoConnection);
            } else {
                self.fail_lane(lane, DownReason::Lost(kind));
            }
        }
    }
}
