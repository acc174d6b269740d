//! Roots that are suspended: at a wait, after failed attempts, or because they hold a log that fills up.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function, Table};
use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_roots::command::{
    Cancelled, Command, Ended, Invoke, Invoked, Resolve, Resolved, Resumed, RootStatus, Wait,
};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::limits::PIECE_BYTES;
use halfmoon_wire::payload::{Body, Entry};
use halfmoon_wire::{Incarnation, InstanceId, NodeId, RecordRef, tag};
use tokio::sync::oneshot;

use super::{Gate, TestEngine, assert_parked, keyed, returned};

pub(super) const HEIR: (NodeId, Incarnation) = (NodeId(10), Incarnation(1));

/// An app with this function as `f`, and its tables. The function `mark` writes the object `k`.
pub(super) fn app_with(function: Function) -> App {
    let app = App::new().table("t").table(Table::new("promises").watched());
    app.function_with(function)
        .function("mark", |ctx, input| ctx.write("t", "k", input).map(|()| Vec::new()))
}

/// Waits for the promise `p`, and returns its value. It calls `mark` if it is cancelled.
fn order() -> App {
    let function = Function::new("f", |ctx, _| {
        ctx.undo("mark", "undone");
        Ok(ctx.promise("promises", "p", None)?.ok_or("no deadline was given")?.to_vec())
    });
    app_with(function.waits())
}

impl TestEngine {
    /// An engine whose storage nodes take values as long as a piece of journals.
    pub(super) fn with_long_values(app: App) -> Self {
        let mut world = World::new();
        (0..3).for_each(|node| world.node(node).staging_bytes = 2 * PIECE_BYTES);
        Self::deployed_in(world, app)
    }

    /// Starts `f`, and does not wait for its result.
    pub(super) fn start(&mut self) -> InstanceId {
        let request = Invoke { wait: Wait::Accepted, ..keyed("f", "key", b"in") };
        let id = request.id;
        assert_eq!(self.call(request), Invoked::Accepted);
        id
    }

    /// Waits until the engine has no root, and trims the whole log.
    pub(super) fn trim_once_suspended(&mut self) {
        self.until("the suspension", |engine| engine.inner.unfinished() == 0);
        let end = self.end_of_log();
        self.world.log.borrow_mut().trim(end + 1);
        self.until("the trimmed log", |engine| engine.inner.log().start().0 == end);
    }

    pub(super) fn end_of(&mut self, id: InstanceId) -> Ended {
        self.until("its end", |engine| matches!(engine.status(id), RootStatus::Ended { .. }));
        let RootStatus::Ended { ended, .. } = self.status(id) else { panic!("it has ended") };
        ended
    }

    pub(super) fn resolve(&mut self, table: &str, value: &[u8]) -> Resolved {
        let (table, key) = (format!("default/{table}"), b"p".to_vec());
        let (reply, answer) = oneshot::channel();
        let request = Resolve { table, key, value: value.to_vec() };
        self.carry_out(Command::Resolve(Box::new(request), reply));
        self.answer(answer)
    }

    /// The records of functions in the log.
    pub(super) fn entries(&self) -> Vec<Entry> {
        let log = self.world.log.borrow();
        let records = log.records.iter().map(|record| RecordRef::parse(&record.bytes).unwrap());
        records.filter_map(|record| Entry::decode(record.payload()).ok()).collect()
    }

    /// Makes the log three quarters full, and more.
    pub(super) fn fill_log(&mut self) {
        self.fill_log_to(80);
    }

    pub(super) fn fill_log_to(&mut self, percent: u64) {
        let end = self.end_of_log();
        for number in end..end + 20 {
            self.result("mark", &number.to_string(), b"filler");
        }
        self.world.kill_sequencer();
        let places = self.inner.log().places().taken * 100 / percent;
        self.world.log.borrow_mut().places_max = Some(places);
        self.world.start_sequencer();
    }
}

#[test]
fn a_root_waits_for_its_promise_without_the_log_and_without_its_engine() {
    let mut engine = TestEngine::new(order());
    let id = engine.start();
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    let RootStatus::Waiting { what, next_in_ms: None, .. } = engine.status(id) else { panic!() };
    assert_eq!(what, "waits for \"p\" in default/promises");
    engine.until("the count", |engine| engine.counted(|m| &m.suspended_waiting) == 1);
    assert_eq!(engine.call(keyed("f", "key", b"other")), Invoked::KeyReused);

    let caller = engine.invoke(keyed("f", "key", b"in"));
    assert_eq!(engine.resolve("t", b"paid"), Resolved::NotWatched);
    let resolved = engine.resolve("promises", b"paid");
    assert_matches!(resolved, Resolved::Yes { .. });
    assert_eq!(engine.resolve("promises", b"paid"), resolved);
    assert_eq!(engine.resolve("promises", b"declined"), Resolved::Otherwise);

    assert_eq!(returned(&engine.answer(caller)), Some(&b"paid"[..]));
    assert_eq!(engine.counted(|m| &m.suspended_waiting), 0);

    // If the marker were deleted before the Wake, a crash in between would leave the root asleep.
    let unmarks =
        |entry: &Entry| matches!(&entry.body, Body::Change { writes } if writes.len() == 1);
    engine.until("the end of the marker", |engine| engine.entries().iter().any(unmarks));
    assert!(
        engine
            .entries()
            .iter()
            .take_while(|entry| !unmarks(entry))
            .any(|entry| entry.body.is_wake())
    );
}

