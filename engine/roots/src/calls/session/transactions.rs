//! The beginning and the end of each run of a transaction's body.

use halfmoon_channel::{Outcome as Answer, Refusal};
use halfmoon_host::WorkerLost;
use halfmoon_host::metrics::count;
use halfmoon_protocol::attempt::BeginTransaction;
use halfmoon_protocol::transaction::Commit;
use halfmoon_protocol::{Object, Stop};
use halfmoon_wire::broken;

use super::{AttemptLost, Session, Unanswered};
use crate::base::journal::Recorder;

impl Session {
    pub(super) async fn begin_transaction(&mut self, id: u64) -> Result<(), Unanswered> {
        let begun = self.attempt.begin_transaction().await?;
        self.run_began_ns = self.counted_ns();
        self.note_followed();
        match begun {
            BeginTransaction::Run => Ok(self.worker.reply(id, &Answer::Done)?),
            BeginTransaction::Refused(changed) => {
                self.worker.steps.note_transaction(false);
                Ok(match changed {
                    Some(Object { table, key }) => {
                        self.refuse_conflict(id, table.rsplit('/').next().unwrap_or_default(), &key)
                    }
                    None => {
                        self.refuse(id, Refusal::Conflict, "the transaction met too many conflicts")
                    }
                }?)
            }
        }
    }

    pub(super) async fn commit(&mut self, id: u64) -> Result<(), Unanswered> {
        let commit = self.attempt.commit().await?;
        Ok(self.reply_commit(id, commit)?)
    }

    pub(super) async fn abort(&mut self, id: u64) -> Result<(), Unanswered> {
        self.worker.journal(Recorder::forget_writes);
        let commit = self.attempt.abandon().await?;
        Ok(self.reply_commit(id, commit)?)
    }

    /// Forgets the transaction in which the function has ended. If the body has to run again, it may have
    /// ended for what has never happened. So the root starts over.
    pub(super) async fn abandon_for_good(&mut self) -> Result<(), AttemptLost> {
        match self.attempt.abandon().await.map_err(AttemptLost::Stop)? {
            Commit::Again => Err(AttemptLost::Stop(Stop::RunLost)),
            Commit::Committed => Ok(()),
        }
    }

    /// A clock that stands still while the tree waits for objects, in ns.
    fn counted_ns(&self) -> u64 {
        let now_ns = self.calls.base.now_ns();
        now_ns - self.tree.reservation_waits_ns(now_ns)
    }

    /// Tells the root on which commits a failure of this function depends (PC7 in the protocols).
    pub(super) fn note_followed(&self) {
        self.tree.contention.note_followed(self.place(), self.attempt.predecessors());
    }

    /// Tells the function how its transaction has ended.
    fn reply_commit(&self, id: u64, commit: Commit) -> Result<(), WorkerLost> {
        self.worker.steps.note_transaction(commit == Commit::Again);
        self.note_followed();
        match commit {
            Commit::Committed => {
                self.tree.contention.release();
                self.worker.reply(id, &Answer::Committed)
            }
            Commit::Again => {
                count(&self.calls.base.metrics.transaction_runs_lost_total);
                self.tree.contention.losses.update(|losses| losses.saturating_add(1));
                // A lost run does not use up the function's time.
                if !broken!(LostRunCounts) {
                    let watch = &self.plan.watch;
                    watch.set_deadline(
                        watch.deadline_ns() + (self.counted_ns() - self.run_began_ns),
                    );
                }
                self.worker.reply(id, &Answer::Conflict)
            }
        }
    }
}
