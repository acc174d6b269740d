//! The waits of a function. The protocols decide the outcome of each, or suspend the root.

use halfmoon_channel::{Outcome as Answer, Refusal};
use halfmoon_host::metrics::count;
use halfmoon_host::value::Value;
use halfmoon_host::{ValueAnswer, WorkerLost};
use halfmoon_protocol::payload::Waited;
use halfmoon_protocol::suspend::Suspension;
use halfmoon_protocol::wait::Wait;
use halfmoon_protocol::{Object, Stop};
use halfmoon_wire::broken;
use halfmoon_wire::limits::{KEY_MAX_BYTES, SHORT_SLEEP_NS};
use halfmoon_wire::wait::{Failures, Request, Timer, Until, child};

use super::callees::cut_text;
use super::watch::Doing;
use super::{AttemptLost, Session, Unanswered};
use crate::base::Base;
use crate::base::journal::JOURNALS_MAX_BYTES;
use crate::base::ops::Halt;
use crate::calls::sleepers;

const DOES_NOT_WAIT: &str = "this function is not declared to wait (Function::waits, hm_app_waits)";

impl Session {
    /// Answers a wait with its outcome, unless the root is suspended.
    pub(super) async fn wait(&mut self, id: u64, request: &Value) -> Result<(), Unanswered> {
        let Some(mut wait) = self.parse_wait(id, request)? else { return Ok(()) };
        self.check_is_root()?;
        self.attempt.check_may_wait().map_err(Stop::Refused)?;
        self.worker.steps.note_wait(&wait);

        let left_ns =
            wait.deadline_ns.unwrap_or(u64::MAX).saturating_sub(self.sequencer_time_ns()?);
        self.stay_for_children(&wait, left_ns).await;
        if wait.conditions.is_empty() && (1..SHORT_SLEEP_NS).contains(&left_ns) {
            self.plan.watch.restart(self.calls.base.now_ns() + left_ns, Doing::Computing);
            self.calls.base.executor.sleep(left_ns).await;
        }

        // No put of an earlier attempt may be left to this engine.
        self.attempt.ops().complete_puts().await.map_err(Stop::Ops)?;
        if let Some(timer) = wait.timer.as_mut().filter(|_| self.calls.base.log.doubt_ns() > 0) {
            Box::pin(allow_for_doubt(&self.calls.base, timer)).await?;
        }
        let now_ns = self.sequencer_time_ns()?;
        let rest = sleepers::suspension(&self.calls.base, &self.attempt, Failures::default());
        let suspension = || {
            if let Some(error) = self.error_of_wait.clone() {
                return Err(Unanswered::Attempt(AttemptLost::Retry { error, after_ns: None }));
            }
            let journals = self.worker.journal(|recorder| recorder.encode_at_wait()).flatten();
            Ok(journals.map(|journals| {
                let trail = self.tree.trail.borrow_mut().keep(&self.calls.base);
                Suspension { journals: Some(journals), trail, ..rest.clone() }
            }))
        };

        let (base, root) = (&self.calls.base, self.attempt.identity().root);
        let tells = async |at| {
            let _under_way = self.tree.begin_operation(base.now_ns());
            Box::pin(self.children.tell_of_cancel(base, root, &wait, at)).await
        };
        let waited = self.attempt.wait(&wait, now_ns, suspension, tells).await;
        if let Err(Unanswered::Stop(Stop::Asleep)) = waited {
            count(&self.calls.base.metrics.suspensions_total);
        }
        Ok(self.reply_waited(id, waited?)?)
    }

