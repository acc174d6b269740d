//! Carries out the operations that a function asks for, and answers them. The protocols decide what is
//! logged.

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use halfmoon_channel::{Data, Outcome as Answer, Refusal};
use halfmoon_host::metrics::count;
use halfmoon_host::operation::Operation;
use halfmoon_host::stages::Stage;
use halfmoon_host::value::Value;
use halfmoon_host::{ValueAnswer, WorkerLost};
use halfmoon_protocol::attempt::Progress;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::payload::Launch;
use halfmoon_protocol::{INLINE_MAX_BYTES, Protocol, Refused, Stop, TableSpec};
use halfmoon_wire::wait::child;
use halfmoon_wire::{broken, many, tag};

use super::callees::cut_text;
use super::cancels::any_notice;
use super::{Session, Unanswered};
use crate::base::journal::Recorder;
use crate::base::meter::WaitKind;
use crate::base::ops::{Halt, OpsError};
use crate::base::secrets;
use crate::tables::scans;

impl Session {
    /// Carries out an operation, and answers the function. If this returns an error, the function has no
    /// answer yet.
    pub(super) async fn carry_out(
        &mut self,
        id: u64,
        operation: Operation,
    ) -> Result<(), Unanswered> {
        match operation {
            Operation::Read { table, key } => self.read(id, &table, &key).await,
            Operation::ReadMany { table, keys } => {
                Box::pin(self.read_many(id, &table, &keys)).await
            }
            Operation::Write { table, key, value } => self.write(id, &table, &key, value).await,
            Operation::WriteAt { table, key, offset, bytes } => {
                Box::pin(self.write_at(id, &table, &key, offset, &bytes)).await
            }
            Operation::TxnBegin => self.begin_transaction(id).await,
            Operation::TxnCommit => self.commit(id).await,
            Operation::TxnAbort => Box::pin(self.abort(id)).await,
            Operation::Call { function, input } => self.call(id, &function, input).await,
            Operation::CallBegin { function, input } => self.call_later(id, &function, input).await,
            Operation::Join { call } => self.join_begun(id, call).await,
            Operation::Spawn { function, input } => {
                self.spawn(id, &function, input, Launch::Plain).await
            }
            Operation::SpawnAt { function, input, at_ns } => {
                self.spawn(id, &function, input, Launch::Delayed(at_ns)).await
            }
            Operation::CancelChild { child } => Box::pin(self.cancel_child(id, child)).await,
            Operation::Scan { table, prefix, after } => {
                Box::pin(self.scan(id, &table, &prefix, after)).await
            }
            Operation::SideEffectBegin => self.begin_side_effect(id, None).await,
            Operation::NamedEffectBegin { name } => self.begin_side_effect(id, Some(name)).await,
            Operation::SideEffectDone { result } => self.record_side_effect(id, &result).await,
            Operation::Wait { request } => Box::pin(self.wait(id, &request)).await,
            Operation::Secret { name } => {
                self.attempt.need_confirmed()?;
                Box::pin(self.secret(id, &name)).await
            }
            Operation::LastSqlStep { secret } => Box::pin(self.last_sql_step(id, &secret)).await,
            any_notice!() => Ok(self.take_notice(id, operation)?),
            Operation::Ending { undos, has_failed, has_panicked } => {
                Box::pin(self.take_ending(id, undos, has_failed, has_panicked)).await
            }
            Operation::NotUndone { function, input, error } => {
                Box::pin(self.list_not_undone(id, &function, &input, &error)).await
            }
            Operation::NextRound { input } => Box::pin(self.next_round(id, input)).await,
            Operation::Fence => {
                self.attempt.fence().await?;
                Ok(self.worker.reply(id, &Answer::Done)?)
            }
            Operation::Now => {
                let now = self.attempt.now().await?;
                Ok(self.worker.reply(id, &Answer::Time(now))?)
            }
            Operation::Random => {
                let drawn = self.attempt.random();
                Ok(self.worker.reply(id, &Answer::Draw(drawn))?)
            }
        }
    }

