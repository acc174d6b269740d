//! Notes the steps of one attempt in the [trail](crate::base::trail) of its root.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use halfmoon_api::history::StepKind;
use halfmoon_client::Executor;
use halfmoon_host::operation::Operation;
use halfmoon_host::value::Value;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::wait::Wait;
use halfmoon_wire::wait::{self, child};
use halfmoon_wire::{FunctionName, InstanceId};

use super::Plan;
use crate::base::journal::Recorded;
use crate::base::sources;
use crate::base::trail::{Detail, Outcome, ROOT, Step};
use crate::base::tree::Tree;

/// The longest result of a callee whose beginning is noted, in bytes.
const COPIED_MAX_BYTES: usize = 64 * 1024;

/// The steps of one attempt.
pub(super) struct Steps {
    tree: Rc<Tree>,
    executor: Executor,
    /// The place of the instance in its tree.
    instance: u64,
    depth: u32,
    /// The namespace of the function, and that of its caller, unless they are that of the root.
    source: Option<String>,
    source_of_caller: Option<String>,
    /// The number of steps that the function has begun.
    count: Cell<u32>,
    /// The steps before this number are in the trail, because an earlier attempt has made them.
    first_new: u32,
    /// What the open transaction writes, if one is open.
    transaction: RefCell<Option<Detail>>,
    /// Whether the last transaction has met a conflict, so that the next one is the same step.
    is_rerun: Cell<bool>,
    /// Whether the function has begun a side effect, and has not sent its result.
    is_in_effect: Cell<bool>,
    /// Whether the function has ended, so that its further calls are undo calls.
    is_undoing: Cell<bool>,
    /// When the attempt began, in ns.
    began_ns: u64,
    /// When the function has begun the step that was counted last, in ns.
    counted_ns: Cell<u64>,
    /// What is noted of the answer to that step.
    wanted: Cell<Wanted>,
    /// Whether an earlier attempt may have noted the same steps.
    is_repeat: bool,
    /// Whether the first byte of a side effect's record says what follows, as in Python.
    has_marked_results: bool,
}

/// What is noted of the answer to a step, besides an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// Nothing. The step has had its answer, or it is a call, whose callee notes its own end.
    Nothing,
    Duration,
    /// The duration, and the value that was read.
    Value,
    /// The duration, and the result of a side effect.
    Result,
}

impl Steps {
    pub(super) fn new(tree: &Rc<Tree>, executor: &Executor, instance: u64, plan: &Plan) -> Self {
        let source_of = |function| Some(sources::of(function, plan.callers.first()?)?.to_owned());
        Self {
            tree: Rc::clone(tree),
            executor: executor.clone(),
            instance,
            depth: u32::try_from(plan.callers.len()).unwrap_or(u32::MAX),
            source: source_of(&plan.function.name),
            source_of_caller: plan.callers.last().and_then(source_of),
            count: Cell::new(0),
            first_new: if instance == ROOT { tree.trail.borrow().next_of_root } else { 0 },
            transaction: RefCell::default(),
            is_rerun: Cell::new(false),
            is_in_effect: Cell::new(false),
            is_undoing: Cell::new(false),
            began_ns: executor.now_ns(),
            counted_ns: Cell::new(0),
            wanted: Cell::new(Wanted::Nothing),
            is_repeat: tree.trail.borrow().is_eventful(),
            has_marked_results: plan.function.spec.interpreted,
        }
    }

