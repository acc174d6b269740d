//! Sends the demo's requests: deployments, the mix, changes, and the reads of the audit. Collects the answers
//! to changes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::{Request, Returned};
use halfmoon_cluster::{Gateways, returned};
use serde_json::Value;

use super::Protocol;
use crate::apps::audit::{ClientAnswer, ClientAnswers, Findings};
use crate::apps::{
    Application, Choice, GROUPS, STORE_SECRET, STORED_ENV, State, inspect_inputs, populate_inputs,
};
use crate::load::{Call, Calls, Schedule, open_loop};
use crate::random::random_from;

/// How long a client repeats a change until it has an answer.
const ANSWER_WITHIN: Duration = Duration::from_mins(1);
/// How long one attempt of a change may take.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(15);
/// How long a request of the mix may take. It is sent once.
const MIX_WITHIN: Duration = Duration::from_secs(30);
/// How long the audit waits for asynchronous orders.
const ORDERS_WITHIN: Duration = Duration::from_secs(45);
/// The pause before the audit reads the orders again.
const ORDERS_PAUSE: Duration = Duration::from_millis(500);
/// How long one call may take that reads a part of the state, or that fills a part of the tables.
const PART_WITHIN: Duration = Duration::from_mins(1);

/// The answers to clients so far. All clients share this collection.
#[derive(Clone, Default, Debug)]
pub(crate) struct SharedAnswers(Arc<Mutex<ClientAnswers<Value>>>);

impl SharedAnswers {
    fn locked(&self) -> MutexGuard<'_, ClientAnswers<Value>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, request: String, answer: ClientAnswer<Value>) {
        self.locked().insert(request, answer);
    }

    pub(crate) fn len(&self) -> usize {
        self.locked().len()
    }

    /// Takes all answers, and leaves none.
    pub(crate) fn take(&self) -> ClientAnswers<Value> {
        std::mem::take(&mut *self.locked())
    }
}

/// Deploys the functions in `binary` under a protocol, in the namespace that has the protocol's name.
pub(crate) async fn deploy(
    gateways: &Gateways,
    protocol: Protocol,
    binary: Bytes,
) -> anyhow::Result<()> {
    gateways.deploy(&deploy_query(protocol), binary).await
}

/// Like [`deploy`], but these tables are in the database at `address`.
pub(crate) async fn deploy_stored(
    gateways: &Gateways,
    protocol: Protocol,
    binary: Bytes,
    tables: &[&str],
    address: &str,
) -> anyhow::Result<()> {
    let secret = format!("{}.{STORE_SECRET}", protocol.name());
    gateways.ask(&Request::set_secret(&secret, address.to_owned())).await?;

    let variable = format!("{STORED_ENV}={}", tables.join(","));
    let request = Request::deploy(binary, &deploy_query(protocol)).env(&variable);
    let Err(refusal) = gateways.send_deployment(request.clone()).await else { return Ok(()) };

    // The cluster of an earlier run may own the tables.
    for table in tables {
        if gateways.ask(&Request::adopt(&format!("{}/{table}", protocol.name()))).await.is_err() {
            return Err(refusal);
        }
    }
    gateways.send_deployment(request).await
}

fn deploy_query(protocol: Protocol) -> DeployQuery {
    DeployQuery {
        namespace: Some(protocol.name().to_owned()),
        protocol: Some(protocol.name().into()),
        without_transactions: !protocol.has_transactions(),
        // An earlier run may have had tables in a store.
        forget_env: true,
        ..DeployQuery::default()
    }
}

/// Fills the tables of an application, in the namespace of this protocol.
pub(crate) async fn populate(
    gateways: &Gateways,
    app: &dyn Application,
    protocol: Protocol,
) -> anyhow::Result<()> {
    // Each run fills the tables anew, because an earlier run on the same cluster has changed them.
    let run = fresh_seed();
    for (part, input) in populate_inputs(protocol.has_transactions()).enumerate() {
        let key = format!("populate-{run:x}-{part}");
        gateways
            .invoke(&protocol.call(app.functions().populate, &input).key(&key), PART_WITHIN)
            .await
            .with_context(|| format!("populating under {}", protocol.name()))?;
    }
    Ok(())
}

/// The requests of the mix in a slice.
pub(super) struct MeasuredMix {
    pub(super) calls: Calls,
    /// The number of records that these requests have appended.
    pub(super) appends: u64,
}

/// Sends the mix for a while, on a schedule.
pub(super) async fn measure_mix(
    gateways: &Arc<Gateways>,
    app: &'static dyn Application,
    outcome: &super::Outcome,
    lasting: Duration,
) -> MeasuredMix {
    let appends = Arc::new(AtomicU64::new(0));
    let schedule = Schedule::lasting(lasting, outcome.rate_per_s);
    let calls = open_loop(schedule, mix(gateways, app, outcome, Arc::clone(&appends))).await;
    MeasuredMix { calls, appends: appends.load(Ordering::Relaxed) }
}

/// Returns a function that sends the request with a given index in the mix. It adds the answers to changes to
/// `outcome`, and counts appends.
pub(super) fn mix(
    gateways: &Arc<Gateways>,
    app: &'static dyn Application,
    outcome: &super::Outcome,
    appends: Arc<AtomicU64>,
) -> impl Fn(u64) -> Call + Send + Sync + use<> {
    let shared = (Arc::clone(gateways), outcome.answers.clone(), appends);
    let (protocol, seed) = (outcome.protocol, fresh_seed());
    move |index| {
        let (gateways, answers, appends) = shared.clone();
        Box::pin(async move {
            let MixReply { change, reply } =
                send_mix_request(&gateways, app, protocol, seed, index).await;
            if let Some(id) = change {
                answers.add(id, parse_answer(&reply));
            }
            appends.fetch_add(reply?.appends, Ordering::Relaxed);
            Ok(())
        })
    }
}