    async fn read(&mut self, id: u64, table: &str, key: &[u8]) -> Result<(), Unanswered> {
        count(&self.calls.base.metrics.reads_total);
        let Some((spec, full_key)) = self.readable(table, key) else {
            return Ok(self.refuse_undeclared(id, table)?);
        };

        // If the function has no room for the value, it may free some buffers and read again. The attempt
        // then goes back to here, so that the two reads count as one.
        let progress_before = self.attempt.progress();
        let began_ns = self.calls.base.now_ns();
        let has_room = match self.attempt.read(&spec, &full_key).await {
            Ok(Some(value)) => {
                if table == child::TABLE {
                    self.note_state_of_child(key, &value.bytes());
                }
                self.measure_read(&spec, value.len_bytes(), began_ns);
                self.worker.reply_value(id, &value, ValueAnswer::Value)?
            }
            Ok(None) => {
                self.measure_read(&spec, 0, began_ns);
                self.worker.reply(id, &Answer::Absent)?;
                true
            }
            Err(stop @ Stop::Ops(OpsError::ArenaFull)) => {
                self.attempt.go_back(progress_before);
                return Err(stop.into());
            }
            Err(Stop::Refused(Refused::NotTransactional)) => {
                return Ok(self.refuse_plain_table(id, table)?);
            }
            Err(stop) => return Err(stop.into()),
        };

        if !has_room {
            self.attempt.go_back(progress_before);
        }
        Ok(())
    }

    async fn read_many(&mut self, id: u64, table: &str, keys: &Value) -> Result<(), Unanswered> {
        let Some(spec) = self.table(table) else { return Ok(self.refuse_undeclared(id, table)?) };
        let keys = keys.bytes();
        let keys = match many::decode_keys(&keys) {
            Ok(keys) => keys,
            Err(error) => return Ok(self.refuse(id, Refusal::NotAllowed, &error.to_string())?),
        };
        self.calls.base.metrics.reads_total.fetch_add(keys.len() as u64, Ordering::Relaxed);

        let progress_before = self.attempt.progress();
        let values = match self.attempt.read_many(&spec, &keys).await {
            Err(Stop::Refused(Refused::NotTransactional)) => {
                return Ok(self.refuse_plain_table(id, table)?);
            }
            Err(Stop::Refused(Refused::ValueTooLong)) => {
                return Ok(self.refuse(id, Refusal::TooLong, many::TOO_LONG)?);
            }
            values => values,
        };

        // The objects cost as much together as a single one.
        self.last_written = None;
        if let (Ok(values), false) = (&values, spec.transactional || spec.is_external) {
            self.calls.base.meter.read(&spec.name, values.len_bytes(), &mut self.tables_read);
        }
        self.reply_found(id, values, progress_before)
    }

    /// Answers with what an operation has found. As after a read, the function may make room for that, and
    /// ask again.
    fn reply_found(
        &mut self,
        id: u64,
        found: Result<Value, Halt>,
        progress_before: Progress,
    ) -> Result<(), Unanswered> {
        let has_room = match &found {
            Ok(value) => self.worker.reply_value(id, value, ValueAnswer::Value)?,
            Err(stop) => !matches!(stop, Stop::Ops(OpsError::ArenaFull)),
        };
        if !has_room {
            self.attempt.go_back(progress_before);
        }
        Ok(found.map(drop)?)
    }

