//! Counts the flushes, the records and the requests to the state store that calls wait for.

use halfmoon::{App, Ctx, Function, Queue, Result, Table};
use halfmoon_roots::command::Invoke;
use halfmoon_wire::limits::{INLINE_MAX_BYTES, KEY_MAX_BYTES, SHORT_MAX_BYTES, narrow};
use halfmoon_wire::payload::Body;
use halfmoon_wire::{Incarnation, NodeId};

use super::{Gate, TestEngine, keyed, returned};

fn document() -> Vec<u8> {
    vec![7; INLINE_MAX_BYTES]
}

fn update(ctx: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    ctx.update("t", "k", |_| document()).map(|_| document())
}

fn call_by_name(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    Ok(ctx.call(&String::from_utf8_lossy(name), "")?.to_vec())
}

fn start(app: App) -> TestEngine {
    TestEngine::new(app.table(Table::new("t").transactional()))
}

impl TestEngine {
    /// Makes a call that gets only these flushes, each with this many records. No value may be stored.
    fn call_with_flushes(&mut self, invoke: Invoke, flushes: &[u64]) {
        let mut flushed = self.end_of_log();
        self.commit_up_to(flushed);
        let answer = self.invoke(invoke);
        for records in flushes {
            flushed += records;
            self.until("the records of a flush", |engine| engine.end_of_log() >= flushed);
            self.commit_up_to(flushed);
        }
        assert_eq!(returned(&self.answer(answer)), Some(&document()[..]));

        self.commit_all();
        self.until("the Finish", |engine| engine.inner.unfinished() == 0);
        assert_eq!(self.world.node(0).puts, 0);
    }

    fn state_requests(&mut self) -> usize {
        (0..3).map(|node| self.world.node(node).requests).sum()
    }
}

#[test]
fn a_document_needs_no_flush_of_its_own() {
    let app = App::new()
        .function("update", update)
        .function("write", |ctx, _| ctx.write("t", "k", document()).map(|()| document()))
        .function("effect", |ctx, _| Ok(ctx.side_effect(document)?.to_vec()))
        .function("five", |ctx, _| {
            ctx.transaction(|txn| (0..5_u8).try_for_each(|key| txn.write("t", [key], document())))?;
            Ok(document())
        });
    let mut engine = start(app);
    for function in ["update", "write", "five"] {
        engine.call_with_flushes(keyed(function, "1", b""), &[1]);
    }
    engine.call_with_flushes(keyed("effect", "1", b""), &[1, 1]);
}

#[test]
fn the_most_writes_with_the_longest_keys_and_input_fit_at_any_size() {
    let keys = || (0..).take(narrow::WRITES_MAX).map(|key: u8| [key; KEY_MAX_BYTES]);
    for len in [SHORT_MAX_BYTES, 2550, 2600, INLINE_MAX_BYTES] {
        let are_written = move |ctx: &mut Ctx, byte: u8| {
            for key in keys() {
                assert_eq!(ctx.read("t", key)?.as_deref(), Some(&vec![byte; len][..]));
            }
            Ok(Vec::new())
        };
        let batch = Function::new("batch", move |ctx, _| {
            keys().try_for_each(|key| ctx.write("t", key, vec![1; len]))?;
            are_written(ctx, 1)
        });
        let mut engine =
            start(App::new().function_with(batch.batched()).function("txn", move |ctx, _| {
                ctx.transaction(|txn| {
                    keys().try_for_each(|key| txn.write("t", key, vec![2; len]))
                })?;
                are_written(ctx, 2)
            }));

        let input = vec![0; halfmoon_protocol::INPUT_INLINE_MAX_BYTES];
        assert_eq!(engine.result("batch", "1", &input), b"");
        assert_eq!(engine.world.node(0).puts, 0, "a batch ends when its record is full");
        assert_eq!(engine.result("txn", "1", &input), b"");
        assert_eq!(engine.world.node(0).puts > 0, len >= 2600);
    }
}

#[test]
fn the_first_step_of_a_callee_shares_the_flush_of_the_init() {
    let mut engine = start(App::new().function("update", update).function("f", call_by_name));
    engine.call_with_flushes(keyed("f", "1", b"update"), &[2]);
}

#[test]
fn a_step_that_overtakes_the_init_is_sent_again() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let mut engine = start(App::new().function("f", call_by_name).function("g", move |ctx, _| {
        at_gate.pass();
        update(ctx, &[])
    }));
    engine.world.sequencer().loses_appends = true;
    let seen = engine.world.sequencer().appends_seen;
    let answer = engine.invoke(keyed("f", "1", b"g"));
    engine.until("the Init", |engine| engine.world.sequencer().appends_seen > seen);

    engine.world.sequencer().loses_appends = false;
    gate.open();
    engine.until("the refusal", |engine| engine.counted(|m| &m.appends_conflict_total) == 1);
    engine.world.sequencer().drop_lanes();
    assert!(returned(&engine.answer(answer)).is_some());
    assert_eq!(engine.counted(|m| &m.attempts_total), 1);
}

#[test]
fn a_child_that_ends_at_once_costs_its_parent_no_suspension() {
    let app = App::new()
        .function_with(Function::new("f", call_by_name).waits())
        .function_with(Function::new("child", update).waits())
        .function_with(Function::new("queued", update).queue(Queue::new("q")));
    let mut engine = start(app);
    engine.world.round_ns = 2000;

    let before = engine.end_of_log();
    engine.call_with_flushes(keyed("f", "1", b"child"), &[1; 4]);
    assert_eq!(
        engine.end_of_log() - before,
        5,
        "no mark is deleted, and the Finish forgets the child"
    );

    let parent = keyed("f", "2", b"queued");
    assert!(returned(&engine.call(parent.clone())).is_some());
    let mut own = engine.entries().into_iter().filter(|entry| entry.instance == parent.id);
    assert!(!own.any(|entry| matches!(entry.body, Body::Suspend { .. })));
}

#[test]
fn a_new_key_needs_no_question_and_an_old_one_gets_its_result() {
    let mut engine = start(App::new().function("f", |ctx, _| Ok(ctx.uuid()?.to_string().into())));
    let old = engine.result("f", "old", b"");
    engine.until("the Finish", |engine| engine.inner.unfinished() == 0);
    let end = engine.end_of_log();
    engine.world.log.borrow_mut().trim(end + 1);

    // A new engine has to get the earlier keys from the state store.
    let (mut engine, mut keys) = (engine.replaced_by((NodeId(9), Incarnation(1))), 0..1000);
    engine.until("a call without a question", |engine| {
        let before = engine.state_requests();
        engine.result("f", &keys.next().unwrap().to_string(), b"");
        engine.state_requests() == before
    });
    assert_eq!(engine.result("f", "old", b""), old);
}
