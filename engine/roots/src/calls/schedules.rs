//! Starts the functions that have a schedule. Every engine does that, and the log lets one of them win
//! ([`halfmoon_protocol::schedule`]). No run starts while the last one of its function has not ended.

mod overdue;
mod past;
pub(crate) mod plan;
mod steps;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_api::functions::{Schedule, Schedules};
use halfmoon_host::ids::fingerprint;
use halfmoon_protocol::ids;
use halfmoon_protocol::payload::{Init, Launch, Lineage, Mode, Provenance, Stored};
use halfmoon_protocol::schedule::{self, Run};
use halfmoon_registry::Function;
use halfmoon_registry::calendar::Time;
use halfmoon_wire::{FunctionName, InstanceId, SeqNum, broken};

use crate::base::ops::Halt;
use crate::base::{Base, Look};
use crate::calls::{Calls, queues};
use overdue::Cause;
pub(crate) use overdue::Overdue;
use past::Past;
use plan::{FRESH_LAG_MAX_NS, Guard, LAG_MAX_NS, Missed, Plan, Step};
use steps::Steps;

/// The longest pause between two looks at the time and at the deployments, in ns.
const LOOK_EVERY_NS: u64 = 250_000_000;
/// How long a plan is left alone at most, in ns. A clock may have been wrong, or another engine may have
/// another idea of it.
const READ_EVERY_NS: u64 = 60_000_000_000;
/// How soon a plan is read again if its run cannot start, in ns, at the latest.
const TRY_EVERY_NS: u64 = 1_000_000_000;
/// How soon a plan is read again after it was written, in ns.
const SOON_NS: u64 = 10_000_000;

/// Follows the schedules for as long as the engine lives.
pub(crate) async fn serve(calls: Rc<Calls>) {
    let executor = &calls.base.executor;
    // When the plan of each function is read next, by this engine's own clock.
    let mut looks: BTreeMap<FunctionName, u64> = BTreeMap::new();
    // All plans are read after a deployment, and after the time was set back.
    let (mut seen, mut steps) = ((SeqNum::ZERO, None), Steps::default());

    loop {
        if let Some(now_ns) =
            calls.base.log.sequencer_time_ns().filter(|_| calls.base.is_caught_up())
        {
            steps.look(now_ns, executor.now_ns());
        }
        if !calls.base.is_caught_up() || calls.time_to_wake_ns().is_none() {
            executor.sleep(LOOK_EVERY_NS).await;
            continue;
        }
        let latest = (calls.base.deployments.last.get(), calls.base.lease.set_back_ns.get());
        if std::mem::replace(&mut seen, latest) != latest {
            looks = calls
                .base
                .registry
                .borrow()
                .ever_scheduled()
                .map(|name| (name.clone(), 0))
                .collect();
        }

        for (function, look_ns) in
            looks.iter_mut().filter(|(_, look_ns)| **look_ns <= executor.now_ns())
        {
            let pause_ns =
                Box::pin(follow(&calls, function, &mut steps)).await.unwrap_or_else(|stop| {
                    tracing::info!(%function, %stop, "a schedule is not followed now");
                    TRY_EVERY_NS
                });
            *look_ns = executor.now_ns().saturating_add(pause_ns);
        }
        let blocked = calls.overdue.problems().len() as u64;
        calls.base.metrics.schedules_blocked.store(blocked, Ordering::Relaxed);

        let first_ns = looks.values().copied().min().unwrap_or(u64::MAX);
        executor.sleep_until(first_ns.min(executor.now_ns() + LOOK_EVERY_NS)).await;
    }
}

