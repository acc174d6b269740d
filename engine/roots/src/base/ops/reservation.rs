//! Gives the reservations of transactions what they need of the engine: its clock, and the log for their
//! claims.

use std::future::Future;
use std::rc::Rc;

use halfmoon_client::AppendRequest;
use halfmoon_host::metrics::count;
use halfmoon_protocol::reservations;
use halfmoon_wire::{SeqNum, tag};

use crate::base::Base;
use crate::base::tree::{ReservationWait, Tree};

/// The engine, as the reservations of one attempt use it.
pub(crate) struct EngineReservationIo {
    pub(super) base: Rc<Base>,
    pub(super) tree: Rc<Tree>,
}

impl reservations::ReservationIo for EngineReservationIo {
    type Pause = ReservationWait;

    fn now_ns(&self) -> u64 {
        self.base.now_ns()
    }

    fn sleep_until(&self, at_ns: u64) -> impl Future<Output = ()> {
        self.base.executor.sleep_until(at_ns)
    }

    fn pause(&self) -> ReservationWait {
        count(&self.base.metrics.turns_total);
        self.tree.begin_reservation_wait(&self.base.executor)
    }

    async fn claim(&self, claim: Vec<u8>) {
        count(&self.base.metrics.turns_claimed_total);
        let tags = [tag::claims()];
        let request =
            AppendRequest { horizon: SeqNum::MAX, conditions: &[], tags: &tags, payload: &claim };
        let _wait = self.tree.begin_operation(self.base.now_ns());
        if let Err(error) = self.base.log.append(&request).await {
            // The transaction goes on without the claim.
            tracing::debug!(%error, "a claim may not have got into the log");
        }
    }
}
