//! Roots whose journals do not fit into an image.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::{App, Function};
use halfmoon_roots::command::{Command, Ended};
use halfmoon_wire::limits::PIECE_BYTES;
use halfmoon_wire::{InstanceId, wait};
use tokio::sync::oneshot;

use super::TestEngine;
use super::launches::{HOUR_NS, returns};
use super::suspended::{HEIR, app_with};

/// The number of side effects before each of two waits. Each has half a piece as its result.
const EFFECTS: u8 = 3;

/// `sent` counts the side effects. The result is the sum of their last bytes.
fn app(sent: &Arc<AtomicU32>) -> App {
    let sent = Arc::clone(sent);
    let function = Function::new("f", move |ctx, _| {
        let mut sum = 0;
        for number in 1..=2 * EFFECTS {
            let send = || {
                sent.fetch_add(1, Ordering::Relaxed);
                vec![number; PIECE_BYTES / 2]
            };
            sum += ctx.side_effect(send)?.last().ok_or("the result is empty")?;
            if number == EFFECTS {
                ctx.sleep(Duration::from_nanos(HOUR_NS))?;
            }
        }
        ctx.promise("promises", "p", None)?;
        Ok(sum.to_string().into())
    });
    app_with(function.waits().timeout(Duration::from_mins(10)))
}

/// An engine whose root sleeps for the first time.
fn sleeping(sent: &Arc<AtomicU32>) -> (TestEngine, InstanceId) {
    let mut engine = TestEngine::with_long_values(app(sent));
    let id = engine.start();
    engine.trim_once_suspended();
    (engine, id)
}

#[test]
fn a_root_is_woken_from_its_pieces_and_writes_only_those_that_change() {
    let sent = Arc::default();
    let (engine, id) = sleeping(&sent);
    let mut engine = engine.replaced_by(HEIR);
    engine.pass(HOUR_NS);
    engine.until("the second wait", |engine| engine.counted(|m| &m.suspensions_total) == 1);
    engine.trim_once_suspended();
    engine.resolve("promises", b"");
    assert_eq!((engine.end_of(id), sent.load(Ordering::Relaxed)), (returns("21"), 6));
    engine.until("an empty wait table", |engine| engine.wait_keys().is_empty());

    let entries = engine.entries();
    let writes = entries.iter().flat_map(|entry| entry.writes());
    let pieces = writes
        .filter(|(object, value)| object.key.first() == Some(&wait::PIECE) && value.is_some());
    let numbers: Vec<_> = pieces.filter_map(|(object, _)| object.key.last().copied()).collect();
    assert_eq!(numbers, [0, 1, 2, 1, 2, 3]);
}

#[test]
fn a_root_that_is_forced_to_end_leaves_no_piece() {
    let (mut engine, id) = sleeping(&Arc::default());
    engine.carry_out(Command::ForceCancel(id, oneshot::channel().0));
    assert_eq!(engine.end_of(id), Ended::Cancelled);
    engine.until("an empty wait table", |engine| engine.wait_keys().is_empty());
}