/// Does what the plan of a function asks for. Returns the time until it has to be read again, in ns.
async fn follow(calls: &Rc<Calls>, name: &FunctionName, steps: &mut Steps) -> Result<u64, Halt> {
    let look = Look::new(&calls.base);
    let (found, written) = read_plan(&look, name).await?.unzip();
    let function = calls.base.registry.borrow().function(name, look.at()).cloned();
    let Some(mut now_ns) = calls.time_to_wake_ns() else { return Ok(TRY_EVERY_NS) };
    steps.look(now_ns, calls.base.now_ns());

    let is_before_adoption =
        written.is_some_and(|at| calls.base.registry.borrow().has_adoption_after(at));
    let may_guard = found.as_ref().is_some_and(|found| found.past.is_some());
    // Without a guard, only one run could count as decided on before the adoption.
    let is_latest_only = function.as_ref().is_some_and(|function| function.spec.latest_only)
        || is_before_adoption && !may_guard;
    let missed = if is_latest_only { Missed::Latest } else { Missed::Each };

    // A function that is removed has no schedule.
    let wanted = function.as_ref().and_then(|function| function.spec.schedule.as_ref());
    let new_past = Past::new(calls.base.random.draw());
    let decide = |time| plan::decide(wanted, missed, found.clone(), time, new_past.clone());
    let mut step = decide((now_ns, LAG_MAX_NS));
    // A plan that is too far ahead may come from a wrong time. Only one with a past can be replaced safely.
    if matches!(step, Ok(Step::Wait(_)))
        && found.as_ref().is_some_and(|found| found.past.is_some())
        && matches!(decide((now_ns, FRESH_LAG_MAX_NS)), Ok(Step::Replace(_)))
        && !broken!(PlanOfWrongTimeKept)
    {
        now_ns = calls.base.fresh_time_ns().await?;
        step = decide((now_ns, FRESH_LAG_MAX_NS));
    }
    if !matches!(step, Ok(Step::Run { .. })) {
        calls.overdue.note(name, step.as_ref().err().cloned().map(Cause::Unknown));
    }

    let (first, guard) = found.as_ref().map(|found| (found.next, found.guard)).unzip();
    let (first_ns, guard) = (first.map_or(u64::MAX, |first| first.at_ns), guard.flatten());
    let (plan, run) = match step {
        Ok(Step::Wait(u64::MAX)) => return Ok(u64::MAX),
        // A time that is still to come has not run in the cluster from which a table was adopted. So the plan
        // is written again, and its run is not taken for one from before the adoption.
        Ok(Step::Wait(_)) if is_before_adoption => (found, None),
        Ok(Step::Wait(at_ns)) => return Ok((at_ns - now_ns).min(READ_EVERY_NS)),
        Ok(Step::Replace(plan)) => (plan, None),
        Ok(Step::Run { .. })
            if is_before_adoption && may_guard && !broken!(OnlyFirstTimeGuarded) =>
        {
            let planned_at = guard.map(|guard| guard.planned_at).or(written);
            let guard = planned_at.map(|planned_at| Guard { planned_at, upto_ns: now_ns });
            (found.map(|found| found.guarded(guard)), None)
        }
        Ok(Step::Run { due, then }) => {
            if let Some(pause_ns) = hold_back(calls, name, steps, (first_ns, now_ns), &then).await?
            {
                return Ok(pause_ns);
            }
            let function = function.as_ref().expect("it has a schedule");
            let guard = guard.filter(|guard| due.at_ns <= guard.upto_ns);
            let planned_at = guard.map(|guard| guard.planned_at).or(written);
            let run = run_at(&calls.base, function, due, then.past.as_ref(), planned_at);
            (Some(then.after(run.init.root)), Some(run))
        }
        Err(why) => {
            tracing::error!(function = %name, why, "this engine cannot follow a schedule");
            return Ok(u64::MAX);
        }
    };

    let drops_times = run.is_none()
        && first_ns <= now_ns
        && plan.as_ref().is_some_and(|it| it.next.at_ns > now_ns);
    let plan = plan.as_ref().map(Plan::encode);
    let is_written = schedule::write(&look.ops, name, plan, run, look.at()).await?;
    if let Some(from) = first.filter(|_| is_written && drops_times).map(Time::text) {
        tracing::warn!(function = %name, from, "a schedule is planned anew, and skips the times until now");
    }
    Ok(SOON_NS)
}

