//! Objects that many invocations change or read at once.

use std::assert_matches;
use std::time::Duration;

use halfmoon::{App, Ctx, Function, Table};
use halfmoon_client::AppendRequest;
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_roots::command::{Invoke, Invoked};
use halfmoon_roots::describe;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Body, Entry, Object, Stored};
use halfmoon_wire::{InstanceId, RunId, SeqNum, tag};
use tokio::sync::oneshot;

use super::{Gate, TestEngine, keyed, returned, unkeyed};

fn counters() -> App {
    App::new().table(Table::new("counters").transactional()).function("count", count)
}

fn count(ctx: &mut Ctx, _: &[u8]) -> halfmoon::Result<Vec<u8>> {
    ctx.update("counters", "k", add_one)
}

fn add_one(old: Option<&[u8]>) -> Vec<u8> {
    vec![old.map_or(0, |old| old[0]) + 1]
}

#[test]
fn concurrent_calls_on_one_counter_all_count() {
    let mut engine = TestEngine::new(counters());
    let mut answers = Vec::new();
    for call in 0..40 {
        answers.push(engine.invoke(keyed("count", &format!("call {call}"), b"")));
    }

    let mut counts = Vec::new();
    for answer in answers {
        counts.push(returned(&engine.answer(answer)).unwrap()[0]);
    }
    counts.sort_unstable();
    assert_eq!(counts, (1..=40).collect::<Vec<u8>>());
}

#[test]
fn an_update_whose_begin_or_write_is_refused_fails_and_changes_nothing() {
    let around = |ctx: &mut Ctx, _: &[u8]| {
        let mut has_failed = false;
        let ended = ctx.transaction(|txn| {
            txn.write("counters", "k", [10])?;
            has_failed = txn.call("count", []).is_err();
            Ok(())
        });
        Ok(vec![has_failed.into(), ended.is_err().into()])
    };
    let only_reading = |ctx: &mut Ctx, _: &[u8]| Ok(vec![u8::from(count(ctx, &[]).is_err())]);
    let only_reading = Function::new("only_reading", only_reading).read_only();
    let mut engine =
        TestEngine::new(counters().function("around", around).function_with(only_reading));

    // The update of the callee must not commit the transaction of its caller. Nor does the caller commit
    // without that update.
    assert_eq!(engine.result("around", "1", b""), [1, 1]);
    assert_eq!(engine.result("only_reading", "2", b""), [1]);
    assert_eq!(engine.result("count", "3", b""), [1]);
}

/// A call with a slow transaction, whose body runs twice. The first run ends in a conflict. So the second one
/// has a reservation: other calls that change the counter wait in the queue until it ends.
struct SlowCall {
    /// The gate at which the second run waits.
    second_run: Gate,
    id: InstanceId,
    answer: oneshot::Receiver<Invoked>,
}

impl SlowCall {
    /// Makes an engine that also has the function `other`, and starts the slow call. Its second run has come
    /// to the gate.
    fn start(other: Function) -> (TestEngine, Self) {
        let (first_run, second_run) = (Gate::default(), Gate::default());
        let gates = [first_run.clone(), second_run.clone()];
        let slow = Function::new("slow", move |ctx, _| {
            let mut runs = 0;
            ctx.update("counters", "k", |old| {
                assert!(runs < gates.len(), "another call has changed the reserved counter");
                gates[runs].pass();
                runs += 1;
                add_one(old)
            })
        });
        let slow = slow.timeout(Duration::from_mins(10)).max_attempts(1);
        let mut engine = TestEngine::new(counters().function_with(slow).function_with(other));
        let request = unkeyed("slow", b"");
        let (id, answer) = (request.id, engine.invoke(request));
        engine.until_at_gate(&first_run, 1);

        // Another call changes the counter, which is the conflict.
        assert_eq!(returned(&engine.call(keyed("count", "other", b""))), Some(&[1][..]));

        // The longer a body takes, the longer its reservation lasts.
        pass_time(&mut engine, Duration::from_secs(3));
        first_run.open();
        engine.until_at_gate(&second_run, 1);
        (engine, Self { second_run, id, answer })
    }

