//! Programs that wait, or whose attempts fail for long. Their roots are suspended and woken. Each reply ends
//! with the program's waits, so that [`crate::check::waits`] can compare them with the log.

use halfmoon_channel::Refusal;
use halfmoon_host::operation::Operation;
use halfmoon_wire::payload::Waited;
use halfmoon_wire::wait::{Request, Until, child, digest};

use super::caller::{Answer, Caller, Stopped, unexpected};
use super::programs::{
    PUT, Program, Reply, decode_number, encode, encode_number, object_input, own_table,
    secret_name, sized_value,
};
use super::second_store::ADOPTED;
use crate::check::functions::decode;
use crate::check::lineage::HEIR;
use crate::check::waits::{AS_PLANNED, PROMISES, Told};
use crate::time::MILLI;

/// The watched table whose objects are written more than once.
const SIGNALS: &str = "signals";

/// The last value that `tick` writes.
const LAST_TICK: i64 = 3;

type ProgramResult<T> = Result<T, Stopped>;

/// The waits of one root.
pub(super) struct Waits<'a> {
    caller: &'a Caller,
    told: Vec<Told>,
}

impl<'a> Waits<'a> {
    pub(super) const fn of(caller: &'a Caller) -> Self {
        Self { caller, told: Vec::new() }
    }

    /// Waits for the root's own promise, or for this long. 0 ms is for ever.
    pub(super) async fn for_promise(&mut self, ms: u8) -> ProgramResult<Waited> {
        let key = self.caller.instance().0.to_le_bytes();
        self.wait(Some(Until { table: PROMISES, key: &key, seen: digest(None) }), ms).await
    }

    /// Waits for the end of a child, or for this long.
    pub(super) async fn for_child(&mut self, id: u128, ms: u8) -> ProgramResult<Waited> {
        let (key, seen) = (id.to_be_bytes(), digest(Some(child::RUNNING)));
        self.wait(Some(Until { table: child::TABLE, key: &key, seen }), ms).await
    }

    /// Ends the round of a loop. Returns only if the root is told of a cancel instead.
    pub(super) async fn for_next_round(&mut self, input: Vec<u8>) -> ProgramResult<()> {
        let answer = self.caller.ask(Operation::NextRound { input: input.into() }).await?;
        let Answer::Refused { code: Refusal::Cancelled, .. } = answer else {
            return Err(unexpected(answer));
        };
        self.told.push(Told {
            outcome: Waited::Cancelled,
            deadline_ns: None,
            length_ns: None,
            is_for_promise: false,
        });
        Ok(())
    }

    async fn wait(&mut self, until: Option<Until<'_>>, ms: u8) -> ProgramResult<Waited> {
        let deadline_ns = match ms {
            0 => None,
            _ => Some(self.caller.fresh_now().await? + u64::from(ms) * MILLI),
        };
        // Most deadlines stand for a length of time. The others stay if the time is set back.
        let length_ns = (!ms.is_multiple_of(4)).then_some(u64::from(ms) * MILLI);
        let request = Request { conditions: until.into_iter().collect(), deadline_ns, length_ns };
        let outcome = self.caller.wait(&request).await?;

        let is_for_promise = until.is_some_and(|until| until.table == PROMISES);
        self.told.push(Told { outcome, deadline_ns, length_ns, is_for_promise });
        Ok(outcome)
    }

    pub(super) fn end(self, mut reply: Reply) -> Reply {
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

/// Writes three objects of its own, and deletes one. A scan has to find the other two, before a sleep and
/// after it. The table may be switched and trimmed meanwhile.
pub(super) async fn lister(caller: &Caller, table: u8, ms: u8) -> ProgramResult<Reply> {
    let (table, mut waits) = (own_table(table), Waits::of(caller));
    let prefix = [&b"listed"[..], &caller.instance().0.to_le_bytes()].concat();
    let [first, deleted, last] = [&b""[..], b"\0", b"\xff"].map(|end| [&prefix, end].concat());

    for key in [&last, &deleted, &first] {
        caller.write(&table, key, Vec::new()).await?;
    }
    caller.delete(&table, &deleted).await?;

    let expected = [first, last];
    let before = caller.scan(&table, &prefix).await?;
    waits.for_promise(ms).await?;
    let after = caller.scan(&table, &prefix).await?;
    if before != expected || after != expected {
        return Err(Stopped::Failed(format!(
            "scans of {table} find {before:?}, and then {after:?}"
        )));
    }
    Ok(waits.end(Vec::new()))
}

/// Starts a child, and waits `ms` for it. If that is too short, it cancels the child and waits without a
/// deadline, or ends before the child.
pub(super) async fn parent(caller: &Caller, child_ms: u8, ms: u8) -> ProgramResult<Reply> {
    let id = caller.start_child("child", &[child_ms]).await?;
    let (key, mut waits) = (id.to_be_bytes(), Waits::of(caller));

    if waits.for_child(id, ms).await? == Waited::TimedOut {
        if ms.is_multiple_of(2) {
            return Ok(waits.end(Vec::new()));
        }
        caller.cancel_child(id).await?;
        waits.for_child(id, 0).await?;
    }

    let end = caller.read(child::TABLE, &key).await?;
    match end.as_deref().and_then(child::parse_end) {
        Some(Ok(reply)) if decode_number(Some(reply), -1) == i64::from(child_ms) => {
            Ok(waits.end(Vec::new()))
        }
        other => Err(Stopped::Failed(format!("the child of {child_ms} ms ends with {other:?}"))),
    }
}

/// Waits for this long, unless it is cancelled, and returns that number.
pub(super) async fn child(caller: &Caller, ms: u8) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    waits.for_promise(ms).await?;
    Ok(waits.end(vec![ms.into()]))
}

/// Calls, waits, calls again, and then starts `heir`. That one is told the name of the second callee, so
/// that [`crate::check::lineage`] finds it in the log.
pub(super) async fn founder(caller: &Caller, ms: u8, is_parent: bool) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    call_own_version(caller).await?;
    waits.for_promise(ms).await?;
    let callee = call_own_version(caller).await?;

