//! `call_with_crashes` passes functions that are deterministic, and finds those that are not.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::assert_matches;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use halfmoon::testing::{Ended, FakeEngine, FakeError, harness};
use halfmoon::{App, Ctx, Function, Result, Table};

/// A number that no attempt gets twice.
fn fresh() -> u8 {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn add(ctx: &mut Ctx, key: &[u8]) -> Result<Vec<u8>> {
    ctx.update("t", key, |old| vec![old.map_or(0, |old| old[0]) + 1])
}

/// Does what `add` does, within the transaction of its caller.
fn add_within(ctx: &mut Ctx, key: &[u8]) -> Result<Vec<u8>> {
    let new = [ctx.read("t", key)?.map_or(0, |old| old[0]) + 1];
    ctx.write("t", key, new).map(|()| new.to_vec())
}

fn engine(function: impl Fn(&mut Ctx) -> Result<Vec<u8>> + Send + Sync + 'static) -> FakeEngine {
    let function = Function::new("f", move |ctx, _| function(ctx)).waits();
    let app = App::new().table(Table::new("t").transactional()).function("add", add);
    let app = app.function("add_within", add_within);
    harness(&app.function_with(function)).unwrap()
}

#[test]
fn a_deterministic_call_passes_and_has_its_effects_once() {
    let mut engine = engine(|ctx| {
        for key in ["first", "second"] {
            let receipt = ctx.side_effect(|| vec![fresh()])?;
            ctx.write("t", key, receipt)?;
        }
        ctx.spawn("add", "spawned")?;
        ctx.sleep(Duration::from_mins(1))?;
        ctx.transaction(|txn| txn.call("add_within", "joined").map(drop))?;
        let (now, id) = (ctx.now_ns()?, ctx.uuid()?);
        ctx.write("t", "drawn", format!("{now} {id}"))?;
        Ok(ctx.call("add", "called")?.to_vec())
    });

    assert_eq!(engine.call_with_crashes("f", b"").unwrap(), Ended::Returned(vec![1]));
    for key in ["spawned", "joined", "called"] {
        assert_eq!(engine.object("t", key.as_bytes()), Some(&[1][..]));
    }
}

#[test]
fn a_value_from_outside_a_side_effect_is_found() {
    let mut engine = engine(|ctx| ctx.write("t", "k", [fresh()]).map(|()| Vec::new()));
    let error = engine.call_with_crashes("f", b"").unwrap_err();
    assert_matches!(error, FakeError::OtherOutcome { .. }, "{error}");
    assert!(error.to_string().contains("key \"k\" of table t"), "{error}");
}

#[test]
fn an_attempt_that_differs_only_after_the_last_operation_was_recorded_is_found() {
    let mut engine = engine(|ctx| {
        let mut has_run = false;
        ctx.side_effect(|| {
            has_run = true;
            Vec::new()
        })?;
        Ok(vec![has_run.into()])
    });
    let error = engine.call_with_crashes("f", b"").unwrap_err().to_string();
    assert!(error.contains("before operation 2, the call has the result"), "{error}");
}

#[test]
fn a_callee_takes_part_in_the_transaction_of_its_caller() {
    let mut engine = engine(|ctx| {
        let aborted = ctx.transaction(|txn| {
            txn.call("add_within", "aborted")?;
            txn.call("add", "nested").map(drop)
        });
        assert!(aborted.unwrap_err().to_string().contains("not allowed inside a transaction"));

        ctx.transaction(|txn| {
            txn.write("t", "k", [5])?;
            txn.call("add_within", "k")?;
            txn.call("add_within", "k")?;
            Ok(txn.read("t", "k")?.unwrap().to_vec())
        })?;
        let spawned = ctx.spawn("add", "spawned")?;
        Ok(format!("{spawned:?}").into_bytes())
    });

    engine.conflict_next(1);
    engine.call_with_crashes("f", b"").unwrap();
    let objects = ["aborted", "nested", "k"].map(|key| engine.object("t", key.as_bytes()));
    assert_eq!(objects, [None, None, Some(&[7][..])]);
}

#[test]
fn a_call_crashes_at_each_place_in_a_transaction_with_a_callee() {
    let mut engine = engine(|ctx| {
        ctx.transaction(|txn| {
            txn.call("add_within", "k")?;
            txn.read("t", "k").map(drop)
        })?;
        Ok(Vec::new())
    });
    engine.call_with_crashes("f", b"").unwrap();

    // There are 8 places for a crash: the begin, the call, the read, the commit and the end, and 3 in the
    // callee. Each run has 2 attempts, and a crash adds 1, or 2 if the callee runs again, too.
    assert_eq!(engine.attempts(), 9 * 2 + 8 + 2);
}