    /// Ends this round of the root's function (K1 to K5 in the protocols).
    pub(super) async fn next_round(&mut self, id: u64, input: Value) -> Result<(), Unanswered> {
        if !self.plan.function.spec.waits {
            return Ok(self.refuse(id, Refusal::NotAllowed, DOES_NOT_WAIT)?);
        }
        if self.refuses_input(id, &input)? {
            return Ok(());
        }
        self.check_is_root()?;
        self.attempt.check_may_wait().map_err(Stop::Refused)?;
        self.check_replayed()?;

        if !broken!(RoundNotTold) && self.attempt.is_told_at_end_of_round().await? {
            return Ok(self.refuse(id, Refusal::Cancelled, child::CANCELLED)?);
        }
        let is_last_round = self.attempt.reach_end_of_round().await?;
        self.attempt.ops().complete_puts().await.map_err(Stop::Ops)?;
        if self.tree.has_children.get() {
            let (root, horizon) = (self.attempt.identity().root, self.attempt.identity().horizon);
            sleepers::forget_children(&self.calls, root, horizon, Some(is_last_round)).await?;
        }
        let suspension = sleepers::suspension(&self.calls.base, &self.attempt, Failures::default());
        let (input, now_ns) = (Value::Bytes(input.bytes()), self.sequencer_time_ns()?);
        let Err(stop) = self.attempt.next_round(input, now_ns, suspension).await;
        Err(stop.into())
    }

    /// The time of the sequencer's clock. Ends the attempt as an outage if this engine has not heard it yet.
    pub(super) fn sequencer_time_ns(&self) -> Result<u64, Unanswered> {
        let why = "the sequencer has not told its time yet";
        let outage = || Unanswered::Attempt(AttemptLost::Outage(why.to_owned()));
        self.calls.base.log.sequencer_time_ns().ok_or_else(outage)
    }

    /// Parses what the function waits for. Returns `None` if that is refused; the function is told so.
    fn parse_wait(&self, id: u64, request: &Value) -> Result<Option<Wait>, WorkerLost> {
        let refuse =
            |text: &str| self.refuse(id, Refusal::NotAllowed, cut_text(text)).map(|()| None);
        // Another version may have started a child, which this one has to join.
        if !self.plan.function.spec.waits && !self.children.exist() {
            return refuse(DOES_NOT_WAIT);
        }

        let bytes = request.bytes();
        let request = match Request::decode(&bytes) {
            Ok(request) => request,
            Err(error) => return refuse(&error.to_string()),
        };

        let mut conditions = Vec::new();
        for Until { table, key, seen } in request.conditions {
            match self.readable(table, key) {
                Some((spec, key)) if spec.watched && key.len() <= KEY_MAX_BYTES => {
                    conditions.push((Object { table: spec.name.into(), key: key.into() }, seen));
                }
                Some(_) => {
                    return refuse(&format!(
                        "table {table:?} is not watched, so no function can wait on it (Table::watched, \
                         hm_app_watched_table)"
                    ));
                }
                None => return self.refuse_undeclared(id, table).map(|()| None),
            }
        }
        let Request { deadline_ns, length_ns, .. } = request;
        let timer = deadline_ns.zip(length_ns).map(|(named_ns, left_ns)| Timer {
            named_ns,
            until_ns: named_ns,
            left_ns,
        });
        Ok(Some(Wait { conditions, deadline_ns, timer }))
    }

    fn reply_waited(&self, id: u64, waited: Waited) -> Result<(), WorkerLost> {
        match waited {
            Waited::Changed(index) => {
                self.worker.reply_value(id, &vec![index].into(), ValueAnswer::Value).map(drop)
            }
            Waited::TimedOut => self.worker.reply(id, &Answer::Absent),
            Waited::Cancelled => self.refuse(id, Refusal::Cancelled, "the call is cancelled"),
            Waited::TooLong => {
                let text = format!(
                    "the call cannot wait: it has got more than {JOURNALS_MAX_BYTES} bytes of answers. Let \
                     it go on in a next round"
                );
                self.refuse(id, Refusal::TooLong, &text)
            }
        }
    }
}

/// Lets a wait that begins while the time is in doubt outlast a step to the latest time that may be right.
async fn allow_for_doubt(base: &Base, timer: &mut Timer) -> Result<(), Halt> {
    let left_ns = timer.named_ns.saturating_sub(base.fresh_time_ns().await?);
    if left_ns > 0 && !broken!(SleepIgnoresDoubt) {
        timer.until_ns = timer.named_ns.saturating_add(base.log.doubt_ns());
        timer.left_ns = timer.left_ns.min(left_ns);
    }
    Ok(())
}
