//! Refuses what a cluster refuses, with the same checks in the same order.
//!
//! A cluster has these checks in its sessions and its protocols, where they need a log. So they exist twice,
//! and `engine/roots/tests/calls/refusals.rs` runs one list of programs on both.

use halfmoon_wire::Refused;
use halfmoon_wire::limits::{
    CALLS_MAX, DEPTH_MAX, INPUT_MAX_BYTES, JOURNALS_MAX_BYTES, KEY_MAX_BYTES, TXN_READS_MAX,
};
use halfmoon_wire::payload::DELETION;
use halfmoon_wire::tally::Counted;
use halfmoon_wire::wait::{Request, Until, child};

use super::declarations::Table;
use super::operations::OwnedOperation;
use super::queues::LineId;
use super::{Attempt, FakeEngine, Object, OwnedOutcome, Transaction};
use crate::limits::TEXT_MAX_BYTES;
use crate::message::Refusal;
use crate::{many, queues};

/// What may stand before the name of a function. The program counts as deployed in this namespace.
const OWN_NAMESPACE: &str = "default.";

/// Why an operation is refused: the code, and the reason in words.
pub(super) struct Reason(pub(super) Refusal, pub(super) String);

type Checked<T = ()> = Result<T, Reason>;

impl Reason {
    fn not_allowed(why: impl ToString) -> Self {
        Self(Refusal::NotAllowed, why.to_string())
    }

    pub(super) fn journal_too_long() -> Self {
        let text = format!(
            "the call cannot wait: it has got more than {JOURNALS_MAX_BYTES} bytes of answers. Let it \
             go on in a next round"
        );
        Self(Refusal::TooLong, text)
    }
}

impl From<Refused> for Reason {
    fn from(refused: Refused) -> Self {
        let code = match refused {
            Refused::ReadOnly
            | Refused::InTransaction
            | Refused::ParallelInTransaction
            | Refused::NoTransaction
            | Refused::LoggedTable
            | Refused::CannotWait
            | Refused::KeyReused
            | Refused::KeyUnlogged
            | Refused::ReservedValue
            | Refused::RangeBeyondEnd { .. }
            | Refused::CallsOutstanding => Refusal::NotAllowed,
            Refused::Conflict => Refusal::Conflict,
            Refused::NotTransactional => Refusal::NotTransactional,
            Refused::TooManyReads
            | Refused::TooManyWrites
            | Refused::WritesTooLong
            | Refused::TransactionTooLarge => Refusal::TransactionTooLarge,
            Refused::NameTooLong | Refused::ValueTooLong | Refused::RangeBeyondLimit => {
                Refusal::TooLong
            }
            Refused::NoSuchCall => Refusal::NoSuchCall,
        };
        Self(code, refused.to_string())
    }
}

impl From<Reason> for OwnedOutcome {
    fn from(Reason(code, mut text): Reason) -> Self {
        while text.len() > TEXT_MAX_BYTES {
            text.pop();
        }
        Self::Refused(code, text)
    }
}

/// The name that a callee has in its program.
pub(super) fn own_name(function: &str) -> &str {
    function.strip_prefix(OWN_NAMESPACE).unwrap_or(function)
}

fn refuse_if(is_refused: bool, refused: Refused) -> Checked {
    if is_refused { Err(refused.into()) } else { Ok(()) }
}

impl Attempt<'_> {
    fn check_no_transaction(&self) -> Checked {
        refuse_if(self.transaction.is_some(), Refused::InTransaction)
    }

    fn check_no_calls(&self) -> Checked {
        refuse_if(self.journal.outstanding() > 0, Refused::CallsOutstanding)
    }

    fn check_may_wait(&self) -> Checked {
        self.check_no_transaction()?;
        self.check_no_calls()?;
        refuse_if(self.depth > 0, Refused::CannotWait)
    }

    /// Checks a side effect, or the start of a root.
    fn check_effect(&self) -> Checked {
        self.check_no_transaction()?;
        refuse_if(self.is_read_only, Refused::ReadOnly)
    }

    /// If a transaction is open, counts an object among those that it has read.
    fn note_read(&mut self, table: &str, key: &[u8]) -> Checked {
        let Some(open) = &mut self.transaction else { return Ok(()) };
        let object = (table.to_owned(), key.to_vec());
        if !open.writes.contains_key(&object) && !open.reads.contains(&object) {
            refuse_if(open.reads.len() == TXN_READS_MAX, Refused::TooManyReads)?;
            open.reads.insert(object);
        }
        Ok(())
    }
}

