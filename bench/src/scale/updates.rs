//! Measures how much processor time one keyed update costs each thread of a cluster under load.
//!
//! The cluster has two engines, and one of them gets all calls. The other one shows what it costs to apply
//! the records of others. Results are kept for a second, so one expires for each call.
//!
//! The large merges of a store are minutes apart, so a short load may see none. Therefore an update costs at
//! least what the merges for its object and its result have cost while the table was filled.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_cluster::supervisor::Usage;
use halfmoon_cluster::{Gateways, returned, wait_until_up};
use serde::Serialize;
use serde_json::json;

use super::times::{Of, descendants_ns, processor_ns, sleeps, threads};
use super::turns::{Spent, Split};
use crate::apps::work::{Deployed, Values};
use crate::cluster::UP_WITHIN;
use crate::demo::{Protocol, fresh_seed};
use crate::load::closed_loop;
use crate::random::random_from;

/// The engines of the cluster that is measured.
pub(super) const ENGINES: u32 = 2;
/// For how long that cluster keeps results, in s.
pub(super) const KEEP_RESULTS_S: u32 = 1;
/// The parts of its state stores, as on a host with 32 processors.
pub(super) const STORE_PARTS: u8 = 8;
/// An update writes an object and a result.
const VALUES_OF_UPDATE: f64 = 2.0;
/// How long the nodes may take to fold and merge what they have got.
const SETTLED_WITHIN: Duration = Duration::from_mins(2);
/// They have done so if each needs less time than this for it in a second, in ns.
const IDLE_NS: f64 = 3e7;
/// The clients of a light, a usual and a heavy load. The loads take turns, in this many rounds.
pub(super) const CLIENTS: [u32; 3] = [16, 64, 256];
const ROUNDS: u32 = 3;
/// The main threads that handle every update, however many engines there are.
pub(super) const SHARED: [&str; 3] = ["the sequencer", "a storage node", "each other engine"];
/// How long the load runs before it is measured. By then, records are folded and results expire as fast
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
    /// In the first thread that writes to a state store. It divides each task among the parts, and then does
    /// the share of one, while other threads do theirs.
    pub store_writer_ns: f64,
    /// In the other threads of a storage node. They read, merge, and write to the other parts.
    pub store_others_ns: f64,
    /// The share of that for writing and merging table files.
    pub store_merges_ns: f64,
    /// The share of that for the reads of engines.
    pub store_readers_ns: f64,
    /// What turns and records cost the main threads of the sequencer, of a storage node, and of each other
    /// engine.
    pub splits: [Split; 3],
}

impl UpdateCosts {
    /// These costs, with other times for the threads of [`SHARED`].
    pub(super) fn with_shared(self, time_ns: impl Fn(Split) -> f64) -> Self {
        let [sequencer_ns, storage_ns, applying_ns] = self.splits.map(time_ns);
        Self { sequencer_ns, storage_ns, applying_ns, ..self }
    }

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
                    // Each merge has a thread. Once that has ended, only the process has its time.
                    let ended_ns = processor_ns(Of::Process(*process))? - main_ns - others_ns;
                    let merging = ["store-merge", "store-writeback", "fjall:worker"];
                    all.store_merges_ns +=
                        (ended_ns + of(&|_, name| merging.contains(&name))) / 3.0;
                    all.store_readers_ns += of(&|_, name| name == "store-read") / 3.0;
                    all.storage_ns += main_ns / 3.0;
                    all.store_writer_ns += writer_ns / 3.0;
                    all.store_others_ns += (others_ns + ended_ns - writer_ns) / 3.0;
                }
                _ => engines.push((main_ns, others_ns, descendants_ns(*process)?)),
            }
        }

        // The first engine gets the calls.
        let [(engine_ns, gateway_ns, worker_ns), (applying_ns, ..)] = engines[..] else {
            anyhow::bail!("{} engines are up, and not {ENGINES}", engines.len());
        };
        Ok(Self { engine_ns, gateway_ns, worker_ns, applying_ns, ..all })
    }

    /// Like [`Self::so_far`], once the state stores have little left to do.
    async fn once_settled(nodes: &[Usage]) -> anyhow::Result<Self> {
        let mut last = Self::so_far(nodes)?;
        for _ in 0..SETTLED_WITHIN.as_secs() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let before = std::mem::replace(&mut last, Self::so_far(nodes)?);
            if last.store_others_ns - before.store_others_ns < IDLE_NS {
                break;
            }
        }
        Ok(last)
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
            store_merges_ns: each(|costs| costs.store_merges_ns),
            store_readers_ns: each(|costs| costs.store_readers_ns),
            ..self
        }
    }
}

