//! Programs that meet a provider which fails, hangs and counts, a loop with rounds, and spawns with keys.
//! Each fails if it finds anything wrong.
#![expect(clippy::wildcard_enum_match_arm, reason = "any other answer is unexpected")]

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_channel::tries::StepLimits;
use halfmoon_channel::{ErrorKind, Refusal};
use halfmoon_host::operation::Operation;
use halfmoon_protocol::ids;
use halfmoon_wire::InstanceId;
use halfmoon_wire::payload::Waited;

use super::caller::{Answer, Caller, Stopped, unexpected};
use super::programs::{Reply, decode_number, encode_number, own_table};
use super::waits::Waits;
use crate::time::MILLI;

/// How long one try may take, in ms.
const TIMEOUT_MS: u64 = 60;

/// The number of objects that [`fragile`] writes.
const PARTS: u8 = 3;

/// The most of its requests that fail. The pauses after more failures would outlast a run.
const REFUSALS_MAX: usize = 10;

type ProgramResult<T> = Result<T, Stopped>;

/// The world outside: how often each payment was sent. All engines share it.
#[derive(Default)]
pub(super) struct Provider(RefCell<BTreeMap<Vec<u8>, u32>>);

/// How a payment has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Payment {
    Made,
    GivenUp(ErrorKind),
}

impl Provider {
    fn requests(&self, key: &[u8]) -> u32 {
        self.0.borrow().get(key).copied().unwrap_or(0)
    }

    /// Takes a request that is no side effect. Some of the first ones with each key fail.
    fn ask(&self, key: &[u8]) -> ProgramResult<()> {
        let before = self.requests(key);
        self.0.borrow_mut().insert(key.to_vec(), before + 1);
        let mut fates = key.iter().map(|byte| byte % 32);
        let failures = fates.by_ref().take(before as usize).filter(|fate| *fate < 10).count();
        match fates.next().filter(|_| failures < REFUSALS_MAX) {
            Some(0) => Err(Stopped::Retry("the provider is away".to_owned())),
            Some(1..10) => Err(Stopped::RetrySoon("the provider refuses".to_owned())),
            Some(_) | None => Ok(()),
        }
    }

    /// Takes a request. What becomes of it follows from its key and its number.
    async fn send(&self, caller: &Caller, key: &[u8]) -> ProgramResult<()> {
        let before = self.requests(key);
        self.0.borrow_mut().insert(key.to_vec(), before + 1);
        match key[before as usize % key.len()] % 8 {
            0 => Err(Stopped::Retry("the provider is away".to_owned())),
            1 | 2 => Err(Stopped::RetrySoon("the provider refuses".to_owned())),
            3 => std::future::pending().await,
            tens => {
                caller.sleep(u64::from(tens - 4) * 10 * MILLI).await;
                Ok(())
            }
        }
    }
}

/// Pays, by itself or by a callee, and refunds if the payment is given up or cancelled. Before and after
/// that, it adds one to an object of its own. A move must repeat neither.
pub(super) async fn saga(
    caller: &Caller,
    table: u8,
    max_attempts: u8,
    by_callee: bool,
) -> ProgramResult<Reply> {
    let key = caller.draw().await?;
    let input = [&[table][..], &key].concat();
    caller.call(&[("add-one", &input)]).await?;

    let limits =
        StepLimits { max_attempts: max_attempts.into(), retry_for_ms: 0, timeout_ms: TIMEOUT_MS };
    caller.ask_without_result(Operation::LimitNext(limits)).await?;
    let payment =
        if by_callee { pay_by_callee(caller, &input).await? } else { pay(caller, &key).await? };
    let is_told = matches!(payment, Payment::GivenUp(kind) if kind.is_cancelled());
    if payment != Payment::Made {
        caller.ask_without_result(Operation::Shield).await?;
        caller.call(&[("refund", &key)]).await?;
    }
    caller.call(&[("add-one", &input)]).await?;

    let mut waits = Waits::of(caller);
    let is_told_again =
        waits.for_promise(1).await? == Waited::Cancelled && payment != Payment::Made;
    let count = decode_number(caller.read(&own_table(table), &key).await?.as_deref(), 0);
    let requests = caller.provider().requests(&key);
    let is_right = match payment {
        Payment::Made => requests > 0,
        Payment::GivenUp(kind) => kind.is_in_doubt() || is_told && requests == 0,
    };
    let is_beyond_limit = max_attempts > 0 && requests > max_attempts.into();
    if !is_right || is_beyond_limit || is_told_again || count != 2 + 2 * i64::from(by_callee) {
        let found = format!("{requests} of {max_attempts} requests, a count of {count}");
        return Err(Stopped::Failed(format!(
            "{payment:?} with {found}; told again: {is_told_again}"
        )));
    }
    Ok(waits.end(Vec::new()))
}

async fn pay_by_callee(caller: &Caller, input: &[u8]) -> ProgramResult<Payment> {
    let (function, input) = ("pay".to_owned(), input.to_vec().into());
    match caller.ask(Operation::Call { function, input }).await? {
        Answer::Value(_) => Ok(Payment::Made),
        Answer::CalleeFailed(error) if ErrorKind::split(&error).1 != ErrorKind::Plain => {
            Ok(Payment::GivenUp(ErrorKind::split(&error).1))
        }
        other => Err(unexpected(other)),
    }
}

