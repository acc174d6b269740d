//! Tests of functions and tables with types. Doctests show what does not compile.

use std::assert_matches;
use std::sync::mpsc;
use std::time::Duration;

use halfmoon::testing::{CallError, Ended, Engine, FakeError};
use halfmoon::{
    App, AppError, AsyncCtx, Ctx, Error, Function, JsonCall, JsonFunction, JsonTable, Result,
    Table, json,
};

const STOCK: JsonTable<i64> = JsonTable::new("stock");
const PAID: JsonTable<bool> = JsonTable::new("paid");

const ADD: JsonFunction<(String, i64), i64> = JsonFunction::new("add");
const ORDER: JsonFunction<String, Vec<i64>> = JsonFunction::new("order");
const TEST: JsonFunction<(), String> = JsonFunction::new("test");
const DAY: Duration = Duration::from_hours(24);

fn add(ctx: &mut Ctx, (item, count): (String, i64)) -> Result<i64> {
    ctx.transaction(|txn| STOCK.change(txn, &item, |old| old.unwrap_or(0) + count))
}

/// Takes one of each item, and gives them back unless the order is paid within a day.
fn order(ctx: &mut Ctx, id: String) -> Result<Vec<i64>> {
    let mut calls = Vec::new();
    for item in STOCK.scan(ctx, "", None)?.keys {
        calls.push(ADD.begin(ctx, (item.clone(), -1))?);
        ADD.undo(ctx, (item, 1))?;
    }
    let left = JsonCall::join_all(ctx, calls)?.into_iter().collect();
    let deadline = ctx.after(DAY)?;
    PAID.promise(ctx, &id, deadline)?.ok_or("not paid")?;
    PAID.delete(ctx, id).and(left)
}

async fn order_async(ctx: &mut AsyncCtx, id: String) -> Result<Vec<i64>> {
    let items = STOCK.scan(ctx, "", None).await?.keys;
    for item in &items {
        ADD.begin(ctx, (item.clone(), -1)).await?.join(ctx).await?;
        ADD.undo(ctx, (item.clone(), 1))?;
    }
    let deadline = ctx.after(DAY).await?;
    PAID.promise(ctx, &id, deadline).await?.ok_or("not paid")?;
    ctx.transaction(async |txn| {
        PAID.delete(txn, &id).await?;
        Ok(STOCK.get_many(txn, &items).await?.into_iter().flatten().collect())
    })
    .await
}

fn engine_with(function: Function) -> Engine {
    let app = App::new().table(Table::from(STOCK).watched()).table(Table::from(PAID).watched());
    let mut engine = Engine::new(&app.function_with(ADD.declare(add)).function_with(function))
        .expect("an engine");
    engine.put(STOCK, "milk", 5).expect("JSON");
    engine.put(STOCK, "tea", 9).expect("JSON");
    engine
}

#[test]
fn types_reach_through_fan_outs_promises_and_undo_calls() {
    for function in [ORDER.declare(order), ORDER.declare_async(order_async)] {
        let mut engine = engine_with(function.waits());
        let unpaid = engine.call_with_crashes(ORDER, "a");
        assert_matches!(unpaid, Err(CallError::Failed(why)) if why == "not paid");
        assert_eq!(engine.get(STOCK, "tea").unwrap(), Some(9));

        let call = engine.start(ORDER, "b").unwrap();
        assert_eq!(engine.result(ORDER, call).unwrap(), None);
        engine.resolve(PAID, "b", true).unwrap();
        assert_eq!(engine.result(ORDER, call).unwrap(), Some(vec![4, 8]));
        assert_eq!(engine.get(PAID, "b").unwrap(), None);
    }
}

#[test]
fn a_watch_ends_at_a_change_however_the_value_was_written() {
    let watch = |ctx: &mut Ctx, ()| {
        let (before, changed) = STOCK.watch(ctx, "tea")?;
        let tomorrow = ctx.after(DAY)?;
        ADD.spawn_at(ctx, tomorrow, ("tea".to_owned(), 2))?;
        ctx.wait(&[PAID.exists("never"), changed], None)?;
        Ok(format!(
            "{before:?} {:?} {}",
            STOCK.get_latest(ctx, "tea")?,
            STOCK.resolve(ctx, "tea", 0)?
        ))
    };
    let mut engine = engine_with(TEST.declare(watch).waits());
    engine.set_object(STOCK.name(), b"tea", b" 1\n");
    assert_eq!(engine.call(TEST, ()).unwrap(), "Some(1) Some(3) 3");
}

#[test]
fn a_loop_goes_on_with_a_typed_input() {
    const LOOP: JsonFunction<u32, u32> = JsonFunction::new("loop");
    let function = LOOP.declare(|ctx, round| {
        ADD.spawn(ctx, ("tea".to_owned(), 1))?;
        if round < 3 { LOOP.next_round(round + 1) } else { Ok(round) }
    });
    let mut engine = engine_with(function.waits());
    assert_eq!(engine.call(LOOP, 1).unwrap(), 3);
    assert_eq!(engine.get(STOCK, "tea").unwrap(), Some(12));
}

#[test]
fn a_key_that_is_not_text_is_named_and_is_not_the_result_of_the_call() {
    let mut engine = engine_with(ORDER.declare(order).waits());
    engine.set_object(STOCK.name(), b"a\xff", b"1");
    let ended = engine.call(ORDER, "a");
    assert_matches!(
        ended,
        Err(CallError::Engine(FakeError::Parked { text, .. })) if text.contains(r"a\xff")
    );
}

#[test]
fn a_test_replaces_side_effects_and_may_let_a_try_fail() {
    let mut engine = engine_with(TEST.declare(|ctx, ()| {
        let first: String = ctx.name_next_effect("bank").side_effect_json(|| "real ".to_owned())?;
        Ok(first + &ctx.side_effect_json(|| "real".to_owned())?)
    }));
    assert_eq!(engine.call(TEST, ()).unwrap(), "real real");

    let (tell, told) = mpsc::channel();
    let mut answers = vec![Ok("sent"), Err(Error::retry("down")), Ok("paid ")];
    engine.replace_effects(TEST, move |name| {
        tell.send(name.to_owned()).unwrap();
        answers.pop().unwrap()
    });
    assert_eq!(engine.call(TEST, ()).unwrap(), "paid sent");
    assert_eq!(Vec::from_iter(told.try_iter()), ["bank", "", ""]);
}

#[test]
fn a_scheduled_function_gets_its_time_or_is_refused_at_once() {
    let daily = |function: Function| function.schedule("0 6 * * *", "UTC");
    let run = |function, input: &str| {
        engine_with(function).invoke(TEST.name(), input.as_bytes()).unwrap()
    };
    let time = "2027-01-25T06:00:00+01:00";
    let echo = Function::new(TEST.name(), json(|_, time: String| Ok(time)));
    let without_input = TEST.declare(|_, ()| Ok(String::new()));

    assert_eq!(run(daily(echo.clone()), time), Ended::Returned(format!("{time:?}").into()));
    assert_matches!(run(echo, time), Ended::Failed(_));
    assert_matches!(run(daily(without_input.clone()), time), Ended::Returned(_));
    assert_matches!(run(without_input, "{}"), Ended::Returned(_));

    let app = App::new().function_with(daily(ADD.declare(add)));
    assert_eq!(app.check(), Err(AppError::Schedule("add".to_owned())));
}
