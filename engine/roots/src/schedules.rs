//! Starts the functions that have a schedule. Every engine does that, and the log lets one of them win
//! ([`halfmoon_protocol::schedule`]). No run starts while the last one of its function has not ended.

mod calendar;
mod plan;

use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_api::functions::{Schedule, Schedules};
use halfmoon_protocol::payload::{Init, Launch, Mode, Provenance, Seed, Stored};
use halfmoon_protocol::schedule::{self, Run};
use halfmoon_wire::{InstanceId, SeqNum, broken};

use crate::engine::Engine;
use crate::ids::fingerprint;
use crate::names::FunctionName;
use crate::registry::Function;
use crate::session::Halt;
use crate::sleepers::Look;
pub(crate) use calendar::Calendar;
use calendar::Time;
pub use calendar::parse_time;
use plan::{Plan, Step};

/// The longest pause between two looks at the time and at the deployments, in ns.
const LOOK_EVERY_NS: u64 = 250_000_000;
/// How long a plan is left alone at most, in ns. A clock may have been wrong, or another engine may have
/// another idea of it.
const READ_EVERY_NS: u64 = 60_000_000_000;
/// How soon a plan is read again if its run cannot start, in ns.
const TRY_EVERY_NS: u64 = 1_000_000_000;
/// How soon a plan is read again after it was written, in ns.
const SOON_NS: u64 = 10_000_000;

/// Follows the schedules for as long as the engine lives.
pub(crate) async fn serve(engine: Rc<Engine>) {
    let executor = &engine.executor;
    // When the plan of each function is read next, by this engine's own clock.
    let mut looks: BTreeMap<FunctionName, u64> = BTreeMap::new();
    let mut deployed = SeqNum::ZERO;

    loop {
        if !engine.is_caught_up() || engine.time_to_wake_ns().is_none() {
            executor.sleep(LOOK_EVERY_NS).await;
            continue;
        }
        if deployed != engine.last_deployment.get() {
            deployed = engine.last_deployment.get();
            looks =
                engine.registry.borrow().ever_scheduled().map(|name| (name.clone(), 0)).collect();
        }

        for (function, look_ns) in
            looks.iter_mut().filter(|(_, look_ns)| **look_ns <= executor.now_ns())
        {
            let pause_ns = Box::pin(follow(&engine, function)).await.unwrap_or_else(|stop| {
                tracing::info!(%function, %stop, "a schedule is not followed now");
                TRY_EVERY_NS
            });
            *look_ns = executor.now_ns().saturating_add(pause_ns);
        }

        let first_ns = looks.values().copied().min().unwrap_or(u64::MAX);
        executor.sleep_until(first_ns.min(executor.now_ns() + LOOK_EVERY_NS)).await;
    }
}

/// Does what the plan of a function asks for. Returns the time until it has to be read again, in ns.
async fn follow(engine: &Rc<Engine>, name: &FunctionName) -> Result<u64, Halt> {
    let look = Look::new(engine);
    let found = read_plan(&look, name).await?;
    let function = engine.registry.borrow().function(name, look.at()).cloned();
    let Some(now_ns) = engine.time_to_wake_ns() else { return Ok(TRY_EVERY_NS) };

    // A function that is removed has no schedule.
    let wanted = function.as_ref().and_then(|function| function.spec.schedule.as_ref());
    let (plan, run) = match plan::decide(wanted, found, now_ns) {
        Ok(Step::Wait(u64::MAX)) => return Ok(u64::MAX),
        Ok(Step::Wait(at_ns)) => return Ok((at_ns - now_ns).min(READ_EVERY_NS)),
        Ok(Step::Replace(plan)) => (plan, None),
        Ok(Step::Run { due, then }) => {
            if is_unfinished(engine, then.last).await? {
                return Ok(TRY_EVERY_NS);
            }
            let run = run_at(engine, function.as_ref().expect("it has a schedule"), due);
            (Some(Plan { last: Some(run.init.root), ..then }), Some(run))
        }
        Err(why) => {
            tracing::error!(function = %name, why, "this engine cannot follow a schedule");
            return Ok(u64::MAX);
        }
    };

    let plan = plan.as_ref().map(Plan::encode);
    schedule::write(&look.ops, &name.to_string(), plan, run, look.at()).await?;
    Ok(SOON_NS)
}

/// Reads the plan of a function. One that does not parse counts as missing, and so is replaced.
async fn read_plan(look: &Look, function: &FunctionName) -> Result<Option<Plan>, Halt> {
    let plan = schedule::read(&look.ops, &function.to_string(), look.at()).await?;
    Ok(plan.and_then(|plan| Plan::decode(&plan).ok()))
}

/// Whether there is such a root, and it runs or is suspended.
async fn is_unfinished(engine: &Rc<Engine>, root: Option<InstanceId>) -> Result<bool, Halt> {
    let Some(root) = root else { return Ok(false) };
    let (look, runs) = (Look::new(engine), engine.intents.borrow().find(root).is_some());
    Ok(runs || (look.find(root).await?.is_some() && !broken!(RunsOverlap)))
}

/// A run of a function, whose input is its planned time.
fn run_at(engine: &Engine, function: &Function, due: Time) -> Run {
    let input = due.text().into_bytes();
    let init = Init {
        root: InstanceId(engine.random.draw()),
        cursor: None,
        function: function.name.to_string(),
        version: function.version.0,
        fingerprint: fingerprint(&input),
        input: Stored::Inline(input),
        mode: Mode::Halfmoon,
        read_only: function.spec.read_only,
        keeps_result: true,
        trace: None,
        seed: Some(Seed { secret: engine.random.draw(), began_ns: 0, has_key: false }),
        launch: Launch::Plain,
        provenance: Provenance {
            key: Vec::new(),
            caller: "schedule".to_owned(),
            at_ns: (engine.clock_ns)(),
        },
    };
    Run { init, at_ns: due.at_ns }
}

/// Describes the schedules. The error says why that is not possible now.
pub(crate) async fn list(engine: &Rc<Engine>) -> Result<Schedules, String> {
    let scheduled =
        |function: &Function| Some((function.name.clone(), function.spec.schedule.clone()?));
    let all: Vec<_> = engine.registry.borrow().functions().filter_map(scheduled).collect();

    let (look, mut schedules) = (Look::new(engine), Vec::new());
    for (function, schedule) in all {
        let plan = read_plan(&look, &function).await.map_err(|stop| stop.to_string())?;
        let last = plan.and_then(|plan| plan.last);
        schedules.push(Schedule {
            function: function.to_string(),
            cron: schedule.cron,
            zone: schedule.zone,
            next: plan.map(|plan| plan.next.text()),
            last: last.map(|last| last.to_string()),
            is_running: is_unfinished(engine, last).await.map_err(|stop| stop.to_string())?,
        });
    }
    Ok(Schedules { schedules })
}
