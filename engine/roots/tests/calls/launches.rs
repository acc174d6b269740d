//! Roots that begin later, as children or by a schedule, and those that fail unnoticed or only wait their
//! turn.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use halfmoon::{Ctx, Error, Function, Result};
use halfmoon_roots::command::{
    Cancelled, Command, Ended, Filter, Invoke, Invoked, Restarted, RootStatus, State, Wait,
};
use halfmoon_wire::{InstanceId, wait};
use tokio::sync::oneshot;

use super::suspended::{HEIR, app_with};
use super::{Gate, TestEngine, keyed};

pub(super) const HOUR_NS: u64 = 3600 * 1_000_000_000;

impl TestEngine {
    pub(super) fn pass(&mut self, time_ns: u64) {
        self.world.log.borrow_mut().clock_ns += time_ns;
        self.renew_lease();
    }

    fn start_at(&mut self, key: &str, at_ns: u64) -> InstanceId {
        let request =
            Invoke { wait: Wait::Accepted, start_at_ns: Some(at_ns), ..keyed("f", key, b"in") };
        let id = request.id;
        assert_eq!(self.call(request), Invoked::Accepted);
        id
    }

    /// The keys that the wait table has, according to the log.
    pub(super) fn wait_keys(&self) -> BTreeSet<Vec<u8>> {
        let mut keys = BTreeSet::new();
        for entry in self.entries() {
            for (object, value) in
                entry.writes().filter(|(object, _)| *object.table == *wait::TABLE)
            {
                if value.is_some() {
                    keys.insert(object.key.to_vec())
                } else {
                    keys.remove(&*object.key)
                };
            }
        }
        keys
    }

    fn listed(&mut self, state: State) -> Vec<String> {
        let filter = Filter {
            states: vec![state],
            function: None,
            namespaces: None,
            limit: 10,
            ids: None,
            with_suspended: true,
        };
        self.list(filter).listed.into_iter().map(|root| root.id).collect()
    }
}

pub(super) fn returns(text: &str) -> Ended {
    Ended::Returned(text.as_bytes().to_vec().into())
}

#[test]
fn a_delayed_start_begins_at_its_time_with_the_version_of_that_time_unless_it_is_cancelled() {
    let function =
        Function::new("f", |ctx, input| ctx.write("later", "k", input).map(|()| input.to_vec()));
    let mut engine = TestEngine::new(app_with(function));
    let at_ns = engine.world.log.borrow().clock_ns + HOUR_NS;
    let (id, cancelled) = (engine.start_at("1", at_ns), engine.start_at("2", at_ns));
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    engine.pass(HOUR_NS / 2);
    let RootStatus::Waiting { what, next_in_ms: Some(_), .. } = engine.status(id) else { panic!() };
    assert_eq!(what, "waits for its start");
    engine.cancel(cancelled);
    assert_eq!(engine.end_of(cancelled), Ended::Cancelled);

    // Only this version declares the table.
    engine.deploy(&engine.app.clone().table("later").manifest(), None, b"another binary");
    engine.pass(HOUR_NS / 2);
    assert_eq!(engine.end_of(id), returns("in"));
}

/// Waits for the promise `p`. It writes `k` if it is cancelled.
fn child(ctx: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    ctx.undo("mark", "undone");
    Ok(ctx.promise("promises", "p", None)?.ok_or("no deadline was given")?.to_vec())
}

/// An engine whose function `f` begins a child, and sleeps for an hour before it joins the child.
fn with_family() -> (TestEngine, InstanceId) {
    let parent = Function::new("f", |ctx, _| {
        let child = ctx.begin_call("child", "")?;
        ctx.sleep(Duration::from_nanos(HOUR_NS))?;
        Ok(ctx.join(child)?.to_vec())
    });
    let app = app_with(parent.waits()).function_with(Function::new("child", child).waits());
    let read = |ctx: &mut Ctx, _: &[u8]| {
        Ok(ctx.read("t", "k")?.map(|mark| mark.to_vec()).unwrap_or_default())
    };

    let mut engine = TestEngine::new(app.function("read", read));
    let id = engine.start();
    engine.until("two sleepers", |engine| engine.counted(|m| &m.suspended_waiting) == 2);
    (engine, id)
}

