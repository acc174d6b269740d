//! Tests of side effects with limits, and of rounds, with an engine in memory.

use std::time::Duration;

use halfmoon::testing::{Ended, harness};
use halfmoon::{App, AsyncCtx, Ctx, Error, Function, Limits, Result};

/// An app with this function. The function `give_back` writes the object `seat`.
fn app_with(function: Function) -> App {
    let give_back = |ctx: &mut Ctx, _: &[u8]| ctx.write("t", "seat", "free").map(|()| Vec::new());
    App::new().table("t").function_with(function).function("give_back", give_back)
}

async fn buy(ctx: &mut AsyncCtx, _: &[u8]) -> Result<Vec<u8>> {
    ctx.undo("give_back", "");
    let charge = async { Err(Error::retry("503")) };
    Ok(ctx.limit_next(Limits::new().max_attempts(6)).try_side_effect(charge).await?.to_vec())
}

#[test]
fn a_step_has_all_its_tries_and_its_undo_call_is_made_wherever_it_crashes() {
    let mut engine = harness(&app_with(Function::new_async("buy", buy))).unwrap();
    let Ended::Failed(error) = engine.invoke("buy", b"").unwrap() else { panic!() };
    assert!(error.starts_with(b"a side effect is given up, and may have happened: 503"));
    assert!(error.ends_with(b"(in doubt)"));
    assert_eq!((engine.attempts(), engine.object("t", b"seat")), (8, Some(&b"free"[..])));

    assert_eq!(engine.call_with_crashes("buy", b"").unwrap(), Ended::Failed(error));
}

#[test]
fn the_time_for_retries_passes_on_the_virtual_clock() {
    let function = Function::new("f", |ctx, _| {
        let (began, limits) = (ctx.now()?, Limits::new().retry_for(Duration::from_mins(10)));
        let charged = ctx.limit_next(limits).try_side_effect(|| Err(Error::retry("503")));
        let Err(Error::InDoubt(_)) = charged else { return charged.map(|_| Vec::new()) };
        Ok(ctx.now()?.duration_since(began).map_err(Error::app)?.as_secs().to_string().into())
    });
    let mut engine = harness(&app_with(function)).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), Ended::Returned(b"600".to_vec()));
}

#[test]
fn each_round_draws_other_numbers_and_drops_its_undo_calls() {
    let function = Function::new("f", |ctx, last| {
        ctx.undo("give_back", "");
        let drawn = ctx.random_bytes()?;
        if last.is_empty() {
            Err(Error::next_round(drawn))
        } else {
            Ok(vec![u8::from(last == drawn)])
        }
    });
    let mut engine = harness(&app_with(function.clone().waits())).unwrap();
    assert_eq!(engine.call_with_crashes("f", b"").unwrap(), Ended::Returned(vec![0]));
    assert_eq!(engine.object("t", b"seat"), None);

    let mut engine = harness(&app_with(function)).unwrap();
    let Ended::Failed(error) = engine.invoke("f", b"").unwrap() else { panic!() };
    assert!(error.starts_with(b"this function is not declared to wait"));
}