    // The first spawned root of a request has the request's version, like a child.
    let input = encode(&[callee, caller.version(), ms.into()]);
    match is_parent {
        true => caller.start_child(HEIR, &input).await?,
        false => caller.spawn(HEIR, &input).await?,
    };
    Ok(waits.end(Vec::new()))
}

/// Checks that it has its founder's version, and that its callees have it, before a wait and after it. The
/// last callee is in another binary.
pub(super) async fn heir(caller: &Caller, input: &[i64]) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    let [_, version, ms] = *input else { return Err(Stopped::Failed(format!("{input:?}"))) };
    if version != caller.version() {
        return Err(Stopped::Failed("an heir has another version than its founder".to_owned()));
    }

    // Meanwhile, the founder's records are trimmed, and only the heir may still need the other binary.
    if ms % 4 == 0 {
        caller.sleep(ms.cast_unsigned() * MILLI).await;
        caller.call(&[("read-shared", &[])]).await?;
    }

    call_own_version(caller).await?;
    waits.for_promise(ms as u8).await?;
    call_own_version(caller).await?;
    caller.call(&[("read-shared", &[])]).await?;
    Ok(waits.end(Vec::new()))
}

/// Calls a function of the same binary, and checks its version. Returns a part of the callee's name.
async fn call_own_version(caller: &Caller) -> ProgramResult<i64> {
    match decode(&caller.call(&[("probe", &[])]).await?[0])[..] {
        [version, name] if version == caller.version() => Ok(name),
        _ => Err(Stopped::Failed("a callee has another version than its caller".to_owned())),
    }
}

/// Has `later` started after this many ms.
pub(super) async fn postpone(caller: &Caller, ms: u8) -> ProgramResult<Reply> {
    let at_ns = caller.fresh_now().await? + u64::from(ms) * MILLI;
    caller.spawn_at(at_ns, "later", &[&[ms][..], &at_ns.to_le_bytes()].concat()).await?;
    Ok(vec![0])
}

/// Checks that it has not begun before its time. One call in two then fails, and nobody waits for it.
pub(super) async fn later(caller: &Caller, ms: u8, at: &[u8]) -> ProgramResult<Reply> {
    let (now_ns, at_ns) = (caller.now().await?, decode_number(Some(at), 0).cast_unsigned());
    if now_ns < at_ns {
        return Err(Stopped::Failed(format!("a start for {at_ns} begins at {now_ns}")));
    }
    if ms.is_multiple_of(2) { Ok(Vec::new()) } else { Err(Stopped::Failed(AS_PLANNED.to_owned())) }
}

/// Reads the secret that is named like its root, and waits. Returns the value of the secret.
pub(super) async fn keeper(caller: &Caller, ms: u8) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    let secret = caller.secret(&secret_name(caller.instance())).await?;
    waits.for_promise(ms).await?;
    Ok(waits.end(decode(&secret)))
}

/// If its promise is resolved in time, it takes up room until the gate is open.
pub(super) async fn occupier(caller: &Caller) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    if waits.for_promise(u8::MAX).await? != Waited::TimedOut {
        caller.pass_gate().await;
    }
    Ok(waits.end(Vec::new()))
}

/// If its promise is resolved in time, it spawns a root that writes to the adopted table.
pub(super) async fn relay(caller: &Caller) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    if waits.for_promise(u8::MAX).await? != Waited::TimedOut {
        let put = Program::Put { table: ADOPTED, key: caller.instance() };
        caller.spawn(PUT, &put.input()).await?;
    }
    Ok(waits.end(Vec::new()))
}

/// Runs every second. Some runs sleep for longer than that.
pub(super) async fn beat(caller: &Caller) -> ProgramResult<Reply> {
    let mut waits = Waits::of(caller);
    for _ in 0..caller.instance().0 % 2 * 5 {
        waits.wait(None, u8::MAX).await?;
    }
    Ok(waits.end(Vec::new()))
}
