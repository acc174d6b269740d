//! Roots that rest take no task and no seat, and keep only their own function from getting requests.

use std::assert_matches;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_client::TASKS_MAX;
use halfmoon_client::testing::World;
use halfmoon_host::operation::{Finished, Message};
use halfmoon_host::value::Value;
use tokio::sync::oneshot;

use super::{echo, has_returned};
use crate::calls::admission::OWN_BEDS;
use crate::calls::seats::Seat;
use crate::carry_out;
use crate::command::{Command, Invoked};
use crate::testing::{Scripted, TestEngine, name};

/// The pause that a function asks for if its service is away, in seconds.
const PAUSE_S: u64 = 60;

/// A function that returns its input. With the input `away`, it wants to be tried again later.
fn pay(input: &Value, messages_before: u64) -> Message {
    if input.bytes() != "away" {
        return echo(input, messages_before);
    }
    Message::Finish(Finished::Retry { why: "it is away".to_owned(), after_ms: 1000 * PAUSE_S })
}

/// An engine on which this many roots of the function `f` rest.
fn with_resting(count: usize) -> TestEngine {
    let manifest = br#"{"functions":[{"name":"f","max_attempts":2},{"name":"g"}]}"#;
    let mut engine = TestEngine::new(World::new(), Rc::new(Scripted(pay)), manifest);
    for _ in 0..count {
        let mut invoke = engine.request("f", b"away");
        invoke.keyed = true;
        let answer = engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
        assert_matches!(answer, Invoked::Retrying(_));
    }
    engine
}

#[test]
fn a_resting_root_takes_neither_a_seat_nor_a_task() {
    let room_for_tasks = |engine: TestEngine| {
        let spawn = || engine.inner.base.executor.spawn(async {}).is_ok();
        (0..TASKS_MAX).take_while(|_| spawn()).count()
    };

    let engine = with_resting(100);
    assert_eq!((engine.inner.calls.seats.taken(), engine.inner.resting()), (0, 100));
    assert_eq!(room_for_tasks(engine), room_for_tasks(with_resting(0)));
}

#[test]
fn a_root_whose_rest_is_over_waits_for_a_seat_unless_it_is_resumed() {
    let mut engine = with_resting(3);
    let seats: Vec<Seat> =
        std::iter::from_fn(|| engine.inner.calls.seats.find(&name("f"))).collect();
    engine.pass(2 * PAUSE_S);
    assert_eq!(engine.inner.resting(), 3);

    // The second attempt of a root is its last one.
    let id = *engine.inner.calls.roots.borrow().keys().next().unwrap();
    engine.resume(id);
    let attempts = |engine: &TestEngine| engine.inner.calls.roots.borrow()[&id].attempts();
    engine.until("the attempt of the resumed root", |engine| attempts(engine) == 2);
    assert_eq!(engine.inner.unfinished(), 3);

    drop(seats);
    engine.until("the end of the other two", |engine| engine.inner.unfinished() == 1);
}

#[test]
fn a_function_with_very_many_resting_roots_leaves_room_for_others() {
    let mut engine = TestEngine::with_echo();
    let (f, g) = (name("f"), name("g"));
    let mut beds: Vec<Seat> = std::iter::from_fn(|| engine.inner.calls.beds.find(&f)).collect();
    let Invoked::Overloaded(why) = engine.invoke("f") else { panic!("too many roots rest") };
    assert!(why.contains("262144 invocations of f are parked"), "{why}");

    // The engine inherits as many again.
    beds.extend((0..beds.len()).map(|_| engine.inner.calls.beds.take(&f)));
    beds.extend((1..OWN_BEDS).map(|_| engine.inner.calls.beds.take(&g)));
    assert!(has_returned(&engine.invoke("g")));

    drop(beds);
    assert!(has_returned(&engine.invoke("f")));
}

#[test]
pub(super) fn a_failing_function_makes_no_quick_attempts() {
    fn fail(input: &Value, messages_before: u64) -> Message {
        match &input.bytes()[..] {
            b"away" => Message::Finish(Finished::Retry { why: String::new(), after_ms: 0 }),
            _ => echo(input, messages_before),
        }
    }

    let manifest = br#"{"functions":[{"name":"f"},{"name":"g"}]}"#;
    let mut engine = TestEngine::new(World::new(), Rc::new(Scripted(fail)), manifest);
    // Makes calls at once. Each is attempted until its caller has waited long enough.
    let attempts = |engine: &mut TestEngine, function, calls| {
        let total =
            |engine: &TestEngine| engine.inner.base.metrics.attempts_total.load(Ordering::Relaxed);
        let before = total(engine);
        let call = |_| {
            let (invoke, (reply, answer)) = (engine.request(function, b"away"), oneshot::channel());
            carry_out(&engine.inner, Command::Invoke(Box::new(invoke), reply), &mut |_| {});
            answer
        };
        let answers: Vec<_> = (0..calls).map(call).collect();
        engine.until("the answers", |_| answers.iter().all(|answer| !answer.is_empty()));
        total(engine) - before
    };
    let problems = TestEngine::own_problems;

    assert!(attempts(&mut engine, "f", 200) < 200 * 10);
    assert_eq!(problems(&mut engine), ["attempts of f keep failing"]);
    assert!(attempts(&mut engine, "f", 1) <= 4);
    assert!(attempts(&mut engine, "g", 1) >= 10);

    assert!(has_returned(&engine.invoke("f")));
    let given_up = ["f", "g"].map(|it| format!("calls of {it} fail, and are given up"));
    assert_eq!(problems(&mut engine), given_up);
    assert!(attempts(&mut engine, "f", 1) >= 10);
}