impl FakeEngine {
    /// Checks an operation before it is carried out.
    #[expect(clippy::too_many_lines, reason = "it has one short arm for each operation")]
    pub(super) fn admit(&self, attempt: &mut Attempt<'_>, operation: &OwnedOperation) -> Checked {
        match operation {
            OwnedOperation::Read { table, key } => {
                if table != child::TABLE {
                    self.usable_table(attempt, table)?;
                }
                attempt.note_read(table, key)
            }
            OwnedOperation::ReadMany { table, keys } => {
                self.usable_table(attempt, table)?;
                let keys = many::decode_keys(keys).map_err(Reason::not_allowed)?;
                keys.into_iter().try_for_each(|key| attempt.note_read(table, key))
            }
            OwnedOperation::Write { table, value, .. } => {
                self.check_write(attempt, table, value.as_deref())
            }
            OwnedOperation::WriteAt { table, key, .. } => self.check_range(attempt, table, key),
            OwnedOperation::Scan { table, after, .. } => {
                self.declared_table(table)?;
                attempt.check_no_transaction()?;
                refuse_if(after.as_ref().map_or(0, Vec::len) > KEY_MAX_BYTES, Refused::NameTooLong)
            }
            OwnedOperation::TxnBegin => {
                attempt.check_no_transaction()?;
                attempt.check_no_calls()
            }
            OwnedOperation::TxnCommit | OwnedOperation::TxnAbort => {
                attempt.check_no_calls()?;
                refuse_if(!attempt.has_own_transaction(), Refused::NoTransaction)
            }
            OwnedOperation::Call { function, input }
            | OwnedOperation::CallBegin { function, input } => {
                self.check_call(attempt, function, input)
            }
            OwnedOperation::Spawn { function, input }
            | OwnedOperation::SpawnAt { function, input, .. } => {
                self.check_function(function)?;
                check_input(input)?;
                self.check_key(function, input)?;
                attempt.check_effect()
            }
            OwnedOperation::SideEffectBegin | OwnedOperation::NamedEffectBegin { .. } => {
                attempt.check_effect()
            }
            OwnedOperation::Fence => attempt.check_no_transaction(),
            OwnedOperation::NotUndone { function, .. } => {
                self.check_function(function)?;
                attempt.check_no_transaction()
            }
            OwnedOperation::NextRound { input } => {
                self.check_waits(attempt)?;
                check_input(input)?;
                attempt.check_may_wait()
            }
            OwnedOperation::Wait { request } => self.check_wait(attempt, request),
            OwnedOperation::Join { .. }
            | OwnedOperation::CancelChild { .. }
            | OwnedOperation::SideEffectDone { .. }
            | OwnedOperation::Now
            | OwnedOperation::Random
            | OwnedOperation::LimitNext(_)
            | OwnedOperation::KeyNextSpawn { .. }
            | OwnedOperation::FailNextWait { .. }
            | OwnedOperation::Ending { .. }
            | OwnedOperation::AboutNext { .. }
            | OwnedOperation::IsReplaced
            | OwnedOperation::Failing(_)
            | OwnedOperation::IsInTransaction
            | OwnedOperation::Shield
            | OwnedOperation::NoteUndo
            | OwnedOperation::LastSqlStep { .. }
            | OwnedOperation::NoteSqlStep { .. }
            | OwnedOperation::Secret { .. } => Ok(()),
        }
    }

    fn declared_table(&self, table: &str) -> Checked<Table> {
        self.declared.table(table).ok_or_else(|| {
            let text = format!(
                "table {table:?} was not declared when this call began; declare it in the \
                 application (App::table, hm_app_table) and deploy that"
            );
            Reason(Refusal::UnknownTable, text)
        })
    }

    /// A table whose objects the attempt may read or write now.
    fn usable_table(&self, attempt: &Attempt<'_>, table: &str) -> Checked<Table> {
        let declared = self.declared_table(table)?;
        if declared.is_plain && attempt.transaction.is_some() {
            let text = format!(
                "table {table:?} is not transactional, so `update` and transactions cannot use it; declare \
                 it as Table::new({table:?}).transactional()"
            );
            return Err(Reason(Refusal::NotTransactional, text));
        }
        Ok(declared)
    }

    fn check_write(&self, attempt: &Attempt<'_>, table: &str, value: Option<&[u8]>) -> Checked {
        let declared = self.usable_table(attempt, table)?;
        refuse_if(attempt.is_read_only, Refused::ReadOnly)?;
        refuse_if(declared.is_exported && value == Some(DELETION), Refused::ReservedValue)
    }