#[test]
fn the_end_of_a_child_is_kept_for_as_long_as_its_parent_sleeps() {
    let (mut engine, id) = with_family();
    engine.resolve("promises", b"paid");
    engine.until("the child's end", |engine| engine.counted(|m| &m.suspended_waiting) == 1);
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    engine.pass(HOUR_NS);
    assert_eq!(engine.end_of(id), returns("paid"));
    engine.until("an empty wait table", |engine| engine.wait_keys().is_empty());
}

#[test]
fn a_cancelled_parent_cancels_its_child_and_waits_for_it() {
    let (mut engine, id) = with_family();
    engine.cancel(id);
    assert_matches!(engine.end_of(id), Ended::CancelledWith(_));
    assert_eq!(engine.result("read", "1", b"")[..], b"undone"[..]);
    engine.until("an empty wait table", |engine| engine.wait_keys().is_empty());
}

#[test]
fn the_child_of_a_parent_that_was_forced_to_end_runs_on_and_leaves_nothing() {
    let (mut engine, id) = with_family();
    engine.carry_out(Command::ForceCancel(id, oneshot::channel().0));
    assert_eq!(engine.end_of(id), Ended::Cancelled);
    engine.until("the parent's Finish", |engine| engine.inner.unfinished() == 0);
    assert_eq!(engine.listed(State::Waiting).len(), 1);

    engine.resolve("promises", b"paid");
    engine.until("an empty wait table", |engine| engine.wait_keys().is_empty());
}

#[test]
fn a_schedule_runs_its_missed_times_in_order_and_not_while_the_cluster_is_paused() {
    let function =
        Function::new("f", |ctx, planned| ctx.write("t", planned, "").map(|()| Vec::new()));
    let mut engine = TestEngine::new(app_with(function.schedule("*/10 * * * *", "Asia/Kolkata")));
    let runs = |engine: &TestEngine| {
        engine.entries().iter().filter(|entry| entry.body.detached().is_some()).count()
    };
    engine.until("the plan", |engine| !engine.wait_keys().is_empty());

    engine.inner.pause();
    engine.pass(5 * HOUR_NS / 6);
    let looked_ns = engine.inner.executor().now_ns() + 2 * 60_000_000_000;
    engine.until("two minutes", |engine| engine.inner.executor().now_ns() > looked_ns);
    assert_eq!(runs(&engine), 0);

    engine.inner.end_pause();
    engine.until("the runs", |engine| runs(engine) == 5);
    let entries = engine.entries();
    let inputs =
        entries.iter().filter_map(|entry| Some(format!("{:?}", entry.body.detached()?.input)));
    assert!(inputs.is_sorted_by(|one, next| one < next));
    let (reply, schedules) = oneshot::channel();
    engine.carry_out(Command::ListSchedules(reply));
    let schedule = engine.answer(schedules).unwrap().schedules.remove(0);
    let next_ns = halfmoon_registry::calendar::parse_time(&schedule.next.unwrap()).unwrap();
    assert!(next_ns > engine.world.log.borrow().clock_ns);
    assert_eq!(engine.end_of(schedule.last.unwrap().parse().unwrap()), returns(""));
}

#[test]
fn a_schedule_may_want_only_the_latest_of_its_missed_times() {
    let function = Function::new("f", |_, planned| Ok(planned.to_vec()));
    let app = app_with(function.schedule("0 * * * *", "UTC").latest_only());
    let mut engine = TestEngine::new(app);
    engine.until("the plan", |engine| !engine.wait_keys().is_empty());
    engine.pass(5 * HOUR_NS);
    // The engine reads a plan once a minute.
    engine.world.now_ns += HOUR_NS / 60;
    let run =
        |engine: &TestEngine| engine.entries().iter().find_map(|it| Some(it.body.detached()?.root));
    engine.until("the run", |engine| run(engine).is_some());
    let latest_ns = engine.world.log.borrow().clock_ns / HOUR_NS * HOUR_NS;
    let latest = halfmoon_registry::calendar::Time { at_ns: latest_ns, offset_s: 0 };
    assert_eq!(engine.end_of(run(&engine).unwrap()), returns(&latest.text()));
}

