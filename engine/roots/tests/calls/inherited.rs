//! Roots that an engine takes over from another one, and roots that another engine has at the same time.

use std::assert_matches;

use halfmoon::{App, Ctx, Function};
use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_registry::manifest::Protocol;
use halfmoon_roots::command::{Consistency, Invoke, Invoked, RootStatus};
use halfmoon_roots::describe;
use halfmoon_wire::{
    Incarnation, LocalId, NodeId, Origin, RecordKind, RecordRef, SeqNum, Tag, tag,
};
use halfmoon_workers::pool::PoolConfig;

use super::{Gate, Setup, TestEngine, keyed, returned};

/// The engine that takes over from [`ENGINE`].
const HEIR: (NodeId, Incarnation) = (NodeId(10), Incarnation(1));

/// A function that writes, waits at the gate, and returns its input.
pub(super) fn app(gate: &Gate) -> App {
    let gate = gate.clone();
    App::new().table("t").function("f", move |ctx, input| {
        ctx.write("t", "k", input)?;
        gate.pass();
        Ok(input.to_vec())
    })
}

/// The heir of an engine that died while a root was at the gate. The log does not have the Evict yet.
pub(super) fn heir(gate: &Gate) -> TestEngine {
    let mut engine = TestEngine::new(app(gate));
    drop(engine.invoke(keyed("f", "key", b"right")));
    engine.until_at_gate(gate, 1);
    engine.replaced_by(HEIR)
}

/// Sends a request with the key of the root that [`heir`] has left at the gate, but with another input. The
/// request waits for the end of the log until the test calls `answer_tails`.
pub(super) fn invoke_with_wrong_input(
    heir: &mut TestEngine,
) -> tokio::sync::oneshot::Receiver<Invoked> {
    let request = Invoke { consistency: Consistency::Linearizable, ..keyed("f", "key", b"wrong") };
    heir.world.sequencer().holds_tails = true;
    let answer = heir.invoke(request);
    heir.until("the request for the tail", |heir| !heir.world.sequencer().tails.is_empty());
    answer
}

#[test]
fn a_root_is_taken_over_even_while_a_request_with_its_key_is_refused() {
    let gate = Gate::default();
    let mut heir = heir(&gate);
    let wrong = invoke_with_wrong_input(&mut heir);
    heir.world.log.borrow_mut().evict((ENGINE, INCARNATION), HEIR);
    heir.until("the takeover", |heir| heir.counted(|m| &m.roots_taken_over_total) == 1);
    assert_eq!(heir.counted(|m| &m.roots_taken_over_unfinished), 1);
    heir.rounds(20);
    heir.world.sequencer().answer_tails();
    assert_eq!(heir.answer(wrong), Invoked::KeyReused);

    gate.open();
    heir.until("the end of the root", |heir| heir.inner.unfinished_of_cluster() == 0);
    heir.rounds(20);
    assert_eq!(heir.inner.least_horizon(), None, "the safe point is released");
    assert_eq!(heir.counted(|m| &m.roots_taken_over_unfinished), 0);
    let takeover = describe(&heir.inner).takeovers.remove(0);
    assert_eq!(takeover.roots, 1);
    assert!(takeover.took_us.is_some(), "{takeover:?}");

    let right = keyed("f", "key", b"right");
    let id = right.id;
    assert_eq!(returned(&heir.call(right)), Some(&b"right"[..]));
    assert_matches!(heir.status(id), RootStatus::Ended { .. });
}

#[test]
fn a_root_whose_end_is_refused_below_the_safe_point_is_parked() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app(&gate));
    let request = keyed("f", "key", b"in");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.until_at_gate(&gate, 1);

    let end = engine.end_of_log();
    engine.world.log.borrow_mut().move_safe_point(end);
    gate.open();
    assert_eq!(returned(&engine.answer(answer)), Some(&b"in"[..]), "the root's Init is in the log");
    engine.until("the root parked", |engine| engine.counted(|m| &m.roots_parked_total) == 1);
    let RootStatus::Parked { error, .. } = engine.status(id) else { panic!("not parked") };
    assert!(error.contains("its snapshot is gone"), "{error}");
}

/// A record that another engine has made.
pub(super) struct ForeignRecord {
    tags: Vec<Tag>,
    payload: Vec<u8>,
    horizon: SeqNum,
}

impl ForeignRecord {
    /// The records of the beginnings and ends of roots in an engine's log.
    fn intents_of(engine: &TestEngine) -> Vec<Self> {
        let mut records = Vec::new();
        for record in &engine.world.log.borrow().records {
            if record.tags.contains(&tag::intent()) {
                let parsed = RecordRef::parse(&record.bytes).unwrap();
                let (tags, payload) = (record.tags.clone(), parsed.payload().to_vec());
                records.push(Self { tags, payload, horizon: parsed.horizon() });
            }
        }
        records
    }

