//! Programs that start only on other engines, and workers that the kernel kills for lack of memory.

use halfmoon::webhook::{Request, Response, Webhook};
use halfmoon::{App, Ctx, Function};
use halfmoon_client::testing::{ENGINE, INCARNATION};
use halfmoon_registry::manifest::Version;
use halfmoon_roots::command::Invoked;
use halfmoon_roots::describe;
use halfmoon_wire::{Incarnation, InstanceId, NodeId};
use serde_json::{Value, json};

use super::{BINARY, Gate, TestEngine, keyed, returned};

/// The engine that starts all programs, and the one that replaces [`ENGINE`].
const OTHER: NodeId = NodeId(11);
const NEXT: (NodeId, Incarnation) = (NodeId(10), Incarnation(1));
const SECOND_NS: u64 = 1_000_000_000;

impl TestEngine {
    /// The note of this engine, as the metadata store has it.
    fn note(&self) -> Value {
        serde_json::from_str(&self.note_text()).unwrap()
    }

    fn note_text(&self) -> String {
        serde_json::to_string(&self.workers.starts()).unwrap()
    }

    /// Lets the engine hear a note of [`OTHER`]. It is a text, because a `Value` cannot hold an id.
    fn hear(&self, note: &str) {
        self.workers.hear_of_starts(NEXT.0, &[(OTHER, serde_json::from_str(note).unwrap())]);
    }

    /// Waits for something, while [`OTHER`] starts each program that it is asked about.
    fn until_beside_other(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        self.until(what, |engine| {
            let questions = engine.note()["questions"].as_array().unwrap().clone();
            let answers: Vec<_> = questions.iter().map(|it| json!([it["id"], true])).collect();
            engine.hear(&json!({ "answers": answers }).to_string());
            assert!(!engine.inner.has_trouble());
            condition(engine)
        });
    }

    fn lack_library_of(&self, binary: &[u8]) {
        self.hear("{}");
        self.control.failing.borrow_mut().insert(Version::of(binary));
    }

    fn until_suspended(&mut self) {
        let began_ns = self.world.now_ns;
        self.until_beside_other("a Suspend", |engine| {
            assert!(engine.world.now_ns < began_ns + 10 * SECOND_NS, "it is not suspended");
            engine.counted(|m| &m.suspensions_total) > 0
        });
    }

    /// Lets this many seconds pass.
    fn run_for(&mut self, seconds: u64) {
        let until_ns = self.world.now_ns + seconds * SECOND_NS;
        self.until("the time", |engine| engine.world.now_ns >= until_ns);
    }

    fn names(&self, words: &str) -> bool {
        describe(&self.inner).problems.iter().any(|problem| problem.contains(words))
    }

    /// Lets the kernel kill the worker that was started last.
    fn kill_for_memory(&self, mib: u64) {
        let id = self.control.started.borrow_mut().pop().unwrap();
        self.control.killed_for_memory.set(Some((id, mib)));
    }
}

fn echo() -> App {
    App::new().function_with(Function::new("f", |_, input| Ok(input.to_vec())).max_attempts(1))
}

#[test]
fn a_call_of_a_declined_program_is_left_to_another_engine_and_the_status_says_why() {
    let mut engine = TestEngine::new(echo());
    engine.lack_library_of(BINARY);
    let mut answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until_suspended();
    engine.run_for(2);
    assert_eq!(engine.counted(|m| &m.wakes_total), 0);
    assert!(answer.try_recv().is_err(), "the caller waits");
    assert!(engine.inner.is_ready());
    assert!(engine.names("cannot start the program of f") && engine.names("starts on engine 11"));

    let mut next = engine.replaced_by(NEXT);
    assert_eq!(returned(&next.call(keyed("f", "key", b"in"))), Some(&b"in"[..]));
}