    /// Lets another call wait in the queue for two seconds. Then both calls end. Returns the answer to the
    /// other one.
    fn end_after(self, engine: &mut TestEngine, other: Invoke) -> Invoked {
        let id = other.id;
        let waits_before = engine.counted(|m| &m.turns_total);
        let other = engine.invoke(other);
        engine.until("the wait", |engine| engine.counted(|m| &m.turns_total) > waits_before);
        pass_time(engine, Duration::from_secs(2));
        let trouble = engine.trouble(id).unwrap();
        assert!(
            trouble.contains("for its turn") && trouble.contains(r#""k" in the table"#),
            "{trouble}"
        );

        self.second_run.open();
        assert_eq!(returned(&engine.answer(self.answer)), Some(&[2][..]));
        engine.answer(other)
    }
}

#[test]
fn the_wait_for_a_reserved_object_does_not_count_towards_the_time_limit() {
    let quick = Function::new("quick", count).timeout(Duration::from_secs(1)).max_attempts(1);
    let (mut engine, slow) = SlowCall::start(quick);
    let outcome = slow.end_after(&mut engine, keyed("quick", "quick", b""));
    assert_eq!(returned(&outcome), Some(&[3][..]));
}

#[test]
fn a_plain_write_waits_until_the_transaction_with_the_reservation_has_committed() {
    let set = Function::new("set", |ctx, _| ctx.write("counters", "k", [9]).map(|()| vec![]));
    let (mut engine, slow) = SlowCall::start(set);
    let outcome = slow.end_after(&mut engine, keyed("set", "set", b""));
    assert_eq!(returned(&outcome), Some(&[][..]));
    assert_eq!(returned(&engine.call(keyed("count", "after", b""))), Some(&[10][..]));
}

/// Starts calls of a function, and waits until all of them wait for the counter.
fn queue_up(
    engine: &mut TestEngine,
    function: &str,
    calls: u64,
) -> Vec<oneshot::Receiver<Invoked>> {
    let waits = engine.counted(|m| &m.turns_total) + calls;
    let answers =
        (0..calls).map(|call| engine.invoke(keyed(function, &call.to_string(), b""))).collect();
    engine.until("the waits", |engine| engine.counted(|m| &m.turns_total) == waits);
    answers
}

#[test]
fn commits_follow_each_other_without_a_flush_and_none_is_answered_before_it() {
    let (mut engine, slow) = SlowCall::start(Function::new("next", count));
    let mut answers = queue_up(&mut engine, "next", 10);
    let end = engine.end_of_log();
    engine.commit_up_to(end);
    slow.second_run.open();
    engine.until("all commits", |engine| engine.end_of_log() == end + 11);
    assert!(answers.iter_mut().all(|answer| answer.try_recv().is_err()));

    engine.commit_all();
    let mut counts =
        Vec::from_iter(answers.into_iter().map(|it| returned(&engine.answer(it)).unwrap()[0]));
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(3..13));
    assert_eq!(engine.counted(|m| &m.transaction_runs_lost_total), 11);
    assert_eq!(engine.counted(|m| &m.commits_grouped_total), 11);
}

