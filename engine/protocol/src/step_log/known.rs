//! The steps that an attempt knows of. A record may have 256 KiB, and an instance any number of them. So an
//! attempt remembers only their places, and reads each record when the function comes to it.
//!
//! - S4. A known step is never made again. If its record is trimmed before the attempt reads it, another
//!   attempt has ended the run, and this one stops.
//! - S5. Once all records of a tag are trimmed, its places are given out again. So a record is a known step
//!   only if it does not come after the last one that the attempt has learned of.

use std::collections::BTreeMap;
use std::ops::Range;

use halfmoon_wire::{SeqNum, tag};

use super::parse;
use crate::ops::StreamRecord;
use crate::payload::Body;
use crate::{Attempt, Ops, ProtocolResult, Stop};

/// The steps that an attempt knows of its instance.
#[derive(Default)]
pub(crate) struct StepLog {
    /// The place of the next step.
    pub(crate) next: u64,
    /// The steps from the history of a checkpoint, in order. They have at most [`crate::HISTORY_MAX_BYTES`].
    carried: Vec<StreamRecord>,
    /// The places of the known records in the log.
    logged: Range<u64>,
    /// The position of the last of those records.
    last: SeqNum,
    /// The only one of those records that is in memory.
    held: Option<StreamRecord>,
    call_ends: Option<Box<CallEnds>>,
    /// Whether the attempt has learned of a record since it began.
    has_met_rival: bool,
}

/// What the searches for the ends of calls have passed. So each record is searched only once.
#[derive(Default)]
struct CallEnds {
    /// The next search begins at this place.
    searched: u64,
    /// The places of the ends that the function has not asked for yet, by the numbers of their calls.
    places: BTreeMap<u32, u64>,
}

impl StepLog {
    /// A log without known steps, whose next step gets the place `next`.
    pub(crate) fn at(next: u64) -> Self {
        Self { next, ..Self::default() }
    }

    /// A log that begins at the place `next`, with the steps from the history of a checkpoint.
    pub(crate) fn with_carried(next: u64, carried: Vec<StreamRecord>) -> Self {
        Self { next, carried, ..Self::default() }
    }

    /// Notes that the log has the records from the place `first` up to `last`.
    pub(crate) fn learn_up_to(&mut self, first: u64, last: &StreamRecord) {
        let start = if self.logged.is_empty() { first } else { self.logged.start.min(first) };
        self.logged = start..self.logged.end.max(last.place + 1);
        self.last = self.last.max(last.seq);
    }

    /// Notes a record that the attempt needs next.
    pub(crate) fn learn(&mut self, record: StreamRecord) {
        self.learn_up_to(record.place, &record);
        (self.held, self.has_met_rival) = (Some(record), true);
    }

    /// Whether another attempt has made a record of which this one did not know when it began.
    pub(crate) const fn has_met_rival(&self) -> bool {
        self.has_met_rival
    }

    /// Frees the memory of the record that was read last.
    pub(crate) fn release(&mut self) {
        self.held = None;
    }

    /// Whether the record at the next place is known.
    pub(crate) fn has_next(&self) -> bool {
        self.logged.contains(&self.next) || self.carried_places().contains(&self.next)
    }

    /// The places of the known records from the next one on.
    pub(crate) fn ahead(&self) -> impl Iterator<Item = u64> + use<> {
        self.places_from(self.next)
    }

    fn places_from(&self, first: u64) -> impl Iterator<Item = u64> + use<> {
        let rest = |places: &Range<u64>| places.start.max(first)..places.end;
        rest(&self.carried_places()).chain(rest(&self.logged))
    }

    fn carried_places(&self) -> Range<u64> {
        self.carried
            .first()
            .map_or(0..0, |first| first.place..first.place + self.carried.len() as u64)
    }

    /// The record at this place, if it need not be read.
    pub(super) fn in_memory(&self, place: u64) -> Option<&StreamRecord> {
        self.held.as_ref().filter(|held| held.place == place).or_else(|| {
            let index = place.checked_sub(self.carried_places().start)?;
            self.carried.get(usize::try_from(index).ok()?)
        })
    }
}

impl<O: Ops> Attempt<O> {
    /// Brings the known record at the next place into memory.
    pub(super) async fn read_next_step(&mut self) -> ProtocolResult<(), O> {
        match self.known_step(self.log.next).await {
            Err(Stop::SnapshotTooOld) if broken!(TrimmedStepMadeAgain) => self.log.logged = 0..0,
            step => self.log.held = Some(step?),
        }
        Ok(())
    }

    /// The record at one of the places in [`StepLog::ahead`].
    pub(crate) async fn known_step(&self, place: u64) -> ProtocolResult<StreamRecord, O> {
        if let Some(step) = self.log.in_memory(place) {
            return Ok(step.clone());
        }
        let found = self.ops.at_place(tag::step(self.identity.instance), place).await;
        let is_known = |step: &StreamRecord| step.seq <= self.log.last || broken!(StepOfLaterRun); // S5
        found.map_err(Stop::Ops)?.filter(is_known).ok_or(Stop::SnapshotTooOld) // S4
    }

    /// The [`Body::CallDone`] of this call, if it is among the known steps ahead.
    pub(crate) async fn known_end_of(&mut self, call: u32) -> ProtocolResult<Option<Body>, O> {
        let ends = self.log.call_ends.get_or_insert_default();
        let searched = ends.searched;
        if let Some(place) = ends.places.remove(&call) {
            return Ok(Some(parse(&self.known_step(place).await?)?.body));
        }

        for place in self.log.places_from(searched.max(self.log.next)) {
            let body = parse(&self.known_step(place).await?)?.body;
            let ends = self.log.call_ends.get_or_insert_default();
            ends.searched = place + 1;
            if let Body::CallDone { call: ended, .. } = body {
                if ended == call {
                    return Ok(Some(body));
                }
                ends.places.insert(ended, place);
            }
        }
        Ok(None)
    }
}
