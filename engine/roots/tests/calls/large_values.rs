//! Large values that functions write. The engine does not copy them: they go to storage from the worker's own
//! memory. Also the limits for what one call holds in the engine.

use halfmoon::{App, Function, Table};
use halfmoon_transport::memory;

use super::{Gate, TestEngine, keyed, returned, unkeyed};

const LEN: usize = 500_000;
const MIB: usize = 1024 * 1024;

/// A function that writes a large value, whose bytes are all 7, and returns its input.
fn storing() -> App {
    App::new().table("t").function("f", |ctx, input| {
        ctx.write("t", "k", vec![7; LEN])?;
        Ok(input.to_vec())
    })
}

/// Counts the nodes that have the value. Checks that none has a damaged one.
fn count_copies(engine: &mut TestEngine) -> usize {
    let mut count = 0;
    for node in 0..3 {
        let mut has_value = false;
        for value in engine.world.node(node).store.values.values() {
            if value.len() == LEN {
                assert!(value.iter().all(|byte| *byte == 7), "node {node} has a damaged value");
                has_value = true;
            }
        }
        count += usize::from(has_value);
    }
    count
}

#[test]
fn a_worker_gets_its_buffer_back_once_the_third_node_has_the_value() {
    let mut engine = TestEngine::new(storing());
    engine.world.node(2).slow = 2_000;
    assert_eq!(returned(&engine.call(unkeyed("f", b"in"))), Some(&b"in"[..]));
    assert_eq!(engine.counted(|m| &m.value_buffers_lent), 1, "the third node has not answered");
    engine.until("the buffer's return", |engine| engine.counted(|m| &m.value_buffers_lent) == 0);
    assert_eq!(count_copies(&mut engine), 3);
    assert_eq!(engine.counted(|m| &m.value_bytes_copied_out_total), 0);
}

#[test]
fn a_worker_that_changes_a_value_after_its_write_is_killed() {
    let mut engine = TestEngine::new(storing());
    // The nodes refuse the write, so the engine has to send the value again.
    (0..3).for_each(|node| engine.world.node(node).failing = true);
    let answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until("the write", |engine| engine.counted(|m| &m.value_buffers_lent) == 1);

    // The test changes the value, as the worker could. The first third of an arena is the engine's part, and
    // the worker's first value lies right after it.
    let arenas = engine.arenas.borrow().clone();
    for arena in arenas {
        let first_value = (arena.len_bytes() / 3) as u64;
        memory::copy_in(arena.words(), first_value + 1000, b"changed").unwrap();
    }

    (0..3).for_each(|node| engine.world.node(node).failing = false);
    assert_eq!(returned(&engine.answer(answer)), Some(&b"in"[..]), "another worker succeeds");
    assert!(count_copies(&mut engine) >= 2);
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 1);
    assert_eq!(engine.counted(|m| &m.attempts_total), 2);
}

#[test]
fn beyond_the_budget_of_locked_arenas_a_value_is_copied_to_its_worker() {
    for (budget_bytes, landed) in [(0, 0), (halfmoon_channel::limits::ARENA_BYTES_DEFAULT, 1)] {
        let app =
            storing().function("read", |ctx, _| Ok(ctx.read("t", "k")?.unwrap()[..2].to_vec()));
        let mut engine = TestEngine::new(app);
        engine.workers.limit_locked_arenas(Some(budget_bytes));
        engine.call(unkeyed("f", b"in"));
        engine
            .until("the buffer's return", |engine| engine.counted(|m| &m.value_buffers_lent) == 0);

        for _ in 0..2 {
            assert_eq!(returned(&engine.call(unkeyed("read", b""))), Some(&[7, 7][..]));
        }
        assert_eq!(engine.counted(|m| &m.values_landed_total), landed);
    }
}

/// The number of values in the state store of the first node.
fn count_stored(engine: &mut TestEngine) -> usize {
    engine.world.node(0).store.values.len()
}

#[test]
fn a_transaction_holds_only_its_first_large_values_in_the_engine() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = App::new().table(Table::new("t").transactional()).function("f", move |ctx, _| {
        let own = ctx.transaction(|txn| {
            txn.write("t", "a", vec![0; 16 * MIB])?;
            txn.write("t", "b", vec![2; LEN])?;
            txn.write("t", "b", vec![3; LEN])?;
            let own = txn.read("t", "b")?.unwrap()[0];
            at_gate.pass();
            // The storage nodes of a test take no value of more than 1 MiB.
            txn.write("t", "a", vec![1; LEN])?;
            Ok(own)
        })?;
        let first = ctx.read("t", "a")?.unwrap()[0];
        Ok(vec![own, first, ctx.read("t", "b")?.unwrap()[0]])
    });

    let mut engine = TestEngine::new(app);
    let answer = engine.invoke(unkeyed("f", b""));
    engine.until_at_gate(&gate, 1);
    engine.until("both values of `b`", |engine| count_stored(engine) == 2);
    gate.open();
    assert_eq!(returned(&engine.answer(answer)), Some(&[3, 1, 3][..]));
}

#[test]
fn large_results_of_many_callees_wait_in_the_state_store_until_they_are_joined() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    // The callees run one after the other. The first two fill the room for results.
    let callee = Function::new("g", |_, input| {
        Ok(vec![input[0]; if input[0] < 3 { 16 * MIB } else { LEN }])
    });
    let app = App::new().function_with(callee.concurrency(1)).function("f", move |ctx, _| {
        let calls = [1, 2, 3].map(|byte| ctx.begin_call("g", [byte]));
        at_gate.pass();
        calls.into_iter().map(|call| Ok(ctx.join(call?)?[0])).collect()
    });

    let mut engine = TestEngine::new(app);
    let answer = engine.invoke(unkeyed("f", b""));
    engine.until("the last result", |engine| count_stored(engine) == 1);
    gate.open();
    assert_eq!(returned(&engine.answer(answer)), Some(&[1, 2, 3][..]));
}

#[test]
fn a_call_waits_while_the_inputs_of_earlier_ones_fill_their_room() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let callee = Function::new("g", move |_, input| {
        at_gate.pass();
        Ok(input[..1].to_vec())
    });
    let app = App::new().function_with(callee.concurrency(1)).function("f", |ctx, _| {
        let mut calls = Vec::new();
        for byte in 0..8 {
            calls.push(ctx.begin_call("g", vec![byte; 8 * MIB])?);
            // The answer to this frees the buffer of the input.
            ctx.random()?;
        }
        calls.push(ctx.begin_call("g", [8])?);
        calls.into_iter().map(|call| Ok(ctx.join(call)?[0])).collect()
    });

    let mut engine = TestEngine::new(app);
    let answer = engine.invoke(unkeyed("f", b""));
    engine.until("eight calls", |engine| engine.counted(|m| &m.calls_total) >= 8);
    engine.rounds(1000);
    assert_eq!(engine.counted(|m| &m.calls_total), 8);
    gate.open();
    assert_eq!(returned(&engine.answer(answer)), Some(&[0, 1, 2, 3, 4, 5, 6, 7, 8][..]));
}