    /// Counts an operation, and notes it unless a journal has answered it. Transactions, waits and the starts
    /// of roots are noted later, when more is known of them.
    pub(super) fn note_asked(&self, operation: &Operation, is_replayed: bool) {
        // A side effect may ask for a secret.
        let is_secret = matches!(operation, Operation::Secret { .. });
        if is_secret || self.is_part_of_transaction(operation, is_replayed) {
            return;
        }

        let is_in_effect = self.is_in_effect.take();
        if !is_in_effect {
            self.wanted.set(Wanted::Nothing);
        }
        let object = |table: &String, key: &[u8]| Detail::of(&[table.as_bytes(), b"/", key]);
        let step = match operation {
            Operation::Read { table, .. } if table == child::TABLE => return,
            Operation::Read { table, key } => Some((StepKind::Read, object(table, key))),
            Operation::ReadMany { table, .. } => Some((StepKind::Read, object(table, b"*"))),
            Operation::Write { table, key, value } => {
                let kind = if value.is_some() { StepKind::Write } else { StepKind::Delete };
                Some((kind, object(table, key)))
            }
            Operation::Scan { table, prefix, .. } => Some((StepKind::Scan, object(table, prefix))),
            Operation::Call { function, .. } | Operation::CallBegin { function, .. } => {
                let mark: &[u8] = if self.is_undoing.get() { b" (undo)" } else { b"" };
                Some((StepKind::Call, Detail::of(&[function.as_bytes(), mark])))
            }
            Operation::SideEffectDone { .. } if is_in_effect => return,
            Operation::SideEffectBegin | Operation::SideEffectDone { .. } => {
                Some((StepKind::SideEffect, Detail::default()))
            }
            Operation::NamedEffectBegin { name } => {
                Some((StepKind::SideEffect, Detail::of(&[name])))
            }
            Operation::TxnBegin if self.is_rerun.take() => return,
            Operation::TxnBegin
            | Operation::Spawn { .. }
            | Operation::SpawnAt { .. }
            | Operation::Wait { .. } => None,
            Operation::TxnCommit
            | Operation::TxnAbort
            | Operation::WriteAt { .. }
            | Operation::Join { .. }
            | Operation::CancelChild { .. }
            | Operation::Fence
            | Operation::LimitNext(_)
            | Operation::KeyNextSpawn { .. }
            | Operation::FailNextWait { .. }
            | Operation::Ending { .. }
            | Operation::AboutNext { .. }
            | Operation::IsReplaced
            | Operation::Failing(_)
            | Operation::IsInTransaction
            | Operation::Shield
            | Operation::NoteUndo
            | Operation::LastSqlStep { .. }
            | Operation::NoteSqlStep { .. }
            | Operation::NotUndone { .. }
            | Operation::NextRound { .. }
            | Operation::Secret { .. }
            | Operation::Now
            | Operation::Random => return,
        };

        self.count.update(|count| count.saturating_add(1));
        self.counted_ns.set(self.executor.now_ns());
        if let Some((kind, detail)) = step.filter(|_| !is_replayed) {
            self.note(kind, detail);
            if matches!(operation, Operation::Read { .. }) && self.tree.trail.borrow().has_reads {
                self.wanted.set(Wanted::Value);
            }
        }
    }

    /// Notes the answer to the step that was noted last, unless an earlier attempt has had it. `None`: the
    /// answer is a value that is too long for the journal.
    pub(super) fn note_answer(&self, answer: Option<Recorded<'_>>) {
        let wanted = self.wanted.replace(Wanted::Nothing);
        if wanted == Wanted::Nothing {
            return;
        }
        let mut trail = self.tree.trail.borrow_mut();
        let step = trail.find(self.instance, self.count.get() - 1);
        let Some(step) = step.filter(|step| step.took_ns.is_none()) else { return };

        // A step from before a wake has the time of another machine, which may be ahead.
        let took_ns = self.executor.now_ns().wrapping_sub(step.at_ns).cast_signed().max(0);
        step.took_ns = Some(took_ns.cast_unsigned());
        let is_marked = wanted == Wanted::Result && self.has_marked_results;
        step.outcome = match answer {
            Some(Recorded::Refused(_, error)) => Outcome::error(error.as_bytes()),
            Some(Recorded::Value([b'-', error @ ..])) if is_marked => Outcome::error(error),
            Some(Recorded::Value([b'+' | b'#', result @ ..])) if is_marked => {
                Outcome::result(result)
            }
            Some(Recorded::Value(result)) if wanted != Wanted::Duration => Outcome::result(result),
            Some(_) | None => None,
        };
    }

    /// Notes that the function begins its undo calls.
    pub(super) fn note_undoing(&self) {
        self.is_undoing.set(true);
    }

    /// Notes that a cancel has stopped the function, which has failed.
    pub(super) fn note_stopped(&self) {
        self.transaction.take();
    }

    /// Follows the transaction that an operation begins, or belongs to. Returns whether one was open.
    fn is_part_of_transaction(&self, operation: &Operation, is_replayed: bool) -> bool {
        let mut transaction = self.transaction.borrow_mut();
        let Some(writes) = &mut *transaction else {
            *transaction = matches!(operation, Operation::TxnBegin).then(Detail::default);
            return false;
        };

        if let Operation::Write { table, key, .. } | Operation::WriteAt { table, key, .. } =
            operation
        {
            let before: &[u8] = if writes.is_empty() { b"writes " } else { b", " };
            writes.add(&[before, table.as_bytes(), b"/", key]);
        } else if matches!(operation, Operation::TxnCommit | Operation::TxnAbort) && is_replayed {
            *transaction = None;
        } else if matches!(operation, Operation::TxnAbort) {
            *writes = Detail::of(&[b"given up"]);
        }
        true
    }