    async fn scan(
        &mut self,
        id: u64,
        table: &str,
        prefix: &[u8],
        after: Option<Value>,
    ) -> Result<(), Unanswered> {
        let Some(spec) = self.table(table) else { return Ok(self.refuse_undeclared(id, table)?) };

        let after = after.map(|after| after.bytes());
        let (calls, tree, after) = (&self.calls, &self.tree, after.as_deref());
        let look = async || {
            let _under_way = tree.begin_operation(calls.base.now_ns());
            let _lap = tree.stopwatch.lap(&calls.base.executor, Stage::Read);
            scans::page(&calls.base, &calls.scans, &spec, prefix, after).await
        };

        let progress_before = self.attempt.progress();
        let page = self.attempt.scan(&spec, (prefix, after), look).await;
        self.reply_found(id, page, progress_before)
    }

    async fn write(
        &mut self,
        id: u64,
        table: &str,
        key: &[u8],
        value: Option<Value>,
    ) -> Result<(), Unanswered> {
        count(&self.calls.base.metrics.writes_total);
        let Some(spec) = self.table(table) else { return Ok(self.refuse_undeclared(id, table)?) };
        let len_bytes = value.as_ref().map_or(0, Value::len_bytes);
        let is_first = self.plan.callers.is_empty() && self.attempt.has_left_no_trace();
        let own_steps = self.attempt.own_steps();
        match self.attempt.write(&spec, key, value).await {
            Err(Stop::Refused(Refused::NotTransactional)) => {
                return Ok(self.refuse_plain_table(id, table)?);
            }
            Err(Stop::Refused(Refused::Conflict)) => {
                return Ok(self.refuse_conflict(id, table, key)?);
            }
            Err(unsent @ Stop::Ops(OpsError::Unsent(_))) => {
                self.worker.journal(Recorder::forget_effect); // E13 of the stores
                return Err(unsent.into());
            }
            written => written?,
        }

        let is_replayed =
            self.attempt.own_steps() == own_steps && self.attempt.batched_writes() == 0;
        if is_replayed && self.value_digest.is_some() && !self.attempt.is_in_callers_transaction() {
            Box::pin(self.compare_write(&spec, key)).await?;
        }
        if self.attempt.batched_writes() == 1 {
            self.worker.journal(Recorder::begin_batch);
        }

        let object = tag::object(&spec.name, key);
        let written_before = self.last_written.replace(object);
        let fits_batch = self.plan.function.spec.batched && len_bytes <= INLINE_MAX_BYTES;
        let joins_batch = std::mem::replace(&mut self.would_batch, fits_batch) && fits_batch;
        if !spec.transactional && !spec.is_external {
            if joins_batch {
                self.calls.base.meter.batched_write(&spec.name);
            }
            let follows_other = written_before.is_some_and(|before| before != object);
            let only_after = is_first.then_some(self.tables_read);
            self.calls.base.meter.write(&spec.name, len_bytes, follows_other, only_after);
        }
        Ok(self.worker.reply(id, &Answer::Done)?)
    }

    async fn write_at(
        &mut self,
        id: u64,
        table: &str,
        key: &[u8],
        offset: u64,
        bytes: &Value,
    ) -> Result<(), Unanswered> {
        count(&self.calls.base.metrics.writes_total);
        let Some(spec) = self.table(table) else { return Ok(self.refuse_undeclared(id, table)?) };
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        match self.attempt.write_at(&spec, key, offset, &bytes.bytes()).await {
            Err(Stop::Refused(Refused::NotTransactional)) => self.refuse_plain_table(id, table)?,
            written => written.map(|()| self.worker.reply(id, &Answer::Done))??,
        }
        Ok(())
    }

    /// Answers with the value of a secret. That is no step. The journal keeps it sealed (J5).
    async fn secret(&self, id: u64, name: &str) -> Result<(), Unanswered> {
        let _under_way = self.tree.begin_operation(self.calls.base.now_ns());
        let _lap = self.tree.stopwatch.lap(&self.calls.base.executor, Stage::Read);
        let (calls, namespace) = (&self.calls, self.plan.function.name.namespace());
        let (sealed, written_at) = secrets::read(&calls.base, namespace, name).await?.unzip();
        self.note_secret_from(written_at);
        let sealed = sealed.or_else(|| self.worker.journal(|it| it.replayed_secret(name))?);

        match secrets::open(&calls.base, namespace, name, sealed.as_deref()) {
            Ok(value) => {
                if let Some(sealed) = sealed
                    && !broken!(SecretNotKept)
                {
                    self.worker.journal(|recorder| recorder.note_secret(name, sealed));
                }
                self.worker.note_secret(&value);
                self.worker.reply_value(id, &value.into(), ValueAnswer::Value).map(drop)?
            }
            Err(why) => self.refuse(id, Refusal::NotAllowed, cut_text(&why))?,
        }
        Ok(())
    }

