//! A call sees all that the log had when its request came. An engine does not always ask for the end of the
//! log.

use std::assert_matches;

use halfmoon::App;
use halfmoon_roots::command::{Command, Consistency, Invoke, Invoked};
use halfmoon_wire::broken::assert_found;
use tokio::sync::oneshot;

use super::{Gate, TestEngine, keyed, returned, unkeyed};

fn fresh(request: Invoke) -> Invoke {
    Invoke { consistency: Consistency::Linearizable, ..request }
}

/// An engine that has seen so many calls of `copy` write that it begins the next one without a question. With
/// the input `wait`, that function waits at the gate after its read. With `look`, it writes nothing.
fn engine(gate: &Gate) -> TestEngine {
    let gate = gate.clone();
    let app = App::new()
        .table("t")
        .function("set", |ctx, value| ctx.write("t", "k", value).map(|()| Vec::new()))
        .function("copy", move |ctx, input| {
            let value = ctx.read("t", "k")?.map_or_else(Vec::new, |value| value.to_vec());
            if input == b"wait" {
                gate.pass();
            }
            if input != b"look" {
                ctx.write("t", "copy", &value)?;
            }
            Ok(value)
        });
    let mut engine = TestEngine::new(app);
    // The time passes slowly, so that each call counts as a quick one.
    engine.world.round_ns = 20_000;
    for key in 0..16 {
        engine.call(fresh(keyed("copy", &key.to_string(), b"")));
    }
    engine
}

/// Puts a write into the log that the engine does not see until `commit_all`.
fn write_unseen(engine: &mut TestEngine) {
    engine.rounds(20);
    let end = engine.end_of_log();
    engine.commit_up_to(end);
    drop(engine.invoke(keyed("set", "key", b"new")));
    engine.until("the write", |engine| engine.end_of_log() > end);
}

#[test]
fn a_function_that_always_writes_waits_for_no_question() {
    let mut engine = engine(&Gate::default());
    engine.world.sequencer().holds_tails = true;
    assert_eq!(returned(&engine.call(fresh(keyed("copy", "key", b"")))), Some(&b""[..]));
}

#[test]
fn a_call_that_has_begun_without_a_question_misses_nothing() {
    for input in ["", "look"] {
        let mut engine = engine(&Gate::default());
        write_unseen(&mut engine);
        let attempts = engine.counted(|it| &it.attempts_total);
        let answer = engine.invoke(fresh(unkeyed("copy", input.as_bytes())));
        engine.until("the attempt", |engine| engine.counted(|it| &it.attempts_total) > attempts);
        engine.commit_all();
        assert_eq!(returned(&engine.answer(answer)), Some(&b"new"[..]), "{input}");
    }
}

#[test]
fn such_a_call_misses_nothing_if_its_client_stops_waiting() {
    let gate = Gate::default();
    let mut engine = engine(&gate);
    write_unseen(&mut engine);
    let request = fresh(keyed("copy", "key", b"wait"));
    let (id, answer) = (request.id, engine.invoke(request));
    engine.until_at_gate(&gate, 1);

    let (reply, kept) = oneshot::channel();
    engine.carry_out(Command::Keep(id, reply));
    engine.rounds(20);
    engine.commit_all();
    assert_matches!(engine.answer(kept), Invoked::Accepted | Invoked::Running);
    gate.open();
    assert_eq!(returned(&engine.answer(answer)), Some(&b"new"[..]));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[("KeptUnconfirmed", such_a_call_misses_nothing_if_its_client_stops_waiting)]);
}
