//! Engines whose log was trimmed. What the log said before is in the state store.

use halfmoon::App;
use halfmoon_client::testing::ENGINE;
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_roots::command::Invoked;
use halfmoon_roots::describe;
use halfmoon_wire::{Incarnation, tag};

use super::{BINARY, Gate, TestEngine, keyed, returned, unkeyed};

/// The functions `write` and `read`, for one value.
fn app() -> App {
    App::new()
        .table("t")
        .function("write", |ctx, input| {
            ctx.write("t", "k", input)?;
            Ok(b"written".to_vec())
        })
        .function("read", |ctx, _| {
            Ok(ctx.read("t", "k")?.map_or_else(|| b"none".to_vec(), |value| value.to_vec()))
        })
}

impl TestEngine {
    /// Calls a function, and returns its result.
    pub(super) fn result(&mut self, function: &str, key: &str, input: &[u8]) -> Vec<u8> {
        let outcome = self.call(keyed(function, key, input));
        returned(&outcome).unwrap_or_else(|| panic!("{outcome:?}")).to_vec()
    }

    /// Trims all that is in the log now.
    pub(super) fn trim(&mut self) {
        self.until("the end of all roots", |engine| engine.inner.unfinished_of_cluster() == 0);
        let end = self.end_of_log();
        self.world.log.borrow_mut().trim(end + 1);
        self.until("the trimmed log", |engine| engine.inner.log().start().0 == end);
    }

    /// Counts the writes of the value `k` in the log.
    pub(super) fn count_writes(&self) -> usize {
        let tag = tag::object(&names::table(DEFAULT_NAMESPACE, "t"), b"k");
        let log = self.world.log.borrow();
        log.records.iter().filter(|record| record.tags.contains(&tag)).count()
    }
}

#[test]
fn an_engine_that_starts_on_a_trimmed_log_has_its_values_results_and_functions() {
    let mut engine = TestEngine::new(app());
    for (key, value) in [("1", "one"), ("2", "two")] {
        assert_eq!(engine.result("write", key, value.as_bytes()), b"written");
    }
    engine.trim();
    assert_eq!(engine.result("read", "a", b""), b"two", "the engine's index still has it");

    let mut engine = engine.replaced_by((ENGINE, Incarnation(2)));
    assert!(engine.inner.log().index_start().0 > 0);
    assert_eq!(engine.result("read", "b", b""), b"two");
    assert_eq!(engine.result("write", "1", b"one"), b"written", "this is the kept result");
    assert_eq!(engine.call(keyed("write", "1", b"other")), Invoked::KeyReused);
    assert_eq!(engine.count_writes(), 2);
    assert_eq!(engine.result("write", "3", b"three"), b"written");
    assert_eq!(engine.result("read", "c", b""), b"three");

    // The last deployment is trimmed, and the next one has to come after it.
    let manifest = engine.app.manifest();
    engine.deploy(&manifest, None, BINARY);
}

#[test]
fn a_root_starts_again_if_the_log_is_trimmed_beyond_its_cursor() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = app().function("late", move |ctx, _| {
        at_gate.pass();
        Ok(ctx.read("t", "k")?.map_or_else(|| b"none".to_vec(), |value| value.to_vec()))
    });
    let mut engine = TestEngine::new(app);
    engine.result("write", "1", b"one");
    engine.trim();
    let mut engine = engine.replaced_by((ENGINE, Incarnation(2)));

    let late = engine.invoke(unkeyed("late", b""));
    engine.until_at_gate(&gate, 1);
    engine.result("write", "2", b"two");
    // The log is trimmed although the root is not finished, as after a long silence of its engine.
    let end = engine.end_of_log();
    engine.world.log.borrow_mut().trim(end + 1);
    gate.open();
    assert_eq!(returned(&engine.answer(late)), Some(&b"two"[..]));
    assert_eq!(gate.arrived(), 2);
}

#[test]
fn the_status_names_the_root_that_keeps_the_log_from_being_trimmed() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = app().function("long", move |ctx, _| {
        ctx.write("t", "long", b"")?;
        at_gate.pass();
        Ok(Vec::new())
    });

    let mut engine = TestEngine::new(app);
    let long = keyed("long", "key", b"");
    let (id, answer) = (long.id, engine.invoke(long));
    engine.until_at_gate(&gate, 1);

    let horizon = engine.inner.least_horizon().unwrap();
    engine.world.log.borrow_mut().trim(horizon.0);
    engine.until("the safe point", |engine| engine.inner.log().safe_point() == horizon);

    let log = describe(&engine.inner).log;
    let holder = log.held_by.unwrap();
    assert_eq!(holder.id, id.to_string());
    assert_eq!(holder.function.unwrap(), "long");
    assert_eq!(holder.engine, ENGINE.0);
    assert_eq!(log.records, engine.inner.log().applied().0 - engine.inner.log().start().0);

    gate.open();
    engine.answer(answer);
}
