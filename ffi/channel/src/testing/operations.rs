//! Carries out the operations of functions, on the objects in memory.

use halfmoon_wire::payload::ArgumentHash;
use halfmoon_wire::{Refused, patch, scan};

use super::read_set::conflict;
use super::refusals::{Reason, own_name};
use super::{
    Attempt, Attempts, Caller, Ended, FakeEngine, FakeError, Instance, Journal, Object, Run,
    Transaction, Worker,
};
use crate::engine::{ChannelError, SendError};
use crate::message::{Data, EndReason, Refusal};
use crate::operation::{Operation, OperationOf, Outcome};
use crate::{AllocError, many};

/// An operation that was copied out of shared memory.
pub(super) type OwnedOperation = OperationOf<String, Vec<u8>, Vec<u8>>;

/// An outcome that was copied, as the journal keeps it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "as in `Outcome`")]
pub enum OwnedOutcome {
    Done,
    /// A call was begun. Its result is known already.
    Begun(Box<Self>),
    Value(Vec<u8>),
    CalleeFailed(Vec<u8>),
    Absent,
    Committed,
    Conflict,
    Go,
    Time(u64),
    Instance(u128),
    Draw([u8; 32]),
    Refused(Refusal, String),
    Ended(EndReason),
}

/// The most bytes of a value in the description of an operation.
const DESCRIBED_MAX_BYTES: usize = 256;

/// Copies an operation out of shared memory.
pub(super) fn copy_operation(
    worker: &Worker,
    mut operation: Operation<'_>,
) -> Result<OwnedOperation, ChannelError> {
    let mut bytes = Vec::new();
    if let Some(data) = operation.value_mut() {
        worker.side.copy_out(*data, &mut bytes)?;
    }
    Ok(operation.map(str::to_owned, <[u8]>::to_vec, |_| bytes))
}

/// An operation, as far as a replay has to repeat it.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    /// The operation in words, for errors.
    pub(super) text: String,
    /// A hash of its kind and its names.
    names: u64,
    /// A hash of its value or its input, and of what the function has said about it before.
    arguments: u64,
}

impl Asked {
    /// `said` is a hash of the key of a spawn, or of what a side effect is about.
    pub(super) fn of(operation: &OwnedOperation, said: u64) -> Self {
        let mut arguments = said;
        let without_value = operation.clone().map(
            |name| name,
            |key| key,
            |value| arguments = ArgumentHash::digest_of_both(said, ArgumentHash::digest_of(&value)),
        );
        // The ids of calls differ between attempts.
        let is_join = matches!(operation, OwnedOperation::Join { .. });
        let names = if is_join {
            0
        } else {
            ArgumentHash::digest_of(format!("{without_value:?}").as_bytes())
        };
        Self { text: describe(operation), names, arguments }
    }

    /// How `now` differs from this operation, in words. Its arguments may differ if `are_arguments_free`.
    pub(super) fn difference(&self, now: &Self, are_arguments_free: bool) -> Option<String> {
        let differs =
            self.names != now.names || self.arguments != now.arguments && !are_arguments_free;
        let other = if self.text == now.text { " with other arguments" } else { "" };
        differs.then(|| format!("{}{other}", now.text))
    }
}

fn describe(operation: &OwnedOperation) -> String {
    if matches!(operation, OwnedOperation::Join { .. }) {
        return "Join".to_owned();
    }

    // Two names may differ in their last bytes only, or in bytes that are no text.
    if let OwnedOperation::NamedEffectBegin { name } = operation {
        return format!("the side effect \"{}\"", name.escape_ascii());
    }

    let shown = |bytes: Vec<u8>| {
        let bytes = &bytes[..bytes.len().min(DESCRIBED_MAX_BYTES)];
        String::from_utf8_lossy(bytes).into_owned()
    };
    format!("{:?}", operation.clone().map(|name| name, shown, shown))
}

/// Whether a function has got on once this operation has an outcome. Its failures then count anew.
pub(super) const fn is_progress(operation: &OwnedOperation) -> bool {
    use OperationOf::{Fence, Now, Random, Read, ReadMany, Scan};
    !matches!(operation, Read { .. } | ReadMany { .. } | Scan { .. } | Fence | Now | Random)
}

