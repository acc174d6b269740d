//! An instance whose object has changed between a read and a write runs again at once (RR1 in the protocols).
//! That counts as the same attempt.

use std::rc::Rc;

use halfmoon_channel::{EndReason, Refusal};
use halfmoon_host::metrics::count;
use halfmoon_host::{Worker, WorkerLost};
use halfmoon_protocol::{Attempt, Reread, Stop};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::refused;

use super::callees::cut_text;
use super::{AttemptLost, Plan, Session, refuse_until_end};
use crate::base::ops::EngineOps;

/// What a run of a function leaves for the next one.
pub(super) struct Rerun {
    reread: Option<Box<Reread<EngineOps>>>,
    /// The instance may have reserved an object. If it had to wait for another worker, it might wait for
    /// those that wait for the object.
    worker: Option<(Version, Rc<dyn Worker>)>,
}

/// Lets an attempt go on with what the run before has left. Returns the worker of that run.
pub(super) fn resume(plan: &Plan, attempt: &mut Attempt<EngineOps>) -> Option<Rc<dyn Worker>> {
    let Rerun { reread, worker } = *plan.watch.rerun.take()?;
    reread.into_iter().for_each(|reread| attempt.set_reread(reread));
    worker.filter(|(version, _)| *version == plan.function.version).map(|(_, worker)| worker)
}

impl Session {
    /// Ends a run of the function that has to read anew.
    pub(super) async fn end_to_reread(mut self) -> AttemptLost {
        count(&self.calls.base.metrics.transaction_runs_lost_total);
        self.note_reached();
        self.worker.journal(|recorder| recorder.note_tentative(true));
        self.tree.contention.note_followed(self.place(), None);

        let (reread, worker) = (self.attempt.take_reread(), self.worker.shared());
        if !worker.vacate() {
            refuse_until_end(&self.calls.base.executor, &*worker, EndReason::Restart).await;
        }
        let worker = worker.vacate().then_some((self.plan.function.version, worker));
        self.plan.watch.rerun.set(Some(Box::new(Rerun { reread, worker })));
        AttemptLost::Stop(Stop::Reread)
    }

    /// Tells the function that an object has changed which it has read, and wants to write.
    pub(super) fn refuse_conflict(
        &self,
        id: u64,
        table: &str,
        key: &[u8],
    ) -> Result<(), WorkerLost> {
        self.refuse(id, Refusal::Conflict, cut_text(&refused::conflict(table, key)))
    }
}
