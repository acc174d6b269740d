//! The benchmark's requests to the admin API of engines: they set and read the protocol of a table, and read
//! how much the log has grown.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_cluster::Gateways;
use halfmoon_cluster::http::{Call, Reply};
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::Prefer;
use crate::apps::work::RELAXED;
use crate::demo::Protocol;

/// How long an engine may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// How long engines may refuse to set a table's protocol to `auto`. They refuse for a moment after the nodes
/// were upgraded to a new release.
const ACCEPTED_WITHIN: Duration = Duration::from_secs(60);
/// The pause before an engine is asked again.
const PAUSE: Duration = Duration::from_millis(200);
/// The metric that counts the bytes of the log, including those that are trimmed.
const LOG_BYTES: &str = "halfmoon_log_applied_bytes_total ";

/// A table as an engine describes it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Table {
    name: String,
    pub(super) protocol: String,
    /// The protocol to which the table is being switched.
    pub(super) switching_to: Option<String>,
    /// The latest switches, the oldest first.
    pub(super) switches: Vec<ReportedSwitch>,
    /// What the system expects an operation to cost, by protocol.
    #[serde(default)]
    estimates: Value,
}

/// A switch as an engine describes it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct ReportedSwitch {
    pub(super) to: String,
    pub(super) began_ms_ago: u64,
    /// How long the switch took. `None`: it is under way.
    pub(super) took_ms: Option<u64>,
    pub(super) given_up: bool,
    pub(super) why: String,
}

impl Table {
    /// Says in words what the system expects an operation to cost under each protocol, if the engine knows
    /// that.
    pub(super) fn expected(&self, prefer: Prefer) -> String {
        let (figure, unit) = match prefer {
            Prefer::Time => ("us", "µs"),
            Prefer::Space => ("bytes", "bytes"),
        };
        let estimate = |protocol: Protocol| self.estimates[protocol.name()][figure].as_f64();
        match (estimate(Protocol::HalfmoonRead), estimate(Protocol::HalfmoonWrite)) {
            (Some(read), Some(write)) => format!(
                " (expected for an operation: {read:.0} {unit} with halfmoon-read, {write:.0} {unit} with \
                 halfmoon-write)"
            ),
            _ => String::new(),
        }
    }
}

/// Sends a request to the first engine that is up. So all answers come from the same clock and the same
/// counters.
async fn ask(gateways: &Gateways, method: Method, path: &str) -> anyhow::Result<Reply> {
    let mut engines = 0..gateways.cluster().engines();
    let client = engines.find_map(|engine| gateways.admin(engine)).context("no engine is up")?;
    let call = Call { method, path, headers: &[], body: Bytes::new(), timeout: ANSWER_WITHIN };
    Ok(client.send(call).await?)
}

/// Returns the body of a reply. Fails unless the reply's status is a success.
fn body_of(path: &str, reply: Reply) -> anyhow::Result<Bytes> {
    let text = String::from_utf8_lossy(&reply.body);
    anyhow::ensure!(reply.status.is_success(), "{path} answered {}: {text}", reply.status);
    Ok(reply.body)
}

/// Lets the system choose how the table [`RELAXED`] is logged. Each protocol has a namespace with such a
/// table, and `protocol` selects the namespace.
pub(super) async fn let_system_choose(
    gateways: &Gateways,
    protocol: Protocol,
    prefer: Prefer,
) -> anyhow::Result<()> {
    let settings = match prefer {
        Prefer::Time => "protocol=auto",
        Prefer::Space => "protocol=auto&prefer=space",
    };
    let path = format!("/v1/tables/{}.{RELAXED}?{settings}", protocol.name());

    let end = Instant::now() + ACCEPTED_WITHIN;
    loop {
        let reply = ask(gateways, Method::POST, &path).await?;
        if reply.status != StatusCode::SERVICE_UNAVAILABLE || Instant::now() >= end {
            return body_of(&path, reply).map(drop);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Asks about the table [`RELAXED`] in the namespace of this protocol.
pub(super) async fn table(gateways: &Gateways, protocol: Protocol) -> anyhow::Result<Table> {
    #[derive(Deserialize)]
    struct Answer {
        tables: Vec<Table>,
    }

    let path = "/v1/tables";
    let body = body_of(path, ask(gateways, Method::GET, path).await?)?;
    let Answer { tables } =
        serde_json::from_slice(&body).context("cannot parse the list of tables")?;

    let name = format!("{}/{RELAXED}", protocol.name());
    let table = tables.into_iter().find(|table| table.name == name);
    table.with_context(|| format!("no engine lists the table {name}"))
}

/// The bytes of all records that the engine has applied since it started.
pub(super) async fn log_bytes(gateways: &Gateways) -> anyhow::Result<u64> {
    let path = "/metrics";
    let body = body_of(path, ask(gateways, Method::GET, path).await?)?;
    let text = String::from_utf8_lossy(&body);
    let value = text.lines().find_map(|line| line.strip_prefix(LOG_BYTES));
    let value = value.with_context(|| format!("the engine has no metric {LOG_BYTES}"))?;
    Ok(value.trim().parse()?)
}
