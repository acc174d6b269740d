//! Side effects that run while the log fills up. They are sent once, and do not hold the log.

use std::time::Duration;

use halfmoon::{App, Function, Limits, Protocol, Table};
use halfmoon_roots::command::{Ended, RootStatus};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Body, Entry};
use halfmoon_wire::wait::Due;
use halfmoon_wire::{InstanceId, SeqNum, tag};

use super::providers::{Provider, calling_pay, tries};
use super::suspended::app_with;
use super::{Gate, TestEngine};

impl TestEngine {
    /// Fills the log until the root `id` has come to its end. Then trims it, and lifts its limit.
    fn press(&mut self, id: InstanceId) {
        let before = SeqNum(self.end_of_log());
        self.fill_log();
        self.until("a new horizon", |engine| engine.inner.own_horizon(id) > Some(before));
        self.until("the replay", |engine| engine.inner.least_horizon() > Some(before));
        self.world.log.borrow_mut().trim(before.0);
        self.world.kill_sequencer();
        self.world.log.borrow_mut().places_max = None;
        self.world.start_sequencer();
    }

    fn count_wakes(&self) -> usize {
        self.entries().iter().filter(|entry| entry.body.is_wake()).count()
    }
}

/// Adds a `+` to an object of a table with log-free writes, before and after `act`. Returns that object.
fn counting(
    name: &str,
    act: impl Fn(&mut halfmoon::Ctx) -> halfmoon::Result<()> + Send + Sync + 'static,
) -> Function {
    let key = name.to_owned();
    let add = move |ctx: &mut halfmoon::Ctx| {
        let value = [ctx.read("cells", &key)?.as_deref().unwrap_or_default(), b"+"].concat();
        ctx.write("cells", &key, &value).map(|()| value)
    };
    Function::new(name, move |ctx, _| add(ctx).and_then(|_| act(ctx)).and_then(|()| add(ctx)))
}

fn with_cells(app: App) -> App {
    app.table(Table::new("cells").protocol(Protocol::HalfmoonWrite))
}

#[test]
fn a_root_makes_checkpoints_while_its_side_effect_runs_and_an_heir_replays_them() {
    let provider = Provider::slow();
    let sending = provider.clone();
    let function = counting("f", move |ctx| sending.charge(ctx.limit_next(tries(2))).map(drop));
    let mut engine = TestEngine::new(with_cells(app_with(function)));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);

    engine.press(id);
    engine.press(id);
    assert!(engine.entries().iter().any(|entry| matches!(entry.body, Body::Checkpoint { .. })));
    assert_eq!((engine.count_wakes(), provider.requests()), (0, 1));

    let mut engine = engine.killed();
    provider.gate.open();
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("++".into()), 2));
}

#[test]
fn a_root_moves_while_the_side_effect_of_its_callee_runs() {
    let provider = Provider::slow();
    let sending = provider.clone();
    let pay = counting("pay", move |ctx| sending.charge(ctx).map(drop)).concurrency(1);
    let app = app_with(calling_pay(tries(1))).function_with(pay);
    let mut engine = TestEngine::new(with_cells(app));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);

    engine.press(id);
    provider.gate.open();
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("++".into()), 1));

    // No other engine may wake the root while its side effect runs here.
    let entries = engine.entries();
    let due = entries.iter().flat_map(Entry::writes).find_map(|(it, _)| Due::parse(&it.key));
    let now_ns = engine.world.log.borrow().clock_ns;
    assert!(due.unwrap().at_ns > now_ns, "{due:?} at {now_ns}");
}

#[test]
fn a_root_does_not_move_past_a_result_that_another_attempt_has_recorded() {
    let provider = Provider::slow();
    let sending = provider.clone();
    let function = Function::new("f", move |ctx, _| {
        ctx.side_effect(|| b"the first".to_vec())?;
        let open = ctx.begin_call("mark", "open")?;
        let receipt = ctx.try_side_effect(|| sending.send())?.to_vec();
        ctx.join(open).map(|_| receipt)
    });
    let mut engine = TestEngine::new(app_with(function));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);
    engine.rounds(100);

    let is_result = |entry: &Entry| matches!(entry.body, Body::SideEffect { .. });
    let first = engine.entries().into_iter().find(is_result).unwrap();
    let steps = engine.inner.log().tag_len(tag::step(id));
    engine.append_at(tag::step(id), steps, &Entry { init: None, ..first });
    engine.fill_log_to(60);
    engine.go_on_for(Duration::from_secs(5));
    provider.gate.open();
    assert_eq!(engine.end_of(id), Ended::Returned("the first".into()));
}

