//! Programs that wait, or whose attempts fail for long. Their roots are suspended and woken. Each reply ends
//! with the program's waits, so that [`crate::check::waits`] can compare them with the log.

use halfmoon_wire::payload::Waited;
use halfmoon_wire::wait::{Request, Until, digest};

use super::caller::{Caller, Stopped};
use super::programs::{Reply, decode_number, encode_number, object_input, own_table, sized_value};
use crate::check::waits::{PROMISES, Told};
use crate::time::MILLI;

/// The watched table whose objects are written more than once.
const SIGNALS: &str = "signals";

/// The last value that `tick` writes.
const LAST_TICK: i64 = 3;

type ProgramResult<T> = Result<T, Stopped>;

/// The waits of one root.
struct Waits<'a> {
    caller: &'a Caller,
    told: Vec<Told>,
}

impl<'a> Waits<'a> {
    const fn of(caller: &'a Caller) -> Self {
        Self { caller, told: Vec::new() }
    }

    /// Waits for the root's own promise, or for this long. 0 ms is for ever.
    async fn for_promise(&mut self, ms: u8) -> ProgramResult<Waited> {
        let key = self.caller.instance().0.to_le_bytes();
        self.wait(Some(Until { table: PROMISES, key: &key, seen: digest(None) }), ms).await
    }

    async fn wait(&mut self, until: Option<Until<'_>>, ms: u8) -> ProgramResult<Waited> {
        let deadline_ns = match ms {
            0 => None,
            _ => Some(self.caller.fresh_now().await? + u64::from(ms) * MILLI),
        };
        let request = Request { conditions: until.into_iter().collect(), deadline_ns };
        let outcome = self.caller.wait(&request).await?;

        let is_for_promise = until.is_some_and(|until| until.table == PROMISES);
        self.told.push(Told { outcome, deadline_ns, is_for_promise });
        Ok(outcome)
    }

    fn end(self, mut reply: Reply) -> Reply {
        Told::append_all(&self.told, &mut reply);
        reply
    }
}

/// Writes an object of its own, lets a callee overwrite it, and sleeps twice. Its table may be switched
/// meanwhile. It returns the result of an increment, and what it has read of the object at three times.
pub(super) async fn sleeper(
    caller: &Caller,
    counter: u8,
    table: u8,
    ms: u8,
) -> ProgramResult<Reply> {
    let id = caller.instance();
    let (table_name, key, input) = (own_table(table), id.0.to_le_bytes(), object_input(id, table));
    let read = async || Ok(decode_number(caller.read(&table_name, &key).await?.as_deref(), 0));
    let mut waits = Waits::of(caller);

    caller.write(&table_name, &key, sized_value(id, 1)).await?;
    let first = read().await?;
    let replies = caller.call(&[("increment", &[counter]), ("add-one", &input)]).await?;
    waits.wait(None, ms).await?;

    let second = read().await?;
    caller.write(&table_name, &key, sized_value(id, second + 1)).await?;
    // Nobody resolves the promise. But with a condition, even a short wait suspends the root.
    waits.for_promise(1 + ms % 8).await?;

    let third = caller.call(&[("read-object", &input)]).await?;
    let number = |reply: &[u8]| decode_number(Some(reply), 0);
    Ok(waits.end(vec![number(&replies[0]), first, second, number(&third[0])]))
}

/// Adds one to an object that no other root uses, without a transaction. It then reads for a while, so that
/// its attempt may fail after the write.
pub(super) async fn add_one(caller: &Caller, table: u8, key: &[u8]) -> ProgramResult<Reply> {
    let table = own_table(table);
    let found = decode_number(caller.read(&table, key).await?.as_deref(), 0);
    caller.write(&table, key, encode_number(found + 1)).await?;
    caller.read(&table, key).await?;
    Ok(Vec::new())
}

/// Waits for its promise. If it is cancelled, it waits once more. Returns the value of the promise.
pub(super) async fn order(caller: &Caller, ms: u8) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    let mut outcome = waits.for_promise(ms).await?;
    if outcome == Waited::Cancelled {
        outcome = waits.for_promise(2).await?;
    }

    let value = match outcome {
        Waited::Changed(_) => caller.read(PROMISES, &caller.instance().0.to_le_bytes()).await?,
        Waited::TimedOut | Waited::Cancelled | Waited::TooLong => None,
    };
    Ok(waits.end(vec![decode_number(value.as_deref(), 0)]))
}

/// Starts `tick`, and follows its writes without a deadline. So it never ends if a wake is lost.
pub(super) async fn listener(caller: &Caller, pause: u8) -> ProgramResult<Reply> {
    let key =
        [&caller.instance().0.to_le_bytes()[..], &caller.fresh_now().await?.to_le_bytes()].concat();
    caller.spawn("tick", &[&[pause][..], &key].concat()).await?;

    let (mut waits, mut seen) = (Waits::of(caller), None);
    while decode_number(seen.as_deref(), 0) != LAST_TICK {
        let until = Until { table: SIGNALS, key: &key, seen: digest(seen.as_deref()) };
        waits.wait(Some(until), 0).await?;
        seen = caller.read(SIGNALS, &key).await?;
    }

    caller.delete(SIGNALS, &key).await?;
    Ok(waits.end(Vec::new()))
}

/// Writes a watched object a few times. `pause` is the time between two writes, in tenths of a ms.
pub(super) async fn tick(caller: &Caller, pause: u8, key: &[u8]) -> ProgramResult<Reply> {
    for number in 1..=LAST_TICK {
        caller.sleep(u64::from(pause) * MILLI / 10).await;
        caller.write(SIGNALS, key, encode_number(number)).await?;
    }
    Ok(Vec::new())
}
