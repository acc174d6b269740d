//! Tests of functions that wait, with an engine in memory and its virtual clock.

use std::assert_matches;
use std::time::Duration;

use halfmoon::testing::{Ended, FakeEngine, FakeError, harness};
use halfmoon::{App, AsyncCtx, Ctx, Error, Function, Result, Table, Until};

const DAY: Duration = Duration::from_hours(24);

fn returned(bytes: &[u8]) -> Ended {
    Ended::Returned(bytes.to_vec())
}

fn engine_with(function: Function) -> std::io::Result<FakeEngine> {
    harness(&app_with(function))
}

/// An app with this function, which may wait. The function `note` appends its input to an object.
fn app_with(function: Function) -> App {
    let note = |ctx: &mut Ctx, input: &[u8]| {
        let before = ctx.read("t", "notes")?.map(|notes| notes.to_vec()).unwrap_or_default();
        ctx.write("t", "notes", [&before, input].concat()).map(|()| Vec::new())
    };
    let app = App::new().table("t").table(Table::new("w").watched());
    app.function_with(function.waits()).function("note", note)
}

/// Notes `r` if it is not paid within three days. If it fails, it notes `2`, and then `1`.
fn order(ctx: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    ctx.undo("note", "1");
    ctx.undo("note", "2");
    let deadline = ctx.after(3 * DAY)?;
    if ctx.promise("w", "p", deadline)?.is_none() {
        ctx.call("note", "r")?;
    }
    Ok(ctx.promise("w", "p", None)?.ok_or("no deadline was given")?.to_vec())
}

#[test]
fn an_order_reminds_once_and_ends_with_the_first_value_of_its_promise() {
    let mut engine = engine_with(Function::new("f", order)).unwrap();
    let call = engine.start("f", b"").unwrap();
    engine.advance(2 * DAY).unwrap();
    assert_eq!(engine.object("t", b"notes"), None);

    engine.advance(30 * DAY).unwrap();
    assert_eq!(engine.result(call), None);
    engine.resolve("w", b"p", b"paid").unwrap();
    engine.resolve("w", b"p", b"declined").unwrap();
    assert_eq!(engine.result(call), Some(&returned(b"paid")));
    assert_eq!(engine.object("t", b"notes"), Some(&b"r"[..]));
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"paid"));
}

#[test]
fn a_cancelled_order_is_undone_from_its_last_step_on() {
    let mut engine = engine_with(Function::new("f", order)).unwrap();
    assert_matches!(engine.invoke("f", b""), Err(FakeError::Waits));

    let call = engine.start("f", b"").unwrap();
    engine.cancel(call).unwrap();
    assert_matches!(engine.result(call), Some(Ended::Failed(_)));
    assert_eq!(engine.object("t", b"notes"), Some(&b"r21"[..]));
}

#[test]
fn a_function_is_told_once_that_it_is_cancelled() {
    let function = Function::new("f", |ctx, _| {
        let is_told = matches!(ctx.sleep(DAY), Err(Error::Cancelled));
        ctx.sleep(DAY).map(|()| vec![is_told.into()])
    });
    let mut engine = engine_with(function).unwrap();
    let call = engine.start("f", b"").unwrap();
    engine.cancel(call).unwrap();
    engine.cancel(call).unwrap();
    engine.advance(2 * DAY).unwrap();
    assert_eq!(engine.result(call), Some(&returned(&[1])));
}

#[test]
fn a_wait_returns_the_first_condition_that_holds() {
    async fn watch(ctx: &mut AsyncCtx, _: &[u8]) -> Result<Vec<u8>> {
        let conditions = [Until::exists("w", "a"), Until::changed("w", "b", Some(b"old"))];
        let changed = ctx.wait(&conditions, None).await?;
        Ok(format!("{:?}", changed.map(|(index, value)| (index, value.map(|value| value.len()))))
            .into_bytes())
    }

    let mut engine = engine_with(Function::new_async("f", watch)).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"Some((1, None))"));

    engine.set_object("w", b"b", b"old");
    let call = engine.start("f", b"").unwrap();
    engine.set_object("w", b"b", b"newer");
    engine.resolve("w", b"a", b"").unwrap();
    assert_eq!(engine.result(call), Some(&returned(b"Some((0, Some(0)))")));
}