#[test]
fn a_root_with_a_long_journal_and_an_open_call_replays_before_it_moves() {
    let provider = Provider::slow();
    let sending = provider.clone();
    let function = Function::new("f", move |ctx, _| {
        ctx.side_effect(|| vec![7; 100_000])?;
        let open = ctx.begin_call("mark", "open")?;
        let receipt = sending.charge(ctx)?;
        ctx.join(open).map(|_| receipt)
    });
    let mut engine = TestEngine::new(app_with(function));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);

    engine.press(id);
    provider.gate.open();
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("receipt".into()), 1));
}

#[test]
fn a_side_effect_that_directly_follows_another_is_kept_by_a_move() {
    let provider = Provider::slow();
    let sending = provider.clone();
    let function = Function::new("f", move |ctx, _| {
        ctx.side_effect(Vec::new)?;
        Ok(ctx.try_side_effect(|| sending.send())?.to_vec())
    });
    let mut engine = TestEngine::new(app_with(function));
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);

    engine.press(id);
    provider.gate.open();
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("receipt".into()), 1));
}

#[test]
fn an_heir_moves_a_root_that_only_waits_for_a_side_effect() {
    let provider = Provider::slow();
    let app = app_with(calling_pay(Limits::new())).function_with(provider.function("pay"));
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    engine.until_at_gate(&provider.gate, 1);

    let mut engine = engine.killed();
    engine.until_at_gate(&provider.gate, 2);
    engine.press(id);
    provider.gate.open();
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("receipt".into()), 2));
}

#[test]
fn an_heir_does_not_move_a_root_with_a_callee_that_may_have_come_further() {
    let (provider, gate) = (Provider::slow(), Gate::default());
    let at_gate = gate.clone();
    let both = Function::new("f", |ctx, _| {
        let calls = [ctx.begin_call("pay", "")?, ctx.begin_call("compute", "")?];
        ctx.join_all(calls).map(|_| Vec::new())
    });
    let app =
        app_with(both).function_with(provider.function("pay")).function("compute", move |_, _| {
            at_gate.pass();
            Ok(Vec::new())
        });
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    engine.until("both callees", |_| provider.gate.arrived() == 1 && gate.arrived() == 1);

    let mut engine = engine.killed();
    engine.until("both callees again", |_| provider.gate.arrived() == 2 && gate.arrived() == 2);
    engine.fill_log();
    engine.until("a decision", |engine| {
        engine.count_wakes() > 0 || matches!(engine.status(id), RootStatus::Parked { .. })
    });
    provider.gate.open();
    gate.open();
    assert_eq!(engine.count_wakes(), 0);
}

#[test]
fn a_callee_that_computes_is_not_ended_while_the_log_has_room() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let computing = Function::new("pay", move |_, _| {
        at_gate.pass();
        Ok(Vec::new())
    });
    let app = app_with(calling_pay(Limits::new()));
    let mut engine = TestEngine::new(app.function_with(computing.timeout(Duration::from_mins(10))));
    let id = engine.start();
    engine.until_at_gate(&gate, 1);

    engine.fill_log_to(60);
    engine.go_on_for(Duration::from_secs(5));
    gate.open();
    assert_eq!((engine.end_of(id), gate.arrived()), (Ended::Returned("".into()), 1));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("FlightDropped", a_root_moves_while_the_side_effect_of_its_callee_runs),
        ("OnePinIsEnough", an_heir_does_not_move_a_root_with_a_callee_that_may_have_come_further),
        ("AnyStepPins", an_heir_does_not_move_a_root_with_a_callee_that_may_have_come_further),
        ("MovedRootIsDue", a_root_moves_while_the_side_effect_of_its_callee_runs),
        ("MovesBehindLog", a_root_does_not_move_past_a_result_that_another_attempt_has_recorded),
        ("FlightTakesPlace", a_root_moves_while_the_side_effect_of_its_callee_runs),
        ("MovedWithoutFlight", a_callee_that_computes_is_not_ended_while_the_log_has_room),
    ]);
}