#[test]
fn a_failure_for_what_a_refused_commit_has_written_does_not_count() {
    let failed = Gate::new_open();
    let fails = failed.clone();
    let picky = Function::new("picky", move |ctx, _| {
        ctx.transaction(|txn| {
            let old = txn.read("counters", "k")?.unwrap()[0];
            if old == 2 {
                fails.pass();
                panic!("the counter must not be 2");
            }
            txn.write("counters", "k", [old + 10]).map(|()| vec![old + 10])
        })
    });
    let (mut engine, slow) = SlowCall::start(picky.max_attempts(1));
    let answer = queue_up(&mut engine, "picky", 1).remove(0);

    // The refusal of the slow call's commit is known only once its cause is committed.
    let end = engine.end_of_log();
    engine.commit_up_to(end);
    let cancel = Entry {
        instance: slow.id,
        run: RunId(0),
        init: None,
        argument_hash: None,
        body: Body::Cancel,
    };
    let (horizon, tags, payload) = (SeqNum::MAX, &[tag::cancel(slow.id)], &cancel.encode());
    engine.inner.log().post(&AppendRequest { horizon, conditions: &[], tags, payload }).unwrap();
    slow.second_run.open();
    engine.until_at_gate(&failed, 1);

    engine.commit_all();
    assert_eq!(returned(&engine.answer(answer)), Some(&[11][..]));
}

#[test]
fn a_lost_run_does_not_use_up_the_time_limit() {
    let gates = [Gate::default(), Gate::default()];
    let at_gates = gates.clone();
    let slow = Function::new("slow", move |ctx, _| {
        let mut runs = at_gates.iter();
        ctx.update("counters", "k", |old| {
            runs.next().unwrap().pass();
            add_one(old)
        })
    });
    let mut engine = TestEngine::new(
        counters().function_with(slow.timeout(Duration::from_secs(3)).max_attempts(1)),
    );
    let answer = engine.invoke(unkeyed("slow", b""));
    engine.until_at_gate(&gates[0], 1);
    engine.result("count", "other", b"");
    for gate in gates {
        engine.until_at_gate(&gate, 1);
        pass_time(&mut engine, Duration::from_secs(2));
        gate.open();
    }
    assert_eq!(returned(&engine.answer(answer)), Some(&[2][..]));
}

#[test]
fn the_status_names_a_function_while_one_of_its_calls_keeps_losing() {
    const LOSSES: u8 = 10;
    let gates = Vec::from_iter((0..=LOSSES).map(|_| Gate::default()));
    let at_gates = gates.clone();
    let loser = Function::new("loser", move |ctx, _| {
        ctx.update("counters", "k", |old| {
            at_gates[old.map_or(0, |old| old[0].into())].pass();
            add_one(old)
        })
    });
    let mut engine = TestEngine::new(counters().function_with(loser));
    let is_named = |engine: &TestEngine| {
        let problems = describe(&engine.inner).problems;
        problems.iter().any(|it| it.contains("loser whose transactions keep losing"))
    };
    let answer = engine.invoke(unkeyed("loser", b""));

    // These writes heed no grant.
    let object =
        Object { table: names::table(DEFAULT_NAMESPACE, "counters").into(), key: (*b"k").into() };
    for (lost, gate) in (0..LOSSES).zip(&gates) {
        engine.until_at_gate(gate, 1);
        assert!(!is_named(&engine));
        let writes = vec![(object.clone(), Some(Stored::Inline(vec![lost + 1])))];
        let (instance, body) = (InstanceId(0), Body::Change { writes });
        let write = Entry { instance, run: RunId(0), init: None, argument_hash: None, body };
        engine.append_at(object.tag(), lost.into(), &write);
        gate.open();
    }
    let last = &gates[usize::from(LOSSES)];
    engine.until_at_gate(last, 1);
    assert!(is_named(&engine));

    last.open();
    assert_eq!(returned(&engine.answer(answer)), Some(&[LOSSES + 1][..]));
    assert!(!is_named(&engine));
}

#[test]
fn calls_that_wait_for_one_object_leave_their_workers_to_other_keys() {
    let add = |ctx: &mut Ctx, key: &[u8]| ctx.update("counters", [b"k", key].concat(), add_one);
    let (mut engine, slow) =
        SlowCall::start(Function::new("add", add).concurrency(40).max_attempts(1));
    let crowd =
        Vec::from_iter((0..60).map(|call| engine.invoke(keyed("add", &call.to_string(), b""))));
    let mut quiet = engine.invoke(keyed("add", "quiet", b"other"));
    let until_ns = engine.world.now_ns + 5_000_000_000;
    engine.until("the quiet call", |engine| {
        quiet.try_recv().is_ok() || engine.world.now_ns > until_ns
    });
    assert!(engine.world.now_ns <= until_ns, "it has waited for the end of the reservation");

    slow.second_run.open();
    let mut counts =
        Vec::from_iter(crowd.into_iter().map(|it| returned(&engine.answer(it)).unwrap()[0]));
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(3..63));
}

