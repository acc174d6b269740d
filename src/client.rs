//! Sends the requests of the command line to an engine's gateway.

use anyhow::anyhow;
use halfmoon_api::{Client, Error, NotSent, Request};
use halfmoon_cluster::output::print;
use halfmoon_cluster::{Layout, engine_server};
use halfmoon_meta::nodes;
use serde_json::Value;

use crate::cli::Target;

/// Sends a request to the servers that the target names, or else to the engines of the target's cluster. The
/// servers are tried one after the other, until one accepts the connection.
pub(crate) fn send<T>(target: &Target, request: &Request<T>) -> anyhow::Result<T> {
    let client = client(target, request.is_for_callers())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match runtime.block_on(client.send(request)) {
        Err(Error::NotSent(NotSent::NoServer)) => {
            Err(anyhow!("no engine is running; start a cluster with `halfmoon dev`"))
        }
        Err(error @ Error::NotSent(NotSent::Unreachable { .. })) => {
            Err(anyhow::Error::new(error).context("no engine answers; is the cluster running?"))
        }
        answer => Ok(answer?),
    }
}

/// Sends a request, and prints the lines that describe its answer. With `--json`, prints the answer as the
/// engine has given it, because an engine of another release may have other keys.
pub(crate) fn print_answer<T>(
    target: &Target,
    request: Request<T>,
    describe: impl FnOnce(&T) -> Vec<String>,
) -> anyhow::Result<()> {
    if target.json {
        print(&send(target, &request.answer_as::<Value>())?.to_string());
    } else {
        describe(&send(target, &request)?).iter().for_each(|line| print(line));
    }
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
