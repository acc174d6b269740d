//! More calls than an engine has memory, workers or time for.

use std::assert_matches;
use std::time::Duration;

use halfmoon::{Function, Queue};
use halfmoon_api::queues::QueuesQuery;
use halfmoon_host::budget::{Account, Charge};
use halfmoon_roots::command::{Command, Ended, Invoke, Invoked, Wait};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::{FunctionName, InstanceId};
use tokio::sync::oneshot;

use super::launches::{HOUR_NS, returns};
use super::providers::{Provider, tries};
use super::suspended::app_with;
use super::{BINARY, Gate, TestEngine, keyed, returned};

/// A time limit that no test reaches.
const LONG: Duration = Duration::from_mins(10);
const HOUR: Duration = Duration::from_hours(1);
const SECOND: Duration = Duration::from_secs(1);
/// The length of a long input or result.
const BYTES: usize = 100_000;

/// A function `f` that waits at the gate if it has an input.
fn gated(gate: &Gate) -> Function {
    let gate = gate.clone();
    let function = Function::new("f", move |_, input| {
        if !input.is_empty() {
            gate.pass();
        }
        Ok(Vec::new())
    });
    function.timeout(LONG)
}

fn numbered(function: &str, number: usize, input: &[u8]) -> Invoke {
    keyed(function, &number.to_string(), input)
}

impl TestEngine {
    fn begin(&mut self, request: Invoke) -> InstanceId {
        let id = request.id;
        assert_eq!(self.call(Invoke { wait: Wait::Accepted, ..request }), Invoked::Accepted);
        id
    }

    /// Takes the share of `f`, but for this many long values.
    fn leave_room_for(&self, values: usize) -> Charge {
        let bytes = self.budget.max() / 3 * 2 - values * BYTES + BYTES / 2;
        self.budget.charge(Account::of(&FunctionName::recorded("f")), bytes)
    }

    fn has_problem(&self, part: &str) -> bool {
        halfmoon_roots::describe(&self.inner).problems.iter().any(|it| it.contains(part))
    }
}

#[test]
fn inputs_beyond_a_share_are_refused_and_an_heir_leaves_them_on_disk() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app_with(gated(&gate)));
    let (_taken, input) = (engine.leave_room_for(3), vec![7; BYTES]);
    let accepted = [0, 1, 2].map(|number| engine.begin(numbered("f", number, &input)));
    let refused = engine.call(Invoke { wait: Wait::Accepted, ..numbered("f", 3, &input) });
    assert_matches!(refused, Invoked::Overloaded(_));
    assert!(engine.has_problem("refuses calls: the memory"));
    assert!(returned(&engine.call(numbered("mark", 0, &input))).is_some());
    engine.until("the Finish", |engine| engine.inner.unfinished_of_cluster() == 3);
    engine.until_at_gate(&gate, 3);

    let mut engine = engine.killed();
    let taken = engine.leave_room_for(0);
    engine.go_on_for(SECOND / 4);
    assert_eq!((engine.counted(|m| &m.roots_taken_over_total), engine.inner.unfinished()), (3, 0));
    drop(taken);
    gate.open();
    accepted.into_iter().for_each(|id| assert_eq!(engine.end_of(id), returns("")));
    engine.until("free memory", |engine| engine.budget.taken() == 0);
}

#[test]
fn a_refusal_does_not_hide_an_earlier_request_with_its_key() {
    let mut engine = TestEngine::new(app_with(gated(&Gate::new_open())));
    let input = vec![7; BYTES];
    let id = engine.begin(numbered("f", 0, &input));
    assert_eq!(engine.end_of(id), returns(""));
    engine.until("no root", |engine| engine.inner.unfinished() == 0);

    let _taken = engine.leave_room_for(0);
    let answers = [0, 1].map(|number| engine.call(numbered("f", number, &input)));
    assert_matches!(answers, [Invoked::Unsure(_), Invoked::Overloaded(_)]);
}

