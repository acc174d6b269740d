//! Large values that functions write. The engine does not copy them: they go to storage from the worker's own
//! memory.

use halfmoon::App;
use halfmoon_transport::memory;

use super::{TestEngine, keyed, returned, unkeyed};

const LEN: usize = 500_000;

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
    engine.mute_storage();
    let answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until("the write", |engine| engine.counted(|m| &m.value_buffers_lent) == 1);

    // The test changes the value, as the worker could. The first third of an arena is the engine's part, and
    // the worker's first value lies right after it.
    let arenas = engine.arenas.borrow().clone();
    for arena in arenas {
        let first_value = (arena.len_bytes() / 3) as u64;
        memory::copy_in(arena.words(), first_value + 1000, b"changed").unwrap();
    }

    engine.unmute_storage();
    assert_eq!(returned(&engine.answer(answer)), Some(&b"in"[..]), "another worker succeeds");
    assert!(count_copies(&mut engine) >= 2);
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 1);
    assert_eq!(engine.counted(|m| &m.attempts_total), 2);
}