/// Answers an operation.
pub(super) fn send(worker: &mut Worker, id: u64, recorded: &OwnedOutcome) -> Result<(), FakeError> {
    let outcome = match recorded {
        OwnedOutcome::Done | OwnedOutcome::Begun(_) => Outcome::Done,
        OwnedOutcome::Value(bytes) => place(worker, bytes, Outcome::Value)?,
        OwnedOutcome::CalleeFailed(bytes) => place(worker, bytes, Outcome::CalleeFailed)?,
        OwnedOutcome::Absent => Outcome::Absent,
        OwnedOutcome::Committed => Outcome::Committed,
        OwnedOutcome::Conflict => Outcome::Conflict,
        OwnedOutcome::Go => Outcome::Go,
        OwnedOutcome::Time(ns) => Outcome::Time(*ns),
        OwnedOutcome::Instance(id) => Outcome::Instance(*id),
        OwnedOutcome::Draw(bytes) => Outcome::Draw(*bytes),
        OwnedOutcome::Refused(code, text) => Outcome::Refused { code: *code, text },
        OwnedOutcome::Ended(reason) => Outcome::Ended(*reason),
    };
    Ok(worker.side.send_reply(id, &outcome)?)
}

/// Makes the answer with a value, or a refusal if the function has left no room for the value.
fn place<'a>(
    worker: &mut Worker,
    bytes: &'a [u8],
    answer: impl FnOnce(Data<'a>) -> Outcome<'a>,
) -> Result<Outcome<'a>, SendError> {
    match worker.side.place(bytes) {
        Ok(data) => Ok(answer(data)),
        Err(AllocError::Full { .. } | AllocError::TooMany) => Ok(Outcome::Refused {
            code: Refusal::ArenaFull,
            text: "no state buffer is free for the value: the function holds on to too many",
        }),
        Err(error) => Err(error.into()),
    }
}

impl Attempt<'_> {
    fn is_in_callers_transaction(&self) -> OwnedOutcome {
        let is_in = self.transaction.as_ref().is_some_and(|open| open.is_inherited);
        if is_in { OwnedOutcome::Done } else { OwnedOutcome::Absent }
    }

    fn draw(&mut self) -> OwnedOutcome {
        self.journal.draw(self.instance.id, self.instance.round)
    }
}

impl FakeEngine {
    /// Carries out an operation that no earlier attempt has done.
    #[expect(clippy::too_many_lines, reason = "it has one short arm for each operation")]
    pub(super) fn execute(
        &mut self,
        attempt: &mut Attempt<'_>,
        operation: OwnedOperation,
    ) -> Result<OwnedOutcome, FakeError> {
        if let Err(reason) = self.admit(attempt, &operation) {
            return Ok(reason.into());
        }

        Ok(match operation {
            OwnedOperation::Read { table, key } => self.read(attempt, (table, key)),
            OwnedOperation::ReadMany { table, keys } => self.read_many(attempt, &table, &keys),
            OwnedOperation::Write { table, key, value } => self.write(attempt, (table, key), value),
            OwnedOperation::WriteAt { table, key, offset, bytes } => {
                self.write_at(attempt, (table, key), offset, &bytes)
            }
            OwnedOperation::TxnBegin => self.begin_transaction(attempt),
            OwnedOperation::TxnCommit => self.commit(attempt),
            OwnedOperation::TxnAbort => self.abort(attempt),
            OwnedOperation::Scan { table, prefix, after } => {
                self.scan(&table, &prefix, after.as_deref())
            }
            OwnedOperation::Call { function, input }
            | OwnedOperation::CallBegin { function, input }
                if self.becomes_child(&function) =>
            {
                self.start_child(attempt, &function, input)
            }
            OwnedOperation::Call { function, input } => self.call(attempt, &function, input)?,
            OwnedOperation::CallBegin { function, input } => {
                OwnedOutcome::Begun(Box::new(self.call(attempt, &function, input)?))
            }
            OwnedOperation::Join { call } => attempt.journal.join(call),
            OwnedOperation::Spawn { function, input } => {
                self.spawn(attempt, &function, input, None)
            }
            OwnedOperation::SpawnAt { function, input, at_ns } => {
                self.spawn(attempt, &function, input, Some(at_ns))
            }
            OwnedOperation::CancelChild { child } => {
                self.ask_to_cancel(child);
                OwnedOutcome::Done
            }
            OwnedOperation::SideEffectBegin => self.begin_effect(attempt, None),
            OwnedOperation::NamedEffectBegin { name } => self.begin_effect(attempt, Some(&name)),
            // The journal has the result of a side effect already, and a failed undo call is in the lines.
            OwnedOperation::SideEffectDone { .. }
            | OwnedOperation::Fence
            | OwnedOperation::Failing(_)
            | OwnedOperation::Ending { .. }
            | OwnedOperation::NotUndone { .. } => OwnedOutcome::Done,
            OwnedOperation::AboutNext { digest } => {
                attempt.next_subject = Some(digest);
                OwnedOutcome::Done
            }
            OwnedOperation::LimitNext(limits) => {
                attempt.next_limits = limits;
                OwnedOutcome::Done
            }
            OwnedOperation::KeyNextSpawn { key } => {
                attempt.next_key = Some(key);
                OwnedOutcome::Done
            }
            // This engine has only one version, and nobody repairs its calls.
            OwnedOperation::IsReplaced | OwnedOperation::FailNextWait { .. } => {
                OwnedOutcome::Absent
            }
            OwnedOperation::LastSqlStep { secret } => self
                .sql_steps
                .get(&secret)
                .cloned()
                .map_or(OwnedOutcome::Absent, OwnedOutcome::Value),
            OwnedOperation::NoteSqlStep { secret, step } => {
                self.sql_steps.insert(secret, step);
                OwnedOutcome::Done
            }
            OwnedOperation::NoteUndo => {
                attempt.journal.has_undos = true;
                OwnedOutcome::Done
            }
            OwnedOperation::IsInTransaction => attempt.is_in_callers_transaction(),
            OwnedOperation::Shield => self.shield(attempt),
            OwnedOperation::NextRound { input } => self.end_round(attempt, input),
            OwnedOperation::Now => OwnedOutcome::Time(self.now_ns()),
            OwnedOperation::Wait { request } => self.wait_for(attempt, request),
            OwnedOperation::Random => attempt.draw(),
            OwnedOperation::Secret { name } => self.secret(attempt, name),
        })
    }