#[test]
fn results_count_until_they_are_read_and_those_without_room_are_kept_or_refused() {
    for has_key in [false, true] {
        let mut engine = TestEngine::new(app_with(Function::new("f", |_, _| Ok(vec![7; BYTES]))));
        let request = |number| Invoke { keyed: has_key, ..numbered("f", number, b"") };
        let _taken = engine.leave_room_for(2);
        let answers =
            [0, 1, 2].map(|number| engine.invoke(request(number))).map(|it| engine.answer(it));
        assert_eq!(answers.iter().filter_map(returned).count(), 2);
        assert_matches!(engine.call(request(3)), Invoked::Overloaded(_));

        let withheld = answers.iter().position(|answer| returned(answer).is_none()).unwrap();
        assert_eq!(answers[withheld] == Invoked::Running, has_key, "{:?}", answers[withheld]);
        drop(answers);
        engine.until("the ends", |engine| engine.inner.unfinished() == 0);
        assert_eq!(returned(&engine.call(request(withheld))).map(<[u8]>::len), Some(BYTES));
    }
}

#[test]
fn a_call_without_key_effect_or_client_does_not_begin() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app_with(gated(&gate).concurrency(1)));
    engine.begin(numbered("f", 0, b"in"));
    for (number, keyed) in [(1, false), (2, true)] {
        let _answer = engine.invoke(Invoke { keyed, ..numbered("f", number, b"in") });
        engine.rounds(20);
    }
    gate.open();
    engine.until("the ends", |engine| engine.inner.unfinished() == 0);
    assert_eq!(gate.arrived(), 2);
}

#[test]
fn once_clients_give_up_late_ones_are_refused_and_new_ones_go_first() {
    let (first, others) = (Gate::default(), Gate::new_open());
    let gates = [first.clone(), others.clone()];
    let function = Function::new("f", move |_, input| {
        gates[input.len()].pass();
        Ok(gates[1].arrived().to_string().into())
    });
    let mut engine = TestEngine::new(app_with(function.timeout(LONG).concurrency(1)));
    engine.begin(numbered("f", 0, b""));
    engine.until_at_gate(&first, 1);
    let mut clients: Vec<_> =
        (1..=9).map(|number| engine.invoke(numbered("f", number, b"x"))).collect();
    engine.go_on_for(4 * SECOND);
    clients.truncate(1);
    engine.go_on_for(SECOND / 3);
    assert_matches!(clients[0].try_recv(), Ok(Invoked::Overloaded(_)));

    let mut clients: Vec<_> =
        (10..30).map(|number| engine.invoke(numbered("f", number, b"x"))).collect();
    assert_matches!(clients[19].try_recv(), Ok(Invoked::Overloaded(_)));
    assert!(engine.has_problem("f gets more calls than it can answer"));
    engine.rounds(10);
    first.open();
    assert_eq!(returned(&engine.answer(clients.remove(0))), Some(&b"1"[..]));
    assert_matches!(engine.end_of(numbered("f", 9, b"x").id), Ended::Returned(_));
}

#[test]
fn clients_that_leave_just_before_their_turn_show_an_overload_too() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app_with(gated(&gate).concurrency(1)));
    let unkeyed = |number| Invoke { keyed: false, ..numbered("f", number, b"") };
    engine.begin(numbered("f", 0, b"in"));
    engine.until_at_gate(&gate, 1);
    let clients: Vec<_> = (1..=8).map(|number| engine.invoke(unkeyed(number))).collect();
    engine.go_on_for(SECOND);

    // Each round has the time of this one, so no survey finds these calls without their clients.
    let now_ns = engine.world.now_ns;
    engine.round();
    drop(clients);
    gate.open();
    engine.until("their ends", |engine| {
        engine.world.now_ns = now_ns;
        engine.inner.unfinished() <= 1
    });
    engine.go_on_for(SECOND / 3);
    let mut clients: Vec<_> = (10..30).map(|number| engine.invoke(unkeyed(number))).collect();
    assert_matches!(clients[19].try_recv(), Ok(Invoked::Overloaded(_)));
}

