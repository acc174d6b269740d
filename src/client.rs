//! Sends the requests of the command line to an engine's gateway.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use halfmoon_api::feeds::{ChangesQuery, Event};
use halfmoon_api::{Client, Error, ErrorCode, NotSent, Request};
use halfmoon_cluster::output::{print, show};
use halfmoon_cluster::{Layout, engine_server};
use halfmoon_meta::nodes;
use serde_json::value::RawValue;
use tokio::runtime::Runtime;

use crate::cli::Target;

/// How long a command that makes many requests repeats one of them. A failover takes less.
const REPEAT_FOR: Duration = Duration::from_mins(1);
/// The pause before a request is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(250);
/// How long a command waits for a cluster that was started just before it. That usually takes a second.
const START_WITHIN: Duration = Duration::from_secs(5);

/// The engine with which the next request begins. A command may make many clients, and only the first one
/// waits for an address that is silent.
static PREFERRED: Mutex<Option<SocketAddr>> = Mutex::new(None);

/// Sends many requests of one command, which are not calls, and keeps its connections.
pub(crate) struct Session<'a> {
    target: &'a Target,
    client: Client,
    runtime: Runtime,
    /// Whether an engine was ever reached.
    has_connected: bool,
}

impl<'a> Session<'a> {
    pub(crate) fn open(target: &'a Target) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { target, client: client(target, false)?, runtime, has_connected: false })
    }

    pub(crate) fn send<T>(&mut self, request: &Request<T>) -> anyhow::Result<T> {
        explain(request, self.try_send(request))
    }

    /// Sends a request again while the cluster cannot serve it. The request must do no harm twice.
    pub(crate) fn send_until_answered<T>(&mut self, request: &Request<T>) -> anyhow::Result<T> {
        let until = Instant::now() + REPEAT_FOR;
        let mut may_be_done = false;
        loop {
            let answer = self.try_send(request);
            let is_passing = answer.as_ref().is_err_and(|error| {
                matches!(error.code(), None | Some(ErrorCode::Unavailable | ErrorCode::Overloaded))
            });
            if !is_passing || !self.has_connected || Instant::now() >= until {
                // A refusal says nothing about an earlier request.
                let unknown = |error: Error| Error::Unknown { why: error.to_string(), id: None };
                return explain(
                    request,
                    if may_be_done { answer.map_err(unknown) } else { answer },
                );
            }
            may_be_done |= request.is_change() && matches!(answer, Err(Error::Unknown { .. }));

            std::thread::sleep(
                answer.as_ref().map_or_else(|it| it.pause(REPEAT_AFTER), |_| REPEAT_AFTER),
            );
            // Engines that have started anew may have other addresses.
            if matches!(answer, Err(Error::NotSent(_)))
                && let Ok(client) = client(self.target, false)
            {
                self.client = client;
            }
        }
    }

    fn try_send<T>(&mut self, request: &Request<T>) -> Result<T, Error> {
        let answer = send_on(&self.runtime, &self.client, request);
        self.has_connected |= !matches!(answer, Err(Error::NotSent(_)));
        answer
    }
}

/// Sends a request to the servers that the target names, or else to the engines of the target's cluster. The
/// servers are tried one after the other, until one shows that it is there.
pub(crate) fn send<T>(target: &Target, request: &Request<T>) -> anyhow::Result<T> {
    send_by(&client(target, request.is_for_callers())?, request)
}

/// Like [`send`], but begins with any of the engines.
pub(crate) fn send_to_any<T>(target: &Target, request: &Request<T>) -> anyhow::Result<T> {
    send_by(&client(target, request.is_for_callers())?.spread(), request)
}

fn send_by<T>(client: &Client, request: &Request<T>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    explain(request, send_on(&runtime, client, request))
}

fn send_on<T>(runtime: &Runtime, client: &Client, request: &Request<T>) -> Result<T, Error> {
    let preferred = || PREFERRED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(address) = *preferred() {
        client.prefer(address);
    }
    let mut answer = None;
    block_on(runtime, pin!(async { answer = Some(client.send(request).await) }));
    *preferred() = client.preferred();
    answer.expect("the future has ended")
}

/// This is not generic, so the runtime's loop is compiled once, and not for each type of answer.
fn block_on(runtime: &Runtime, work: Pin<&mut dyn Future<Output = ()>>) {
    runtime.block_on(work);
}

/// Waits a moment for an engine that serves. If none does, the next request says why.
pub(crate) fn wait_for_start(target: &Target) {
    let is_starting = |error: anyhow::Error| match error.downcast_ref::<Error>() {
        Some(error) => matches!(error.code(), None | Some(ErrorCode::Unavailable)),
        None => true,
    };
    let until = Instant::now() + START_WITHIN;
    while send(target, &Request::functions()).is_err_and(is_starting) && Instant::now() < until {
        std::thread::sleep(REPEAT_AFTER);
    }
}

/// Says what to do if no engine was reached, and that a change without an answer may have been made.
fn explain<T>(request: &Request<T>, answer: Result<T, Error>) -> anyhow::Result<T> {
    match answer {
        Err(Error::Unknown { why, id }) if request.is_change() => {
            Err(Error::Unknown { why: format!("the outcome is unknown: {why}"), id }.into())
        }
        Err(Error::NotSent(NotSent::NoServer)) => {
            Err(anyhow!("no engine is running; start a cluster with `halfmoon dev`"))
        }
        Err(error @ Error::NotSent(NotSent::Unreachable { .. })) => {
            Err(anyhow::Error::new(error).context("no engine answers (is the cluster running?)"))
        }
        answer => Ok(answer?),
    }
}

/// Sends a request, and prints the lines that describe its answer. With `--json`, prints the answer as the
/// engine has given it, with the keys of another release, and with all digits of its numbers.
pub(crate) fn print_answer<T>(
    target: &Target,
    request: Request<T>,
    describe: impl FnOnce(&T) -> Vec<String>,
) -> anyhow::Result<()> {
    if target.json {
        print(send(target, &request.answer_as::<Box<RawValue>>())?.get());
    } else {
        describe(&send(target, &request)?).iter().for_each(|line| show(line));
    }
    Ok(())
}

/// Reads the feed of a table for as long as `take` returns `true`.
pub(crate) fn read_feed(
    target: &Target,
    table: &str,
    query: ChangesQuery,
    mut take: impl FnMut(Event) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let Session { client, runtime, .. } = Session::open(target)?;
    // A reader would try for a minute. Any answer shows that the address is right.
    if let Err(error @ Error::NotSent(_)) = send_on(&runtime, &client, &Request::access()) {
        return explain(&Request::access(), Err(error)).map(drop);
    }
    let mut feed = client.changes(table, query);
    while take(runtime.block_on(feed.next())?)? {}
    Ok(())
}

/// A client for the servers that may take a request.
fn client(target: &Target, is_for_callers: bool) -> anyhow::Result<Client> {
    let credentials = target.trust.credentials()?;
    if let Some(servers) = &target.server {
        return Ok(Client::new(servers, &credentials)?);
    }

    let store = match &target.meta {
        Some(address) => halfmoon_meta::open_existing(address)?,
        None => Layout::new(target.data_dir.clone())?.open()?,
    };

    let mut engines = Vec::new();
    for node in nodes::list(&*store)? {
        let address = if is_for_callers { node.gateway } else { node.admin.or(node.gateway) };
        // Only engines have such an address.
        if let Some(address) = address {
            engines.push(engine_server(&credentials, &node, address)?);
        }
    }
    Ok(Client::of_servers(engines))
}
