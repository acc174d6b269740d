//! A transaction with many objects. It adds one to a counter, and writes the new number into the counter's
//! *copies*. Small transactions change the same counter.

use super::caller::{Caller, Stopped};
use super::programs::{self, Reply, SHARED, decode_number, encode_number, read_counter};
use super::waits::Waits;

type ProgramResult<T> = Result<T, Stopped>;

/// The function that writes the second half of the copies, in its caller's transaction.
pub(super) const COPIER: &str = "write-copies";

/// So many reads make a run wide, and their bases take two requests. So many writes are packed.
const COPIES: u8 = 100;
const BATCHED: u8 = 70;
const TABLES: [&str; 2] = [SHARED, "signals"];

fn key(counter: u8, copy: u8) -> Vec<u8> {
    vec![b'c', b'o', counter, copy]
}

/// What a copy has while the first one has this number. Some are deleted.
fn expected(copy: u8, number: i64) -> i64 {
    if copy > 0 && (number + i64::from(copy)) % 7 == 0 { 0 } else { number }
}

/// Checks that the copies are from one commit, and that this is the one which a single read finds.
async fn check_copies(caller: &Caller, table: &str, counter: u8) -> ProgramResult<i64> {
    let keys = Vec::from_iter((0..COPIES).map(|copy| key(counter, copy)));
    let all = caller.read_many(table, &Vec::from_iter(keys.iter().map(Vec::as_slice))).await?;
    let all = Vec::from_iter(all.iter().map(|value| decode_number(value.as_deref(), 0)));
    let first = decode_number(caller.read(table, &keys[0]).await?.as_deref(), 0);
    match all.iter().copied().eq((0..COPIES).map(|copy| expected(copy, first))) {
        true => Ok(first),
        false => Err(Stopped::Failed(format!("the copies of {first} are {all:?}"))),
    }
}

async fn write(
    caller: &Caller,
    table: &str,
    counter: u8,
    copy: u8,
    number: i64,
) -> ProgramResult<()> {
    match expected(copy, number) {
        0 => caller.delete(table, &key(counter, copy)).await,
        value => caller.write(table, &key(counter, copy), encode_number(value)).await,
    }
}

pub(super) async fn write_second_half(
    caller: &Caller,
    counter: u8,
    table: u8,
) -> ProgramResult<Reply> {
    let number = read_counter(caller, counter).await?;
    for copy in COPIES / 2..COPIES {
        write(caller, TABLES[usize::from(table)], counter, copy, number).await?;
    }
    Ok(vec![])
}

/// Writes more objects than a narrow batch has. Other calls write them, too, so any of their numbers will do.
async fn write_batch(caller: &Caller, counter: u8, number: i64) -> ProgramResult<()> {
    let keys = Vec::from_iter((COPIES..COPIES + BATCHED).rev().map(|copy| key(counter, copy)));
    for key in &keys {
        caller.write(SHARED, key, encode_number(number)).await?;
    }
    let all = caller.read_many(SHARED, &Vec::from_iter(keys.iter().map(Vec::as_slice))).await?;
    match all.iter().all(Option::is_some) {
        true => Ok(()),
        false => Err(Stopped::Failed(format!("the batch of {number} has left {all:?}"))),
    }
}

/// Returns the new number. If `is_watched`, the copies are in a watched table, and the program then sleeps.
pub(super) async fn count(caller: &Caller, counter: u8, is_watched: bool) -> ProgramResult<Reply> {
    let (table, mut waits) = (TABLES[usize::from(is_watched)], Waits::of(caller));
    let body = async || {
        let copied = check_copies(caller, table, counter).await?;
        let next = read_counter(caller, counter).await? + 1;
        if copied >= next {
            return Err(Stopped::Failed(format!("the copies have {copied} before {next}")));
        }
        programs::write_counter(caller, counter, next).await?;
        for copy in 0..COPIES / 2 {
            write(caller, table, counter, copy, next).await?;
        }
        // After a callee in a transaction, a root makes no checkpoint.
        match caller.instance().0 % 3 {
            0 => drop(caller.call(&[(COPIER, &[counter, is_watched.into()])]).await?),
            _ => drop(write_second_half(caller, counter, is_watched.into()).await?),
        }
        Ok(next)
    };
    let next = programs::transaction(caller, body).await?;

    if is_watched {
        waits.for_promise(1 + caller.instance().0 as u8 % 32).await?;
    } else if caller.instance().0.is_multiple_of(4) {
        write_batch(caller, counter, next).await?;
    }
    match check_copies(caller, table, counter).await? {
        copied if copied < next => {
            Err(Stopped::Failed(format!("the copies have {copied} after {next}")))
        }
        _ => Ok(waits.end(vec![next])),
    }
}