#[test]
fn the_calls_of_an_outdated_program_wait_and_go_on_once_it_is_deployed_again() {
    let sent = Gate::new_open();
    let at_effect = sent.clone();
    let function = Function::new("f", move |ctx, _| {
        ctx.side_effect(|| {
            at_effect.pass();
            Vec::new()
        })?;
        ctx.sleep(std::time::Duration::from_mins(1)).map(|()| b"done".to_vec())
    });
    let app = App::new().function("mark", |_, _| Ok(Vec::new()));
    let mut engine = TestEngine::new(app.function_with(function.waits().max_attempts(1)));
    let id = engine.start();
    engine.until("the sleep", |engine| engine.counted(|m| &m.suspensions_total) > 0);

    // The release before has deployed another version, and has not recorded its SDK.
    let manifest = engine.app.manifest();
    engine.deploy(&manifest.replace("\"sdk\"", "\"skipped\""), None, b"unrelated");
    let mut engine = engine.replaced_by(NEXT);
    engine.control.outdated.borrow_mut().extend([BINARY, b"unrelated"].map(Version::of));
    engine.run_for(90);
    assert!(engine.names("its SDK is rust 0.8.0"), "{:?}", describe(&engine.inner).problems);
    let new = engine.call(keyed("f", "another", b""));
    assert!(format!("{new:?}").contains("build it again"), "{new:?}");
    assert_eq!(engine.counted(|m| &m.roots_finished_total), 0);

    engine.deploy(&manifest, None, b"rebuilt");
    engine.until("its end", |engine| engine.counted(|m| &m.roots_finished_total) > 0);
    assert_eq!(
        engine.end_or_parking(id),
        Ok(halfmoon_roots::command::Ended::Returned("done".into()))
    );
    assert_eq!(sent.arrived(), 1);
}

#[test]
fn a_root_moves_if_the_program_of_its_callee_is_declined() {
    let sent = Gate::new_open();
    let counted = sent.clone();
    let caller = Function::new("caller", move |ctx, input| {
        ctx.side_effect(|| {
            counted.pass();
            Vec::new()
        })?;
        Ok(ctx.call("f", input)?.to_vec())
    });
    let mut engine = TestEngine::new(App::new().function_with(caller.max_attempts(1)));
    engine.control.apps.borrow_mut().insert(Version::of(b"other"), echo());
    engine.deploy(&echo().manifest(), None, b"other");
    engine.lack_library_of(b"other");
    drop(engine.invoke(keyed("caller", "key", b"in")));
    engine.until_suspended();

    let mut next = engine.replaced_by(NEXT);
    assert_eq!(returned(&next.call(keyed("caller", "key", b"in"))), Some(&b"in"[..]));
    assert_eq!(sent.arrived(), 1);
}

#[test]
fn a_request_to_a_declined_webhook_is_refused_and_takes_no_key() {
    let answer = |_: &mut Ctx, _: Request| Ok(Response::text(200, ""));
    let webhook = Function::webhook("f", Webhook::new(), answer);
    let mut engine = TestEngine::new(App::new().function_with(webhook));
    engine.lack_library_of(BINARY);
    let (request, end) = (engine.delivery("key", "", ""), engine.end_of_log());
    let answer = std::cell::RefCell::new(engine.invoke(request));
    engine.until_beside_other("the answer", |engine| {
        assert_eq!(engine.end_of_log(), end);
        matches!(answer.borrow_mut().try_recv(), Ok(Invoked::Unavailable(_)))
    });
}

#[test]
fn an_engine_with_a_worker_of_a_program_starts_no_further_one_to_answer_a_question() {
    let mut engine = TestEngine::new(echo());
    assert!(returned(&engine.call(keyed("f", "key", b""))).is_some());
    engine.lack_library_of(BINARY);
    let question = json!({ "id": 7, "version": Version::of(BINARY), "namespace": "default" });
    engine.hear(&json!({ "questions": [question] }).to_string());
    engine.rounds(20);
    assert_eq!(engine.note()["answers"], json!([[7, true]]));
}

/// The engine after [`ENGINE`], which has died while a root of `function` stood before a side effect. The log
/// has no Evict.
fn after_crash_in(function: &str) -> (TestEngine, InstanceId) {
    let gate = Gate::default();
    let held = gate.clone();
    let app = App::new().table("t").function("send", move |ctx, input| {
        ctx.write("t", "k", input)?;
        held.pass();
        Ok(ctx.side_effect(|| b"sent".to_vec())?.to_vec())
    });
    let app = app.function("caller", |ctx, input| Ok(ctx.call("send", input)?.to_vec()));
    let (mut engine, request) = (TestEngine::new(app), keyed(function, "key", b"in"));
    let id = request.id;
    drop(engine.invoke(request));
    engine.until_at_gate(&gate, 1);
    let next = engine.replaced_by(NEXT);
    gate.open();
    (next, id)
}