#[test]
fn a_cancelled_sleeper_undoes_its_work_unless_it_is_forced() {
    for is_forced in [false, true] {
        let mut engine = TestEngine::new(order());
        let id = engine.start();
        engine.trim_once_suspended();

        let (reply, answer) = oneshot::channel();
        let cancel = if is_forced { Command::ForceCancel } else { Command::Cancel };
        engine.carry_out(cancel(id, reply));
        assert_matches!(engine.answer(answer), Cancelled::Asked(_));

        assert_eq!(engine.end_of(id) == Ended::Cancelled, is_forced);
        assert_eq!(engine.count_writes(), usize::from(!is_forced));
    }
}

#[test]
fn a_sleep_ends_by_the_clock_of_the_sequencer() {
    let day = Duration::from_hours(24);
    let function = Function::new("f", move |ctx, _| ctx.sleep(day).map(|()| Vec::new()));
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    engine.world.log.borrow_mut().clock_ns += u64::try_from(day.as_nanos()).unwrap() / 2;
    engine.renew_lease();
    assert_matches!(engine.status(id), RootStatus::Waiting { next_in_ms: Some(_), .. });

    engine.world.log.borrow_mut().clock_ns += u64::try_from(day.as_nanos()).unwrap() / 2;
    assert_eq!(engine.end_of(id), Ended::Returned(Vec::new().into()));
    assert_eq!(engine.counted(|m| &m.wakes_total), 1);
}

#[test]
fn only_a_declared_function_waits_and_only_on_a_watched_table() {
    let wait_on = |ctx: &mut Ctx, table: &[u8]| {
        ctx.promise(&String::from_utf8_lossy(table), "p", None).map(|_| Vec::new())
    };
    let app = app_with(Function::new("f", wait_on).waits())
        .function("undeclared", wait_on)
        .function("caller", |ctx, _| Ok(ctx.call("f", "promises")?.to_vec()));
    let mut engine = TestEngine::new(app);

    for (function, table, cause) in [
        ("f", "t", "is not watched"),
        ("undeclared", "promises", "not declared to wait"),
        ("caller", "", "spawn"),
    ] {
        let outcome = engine.call(keyed(function, "key", table.as_bytes()));
        let Invoked::Ended { ended: Ended::Failed(error), .. } = outcome else { panic!() };
        assert!(error.contains(cause), "{error}");
    }
}

/// A function that writes, and then crashes while `is_broken` is set. `runs` counts its attempts.
fn crashing(is_broken: &Arc<AtomicBool>, runs: &Arc<AtomicU32>) -> Function {
    let (is_broken, runs) = (Arc::clone(is_broken), Arc::clone(runs));
    Function::new("f", move |ctx, input| {
        runs.fetch_add(1, Ordering::Relaxed);
        ctx.write("t", "k", input)?;
        if is_broken.load(Ordering::Relaxed) {
            return Err(Error::retry("deliberate failure"));
        }
        Ok(b"out".to_vec())
    })
}

#[test]
fn a_parked_root_stays_parked_after_a_restart_and_goes_on_where_it_was() {
    let (is_broken, runs) = (Arc::new(AtomicBool::new(true)), Arc::default());
    let mut engine = TestEngine::new(app_with(crashing(&is_broken, &runs).max_attempts(2)));
    let id = keyed("f", "key", b"in").id;
    assert_parked(&engine.call(keyed("f", "key", b"in")));
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    engine.renew_lease();
    let RootStatus::Parked { attempts: 2, error, .. } = engine.status(id) else { panic!() };
    assert!(error.contains("deliberate failure"), "{error}");
    assert_eq!(runs.load(Ordering::Relaxed), 2);
    assert_parked(&engine.call(keyed("f", "key", b"in")));

    is_broken.store(false, Ordering::Relaxed);
    let writes_before = engine.count_writes();
    engine.resume(id);
    assert_eq!(engine.end_of(id), Ended::Returned(b"out".to_vec().into()));
    assert_eq!(engine.count_writes(), writes_before);
}

#[test]
fn the_failures_of_a_root_count_on_after_a_restart() {
    let (is_broken, runs) = (Arc::new(AtomicBool::new(true)), Arc::default());
    let mut engine = TestEngine::new(app_with(crashing(&is_broken, &runs).max_attempts(11)));
    let id = engine.start();
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    assert_matches!(engine.status(id), RootStatus::Retrying(_));
    engine.until("the limit", |engine| matches!(engine.status(id), RootStatus::Parked { .. }));
    assert_eq!(runs.load(Ordering::Relaxed), 11);
}