#[test]
fn a_wait_with_too_many_conditions_is_refused() {
    let function = Function::new("f", |ctx, _| {
        ctx.wait(&[Until::exists("w", "a"); 17], None).map(|_| Vec::new())
    });
    let Ended::Failed(error) = engine_with(function).unwrap().invoke("f", b"").unwrap() else {
        panic!("the wait is not refused")
    };
    assert!(String::from_utf8_lossy(&error).contains("at most 16"));
}

/// Sleeps for as many days as its input has bytes, and notes its input if it is cancelled.
fn nap(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    ctx.undo("note", input);
    ctx.sleep(DAY * u32::try_from(input.len()).map_err(Error::app)?).map(|()| input.to_vec())
}

/// An engine with this function, which may call `nap`.
fn engine_with_children(function: Function) -> std::io::Result<FakeEngine> {
    harness(&app_with(function).function_with(Function::new("nap", nap).waits()))
}

#[test]
fn a_parent_goes_on_with_the_child_that_ends_first_and_ends_after_all_of_them() {
    let parent = async |ctx: &mut AsyncCtx, _: &[u8]| {
        let mut calls =
            vec![ctx.begin_call("nap", "slow").await?, ctx.begin_call("nap", "q").await?];
        let conditions: Vec<_> = calls.iter().map(Until::ended).collect();
        let (first, _) = ctx.wait(&conditions, None).await?.ok_or("no deadline was given")?;

        let result = ctx.join(calls.remove(first)).await?;
        ctx.write("t", "first", &result).await?;
        Ok(ctx.call("nap", "x").await?.to_vec())
    };
    let mut engine = engine_with_children(Function::new_async("f", parent)).unwrap();
    let call = engine.start("f", b"").unwrap();

    engine.advance(3 * DAY).unwrap();
    assert_eq!((engine.object("t", b"first"), engine.result(call)), (Some(&b"q"[..]), None));
    engine.advance(2 * DAY).unwrap();
    assert_eq!(engine.result(call), Some(&returned(b"x")));
}

#[test]
fn a_parent_that_fails_cancels_its_children_before_it_undoes_its_own_work() {
    let parent = |ctx: &mut Ctx, _: &[u8]| {
        ctx.undo("note", "parent");
        let _unjoined = ctx.begin_call("nap", "child, ")?;
        Err(Error::app("it fails"))
    };
    let mut engine = engine_with_children(Function::new("f", parent)).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), Ended::Failed(b"it fails".to_vec()));
    assert_eq!(engine.object("t", b"notes"), Some(&b"child, parent"[..]));
}

#[test]
fn a_delayed_start_begins_at_its_time() {
    let function = Function::new("f", |ctx, _| {
        let time = ctx.after(2 * DAY)?;
        ctx.spawn_at(time, "note", "late").map(|_| Vec::new())
    });
    let mut engine = engine_with(function).unwrap();
    engine.invoke("f", b"").unwrap();

    engine.advance(DAY).unwrap();
    assert_eq!(engine.object("t", b"notes"), None);
    engine.advance(DAY).unwrap();
    assert_eq!(engine.object("t", b"notes"), Some(&b"late"[..]));
}

#[test]
fn a_scan_goes_on_from_page_to_page() {
    let function = Function::new_async("f", async |ctx: &mut AsyncCtx, _: &[u8]| {
        let first = ctx.scan("t", "k", None).await?;
        let second = ctx.scan("t", "k", first.next.as_deref()).await?;
        Ok(format!("{} {} {:?}", first.keys.len(), second.keys.len(), second.next).into_bytes())
    });
    let mut engine = engine_with(function).unwrap();
    for number in 0..1500 {
        engine.set_object("t", format!("k{number}").as_bytes(), b"");
        engine.set_object("t", format!("other{number}").as_bytes(), b"");
    }
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"1000 500 None"));
}

#[test]
fn a_loop_without_an_end_is_refused_and_holds_up_no_later_call() {
    for sleeps in [true, false] {
        let round = move |ctx: &mut Ctx, input: &[u8]| {
            if sleeps {
                ctx.sleep(Duration::from_secs(1))?;
            }
            Err(Error::next_round(input))
        };
        let app = App::new().function_with(Function::new("loop", round).waits());
        let app = app.function("echo", |_: &mut Ctx, input: &[u8]| Ok(input.to_vec()));
        let mut engine = harness(&app).unwrap();
        let ended = engine.invoke("loop", b"");
        assert_matches!(ended, Err(FakeError::Endless));
        assert_eq!(engine.invoke("echo", b"a").unwrap(), Ended::Returned(b"a".to_vec()));
    }
}
