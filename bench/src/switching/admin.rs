//! The benchmark's requests to the admin API of engines: they set and read the protocol of a table, and read
//! how much the log has grown.

use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::tables::{self, SetTableQuery, Table};
use halfmoon_api::{Error, NotSent, Request};
use halfmoon_cluster::Gateways;
use tokio::time::Instant;

use super::Prefer;
use crate::apps::work::RELAXED;
use crate::demo::Protocol;

/// How long an engine may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// How long engines may refuse to set a table's protocol to `auto`. They refuse for a moment after their
/// start.
const ACCEPTED_WITHIN: Duration = Duration::from_mins(1);
/// The pause before an engine is asked again.
const PAUSE: Duration = Duration::from_millis(200);
/// The metric that counts the bytes of the log, including those that are trimmed.
const LOG_BYTES: &str = "halfmoon_log_applied_bytes_total ";

/// Says in words what the system expects an operation on a table to cost under each protocol, if the engine
/// knows that.
pub(super) fn expected(table: &Table, prefer: Prefer) -> Option<String> {
    let estimates = table.estimates.as_ref()?;
    let read = estimates.get(&tables::Protocol::HalfmoonRead)?;
    let write = estimates.get(&tables::Protocol::HalfmoonWrite)?;
    let (read, write, unit) = match prefer {
        Prefer::Time => (read.us, write.us, "µs"),
        Prefer::Space => (read.bytes, write.bytes, "bytes"),
    };
    Some(format!(
        " (expected for an operation: {read:.0} {unit} with halfmoon-read, {write:.0} {unit} with \
         halfmoon-write)"
    ))
}

/// Sends a request to the first engine that is up. So all answers come from the same clock and the same
/// counters.
async fn ask<T>(gateways: &Gateways, request: Request<T>) -> Result<T, Error> {
    let client = (0..gateways.cluster().engines()).find_map(|engine| gateways.admin(engine));
    client.ok_or(Error::NotSent(NotSent::NoServer))?.ask(&request.timeout(ANSWER_WITHIN)).await
}

/// Lets the system choose how the table [`RELAXED`] is logged. Each protocol has a namespace with such a
/// table, and `protocol` selects the namespace.
pub(super) async fn let_system_choose(
    gateways: &Gateways,
    protocol: Protocol,
    prefer: Prefer,
) -> anyhow::Result<()> {
    let prefer = (prefer == Prefer::Space).then_some(tables::Prefer::Space);
    let query = SetTableQuery { protocol: tables::Protocol::Auto, prefer };
    let name = format!("{}.{RELAXED}", protocol.name());

    let end = Instant::now() + ACCEPTED_WITHIN;
    loop {
        match ask(gateways, Request::set_table(&name, &query)).await {
            Err(Error::Answered(reply)) if reply.status == 503 && Instant::now() < end => {}
            Err(Error::Unknown { .. }) if Instant::now() < end => {}
            answer => return answer.map(drop).with_context(|| format!("cannot set {name}")),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Asks about the table [`RELAXED`] in the namespace of this protocol.
pub(super) async fn table(gateways: &Gateways, protocol: Protocol) -> anyhow::Result<Table> {
    let tables = ask(gateways, Request::tables()).await.context("no list of tables")?.tables;
    let name = format!("{}/{RELAXED}", protocol.name());
    let table = tables.into_iter().find(|table| table.name == name);
    table.with_context(|| format!("no engine lists the table {name}"))
}

/// The bytes of all records that the engine has applied since it started.
pub(crate) async fn log_bytes(gateways: &Gateways) -> anyhow::Result<u64> {
    let text = ask(gateways, Request::metrics()).await.context("no metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(LOG_BYTES));
    let value = value.with_context(|| format!("the engine has no metric {LOG_BYTES}"))?;
    Ok(value.trim().parse()?)
}