fn offer_of(root: InstanceId, to: NodeId) -> String {
    format!(r#""offered":[[{},{}]]"#, root.0, to.0)
}

#[test]
fn an_inherited_root_of_a_declined_program_is_offered() {
    let (mut heir, root) = after_crash_in("send");
    heir.lack_library_of(BINARY);
    heir.world.log.borrow_mut().evict((ENGINE, INCARNATION), NEXT);
    let until_ns = heir.world.now_ns + 10 * SECOND_NS;
    heir.until_beside_other("the offer", |heir| {
        assert!(heir.world.now_ns < until_ns, "it is not offered");
        heir.note_text().contains(&offer_of(root, OTHER))
    });
}

/// Whether an engine ends an offered root of this function. If not, it has to return the root.
fn ends_offered(function: &str) -> bool {
    let (mut engine, root) = after_crash_in(function);
    engine.hear(&format!("{{{}}}", offer_of(root, NEXT.0)));
    let until_ns = engine.world.now_ns + 60 * SECOND_NS;
    engine.until("the end or the return", |engine| {
        assert!(engine.world.now_ns < until_ns, "it has neither ended nor is it returned");
        engine.inner.unfinished_of_cluster() == 0
            || engine.note_text().contains(&format!(r#""returned":[{}]"#, root.0))
    });
    engine.inner.unfinished_of_cluster() == 0
}

#[test]
fn an_engine_takes_an_offered_root_over_unless_that_stands_at_a_side_effect_of_a_callee() {
    assert!(ends_offered("send"));
    assert!(!ends_offered("caller"));
}

/// An engine with 400 MiB. Its function has one attempt and a process of its own, and waits at the gate.
fn small_engine(gate: &Gate) -> TestEngine {
    let gate = gate.clone();
    let function = Function::new("f", move |ctx, input| {
        ctx.write("t", "k", input)?;
        gate.pass();
        Ok(Vec::new())
    });
    let app = App::new().table("t").function_with(function.max_attempts(1).isolated());
    let engine = TestEngine::new(app);
    engine.workers.use_memory(400);
    engine
}

#[test]
fn after_a_kill_for_memory_fewer_calls_run_at_once_and_none_has_lost_an_attempt() {
    let gate = Gate::default();
    let mut engine = small_engine(&gate);
    let answers = ["a", "b", "c", "d"].map(|key| engine.invoke(keyed("f", key, b"")));
    engine.until_at_gate(&gate, 4);
    engine.kill_for_memory(300);
    engine.run_for(2);
    assert_eq!(engine.counted(|m| &m.invocations_running), 3);
    assert_eq!(engine.counted(|m| &m.queue_waiting), 1);
    assert!(engine.names("lacks memory") && engine.names("at most 2 at a time"));

    gate.open();
    for answer in answers {
        assert!(returned(&engine.answer(answer)).is_some());
    }
    engine.run_for(60);
    assert!(!engine.names("lacks memory"));
}

#[test]
fn a_kill_for_memory_counts_only_against_a_call_that_fits_on_no_engine() {
    for (mib, other_mib, counts) in [(150, 400, false), (300, 4000, false), (300, 410, true)] {
        let gate = Gate::default();
        let mut engine = small_engine(&gate);
        engine.hear(&json!({ "memory_mib": other_mib }).to_string());
        let answer = engine.invoke(keyed("f", "key", b""));
        engine.until_at_gate(&gate, 1);
        engine.kill_for_memory(mib);
        engine.rounds(2);
        gate.open();

        let outcome = engine.answer(answer);
        let is_parked =
            matches!(&outcome, Invoked::Parked { error } if error.contains("lacks memory"));
        assert!(if counts { is_parked } else { returned(&outcome).is_some() }, "{outcome:?}");
    }
}

#[test]
fn each_planted_bug_is_found() {
    let declined = a_call_of_a_declined_program_is_left_to_another_engine_and_the_status_says_why;
    let offered =
        an_engine_takes_an_offered_root_over_unless_that_stands_at_a_side_effect_of_a_callee;
    let crowd = after_a_kill_for_memory_fewer_calls_run_at_once_and_none_has_lost_an_attempt;
    halfmoon_wire::broken::assert_found(&[
        (
            "OutdatedRootStays",
            the_calls_of_an_outdated_program_wait_and_go_on_once_it_is_deployed_again,
        ),
        ("ProgramStopsEngine", declined),
        ("DeclinedCallRefused", declined),
        ("DeclinedRootWoken", declined),
        ("ForgedRequestHandedOn", a_request_to_a_declined_webhook_is_refused_and_takes_no_key),
        (
            "RunningProgramDenied",
            an_engine_with_a_worker_of_a_program_starts_no_further_one_to_answer_a_question,
        ),
        ("DeclinedRootStays", an_inherited_root_of_a_declined_program_is_offered),
        ("RivalNeverOwns", offered),
        ("OfferNeverReturned", offered),
        ("MemoryKillCounts", crowd),
        ("KilledCrowdReturns", crowd),
        ("GluttonNeverBlamed", a_kill_for_memory_counts_only_against_a_call_that_fits_on_no_engine),
    ]);
}
