//! Sends the requests of the command line to an engine's gateway.

use std::net::ToSocketAddrs;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use halfmoon_cluster::Layout;
use halfmoon_cluster::credentials::{Credentials, ServerName};
use halfmoon_cluster::http::{Call, Client, Reply, RequestError, Server};
use halfmoon_meta::nodes;
use hyper::Method;

use crate::cli::Target;

/// How long an engine may take to answer a request for a status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a GET request.
pub(crate) fn get(path: &str) -> Call<'_> {
    Call { method: Method::GET, path, headers: &[], body: Bytes::new(), timeout: STATUS_TIMEOUT }
}

/// Whether a request invokes a function, or asks about an invocation. An engine takes these requests at its
/// gateway address. It may take all other requests at a second address, which is for administration.
fn is_for_callers(request: &Call<'_>) -> bool {
    request.path.starts_with("/v1/functions/")
        || request.method == Method::GET && request.path.starts_with("/v1/invocations/")
}

/// Encodes a text as one part of a path, or as a value in a query.
pub(crate) fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }

    encoded
}

/// Sends a request to the servers that the target names, or else to the engines of the target's cluster. The
/// servers are tried one after the other, until one accepts the connection.
pub(crate) fn send(target: &Target, request: &Call<'_>) -> anyhow::Result<Reply> {
    let servers = servers(target, request)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    let (mut last_error, mut insecure) = (None, None);
    for server in servers {
        match runtime.block_on(Client::new(server).send(request.clone())) {
            Ok(reply) => return Ok(reply),
            // Only a request that was never sent may go to another engine.
            Err(error @ RequestError::NotSent { .. }) => last_error = Some(error),
            Err(error @ RequestError::Insecure { .. }) => insecure = Some(error),
            Err(error) => return Err(error.into()),
        }
    }

    // An engine has answered, so the cluster runs.
    if let Some(error) = insecure {
        return Err(error.into());
    }

    let error = last_error.context("no engine is running; start a cluster with `halfmoon dev`")?;
    Err(anyhow::Error::new(error).context("no engine answers; is the cluster running?"))
}

/// The servers that may take a request, in the order in which they are tried.
fn servers(target: &Target, request: &Call<'_>) -> anyhow::Result<Vec<Server>> {
    let credentials = target.trust.credentials()?;
    if let Some(servers) = &target.server {
        return parse_servers(servers, &credentials);
    }

    let store = match &target.meta {
        Some(address) => halfmoon_meta::open_existing(address)?,
        None => Layout::new(target.data_dir.clone())?.open()?,
    };
    let is_for_callers = is_for_callers(request);

    let mut engines = Vec::new();
    for node in nodes::list(&*store)? {
        let address = if is_for_callers { node.gateway } else { node.admin.or(node.gateway) };
        // Only engines have such an address.
        if let Some(address) = address {
            engines.push(credentials.engine(&node, address)?);
        }
    }
    Ok(engines)
}

/// Parses a list of servers, separated by commas. A name that cannot be resolved is skipped. The function
/// fails only if no name can be resolved.
fn parse_servers(list: &str, credentials: &Credentials) -> anyhow::Result<Vec<Server>> {
    let mut servers = Vec::new();
    let mut last_error = None;
    for name in list.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        match resolve(name, credentials) {
            Ok(resolved) => servers.extend(resolved),
            Err(error) => last_error = Some(error),
        }
    }

    match last_error {
        Some(error) if servers.is_empty() => Err(error),
        _ => Ok(servers),
    }
}

/// Resolves one server, given as `host:port` or as a URL. One name may have several addresses.
fn resolve(server: &str, credentials: &Credentials) -> anyhow::Result<Vec<Server>> {
    let (scheme, rest) = server.split_once("://").unwrap_or(("", server));
    let default_port = match scheme.to_ascii_lowercase().as_str() {
        "" => None,
        "http" => Some(80),
        "https" => Some(443),
        _ => anyhow::bail!("{server}: only http:// and https:// are supported"),
    };

    let rest = rest.trim_end_matches('/');
    let (host, port) = match rest.rsplit_once(':') {
        // The last part of an IPv6 address in brackets is not a port.
        Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()),
        _ => (rest, default_port),
    };

    let host = host.trim_start_matches('[').trim_end_matches(']');
    let wrong_form = || format!("{server} is not an address of the form host:port");
    let port = port.with_context(wrong_form)?;
    let addresses = (host, port).to_socket_addrs().with_context(wrong_form)?;

    // Only HTTPS needs the name that the server's certificate must have.
    let is_https = default_port == Some(443);
    let name = is_https.then(|| ServerName::try_from(host.to_owned())).transpose();
    let name = name.with_context(|| format!("{host} is not a name that a certificate can have"))?;

    let server = |address| {
        let server = match &name {
            Some(name) => credentials.https(address, name.clone())?,
            None => credentials.http(address),
        };
        Ok(Server { host: rest.to_owned(), ..server })
    };

    addresses.map(server).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_servers_are_given_with_commas() {
        let parse = |list: &str| -> anyhow::Result<Vec<String>> {
            let servers = parse_servers(list, &Credentials::default())?;
            Ok(servers.iter().map(ToString::to_string).collect())
        };
        let two = parse("HTTP://127.0.0.1:1/, 127.0.0.1:2,").unwrap();
        assert_eq!(two, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
        assert_eq!(parse("http://127.0.0.1").unwrap(), ["http://127.0.0.1:80"]);
        assert_eq!(parse("[::1]:3,http://[::1]/").unwrap(), ["http://[::1]:3", "http://[::1]:80"]);
        assert_eq!(parse("127.0.0.1:1,nonsense").unwrap().len(), 1);

        for wrong in ["nonsense", "127.0.0.1", "h:port"] {
            assert!(parse(wrong).unwrap_err().to_string().contains("host:port"), "{wrong}");
        }
        assert!(parse("ftp://h:1").unwrap_err().to_string().contains("https://"));
    }
}