/// The callee of a saga. Its log-free writes stand on both sides of its side effect.
pub(super) async fn paying(caller: &Caller, table: u8, key: &[u8]) -> ProgramResult<Reply> {
    super::waits::add_one(caller, table, key).await?;
    let payment = pay(caller, key).await?;
    super::waits::add_one(caller, table, key).await?;
    match payment {
        Payment::Made => Ok(Vec::new()),
        Payment::GivenUp(kind) => {
            Err(Stopped::Failed(kind.mark_text(crate::check::waits::NOT_PAID)))
        }
    }
}

async fn pay(caller: &Caller, key: &[u8]) -> ProgramResult<Payment> {
    let mut answer = caller.ask(Operation::SideEffectBegin).await?;
    if answer == Answer::Go {
        caller.provider().send(caller, key).await?;
        answer = caller.ask(Operation::SideEffectDone { result: Vec::new().into() }).await?;
    }
    match answer {
        Answer::Done | Answer::Value(_) => Ok(Payment::Made),
        Answer::Refused { code, text } => {
            Ok(Payment::GivenUp(match ErrorKind::split_text(&text).1 {
                ErrorKind::Plain if code == Refusal::Cancelled => ErrorKind::Cancelled,
                kind => kind,
            }))
        }
        other => Err(unexpected(other)),
    }
}

/// Writes objects of its own, and notes an undo call before each. It fails at any line, but never within a
/// side effect. If a cancel stops it, its undo calls have to leave no object.
pub(super) async fn fragile(caller: &Caller, table: u8) -> ProgramResult<Reply> {
    let drawn = caller.draw().await?;
    let key = |part: u8| [&drawn[..], &[part]].concat();
    let mut undos = 0;
    let written = async {
        for part in 0..PARTS {
            undos += 1;
            caller.provider().ask(&drawn)?;
            caller.write(&own_table(table), &key(part), encode_number(1)).await?;
            caller.provider().ask(&drawn)?;
        }
        Ok(())
    };
    let written = written.await;

    let has_failed = matches!(written, Err(Stopped::Retry(_) | Stopped::RetrySoon(_)));
    let undos =
        match caller.ask(Operation::Ending { undos, has_failed, has_panicked: false }).await? {
            Answer::Value(undos) => undos[0],
            Answer::Done => return written.map(|()| vec![0]),
            other => return Err(unexpected(other)),
        };
    caller.ask_without_result(Operation::Shield).await?;
    for part in (0..undos).rev() {
        caller.call(&[("write-object", &[&[0, table][..], &key(part)].concat())]).await?;
    }
    for part in 0..PARTS {
        if caller.read(&own_table(table), &key(part)).await?.is_some() {
            return Err(Stopped::Failed(format!("{undos} undo calls leave the object {part}")));
        }
    }
    Ok(vec![0])
}

/// Spawns a root with one of a few keys, now or a little later. The log shows if a key has two calls.
pub(super) async fn announce(caller: &Caller, key: u8) -> ProgramResult<Reply> {
    let at_ns = caller.fresh_now().await? + 10 * MILLI;
    caller.ask_without_result(Operation::KeyNextSpawn { key: vec![key] }).await?;
    let root = match key % 2 {
        0 => caller.spawn("probe", &[]).await?,
        _ => caller.spawn_at(at_ns, "probe", &[]).await?,
    };
    match InstanceId(root) == ids::root("default.probe", &[key]) {
        true => Ok(vec![0]),
        false => Err(Stopped::Failed(format!("the key {key} names the call {root}"))),
    }
}

/// An undo call. No cancel may reach its side effect, although that has a limit.
pub(super) async fn refund(caller: &Caller) -> ProgramResult<Reply> {
    let limits = StepLimits { timeout_ms: TIMEOUT_MS, ..StepLimits::NONE };
    caller.ask_without_result(Operation::LimitNext(limits)).await?;
    caller.side_effect(|_| Vec::new()).await.map(|_| Vec::new())
}

/// Counts its rounds in an object of its own, and spawns a root in each. `last` is what the round before has
/// drawn, and the object's key.
pub(super) async fn looper(
    caller: &Caller,
    left: u8,
    done: u8,
    last: &[u8],
) -> ProgramResult<Reply> {
    let drawn = caller.draw().await?;
    let key = if done == 0 { &drawn[..] } else { &last[drawn.len()..] };
    let count = decode_number(caller.read(&own_table(1), key).await?.as_deref(), 0);
    if count != i64::from(done) || last.starts_with(&drawn) {
        return Err(Stopped::Failed(format!("round {done} finds {count}, and draws {drawn:?}")));
    }
    caller.write(&own_table(1), key, encode_number(count + 1)).await?;
    caller.spawn("probe", &[]).await?;
    if left == 0 {
        return Ok(vec![count]);
    }

    let mut waits = Waits::of(caller);
    waits.for_next_round([&[left - 1, done + 1][..], &drawn, key].concat()).await?;
    Ok(waits.end(vec![count]))
}