    /// Notes that the function was told to make the side effect that it has asked for.
    pub(super) fn note_effect_runs(&self) {
        self.is_in_effect.set(true);
    }

    /// Notes that a run of a transaction's body has ended. `runs_again` says whether another one follows.
    pub(super) fn note_transaction(&self, runs_again: bool) {
        self.is_rerun.set(runs_again);
        if let Some(writes) = self.transaction.take().filter(|_| !runs_again) {
            self.note(StepKind::Transaction, writes);
        }
    }

    /// Notes that the function has started a root.
    pub(super) fn note_started(&self, function: &FunctionName, root: InstanceId) {
        self.note(StepKind::Spawn, Detail::of(&[format!("{function} as {root}").as_bytes()]));
    }

    /// Notes what the function waits for.
    pub(super) fn note_wait(&self, Wait { conditions, deadline_ns, .. }: &Wait) {
        let mut detail = Detail::default();
        let deadline = deadline_ns.and_then(|ns| {
            jiff::Timestamp::from_second((ns / 1_000_000_000).try_into().ok()?).ok()
        });
        if let Some(deadline) = deadline {
            detail.add(&[format!("until {deadline}").as_bytes()]);
        }

        for (object, _) in conditions {
            detail.add(&[if detail.is_empty() { b"for " } else { b", or for " }]);
            match object.key.last_chunk().filter(|_| *object.table == *wait::TABLE) {
                Some(child) => {
                    let child = InstanceId(u128::from_be_bytes(*child));
                    detail.add(&[format!("its child {child}").as_bytes()]);
                }
                None => {
                    let table = object.table.rsplit('/').next().unwrap_or_default();
                    detail.add(&[table.as_bytes(), b"/", &object.key]);
                }
            }
        }
        self.note(StepKind::Wait, detail);
    }

    /// Notes that the function of a callee has ended.
    pub(super) fn note_end_of_callee(
        &self,
        function: &FunctionName,
        result: &Result<Value, Value>,
    ) {
        // A long value may lie in the worker's memory, and would be copied whole.
        let short = |value: &Value| (value.len_bytes() <= COPIED_MAX_BYTES).then(|| value.bytes());
        let (how, outcome): (&[u8], _) = match result {
            Ok(result) => (b"", short(result).and_then(|result| Outcome::result(&result))),
            Err(error) => (b" failed", short(error).and_then(|error| Outcome::error(&error))),
        };

        let (now_ns, detail) =
            (self.executor.now_ns(), Detail::of(&[function.name().as_bytes(), how]));
        let step = Step {
            took_ns: Some(now_ns - self.began_ns),
            outcome,
            ..self.step(StepKind::End, detail, now_ns)
        };
        self.tree.trail.borrow_mut().push(step);
    }

    /// Notes the step that was counted last.
    fn note(&self, kind: StepKind, detail: Detail) {
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other step has a result to show")]
        self.wanted.set(match &kind {
            StepKind::Call => Wanted::Nothing,
            StepKind::SideEffect => Wanted::Result,
            _ => Wanted::Duration,
        });

        let (mut trail, count) = (self.tree.trail.borrow_mut(), self.count.get());
        let is_known = match self.instance {
            ROOT => count <= self.first_new,
            callee => self.is_repeat && trail.find(callee, count - 1).is_some(),
        };
        if is_known {
            return;
        }
        if self.instance == ROOT {
            trail.next_of_root = count;
        }
        trail.push(Step { number: count - 1, ..self.step(kind, detail, self.counted_ns.get()) });
    }

    fn step(&self, kind: StepKind, detail: Detail, at_ns: u64) -> Step {
        // The end of a function is what its caller gets.
        let source = if kind == StepKind::End { &self.source_of_caller } else { &self.source };
        let detail = source.as_deref().into_iter().fold(detail, Detail::with_source);
        Step { depth: self.depth, instance: self.instance, ..Step::of_root(kind, detail, at_ns) }
    }
}
