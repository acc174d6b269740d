//! Carries out the operations of functions, on the objects in memory.

use std::collections::BTreeMap;

use halfmoon_wire::scan;
use halfmoon_wire::wait::child;

use super::{
    Attempt, Caller, Ended, FakeEngine, FakeError, Instance, Journal, Object, Run, Transaction,
    Worker,
};
use crate::engine::{ChannelError, SendError};
use crate::limits::TXN_WRITES_MAX;
use crate::many;
use crate::message::{EndReason, Refusal};
use crate::operation::{Operation, OperationOf, Outcome};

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

/// Describes an operation by a text. If two attempts do the same operation, the texts are equal.
pub(super) fn describe(operation: &OwnedOperation) -> String {
    // The ids of calls differ between attempts.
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

/// Answers an operation.
pub(super) fn send(worker: &mut Worker, id: u64, recorded: &OwnedOutcome) -> Result<(), FakeError> {
    let outcome = match recorded {
        OwnedOutcome::Done | OwnedOutcome::Begun(_) => Outcome::Done,
        OwnedOutcome::Value(bytes) => {
            Outcome::Value(worker.side.place(bytes).map_err(SendError::from)?)
        }
        OwnedOutcome::CalleeFailed(bytes) => {
            Outcome::CalleeFailed(worker.side.place(bytes).map_err(SendError::from)?)
        }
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

impl FakeEngine {
    /// Carries out an operation that no earlier attempt has done.
    pub(super) fn execute(
        &mut self,
        attempt: &mut Attempt<'_>,
        operation: OwnedOperation,
    ) -> Result<OwnedOutcome, FakeError> {
        Ok(match operation {
            OwnedOperation::TxnBegin
            | OwnedOperation::TxnCommit
            | OwnedOperation::TxnAbort
            | OwnedOperation::Spawn { .. }
            | OwnedOperation::SpawnAt { .. }
            | OwnedOperation::SideEffectBegin
            | OwnedOperation::NamedEffectBegin { .. }
            | OwnedOperation::Fence
                if attempt.transaction.as_ref().is_some_and(|open| open.is_inherited) =>
            {
                let text = "this operation is not allowed inside a transaction";
                OwnedOutcome::Refused(Refusal::NotAllowed, text.to_owned())
            }
            OwnedOperation::Read { table, key } => self.read(attempt, &(table, key)),
            OwnedOperation::ReadMany { table, keys } => self.read_many(attempt, &table, &keys),
            OwnedOperation::Write { table, key, value } => self.write(attempt, (table, key), value),
            OwnedOperation::TxnBegin => {
                let (writes, last_instance) = (BTreeMap::new(), self.last_instance);
                attempt.transaction =
                    Some(Transaction { writes, is_inherited: false, last_instance });
                OwnedOutcome::Done
            }
            OwnedOperation::TxnCommit => self.commit(attempt),
            OwnedOperation::TxnAbort => {
                attempt.transaction = None;
                OwnedOutcome::Committed
            }
            OwnedOperation::Scan { table, prefix, after } => {
                self.scan(attempt, &table, &prefix, after.as_deref())
            }
            OwnedOperation::Call { function, input }
            | OwnedOperation::CallBegin { function, input }
                if self.is_declared_to_wait(&function) =>
            {
                self.start_child(attempt, function, input)
            }
            OwnedOperation::Call { function, input } => self.call(attempt, function, input)?,
            OwnedOperation::CallBegin { function, input } => {
                OwnedOutcome::Begun(Box::new(self.call(attempt, function, input)?))
            }
            OwnedOperation::Join { call } => attempt.journal.call_result(call),
            OwnedOperation::Spawn { function, input } => {
                let id = self.next_instance();
                self.spawned.push(Instance { id, function, input });
                OwnedOutcome::Instance(id)
            }
            OwnedOperation::SpawnAt { function, input, at_ns } => {
                self.spawn_at(function, input, at_ns)
            }
            OwnedOperation::CancelChild { child } => {
                self.cancelled.entry(child).or_insert(false);
                OwnedOutcome::Done
            }
            OwnedOperation::SideEffectBegin | OwnedOperation::NamedEffectBegin { .. } => {
                OwnedOutcome::Go
            }
            // The journal has the result already.
            OwnedOperation::SideEffectDone { .. } | OwnedOperation::Fence => OwnedOutcome::Done,
            OwnedOperation::Now => OwnedOutcome::Time(self.now_ns()),
            OwnedOperation::Wait { request } => self.wait_for(attempt, request),
            OwnedOperation::Random => attempt.journal.draw(attempt.instance.id),
            OwnedOperation::Secret { name } => match self.secrets.get(&name) {
                Some(value) => OwnedOutcome::Value(value.clone()),
                None => OwnedOutcome::Refused(
                    Refusal::NotAllowed,
                    format!("the secret {name} is not set"),
                ),
            },
        })
    }

    /// Runs a callee to its end.
    fn call(
        &mut self,
        attempt: &mut Attempt<'_>,
        function: String,
        input: Vec<u8>,
    ) -> Result<OwnedOutcome, FakeError> {
        let id = self.next_instance();
        let caller = attempt.transaction.as_mut().map_or(Caller::Function, Caller::InTransaction);
        Ok(match self.run(&Instance { id, function, input }, &mut Journal::default(), caller)? {
            Run::Ended(Ended::Returned(bytes)) => OwnedOutcome::Value(bytes),
            Run::Ended(Ended::Failed(bytes)) => OwnedOutcome::CalleeFailed(bytes),
            Run::Waits(_) => return Err(FakeError::Waits),
        })
    }

    /// The refusal of an operation on this table, if the table is not declared.
    fn refuse_undeclared(&self, table: &str) -> Option<OwnedOutcome> {
        let is_declared = self.tables.as_ref().is_none_or(|tables| tables.contains(table));
        let text = format!("no table {table} is declared");
        (!is_declared && table != child::TABLE)
            .then_some(OwnedOutcome::Refused(Refusal::UnknownTable, text))
    }

    fn read(&self, attempt: &Attempt<'_>, object: &Object) -> OwnedOutcome {
        if let Some(refused) = self.refuse_undeclared(&object.0) {
            return refused;
        }
        // A transaction reads what it has written itself.
        let own_write = attempt.transaction.as_ref().and_then(|open| open.writes.get(object));
        let value = own_write.map_or_else(|| self.objects.get(object), Option::as_ref);
        value.map_or(OwnedOutcome::Absent, |value| OwnedOutcome::Value(value.clone()))
    }

    fn read_many(&self, attempt: &Attempt<'_>, table: &str, keys: &[u8]) -> OwnedOutcome {
        let keys = match many::decode_keys(keys) {
            Ok(keys) => keys,
            Err(error) => return OwnedOutcome::Refused(Refusal::NotAllowed, error.to_string()),
        };

        let mut values = Vec::new();
        for key in keys {
            let outcome = self.read(attempt, &(table.to_owned(), key.to_vec()));
            if matches!(outcome, OwnedOutcome::Refused(..)) {
                return outcome;
            }
            values.push(if let OwnedOutcome::Value(value) = outcome { Some(value) } else { None });
        }

        if values.iter().flatten().map(Vec::len).sum::<usize>() > many::VALUES_MAX_BYTES {
            return OwnedOutcome::Refused(Refusal::TooLong, many::TOO_LONG.to_owned());
        }
        OwnedOutcome::Value(many::encode_values(values.into_iter()))
    }

    fn scan(
        &self,
        attempt: &Attempt<'_>,
        table: &str,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> OwnedOutcome {
        if let Some(refused) = self.refuse_undeclared(table) {
            return refused;
        }
        if attempt.transaction.is_some() {
            return OwnedOutcome::Refused(
                Refusal::NotAllowed,
                "a transaction cannot scan".to_owned(),
            );
        }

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
        if let Some(refused) = self.refuse_undeclared(&object.0) {
            return refused;
        }
        match attempt.transaction.as_mut().map(|open| &mut open.writes) {
            Some(writes) if writes.len() == TXN_WRITES_MAX && !writes.contains_key(&object) => {
                let text = format!("a transaction may write {TXN_WRITES_MAX} objects");
                return OwnedOutcome::Refused(Refusal::TransactionTooLarge, text);
            }
            Some(writes) => {
                writes.insert(object, value);
            }
            None => self.apply(object, value),
        }
        OwnedOutcome::Done
    }

    fn apply(&mut self, object: Object, value: Option<Vec<u8>>) {
        match value {
            Some(value) => self.objects.insert(object, value),
            None => self.objects.remove(&object),
        };
    }

    fn commit(&mut self, attempt: &mut Attempt<'_>) -> OwnedOutcome {
        let Some(Transaction { writes, last_instance, .. }) = attempt.transaction.take() else {
            return OwnedOutcome::Refused(Refusal::NotAllowed, "no transaction is open".to_owned());
        };
        if self.conflicts > 0 {
            self.conflicts -= 1;
            self.last_instance = last_instance;
            return OwnedOutcome::Conflict;
        }
        for (object, value) in writes {
            self.apply(object, value);
        }
        OwnedOutcome::Committed
    }
}
