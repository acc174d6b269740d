//! Workers that do not answer, and workers that are not needed any more.

use std::assert_matches;
use std::time::Duration;

use halfmoon::{App, Function};
use halfmoon_registry::manifest::Version;
use halfmoon_roots::command::{Invoked, RootStatus};
use halfmoon_workers::pool::PoolConfig;

use super::{Gate, Setup, TestEngine, keyed, returned, unkeyed};

/// A function that waits at the gate for longer than its time limit. If it has an input, it writes first.
fn hanging(gate: &Gate) -> App {
    let gate = gate.clone();
    let function = Function::new("f", move |ctx, input| {
        if !input.is_empty() {
            ctx.write("t", "k", input)?;
        }
        gate.pass();
        Ok(b"out".to_vec())
    });
    let function = function.timeout(Duration::from_secs(3)).max_attempts(3);
    App::new().table("t").function_with(function)
}

#[test]
fn a_worker_that_never_says_hello_is_killed() {
    let function = Function::new("f", |_, _| Ok(vec![])).max_attempts(2);
    let mut engine = TestEngine::new(App::new().function_with(function));
    engine.control.start_takes.set(Duration::MAX);
    let outcome = engine.call(unkeyed("f", b""));
    let Invoked::GaveUp { error } = &outcome else { panic!("{outcome:?}") };
    assert!(error.contains("no hello"), "{error}");
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 2);

    engine.control.start_takes.take();
    assert_eq!(returned(&engine.call(unkeyed("f", b""))), Some(&b""[..]));
}

#[test]
fn a_worker_that_is_slow_to_start_gets_more_time_at_each_start() {
    let mut engine = TestEngine::new(App::new().function("f", |_, _| Ok(vec![])));
    engine.control.start_takes.set(Duration::from_secs(30));
    assert_eq!(returned(&engine.call(unkeyed("f", b""))), Some(&b""[..]));
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 2);
}

#[test]
fn a_bundle_has_a_minute_for_its_first_start() {
    let mut engine = TestEngine::new(App::new().function("f", |_, _| Ok(vec![])));
    // A bundle is stored as a directory.
    let stored =
        engine.directory.path().join("binaries").join(Version::of(super::BINARY).to_string());
    std::fs::remove_file(&stored).unwrap();
    std::fs::create_dir(&stored).unwrap();

    engine.control.start_takes.set(Duration::from_secs(59));
    assert_eq!(returned(&engine.call(unkeyed("f", b""))), Some(&b""[..]));
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 0);
}

#[test]
fn the_time_in_which_the_engine_stands_still_counts_against_no_function() {
    const STILL_NS: u64 = 12_000_000_000;
    let gate = Gate::default();
    let mut engine = TestEngine::new(hanging(&gate));
    let outcome = engine.invoke(unkeyed("f", b""));
    engine.until_at_gate(&gate, 1);

    engine.world.now_ns += STILL_NS;
    engine.inner.note_standstill(STILL_NS);
    engine.rounds(10);
    gate.open();
    assert!(returned(&engine.answer(outcome)).is_some());
    assert_eq!(engine.counted(|m| &m.attempts_total), 1);
}

#[test]
fn each_planted_bug_is_found() {
    let test = the_time_in_which_the_engine_stands_still_counts_against_no_function;
    halfmoon_wire::broken::assert_found(&[("OwnPauseCounts", test)]);
}

#[test]
fn a_root_that_hangs_without_an_effect_is_given_up_after_its_last_attempt() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(hanging(&gate));
    let outcome = engine.call(unkeyed("f", b""));
    let Invoked::GaveUp { error } = &outcome else { panic!("{outcome:?}") };
    assert!(error.contains("did not end within 3000 ms"), "{error}");
    assert_eq!(engine.counted(|m| &m.attempts_total), 3);
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 3);
}

#[test]
fn a_root_that_hangs_after_a_write_is_parked_and_goes_on_when_it_is_resumed() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(hanging(&gate));
    let request = keyed("f", "key", b"v");
    let id = request.id;
    let outcome = engine.call(request);
    let Invoked::Parked { error } = &outcome else { panic!("{outcome:?}") };
    assert!(error.contains("did not end within 3000 ms"), "{error}");
    assert_matches!(engine.status(id), RootStatus::Parked { attempts: 3, .. });
    assert_eq!(engine.counted(|m| &m.parked), 1);

    gate.open();
    engine.resume(id);
    assert_eq!(returned(&engine.call(keyed("f", "key", b"v"))), Some(&b"out"[..]));
    engine.until("its Finish", |engine| engine.inner.unfinished_of_cluster() == 0);
    assert_eq!(engine.counted(|m| &m.parked), 0);
}

#[test]
fn an_idle_worker_that_is_stopped_does_not_count_as_dead_or_killed() {
    let app = App::new().function("f", |_, _| Ok(vec![]));
    let (workers_min, idle_for) = (0, Duration::from_secs(1));
    let pool = PoolConfig { workers_min, idle_for, ..PoolConfig::for_cores(2) };
    let mut engine = TestEngine::new(Setup { pool, ..app.into() });
    assert!(returned(&engine.call(unkeyed("f", b""))).is_some());
    engine.until("no worker", |engine| engine.counted(|m| &m.workers) == 0);
    assert_eq!(engine.counted(|m| &m.workers_died_total), 0);
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 0);
}