#[test]
fn a_schedule_that_waits_for_its_last_run_is_a_problem_until_that_ends() {
    let function =
        Function::new("f", |ctx, _| ctx.promise("promises", "p", None).map(|_| Vec::new()));
    let mut engine = TestEngine::new(app_with(function.waits().schedule("* * * * * *", "UTC")));
    let problems = |engine: &TestEngine| halfmoon_roots::describe(&engine.inner).problems;
    engine.until("the plan", |engine| !engine.wait_keys().is_empty());
    engine.pass(1_000_000_000);
    engine.until("the first run", |engine| engine.counted(|m| &m.suspended_waiting) == 1);
    assert_eq!(problems(&engine), [""; 0]);

    engine.pass(HOUR_NS / 40);
    engine.until("the metric", |engine| engine.counted(|m| &m.schedules_blocked) == 1);
    let run = engine.listed(State::Waiting).remove(0);
    let blocked = format!("the schedule of f is blocked: its last run, call {run}, has not ended");
    assert_eq!(problems(&engine), [blocked]);

    engine.resolve("promises", b"");
    let is_behind =
        |problem: &String| problem.starts_with("the schedule of f is behind: the times");
    engine.until("the next run", |engine| problems(engine).iter().any(is_behind));
    engine.until("all runs", |engine| engine.counted(|m| &m.schedules_blocked) == 0);
    assert_eq!(problems(&engine), [""; 0]);
}

#[test]
fn a_root_that_fails_unnoticed_is_listed_until_it_is_retried_or_cancelled() {
    let function = Function::new("f", |ctx, input| match ctx.read("t", "k")? {
        Some(_) => Ok(input.to_vec()),
        None => Err(Error::app("no mark")),
    });
    let mut engine = TestEngine::new(app_with(function));
    let (retried, cancelled) = (engine.start_at("1", 0), engine.start_at("2", 0));
    assert_matches!(engine.call(keyed("f", "awaited", b"")), Invoked::Ended { .. });
    engine.until("both failures", |engine| engine.counted(|m| &m.failed_unnoticed) == 2);
    engine.trim_once_suspended();

    let mut engine = engine.replaced_by(HEIR);
    assert_eq!(engine.listed(State::Failed).len(), 2);
    assert_eq!(engine.end_of(cancelled), Ended::Failed("no mark".to_owned()));
    let (reply, dismissed) = oneshot::channel();
    engine.carry_out(Command::Cancel(cancelled, reply));
    assert_matches!(engine.answer(dismissed), Cancelled::Ended(_));
    assert_eq!(engine.listed(State::Failed), [retried.to_string()]);

    engine.result("mark", "1", b"");
    let (reply, restarted) = oneshot::channel();
    engine.carry_out(Command::Restart(retried, reply));
    assert_eq!(engine.answer(restarted), Restarted::Started(Invoked::Accepted));
    assert_eq!(engine.end_of(retried), returns("in"));
    assert!(engine.wait_keys().is_empty());
}

#[test]
fn a_root_that_waits_for_a_worker_gives_way_to_a_log_that_fills_up() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let function = Function::new("f", move |_, input| {
        at_gate.pass();
        Ok(input.to_vec())
    });
    let mut engine = TestEngine::new(app_with(function.concurrency(1)));
    let first = engine.invoke(super::unkeyed("f", b"first"));
    engine.until_at_gate(&gate, 1);
    let queued = engine.start();

    engine.fill_log();
    engine.until("its suspension", |engine| engine.counted(|m| &m.suspensions_total) > 0);
    let is_queued = |key: &[u8]| wait::Due::parse(key).is_some_and(|due| due.root == queued);
    assert!(
        engine
            .entries()
            .iter()
            .any(|entry| entry.writes().any(|(object, _)| is_queued(&object.key)))
    );

    gate.open();
    drop(first);
    assert_eq!(engine.end_of(queued), returns("in"));
}
