//! Roots, and requests that name them, after the log was trimmed.

use std::assert_matches;
use std::sync::{Arc, Mutex};

use halfmoon::{App, Error, Function, Table};
use halfmoon_client::AppendRequest;
use halfmoon_roots::command::{
    Command, Ended, Filter, Invoke, Invoked, Restarted, RootStatus, State,
};
use halfmoon_wire::payload::{Body, Entry};
use halfmoon_wire::{Incarnation, InstanceId, NodeId, RunId, SeqNum, tag};
use tokio::sync::oneshot;

use super::{Gate, TestEngine, assert_cancelled, keyed, returned, unkeyed};
use halfmoon_client::testing::ENGINE;

/// What the function does after its write.
#[derive(Clone, Copy, Default)]
enum Behaviour {
    /// The function returns an error, which is its answer.
    #[default]
    Fail,
    /// The function asks for another attempt.
    AskForRetry,
    /// The function returns its input.
    Return,
}

/// The function `f`, which writes its input, and then does what the test has set.
#[derive(Clone, Default)]
struct ControlledFunction(Arc<Mutex<Behaviour>>);

impl ControlledFunction {
    fn app(&self) -> App {
        let behaviour = Arc::clone(&self.0);
        let function = Function::new("f", move |ctx, input| {
            ctx.write("t", "k", input)?;
            match *behaviour.lock().unwrap() {
                Behaviour::Fail => Err(Error::app("deliberate failure")),
                Behaviour::AskForRetry => Err(Error::retry("deliberate failure")),
                Behaviour::Return => Ok(input.to_vec()),
            }
        });
        App::new().table("t").function_with(function.max_attempts(1))
    }

    fn set(&self, behaviour: Behaviour) {
        *self.0.lock().unwrap() = behaviour;
    }
}

fn has_failed(outcome: &Invoked) -> bool {
    matches!(outcome, Invoked::Ended { ended: Ended::Failed(_), .. })
}

/// The result in a root's status, if the root has returned one.
fn result_in(status: &RootStatus) -> Option<&[u8]> {
    let RootStatus::Ended { ended: Ended::Returned(result), .. } = status else { return None };
    Some(result)
}

impl TestEngine {
    /// The engine after a restart.
    fn restarted(self, incarnation: u64) -> Self {
        self.replaced_by((ENGINE, Incarnation(incarnation)))
    }

    /// Starts a failed root again.
    fn retry(&mut self, id: InstanceId) {
        let (reply, started) = oneshot::channel();
        self.carry_out(Command::Restart(id, reply));
        assert_eq!(self.answer(started), Restarted::Started(Invoked::Accepted));
    }

    /// Deletes the results that were kept until now.
    pub(super) fn forget_results(&mut self) {
        self.world.log.borrow_mut().forgotten = self.end_of_log();
        for node in self.world.storage.iter_mut().flatten() {
            node.store.values.clear();
        }
    }
}

#[test]
fn a_key_counts_as_new_once_its_result_is_no_longer_kept() {
    let function = ControlledFunction::default();
    function.set(Behaviour::Return);
    let mut engine = TestEngine::new(function.app());
    for input in [b"small".to_vec(), vec![b'x'; 100_000]] {
        let key = input.len().to_string();
        let writes_before = engine.count_writes();
        for _ in 0..2 {
            assert_eq!(engine.result("f", &key, &input), input);
            engine.trim();
        }
        assert_eq!(engine.count_writes(), writes_before + 1);

        engine.forget_results();
        let id = keyed("f", &key, &input).id;
        assert_eq!(engine.status(id), RootStatus::Unknown);

        assert_eq!(engine.result("f", &key, &input), input);
        assert_eq!(engine.count_writes(), writes_before + 2);
    }
}

