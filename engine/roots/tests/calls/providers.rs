//! Side effects whose provider fails or hangs: their limits, and those of callees.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::{Ctx, Error, Function, Limits, Protocol, Result, Table};
use halfmoon_client::testing::{ENGINE, INCARNATION};
use halfmoon_roots::command::{Ended, Invoked, RootStatus};
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::assert_found;

use super::suspended::{HEIR, app_with};
use super::{Gate, TestEngine, assert_parked, keyed, returned};

/// A provider that counts its requests, and refuses the first ones.
#[derive(Clone)]
pub(super) struct Provider {
    requests: Arc<AtomicU32>,
    refuses: u32,
    /// The pause that it asks for when it refuses.
    pause: Duration,
    /// Each request has to pass this.
    pub(super) gate: Gate,
}

impl Provider {
    pub(super) fn refusing(refuses: u32) -> Self {
        let (requests, pause) = (Arc::default(), Duration::from_millis(10));
        Self { requests, refuses, pause, gate: Gate::new_open() }
    }

    pub(super) fn away() -> Self {
        Self::refusing(u32::MAX)
    }

    /// One that is away, and asks for so long a pause that the call is suspended.
    pub(super) fn away_for(pause: Duration) -> Self {
        Self { pause, ..Self::away() }
    }

    /// One that answers once its gate is open.
    pub(super) fn slow() -> Self {
        Self { gate: Gate::default(), ..Self::refusing(0) }
    }

    pub(super) fn requests(&self) -> u32 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Makes the side effect `charge`.
    pub(super) fn charge(&self, ctx: &mut Ctx) -> Result<Vec<u8>> {
        Ok(ctx.name_next_effect("charge").try_side_effect(|| self.send())?.to_vec())
    }

    pub(super) fn send(&self) -> Result<Vec<u8>> {
        let before = self.requests.fetch_add(1, Ordering::Relaxed);
        self.gate.pass();
        if before < self.refuses {
            return Err(Error::retry_after(self.pause, format!("503 for request {}", before + 1)));
        }
        Ok(b"receipt".to_vec())
    }

    /// A function that only makes that side effect.
    pub(super) fn function(&self, name: &str) -> Function {
        self.function_with(name, Limits::new())
    }

    pub(super) fn function_with(&self, name: &str, limits: Limits) -> Function {
        let provider = self.clone();
        Function::new(name, move |ctx, _| provider.charge(ctx.limit_next(limits)))
    }
}

/// A function `f` that only calls `pay`.
pub(super) fn calling_pay(limits: Limits) -> Function {
    Function::new("f", move |ctx, _| Ok(ctx.limit_next(limits).call("pay", "")?.to_vec()))
}

pub(super) const fn tries(count: u32) -> Limits {
    Limits::new().max_attempts(count)
}

impl TestEngine {
    /// Replaces this engine by its heir.
    pub(super) fn killed(self) -> Self {
        let engine = self.replaced_by(HEIR);
        engine.world.log.borrow_mut().evict((ENGINE, INCARNATION), HEIR);
        engine
    }

    /// The same, but the heir finds the calls as releases before 0.9.0 have stored them.
    pub(super) fn killed_with_old_seeds(self) -> Self {
        self.world.log.borrow_mut().change_inits(|init| {
            init.seed.as_mut().expect("a new call has a seed").is_compared = false;
        });
        self.killed()
    }

    /// Lets this much time pass, round by round.
    pub(super) fn go_on_for(&mut self, time: Duration) {
        let later_ns = self.world.now_ns + u64::try_from(time.as_nanos()).unwrap();
        self.until("a later time", |engine| engine.world.now_ns > later_ns);
    }

    pub(super) fn until_parked(&mut self, id: InstanceId) {
        self.until("its parking", |engine| matches!(engine.status(id), RootStatus::Parked { .. }));
    }

    /// Waits until this many calls are listed as failed, and no root runs.
    pub(super) fn until_listed(&mut self, count: u64) {
        self.until("the list", |engine| {
            engine.inner.unfinished() == 0 && engine.counted(|m| &m.failed_unnoticed) == count
        });
    }
}

fn given_up(cause: &str) -> Ended {
    Ended::InDoubt(format!("charge is given up, and may have happened: {cause}"))
}

#[test]
fn a_step_at_its_limit_is_in_doubt_and_is_listed_although_its_client_is_told() {
    let provider = Provider::away();
    let function = provider.function_with("f", tries(3)).max_attempts(1);
    let mut engine = TestEngine::new(app_with(function));

    let Invoked::Ended { ended, .. } = engine.call(keyed("f", "key", b"in")) else { panic!() };
    assert_eq!((ended, provider.requests()), (given_up("503 for request 3"), 3));
    engine.until_listed(1);
}

