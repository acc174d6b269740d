//! Gives the reservations of transactions what they need of the engine: its clock, and the log for their
//! claims.

use std::future::Future;
use std::rc::Rc;

use halfmoon_client::AppendRequest;
use halfmoon_host::metrics::count;
use halfmoon_protocol::Object;
use halfmoon_protocol::reservations::{self, ClaimRecord, Line, Place};
use halfmoon_wire::{SeqNum, Tag};

use super::OpsError;
use crate::base::Base;
use crate::base::busy_objects::ObjectWait;
use crate::base::tree::Tree;

/// The engine, as the reservations of one attempt use it.
pub(crate) struct EngineReservationIo {
    pub(super) base: Rc<Base>,
    pub(super) tree: Rc<Tree>,
}

impl reservations::ReservationIo for EngineReservationIo {
    type Pause = ObjectWait;
    type Error = OpsError;

    fn now_ns(&self) -> u64 {
        self.base.now_ns()
    }

    fn sleep_until(&self, at_ns: u64) -> impl Future<Output = ()> {
        self.base.executor.sleep_until(at_ns)
    }

    fn pause(&self, object: &Object, line: Option<Line>) -> ObjectWait {
        count(&self.base.metrics.turns_total);
        if let Some(line) = line {
            self.base.busy_objects.check_deadline(&self.tree, object, line, self.base.now_ns());
        }
        ObjectWait::begin(&self.base.executor, &self.tree, Rc::new(object.clone()))
    }

    fn check_pause(&self, wait: &ObjectWait, run_ns: u64) -> Result<(), OpsError> {
        if self.base.busy_objects.must_leave(wait, run_ns) {
            Err(OpsError::BusyObject)
        } else {
            Ok(())
        }
    }

    fn post(&self, record: ClaimRecord) {
        post_claim(&self.base, &record);
    }

    fn keep_place(&self, place: Place) {
        self.tree.contention.place.set(Some(place));
    }

    fn take_place(&self, steps: Tag) -> Option<Place> {
        self.tree.contention.place.take().filter(|place| place.steps == steps)
    }
}

/// Appends a claim, or the end of a grant.
pub(in crate::base) fn post_claim(base: &Base, ClaimRecord { tags, payload }: &ClaimRecord) {
    if tags.len() == 1 {
        count(&base.metrics.turns_claimed_total);
    }
    if let Err(error) =
        base.log.post(&AppendRequest { horizon: SeqNum::MAX, conditions: &[], tags, payload })
    {
        tracing::debug!(%error, "a claim has not got into the log");
    }
}
