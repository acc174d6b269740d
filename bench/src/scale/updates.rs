//! Measures how much processor time one keyed update costs each thread of a cluster under load.
//!
//! The cluster has two engines, and one of them gets all calls. The other one shows what it costs to apply
//! the records of others. Results are kept for a second, so the state store also deletes one for each call.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_cluster::supervisor::Usage;
use halfmoon_cluster::{Gateways, returned, wait_until_up};
use serde::Serialize;
use serde_json::json;

use super::times::{descendants_ns, threads};
use crate::apps::work::{Deployed, VALUE_COUNT, Values};
use crate::cluster::UP_WITHIN;
use crate::demo::{Protocol, fresh_seed};
use crate::load::closed_loop;
use crate::random::random_from;

/// The engines of the cluster that is measured.
pub(super) const ENGINES: u32 = 2;
/// For how long that cluster keeps results, in s.
pub(super) const KEEP_RESULTS_S: u32 = 1;
const CLIENTS: u32 = 64;
/// How long the load runs before it is measured. By then, records are folded and results are deleted as fast
/// as they come.
const WARM_UP: Duration = Duration::from_secs(3);

/// The processor time of one keyed update, in ns.
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub struct UpdateCosts {
    /// In the main thread of the engine that runs the call.
    pub engine_ns: f64,
    /// In the other threads of that engine, which serve HTTP.
    pub gateway_ns: f64,
    /// In its workers.
    pub worker_ns: f64,
    /// In the main thread of each other engine, which applies the records of the call.
    pub applying_ns: f64,
    /// In the sequencer.
    pub sequencer_ns: f64,
    /// In the main thread of a storage node.
    pub storage_ns: f64,
    /// In the thread that writes to a state store, folds and deletes.
    pub store_writer_ns: f64,
    /// In the other threads of a storage node. They read and compact its state store.
    pub store_others_ns: f64,
}

impl UpdateCosts {
    /// The time that the threads of these nodes have used so far.
    fn so_far(nodes: &[Usage]) -> anyhow::Result<Self> {
        let (mut all, mut engines) = (Self::default(), Vec::new());
        for Usage { role, process, .. } in nodes {
            let threads = threads(*process)?;
            let of = |is_wanted: &dyn Fn(u32, &str) -> bool| -> f64 {
                threads.iter().filter(|it| is_wanted(it.id, &it.name)).map(|it| it.used_ns).sum()
            };
            let main_ns = of(&|id, _| id == *process);
            let others_ns = of(&|id, _| id != *process);

            match *role {
                "sequencer" => all.sequencer_ns += main_ns,
                "storage" => {
                    let writer_ns = of(&|_, name| name == "store-write");
                    all.storage_ns += main_ns / 3.0;
                    all.store_writer_ns += writer_ns / 3.0;
                    all.store_others_ns += (others_ns - writer_ns) / 3.0;
                }
                _ => engines.push((main_ns, others_ns, descendants_ns(*process)?)),
            }
        }

        // The engine that gets the calls has done more.
        engines.sort_by(|one, other| one.0.total_cmp(&other.0));
        let [(applying_ns, ..), (engine_ns, gateway_ns, worker_ns)] = engines[..] else {
            anyhow::bail!("{} engines are up, and not {ENGINES}", engines.len());
        };
        Ok(Self { engine_ns, gateway_ns, worker_ns, applying_ns, ..all })
    }

    /// The costs of each of so many calls, which were made since `before`.
    fn per_call(self, before: Self, calls: f64) -> Self {
        let each = |part: fn(&Self) -> f64| (part(&self) - part(&before)).max(0.0) / calls;
        Self {
            engine_ns: each(|costs| costs.engine_ns),
            gateway_ns: each(|costs| costs.gateway_ns),
            worker_ns: each(|costs| costs.worker_ns),
            applying_ns: each(|costs| costs.applying_ns),
            sequencer_ns: each(|costs| costs.sequencer_ns),
            storage_ns: each(|costs| costs.storage_ns),
            store_writer_ns: each(|costs| costs.store_writer_ns),
            store_others_ns: each(|costs| costs.store_others_ns),
        }
    }
}

/// Makes keyed updates for the time `lasting`, and measures them. `nodes` lists the nodes of the cluster.
pub(super) async fn measure(
    gateways: Arc<Gateways>,
    nodes: &dyn Fn() -> Vec<Usage>,
    lasting: Duration,
) -> anyhow::Result<UpdateCosts> {
    wait_until_up(&gateways, UP_WITHIN).await?;
    let engine = gateways.client(0).context("the first engine is down")?;
    let deployed =
        Deployed::new(gateways, &[Protocol::HalfmoonRead], Values::USUAL, &|_| {}).await?;
    deployed.fill_objects(VALUE_COUNT).await?;

    let load = |lasting| {
        let (engine, load_id) = (Arc::clone(&engine), fresh_seed());
        closed_loop(CLIENTS, lasting, move |client: u32, number: u64| {
            let input = json!([random_from(u64::from(client) << 32 | number), VALUE_COUNT]);
            let call = Protocol::HalfmoonRead.call("update_object", &input);
            let (engine, call) =
                (Arc::clone(&engine), call.key(&format!("{load_id:x}-{client}-{number}")));
            async move { returned(engine.ask(&call).await?).map(drop) }
        })
    };

    load(WARM_UP).await;
    let nodes = nodes();
    let before = UpdateCosts::so_far(&nodes)?;
    let calls = load(lasting).await;
    anyhow::ensure!(calls.failed == 0, "{} of the updates have failed", calls.failed);
    #[expect(clippy::cast_precision_loss, reason = "a count far below 2^53")]
    let calls = calls.succeeded().max(1) as f64;
    Ok(UpdateCosts::so_far(&nodes)?.per_call(before, calls))
}