    /// Starts a root, now or at a time, unless a call has the key that the function has set.
    fn spawn(
        &mut self,
        attempt: &mut Attempt<'_>,
        function: &str,
        input: Vec<u8>,
        at_ns: Option<u64>,
    ) -> OwnedOutcome {
        let instance = self.new_root(function, input);
        let id = instance.id;
        if let Some(key) = attempt.next_key.take() {
            let new = || (id, instance.input.clone());
            let (first, input) =
                self.keys.entry((instance.function.clone(), key)).or_insert_with(new);
            if *input != instance.input {
                return Reason::from(Refused::KeyReused).into();
            } else if *first != id {
                return OwnedOutcome::Instance(*first);
            }
        }

        match at_ns {
            Some(at_ns) => self.delayed.push((at_ns, instance)),
            None => self.enter(instance),
        }
        OwnedOutcome::Instance(id)
    }

    fn secret(&self, attempt: &mut Attempt<'_>, name: String) -> OwnedOutcome {
        let Some(value) = self.secrets.get(&name) else {
            let text = format!("the secret {name} is not set");
            return OwnedOutcome::Refused(Refusal::NotAllowed, text);
        };
        attempt.journal.note_secret(name, value);
        OwnedOutcome::Value(value.clone())
    }

    /// A new root of the function that another one names like this.
    pub(super) fn new_root(&mut self, function: &str, input: Vec<u8>) -> Instance {
        let function = own_name(function);
        let line = self.line_of(function, &input).expect("only an input with its key is admitted");
        self.new_instance(function, input, line)
    }

    /// Runs a callee to its end.
    fn call(
        &mut self,
        attempt: &mut Attempt<'_>,
        function: &str,
        input: Vec<u8>,
    ) -> Result<OwnedOutcome, FakeError> {
        let new = self.new_instance(own_name(function), input, attempt.instance.line.clone());
        let parked = attempt.journal.parked_callee.take();
        let (id, mut journal) = parked.map_or((new.id, Journal::default()), |parked| *parked);
        journal.has_new_secret |= attempt.journal.has_new_secret;
        let shares_reads = attempt.transaction.is_none() && !attempt.journal.is_undoing;
        if shares_reads {
            std::mem::swap(&mut journal.reads, &mut attempt.journal.reads);
        }
        let callee = Instance { id, ..new };
        let caller = Caller {
            depth: attempt.depth + 1,
            is_read_only: attempt.is_read_only,
            limits: attempt.next_limits.or(attempt.inherited_limits),
            retries: attempt.retries,
            cancelled_with: attempt.cancelled_with,
            transaction: attempt.transaction.as_mut(),
        };
        let run = self.run(&callee, &mut journal, caller, Attempts::default());
        if shares_reads {
            std::mem::swap(&mut journal.reads, &mut attempt.journal.reads);
        }
        attempt.journal.has_undos |= journal.has_undos;
        attempt.journal.has_new_secret |= journal.has_new_secret;
        attempt.journal.parked_callee = run.is_err().then(|| Box::new((id, journal)));
        Ok(match run? {
            Run::Ended(Ended::Returned(bytes)) => OwnedOutcome::Value(bytes),
            Run::Ended(Ended::Failed(bytes)) => OwnedOutcome::CalleeFailed(bytes),
            Run::Waits(_) | Run::NextRound(_) | Run::Retries(_) => return Err(FakeError::Waits),
        })
    }