#[test]
fn a_function_that_holds_a_log_which_fills_up_is_ended_and_goes_on_later() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let function = Function::new("f", move |ctx, input| {
        let first = ctx.read("t", "k")?.map(|value| value.to_vec());
        ctx.write("t", "k", input)?;
        at_gate.pass();
        Ok(first.unwrap_or(b"none".to_vec()))
    });
    let mut engine = TestEngine::new(app_with(function.max_attempts(1).isolated()));
    let id = engine.start();
    engine.until_at_gate(&gate, 1);

    engine.fill_log();
    engine.trim_once_suspended();
    let RootStatus::Parked { error, .. } = engine.status(id) else { panic!() };
    assert!(error.contains("kept the log from being trimmed"), "{error}");

    gate.open();
    engine.resume(id);
    assert_eq!(engine.end_of(id), Ended::Returned(b"none".to_vec().into()));
}

/// An engine whose root has written, and is at the gate. After the gate, it fails, and is parked.
fn failing_after(gate: &Gate) -> (TestEngine, InstanceId) {
    let (at_gate, runs) = (gate.clone(), AtomicU32::new(0));
    let function = Function::new("f", move |ctx, input| {
        ctx.write("t", "k", input)?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            at_gate.pass();
        }
        // The error begins as that of a callee in another namespace does.
        Err(Error::retry("[in bank] deliberate failure"))
    });
    let mut engine = TestEngine::new(app_with(function.max_attempts(1)));
    let id = engine.start();
    engine.until_at_gate(gate, 1);
    (engine, id)
}

#[test]
fn an_engine_says_that_it_attempts_the_run_of_another() {
    let gate = Gate::default();
    let mut engine = failing_after(&gate).0.replaced_by(HEIR);
    assert_parked(&engine.call(keyed("f", "key", b"in")));
    assert!(engine.entries().iter().any(|entry| entry.body == Body::Rival));
    gate.open();
}

#[test]
fn a_failed_root_with_a_rival_is_not_suspended() {
    let gate = Gate::default();
    let (mut engine, id) = failing_after(&gate);
    let run = engine.entries().iter().find(|entry| entry.instance == id).unwrap().run;
    engine.append_at(
        tag::rivals(run),
        0,
        &Entry { instance: id, run, init: None, argument_hash: None, body: Body::Rival },
    );

    gate.open();
    engine.until("its rest", |engine| engine.inner.resting() == 1);
    assert_eq!(engine.counted(|m| &m.suspensions_total), 0);
}

#[test]
fn a_root_that_another_engine_has_attempted_is_set_aside_before_the_log_is_full() {
    let gate = Gate::default();
    let (engine, id) = failing_after(&gate);

    // The first engine may have made log-free writes of which this one knows nothing.
    let mut engine = engine.replaced_by(HEIR);
    engine.world.log.borrow_mut().evict((ENGINE, INCARNATION), HEIR);
    engine.until("the limit", |engine| matches!(engine.status(id), RootStatus::Parked { .. }));
    engine.renew_lease();
    assert_eq!(engine.inner.unfinished(), 1);

    engine.fill_log();
    engine.trim_once_suspended();
    let (reply, answer) = oneshot::channel();
    engine.carry_out(Command::Resume(id, None, reply));
    assert_eq!(engine.answer(answer), Resumed::SetAside);

    engine.cancel(id);
    engine.rounds(100);
    let RootStatus::Parked { error, .. } = engine.status(id) else { panic!("it cannot undo") };
    let (namespaces, text) = halfmoon_roots::sources::split(&error);
    assert!(namespaces == ["bank"] && text.starts_with("it is set aside"), "{error}");
    let (reply, cancelled) = oneshot::channel();
    engine.carry_out(Command::ForceCancel(id, reply));
    engine.answer(cancelled);
    assert_eq!(engine.end_of(id), Ended::Cancelled);
    gate.open();
}

#[test]
fn the_markers_that_nobody_watches_are_deleted_together() {
    let charge = Function::new("f", |ctx, _| {
        ctx.transaction(|txn| (0..20).try_for_each(|key| txn.write("promises", [key], "1")))?;
        Ok(Vec::new())
    });
    let mut engine = TestEngine::new(app_with(charge));
    engine.until("the census", |engine| engine.inner.unfinished_of_cluster() == 0);
    engine.result("f", "key", b"");
    engine.until("the sweep", |engine| engine.wait_keys().is_empty());
    let changes = engine.entries().into_iter().filter(|it| matches!(it.body, Body::Change { .. }));
    assert_eq!(changes.count(), 1);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("EachMarkerUrgent", the_markers_that_nobody_watches_are_deleted_together),
        (
            "HeirSuspends",
            a_root_that_another_engine_has_attempted_is_set_aside_before_the_log_is_full,
        ),
        ("RivalUnannounced", an_engine_says_that_it_attempts_the_run_of_another),
        ("UnmarkBeforeWake", a_root_waits_for_its_promise_without_the_log_and_without_its_engine),
    ]);
}
