//! Gives one function a backlog of calls whose promises are resolved. Orders have to be woken even so.

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::objects::{Batch, Object};
use halfmoon_programs::orders::{Step, Straggler};

use super::Outside;
use crate::chaos::driver::Driver;
use crate::chaos::plan::{ENGINES, Fault};
use crate::chaos::programs::Programs;
use crate::chaos::stage::Stage;
use crate::gateways::{ANSWER_WITHIN, RETRY_PAUSE};

/// The number of calls that linger. An engine wakes no calls of a function that has 1,024 under way there.
const LINGERING: usize = 1050;
/// The number of calls that cannot be woken. Their promises are twice as many as an engine looks at.
const ASLEEP: u32 = 130;
/// The number of orders in each shop. A few might be woken by chance.
const ORDERS: usize = 4;
/// The most calls that one call spawns, and the most objects of one write.
const AT_ONCE: usize = 100;

/// Makes the backlog while only one engine runs, because each further one would take as many calls.
pub(super) fn check(
    outside: &Outside,
    programs: &Programs,
    stage: &Stage,
    driver: &mut Driver<'_>,
) -> anyhow::Result<()> {
    let wake = || outside.provider.be_slow(|| wake_orders(outside, programs, stage));
    let woken = driver.during(Fault::Kill(ENGINES[1]), |driver| {
        driver.during(Fault::Kill(ENGINES[2]), |driver| driver.supervise(wake))
    });
    stage.note(woken);
    driver.supervise(|| drain(stage))
}

/// Waits until all calls have ended. That may take any time, as long as they become fewer.
fn drain(stage: &Stage) -> anyhow::Result<()> {
    let mut least = u64::MAX;
    while least > 0 {
        least = stage.insist(|| {
            let left = stage.gateways.ask(&Request::status())?.unfinished_roots_of_cluster;
            anyhow::ensure!(left < least, "{left} calls of a backlog do not end");
            Ok(left)
        })?;
        std::thread::sleep(RETRY_PAUSE);
    }
    stage.insist(|| stage.gateways.check_all_ended())
}

fn wake_orders(outside: &Outside, programs: &Programs, stage: &Stage) -> anyhow::Result<()> {
    let mut orders = Vec::new();
    for shop in &outside.shops {
        let asleep = shop.put_to_sleep(stage, vec![vec![Step::Charge]; ORDERS])?;
        orders.extend(asleep.into_iter().map(|order| (shop, order)));
    }
    let made = make_backlog(stage, outside.shops[0].namespace, orders.len());
    orders.iter().try_for_each(|(shop, order)| shop.pay(programs, stage, order))?;
    made?;

    let effects: Vec<_> = orders.iter().flat_map(|(_, order)| order.effects(0, 0)).collect();
    stage.insist(|| {
        let charges = outside.provider.charges();
        let left = effects.iter().filter(|effect| charges.iter().all(|it| it.name != effect.name));
        let left = left.count();
        anyhow::ensure!(left == 0, "{left} paid orders sleep behind another function's backlog");
        Ok(())
    })?;
    stage.print("orders are woken in spite of a backlog");
    Ok(())
}

/// Makes the backlog in a cluster in which some `orders` sleep.
fn make_backlog(stage: &Stage, namespace: &str, orders: usize) -> anyhow::Result<()> {
    let status = || stage.gateways.ask(&Request::status());
    let asleep: Vec<_> = (0..ASLEEP).map(|number| Straggler(Some(number))).collect();
    spawn(stage, namespace, "asleep", &asleep)?;
    stage.insist(|| {
        let waiting = status()?.suspended.context("no calls are suspended")?.waiting;
        anyhow::ensure!(waiting >= u64::from(ASLEEP) + orders as u64, "only {waiting} calls sleep");
        Ok(())
    })?;

    spawn(stage, namespace, "lingering", &[Straggler(None); LINGERING])?;
    let keys = asleep.iter().flat_map(|straggler| straggler.promises());
    let objects: Vec<_> =
        keys.map(|key| Object { key: key.into(), value: Some("true".into()) }).collect();
    for objects in objects.chunks(AT_ONCE) {
        let write =
            Request::write(&format!("{namespace}/promises"), &Batch { objects: objects.into() });
        stage.insist(|| Ok(stage.gateways.ask(&write)?))?;
    }
    Ok(())
}

/// Returns when the stragglers are spawned. `name` makes the keys of the requests differ from earlier ones.
fn spawn(stage: &Stage, namespace: &str, name: &str, all: &[Straggler]) -> anyhow::Result<()> {
    for (index, some) in all.chunks(AT_ONCE).enumerate() {
        let call = Request::invoke(&format!("{namespace}.crowd"), serde_json::to_vec(some)?);
        let call = call.key(&format!("{name} {index}"));
        stage.insist(|| {
            halfmoon_cluster::returned(stage.gateways.call(call.clone(), ANSWER_WITHIN)?)
        })?;
    }
    Ok(())
}