#[test]
fn a_retry_does_not_answer_for_a_later_call_with_the_same_key() {
    for (has_seeds, is_retry_trimmed) in
        [(true, true), (true, false), (false, true), (false, false)]
    {
        let function = ControlledFunction::default();
        let app = function.app();
        let mut engine =
            if has_seeds { TestEngine::new(app) } else { TestEngine::beside_old_node(app) };
        let (old, new) = (keyed("f", "key", b"old"), keyed("f", "key", b"new"));
        assert!(has_failed(&engine.call(old.clone())));
        engine.trim();
        let end_of_old = engine.end_of_log();

        function.set(Behaviour::Return);
        engine.retry(old.id);
        assert_eq!(returned(&engine.call(old.clone())), Some(&b"old"[..]));
        if is_retry_trimmed {
            engine.trim();
        }

        // The key expires, and the result of the retry is still there.
        engine.world.log.borrow_mut().forgotten = end_of_old;
        function.set(Behaviour::Fail);
        for _ in 0..2 {
            assert!(has_failed(&engine.call(new.clone())));
            let status = engine.status(new.id);
            assert_matches!(status, RootStatus::Ended { ended: Ended::Failed(_), .. });
            engine.trim();
        }

        function.set(Behaviour::Return);
        if has_seeds {
            engine.retry(new.id);
            assert_eq!(returned(&engine.call(new.clone())), Some(&b"new"[..]));
        } else {
            let (reply, started) = oneshot::channel();
            engine.carry_out(Command::Restart(new.id, reply));
            assert_eq!(engine.answer(started), Restarted::Gone);
        }
    }
}

#[test]
fn the_retry_of_a_call_without_a_key_is_found_when_nothing_is_kept_of_the_call() {
    let function = ControlledFunction::default();
    let mut engine = TestEngine::new(function.app());
    let request = unkeyed("f", b"in");
    assert!(has_failed(&engine.call(request.clone())));
    function.set(Behaviour::Return);
    engine.retry(request.id);
    engine.trim();

    assert_eq!(result_in(&engine.status(request.id)), Some(&b"in"[..]));
    assert_eq!(result_in(&engine.restarted(2).status(request.id)), Some(&b"in"[..]));
}

#[test]
fn an_engine_does_not_show_its_own_call_once_another_engine_runs_a_later_one_with_the_key() {
    let mut engine = TestEngine::new(ControlledFunction::default().app());
    let request = keyed("f", "key", b"in");
    let (id, before) = (request.id, engine.end_of_log());
    assert!(has_failed(&engine.call(request)));
    engine.trim();
    engine.forget_results();
    let failed = || Filter {
        states: vec![State::Failed],
        function: None,
        namespaces: None,
        limit: 9,
        ids: None,
        with_suspended: true,
    };
    assert_eq!(engine.list(failed()).listed.len(), 1);

    // Another engine begins a call with the same key. Its first record is like that of the old call.
    {
        let mut log = engine.world.log.borrow_mut();
        let first = &log.records[usize::try_from(before).unwrap()];
        let (tags, bytes) = (first.tags.clone(), first.bytes.clone());
        let record = halfmoon_wire::RecordRef::parse(&bytes).unwrap();
        let origin = halfmoon_wire::Origin { engine: NodeId(99), ..record.origin() };
        log.put(record.kind(), origin, &tags, record.payload());
    }

    let status = engine.status(id);
    assert_matches!(status, RootStatus::Elsewhere { engine: NodeId(99), .. });
    assert_eq!(engine.list(failed()).listed.len(), 0);
}

#[test]
fn a_version_that_was_chosen_for_an_earlier_call_with_the_key_does_not_count() {
    let app = App::new().function("f", |ctx, _| Ok(ctx.call("added", b"")?.to_vec()));
    let without_callee = app.manifest();
    let app = app.function("added", |_, _| Ok(b"found".to_vec()));
    let mut engine = TestEngine::in_world(
        halfmoon_client::testing::World::new(),
        app.clone(),
        halfmoon_workers::pool::PoolConfig::for_cores(2),
        (ENGINE, Incarnation(1)),
    );
    engine.catch_up();
    engine.deploy(&without_callee, None, super::BINARY);

    // The earlier call was resumed, and then given up without a trace.
    let request = keyed("f", "key", b"");
    let body = Body::Resume { current: true, starts: None };
    let payload =
        &Entry { instance: request.id, run: RunId(0), init: None, argument_hash: None, body }
            .encode();
    let tags = &[tag::resume(request.id)];
    let choice = AppendRequest { horizon: SeqNum::MAX, conditions: &[], tags, payload };
    engine.inner.log().post(&choice).unwrap();
    engine.until("the choice", |engine| engine.inner.log().tag_len(tags[0]) == 1);

    engine.deploy(&app.manifest(), None, super::BINARY);
    assert_eq!(returned(&engine.call(request)), Some(&b"found"[..]));
}