/// The reply to a request of the mix.
pub(crate) struct MixReply {
    /// The id of the request, if it changes something.
    change: Option<String>,
    pub(crate) reply: anyhow::Result<Returned>,
}

/// Sends the request with this index in the mix. `seed` differs between runs.
pub(crate) async fn send_mix_request(
    gateways: &Gateways,
    app: &dyn Application,
    protocol: Protocol,
    seed: u64,
    index: u64,
) -> MixReply {
    let number = seed.wrapping_add(index);
    let mut change = None;
    let input = app.read_request(number).unwrap_or_else(|| {
        let id = change.insert(format!("mix-{seed:x}-{index}"));
        let group = u32::try_from(index % u64::from(GROUPS)).unwrap_or(0);
        app.change_request(id, choice(protocol, number, group))
    });

    let mut call = protocol.call(app.functions().entry, &input).timeout(MIX_WITHIN);
    if let Some(id) = &change {
        call = call.key(id);
    }

    let reply = gateways.ask(&call).await.map_err(anyhow::Error::from).and_then(returned);
    let reply = reply.inspect_err(|error| tracing::warn!(%error, "mix"));
    MixReply { change, reply }
}

/// How a request chooses the objects that it changes: any objects, or those of the group if there are no
/// transactions.
fn choice(protocol: Protocol, number: u64, group: u32) -> Choice {
    if protocol.has_transactions() {
        Choice::Any(random_from(!number))
    } else {
        Choice::Group(group)
    }
}

/// A seed that differs between runs, so that the idempotency keys differ, too.
pub(crate) fn fresh_seed() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_nanos()).unwrap_or(u64::MAX))
}

/// Parses the reply to a change.
fn parse_answer(reply: &anyhow::Result<Returned>) -> ClientAnswer<Value> {
    reply.as_ref().map_or(ClientAnswer::Unknown, |returned| ClientAnswer::parse(&returned.result))
}

/// A client that sends changes, one after the other.
pub(crate) struct ChangingClient {
    pub(crate) gateways: Arc<Gateways>,
    pub(crate) app: &'static dyn Application,
    pub(crate) protocol: Protocol,
    /// The number of this client, counted from 0.
    pub(crate) number: u32,
    /// The number of all clients, at most [`GROUPS`].
    pub(crate) clients: u32,
    pub(crate) seed: u64,
    pub(crate) answers: SharedAnswers,
    /// The client sends at least this many changes.
    pub(crate) changes_min: u32,
    /// The client keeps sending while this flag is set.
    pub(crate) keeps_sending: Arc<AtomicBool>,
    /// The minimum time between the starts of two requests.
    pub(crate) interval: Duration,
}

impl ChangingClient {
    /// Sends the changes. Returns the times at which changes were confirmed.
    pub(crate) async fn run(self) -> Vec<std::time::Instant> {
        let mut confirmed_at = Vec::new();
        let mut index = 0;
        while index < self.changes_min || self.keeps_sending.load(Ordering::Acquire) {
            let start = tokio::time::Instant::now();
            let id = format!("r{:x}-{}-{index}", self.seed, self.number);
            let answer = self.send(&id, index).await;
            if matches!(answer, ClientAnswer::Done(_)) {
                confirmed_at.push(std::time::Instant::now());
            }
            self.answers.add(id, answer);
            tokio::time::sleep_until(start + self.interval).await;
            index += 1;
        }
        confirmed_at
    }

    async fn send(&self, id: &str, index: u32) -> ClientAnswer<Value> {
        // Each client has its own groups of objects, so clients without transactions never conflict.
        let own_groups = GROUPS / self.clients;
        let group = self.number * own_groups + index % own_groups;
        let random = u64::from(index) << 32 | u64::from(self.number);
        let choice = choice(self.protocol, random, group);

        let call =
            self.protocol.call(self.app.functions().entry, &self.app.change_request(id, choice));
        let reply =
            self.gateways.invoke(&call.key(id).timeout(ATTEMPT_WITHIN), ANSWER_WITHIN).await;
        parse_answer(&reply.inspect_err(|error| tracing::warn!("change: {error:#}")))
    }
}

/// Waits until the orders of all rows are processed, for at most [`ORDERS_WITHIN`]. Then audits the state.
pub(crate) async fn audit(
    gateways: &Gateways,
    app: &dyn Application,
    protocol: Protocol,
    answers: &ClientAnswers<Value>,
) -> anyhow::Result<Findings> {
    let deadline = tokio::time::Instant::now() + ORDERS_WITHIN;
    loop {
        let state = read_state(gateways, app, protocol, answers).await?;
        if state.is_settled() || tokio::time::Instant::now() > deadline {
            return app.audit(answers, &state);
        }
        tokio::time::sleep(ORDERS_PAUSE).await;
    }
}

/// Reads all objects, and the rows of all requests in `answers`.
async fn read_state(
    gateways: &Gateways,
    app: &dyn Application,
    protocol: Protocol,
    answers: &ClientAnswers<Value>,
) -> anyhow::Result<State> {
    let ids: Vec<String> = answers.keys().cloned().collect();
    let mut state = State::default();
    for input in inspect_inputs(&ids, protocol.has_transactions()) {
        let call = protocol.call(app.functions().inspect, &input).linearizable();
        state.add(serde_json::from_slice(&gateways.invoke(&call, PART_WITHIN).await?.result)?);
    }
    Ok(state)
}
