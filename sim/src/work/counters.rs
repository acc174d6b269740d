//! Programs that use the shared counters as people write them first: without a transaction, or with a large
//! one.

use halfmoon_channel::Refusal;
use halfmoon_host::operation::Operation;

use super::book;
use super::caller::{Answer, Caller, Stopped, unexpected};
use super::programs::{
    self, BATCH, Reply, SHARED, counter, decode_number, encode_number, own_table, read_counter,
};
use super::waits::Waits;
use crate::time::MILLI;

type ProgramResult<T> = Result<T, Stopped>;

/// How a program adds one to a counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum Way {
    /// It reads the counter, and writes it.
    Plainly,
    /// It writes an object of its own before that, and after it.
    BetweenWrites,
    /// A callee does both.
    ByCallee,
    ReadByCallee,
    /// It has a side effect between the two.
    AroundEffect,
    /// It sleeps between the two.
    AroundSleep,
    /// A transaction makes only the write.
    WriteInTransaction,
    /// A [wide](super::wide) transaction does both.
    Widely,
    /// The same with a watched table, before a sleep.
    WidelyWatched,
}

/// How a program looks at a counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum Look {
    Only,
    /// It copies the counter to an object of its own.
    AndCopy,
    /// It writes that object first.
    AfterWrite,
    ByCallee,
}

impl Way {
    pub(super) const ALL: [Self; 9] = [
        Self::Plainly,
        Self::BetweenWrites,
        Self::ByCallee,
        Self::ReadByCallee,
        Self::AroundEffect,
        Self::AroundSleep,
        Self::WriteInTransaction,
        Self::Widely,
        Self::WidelyWatched,
    ];

    pub(super) const fn function(self) -> &'static str {
        match self {
            Self::BetweenWrites | Self::Widely => "count-batched",
            Self::AroundSleep | Self::WidelyWatched => "count-later",
            Self::Plainly
            | Self::ByCallee
            | Self::ReadByCallee
            | Self::AroundEffect
            | Self::WriteInTransaction => "count",
        }
    }
}

impl Look {
    pub(super) const ALL: [Self; 4] = [Self::Only, Self::AndCopy, Self::AfterWrite, Self::ByCallee];
}

/// Adds one to a counter, and returns the new number. After a conflict, it reads the counter again.
pub(super) async fn count(caller: &Caller, number: u8, way: u8) -> ProgramResult<Reply> {
    let mut way = Way::ALL[usize::from(way)];
    let mut waits = Waits::of(caller);
    if matches!(way, Way::Widely | Way::WidelyWatched) {
        return super::wide::count(caller, number, way == Way::WidelyWatched).await;
    } else if way == Way::ByCallee {
        return Ok(waits.end(vec![call(caller, "count", [number, Way::Plainly as u8]).await?]));
    } else if way == Way::BetweenWrites {
        write_own(caller, 0).await?;
    }

    loop {
        let next = 1 + match way == Way::ReadByCallee {
            true => call(caller, "peek", [number, Look::Only as u8]).await?,
            false => read_counter(caller, number).await?,
        };
        if way == Way::AroundEffect {
            caller.side_effect(|_| Vec::new()).await?;
        } else if way == Way::AroundSleep {
            waits.for_promise(1 + caller.instance().0 as u8 % 32).await?;
        }

        if write_counter(caller, number, next, way == Way::WriteInTransaction).await? {
            if way == Way::BetweenWrites {
                write_own(caller, next).await?;
            }
            return Ok(waits.end(vec![next]));
        } else if ![Way::AroundEffect, Way::AroundSleep].contains(&way) {
            return Err(Stopped::Failed(format!("{way:?} is told of a conflict")));
        }
        way = Way::Plainly;
    }
}

/// Adds one to a counter, after it has read the present batch. Two runs have more objects than a claim can
/// name.
pub(super) async fn settle(caller: &Caller, number: u8) -> ProgramResult<Reply> {
    caller.sleep(MILLI).await;
    let body = async || {
        caller.read(SHARED, b"tax").await?;
        let batch = caller.read(SHARED, BATCH).await?.unwrap_or_default();
        // The next batch is opened sooner than this.
        caller.sleep(3 * MILLI).await;
        for entry in 0..80 {
            caller.read(SHARED, &[b"e", &batch[..], &[entry]].concat()).await?;
        }
        let next = read_counter(caller, number).await? + 1;
        programs::write_counter(caller, number, next).await?;
        Ok(vec![next])
    };
    programs::transaction(caller, body).await
}

/// Returns the number in a counter.
pub(super) async fn peek(caller: &Caller, number: u8, look: u8) -> ProgramResult<Reply> {
    let look = Look::ALL[usize::from(look)];
    if look == Look::ByCallee {
        return Ok(vec![call(caller, "peek", [number, Look::Only as u8]).await?]);
    } else if look == Look::AfterWrite {
        write_own(caller, 0).await?;
    }
    let count = read_counter(caller, number).await?;
    if look == Look::AndCopy {
        write_own(caller, count).await?;
    }
    Ok(vec![count])
}

async fn call(caller: &Caller, function: &str, input: [u8; 2]) -> ProgramResult<i64> {
    Ok(decode_number(caller.call(&[(function, &input)]).await?.first().map(Vec::as_slice), 0))
}

async fn write_own(caller: &Caller, number: i64) -> ProgramResult<()> {
    caller.write(&own_table(0), &caller.instance().0.to_le_bytes(), encode_number(number)).await
}

/// Writes a counter. Returns false if that has changed since it was read.
async fn write_counter(
    caller: &Caller,
    number: u8,
    count: i64,
    is_in_transaction: bool,
) -> ProgramResult<bool> {
    let value = if number == book::COUNTER { book::value(count) } else { encode_number(count) };
    loop {
        if is_in_transaction {
            caller.begin().await?;
        }
        let (table, key) = (SHARED.to_owned(), counter(number).to_vec());
        let answer =
            caller.ask(Operation::Write { table, key, value: Some(value.clone().into()) }).await?;
        if let Answer::Refused { code: Refusal::Conflict, .. } = answer {
            return Ok(false);
        } else if answer != Answer::Done {
            return Err(unexpected(answer));
        } else if !is_in_transaction || caller.commit().await? {
            return Ok(true);
        }
    }
}