    /// Counts a write in a transaction towards its limits.
    pub(super) fn count_write(
        &self,
        open: &mut Transaction,
        object: &Object,
        value: Option<&[u8]>,
    ) -> Checked {
        let (table, key) = object;
        let declared = self.declared_table(table)?;
        let of_deletion = if declared.is_exported { DELETION.len() } else { 0 };
        let write = Counted {
            table,
            is_watched: self.declared.is_watched(table) == Some(true),
            has_feed: declared.has_feed,
            key_bytes: key.len(),
            value_bytes: value.map_or(of_deletion, <[u8]>::len),
        };
        let counted = open.tally.add(write, open.counted.get(object).copied())?;
        open.counted.insert(object.clone(), counted);
        Ok(())
    }

    fn check_range(&self, attempt: &mut Attempt<'_>, table: &str, key: &[u8]) -> Checked {
        self.check_write(attempt, table, None)?;
        refuse_if(attempt.transaction.is_none(), Refused::NoTransaction)?;
        attempt.note_read(table, key)
    }

    fn check_function(&self, function: &str) -> Checked {
        self.declared.function(own_name(function)).map(drop).ok_or_else(|| {
            let text = format!("no function {function:?} was deployed when this call began");
            Reason(Refusal::UnknownFunction, text)
        })
    }

    fn check_call(&self, attempt: &Attempt<'_>, function: &str, input: &[u8]) -> Checked {
        self.check_function(function)?;
        if self.becomes_child(function) {
            return self.check_child(attempt, own_name(function), input);
        }

        let outstanding = attempt.journal.outstanding();
        if attempt.depth + 1 >= DEPTH_MAX {
            let text = format!("calls are nested more than {DEPTH_MAX} deep");
            return Err(Reason::not_allowed(text));
        }
        if outstanding >= CALLS_MAX {
            let text = format!("{CALLS_MAX} calls are outstanding: join some of them first");
            return Err(Reason::not_allowed(text));
        }
        check_input(input)?;
        refuse_if(attempt.transaction.is_some() && outstanding > 0, Refused::ParallelInTransaction)
    }

    fn check_child(&self, attempt: &Attempt<'_>, callee: &str, input: &[u8]) -> Checked {
        if self.declared.waits(&attempt.instance.function) == Some(false) {
            return Err(Reason::not_allowed(match self.declared.waits(callee) {
                Some(true) => format!(
                    "{callee} is declared to wait, so its caller has to be declared so, too; or spawn it"
                ),
                Some(false) | None => queues::caller_must_wait(callee),
            }));
        }
        check_input(input)?;

        let (line, above) = (self.check_key(callee, input)?, attempt.instance.above_child());
        if let Some((ancestor, held)) = above.iter().find(|(_, held)| Some(held) == line.as_ref()) {
            let text = queues::waits_for_ancestor(callee, ancestor, &held.queue, &held.key);
            return Err(Reason::not_allowed(text));
        }
        if above.len() > queues::ABOVE_MAX {
            return Err(Reason::not_allowed(queues::too_many_above(callee)));
        }
        attempt.check_effect()
    }

    /// Returns the line of the call, if its function is in a queue.
    fn check_key(&self, function: &str, input: &[u8]) -> Checked<Option<LineId>> {
        self.line_of(own_name(function), input).map_err(Reason::not_allowed)
    }

    fn check_waits(&self, attempt: &Attempt<'_>) -> Checked {
        if self.declared.waits(&attempt.instance.function) == Some(false) {
            let text = "this function is not declared to wait (Function::waits, hm_app_waits)";
            return Err(Reason::not_allowed(text));
        }
        Ok(())
    }

    fn check_wait(&self, attempt: &Attempt<'_>, request: &[u8]) -> Checked {
        self.check_waits(attempt)?;

        let Request { conditions, .. } = Request::decode(request).map_err(Reason::not_allowed)?;
        for Until { table, .. } in conditions.iter().filter(|until| until.table != child::TABLE) {
            self.declared_table(table)?;
            if self.declared.is_watched(table) == Some(false) {
                return Err(Reason::not_allowed(format!(
                    "table {table:?} is not watched, so no function can wait on it (Table::watched, \
                     hm_app_watched_table)"
                )));
            }
        }

        attempt.check_may_wait()
    }
}

fn check_input(input: &[u8]) -> Checked {
    let len = input.len();
    if len <= INPUT_MAX_BYTES {
        return Ok(());
    }
    let text = format!("the input has {len} bytes; at most {INPUT_MAX_BYTES} are allowed");
    Err(Reason(Refusal::TooLong, text))
}
