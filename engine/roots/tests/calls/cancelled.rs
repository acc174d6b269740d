//! Roots that are cancelled while an attempt runs.

use halfmoon::{App, Protocol, Table};
use halfmoon_roots::command::{Cancelled, Command, Invoked};
use halfmoon_wire::InstanceId;
use tokio::sync::oneshot;

use super::{Gate, TestEngine, assert_cancelled, keyed, returned};

#[test]
fn a_cancelled_root_ends_at_its_next_step_and_its_worker_is_used_again() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = App::new().table("t").function("f", move |ctx, input| {
        ctx.write("t", "a", input)?;
        at_gate.pass();
        ctx.write("t", "b", input)?;
        Ok(input.to_vec())
    });

    let mut engine = TestEngine::new(app);
    let request = keyed("f", "key", b"v");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.until_at_gate(&gate, 1);

    drop(engine.cancel(id));
    assert_eq!(engine.trouble(id), None);
    gate.open();
    assert_cancelled(&engine.answer(answer));

    engine.until("its Finish", |engine| engine.inner.unfinished_of_cluster() == 0);
    engine.until("an idle worker", |engine| engine.counted(|m| &m.workers_busy) == 0);
    assert_eq!(returned(&engine.call(keyed("f", "other", b"v"))), Some(&b"v"[..]));
    assert_eq!(engine.counted(|m| &m.workers_started_total), 1, "no other worker was started");
}

/// Cancels a root while the write of its callee is under way. Returns how the root ends, which it may do only
/// when that write is stored.
fn cancel_beside_callee(cancel: fn(InstanceId, oneshot::Sender<Cancelled>) -> Command) -> Invoked {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = App::new().table("logged").table(Table::new("t").protocol(Protocol::HalfmoonWrite));
    let app = app.function("f", move |ctx, input| {
        let callee = ctx.begin_call("g", input)?;
        at_gate.pass();
        ctx.write("logged", "k", input)?;
        Ok(ctx.join(callee)?.to_vec())
    });
    let app = app.function("g", |ctx, input| {
        ctx.write("t", "k", input)?;
        Ok(vec![])
    });

    let mut engine = TestEngine::new(app);
    let requests_before = engine.world.node(0).requests;
    engine.mute_storage();
    let request = keyed("f", "key", b"v");
    let id = request.id;
    let mut answer = engine.invoke(request);
    engine.until_at_gate(&gate, 1);
    engine.until("the write", |engine| engine.world.node(0).requests > requests_before);

    drop(engine.ask(|reply| cancel(id, reply)));
    gate.open();
    engine.rounds(500);
    assert!(answer.try_recv().is_err(), "the write may still take effect later");

    engine.unmute_storage();
    let end = engine.answer(answer);
    let stored = (0..3).filter(|node| !engine.world.node(*node).store.cells.is_empty()).count();
    assert!(stored >= 2, "{stored}");
    end
}

#[test]
fn force_ends_a_root_only_when_the_writes_of_its_callees_are_stored() {
    assert_cancelled(&cancel_beside_callee(Command::ForceCancel));
}

/// The root may be about to note an undo call for what its callee has done.
#[test]
fn a_cancel_does_not_end_a_root_before_it_has_joined_its_callees() {
    assert_eq!(returned(&cancel_beside_callee(Command::Cancel)), Some(&[][..]));
}