/// Notes that a schedule is late from `due_ns` on. If its run cannot start yet, returns the time until the
/// next look, in ns. `then` is the plan after that run.
async fn hold_back(
    calls: &Calls,
    name: &FunctionName,
    steps: &Steps,
    (due_ns, now_ns): (u64, u64),
    then: &Plan,
) -> Result<Option<u64>, Halt> {
    if let Some(by) = then.last
        && is_unfinished(&calls.base, Some(by)).await?
    {
        // A schedule that is behind has to run faster than its times come.
        let blocked_ns = calls.overdue.note_blocked(name, by, due_ns, now_ns);
        return Ok(Some((blocked_ns / 4).clamp(SOON_NS, TRY_EVERY_NS)));
    }
    let is_behind = then.next.at_ns <= now_ns;
    if is_behind && steps.is_recent(calls.base.now_ns()) && !broken!(StepRunsTimesToCome) {
        calls.overdue.note(name, Some(Cause::Step));
        return Ok(Some(TRY_EVERY_NS));
    }
    calls.overdue.note(name, is_behind.then_some(Cause::Behind(now_ns - due_ns)));
    Ok(None)
}

/// Reads the plan of a function, with the position of its record. One that does not parse counts as missing,
/// and so is replaced.
async fn read_plan(look: &Look, function: &FunctionName) -> Result<Option<(Plan, SeqNum)>, Halt> {
    let plan = schedule::read(&look.ops, function, look.at()).await?;
    Ok(plan.and_then(|(plan, written)| Some((Plan::decode(&plan).ok()?, written))))
}

/// Whether there is such a root, and it runs or is suspended.
async fn is_unfinished(base: &Rc<Base>, root: Option<InstanceId>) -> Result<bool, Halt> {
    let Some(root) = root else { return Ok(false) };
    let (look, runs) = (Look::new(base), base.intents.borrow().find(root).is_some());
    Ok(runs || (look.find(root).await?.is_some() && !broken!(RunsOverlap)))
}

/// A run of a function, whose input is its planned time. Its plan was written at the position `planned_at`.
fn run_at(
    base: &Base,
    function: &Function,
    due: Time,
    past: Option<&Past>,
    planned_at: Option<SeqNum>,
) -> Run {
    let secret = past.map(|past| past.secret).filter(|_| !broken!(ScheduleSeedDrawn));
    let secret = secret.unwrap_or_else(|| base.random.draw());
    let (root, seed) = ids::scheduled(secret, due.at_ns);
    let caused_at = planned_at.filter(|_| !broken!(GuardNotInherited));

    let input = due.text().into_bytes();
    let queuing = queues::place_anyhow(function, &input);
    let init = Init {
        root,
        cursor: None,
        function: function.name.clone(),
        version: function.version.0,
        fingerprint: fingerprint(&input),
        input: Stored::Inline(input),
        mode: Mode::Halfmoon,
        read_only: function.spec.read_only,
        keeps_result: true,
        trace: None,
        seed: Some(seed),
        launch: Launch::Plain,
        provenance: Provenance {
            key: Vec::new(),
            caller: "schedule".to_owned(),
            at_ns: (base.clock_ns)(),
        },
        lineage: Lineage { caused_at, kept_for: function.spec.kept_for(), ..Lineage::default() },
        queuing,
    };
    Run { init, at_ns: due.at_ns }
}

/// Describes the schedules. The error says why that is not possible now.
pub(crate) async fn list(base: &Rc<Base>) -> Result<Schedules, String> {
    let scheduled =
        |function: &Function| Some((function.name.clone(), function.spec.schedule.clone()?));
    let all: Vec<_> = base.registry.borrow().functions().filter_map(scheduled).collect();

    let (look, mut schedules) = (Look::new(base), Vec::new());
    for (function, schedule) in all {
        let plan = read_plan(&look, &function).await.map_err(|stop| stop.to_string())?;
        let last = plan.as_ref().and_then(|(plan, _)| plan.last);
        schedules.push(Schedule {
            function: function.to_string(),
            next: plan.filter(|(plan, _)| plan.is_of(&schedule)).map(|(plan, _)| plan.next.text()),
            cron: schedule.cron,
            zone: schedule.zone,
            last: last.map(|last| last.to_string()),
            is_running: is_unfinished(base, last).await.map_err(|stop| stop.to_string())?,
        });
    }
    Ok(Schedules { schedules })
}
