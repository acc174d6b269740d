//! Calls that are cancelled while their provider is away, and their undo calls.

use std::assert_matches;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::{App, Error, Function, Limits};
use halfmoon_roots::command::{Command, Ended, Filter, Restarted, RootStatus, State};
use halfmoon_wire::broken::assert_found;
use tokio::sync::oneshot;

use super::TestEngine;
use super::providers::{Provider, tries};
use super::suspended::app_with;

const HOUR: Duration = Duration::from_hours(1);

/// A saga that pays by its callee `pay`, and calls `refund` if it fails.
fn saga(pay: Function, refund: Function) -> App {
    let function = Function::new("f", |ctx, input| {
        ctx.undo("mark", "given back");
        ctx.undo("refund", input);
        Ok(ctx.call("pay", "")?.to_vec())
    });
    app_with(function.waits()).function_with(pay).function_with(refund)
}

fn cancelled_in_doubt() -> Ended {
    Ended::InDoubt("the call was cancelled".to_owned())
}

#[test]
fn a_cancel_reaches_a_call_that_is_retrying_or_parked_and_sends_nothing_again() {
    for (max_attempts, is_trimmed) in [(1, false), (1, true), (2, true)] {
        let (pay, refund) = (Provider::away_for(HOUR), Provider::refusing(1));
        let app = saga(pay.function("pay").max_attempts(max_attempts), refund.function("refund"));
        let mut engine = TestEngine::new(app);
        let id = engine.start();
        match is_trimmed {
            true => engine.trim_once_suspended(),
            false => engine.until_parked(id),
        }

        engine.cancel(id);
        engine.until("its end", |engine| {
            pay.requests() > 1
                || matches!(
                    engine.status(id),
                    RootStatus::Ended { .. } | RootStatus::Parked { attempts: 2.., .. }
                )
        });
        assert_eq!((pay.requests(), refund.requests(), engine.count_writes()), (1, 2, 1));
        assert_eq!(engine.end_of(id), cancelled_in_doubt());
    }
}

#[test]
fn a_side_effect_that_runs_may_end_and_the_next_one_with_limits_is_not_begun() {
    let (first, second) = (Provider::slow(), Provider::refusing(0));
    let providers = (first.clone(), second.clone());
    let function = Function::new("f", move |ctx, _| {
        providers.0.charge(ctx)?;
        let told = providers.1.charge(ctx.limit_next(tries(3)));
        assert_matches!(told, Err(Error::Cancelled));
        // It is told only once.
        ctx.sleep(Duration::from_secs(2)).map(|()| b"cleaned up".to_vec())
    });
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.until_at_gate(&first.gate, 1);

    engine.cancel(id);
    first.gate.open();
    assert_eq!(engine.end_of(id), Ended::Returned("cleaned up".into()));
    assert_eq!((first.requests(), second.requests()), (1, 0));
}

#[test]
fn a_cancel_does_not_reach_an_undo_call() {
    let refund = Provider::slow();
    let sending = refund.clone();
    let twice = Function::new("refund", move |ctx, _| {
        sending.charge(ctx)?;
        sending.charge(ctx.limit_next(tries(1)))
    });
    let declined = Function::new("pay", |_, _| Err(Error::expected("declined")));
    let mut engine = TestEngine::new(saga(declined, twice));
    let id = engine.start();
    engine.until_at_gate(&refund.gate, 1);

    engine.cancel(id);
    refund.gate.open();
    assert_eq!(engine.end_of(id), Ended::Failed("pay: declined".to_owned()));
    assert_eq!(refund.requests(), 2);
    engine.until_listed(0);
}

#[test]
fn a_cancel_does_not_send_an_undo_call_again_that_is_parked() {
    let refund = Provider::away();
    let declined = Function::new("pay", |_, _| Err("declined".into()));
    let mut engine = TestEngine::new(saga(declined, refund.function("refund").max_attempts(1)));
    let id = engine.start();
    for _ in 0..3 {
        engine.trim_once_suspended();
        let RootStatus::Parked { error, .. } = engine.status(id) else { panic!() };
        assert_eq!((&*error, refund.requests()), ("503 for request 1", 1));
        engine.cancel(id);
        engine.rounds(10);
    }
}

