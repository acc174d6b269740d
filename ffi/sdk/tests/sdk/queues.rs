//! Tests of queues, with an engine in memory and its virtual clock.
//!
//! An input such as `["a",1]` has a key, and a number by which the notes name its call.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::limits::INPUT_MAX_BYTES;
use halfmoon::testing::{Ended, FakeEngine, FakeError, harness};
use halfmoon::webhook::{Response, Webhook};
use halfmoon::{App, AsyncCtx, Ctx, Error, Function, Limits, Queue, Refusal, Result, Table};

const HOUR: Duration = Duration::from_hours(1);
/// More than a rate adds to its period.
const MOMENT: Duration = Duration::from_secs(1);
const KEYED: Queue = Queue::new("q").by("/0");
const HOURLY: Queue = KEYED.at_once(8).rate(1, HOUR);

fn cancelled() -> Ended {
    Ended::Failed(b"the call was cancelled".to_vec())
}

fn input(key: &str, number: u32) -> Vec<u8> {
    format!("[{key:?},{number}]").into_bytes()
}

/// The notes with one more: a sign, and the number of a call.
fn with_note(notes: Option<&[u8]>, sign: char, input: &[u8]) -> Vec<u8> {
    let (_, number): (String, u32) = serde_json::from_slice(input).unwrap();
    [notes.unwrap_or_default(), format!("{sign}{number}").as_bytes()].concat()
}

fn note(ctx: &mut Ctx, sign: char, input: &[u8]) -> Result<Vec<u8>> {
    ctx.update("t", "notes", |notes| with_note(notes, sign, input)).map(|_| Vec::new())
}

fn notes(engine: &FakeEngine) -> &str {
    str::from_utf8(engine.object("t", b"notes").unwrap_or_default()).unwrap()
}

/// Notes `+`, and ends.
fn quick() -> Function {
    Function::new("quick", |ctx, input| note(ctx, '+', input))
}

/// Notes `+`, sleeps for an hour, and notes `-`.
fn slow() -> Function {
    let body = |ctx: &mut Ctx, input: &[u8]| {
        note(ctx, '+', input)?;
        ctx.sleep(HOUR)?;
        note(ctx, '-', input)
    };
    Function::new("slow", body).waits()
}

fn slow_async() -> Function {
    let body = async |ctx: &mut AsyncCtx, input: &[u8]| {
        ctx.update("t", "notes", |notes| with_note(notes, '+', input)).await?;
        ctx.sleep(HOUR).await?;
        ctx.update("t", "notes", |notes| with_note(notes, '-', input)).await.map(|_| Vec::new())
    };
    Function::new_async("slow", body).waits()
}

/// Has a side effect that fails this often. Also returns how often it was sent.
fn flaky(failures: u32) -> (Function, impl Fn() -> u32) {
    let sent = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&sent);
    let function = Function::new("flaky", move |ctx, _| {
        let send = || match counter.fetch_add(1, Ordering::Relaxed) < failures {
            true => Err(Error::retry("503")),
            false => Ok(Vec::new()),
        };
        ctx.try_side_effect(send).map(|_| Vec::new())
    });
    (function, move || sent.load(Ordering::Relaxed))
}

fn app(functions: impl IntoIterator<Item = Function>) -> App {
    functions
        .into_iter()
        .fold(App::new().table(Table::new("t").transactional()), App::function_with)
}

fn engine(functions: impl IntoIterator<Item = Function>) -> FakeEngine {
    harness(&app(functions)).unwrap()
}

fn start(engine: &mut FakeEngine, function: &str, key: &str, number: u32) -> u128 {
    engine.start(function, &input(key, number)).unwrap()
}

#[test]
fn a_manifest_has_the_queue_of_each_function_that_is_in_one() {
    let rated = Queue::new("r").at_once(3).rate(100, Duration::from_micros(1500)).by("/\"");
    let functions = [quick().queue(Queue::new("q")), slow_async().queue(rated), flaky(0).0];
    let manifest = app(functions).manifest();
    for queue in [
        r#""queue":{"name":"q","at_once":1}}"#,
        r#""queue":{"name":"r","by":"/\"","at_once":3,"rate":{"calls":100,"period_ms":2}}}"#,
    ] {
        assert!(manifest.contains(queue), "{manifest}");
    }
    assert_eq!(manifest.matches("queue").count(), 2);
}

