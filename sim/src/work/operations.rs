//! The operations of clients that use the log and the state store without functions. A checker judges each
//! answer.

use std::collections::VecDeque;
use std::rc::Rc;

use halfmoon_client::{AppendRequest, LogError, NewValue, StateError, Value};
use halfmoon_wire::{Condition, InstanceId, SeqNum, Tag, ValueId, WriteRank};

use super::log::{Horizons, LogWork};
use crate::check::log::{KnownPart, NewAppend, payload};
use crate::host::engine::EngineProcess;
use crate::plan::Scenario;
use crate::random::Random;
use crate::time::SECOND;

/// The number of tags. They are few, so that clients compete for them.
const TAGS: u64 = 12;

/// The number of cells that are written more than once.
const CELLS: u64 = 3;

/// Half of all reads of the log go to its last positions. This is the number of those positions.
const LATEST: u64 = 40;

/// How many times each stored value is read at the end. Each time, other storage nodes may be asked.
const FINAL_READS: usize = 4;

/// The table of all cells and stored values.
const TABLE: &str = "simulated";

/// The table of the cells that are deleted and listed.
const LISTED: &str = "listed";

/// How many such cells a client has before it deletes one. So a node that fails has some, and misses their
/// end.
const WRITTEN_MAX: usize = 4;

/// How long an operation of the state store, or the read of a record, may take. No fault lasts as long.
const WITHIN_NS: u64 = 20 * SECOND;

const ENDS: &str = "once nothing fails any more, everything that was begun ends";

/// A write to the state store that is about to be made.
struct NewWrite {
    /// No other write has this number.
    number: u128,
    value: Vec<u8>,
}

impl LogWork {
    /// Makes appends, or does one other operation. Returns `false` if the engine has ended.
    pub(super) async fn operate(
        &self,
        process: &EngineProcess,
        horizons: &Horizons,
        random: &mut Random,
    ) -> bool {
        let append_percent = match self.plan.scenario {
            Scenario::Log | Scenario::Functions | Scenario::Contention | Scenario::Lasting => 60,
            Scenario::Bulk => 98,
        };
        let read_percent = (100 - append_percent) / 2;

        let drawn = random.below(100);
        if drawn < append_percent {
            let count = 1 + random.below(self.plan.burst);
            self.append(process, horizons, random, count).await
        } else if drawn < append_percent + read_percent {
            self.read_log(process, random).await
        } else {
            self.use_state_store(process, horizons, random).await
        }
    }

    /// Makes `count` appends at once. Returns `false` if the engine has ended.
    async fn append(
        &self,
        process: &EngineProcess,
        horizons: &Horizons,
        random: &mut Random,
        count: u64,
    ) -> bool {
        // Until `held` is dropped, the safe point does not pass `held.seq()`.
        let held = horizons.hold(process);
        let mut under_way = Vec::new();
        for _ in 0..count {
            let tags = &draw_tags(random);
            let conditions = &self.draw_conditions(process, tags, held.seq(), random);
            // Now and then, the horizon is one less than the held position. If that is below the safe point,
            // the append is refused.
            let is_stale = random.chance(10_000);
            let horizon = if is_stale { held.seq().prev() } else { held.seq() };
            let len = match random.below(100) {
                0 if self.plan.scenario == Scenario::Log => 2000 + random.index(30_000),
                _ => random.index(200),
            };
            let tag_lengths: &Vec<u64> = &conditions
                .iter()
                .map(|condition| process.log.tag_len(tag_of(condition)))
                .collect();

            let new = NewAppend { horizon, conditions, tags, len, lengths: tag_lengths };
            let name = self.history.borrow_mut().ask(&new);
            let payload = &payload(name, len);
            let request = AppendRequest { horizon, conditions, tags, payload };
            under_way.push((name, process.log.append(&request)));
        }

        for (name, appending) in under_way {
            match appending.await {
                Ok(answer) => self.history.borrow_mut().answered(name, &answer),
                Err(LogError::Busy) => {}
                Err(_) => return false,
            }
        }

        true
    }

