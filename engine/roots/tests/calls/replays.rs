//! Instances with more steps than an engine has in memory.

use std::time::Duration;

use halfmoon::{Ctx, Function, Result};
use halfmoon_client::Limits;
use halfmoon_client::testing::World;
use halfmoon_wire::InstanceId;
use halfmoon_wire::limits::INLINE_MAX_BYTES;

use super::launches::returns;
use super::suspended::app_with;
use super::{Gate, TestEngine};

/// The number of steps. The engine has 1 MiB of the log in memory, so fewer than half of them.
const STEPS: u8 = 80;
const TIME_LIMIT: Duration = Duration::from_mins(1);

/// Makes the steps, and fails once. The second attempt waits at the gate before it replays them.
fn long_function(gate: &Gate, sent: &Gate) -> impl Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + use<> {
    let (gate, sent) = (gate.clone(), sent.clone());
    move |ctx, _| {
        let is_first = sent.arrived() == 0;
        if !is_first {
            gate.pass();
        }
        for number in 0..STEPS {
            let document = ctx.side_effect(|| {
                sent.pass();
                vec![number; INLINE_MAX_BYTES]
            })?;
            assert_eq!(document.last(), Some(&number));
        }
        assert!(!is_first, "the first attempt fails");
        Ok(b"done".to_vec())
    }
}

/// An engine in which the second attempt of a root, or of its callee, has come to the gate.
fn before_replay(is_callee: bool, gate: &Gate, sent: &Gate) -> (TestEngine, InstanceId) {
    let long = |name| Function::new(name, long_function(gate, sent)).timeout(TIME_LIMIT);
    let app = match is_callee {
        true => app_with(long("g")).function("f", |ctx, _| Ok(ctx.call("g", "")?.to_vec())),
        false => app_with(long("f")),
    };
    let world = World::with(|_| {}, Limits { cache_bytes: 0, ..Limits::default() });
    let mut engine = TestEngine::deployed_in(world, app);
    let id = engine.start();
    engine.until_at_gate(gate, 1);
    (engine, id)
}

/// How often the storage nodes were asked for records.
fn log_reads(engine: &mut TestEngine) -> usize {
    (0..3).map(|node| engine.world.node(node).log_reads).sum()
}

#[test]
fn steps_are_read_only_when_the_function_comes_to_them() {
    for is_callee in [false, true] {
        let (gate, sent) = (Gate::default(), Gate::new_open());
        let (mut engine, id) = before_replay(is_callee, &gate, &sent);
        assert!(log_reads(&mut engine) < 16, "the start of an attempt has read its steps");

        gate.open();
        assert_eq!((engine.end_of(id), sent.arrived()), (returns("done"), STEPS.into()));
        let reads = log_reads(&mut engine);
        assert!(reads > usize::from(STEPS) / 2, "the steps were in memory");
        engine.status(id);
        assert!(log_reads(&mut engine) < reads + 8, "a question for the end has read all steps");
    }
}

#[test]
fn the_waits_for_recorded_steps_do_not_count_towards_the_time_limit() {
    let (gate, sent) = (Gate::default(), Gate::new_open());
    let (mut engine, id) = before_replay(false, &gate, &sent);
    (0..3).for_each(|node| engine.world.node(node).slow = 4);
    gate.open();

    let (began_ns, mut seen) = (engine.world.now_ns, engine.world.driver.metrics().remote_records);
    engine.until("the end of the replay", |engine| {
        // Each record takes two seconds.
        let fetched = engine.world.driver.metrics().remote_records;
        engine.world.now_ns += (fetched - std::mem::replace(&mut seen, fetched)) * 2_000_000_000;
        assert_eq!(gate.arrived(), 1, "the attempt has run out of time");
        engine.inner.unfinished() == 0
    });
    assert!(Duration::from_nanos(engine.world.now_ns - began_ns) > TIME_LIMIT);
    assert_eq!(engine.end_of(id), returns("done"));
}