#[test]
fn a_wrong_declaration_is_refused_with_its_cause() {
    let hook = Function::webhook("hook", Webhook::new(), |_, _| Ok(Response::text(200, "")));
    let nightly = || quick().schedule("30 2 * * *", "UTC");
    let both = |first, second| vec![quick().queue(first), slow().queue(second)];
    for (functions, cause) in [
        (vec![quick().queue(Queue::new("a b"))], "\"a b\" is not a name"),
        (
            vec![quick().queue(KEYED.at_once(0))],
            "\"quick\" cannot be in the queue \"q\": at_once is 0",
        ),
        (vec![quick().queue(KEYED.rate(1, Duration::ZERO))], "a rate needs"),
        (vec![quick().queue(KEYED.rate(1, Duration::MAX))], "a rate needs"),
        (vec![quick().queue(KEYED.by("account"))], "not a JSON pointer"),
        (vec![hook.queue(KEYED)], "it is a webhook"),
        (vec![quick().queue(KEYED).read_only()], "it is read_only"),
        (vec![nightly().queue(KEYED)], "a scheduled run has no key"),
        (both(KEYED, KEYED.at_once(2)), "\"quick\" declares that queue with another at_once"),
        (both(KEYED, KEYED.rate(1, HOUR)), "with another rate"),
        (both(KEYED, Queue::new("q")), "with a key"),
        (both(Queue::new("q"), KEYED), "without a key"),
    ] {
        let error = app(functions).check().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }

    app(both(KEYED, KEYED.by("/other"))).check().unwrap();
    app([nightly().queue(Queue::new("q")), slow().queue(Queue::new("r").at_once(2))])
        .check()
        .unwrap();
}

#[test]
fn the_calls_of_a_key_run_one_at_a_time_and_delay_no_other_key() {
    for slow in [slow(), slow_async()] {
        let mut engine = engine([slow.queue(KEYED), quick().queue(KEYED)]);
        start(&mut engine, "slow", "a", 1);
        let second = start(&mut engine, "quick", "a", 2);
        start(&mut engine, "slow", "a", 3);
        start(&mut engine, "quick", "b", 4);
        assert_eq!((notes(&engine), engine.attempts(), engine.result(second)), ("+1+4", 2, None));

        engine.invoke("quick", &input("a", 5)).unwrap();
        assert_eq!(notes(&engine), "+1+4-1+2+3-3+5");
    }
}

#[test]
fn spawns_and_children_enter_in_their_order_and_delayed_starts_when_they_are_due() {
    let parent = Function::new_async("parent", async |ctx: &mut AsyncCtx, _: &[u8]| {
        let (later, soon) = (ctx.after(2 * MOMENT).await?, ctx.after(MOMENT).await?);
        ctx.spawn_at(later, "quick", input("a", 6)).await?;
        ctx.spawn_at(soon, "quick", input("a", 5)).await?;
        ctx.spawn("slow", input("a", 1)).await?;
        let child = ctx.begin_call("slow", input("a", 2)).await?;
        ctx.spawn("default.quick", input("a", 3)).await?;
        ctx.call("quick", input("a", 4)).await?;
        ctx.join(child).await.map(|_| Vec::new())
    });
    let two = KEYED.at_once(2);
    let mut engine = engine([parent.waits(), slow().queue(two), quick().queue(two)]);
    assert_eq!(engine.call_with_crashes("parent", b"").unwrap(), Ended::Returned(Vec::new()));
    assert_eq!(notes(&engine), "+1+2-1+3+4+5+6-2");
}

#[test]
fn a_call_keeps_its_place_and_its_key_over_its_rounds_and_frees_it_with_an_error() {
    let looping = Function::new("loop", |ctx, last| {
        ctx.sleep(HOUR)?;
        Err(if last.is_empty() { Error::app("over") } else { Error::next_round("") })
    });
    let mut engine = engine([looping.waits().queue(KEYED), quick().queue(KEYED)]);
    start(&mut engine, "loop", "a", 1);
    start(&mut engine, "quick", "a", 2);
    engine.advance(HOUR + MOMENT).unwrap();
    assert_eq!(notes(&engine), "");
    engine.advance(HOUR).unwrap();
    assert_eq!(notes(&engine), "+2");
}

#[test]
fn a_parked_call_holds_up_its_key_until_it_is_cancelled() {
    let stuck = Function::new("stuck", |ctx, _| ctx.sleep(HOUR).and(Err(Error::retry("away"))));
    let mut engine = engine([stuck.waits().queue(KEYED), quick().queue(KEYED)]);
    let parked = start(&mut engine, "stuck", "a", 1);
    assert_matches!(engine.advance(2 * HOUR), Err(FakeError::Parked { .. }));
    assert_matches!(engine.invoke("quick", &input("a", 2)), Err(FakeError::Waits));

    engine.cancel(parked).unwrap();
    assert_eq!((engine.result(parked), notes(&engine)), (Some(&cancelled()), "+2"));
}

