//! Handles what the adapter reports: work requests that have ended, and notes of the peer.

use std::time::Instant;

use halfmoon_transport::regions::MAX_REGIONS;
use halfmoon_transport::{DownReason, Token};

use super::{ANSWERS_MAX, Link, NOTE_SLOT_BYTES, RECEIVE_BIT, Remote, down_reason};
use crate::note::{NOTE_BYTES, Note, NoteKind};
use crate::verbs::NOTES_DEPTH;
use crate::work::Finished;

/// Something that the transport has to know about a link.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LinkEvent {
    /// The peer's [`NoteKind::Hello`] has arrived.
    Hello,
    /// A write with a token is in the peer's memory.
    Completed(Token),
    /// The peer asks where a region is.
    RegionAsked(u32),
    /// The peer does not write to a withdrawn region any more.
    RegionLeft(u32),
    /// The link has failed.
    Failed(DownReason),
}

impl Link {
    /// Handles a work request that has ended. Appends to `events` what the transport has to know.
    pub(crate) fn handle_finished(&mut self, finished: Finished, events: &mut Vec<LinkEvent>) {
        if let Some(failure) = finished.failure {
            return events.push(LinkEvent::Failed(down_reason(failure)));
        }
        // A request without `RECEIVE_BIT` is a write, or a note that was sent.
        if finished.id & RECEIVE_BIT == 0 {
            return self.finish_requests(finished.id);
        }

        // A note has arrived.
        let slot = (finished.id & !RECEIVE_BIT) as usize;
        let bytes = self.note_bytes(slot).filter(|_| finished.len as usize == NOTE_BYTES);
        let Some(note) = bytes.as_ref().and_then(Note::parse) else {
            return events.push(LinkEvent::Failed(DownReason::Corrupt));
        };

        // The slot is free again for another note.
        let receive = self.pair.post_receive(finished.id, &self.buffers, slot * NOTE_SLOT_BYTES);
        if let Err(error) = receive {
            return events.push(LinkEvent::Failed(DownReason::Lost(error.kind())));
        }

        self.counts.notes_taken = self.counts.notes_taken.wrapping_add(1);
        if self.update_counts(note, events).is_none() || self.exceeds_limits() {
            return events.push(LinkEvent::Failed(DownReason::Corrupt));
        }
        self.handle_note(note.kind, events);
    }

    /// Handles the end of a request that wrote or sent something. All such requests before it have ended.
    fn finish_requests(&mut self, id: u64) {
        while let Some(batch) = self.batches.front()
            && batch.last_id <= id
        {
            self.unfinished_requests -= batch.requests;
            self.staging.give_back(batch.staged_until);
            self.batches.pop_front();
        }
        self.last_progress = Instant::now();
    }

    /// How many notes this side has taken without telling the peer that their slots are free again.
    pub(crate) fn unreturned_notes(&self) -> u32 {
        self.counts.notes_taken.wrapping_sub(self.counts.reported_taken)
    }

    /// Whether the peer makes this node hold more than the rules allow. `docs/design/transport.md` lists all
    /// such limits.
    fn exceeds_limits(&self) -> bool {
        self.unreturned_notes() > NOTES_DEPTH
            || self.urgent.len() + self.queued_answers > ANSWERS_MAX
            || self.remotes.len() > MAX_REGIONS
    }

    /// Updates the link's counters from those in a note. Returns `None` if the note contradicts them.
    fn update_counts(&mut self, note: Note, events: &mut Vec<LinkEvent>) -> Option<()> {
        let counts = &mut self.counts;
        let newly_returned = note.taken.wrapping_sub(counts.notes_returned);
        if newly_returned > counts.notes_sent.wrapping_sub(counts.notes_returned) {
            return None;
        }
        counts.notes_returned = note.taken;

        // A note arrives after all writes before it, so the peer's signalled writes that it counts are in
        // place.
        if note.signalled < counts.peer_placed || note.placed > counts.signalled {
            return None;
        }
        counts.peer_placed = note.signalled;

        let newly_placed = note.placed.checked_sub(counts.placed)?;
        counts.placed = note.placed;
        for _ in 0..newly_placed {
            events.push(LinkEvent::Completed(self.tokens.pop_front()?));
        }
        Some(())
    }

    /// Handles what a note says beside its counters.
    fn handle_note(&mut self, kind: NoteKind, events: &mut Vec<LinkEvent>) {
        match kind {
            NoteKind::Counters => {}
            NoteKind::Hello => events.push(LinkEvent::Hello),
            NoteKind::Exposed { address, len, .. } if address.checked_add(len).is_none() => {
                events.push(LinkEvent::Failed(DownReason::Corrupt));
            }
            NoteKind::Exposed { region, rkey, address, len } => {
                self.remotes.insert(region, Remote { address, len, rkey });
                self.resume_queue(region);
            }
            NoteKind::Withdrawn { region } => {
                self.remotes.remove(&region);
                self.push_note(NoteKind::Left { region });
                self.queued_answers += 1;
                if self.asked_region == Some(region) {
                    self.dropped_region = Some(region);
                }
                self.resume_queue(region);
            }
            NoteKind::Left { region } => events.push(LinkEvent::RegionLeft(region)),
            NoteKind::AskRegion { region } => events.push(LinkEvent::RegionAsked(region)),
            NoteKind::OutOfBounds { .. } => events.push(LinkEvent::Failed(DownReason::OutOfBounds)),
        }
    }

    /// Lets the queue go on if it waits for the peer's answer about this region.
    fn resume_queue(&mut self, region: u32) {
        if self.asked_region == Some(region) {
            self.asked_region = None;
        }
    }
}
