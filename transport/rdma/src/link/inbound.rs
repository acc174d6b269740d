//! Handles what the adapter reports: work requests that have ended, and control messages of the peer.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use halfmoon_transport::memory::{self, WORD};
use halfmoon_transport::regions::MAX_REGIONS;
use halfmoon_transport::{DownReason, Memory, RegionId, RemoteSpan, Token};
use halfmoon_wire::broken;

use super::{ANSWERS_MAX, CONTROL_SLOT_BYTES, Item, Link, PeerWord, Remote};
use crate::control::{CONTROL_BYTES, ControlKind, ControlMessage, Immediate};
use crate::verbs::{CONTROL_DEPTH, RECEIVE_GROUP};
use crate::work::{Failure, Finished, Outcome};

/// Something that the transport has to know about a link.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LinkEvent {
    /// The peer's [`ControlKind::Hello`] has arrived.
    Hello,
    /// A write with a token is in the peer's memory.
    Completed(Token),
    /// The peer asks where a region is.
    RegionAsked(u32),
    /// The peer does not write to a withdrawn region any more.
    RegionLeft(u32),
    /// The peer publishes a word. The transport checks its region, and calls [`Link::store_peer_word`].
    Published(RemoteSpan, u64),
    /// The link has failed.
    Failed(DownReason),
}

impl Link {
    /// Handles a work request that has ended. Appends to `events` what the transport has to know.
    #[inline]
    pub(crate) fn handle_finished(&mut self, finished: Finished, events: &mut Vec<LinkEvent>) {
        let handled = match finished.outcome {
            Outcome::Sent => return self.finish_batch(),
            Outcome::Immediate(value) => self.take_immediate(Immediate::parse(value)),
            Outcome::Control { len } => self.take_control(finished.control_slot(), len, events),
            Outcome::Failed(failure) => Err(self.explain(failure)),
        };
        if let Err(reason) = handled {
            events.push(LinkEvent::Failed(reason));
        }
    }

    /// Says why a request has failed. If the peer has caused that, only the adapter's alarms say how.
    #[cold]
    fn explain(&self, failure: Failure) -> DownReason {
        let mut parts = vec![self.device().describe(failure)];
        parts.extend(self.device().take_alarms());
        DownReason::Adapter { why: parts.join("; ") }
    }

    /// Handles the end of the oldest batch.
    fn finish_batch(&mut self) {
        if let Some(batch) = self.batches.pop_front() {
            self.unfinished_requests -= batch.requests;
            self.staging.give_back(batch.staged_until);
        }
        self.waiting_since = None;
    }

    #[inline]
    fn take_immediate(&mut self, Immediate { taken, growth }: Immediate) -> Result<(), DownReason> {
        self.take_slot()?;
        self.note_returned(taken.into()).ok_or(DownReason::Corrupt)?;
        if let Some(word) = &mut self.peer_word {
            word.value = word.value.wrapping_add(growth.into());
            word.memory.words()[word.index].store(word.value.to_le(), Ordering::Release);
        }
        Ok(())
    }

    #[inline(never)]
    fn take_control(
        &mut self,
        slot: usize,
        len: u32,
        events: &mut Vec<LinkEvent>,
    ) -> Result<(), DownReason> {
        let mut bytes = [0; CONTROL_BYTES];
        let words = self.pair.buffers().registration().memory().words();
        let copied = memory::copy_out(words, (slot * CONTROL_SLOT_BYTES) as u64, &mut bytes);
        let control = ControlMessage::parse(&bytes)
            .filter(|_| copied.is_ok() && len as usize == CONTROL_BYTES);
        let control = control.ok_or(DownReason::Corrupt)?;

        self.take_slot()?;
        if self.update_counts(control, events).is_none() || self.exceeds_limits() {
            return Err(DownReason::Corrupt);
        }
        self.handle_control(control.kind, events);
        Ok(())
    }

    /// Counts a slot that the peer has used. The adapter uses slots in order, and gets them back in groups.
    #[inline]
    fn take_slot(&mut self) -> Result<(), DownReason> {
        let end = (self.counts.controls_taken % CONTROL_DEPTH) as usize + 1;
        self.counts.controls_taken = self.counts.controls_taken.wrapping_add(1);
        if self.unreturned_controls() > CONTROL_DEPTH {
            return Err(DownReason::Corrupt);
        }
        if end.is_multiple_of(RECEIVE_GROUP) {
            self.free_slots(end - RECEIVE_GROUP).map_err(|error| DownReason::Lost(error.kind()))?;
        }
        Ok(())
    }

