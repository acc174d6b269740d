//! The time of the log is two hours ahead for a moment, and is then set back. Or it is in doubt, and then
//! put forward.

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
        let mut engine = Self::new(app_with(function));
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

/// How long each sleep of [`Sleeper`] lasts.
const SLEEP: Duration = Duration::from_secs(8);

/// An engine at which a call sleeps three times.
struct Sleeper {
    engine: TestEngine,
    /// Counts the sleeps that are over.
    sleeps: Gate,
    /// The time of the engine's clock before the call.
    began_ns: u64,
}

impl Sleeper {
    /// The first sleep begins while the time is in doubt by this much.
    fn new(doubt_ns: u64) -> Self {
        let sleeps = Gate::new_open();
        let counted = sleeps.clone();
        let function = Function::new("f", move |ctx, _| {
            for number in 0..3 {
                ctx.sleep(SLEEP)?;
                if counted.arrived() == number {
                    counted.pass();
                }
            }
            Ok(Vec::new())
        });
        let mut engine = TestEngine::with_wrong_time(function.waits());
        engine.world.log.borrow_mut().doubt_ns = doubt_ns;
        engine.renew_lease();
        let began_ns = engine.world.now_ns;
        engine.accept("a");
        engine.until("a sleep", |engine| engine.counted(|m| &m.suspensions_total) == 1);
        engine.world.log.borrow_mut().doubt_ns = 0;
        Self { engine, sleeps, began_ns }
    }

    /// Expects that this many sleeps end, and that they have taken their time.
    fn expect_sleeps(mut self, count: u32) {
        for number in 1..=count {
            let is_over = |_: &TestEngine| self.sleeps.arrived() >= number as usize;
            assert!(self.engine.has_within(14, is_over), "a sleep ends late");
        }
        let passed = Duration::from_nanos(self.engine.world.now_ns - self.began_ns);
        assert!(passed >= count * SLEEP, "a sleep ends early");
    }
}

#[test]
fn a_sleep_keeps_its_length_and_so_do_the_next_ones() {
    let mut sleeper = Sleeper::new(0);
    sleeper.engine.set_time_back();
    sleeper.expect_sleeps(3);
}

#[test]
fn a_sleep_does_not_end_early_if_the_step_back_is_taken_back() {
    let mut sleeper = Sleeper::new(0);
    sleeper.engine.set_time_back();
    sleeper.engine.until("the correction", |it| it.counted(|m| &m.suspensions_total) >= 2);
    sleeper.engine.pass(2 * HOUR_NS);
    sleeper.expect_sleeps(1);
}

#[test]
fn an_engine_that_starts_after_the_correction_ends_a_sleep() {
    let sleeper = Sleeper::new(0);
    sleeper.engine.world.log.borrow_mut().clock_ns -= 2 * HOUR_NS;
    Sleeper { engine: sleeper.engine.replaced_by(HEIR), ..sleeper }.expect_sleeps(1);
}

#[test]
fn a_sleep_that_begins_in_doubt_keeps_its_length_whichever_clock_is_right() {
    for step_ns in [HOUR_NS, 0] {
        let mut sleeper = Sleeper::new(HOUR_NS);
        sleeper.engine.pass(step_ns);
        sleeper.expect_sleeps(1);
    }
}

#[test]
fn a_deadline_stays_unless_it_was_made_from_a_length() {
    for is_length in [true, false] {
        let function = Function::new("f", move |ctx, _| {
            let deadline = ctx.after(2 * SECOND)? + if is_length { Duration::ZERO } else { SECOND };
            ctx.wait(&[], deadline).map(|_| Vec::new())
        });
        let mut engine = TestEngine::with_wrong_time(function.waits());
        engine.accept("a");
        engine.until("a wait", |engine| engine.inner.unfinished() == 0);
        engine.set_time_back();
        assert_eq!(engine.has_within(8, |it| it.counted(|m| &m.wakes_total) > 0), is_length);
    }
}

#[test]
fn a_schedule_goes_on() {
    let function = Function::new("f", |_, _| Ok(Vec::new()));
    let runs = |engine: &TestEngine| {
        engine.entries().iter().filter(|entry| entry.body.detached().is_some()).count()
    };
    let mut engine = TestEngine::with_wrong_time(function.clone());
    engine.release(app_with(function.schedule("*/5 * * * * *", "UTC")), b"scheduled");
    assert!(engine.has_within(20, |engine| runs(engine) > 0));

    engine.set_time_back();
    let before = runs(&engine);
    assert!(engine.has_within(20, |engine| runs(engine) > before + 1));
}

#[test]
fn the_times_that_a_step_has_skipped_run_unless_it_is_corrected_soon() {
    for is_corrected in [false, true] {
        let function = Function::new("f", |_, _| Ok(Vec::new())).schedule("*/20 * * * *", "UTC");
        let mut engine = TestEngine::new(app_with(function));
        let runs = |engine: &TestEngine| {
            engine.entries().iter().filter(|entry| entry.body.detached().is_some()).count()
        };
        engine.until("the plan", |engine| !engine.wait_keys().is_empty());
        engine.pass(2 * HOUR_NS);
        engine.world.now_ns += HOUR_NS / 60;
        assert!(!engine.has_within(3, |engine| runs(engine) > 0));
        let problems = halfmoon_roots::describe(&engine.inner).problems;
        assert!(
            problems.iter().any(|it| it.starts_with("the schedule of f is behind")),
            "{problems:?}"
        );

        if is_corrected {
            engine.set_time_back();
            engine.pass(HOUR_NS / 3);
        }
        let expected = if is_corrected { 1 } else { 6 };
        engine.world.now_ns += HOUR_NS / 6;
        assert!(engine.has_within(10, |engine| runs(engine) == expected));
        assert!(!engine.has_within(3, |engine| runs(engine) > expected));
    }
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("CorrectionIgnored", a_queue_with_a_rate_goes_on),
        ("ListedTimeTrusted", an_engine_that_starts_after_the_correction_finds_the_wrong_time),
        ("SleepOutlastsCorrection", a_sleep_keeps_its_length_and_so_do_the_next_ones),
        ("TimerOutlivesWait", a_sleep_keeps_its_length_and_so_do_the_next_ones),
        (
            "SleepIgnoresDoubt",
            a_sleep_that_begins_in_doubt_keeps_its_length_whichever_clock_is_right,
        ),
        ("StepRunsTimesToCome", the_times_that_a_step_has_skipped_run_unless_it_is_corrected_soon),
        ("MissedTimesSkipped", the_times_that_a_step_has_skipped_run_unless_it_is_corrected_soon),
        ("PlanOfWrongTimeKept", a_schedule_goes_on),
        ("RoundWaitsForWrongTime", the_next_round_of_a_loop_does_not_wait_for_the_wrong_time),
    ]);
}
