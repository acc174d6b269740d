//! Ends a root that is cancelled at once, whatever its records say. An unfinished root holds the log of the
//! whole cluster, so a person needs a way out that relies on as little as possible.
//!
//! Nothing is replayed. The log takes no step after the request to cancel, so the Finish goes behind the last
//! record in the root's stream, whoever has written that. Only the root's last Init has to be readable.

use halfmoon_wire::InstanceId;

use crate::call::{Input, Point};
use crate::finish::Ending;
use crate::init::InitState;
use crate::ops::StreamRecord;
use crate::payload::{Body, Entry, Init};
use crate::root::{Identity, steps_of};
use crate::step_log::StepLog;
use crate::{Attempt, Ops, ProtocolResult, Stop, ids};

impl<O: Ops> Attempt<O> {
    /// Ends a cancelled root without running its function. Call this on a new attempt, once this engine has
    /// applied the log up to the request to cancel.
    pub async fn cancel_without_running(mut self: Box<Self>) -> ProtocolResult<Ending<O>, O> {
        self.go_on_after_checkpoint();
        if halfmoon_wire::broken!(ForceReplays) {
            while self.replay().await?.is_some() {}
        } else {
            self.skip_steps().await?;
        }
        self.finish_cancelled().await
    }

    /// Moves this attempt of a root to the record that has ended its run, or else behind all records.
    async fn skip_steps(&mut self) -> ProtocolResult<(), O> {
        let Identity { root, run, .. } = self.identity;
        let steps = steps_of(&self.ops, root).await.map_err(Stop::Ops)?;
        let (Some((first, entry, init)), Some(last)) = (last_init(root, &steps), steps.last())
        else {
            return Ok(());
        };
        if ids::run_of_record(&entry, &init) != run {
            return Err(Stop::RunLost);
        }
        self.init = InitState::Known(first.seq);

        let is_end = Entry::decode(&last.payload).is_ok_and(|entry| {
            entry.instance == root
                && matches!(entry.body, Body::Finish { .. } | Body::Suspend { .. })
        });
        self.log = StepLog::at(last.place + u64::from(!is_end));
        self.log.learn([last.clone()]);
        self.point = Point { cursor: last.seq, counter: 0 };
        Ok(())
    }
}

/// An attempt that is good only for [`Attempt::cancel_without_running`], of a root with which
/// [`start`](crate::root::start) fails. It has no input, and nothing that a checkpoint has carried over.
pub async fn salvage<O: Ops>(ops: O, root: InstanceId) -> ProtocolResult<Box<Attempt<O>>, O> {
    let steps = steps_of(&ops, root).await.map_err(Stop::Ops)?;
    let (record, entry, init) = last_init(root, &steps).ok_or(Stop::RootGone)?;
    let (run, cursor) = (ids::run_of_record(&entry, &init), init.cursor.unwrap_or(record.seq));
    let input = Input { value: ops.inline(&[]), fingerprint: init.fingerprint };

    let identity = Identity::of_root(init, run, cursor);
    let mut attempt = Attempt::new(ops, identity, input, Point { cursor, counter: 0 });
    // Otherwise, the Finish might repeat the Init, with the wrong input.
    attempt.keeps_result = true;
    Ok(Box::new(attempt))
}

/// The last record that begins a run of this root, and can be read.
fn last_init(root: InstanceId, steps: &[StreamRecord]) -> Option<(&StreamRecord, Entry, Init)> {
    steps.iter().rev().find_map(|record| {
        let entry = Entry::decode(&record.payload).ok()?;
        let init = entry.init_of(root)?.clone();
        Some((record, entry, init))
    })
}
