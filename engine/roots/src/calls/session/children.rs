//! Children: the calls of functions that wait, or are in a queue. Each runs as a root of its own, but means
//! to its caller what a callee does.
//!
//! - It gets its caller's limits for side effects, and the shield of an undo call.
//! - A cancel that finds the parent waiting for a child goes on to all of its children. The parent is told
//!   only if that child ends as cancelled. Any other end counts, and the parent is told later.
//! - A child that is started between the cancel and that moment ends as cancelled, and never runs. Otherwise,
//!   no cancel would stop a parent that calls one short child after another.

use std::rc::Rc;

use halfmoon_channel::tries::StepLimits;
use halfmoon_channel::{ErrorKind, Outcome as Answer};
use halfmoon_host::value::Value;
use halfmoon_protocol::detached;
use halfmoon_protocol::payload::{Launch, Lineage, Role, Terms};
use halfmoon_protocol::wait::Wait;
use halfmoon_registry::Function;
use halfmoon_wire::{InstanceId, SeqNum, broken, wait};

use super::{AttemptLost, Cancel, Session, Unanswered};
use crate::base::Base;
use crate::base::journal::Recorder;
use crate::calls::sleepers;

/// What an attempt knows of its function's children.
#[derive(Default)]
pub(super) struct Children {
    exist: bool,
    are_queued: bool,
    /// Those that may run, and to which this attempt has passed no cancel on. The oldest is first.
    running: Vec<InstanceId>,
}

impl Children {
    /// Whether the function has started a child.
    pub(super) const fn exist(&self) -> bool {
        self.exist
    }

    /// Whether this attempt has started a child whose function is in a queue.
    pub(super) const fn are_queued(&self) -> bool {
        self.are_queued
    }

    /// Whether a wait of the parent tells it of its cancel, as the log is at `at`.
    pub(super) async fn tell_of_cancel(
        &mut self,
        base: &Rc<Base>,
        parent: InstanceId,
        wait: &Wait,
        at: SeqNum,
    ) -> Result<bool, Unanswered> {
        let awaited = wait.conditions.iter().filter(|(object, _)| *object.table == *wait::TABLE);
        let is_join = awaited.clone().next().is_some() && !broken!(ParentToldFirst);
        if !is_join {
            return Ok(true);
        }

        // The newest goes first, so that none gets the place in a queue which another one frees.
        while let Some(child) = self.running.pop() {
            cancel(base, parent, child).await?;
        }
        for (object, _) in awaited {
            let state = detached::state_of_child(&base.ops(), object, at).await?;
            if let Some(end) = state.map(|it| it.bytes()).filter(|it| *it != wait::child::RUNNING) {
                return Ok(ErrorKind::of_child(&end).is_some_and(ErrorKind::is_cancelled));
            }
        }
        Ok(false)
    }
}

async fn cancel(base: &Rc<Base>, parent: InstanceId, child: InstanceId) -> Result<(), Unanswered> {
    let cancelled = sleepers::cancel_child(base, parent, child).await;
    cancelled.map_err(|why| Unanswered::Attempt(AttemptLost::Outage(why)))
}

/// The limits that a child has got for its side effects.
pub(super) const fn limits_in(terms: Terms) -> StepLimits {
    let Terms { max_attempts, retry_for_ms, timeout_ms, .. } = terms;
    StepLimits { max_attempts, retry_for_ms, timeout_ms }
}

impl Session {
    /// Starts a child, and answers with its id.
    pub(super) async fn start_child(
        &mut self,
        id: u64,
        callee: &Function,
        input: Value,
    ) -> Result<(), Unanswered> {
        self.check_is_root()?;
        let terms = self.terms_of_child().await?;
        self.tree.has_children.set(true);
        self.children.are_queued |= callee.spec.queue.is_some();
        self.worker.journal(Recorder::begin_effect);

        let launch = Launch::ChildOf(self.attempt.identity().root);
        let lineage = Lineage { terms, ..self.plan.positions.passed_on(launch) };
        self.start_root(id, callee, input, launch, lineage).await
    }

    async fn terms_of_child(&mut self) -> Result<Terms, Unanswered> {
        let limits = self.limits_of_callee();

        let role = if self.is_to_be_told().await? && !broken!(CancelStartsChild) {
            Role::Cancelled
        } else if self.plan.cancel == Cancel::Shielded && !broken!(UndoChildNotShielded) {
            Role::Undo
        } else {
            self.attempt.identity().lineage.terms.role
        };
        let StepLimits { max_attempts, retry_for_ms, timeout_ms } = limits;
        Ok(Terms { role, max_attempts, retry_for_ms, timeout_ms, ..Terms::default() })
    }

    /// Notes that the function gets the id of a child.
    pub(super) fn note_child(&mut self, child: InstanceId) {
        self.tree.has_children.set(true);
        self.children.exist = true;
        self.children.running.push(child);
    }

    /// Notes that the function reads the object of a child, which has this key and this value.
    pub(super) fn note_state_of_child(&mut self, key: &[u8], state: &[u8]) {
        if state != wait::child::RUNNING {
            self.children.running.retain(|child| child.0.to_be_bytes() != key);
        }
    }

    /// Cancels a child at its next wait. That is no step, because it does no harm to repeat it.
    pub(super) async fn cancel_child(&mut self, id: u64, child: u128) -> Result<(), Unanswered> {
        let _under_way = self.tree.begin_operation(self.calls.base.now_ns());
        self.attempt.before_own_effect().await?;
        cancel(&self.calls.base, self.attempt.identity().root, InstanceId(child)).await?;
        Ok(self.worker.reply(id, &Answer::Done)?)
    }
}