#[test]
fn a_function_handles_the_doubt_and_its_expected_error_is_not_listed() {
    let provider = Provider::away();
    let function = Function::new("f", move |ctx, _| {
        ctx.undo("mark", "given back");
        match provider.charge(ctx.limit_next(tries(2))) {
            Err(Error::InDoubt(_)) => Err(Error::expected("try later")),
            other => other,
        }
    });
    let mut engine = TestEngine::new(app_with(function));

    let id = engine.start();
    assert_eq!(engine.end_of(id), Ended::Failed("try later".to_owned()));
    engine.until_listed(0);
    assert_eq!((engine.count_writes(), engine.counted(|m| &m.roots_failed_total)), (1, 0));
}

#[test]
fn an_heir_does_not_send_what_the_dead_engine_may_have_sent() {
    let provider = Provider::slow();
    let mut engine = TestEngine::new(app_with(provider.function_with("f", tries(1))));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);
    let mut engine = engine.killed();

    provider.gate.open();
    assert_eq!(engine.end_of(id), given_up("its last try has had no result"));
    assert_eq!(provider.requests(), 1);
}

#[test]
fn the_tries_of_a_callee_count_on_after_the_log_is_trimmed() {
    let provider = Provider::away_for(Duration::from_secs(2));
    let app = app_with(calling_pay(tries(2))).function_with(provider.function("pay"));
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    engine.until("a limit", |engine| {
        provider.requests() > 2 || matches!(engine.status(id), RootStatus::Ended { .. })
    });
    assert_eq!(provider.requests(), 2);
    assert_matches!(
        engine.end_of(id),
        Ended::InDoubt(error) if error.starts_with("pay: charge is given up")
    );
}

#[test]
fn no_try_begins_after_the_time_for_retries_however_long_a_pause_the_provider_wants() {
    let provider = Provider::away_for(Duration::from_hours(1));
    let limits = Limits::new().retry_for(Duration::from_secs(2));
    let mut engine = TestEngine::new(app_with(provider.function_with("f", limits)));
    let id = engine.start();
    assert_eq!((engine.end_of(id), provider.requests()), (given_up("503 for request 1"), 1));
}

#[test]
fn a_try_has_its_own_time_limit_in_place_of_the_functions() {
    let provider = Provider::slow();
    let limits = tries(1).timeout(Duration::from_secs(3));
    let function = provider.function_with("f", limits).timeout(Duration::from_mins(10));
    let mut engine = TestEngine::new(app_with(function));
    let id = engine.start();
    assert_eq!(engine.end_of(id), given_up("a side effect of f did not end within 3000 ms"));
    provider.gate.open();
}

/// The function makes a side effect, and directly after it one that the provider gets.
fn with_short_timeout(provider: &Provider, limits: Limits) -> Function {
    let provider = provider.clone();
    let function = Function::new("f", move |ctx, _| {
        ctx.side_effect(Vec::new)?;
        Ok(ctx.limit_next(limits).try_side_effect(|| provider.send())?.to_vec())
    });
    function.timeout(Duration::from_secs(10))
}

#[test]
fn a_late_answer_is_recorded_and_its_request_is_not_sent_again() {
    for limits in [Limits::new(), tries(1)] {
        let provider = Provider::slow();
        let mut engine = TestEngine::new(app_with(with_short_timeout(&provider, limits)));
        let id = engine.start();
        engine.until_at_gate(&provider.gate, 1);

        engine.go_on_for(Duration::from_secs(70));
        provider.gate.open();
        assert_eq!(
            (engine.end_of(id), provider.requests()),
            (Ended::Returned("receipt".into()), 1)
        );
    }
}

#[test]
fn a_cancel_ends_a_side_effect_that_is_late() {
    let provider = Provider::slow();
    let function = with_short_timeout(&provider, Limits::new()).waits();
    let mut engine = TestEngine::new(app_with(function));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);
    engine.cancel(id);
    assert_matches!(engine.end_of(id), Ended::InDoubt(_));
    assert_eq!(provider.requests(), 1);
    provider.gate.open();
}

#[test]
fn no_try_begins_while_a_worker_that_others_need_still_runs_the_last_one() {
    let (slow, other) = (Provider::slow(), Provider::slow());
    let limits = Limits::new().timeout(Duration::from_secs(3));
    let app = app_with(slow.function_with("f", limits)).function_with(other.function("other"));
    let mut engine = TestEngine::new(app);
    let answer = engine.invoke(keyed("other", "key", b""));
    engine.until_at_gate(&other.gate, 1);
    let id = engine.start();
    engine.until_at_gate(&slow.gate, 1);

    engine.go_on_for(Duration::from_secs(20));
    assert_eq!(slow.requests(), 1);
    slow.gate.open();
    assert_eq!((engine.end_of(id), slow.requests()), (Ended::Returned("receipt".into()), 2));
    other.gate.open();
    drop(answer);
}

#[test]
fn a_caller_outlasts_its_time_limit_while_the_side_effect_of_its_callee_may_run() {
    let provider = Provider::slow();
    let limits = Limits::new().timeout(Duration::from_hours(1));
    let app = app_with(calling_pay(limits)).function_with(provider.function("pay"));
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);

    engine.go_on_for(Duration::from_secs(70));
    provider.gate.open();
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("receipt".into()), 1));
}

