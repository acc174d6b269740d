//! Compares what a replay asks for with what earlier attempts have recorded (S4 in the protocols, and J11 in
//! the journals). A difference parks the root.
//!
//! A secret is not recorded, and anything may follow from it. So once a tree has read one that was changed
//! since its root began, its version need not repeat itself.

use halfmoon_host::operation::Operation;
use halfmoon_host::value::Value;
use halfmoon_protocol::payload::{ArgumentHash, Entry};
use halfmoon_protocol::{Fault, Object, Ops as _, Stop, TableSpec, external, guarded};
use halfmoon_wire::{InstanceId, SeqNum, broken, tag};

use super::answers::in_words;
use super::callees::cut_text;
use super::{Plan, Session};
use crate::base::journal::{Kind, Recorder};
use crate::base::ops::{EngineOps, Halt};
use crate::base::tree::Tree;

impl Session {
    /// Whether the function's version has to repeat its own arguments.
    pub(super) fn compares_own(&self) -> bool {
        compares_own(&self.tree, &self.plan)
    }

    /// Stops the attempt if the function goes on without the result of its side effect. The effect may have
    /// happened, and a replay would take the next step for its result.
    pub(super) fn check_effect_is_over(&self, operation: &Operation) -> Result<(), Halt> {
        // After a panic in a side effect, the SDK joins the callees.
        let is_part = matches!(
            operation,
            Operation::SideEffectDone { .. } | Operation::Secret { .. } | Operation::Join { .. }
        );
        if self.begun_effect.is_none() || is_part || self.tree.compared_since.get().is_none() {
            return Ok(());
        }
        let why = format!(
            "{} has left a side effect without its result, which may have happened. Put no timeout around an \
             operation; `limit_next` has one. `resume` sends the side effect again",
            self.plan.function.name
        );
        Err(Fault::OtherCall(why.into()).into())
    }

    /// Gives the argument hash of an operation to the protocols and the journal. Stops the attempt if the
    /// journal has another one.
    pub(super) fn put_argument_hash(&mut self, operation: &Operation) -> Result<(), Halt> {
        let in_journal = self.worker.journal(|recorder| recorder.is_in_transaction());
        let is_in_transaction = in_journal.unwrap_or_else(|| self.attempt.has_open_transaction());
        let (key, has_starts) = (self.next_key.as_deref(), in_journal.is_some());
        let Some(now) = self.asking.argument_hash(operation, key, is_in_transaction, has_starts)
        else {
            return Ok(());
        };

        let now = ArgumentHash { own: now.own.filter(|_| self.compares_own()), ..now };
        let accepts = accepts_inputs(&self.tree, &self.plan);
        if let Operation::Write { .. } = operation {
            self.value_digest = now.own;
        } else if !broken!(ArgumentHashNotLogged) {
            self.attempt.set_argument_hash(Some(now), !accepts);
        }
        let fault = self.worker.journal(|recorder| other_arguments(recorder, operation, now));
        fault.flatten().filter(|_| !accepts).map_or(Ok(()), |fault| Err(fault.into()))
    }

    /// Stops the attempt if it has just replayed a logged write of this object, and that has another value.
    pub(super) async fn compare_write(
        &mut self,
        table: &TableSpec,
        key: &[u8],
    ) -> Result<(), Halt> {
        // The record does not say which version has made it.
        let now = self.value_digest.take().filter(|_| !self.may_have_other_version());
        let Some(now) = now.filter(|_| table.is_in_log() && !broken!(OwnValuesPass)) else {
            return Ok(());
        };

        let (object, at) = (
            Object { table: table.name.as_str().into(), key: key.into() },
            self.attempt.point().cursor,
        );
        let ops = EngineOps::new(self.calls.base.clone(), self.tree.clone());
        let written = match guarded::last_write(&ops, &object, at).await {
            // A checkpoint keeps no values.
            Err(Stop::SnapshotTooOld) => None,
            Err(Stop::Ops(error)) if error.is_trimmed() => None,
            written => written?,
        };
        let Some(written) = written.filter(|written| written.seq == at) else { return Ok(()) };
        let value = written.value.filter(|it| !(table.is_exported() && external::is_deletion(it)));
        if value.as_ref().map_or(0, Value::digest_for_replay) == now {
            return Ok(());
        }
        let (function, key) = (&self.plan.function.name, key.escape_ascii());
        Err(differs_from_itself(&format!(
            "{function} writes another value to {}/{key}",
            table.name
        ))
        .into())
    }

    /// Notes that the function has read a secret that was last written at this position. `None`: it is gone.
    pub(super) fn note_secret_from(&self, written_at: Option<SeqNum>) {
        let is_changed = |began| written_at.is_none_or(|at| at > began);
        if self.tree.compared_since.get().is_some_and(is_changed) && !broken!(NewSecretParks) {
            self.tree.compared_since.set(None);
        }
    }

    /// Has the Finish of a callee say what the callee was asked.
    pub(super) fn put_argument_hash_of_end(&mut self) {
        let argument_hash = self.asking.of_end().filter(|_| self.compares_own());
        self.attempt.set_argument_hash(argument_hash, false);
    }
}

fn accepts_inputs(tree: &Tree, plan: &Plan) -> bool {
    tree.journals.borrow().are_inputs_accepted(plan.positions.declared_at)
}

fn compares_own(tree: &Tree, plan: &Plan) -> bool {
    tree.compared_since.get().is_some() && !accepts_inputs(tree, plan)
}

/// Stops the attempt if a callee has ended before, and was asked for something else then. An heir has no
/// starts that would show this.
pub(super) async fn compare_end(
    ops: &EngineOps,
    tree: &Tree,
    plan: &Plan,
    callee: InstanceId,
) -> Result<(), Halt> {
    // The record does not say which version has made the call.
    if !compares_own(tree, plan) || plan.is_version_chosen || broken!(EndedCalleesPass) {
        return Ok(());
    }
    let last = ops.latest(tag::step(callee), SeqNum::MAX).await.map_err(Stop::Ops)?;
    let recorded = last.and_then(|last| Entry::decode(&last.payload).ok()?.argument_hash);
    let now =
        ArgumentHash { digest: None, version: plan.function.version.short(), own: plan.start };
    if recorded.is_none_or(|recorded| recorded.answers(now)) {
        return Ok(());
    }
    Err(differs_from_itself(&format!("a call of {} has another input", plan.function.name)).into())
}

/// Gives a recorder the argument hash of the operation that was asked for. Returns the fault, if there is
/// one.
pub(super) fn other_arguments(
    recorder: &mut Recorder,
    operation: &Operation,
    now: ArgumentHash,
) -> Option<Fault> {
    let kind = recorder.asked().filter(|kind| !matches!(kind, Kind::Call | Kind::Spawn))?;
    let place = recorder.entries().into();
    if !recorder.begin_argument_hash(ArgumentHash { own: None, ..now }) {
        return Some(Fault::OtherArguments { place, what: kind.description() });
    }
    (!recorder.begin_argument_hash(now)).then(|| {
        let what = in_words(operation, kind, None);
        differs_from_itself(&format!("step {place} is {what} with other arguments"))
    })
}

/// The fault of a version that does not repeat what it has done.
pub(super) fn differs_from_itself(what: &str) -> Fault {
    let why = format!(
        "{} than in an earlier attempt, so the function is not deterministic. It has to take times and ids \
         from its context, and loop in a fixed order. If both mean the same work, `resume --accept-inputs` \
         lets the earlier one count for it",
        cut_text(what)
    );
    Fault::OtherCall(why.into())
}