#[test]
fn calls_that_have_waited_for_a_worker_since_their_turns_still_keep_to_the_rate() {
    let gate = Gate::default();
    let function = gated(&gate).concurrency(1).queue(Queue::new("q").at_once(9).rate(1, HOUR));
    let mut engine = TestEngine::new(app_with(function));
    let calls = [0, 1, 2].map(|number| engine.begin(numbered("f", number, b"in")));
    engine.until_at_gate(&gate, 1);
    for waiting in [1, 2] {
        engine.pass(HOUR_NS + HOUR_NS / 60);
        engine.until("a turn", |engine| engine.counted(|m| &m.queue_waiting) == waiting);
    }
    engine.go_on_for(SECOND / 4);

    gate.open();
    engine.until("a rest", |engine| engine.inner.unfinished() == 0);
    assert_eq!(gate.arrived(), 2, "only the last turn is still good");

    let faster = gated(&gate).queue(Queue::new("q").at_once(9).rate(100, SECOND));
    engine.deploy(&app_with(faster).manifest(), None, BINARY);
    calls.into_iter().for_each(|id| assert_eq!(engine.end_of(id), returns("")));
}

#[test]
fn wider_limits_reach_the_backlog_even_if_their_engine_is_killed() {
    for is_killed in [false, true] {
        let app =
            |period| app_with(gated(&Gate::new_open()).queue(Queue::new("q").rate(1, period)));
        let mut engine = TestEngine::new(app(HOUR));
        let calls = [0, 1].map(|number| engine.begin(numbered("f", number, b"")));
        engine.end_of(calls[0]);
        engine.go_on_for(SECOND / 2);

        let wakes = if is_killed { 0 } else { engine.counted(|m| &m.wakes_total) };
        if is_killed {
            engine.inner.pause();
        }
        engine.deploy(&app(SECOND / 10).manifest(), None, BINARY);
        let mut engine = if is_killed { engine.killed() } else { engine };
        engine.go_on_for(SECOND);
        assert!(engine.counted(|m| &m.wakes_total) > wakes);
        assert_eq!(engine.end_of(calls[1]), returns(""));
    }
}

#[test]
fn the_worker_of_a_cancelled_call_is_killed_only_after_the_side_effects_of_others() {
    let (stuck, provider) = (Gate::default(), Provider::slow());
    let pay = provider.function_with("pay", tries(1)).timeout(LONG);
    let mut engine = TestEngine::new(app_with(gated(&stuck)).function_with(pay));
    let [report, payment] = ["f", "pay"].map(|name| engine.begin(numbered(name, 0, b"in")));
    engine.until("both", |_| stuck.arrived() + provider.gate.arrived() == 2);

    engine.cancel(report);
    assert_eq!(engine.end_of(report), Ended::Cancelled);
    engine.go_on_for(SECOND);
    provider.gate.open();
    assert_eq!(engine.end_of(payment), returns("receipt"));
    engine.until("the kill", |engine| engine.counted(|m| &m.workers_killed_total) == 1);
}

#[test]
fn timeouts_of_one_function_do_not_spread_the_calls_of_another_one_over_all_workers() {
    let (stuck, provider) = (Gate::default(), Provider::slow());
    let hangs = gated(&stuck).timeout(SECOND / 5).max_attempts(1);
    let mut engine =
        TestEngine::new(app_with(hangs).function_with(provider.function("render").timeout(LONG)));
    for number in 1..=4 {
        engine.begin(numbered("render", number, b""));
        engine.until_at_gate(&provider.gate, number);
        assert_matches!(
            engine.call(numbered("f", number, b"in")),
            Invoked::GaveUp { .. } | Invoked::Parked { .. }
        );
    }
    engine.rounds(10);
    assert_eq!(engine.counted(|m| &m.workers_busy), 2);
    provider.gate.open();
}