    async fn last_sql_step(&self, id: u64, secret: &str) -> Result<(), Unanswered> {
        let _under_way = self.tree.begin_operation(self.calls.base.now_ns());
        let namespace = self.plan.function.name.namespace();
        let last = secrets::sql_steps::last(&self.calls.base, namespace, secret).await?;
        let answer =
            last.as_deref().map_or(Answer::Absent, |step| Answer::Value(Data::Inline(step)));
        Ok(self.worker.shared().reply(id, &answer)?)
    }

    /// Counts and measures a read. This helps the system to choose how the table is logged.
    fn measure_read(&mut self, table: &TableSpec, len_bytes: usize, began_ns: u64) {
        self.last_written = None;
        if table.transactional || table.is_external {
            return;
        }
        let meter = &self.calls.base.meter;
        meter.read(&table.name, len_bytes, &mut self.tables_read);
        if table.is_in_log() && len_bytes <= INLINE_MAX_BYTES {
            meter.waited(WaitKind::LogRead, began_ns, self.calls.base.now_ns());
        }
    }

    /// A table as the invocation sees it ([`Plan::positions`](super::Plan::positions)).
    pub(super) fn table(&self, table: &str) -> Option<TableSpec> {
        let registry = self.calls.base.registry.borrow();
        let namespace = self.plan.function.name.namespace();
        let began = if broken!(OldProtocolAfterWake) {
            self.attempt.first_began()
        } else {
            self.attempt.began()
        };
        registry.table_for(namespace, table, self.plan.positions.declared_at, began)
    }

    /// The table and the key of an object that the function may read or watch. That may be one of its
    /// children.
    pub(super) fn readable<'a>(
        &self,
        table: &str,
        key: &'a [u8],
    ) -> Option<(TableSpec, Cow<'a, [u8]>)> {
        if table != child::TABLE {
            return Some((self.table(table)?, Cow::Borrowed(key)));
        }
        let object = child::object(self.attempt.identity().root, key);
        let spec = TableSpec::new(&object.table, Protocol::HalfmoonRead);
        Some((
            TableSpec { transactional: true, watched: true, ..spec },
            Cow::Owned(object.key.to_vec()),
        ))
    }

    /// Refuses a table that is not declared. If such a table could be used, its first use would give it a
    /// protocol. A later declaration might give it another one. Then the data that was written before would
    /// not be found.
    pub(super) fn refuse_undeclared(&self, id: u64, table: &str) -> Result<(), WorkerLost> {
        let text = format!(
            "table {table:?} was not declared when this call began; declare it in the \
             application (App::table, hm_app_table) and deploy that"
        );
        self.refuse(id, Refusal::UnknownTable, cut_text(&text))
    }

    /// Refuses a table that a transaction cannot use.
    fn refuse_plain_table(&self, id: u64, table: &str) -> Result<(), WorkerLost> {
        let text = format!(
            "table {table:?} is not transactional, so `update` and transactions cannot use it; declare it \
             as Table::new({table:?}).transactional()"
        );
        self.refuse(id, Refusal::NotTransactional, cut_text(&text))
    }

    pub(super) fn refuse(&self, id: u64, code: Refusal, text: &str) -> Result<(), WorkerLost> {
        self.worker.reply(id, &Answer::Refused { code, text })
    }
}
