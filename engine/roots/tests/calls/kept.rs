//! Roots whose callers stop waiting, and are told that the call goes on.

use halfmoon::{App, Error, Function};
use halfmoon_client::testing::{ENGINE, INCARNATION};
use halfmoon_roots::command::{Command, Invoked};
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::assert_found;
use tokio::sync::oneshot;

use super::launches::returns;
use super::suspended::HEIR;
use super::{Gate, TestEngine, keyed, returned, unkeyed};

impl TestEngine {
    fn keep(&mut self, id: InstanceId) -> Invoked {
        let (reply, kept) = oneshot::channel();
        self.carry_out(Command::Keep(id, reply));
        self.answer(kept)
    }
}

/// `f` waits at the gate, and returns its input. It runs one call at a time.
fn slow(gate: &Gate) -> App {
    let gate = gate.clone();
    let function = Function::new("f", move |_, input| {
        gate.pass();
        Ok(input.to_vec())
    });
    App::new().function_with(function.concurrency(1))
}

#[test]
fn a_kept_root_outlasts_its_engine_whether_it_runs_or_waits_for_a_worker() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(slow(&gate));
    let requests = [unkeyed("f", b"in"), keyed("f", "second", b"in")];
    let ids = requests.each_ref().map(|request| request.id);
    // A call without a key may not begin once its client has gone.
    let clients = requests.map(|request| engine.invoke(request));
    engine.until_at_gate(&gate, 1);
    drop(clients);
    ids.into_iter().for_each(|id| assert_eq!(engine.keep(id), Invoked::Accepted));
    assert_eq!(engine.inner.unfinished_of_cluster(), 2);

    let mut engine = engine.replaced_by(HEIR);
    engine.world.log.borrow_mut().evict((ENGINE, INCARNATION), HEIR);
    gate.open();
    ids.into_iter().for_each(|id| assert_eq!(engine.end_of(id), returns("in")));
}

#[test]
fn a_kept_root_without_effects_is_not_given_up() {
    let function = Function::new("f", |ctx, _| match ctx.attempt() {
        ..20 => Err(Error::retry("a secret is missing")),
        _ => Ok(Vec::new()),
    });
    let mut engine = TestEngine::new(App::new().function_with(function));
    let request = keyed("f", "key", b"");
    let id = request.id;
    drop(engine.invoke(request));
    engine.until("a failure", |engine| engine.counted(|m| &m.attempts_total) > 1);

    assert_eq!(engine.keep(id), Invoked::Accepted);
    engine.until("a long pause", |engine| engine.counted(|m| &m.suspended_retrying) == 1);
}

#[test]
fn a_root_is_not_said_to_go_on_while_the_log_does_not_take_it() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(slow(&gate));
    assert_eq!(engine.keep(InstanceId(7)), Invoked::not_taken());

    let request = unkeyed("f", b"in");
    let id = request.id;
    let client = engine.invoke(request);
    engine.until_at_gate(&gate, 1);
    drop(client);
    engine.commit_up_to(engine.end_of_log());
    assert_eq!(engine.keep(id), Invoked::not_taken());

    engine.commit_all();
    gate.open();
    assert_eq!(engine.end_of(id), returns("in"));
}

#[test]
fn a_request_with_another_input_is_not_said_to_go_on() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(slow(&gate));
    let id = keyed("f", "key", b"").id;
    let first = engine.invoke(keyed("f", "key", b"first"));
    engine.until_at_gate(&gate, 1);

    drop(engine.invoke(keyed("f", "key", b"second")));
    assert_eq!(engine.keep(id), Invoked::not_taken());
    gate.open();
    assert_eq!(returned(&engine.answer(first)), Some(&b"first"[..]));
}

#[test]
fn each_planted_bug_is_found() {
    let test = a_kept_root_outlasts_its_engine_whether_it_runs_or_waits_for_a_worker;
    assert_found(&[("RunningWithoutInit", test)]);
}