    /// Draws conditions. Most of them hold as far as this engine knows.
    fn draw_conditions(
        &self,
        process: &EngineProcess,
        tags: &[Tag],
        horizon: SeqNum,
        random: &mut Random,
    ) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if self.plan.scenario == Scenario::Bulk && random.chance(900_000) {
            return conditions;
        }

        match random.below(10) {
            0..3 => {}
            3..7 => {
                if let Some(tag) = random.pick(tags) {
                    let too_long_by = [0, 0, 0, 0, 0, 0, 1, 2][random.index(8)];
                    let length = process.log.tag_len(*tag) + too_long_by;
                    conditions.push(Condition::Length { tag: *tag, length });
                }
            }
            _ => {
                if let Some(tag) = random.pick(tags) {
                    conditions.push(Condition::NothingAfter { tag: *tag, after: horizon });
                }
            }
        }

        if random.chance(200_000) {
            let tag = Tag(1 + random.below(TAGS));
            let length = process.log.tag_len(tag) + random.below(2);
            conditions.push(Condition::Length { tag, length });
        }

        conditions
    }

    /// Makes one random read of the log. Returns `false` if the engine has ended.
    pub(super) async fn read_log(&self, process: &EngineProcess, random: &mut Random) -> bool {
        let tag = Tag(1 + random.below(TAGS));
        let log = &process.log;
        let applied = log.applied();
        // Some engine has applied the log up to here, so this engine will get there, too.
        let end = self.history.borrow().end();
        match random.below(5) {
            0 => {
                let known = KnownPart { after: log.start(), applied };
                self.history.borrow_mut().judge_length(tag, log.tag_len(tag), known);
            }
            1 => {
                let max = draw_position(random, end);
                let Ok(found) = log.read_prev(tag, max).await else { return false };
                self.history.borrow_mut().judge_previous(tag, max, found, log.index_start());
            }
            2 => {
                let min = draw_position(random, end);
                let Ok(found) = log.read_next(tag, min).await else { return false };
                let known = KnownPart { after: log.index_start(), applied: log.applied() };
                self.history.borrow_mut().judge_next(tag, min, found, known);
            }
            3 => {
                let known = self.history.borrow().known();
                let Ok(tail) = log.tail().await else { return false };
                self.history.borrow_mut().judge_tail(known, tail);
            }
            _ if applied > SeqNum::ZERO => {
                let seq = draw_position(random, applied).max(SeqNum(1));
                let deadline_ns = process.executor.now_ns() + WITHIN_NS;
                match log.record(seq, deadline_ns).await {
                    Ok(record) => {
                        self.history.borrow_mut().judge_record(seq, record.view().bytes());
                    }
                    Err(LogError::Trimmed) => self.history.borrow_mut().judge_trimmed(seq),
                    Err(LogError::Unavailable) => self.report_late("a record"),
                    Err(_) => return false,
                }
            }
            _ => {}
        }

        true
    }

    /// Reads or writes a cell or a stored value. Returns `false` if the engine has ended.
    pub(super) async fn use_state_store(
        &self,
        process: &EngineProcess,
        horizons: &Horizons,
        random: &mut Random,
    ) -> bool {
        // Storage nodes refuse to write a cell for a root that has ended. So this operation acts like a root
        // that runs: its engine has caught up with the log, and the safe point does not pass its initial
        // cursor.
        if !horizons.catch_up_once(process).await {
            return false;
        }

        let _held = horizons.hold(process);
        let key = [u8::try_from(random.below(CELLS)).unwrap_or(0)];
        let deadline_ns = process.executor.now_ns() + WITHIN_NS;
        let result = match random.below(12) {
            0..4 => {
                let write = self.draw_write(random);
                self.write_cell(process, &key, write, random, deadline_ns).await
            }
            4 => {
                let write = self.draw_write(random);
                self.single_writes.borrow_mut().push(write.number);
                let key = write.number.to_be_bytes();
                self.write_cell(process, &key, write, random, deadline_ns).await
            }
            5..9 => self.read_cell(process, &key, deadline_ns).await,
            9 => {
                let number = random.pick(&self.single_writes.borrow()).copied();
                let Some(number) = number else { return true };
                self.read_cell(process, &number.to_be_bytes(), deadline_ns).await
            }
            10 => {
                let write = self.draw_write(random);
                self.write_value(process, write, deadline_ns).await
            }
            _ => {
                let Some(id) = random.pick(&self.values.borrow()).copied() else { return true };
                self.read_value(process, ValueId(id), deadline_ns).await
            }
        };

        self.judge_result(process, deadline_ns, result)
    }

    /// Reads every cell and every stored value. Returns `false` if the engine has ended before that.
    pub(super) async fn read_all(&self, process: &EngineProcess) -> bool {
        let horizons = Horizons::default();
        if !horizons.catch_up_once(process).await {
            return false;
        }

        let mut keys: Vec<Vec<u8>> = Vec::new();
        keys.extend((0..CELLS).map(|cell| vec![u8::try_from(cell).unwrap_or(0)]));
        keys.extend(self.single_writes.borrow().iter().map(|number| number.to_be_bytes().to_vec()));
        for key in keys {
            let _held = horizons.hold(process);
            let deadline_ns = process.executor.now_ns() + WITHIN_NS;
            let result = self.read_cell(process, &key, deadline_ns).await;
            if !self.judge_result(process, deadline_ns, result) {
                return false;
            }
        }

        let values = self.values.borrow().clone();
        for id in values.repeat(FINAL_READS) {
            let deadline_ns = process.executor.now_ns() + WITHIN_NS;
            let result = self.read_value(process, ValueId(id), deadline_ns).await;
            if !self.judge_result(process, deadline_ns, result) {
                return false;
            }
        }

        true
    }

    /// Writes a new cell, deletes an older one, or lists all such cells. `written` has the cells that this
    /// client has not deleted yet. Returns `false` if the engine has ended.
    pub(super) async fn delete_or_list(
        &self,
        process: &EngineProcess,
        horizons: &Horizons,
        written: &mut VecDeque<u128>,
        random: &mut Random,
    ) -> bool {
        if !horizons.catch_up_once(process).await {
            return false;
        }

        let (held, deadline_ns) = (horizons.hold(process), process.executor.now_ns() + WITHIN_NS);
        let put = async |number: u128, counter, value| {
            let rank = WriteRank { cursor: held.seq(), counter, instance: InstanceId(number) };
            process.state.put_cell(LISTED, &number.to_be_bytes(), rank, value, deadline_ns).await
        };

        let result = if random.chance(600_000) {
            let began = self.registers.borrow_mut().list_begins();
            let page = process.state.cells_in(LISTED, &[][..]..&[0xff], deadline_ns).await;
            page.map(|page| self.registers.borrow().list_ends(began, &page))
        } else if written.len() >= WRITTEN_MAX
            && let Some(oldest) = written.pop_front()
        {
            let deleted = put(oldest, 1, None).await;
            deleted.map(|()| self.registers.borrow_mut().deletion_ends(&oldest.to_be_bytes()))
        } else {
            let NewWrite { number, value } = self.draw_write(random);
            written.push_back(number);
            put(number, 0, Some(NewValue::Bytes(Rc::from(value)))).await
        };
        self.judge_result(process, deadline_ns, result)
    }

    /// Writes a cell. The number of the write is used as the id of the instance that makes it.
    async fn write_cell(
        &self,
        process: &EngineProcess,
        key: &[u8],
        NewWrite { number, value }: NewWrite,
        random: &mut Random,
        deadline_ns: u64,
    ) -> Result<(), StateError> {
        let cursor = process.log.applied();
        let counter = u32::try_from(random.below(3)).unwrap_or(0);
        let rank = WriteRank { cursor, counter, instance: InstanceId(number) };
        self.registers.borrow_mut().put_begins(key, rank, &value);
        let value = Some(NewValue::Bytes(Rc::from(value)));
        process.state.put_cell(TABLE, key, rank, value, deadline_ns).await?;
        self.registers.borrow_mut().put_ends(key, rank);
        Ok(())
    }

    /// Puts a stored value. The number of the write is the value's id.
    async fn write_value(
        &self,
        process: &EngineProcess,
        NewWrite { number, value }: NewWrite,
        deadline_ns: u64,
    ) -> Result<(), StateError> {
        let id = ValueId(number);
        self.registers.borrow_mut().value_put_begins(id, &value, process.log.applied());
        self.values.borrow_mut().push(id.0);
        let value = NewValue::Bytes(Rc::from(value));
        process.state.put_value(TABLE, &[], id, value, deadline_ns).await?;
        self.registers.borrow_mut().value_put_ends(id);
        Ok(())
    }

    async fn read_cell(
        &self,
        process: &EngineProcess,
        key: &[u8],
        deadline_ns: u64,
    ) -> Result<(), StateError> {
        let least = self.registers.borrow_mut().get_begins(key);
        let cell = process.state.get_cell(TABLE, key, None, deadline_ns).await?;
        let found = cell.as_ref().map(|cell| (cell.rank, bytes(cell.value.as_ref())));
        self.registers.borrow_mut().get_ends(key, least, found);
        Ok(())
    }

    async fn read_value(
        &self,
        process: &EngineProcess,
        id: ValueId,
        deadline_ns: u64,
    ) -> Result<(), StateError> {
        let was_durable = self.registers.borrow().is_durable(id);
        let value = process.state.get_value(TABLE, &[], id, None, deadline_ns).await?;
        let found = value.as_ref().map(|value| bytes(Some(value)));
        let safe_point = self.history.borrow().safe_point();
        self.registers.borrow_mut().value_read(id, was_durable, found, safe_point);
        Ok(())
    }

    /// Judges the result of an operation of the state store. Returns `false` if the engine has ended.
    fn judge_result(
        &self,
        process: &EngineProcess,
        deadline_ns: u64,
        result: Result<(), StateError>,
    ) -> bool {
        match result {
            Ok(()) => true,
            // Storage nodes have refused the write, because this engine was far behind the log.
            Err(StateError::Unknown) if process.executor.now_ns() < deadline_ns => true,
            Err(StateError::Unknown | StateError::Unavailable) => {
                self.report_late("an operation of the state store");
                true
            }
            Err(_) => false,
        }
    }

    /// Draws the value of a new write.
    fn draw_write(&self, random: &mut Random) -> NewWrite {
        let number = self.last_write.get() + 1;
        self.last_write.set(number);
        let len = match random.below(20) {
            0 => 9000 + random.index(40_000),
            1 => 1000 + random.index(4000),
            _ => 1 + random.index(60),
        };
        let byte = u8::try_from(number % 251).unwrap_or(0);
        NewWrite { number, value: vec![byte; len] }
    }

    /// Reports an operation that has taken longer than any fault lasts.
    fn report_late(&self, what: &str) {
        self.judge.report(self.shared.now(), ENDS, format!("{what} had no answer in time"));
    }
}

fn bytes(value: Option<&Value>) -> &[u8] {
    match value {
        Some(Value::Bytes(bytes)) => bytes,
        Some(Value::Landed { .. }) | None => &[],
    }
}

fn tag_of(condition: &Condition) -> Tag {
    match condition {
        Condition::Length { tag, .. } | Condition::NothingAfter { tag, .. } => *tag,
        Condition::NotBefore { .. } | Condition::LastIs { .. } => {
            unreachable!("only functions have these")
        }
    }
}

/// Draws a position up to `last`. Half of them are among the latest ones, which are seldom trimmed.
fn draw_position(random: &mut Random, last: SeqNum) -> SeqNum {
    if random.chance(500_000) {
        return SeqNum(random.below(last.0 + 1));
    }
    SeqNum(last.0 - random.below(last.0.min(LATEST) + 1))
}

/// Draws one to three different tags.
fn draw_tags(random: &mut Random) -> Vec<Tag> {
    let mut tags = Vec::new();
    for _ in 0..=random.below(3) {
        let tag = Tag(1 + random.below(TAGS));
        if !tags.contains(&tag) {
            tags.push(tag);
        }
    }
    tags
}