#[test]
fn a_call_that_is_cancelled_before_its_turn_never_runs() {
    let mut engine = engine([slow().queue(KEYED)]);
    let [first, second, _] = [1, 2, 3].map(|number| start(&mut engine, "slow", "a", number));
    engine.cancel(second).unwrap();
    assert_eq!((engine.result(second), engine.attempts()), (Some(&cancelled()), 1));
    engine.cancel(first).unwrap();
    assert_eq!(notes(&engine), "+1+3");
}

#[test]
fn a_child_with_a_place_is_told_of_a_cancel_and_one_without_never_runs() {
    let child = Function::new("child", |ctx, input| {
        note(ctx, '+', input)?;
        let sent = ctx.limit_next(Limits::new().max_attempts(1)).side_effect(Vec::new);
        note(ctx, if matches!(sent, Err(Error::Cancelled)) { '!' } else { '-' }, input)
    });
    let parent = Function::new("parent", |ctx, _| {
        let _unjoined = [1, 2].map(|number| ctx.begin_call("child", input("a", number)));
        Err(Error::app("it fails"))
    });
    for queue in [KEYED, HOURLY] {
        let mut engine = engine([parent.clone().waits(), child.clone().queue(queue)]);
        let ended = engine.call_with_crashes("parent", b"").unwrap();
        assert_eq!((ended, notes(&engine)), (Ended::Failed(b"it fails".to_vec()), "+1!1"));
    }
}

#[test]
fn a_rate_spreads_the_calls_of_each_key_without_a_burst() {
    let mut engine = engine([quick().queue(HOURLY)]);
    start(&mut engine, "quick", "a", 1);
    engine.advance(24 * HOUR).unwrap();
    for (key, number) in [("a", 2), ("a", 3), ("b", 4)] {
        start(&mut engine, "quick", key, number);
    }
    engine.advance(HOUR).unwrap();
    assert_eq!(notes(&engine), "+1+2+4");
    engine.advance(MOMENT).unwrap();
    assert_eq!(notes(&engine), "+1+2+4+3");

    engine.invoke("quick", &input("a", 5)).unwrap();
    assert_eq!(notes(&engine), "+1+2+4+3+5");
}

#[test]
fn a_rate_does_not_count_wakes() {
    let mut engine = engine([slow().queue(HOURLY.rate(1, 3 * HOUR))]);
    start(&mut engine, "slow", "a", 1);
    start(&mut engine, "slow", "a", 2);
    engine.advance(HOUR + MOMENT).unwrap();
    assert_eq!(notes(&engine), "+1-1");
    engine.advance(2 * HOUR).unwrap();
    assert_eq!(notes(&engine), "+1-1+2");
}

#[test]
fn a_rate_counts_retries() {
    let (flaky, sent) = flaky(2);
    let mut engine = engine([flaky.queue(HOURLY)]);
    let calls = [1, 2].map(|number| start(&mut engine, "flaky", "a", number));
    for so_far in 1..=3 {
        assert_eq!((sent(), engine.result(calls[1])), (so_far, None));
        engine.advance(HOUR + MOMENT).unwrap();
    }
    assert_eq!(calls.map(|call| engine.result(call).is_some()), [true; 2]);
}

#[test]
fn a_rate_counts_the_retries_of_a_callee() {
    let caller = Function::new("caller", |ctx, _| {
        let began = ctx.now()?;
        ctx.call("flaky", "")?;
        let hours = ctx.now()?.duration_since(began).unwrap().as_secs() / HOUR.as_secs();
        Ok(hours.to_string().into())
    });
    let mut engine = engine([caller.queue(HOURLY), flaky(2).0]);
    assert_eq!(engine.invoke("caller", &input("a", 1)).unwrap(), Ended::Returned(b"2".to_vec()));
}

#[test]
fn a_call_is_parked_although_a_rate_spreads_its_attempts() {
    let (flaky, sent) = flaky(u32::MAX);
    let error = engine([flaky.queue(HOURLY)]).invoke("flaky", &input("a", 1)).unwrap_err();
    assert_matches!(error, FakeError::Parked { attempts, .. } if attempts == sent(), "{error}");
}

#[test]
fn a_call_whose_retry_waits_for_the_rate_is_cancelled_at_once() {
    for waits in [false, true] {
        let (flaky, sent) = flaky(1);
        let flaky = if waits { flaky.waits() } else { flaky };
        let queue = HOURLY.at_once(1);
        let mut engine = engine([flaky.queue(queue), quick().queue(queue)]);
        let call = start(&mut engine, "flaky", "a", 1);
        engine.cancel(call).unwrap();

        // Only a function that waits is told, at its side effect.
        let Some(Ended::Failed(error)) = engine.result(call) else { panic!("it has not failed") };
        assert!(error.starts_with(b"the call was cancelled"));
        assert_eq!(error.ends_with(b"(in doubt)"), waits);
        engine.invoke("quick", &input("a", 2)).unwrap();
        assert_eq!((sent(), notes(&engine)), (1, "+2"));
    }
}