#[test]
fn an_undo_call_that_fails_is_listed_and_can_be_started_again() {
    let is_mended = Arc::new(AtomicBool::new(false));
    let (works, provider) = (Arc::clone(&is_mended), Provider::refusing(0));
    let sending = provider.clone();
    let refund = Function::new("refund", move |ctx, input| match works.load(Ordering::Relaxed) {
        true if input == b"in" => sending.charge(ctx),
        _ => Err("the account is closed".into()),
    });
    let declined = Function::new("pay", |_, _| Err(Error::expected("declined")));
    let mut engine = TestEngine::new(saga(declined, refund));
    let id = engine.start();
    assert_eq!(engine.end_of(id), Ended::Failed("pay: declined".to_owned()));
    engine.until_listed(1);
    assert_eq!(engine.count_writes(), 1, "the other undo call is made");

    let (states, with_suspended) = (vec![State::Failed], true);
    let filter =
        Filter { states, function: None, namespaces: None, limit: 9, ids: None, with_suspended };
    let [listed] = &engine.list(filter).listed[..] else { panic!("one call is listed") };
    assert_eq!(listed.function.as_deref(), Some("refund"));
    assert_eq!(listed.error.as_deref(), Some("refund: the account is closed"));

    is_mended.store(true, Ordering::Relaxed);
    let (reply, restarted) = oneshot::channel();
    engine.carry_out(Command::Restart(listed.id.parse().unwrap(), reply));
    assert_matches!(engine.answer(restarted), Restarted::Started(_));
    engine.until_listed(0);
    assert_eq!(provider.requests(), 1);
}

#[test]
fn a_cancel_ends_the_join_of_several_children() {
    let parent = Function::new("f", |ctx, _| {
        let children = [ctx.begin_call("child", "")?, ctx.begin_call("child", "")?];
        ctx.join_all(children).map(|_| Vec::new())
    });
    let child = Function::new("child", |ctx, _| {
        ctx.undo("mark", "undone");
        ctx.sleep(HOUR).map(|()| Vec::new())
    });
    let mut engine = TestEngine::new(app_with(parent.waits()).function_with(child.waits()));
    let id = engine.start();
    engine.until("three sleepers", |engine| engine.counted(|m| &m.suspended_waiting) == 3);

    engine.cancel(id);
    assert_eq!(engine.end_of(id), Ended::CancelledWith("the call was cancelled".to_owned()));
    assert_eq!(engine.count_writes(), 2);
}

#[test]
fn a_function_is_not_told_again_after_a_failure_has_suspended_it() {
    let provider = Provider::refusing(1);
    let function = Function::new("f", move |ctx, _| {
        assert_matches!(ctx.sleep(HOUR), Err(Error::Cancelled));
        let slowly = |_| Error::retry_after(Duration::from_secs(2), "away");
        ctx.try_side_effect(|| provider.send().map_err(slowly))?;
        ctx.sleep(Duration::from_secs(2)).map(|()| Vec::new())
    });
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.trim_once_suspended();

    engine.cancel(id);
    assert_eq!(engine.end_of(id), Ended::Returned("".into()));
}

#[test]
fn a_healthy_call_without_limits_does_not_stop_between_two_side_effects() {
    let (first, second) = (Provider::slow(), Provider::refusing(0));
    let providers = (first.clone(), second.clone());
    let function = Function::new("f", move |ctx, _| {
        providers.0.charge(ctx)?;
        providers.1.charge(ctx)
    });
    let mut engine = TestEngine::new(app_with(function.waits().timeout(HOUR / 6)));
    let id = engine.start();
    engine.until_at_gate(&first.gate, 1);

    engine.cancel(id);
    engine.go_on_for(Duration::from_secs(10));
    first.gate.open();
    assert_eq!(engine.end_of(id), Ended::Returned("receipt".into()));
    assert_eq!((first.requests(), second.requests()), (1, 1));
}

#[test]
fn a_cancel_stops_a_side_effect_with_a_time_limit_of_its_own() {
    let (pay, refund) = (Provider::slow(), Provider::refusing(0));
    let paying = pay.function_with("pay", Limits::new().timeout(24 * HOUR));
    let mut engine = TestEngine::new(saga(paying, refund.function("refund")));
    let id = engine.start();
    engine.until_at_gate(&pay.gate, 1);

    engine.cancel(id);
    assert_eq!(engine.end_of(id), cancelled_in_doubt());
    assert_eq!((pay.requests(), refund.requests()), (1, 1));
    pay.gate.open();
}