#[test]
fn a_call_that_cannot_pass_the_line_before_its_deadline_is_refused_at_once() {
    let gates = Vec::from_iter((0..20).map(|_| Gate::default()));
    let at_gates = gates.clone();
    let next = Function::new("next", move |ctx, _| {
        ctx.update("counters", "k", |old| {
            // The first runs read 1.
            old.filter(|old| old[0] > 1).inspect(|old| at_gates[usize::from(old[0])].pass());
            add_one(old)
        })
    });
    let (mut engine, slow) = SlowCall::start(next.timeout(Duration::from_mins(10)));
    let _line = queue_up(&mut engine, "next", 15);
    slow.second_run.open();
    for gate in &gates[2..8] {
        engine.until("the next body", |_| gate.arrived() > 0);
        pass_time(&mut engine, Duration::from_millis(50));
        gate.open();
    }

    let within = |ms: u64| Invoke {
        within_ns: Some(ms * 1_000_000),
        ..keyed("count", &ms.to_string(), b"")
    };
    let waits = engine.counted(|m| &m.turns_total);
    let (hasty, patient) = (engine.invoke(within(200)), engine.invoke(within(30_000)));
    engine.until("their waits", |engine| engine.counted(|m| &m.turns_total) >= waits + 2);
    gates.iter().for_each(Gate::open);
    assert_matches!(engine.answer(hasty), Invoked::Overloaded(why) if why.contains("one object"));
    assert_eq!(returned(&engine.answer(patient)), Some(&[18][..]));
}

#[test]
fn each_planted_bug_is_found() {
    let follower: fn() = a_failure_for_what_a_refused_commit_has_written_does_not_count;
    assert_found(&[
        ("FailureOfFollowerCounts", follower),
        ("LateCallWaits", a_call_that_cannot_pass_the_line_before_its_deadline_is_refused_at_once),
        ("LostRunCounts", a_lost_run_does_not_use_up_the_time_limit),
        (
            "BusyObjectTakesWorkers",
            calls_that_wait_for_one_object_leave_their_workers_to_other_keys,
        ),
    ]);
}

fn pass_time(engine: &mut TestEngine, duration: Duration) {
    let end_ns = engine.world.now_ns + u64::try_from(duration.as_nanos()).unwrap();
    engine.until("the time", |engine| engine.world.now_ns >= end_ns);
}

#[test]
fn a_loop_that_reads_the_latest_sees_what_another_call_writes() {
    let fruitless_reads = Gate::new_open();
    let counter = fruitless_reads.clone();
    let app = App::new()
        .table("payments")
        .function("wait", move |ctx, _| {
            assert_eq!(ctx.read("payments", "k")?.as_deref(), None);
            loop {
                if let Some(paid) = ctx.read_latest("payments", "k")? {
                    assert_eq!(ctx.read("payments", "k")?.as_deref(), Some(&*paid));
                    return Ok(paid.to_vec());
                }
                counter.pass();
            }
        })
        .function("pay", |ctx, _| ctx.write("payments", "k", b"paid").map(|()| vec![]));

    let mut engine = TestEngine::new(app);
    let wait = engine.invoke(unkeyed("wait", b""));
    engine.until("a read that finds nothing", |_| fruitless_reads.arrived() > 0);
    assert_eq!(returned(&engine.call(keyed("pay", "pay", b""))), Some(&b""[..]));
    assert_eq!(returned(&engine.answer(wait)), Some(&b"paid"[..]));
}
