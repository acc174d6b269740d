//! The time of the log is two hours ahead for a moment, and is then set back.

use std::time::Duration;

use halfmoon::{Error, Function, Queue};
use halfmoon_roots::command::{Ended, Invoke, Invoked, Wait};
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::assert_found;

use super::launches::HOUR_NS;
use super::providers::Provider;
use super::suspended::{HEIR, app_with};
use super::{Gate, TestEngine, keyed};

const SECOND: Duration = Duration::from_secs(1);

impl TestEngine {
    /// An engine with this function as `f`, in a cluster whose time is wrong.
    fn with_wrong_time(function: Function) -> Self {
        let mut engine = Self::with_waits(app_with(function));
        engine.world.log.borrow_mut().has_timestamps = true;
        engine.pass(2 * HOUR_NS);
        engine
    }

    fn set_time_back(&mut self) {
        // The engine asks for the time a few times a second.
        self.go_on_for(SECOND);
        self.world.log.borrow_mut().clock_ns -= 2 * HOUR_NS;
        self.renew_lease();
    }

    fn accept(&mut self, key: &str) -> InstanceId {
        let request = Invoke { wait: Wait::Accepted, ..keyed("f", key, b"1") };
        let id = request.id;
        assert_eq!(self.call(request), Invoked::Accepted);
        id
    }

    /// Whether something happens within this many seconds of the engine's clock.
    fn has_within(&mut self, seconds: u32, condition: impl Fn(&Self) -> bool) -> bool {
        (0..seconds).any(|_| {
            self.go_on_for(SECOND);
            condition(self)
        })
    }
}

#[test]
fn a_queue_with_a_rate_goes_on() {
    let provider = Provider::refusing(0);
    let function = provider.function("f").queue(Queue::new("q").rate(1, 100 * SECOND));
    let mut engine = TestEngine::with_wrong_time(function);
    let [first, _] = ["a", "b"].map(|key| engine.accept(key));
    engine.end_of(first);

    engine.set_time_back();
    assert!(engine.has_within(12, |_| provider.requests() == 2));
}

/// An engine at which a call has failed, and rests for ten minutes. The gate counts its attempts.
fn with_resting_call() -> (TestEngine, Gate) {
    let attempts = Gate::new_open();
    let counted = attempts.clone();
    let function = Function::new("f", move |_, _| {
        counted.pass();
        Err(Error::retry_after(600 * SECOND, "busy"))
    });
    let mut engine = TestEngine::with_wrong_time(function);
    engine.accept("a");
    engine.trim_once_suspended();
    (engine, attempts)
}

fn expect_attempt_after_pause(mut engine: TestEngine, attempts: &Gate) {
    assert!(!engine.has_within(7, |_| attempts.arrived() > 1));
    engine.pass(HOUR_NS / 6);
    assert!(engine.has_within(12, |_| attempts.arrived() == 2));
}

#[test]
fn a_call_is_attempted_again_after_its_pause_and_not_before() {
    let (mut engine, attempts) = with_resting_call();
    engine.set_time_back();
    expect_attempt_after_pause(engine, &attempts);
}

#[test]
fn an_engine_that_starts_after_the_correction_finds_the_wrong_time() {
    let (engine, attempts) = with_resting_call();
    engine.world.log.borrow_mut().clock_ns -= 2 * HOUR_NS;
    expect_attempt_after_pause(engine.replaced_by(HEIR), &attempts);
}

#[test]
fn the_next_round_of_a_loop_does_not_wait_for_the_wrong_time() {
    let gate = Gate::default();
    let held = gate.clone();
    let function = Function::new("f", move |ctx, input| {
        ctx.write("t", "k", input)?;
        held.pass();
        if input == b"1" { Err(Error::next_round("2")) } else { Ok(Vec::new()) }
    });
    let mut engine = TestEngine::with_wrong_time(function.waits().timeout(600 * SECOND));
    let id = engine.accept("a");
    engine.until_at_gate(&gate, 1);

    engine.set_time_back();
    engine.go_on_for(6 * SECOND);
    gate.open();
    assert!(engine.has_within(12, |_| gate.arrived() == 2));
    assert_eq!(engine.end_of(id), Ended::Returned("".into()));
}

#[test]
fn a_sleep_keeps_its_deadline() {
    let function = Function::new("f", |ctx, _| ctx.sleep(3600 * SECOND).map(|()| Vec::new()));
    let mut engine = TestEngine::with_wrong_time(function.waits());
    engine.accept("a");
    engine.until("a sleep", |engine| engine.inner.unfinished() == 0);
    engine.set_time_back();
    assert!(!engine.has_within(8, |engine| engine.counted(|m| &m.wakes_total) > 0));
}

#[test]
fn a_schedule_goes_on() {
    let function = Function::new("f", |_, _| Ok(Vec::new())).schedule("*/5 * * * * *", "UTC");
    let runs = |engine: &TestEngine| {
        engine.entries().iter().filter(|entry| entry.body.detached().is_some()).count()
    };
    let mut engine = TestEngine::with_wrong_time(function);
    assert!(engine.has_within(20, |engine| runs(engine) > 0));

    engine.set_time_back();
    let before = runs(&engine);
    assert!(engine.has_within(20, |engine| runs(engine) > before + 1));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("CorrectionIgnored", a_queue_with_a_rate_goes_on),
        ("ListedTimeTrusted", an_engine_that_starts_after_the_correction_finds_the_wrong_time),
        ("PlanOfWrongTimeKept", a_schedule_goes_on),
        ("RoundWaitsForWrongTime", the_next_round_of_a_loop_does_not_wait_for_the_wrong_time),
    ]);
}