#[test]
fn a_crash_changes_no_time_under_a_rate() {
    let timed = Function::new("timed", |ctx, _| Ok(ctx.now_ns()?.to_string().into()));
    let mut engine = engine([timed.queue(HOURLY)]);
    for number in 1..=2 {
        engine.call_with_crashes("timed", &input("a", number)).unwrap();
    }
}

/// The text of a refusal with the code `NotAllowed`, as a function's result.
fn not_allowed<T>(outcome: Result<T>) -> Result<Vec<u8>> {
    match outcome {
        Err(Error::Refused { code: Refusal::NotAllowed, text }) => Ok(text.into()),
        other => other.map(|_| b"it is allowed".to_vec()),
    }
}

fn result_of(engine: &mut FakeEngine, function: &str, input: &[u8]) -> String {
    match engine.invoke(function, input).unwrap() {
        Ended::Returned(text) => String::from_utf8(text).unwrap(),
        Ended::Failed(error) => format!("failed: {}", String::from_utf8_lossy(&error)),
    }
}

#[test]
fn an_input_without_its_key_is_refused() {
    let spawns = Function::new("spawns", |ctx, _| not_allowed(ctx.spawn("default.quick", "[]")));
    let calls = Function::new("calls", |ctx, _| not_allowed(ctx.call("quick", "[]")));
    let mut engine = engine([quick().queue(KEYED), spawns, calls.waits()]);

    let why = "quick is in the queue q, and the input has no key at /0";
    assert_matches!(engine.start("quick", b"[]"), Err(FakeError::BadRequest(text)) if text == why);
    for function in ["spawns", "calls"] {
        assert_eq!(result_of(&mut engine, function, b""), why);
    }
    assert_eq!(engine.attempts(), 2);
}

#[test]
fn a_call_into_a_queue_is_refused_for_the_first_of_its_faults() {
    type Body = fn(&mut Ctx) -> Result<Vec<u8>>;
    let cases: [(bool, Body, &str); 6] = [
        (false, |ctx| not_allowed(ctx.call("quick", "")), "quick is in a queue, so its caller"),
        (false, |ctx| not_allowed(ctx.call("slow", "")), "slow is declared to wait, so its caller"),
        (
            true,
            |ctx| not_allowed(ctx.call("quick", vec![0; INPUT_MAX_BYTES + 1])),
            "failed: the input",
        ),
        (true, |ctx| ctx.transaction(|txn| not_allowed(txn.call("quick", ""))), "has no key"),
        (
            true,
            |ctx| ctx.transaction(|txn| not_allowed(txn.call("quick", input("held", 1)))),
            "quick would wait for f",
        ),
        (
            true,
            |ctx| ctx.transaction(|txn| not_allowed(txn.call("quick", input("free", 1)))),
            "inside a transaction",
        ),
    ];
    for (waits, body, why) in cases {
        let caller = Function::new("f", move |ctx, _| body(ctx)).queue(KEYED);
        let caller = if waits { caller.waits() } else { caller };
        let mut engine = engine([caller, quick().queue(KEYED), slow().queue(KEYED)]);
        let result = result_of(&mut engine, "f", &input("held", 0));
        assert!(result.contains(why), "{result}");
    }
}

#[test]
fn a_call_cannot_wait_for_an_ancestor_but_for_the_call_that_has_spawned_it() {
    let top = Function::new("top", |ctx, input| {
        ctx.spawn("middle", input)?;
        Ok(ctx.call("middle", input)?.to_vec())
    });
    let middle = Function::new("middle", |ctx, input| not_allowed(ctx.call("quick", input)));
    let queue = KEYED.at_once(8);
    let mut engine = engine([top.waits().queue(queue), middle.waits(), quick().queue(queue)]);

    let result = result_of(&mut engine, "top", &input("a", 1));
    assert!(result.starts_with("quick would wait for top, which waits for it"), "{result}");
    assert!(result.contains("the queue q with the key \"a\""), "{result}");
    assert_eq!(notes(&engine), "+1");
}

#[test]
fn at_most_16_calls_above_a_child_are_in_queues() {
    let nests = Function::new("nests", |ctx, input| match input[0] {
        0 => Ok(b"deepest".to_vec()),
        below => Ok(ctx.call("nests", [below - 1])?.to_vec()),
    });
    let mut engine = engine([nests.waits().queue(KEYED.by(""))]);
    assert_eq!(result_of(&mut engine, "nests", &[16]), "deepest");
    let result = result_of(&mut engine, "nests", &[17]);
    assert!(result.contains("more than 16 calls above it are in queues"), "{result}");
}