    /// Puts the record into the log of an engine, as engine 4 does.
    pub(super) fn put_into_log_of(&self, engine: &TestEngine) {
        let origin = Origin { engine: NodeId(4), incarnation: INCARNATION, local: LocalId(1) };
        engine.world.log.borrow_mut().put(RecordKind::Data, origin, &self.tags, &self.payload);
    }
}

/// The Init of another engine for a root with the key `key`. The root's initial cursor is 20 or higher.
pub(super) fn foreign_init(protocol: Protocol) -> ForeignRecord {
    let gate = Gate::default();
    let mut engine = TestEngine::new(with_protocol(protocol, &gate));
    while engine.inner.log().applied() < SeqNum(20) {
        engine.world.log.borrow_mut().move_safe_point(0);
        engine.rounds(5);
    }
    drop(engine.invoke(keyed("f", "key", b"in")));
    engine.until_at_gate(&gate, 1);
    ForeignRecord::intents_of(&engine).remove(0)
}

fn with_protocol(protocol: Protocol, gate: &Gate) -> Setup {
    Setup { protocol: Some(protocol), ..Setup::from(app(gate)) }
}

#[test]
fn an_engine_joins_the_run_of_another_whose_init_it_has_not_seen_yet() {
    join_foreign_run(Protocol::HalfmoonRead);
}

/// With this protocol, an attempt makes its first append before it has a run.
#[test]
fn an_engine_that_logs_every_start_joins_the_run_of_another() {
    join_foreign_run(Protocol::Boki);
}

fn join_foreign_run(protocol: Protocol) {
    let init = foreign_init(protocol);
    let mut engine = TestEngine::new(with_protocol(protocol, &Gate::new_open()));
    engine.rounds(20);
    engine.commit_up_to(engine.inner.log().applied().0);

    // Other records fill the log up to the cursor of the root.
    while engine.end_of_log() < init.horizon.0 {
        engine.world.log.borrow_mut().move_safe_point(0);
    }
    init.put_into_log_of(&engine);
    engine.world.log.borrow_mut().move_safe_point(init.horizon.0);

    let answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until("its first append", |engine| engine.inner.log().unanswered() > 0);
    engine.rounds(20);
    engine.commit_all();
    let outcome = engine.answer(answer);
    assert_eq!(returned(&outcome), Some(&b"in"[..]), "{outcome:?}");
}

#[test]
fn an_engine_that_has_not_seen_the_end_of_the_log_takes_no_requests() {
    let gate = Gate::new_open();
    let pool = PoolConfig::for_cores(2);
    let mut engine = TestEngine::in_world(World::new(), app(&gate), pool, (ENGINE, INCARNATION));
    assert_matches!(engine.call(keyed("f", "key", b"in")), Invoked::Unavailable(_));
    engine.catch_up();
    let outcome = engine.call(keyed("f", "key", b"in"));
    assert_eq!(outcome, Invoked::Unknown(vec![]), "nothing is deployed");
    assert_eq!(engine.counted(|m| &m.roots_unfinished), 0);
}

/// Runs a function to the gate. Meanwhile, another engine runs the same root to its end. Then the function
/// crashes, and the client still gets the result of the other engine.
fn crash_after_foreign_end(crash: impl Fn(&mut Ctx, &Gate) + Send + Sync + 'static) {
    let mut other = TestEngine::new(app(&Gate::new_open()));
    assert_eq!(returned(&other.call(keyed("f", "key", b"in"))), Some(&b"in"[..]));
    other.until("its Finish", |engine| engine.inner.unfinished_of_cluster() == 0);
    let records = ForeignRecord::intents_of(&other);
    assert_eq!(records.len(), 2, "Init and Finish");

    let gate = Gate::default();
    let at_gate = gate.clone();
    let function = Function::new("f", move |ctx, _| {
        crash(ctx, &at_gate);
        panic!("`crash` should have panicked")
    });
    let mut engine = TestEngine::new(App::new().function_with(function.max_attempts(1)));
    let answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until_at_gate(&gate, 1);
    records.iter().for_each(|record| record.put_into_log_of(&engine));
    let end = engine.end_of_log();
    engine.until("the end of the log", |engine| engine.inner.log().applied().0 == end);

    gate.open();
    let outcome = engine.answer(answer);
    assert_eq!(returned(&outcome), Some(&b"in"[..]), "{outcome:?}");
}

#[test]
fn a_root_that_another_engine_has_ended_is_not_given_up_when_its_function_crashes() {
    crash_after_foreign_end(|_, gate| {
        gate.pass();
        panic!("deliberate failure");
    });
}

/// A side effect may have happened, so the root would be parked otherwise.
#[test]
fn a_root_that_another_engine_has_ended_is_not_parked_when_its_side_effect_crashes() {
    crash_after_foreign_end(|ctx, gate| {
        let crash = ctx.side_effect(|| {
            gate.pass();
            panic!("deliberate failure")
        });
        crash.unwrap();
    });
}