    /// Notes that more of the peer's slots are free again. Returns `None` if fewer were in use.
    fn note_returned(&mut self, slots: u32) -> Option<()> {
        let counts = &mut self.counts;
        counts.controls_sent.wrapping_sub(counts.controls_returned).checked_sub(slots)?;
        counts.controls_returned = counts.controls_returned.wrapping_add(slots);
        Some(())
    }

    /// Stores a word that the peer has published. Returns `None` if `memory` has no such word.
    pub(crate) fn store_peer_word(
        &mut self,
        memory: &Arc<dyn Memory>,
        at: RemoteSpan,
        value: u64,
    ) -> Option<()> {
        let offset =
            usize::try_from(at.offset).ok().filter(|offset| offset.is_multiple_of(WORD))?;
        let index = offset / WORD;
        memory.words().get(index)?.store(value.to_le(), Ordering::Release);
        self.peer_word =
            Some(PeerWord { region: at.region, memory: Arc::clone(memory), index, value });
        Some(())
    }

    /// Asks the peer to stop writing to a region. Words that it still publishes there are dropped.
    pub(crate) fn withdraw(&mut self, region: RegionId) {
        self.peer_word.take_if(|word| word.region == region);
        // An answer that the region is withdrawn overtakes the queue, and the region is revoked then. So the
        // peer must not get its key afterwards.
        for item in self.queue.iter_mut().filter(|_| !broken!(WithdrawnRegionIsAnnounced)) {
            if matches!(item, Item::Control(ControlKind::Exposed { region: it, .. }) if *it == region.0)
            {
                *item = Item::Control(ControlKind::Counters);
            }
        }
        self.push_control(ControlKind::Withdrawn { region: region.0 });
    }

    /// How many control messages this side has taken without telling the peer that their slots are free
    /// again.
    pub(crate) fn unreturned_controls(&self) -> u32 {
        self.counts.controls_taken.wrapping_sub(self.counts.reported_taken)
    }

    /// Whether the peer makes this node hold more than the rules allow. `docs/design/transport.md` lists all
    /// such limits.
    fn exceeds_limits(&self) -> bool {
        self.urgent.len() + self.queued_answers > ANSWERS_MAX || self.remotes.len() > MAX_REGIONS
    }

    /// Updates the link's counters from those in a control message. Returns `None` if the control message
    /// contradicts them.
    fn update_counts(
        &mut self,
        control: ControlMessage,
        events: &mut Vec<LinkEvent>,
    ) -> Option<()> {
        self.note_returned(control.taken.wrapping_sub(self.counts.controls_returned))?;
        let counts = &mut self.counts;

        // A control message arrives after all writes before it, so the peer's signalled writes that it counts
        // are in place.
        if control.signalled < counts.peer_placed || control.placed > counts.signalled {
            return None;
        }
        counts.peer_placed = control.signalled;

        let newly_placed = control.placed.checked_sub(counts.placed)?;
        counts.placed = control.placed;
        for _ in 0..newly_placed {
            events.push(LinkEvent::Completed(self.tokens.pop_front()?));
        }
        Some(())
    }

    /// Handles what a control message says beside its counters.
    fn handle_control(&mut self, kind: ControlKind, events: &mut Vec<LinkEvent>) {
        match kind {
            ControlKind::Counters => {}
            ControlKind::Hello => events.push(LinkEvent::Hello),
            ControlKind::Exposed { address, len, .. } if address.checked_add(len).is_none() => {
                events.push(LinkEvent::Failed(DownReason::Corrupt));
            }
            ControlKind::Exposed { region, rkey, address, len } => {
                self.remotes.insert(region, Remote { address, len, rkey });
                self.resume_queue(region);
            }
            ControlKind::Withdrawn { region } => {
                if !broken!(WritesGoOnAfterLeaving) {
                    self.remotes.remove(&region);
                }
                self.push_control(ControlKind::Left { region });
                self.queued_answers += 1;
                if [self.asked_region, self.prepared_region].contains(&Some(region)) {
                    self.dropped_region = Some(region);
                }
                self.resume_queue(region);
            }
            ControlKind::Published { region, offset, word } => {
                self.peer_word = None;
                let at = RemoteSpan { region: RegionId(region), offset };
                events.push(LinkEvent::Published(at, word));
            }
            ControlKind::Left { region } => events.push(LinkEvent::RegionLeft(region)),
            ControlKind::AskRegion { region } => events.push(LinkEvent::RegionAsked(region)),
            ControlKind::OutOfBounds { .. } => {
                events.push(LinkEvent::Failed(DownReason::OutOfBounds))
            }
        }
    }

    /// Lets the queue go on if it waits for the peer's answer about this region.
    fn resume_queue(&mut self, region: u32) {
        self.asked_region.take_if(|asked| *asked == region);
        self.prepared_region.take_if(|prepared| *prepared == region);
    }
}
