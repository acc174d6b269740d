//! A cancel of a function that does not wait. It makes the undo calls that are noted. Without any, it ends
//! the call at once.

use std::assert_matches;
use std::time::Duration;

use halfmoon::testing::{self, FakeError};
use halfmoon::{App, Ctx, Error, Function, Result};
use halfmoon_roots::command::{Command, Ended};
use halfmoon_wire::broken::assert_found;
use tokio::sync::oneshot;

use super::providers::Provider;
use super::suspended::app_with;
use super::{Gate, TestEngine};

type Body = fn(&mut Ctx, &Provider) -> Result<Vec<u8>>;

/// Functions that are parked, each with the number of its refunds after a cancel.
const PARKED: &[(&str, Body, usize)] = &[
    ("in a side effect", |ctx, provider| debit(ctx).and_then(|()| provider.charge(ctx)), 1),
    ("by a panic", |ctx, _| debit(ctx).map(|()| panic!("a bug")), 1),
    ("by a retry", |ctx, _| debit(ctx).and(Err(Error::retry("not yet"))), 1),
    ("in a callee", |ctx, _| debit(ctx).and_then(|()| Ok(ctx.call("charge", "")?.to_vec())), 1),
    ("in a callee that has one", |ctx, _| Ok(ctx.call("pay", "")?.to_vec()), 1),
    ("with none", |ctx, provider| ctx.write("t", "k", "").and_then(|()| provider.charge(ctx)), 0),
];

fn debit(ctx: &mut Ctx) -> Result<()> {
    ctx.write("t", "balance", "70")?;
    ctx.undo("refund", "");
    Ok(())
}

/// Each refund passes the gate.
fn app(body: Body, provider: &Provider, refunds: &Gate) -> App {
    let (of_root, of_callee, refunds) = (provider.clone(), provider.clone(), refunds.clone());
    let root = Function::new("f", move |ctx, _| body(ctx, &of_root));
    app_with(root.max_attempts(1).timeout(Duration::from_mins(10)))
        .function_with(provider.function("charge"))
        .function("pay", move |ctx, _| debit(ctx).and_then(|()| of_callee.charge(ctx)))
        .function("refund", move |ctx, _| {
            ctx.side_effect(|| {
                refunds.pass();
                Vec::new()
            })
            .map(|_| Vec::new())
        })
}

#[test]
fn a_parked_call_makes_its_undo_calls_on_both_engines() {
    for (name, body, expected) in PARKED {
        let (provider, refunds) = (Provider::away(), Gate::new_open());
        let mut engine = TestEngine::new(app(*body, &provider, &refunds));
        let id = engine.start();
        engine.until_parked(id);
        engine.trim_once_suspended();
        let requests = provider.requests();
        engine.cancel(id);
        assert_eq!(engine.end_of(id) == Ended::Cancelled, *expected == 0, "{name}");
        assert_eq!((refunds.arrived(), provider.requests()), (*expected, requests), "{name}");

        let (provider, refunds) = (Provider::away(), Gate::new_open());
        let mut engine = testing::harness(&app(*body, &provider, &refunds)).unwrap();
        assert_matches!(engine.start("f", b""), Err(FakeError::Parked { .. }), "{name}");
        engine.cancel(1).unwrap();
        assert!(engine.result(1).is_some(), "{name}");
        assert_eq!((refunds.arrived(), provider.requests()), (*expected, requests), "{name}");
    }
}

#[test]
fn force_makes_none() {
    let (provider, refunds) = (Provider::away(), Gate::new_open());
    let mut engine = TestEngine::new(app(PARKED[0].1, &provider, &refunds));
    let id = engine.start();
    engine.until_parked(id);
    let (reply, cancelled) = oneshot::channel();
    engine.carry_out(Command::ForceCancel(id, reply));
    engine.answer(cancelled);
    assert_eq!((engine.end_of(id), refunds.arrived()), (Ended::Cancelled, 0));
}

/// Cancels a call during its first request, and lets that succeed. Returns its end and its refunds.
fn cancelled_while_it_runs(body: Body, is_taken_over: bool) -> (Ended, usize) {
    let (provider, refunds) = (Provider::slow(), Gate::new_open());
    let mut engine = TestEngine::new(app(body, &provider, &refunds));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);
    if is_taken_over {
        engine = engine.killed();
        engine.until_at_gate(&provider.gate, 2);
    }
    engine.cancel(id);
    provider.gate.open();
    let ended = engine.end_of(id);
    assert_eq!(provider.requests(), 1 + u32::from(is_taken_over));
    (ended, refunds.arrived())
}

#[test]
fn an_undo_call_counts_that_is_noted_for_the_step_under_way() {
    let body: Body = |ctx, provider| {
        provider.charge(ctx)?;
        ctx.undo("refund", "");
        provider.charge(ctx)
    };
    for is_taken_over in [false, true] {
        let (ended, refunds) = cancelled_while_it_runs(body, is_taken_over);
        assert!(matches!(ended, Ended::CancelledWith(_)) && refunds == 1, "{ended:?}");
    }
}

#[test]
fn a_call_without_undo_calls_ends_at_its_next_operation() {
    let body: Body = |ctx, provider| {
        provider.charge(ctx)?;
        ctx.write("t", "k", "").map(|()| Vec::new())
    };
    for is_taken_over in [false, true] {
        assert_eq!(cancelled_while_it_runs(body, is_taken_over), (Ended::Cancelled, 0));
    }
}

#[test]
fn one_that_makes_none_is_killed() {
    let (provider, body): (_, Body) = (Provider::slow(), |ctx, provider| provider.charge(ctx));
    let mut engine = TestEngine::new(app(body, &provider, &Gate::default()));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);
    engine.cancel(id);
    assert_eq!(engine.end_of(id), Ended::Cancelled);
    provider.gate.open();
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("UndosUnnoticed", an_undo_call_counts_that_is_noted_for_the_step_under_way),
        ("UndosNotCarried", a_parked_call_makes_its_undo_calls_on_both_engines),
    ]);
}