    fn read(&self, attempt: &mut Attempt<'_>, object: Object) -> OwnedOutcome {
        // A transaction reads what it has written itself.
        let own_write = attempt.transaction.as_ref().and_then(|open| open.writes.get(&object));
        let value = own_write.map_or_else(|| self.objects.get(&object), Option::as_ref).cloned();
        self.note_read(attempt, object);
        value.map_or(OwnedOutcome::Absent, OwnedOutcome::Value)
    }

    fn read_many(&self, attempt: &mut Attempt<'_>, table: &str, keys: &[u8]) -> OwnedOutcome {
        let mut values = Vec::new();
        for key in many::decode_keys(keys).into_iter().flatten() {
            let outcome = self.read(attempt, (table.to_owned(), key.to_vec()));
            values.push(if let OwnedOutcome::Value(value) = outcome { Some(value) } else { None });
        }

        if values.iter().flatten().map(Vec::len).sum::<usize>() > many::VALUES_MAX_BYTES {
            return OwnedOutcome::Refused(Refusal::TooLong, many::TOO_LONG.to_owned());
        }
        OwnedOutcome::Value(many::encode_values(values.into_iter()))
    }

    fn scan(&self, table: &str, prefix: &[u8], after: Option<&[u8]>) -> OwnedOutcome {
        let range = scan::range(prefix, after);
        let objects =
            self.objects.range((table.to_owned(), range.start)..).map(|(object, _)| object);
        let objects = objects.take_while(|(found, key)| found == table && *key < range.end);
        OwnedOutcome::Value(scan::Page::of(objects.map(|(_, key)| key.clone()), None).encode())
    }

    fn write(
        &mut self,
        attempt: &mut Attempt<'_>,
        object: Object,
        value: Option<Vec<u8>>,
    ) -> OwnedOutcome {
        if let Some(open) = &mut attempt.transaction {
            if let Err(reason) = self.count_write(open, &object, value.as_deref()) {
                return reason.into();
            }
            open.writes.insert(object, value);
        } else if let Some(outcome) = self.after_change(attempt, &object) {
            return outcome;
        } else {
            self.apply(attempt, &object, value);
        }
        OwnedOutcome::Done
    }

    fn write_at(
        &mut self,
        attempt: &mut Attempt<'_>,
        object: Object,
        offset: u64,
        bytes: &[u8],
    ) -> OwnedOutcome {
        let mut value = if let OwnedOutcome::Value(old) = self.read(attempt, object.clone()) {
            old
        } else {
            Vec::new()
        };
        match patch::write_at(&mut value, usize::try_from(offset).unwrap_or(usize::MAX), bytes) {
            Ok(()) => self.write(attempt, object, Some(value)),
            Err(refused) => Reason::from(refused).into(),
        }
    }

    fn apply(&mut self, attempt: &mut Attempt<'_>, object: &Object, value: Option<Vec<u8>>) {
        match value {
            Some(value) => self.objects.insert(object.clone(), value),
            None => self.objects.remove(object),
        };
        self.note_written(attempt, object);
    }

    fn begin_transaction(&self, attempt: &mut Attempt<'_>) -> OwnedOutcome {
        if let Some(object) = attempt.changed.take() {
            return conflict(&object);
        }
        let last_instance = self.last_instance;
        attempt.transaction = Some(Transaction { last_instance, ..Transaction::default() });
        OwnedOutcome::Done
    }

    fn commit(&mut self, attempt: &mut Attempt<'_>) -> OwnedOutcome {
        let open =
            attempt.transaction.take().expect("only the commit of an open transaction is admitted");
        attempt.changed = self.changed_in(&attempt.journal.reads, &open);
        if self.conflicts > 0 || attempt.changed.is_some() {
            self.conflicts -= u32::from(attempt.changed.is_none());
            self.last_instance = open.last_instance;
            return OwnedOutcome::Conflict;
        }
        open.reads.into_iter().for_each(|object| self.note_read(attempt, object));
        for (object, value) in open.writes {
            self.apply(attempt, &object, value);
        }
        OwnedOutcome::Committed
    }

    fn abort(&self, attempt: &mut Attempt<'_>) -> OwnedOutcome {
        let reads = attempt.transaction.take().into_iter().flat_map(|open| open.reads);
        reads.for_each(|object| self.note_read(attempt, object));
        OwnedOutcome::Committed
    }
}