#[test]
fn keys_that_wait_for_each_other_are_named_until_a_call_is_cancelled() {
    let transfer = Function::new("f", |ctx, input| {
        ctx.promise("promises", "p", None)?;
        Ok(ctx.call("credit", input)?.to_vec())
    });
    let credit = Function::new("credit", |_, _| Ok(Vec::new())).queue(Queue::new("q").by("/1"));
    let mut engine = TestEngine::new(
        app_with(transfer.waits().queue(Queue::new("q").by("/0"))).function_with(credit),
    );
    let calls =
        ["[1,2]", "[2,3]", "[3,1]", "[4,1]"].map(|it| engine.begin(keyed("f", it, it.as_bytes())));
    engine.resolve("promises", b"");
    engine.until("the children", |engine| engine.counted(|m| &m.suspended_waiting) == 8);
    engine.pass(HOUR_NS);

    engine.until("the cycle", |engine| engine.counted(|m| &m.keys_deadlocked) == 3);
    assert!(
        engine.has_problem("wait for each other") && engine.has_problem("q with the key \"3\"")
    );
    engine.cancel(calls[0]);
    assert_eq!(engine.end_of(calls[1]), returns(""));
    engine.until("no problem", |engine| !engine.has_problem("wait for each other"));
}

#[test]
fn the_longest_lines_are_listed_among_more_keys_than_a_list_has() {
    let sleeper = Function::new("f", |ctx, _| ctx.sleep(HOUR).map(|()| Vec::new()));
    let mut engine = TestEngine::new(app_with(sleeper.waits().queue(Queue::new("q").by(""))));
    for (number, key) in (0..150).chain(0..20).enumerate() {
        engine.begin(numbered("f", number, key.to_string().as_bytes()));
    }
    engine.until("the sleepers", |engine| engine.counted(|m| &m.suspended_waiting) == 170);

    let (reply, answer) = oneshot::channel();
    engine.carry_out(Command::ListQueues(
        QueuesQuery { name: Some("q".to_owned()), key: None },
        reply,
    ));
    let queue = engine.answer(answer).unwrap().queues.remove(0);
    assert!(queue.more_keys && queue.keys[..20].iter().all(|key| key.waiting == 1));
}

#[test]
fn each_planted_bug_is_found() {
    let inputs = inputs_beyond_a_share_are_refused_and_an_heir_leaves_them_on_disk;
    let crowd = once_clients_give_up_late_ones_are_refused_and_new_ones_go_first;
    assert_found(&[
        ("AdmittedWithoutMemory", inputs),
        ("QueuedWithoutMemory", inputs),
        ("OverloadIgnoresKey", a_refusal_does_not_hide_an_earlier_request_with_its_key),
        (
            "AnswerUncounted",
            results_count_until_they_are_read_and_those_without_room_are_kept_or_refused,
        ),
        ("AbandonedCallBegins", a_call_without_key_effect_or_client_does_not_begin),
        ("CrowdAdmitted", crowd),
        ("DroppedClientUncounted", clients_that_leave_just_before_their_turn_show_an_overload_too),
        ("DesertedCallGoesFirst", crowd),
        (
            "LateStartUnpaid",
            calls_that_have_waited_for_a_worker_since_their_turns_still_keep_to_the_rate,
        ),
        ("NewLimitsUnseen", wider_limits_reach_the_backlog_even_if_their_engine_is_killed),
        (
            "SendingNeighboursKilled",
            the_worker_of_a_cancelled_call_is_killed_only_after_the_side_effects_of_others,
        ),
        (
            "SpoilerSharesWorkers",
            timeouts_of_one_function_do_not_spread_the_calls_of_another_one_over_all_workers,
        ),
    ]);
}
