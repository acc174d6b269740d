//! The links of a node, by their lanes. The table knows which links have work, so a turn visits only those.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_transport::LaneId;
use halfmoon_transport::lanes::LaneMap;

use crate::addresses::PortAddress;
use crate::completion_queues::CompletionQueues;
use crate::link::{Link, LinkEvent, Stage};
use crate::verbs::Device;
use crate::work::{Finished, LinkId};

/// The links of lanes, and of their trials.
#[derive(Default)]
pub(crate) struct LinkTable {
    entries: LaneMap<Entry>,
    /// The links that the next flush visits. A role posts its most urgent writes first, so they are in the
    /// order in which they got work.
    due: Vec<LaneId>,
    /// The number of the last link.
    last_number: u32,
    /// The reactor watches these, too.
    pub(crate) queues: Rc<RefCell<CompletionQueues>>,
}

struct Entry {
    link: Link,
    is_due: bool,
}

impl Entry {
    #[inline]
    fn make_due(&mut self, lane: LaneId, due: &mut Vec<LaneId>) -> &mut Link {
        if !self.is_due {
            self.is_due = true;
            due.push(lane);
        }
        &mut self.link
    }
}

impl LinkTable {
    /// Makes this side's end of a link for a lane.
    pub(crate) fn add(
        &mut self,
        lane: LaneId,
        device: &Arc<Device>,
        address: PortAddress,
    ) -> io::Result<()> {
        self.last_number = self.last_number.wrapping_add(1);
        let id = LinkId::new(lane, self.last_number);
        // Packet numbers have 24 bits. They begin at random, so that no packet is taken for one of another
        // link.
        let first_packet = RandomState::new().hash_one(lane) as u32 & 0xff_ff_ff;

        let queue = self.queues.borrow_mut().with_room(device)?;
        let link =
            Link::new(queue, address, id, first_packet).inspect_err(|_| self.remove(lane))?;
        self.entries.insert(lane, Entry { link, is_due: false });
        Ok(())
    }

    /// Destroys the link of a lane. From now on, the adapter writes nothing that its peer sends.
    pub(crate) fn remove(&mut self, lane: LaneId) {
        self.entries.remove(lane);
        self.queues.borrow_mut().drop_unused();
    }

    #[inline]
    pub(crate) fn get(&self, lane: LaneId) -> Option<&Link> {
        self.entries.get(lane).map(|entry| &entry.link)
    }

    /// The link of a lane, to give it work. The next flush visits it.
    pub(crate) fn get_mut(&mut self, lane: LaneId) -> Option<&mut Link> {
        Some(self.entries.get_mut(lane)?.make_due(lane, &mut self.due))
    }

    /// Like [`Self::get_mut`], but only if the link takes writes.
    #[inline]
    pub(crate) fn open(&mut self, lane: LaneId) -> Option<&mut Link> {
        let entry = self.entries.get_mut(lane).filter(|entry| entry.link.stage() == Stage::Open)?;
        Some(entry.make_due(lane, &mut self.due))
    }

    /// The lanes whose links `is_wanted` accepts.
    pub(crate) fn lanes_where(
        &mut self,
        mut is_wanted: impl FnMut(&mut Link) -> bool,
    ) -> Vec<LaneId> {
        let mut lanes: Vec<LaneId> = self.entries.lanes().collect();
        lanes.retain(|lane| {
            self.entries.get_mut(*lane).is_some_and(|entry| is_wanted(&mut entry.link))
        });
        lanes
    }

    /// Hands a request that has ended to its link. Returns the lane, unless the link is gone.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        finished: Finished,
        events: &mut Vec<LinkEvent>,
    ) -> Option<LaneId> {
        let lane = self.entries.lane_at(finished.link().lane_slot())?;
        let entry =
            self.entries.get_mut(lane).filter(|entry| entry.link.id() == finished.link())?;
        entry.link.handle_finished(finished, events);
        if entry.link.has_work() {
            entry.make_due(lane, &mut self.due);
        }
        Some(lane)
    }

    /// Whether a link may have work.
    pub(crate) const fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Hands over everything that may leave. Stops at a link that fails, which the caller has to remove.
    #[inline]
    pub(crate) fn flush(&mut self) -> Result<(), (LaneId, io::Error)> {
        for lane in &self.due {
            if let Some(entry) = self.entries.get_mut(*lane)
                && std::mem::take(&mut entry.is_due)
            {
                entry.link.flush().map_err(|error| (*lane, error))?;
            }
        }
        self.due.clear();
        Ok(())
    }
}

impl Drop for LinkTable {
    /// Takes the completion queues away from the reactor, which may outlive this table.
    fn drop(&mut self) {
        self.queues.take();
    }
}