/// Runs each load for the time `lasting`, and measures it. `nodes` lists the nodes of the cluster.
pub(super) async fn measure(
    gateways: Arc<Gateways>,
    nodes: &dyn Fn() -> Vec<Usage>,
    objects: u64,
    lasting: Duration,
) -> anyhow::Result<UpdateCosts> {
    wait_until_up(&gateways, UP_WITHIN).await?;
    let engine = gateways.client(0).context("the first engine is down")?;
    let deployed =
        Deployed::new(gateways, &[Protocol::HalfmoonRead], Values::USUAL, &|_| {}).await?;
    let nodes = nodes();
    let empty = UpdateCosts::once_settled(&nodes).await?;
    deployed.fill_objects(objects).await?;
    let of_object = UpdateCosts::once_settled(&nodes).await?.per_call(empty, objects as f64);

    let load = |clients, lasting| {
        let (engine, load_id) = (Arc::clone(&engine), fresh_seed());
        closed_loop(clients, lasting, move |client: u32, number: u64| {
            let input = json!([random_from(u64::from(client) << 32 | number), objects]);
            let call = Protocol::HalfmoonRead.call("update_object", &input);
            let (engine, call) =
                (Arc::clone(&engine), call.key(&format!("{load_id:x}-{client}-{number}")));
            async move { returned(engine.ask(&call).await?).map(drop) }
        })
    };

    load(CLIENTS[1], WARM_UP).await;
    let (first, mut totals) = (UpdateCosts::so_far(&nodes)?, [(0.0, [Spent::default(); 3]); 3]);
    for _ in 0..ROUNDS {
        for (clients, (count, threads)) in CLIENTS.into_iter().zip(&mut totals) {
            let before = spent_so_far(&nodes)?;
            let calls = load(clients, lasting / ROUNDS).await;
            anyhow::ensure!(calls.failed == 0, "{} of the updates have failed", calls.failed);
            *count += calls.succeeded().max(1) as f64;
            for ((total, before), now) in threads.iter_mut().zip(before).zip(spent_so_far(&nodes)?)
            {
                total.ns += now.ns - before.ns;
                total.turns += now.turns - before.turns;
            }
        }
    }
    let splits = std::array::from_fn(|thread| {
        Split::fitted(totals.map(|(count, all)| Spent {
            ns: all[thread].ns / count,
            turns: all[thread].turns / count,
        }))
    });

    let calls = totals.iter().map(|(count, _)| count).sum();
    let mut costs = UpdateCosts::so_far(&nodes)?.per_call(first, calls);
    let unseen_ns = (VALUES_OF_UPDATE * of_object.store_merges_ns - costs.store_merges_ns).max(0.0);
    costs.store_merges_ns += unseen_ns;
    costs.store_others_ns += unseen_ns;
    Ok(UpdateCosts { splits, ..costs }.with_shared(|split| split.check.ns))
}

/// What the threads of [`SHARED`] have spent since they began.
fn spent_so_far(nodes: &[Usage]) -> anyhow::Result<[Spent; 3]> {
    let costs = UpdateCosts::so_far(nodes)?;
    let turns = |role: &str, skipped: usize| -> anyhow::Result<f64> {
        nodes.iter().filter(|it| it.role == role).skip(skipped).map(|it| sleeps(it.process)).sum()
    };
    Ok([
        Spent { ns: costs.sequencer_ns, turns: turns("sequencer", 0)? },
        Spent { ns: costs.storage_ns, turns: turns("storage", 0)? / 3.0 },
        Spent { ns: costs.applying_ns, turns: turns("engine", 1)? },
    ])
}