#[test]
fn the_limits_of_a_call_hold_for_a_side_effect_that_directly_follows_another() {
    let provider = Provider::away();
    let sending = provider.clone();
    let pay = Function::new("pay", move |ctx, _| {
        ctx.side_effect(Vec::new)?;
        Ok(ctx.try_side_effect(|| sending.send())?.to_vec())
    });
    let mut engine = TestEngine::new(app_with(calling_pay(tries(1))).function_with(pay));
    let id = engine.start();
    assert_matches!(engine.end_of(id), Ended::InDoubt(_));
    assert_eq!(provider.requests(), 1);
}

#[test]
fn a_callee_is_attempted_as_often_as_it_declares() {
    let provider = Provider::away();
    let app = app_with(calling_pay(Limits::new()).max_attempts(3));
    let mut engine = TestEngine::new(app.function_with(provider.function("pay").max_attempts(1)));
    assert_parked(&engine.call(keyed("f", "key", b"in")));
    assert_eq!(provider.requests(), 1);
}

#[test]
fn a_failing_callee_does_not_end_the_side_effect_of_another() {
    let (slow, flaky) = (Provider::slow(), Provider { refuses: 1, ..Provider::slow() });
    let both = Function::new("f", |ctx, _| {
        let calls = [ctx.begin_call("flaky", "")?, ctx.begin_call("slow", "")?];
        ctx.join_all(calls)?
            .into_iter()
            .try_for_each(|result| result.map(drop))
            .map(|()| Vec::new())
    });
    let app =
        app_with(both).function_with(slow.function("slow")).function_with(flaky.function("flaky"));
    let mut engine = TestEngine::new(app);

    let answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until("both requests", |_| slow.requests() > 0 && flaky.requests() > 0);
    flaky.gate.open();
    engine.go_on_for(Duration::from_secs(20));
    slow.gate.open();
    assert!(returned(&engine.answer(answer)).is_some());
    assert_eq!((slow.requests(), flaky.requests()), (1, 2));
}

#[test]
fn failures_count_anew_after_each_step() {
    let providers: Vec<_> = (0..4).map(|_| Provider::refusing(1)).collect();
    let function = Function::new("f", move |ctx, _| {
        providers
            .iter()
            .try_for_each(|provider| provider.charge(ctx).map(drop))
            .map(|()| Vec::new())
    });
    let mut engine = TestEngine::new(app_with(function.max_attempts(2)));
    assert!(returned(&engine.call(keyed("f", "key", b"in"))).is_some());
}

#[test]
fn a_rival_sends_no_side_effect() {
    let provider = Provider::slow();
    let mut engine = TestEngine::new(app_with(provider.function("f")));
    engine.start();
    engine.until_at_gate(&provider.gate, 1);

    let mut engine = engine.replaced_by(HEIR);
    provider.gate.open();
    let answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until("the rival's end", |engine| engine.inner.unfinished() == 0);
    assert_eq!(provider.requests(), 1);

    engine.world.log.borrow_mut().evict((ENGINE, INCARNATION), HEIR);
    assert_eq!(returned(&engine.answer(answer)), Some(&b"receipt"[..]));
}

#[test]
fn a_function_that_reads_more_in_each_attempt_is_parked() {
    let function = Function::new("f", |ctx, _| {
        (0..ctx.attempt()).try_for_each(|_| ctx.read("cells", "k").map(drop))?;
        if ctx.attempt() < 5 { Err(Error::retry("not yet")) } else { Ok(Vec::new()) }
    });
    let cells = Table::new("cells").protocol(Protocol::HalfmoonWrite);
    let mut engine = TestEngine::new(app_with(function.max_attempts(2)).table(cells));
    assert_parked(&engine.call(keyed("f", "key", b"in")));
}

#[test]
fn a_callee_gives_up_at_the_limit_of_its_call() {
    let provider = Provider::refusing(1);
    let app = app_with(calling_pay(tries(1))).function_with(provider.function("pay"));
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    assert_matches!(engine.end_of(id), Ended::InDoubt(_));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("SentWithoutOwnTry", an_heir_does_not_send_what_the_dead_engine_may_have_sent),
        ("TriesNotCarried", the_tries_of_a_callee_count_on_after_the_log_is_trimmed),
        ("CalleeLimitsIgnored", a_callee_is_attempted_as_often_as_it_declares),
        ("CalleesNotAwaited", a_failing_callee_does_not_end_the_side_effect_of_another),
        ("LateEffectEnded", a_late_answer_is_recorded_and_its_request_is_not_sent_again),
        ("TriesOverlap", no_try_begins_while_a_worker_that_others_need_still_runs_the_last_one),
        ("RivalSendsEffect", a_rival_sends_no_side_effect),
        (
            "GivenUpIsFailure",
            a_step_at_its_limit_is_in_doubt_and_is_listed_although_its_client_is_told,
        ),
        ("LimitsNotInherited", a_callee_gives_up_at_the_limit_of_its_call),
        ("ReadIsProgress", a_function_that_reads_more_in_each_attempt_is_parked),
    ]);
}