#[test]
fn a_request_to_cancel_does_not_get_into_the_log_after_the_end_of_its_call() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let mut engine = TestEngine::new(App::new().function("f", move |ctx, _| {
        ctx.fence()?;
        at_gate.pass();
        Ok(Vec::new())
    }));
    let request = keyed("f", "key", b"");
    let id = request.id;
    let _answer = engine.invoke(request);
    engine.until_at_gate(&gate, 1);

    // Another attempt has ended the call. The engine has not applied that yet.
    engine.commit_up_to(engine.end_of_log());
    let (result, point) = (halfmoon_wire::payload::Stored::Inline(Vec::new()), Default::default());
    let body = Body::Finish {
        trail: None,
        status: halfmoon_wire::payload::Status::Returned,
        result,
        point,
        writes: Vec::new(),
    };
    let finish =
        Entry { instance: id, run: RunId(0), init: None, argument_hash: None, body }.encode();
    let (kind, tags) = (halfmoon_wire::RecordKind::Data, [tag::step(id), tag::intent()]);
    engine.world.log.borrow_mut().put(kind, Default::default(), &tags, &finish);

    let (reply, cancelled) = oneshot::channel();
    engine.carry_out(Command::Cancel(id, reply));
    engine.rounds(20);
    engine.commit_all();
    engine.answer(cancelled);
    gate.open();
    assert_eq!(engine.inner.log().tag_len(tag::cancel(id)), 0, "it could outlive the call");
}

#[test]
fn a_retried_invocation_is_found_by_its_first_id() {
    let function = ControlledFunction::default();
    let mut engine = TestEngine::new(function.app());
    let request = keyed("f", "key", b"in");
    let id = request.id;
    assert!(has_failed(&engine.call(request.clone())));

    engine.trim();
    engine.retry(id);
    engine.trim();
    function.set(Behaviour::Return);
    engine.retry(id);
    engine.trim();

    for incarnation in 2..4 {
        let status = engine.status(id);
        assert_eq!(result_in(&status), Some(&b"in"[..]), "{status:?}");
        assert_eq!(returned(&engine.call(request.clone())), Some(&b"in"[..]));
        engine = engine.restarted(incarnation);
    }
    assert_eq!(engine.count_writes(), 3);
}

#[test]
fn a_retried_invocation_is_resumed_and_cancelled_by_its_first_id() {
    for is_resumed in [true, false] {
        let function = ControlledFunction::default();
        let mut engine = TestEngine::new(function.app());
        let request = keyed("f", "key", b"in");
        let id = request.id;
        assert!(has_failed(&engine.call(request)));

        engine.trim();
        engine.retry(id);
        engine.trim();
        function.set(Behaviour::AskForRetry);
        engine.retry(id);
        engine.until("the parked root", |engine| engine.counted(|m| &m.roots_parked_total) == 1);
        assert_matches!(engine.status(id), RootStatus::Parked { .. });

        function.set(Behaviour::Return);
        if is_resumed {
            engine.resume(id);
            engine.until("the end", |engine| engine.inner.unfinished() == 0);
            assert_eq!(result_in(&engine.status(id)), Some(&b"in"[..]));
        } else {
            let end = engine.cancel(id).unwrap();
            assert_cancelled(&engine.answer(end));
        }
    }
}

#[test]
fn a_trimmed_call_that_was_recorded_with_a_quoted_key_is_found_without_the_quotes() {
    let function = ControlledFunction::default();
    function.set(Behaviour::Return);
    let mut engine = TestEngine::new(function.app());
    let large = vec![b'x'; 100_000];
    let recorded = keyed("f", "\"k1\"", &large);
    assert_eq!(returned(&engine.call(recorded.clone())), Some(&large[..]));
    engine.trim();

    let plain = keyed("f", "k1", &large);
    let plain = Invoke { known_ids: vec![plain.id, recorded.id], ..plain };
    for incarnation in 2..4 {
        assert_eq!(returned(&engine.call(plain.clone())), Some(&large[..]));
        let with_other_input = Invoke { input: b"other".to_vec(), ..plain.clone() };
        assert_eq!(engine.call(with_other_input), Invoked::KeyReused);
        engine = engine.restarted(incarnation);
    }
    assert_eq!(engine.count_writes(), 1);
}

