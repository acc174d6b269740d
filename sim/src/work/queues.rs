//! Programs whose functions are in queues. An input is a key and a number, as a JSON array.

use super::caller::{Caller, Stopped};
use super::programs::{Reply, decode_number, encode_number, own_table};
use super::waits::Waits;
use crate::check::queues::{PACED, PAIR, QUICK, SINGLE};
use crate::time::MILLI;

/// The functions that are in queues.
pub(super) const QUEUED: [&str; 4] = [SINGLE, QUICK, PAIR, PACED];
/// The function that starts one of them.
pub(super) const SENDER: &str = "sender";

pub(super) fn input(key: u8, number: u8) -> Vec<u8> {
    format!("[{key},{number}]").into_bytes()
}

/// Runs one of these functions.
pub(super) async fn run(caller: &Caller, function: &str, input: &[u8]) -> Result<Reply, Stopped> {
    let (key, number): (u8, u8) =
        serde_json::from_slice(input).map_err(|error| Stopped::Failed(error.to_string()))?;
    let mut waits = Waits::of(caller);
    match function {
        SENDER => send(caller, &mut waits, key, number).await?,
        SINGLE | QUICK => {
            // Only the queue keeps other roots from this object.
            let (table, key) = (own_table(key % 2), [b'q', key]);
            let count = decode_number(caller.read(&table, &key).await?.as_deref(), 0) + 1;
            stay(caller, &mut waits, number, function == SINGLE).await?;
            caller.write(&table, &key, encode_number(count)).await?;
            return Ok(waits.end(vec![count]));
        }
        _ => stay(caller, &mut waits, number, function == PAIR).await?,
    }
    Ok(waits.end(Vec::new()))
}

/// Keeps the root's place for `ms`, with a worker or suspended.
async fn stay(
    caller: &Caller,
    waits: &mut Waits<'_>,
    ms: u8,
    may_wait: bool,
) -> Result<(), Stopped> {
    if may_wait && ms % 2 == 1 {
        waits.for_promise(ms).await?;
    } else {
        caller.sleep(u64::from(ms) * MILLI / 4).await;
    }
    Ok(())
}

/// Starts a root in a queue: detached, delayed, or as a child.
async fn send(caller: &Caller, waits: &mut Waits<'_>, key: u8, number: u8) -> Result<(), Stopped> {
    let (function, input) = (QUEUED[usize::from(number) % QUEUED.len()], input(key, number / 16));
    match number / 4 % 3 {
        0 => drop(caller.spawn(function, &input).await?),
        1 => {
            let at_ns = caller.fresh_now().await? + u64::from(number / 16) * MILLI;
            caller.spawn_at(at_ns, function, &input).await?;
        }
        _ => {
            waits.for_child(caller.start_child(function, &input).await?, 0).await?;
        }
    }
    Ok(())
}