#[test]
fn a_cancel_that_an_earlier_round_was_told_of_stops_no_side_effect() {
    let provider = Provider::slow();
    let sending = provider.clone();
    let function = Function::new("f", move |ctx, input| {
        if input == b"in" {
            assert_matches!(ctx.sleep(HOUR), Err(Error::Cancelled));
            return Err(Error::next_round("second"));
        }
        sending.charge(ctx.limit_next(tries(1).timeout(HOUR)))
    });
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.cancel(id);
    engine.until_at_gate(&provider.gate, 1);

    engine.go_on_for(Duration::from_secs(10));
    provider.gate.open();
    assert_eq!(engine.end_of(id), Ended::Returned("receipt".into()));
}

#[test]
fn a_function_that_fails_outside_of_a_side_effect_is_stopped_and_undoes_its_work() {
    let failures: [fn() -> Error; 2] =
        [|| Error::retry("no luck"), || resume_unwind(Box::new("a bug"))];
    for (fail, is_trimmed) in failures.into_iter().flat_map(|fail| [(fail, false), (fail, true)]) {
        let (refund, inner) = (Provider::refusing(1), Provider::refusing(0));
        let pay = Function::new("pay", move |ctx, _| {
            ctx.undo("inner", "");
            Err(fail())
        });
        let app = saga(pay.max_attempts(1), refund.function("refund"))
            .function_with(inner.function("inner"));
        let mut engine = TestEngine::new(app);
        let id = engine.start();
        match is_trimmed {
            true => engine.trim_once_suspended(),
            false => engine.until_parked(id),
        }

        engine.cancel(id);
        assert_eq!(engine.end_of(id), Ended::CancelledWith("the call was cancelled".to_owned()));
        assert_eq!((inner.requests(), refund.requests(), engine.count_writes()), (1, 2, 1));
        engine.until_listed(0);
    }
}

#[test]
fn a_function_is_stopped_within_a_batch_or_a_transaction() {
    for is_batched in [false, true] {
        let refund = Provider::refusing(0);
        let function = Function::new("f", move |ctx, _| {
            ctx.undo("refund", "");
            ctx.write("t", "k", "v")?;
            match is_batched {
                true => Err(Error::retry("no luck")),
                false => ctx.transaction(|_| resume_unwind(Box::new("a bug"))),
            }
        });
        let function = if is_batched { function.batched() } else { function };
        let app =
            app_with(function.waits().max_attempts(1)).function_with(refund.function("refund"));
        let mut engine = TestEngine::new(app);
        let id = engine.start();
        engine.until_parked(id);

        engine.cancel(id);
        assert_eq!(engine.end_of(id), Ended::CancelledWith("the call was cancelled".to_owned()));
        assert_eq!((refund.requests(), engine.count_writes()), (1, 1), "{is_batched}");
    }
}

#[test]
fn a_function_that_is_stopped_goes_no_further_although_it_would_not_fail_again() {
    let (runs, refund) = (AtomicU32::new(0), Provider::refusing(0));
    let function = Function::new("f", move |ctx, _| {
        ctx.undo("refund", "");
        if runs.fetch_add(1, Ordering::Relaxed) < 2 {
            return Err(Error::retry("no luck"));
        }
        ctx.undo("refund", "");
        ctx.write("t", "k", "too far").map(|()| Vec::new())
    });
    let app = app_with(function.waits().max_attempts(1)).function_with(refund.function("refund"));
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    engine.trim_once_suspended();

    engine.cancel(id);
    assert_eq!(engine.end_of(id), Ended::CancelledWith("the call was cancelled".to_owned()));
    assert_eq!((refund.requests(), engine.count_writes()), (1, 0));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        (
            "CancelSendsAgain",
            a_cancel_reaches_a_call_that_is_retrying_or_parked_and_sends_nothing_again,
        ),
        ("OldCancelCutsEffect", a_cancel_that_an_earlier_round_was_told_of_stops_no_side_effect),
        (
            "CallerToldFirst",
            a_cancel_reaches_a_call_that_is_retrying_or_parked_and_sends_nothing_again,
        ),
        ("UndoNotShielded", a_cancel_does_not_reach_an_undo_call),
        ("CancelAtAnyEffect", a_healthy_call_without_limits_does_not_stop_between_two_side_effects),
        (
            "CancelStopsEveryEffect",
            a_healthy_call_without_limits_does_not_stop_between_two_side_effects,
        ),
    ]);
}