#[test]
fn a_result_that_no_client_has_got_is_kept_when_the_log_is_trimmed_and_the_engine_restarted() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = App::new().function("f", move |_, input| {
        at_gate.pass();
        Ok(input.to_vec())
    });
    let mut engine = TestEngine::new(app);
    let request = unkeyed("f", b"in");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.until_at_gate(&gate, 1);

    // The client goes away before the function ends.
    drop(answer);
    gate.open();
    engine.until("its end", |engine| engine.inner.unfinished() == 0);

    engine = engine.restarted(2);
    assert_eq!(result_in(&engine.status(id)), Some(&b"in"[..]));
    engine.trim();
    engine = engine.restarted(3);
    assert_eq!(result_in(&engine.status(id)), Some(&b"in"[..]));
    assert_eq!(gate.arrived(), 1, "the function has run once");
}

/// A root reads the log as of its cursor. If the log is trimmed beyond that, the root has to start again.
/// A function learns of this when it does its first operation. Each function here begins differently.
#[test]
fn a_root_starts_again_if_the_log_is_trimmed_before_its_first_operation() {
    for function in ["read", "update", "transaction", "now", "effect", "call", "write"] {
        let gate = Gate::default();
        let mut engine = TestEngine::new(functions_at_gate(&gate));
        assert_eq!(engine.result("set", "1", b"1"), b"");
        engine.trim();
        engine = engine.restarted(2);

        let answer = engine.invoke(unkeyed(function, b""));
        engine.until_at_gate(&gate, 1);
        assert_eq!(engine.result("set", "2", b"2"), b"");

        // The log is trimmed although the root is not finished, as after a long silence of its engine.
        let end = engine.end_of_log();
        engine.world.log.borrow_mut().trim(end + 1);
        gate.open();
        let outcome = engine.answer(answer);
        assert_eq!(returned(&outcome), Some(&b"2"[..]), "{function}: {outcome:?}");
    }
}

/// Functions that wait at the gate before their first operation. Each is named after the operation that it
/// tests. `set` and `get` do not wait.
fn functions_at_gate(gate: &Gate) -> App {
    let [read, update, transaction, now, effect, call, write] =
        std::array::from_fn(|_| gate.clone());
    let text = |value: Option<halfmoon::Value>| value.map_or_else(Vec::new, |value| value.to_vec());

    App::new()
        .table(Table::new("t").transactional())
        .function("set", |ctx, input| ctx.write("t", "k", input).map(|()| Vec::new()))
        .function("get", move |ctx, _| Ok(text(ctx.read("t", "k")?)))
        .function("read", move |ctx, _| {
            read.pass();
            Ok(text(ctx.read("t", "k")?))
        })
        .function("update", move |ctx, _| {
            update.pass();
            ctx.update("t", "k", |old| old.unwrap_or_default().to_vec())
        })
        .function("transaction", move |ctx, _| {
            ctx.transaction(|txn| {
                transaction.pass();
                Ok(text(txn.read("t", "k")?))
            })
        })
        .function("now", move |ctx, _| {
            now.pass();
            ctx.now_ns()?;
            Ok(text(ctx.read("t", "k")?))
        })
        .function("effect", move |ctx, _| {
            effect.pass();
            ctx.side_effect(Vec::new)?;
            Ok(text(ctx.read("t", "k")?))
        })
        .function("call", move |ctx, _| {
            call.pass();
            Ok(ctx.call("get", b"")?.to_vec())
        })
        .function("write", move |ctx, _| {
            write.pass();
            let old = text(ctx.read("t", "other")?);
            ctx.write("t", "other", b"2")?;
            Ok([old, text(ctx.read("t", "other")?)].concat())
        })
}
