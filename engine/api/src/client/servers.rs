//! Turns the addresses that people write into servers, and follows a name to its new addresses.

use std::fmt;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_rustls::rustls::pki_types::ServerName;

use super::{Credentials, SetupError};
use crate::http::{self, Server};

/// The least time between two look-ups of the names, and the longest that a request waits for one. A result
/// that comes later serves later requests.
const LOOK_UP_EVERY: Duration = Duration::from_secs(1);

/// Finds the present addresses of a name. It blocks.
pub(crate) type Resolver = Box<dyn Fn() -> Vec<Server> + Send + Sync>;

/// The servers of a client.
#[derive(Debug)]
pub(crate) struct Servers {
    entries: Vec<Arc<Entry>>,
    /// When the last look-up has begun. It is locked during one, so that all requests wait for the same.
    looked_up: tokio::sync::Mutex<Option<Instant>>,
}

/// An entry in a list of servers.
struct Entry {
    /// `None` if the entry is an address.
    resolver: Option<Resolver>,
    clients: Mutex<Vec<Arc<http::Client>>>,
    /// Whether the clients try HTTP/2.
    is_multiplexed: AtomicBool,
}

impl Servers {
    /// Each entry has its present addresses, and a resolver if it is a name.
    pub(crate) fn new(entries: impl IntoIterator<Item = (Vec<Server>, Option<Resolver>)>) -> Self {
        let entry = |(servers, resolver)| {
            let entry = Entry { resolver, clients: Mutex::default(), is_multiplexed: false.into() };
            entry.move_to(servers);
            Arc::new(entry)
        };
        Self { entries: entries.into_iter().map(entry).collect(), looked_up: None.into() }
    }

    /// Parses a list as [`parse_servers`] does. A name that cannot be resolved now is tried again later.
    pub(super) fn parse(list: &str, credentials: &Credentials) -> Result<Self, SetupError> {
        let entry = |(text, servers): (&str, Vec<Server>)| {
            let is_name = split(text).is_ok_and(|url| url.host.parse::<IpAddr>().is_err());
            let (text, credentials) = (text.to_owned(), credentials.clone());
            let resolver: Resolver =
                Box::new(move || resolve(&text, &credentials).unwrap_or_default());
            (servers, is_name.then_some(resolver))
        };
        Ok(Self::new(resolve_each(list, credentials)?.into_iter().map(entry)))
    }

    /// A client for each address, in the order of the list.
    pub(super) fn current(&self) -> Vec<Arc<http::Client>> {
        let mut all = Vec::new();
        self.entries.iter().for_each(|entry| all.extend_from_slice(&entry.clients()));
        all
    }

    /// Lets the clients try HTTP/2, also those of later addresses.
    pub(super) fn multiplex(&self) {
        self.entries.iter().for_each(|entry| entry.is_multiplexed.store(true, Ordering::Relaxed));
        self.current().iter().for_each(|client| client.multiplex());
    }

    /// Resolves all names again, unless that was just done.
    pub(super) async fn look_up(&self) {
        let look_up = async {
            let mut looked_up = self.looked_up.lock().await;
            if looked_up.is_some_and(|at| at.elapsed() < LOOK_UP_EVERY) {
                return;
            }
            *looked_up = Some(Instant::now());

            // The channel closes when the last thread ends.
            let (running, mut ended) = mpsc::channel::<()>(1);
            for entry in self.entries.iter().filter(|entry| entry.resolver.is_some()) {
                let (entry, running) = (Arc::clone(entry), running.clone());
                // At its end, a runtime would wait for a blocking task, and so for a resolver that hangs.
                let spawned = std::thread::Builder::new().spawn(move || {
                    entry.resolver.iter().for_each(|resolve| entry.move_to(resolve()));
                    drop(running);
                });
                if let Err(error) = spawned {
                    tracing::debug!(%error, "cannot resolve a name again");
                }
            }
            drop(running);
            ended.recv().await;
        };
        tokio::time::timeout(LOOK_UP_EVERY, look_up).await.ok();
    }
}

impl Entry {
    fn clients(&self) -> MutexGuard<'_, Vec<Arc<http::Client>>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The addresses that stay keep their order and their connections. Without any address, all stay.
    fn move_to(&self, mut servers: Vec<Server>) {
        if servers.is_empty() {
            return;
        }
        let mut clients = self.clients();
        clients.retain(|client| servers.iter().any(|server| server.address == client.address()));
        servers.retain(|server| clients.iter().all(|client| client.address() != server.address));
        clients.extend(servers.into_iter().map(|server| Arc::new(http::Client::new(server))));
        if self.is_multiplexed.load(Ordering::Relaxed) {
            clients.iter().for_each(|client| client.multiplex());
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clients.fmt(f)
    }
}

/// Parses a list of servers, separated by commas. A name that cannot be resolved is skipped. The function
/// fails only if no name can be resolved.
pub(super) fn parse_servers(
    list: &str,
    credentials: &Credentials,
) -> Result<Vec<Server>, SetupError> {
    Ok(resolve_each(list, credentials)?.into_iter().flat_map(|(_, servers)| servers).collect())
}

/// Each entry of a list, with its addresses.
fn resolve_each<'a>(
    list: &'a str,
    credentials: &Credentials,
) -> Result<Vec<(&'a str, Vec<Server>)>, SetupError> {
    let mut entries = Vec::new();
    let mut last_error = None;
    for text in list.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        let servers = resolve(text, credentials).map_err(|error| last_error = Some(error));
        entries.push((text, servers.unwrap_or_default()));
    }

    match last_error {
        Some(error) if entries.iter().all(|(_, servers)| servers.is_empty()) => Err(error),
        _ => Ok(entries),
    }
}

/// The parts of an entry.
struct Url<'a> {
    /// `None`: the entry has no scheme.
    is_https: Option<bool>,
    /// The host and the port, as they were written.
    authority: &'a str,
    host: &'a str,
    port: u16,
    prefix: &'a str,
}

/// Splits one server, given as `host:port` or as a URL.
fn split(server: &str) -> Result<Url<'_>, SetupError> {
    let (scheme, rest) = server.split_once("://").unwrap_or(("", server));
    let default_port = match scheme.to_ascii_lowercase().as_str() {
        "" => None,
        "http" => Some(80),
        "https" => Some(443),
        _ => return Err(SetupError::Scheme(server.to_owned())),
    };

    let rest = rest.trim_end_matches('/');
    let (rest, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (host, port) = match rest.rsplit_once(':') {
        // The last part of an IPv6 address in brackets is not a port.
        Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()),
        _ => (rest, default_port),
    };

    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port = port.filter(|_| !prefix.contains(['?', '#', ' ']));
    let port =
        port.ok_or_else(|| SetupError::Address { server: server.to_owned(), source: None })?;
    Ok(Url { is_https: default_port.map(|port| port == 443), authority: rest, host, port, prefix })
}

/// Resolves one server. One name may have several addresses.
fn resolve(server: &str, credentials: &Credentials) -> Result<Vec<Server>, SetupError> {
    let Url { is_https, authority, host, port, prefix } = split(server)?;
    // Whoever names an authority expects TLS, and the token must not go out without it.
    let is_https = is_https.unwrap_or(credentials.has_authority());
    let usual_port = if is_https { ":443" } else { ":80" };
    let authority = authority.strip_suffix(usual_port).unwrap_or(authority);
    let addresses = (host, port)
        .to_socket_addrs()
        .map_err(|error| SetupError::Address { server: server.to_owned(), source: Some(error) })?;

    // Only HTTPS needs the name that the server's certificate must have.
    let name = is_https.then(|| ServerName::try_from(host.to_owned())).transpose();
    let name = name.map_err(|_| SetupError::Name(host.to_owned()))?;

    let server = |address| {
        let server = match &name {
            Some(name) => credentials.https(address, name.clone())?,
            None => credentials.http(address),
        };
        Ok(Server { host: authority.to_owned(), prefix: prefix.to_owned(), ..server })
    };

    addresses.map(server).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_servers_are_given_with_commas() {
        let parse = |list: &str| -> Result<Vec<String>, SetupError> {
            let servers = parse_servers(list, &Credentials::default())?;
            Ok(servers.iter().map(ToString::to_string).collect())
        };
        let two = parse("HTTP://127.0.0.1:1/, 127.0.0.1:2,").unwrap();
        assert_eq!(two, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
        assert_eq!(parse("http://127.0.0.1").unwrap(), ["http://127.0.0.1:80"]);
        assert_eq!(parse("[::1]:3,http://[::1]/").unwrap(), ["http://[::1]:3", "http://[::1]:80"]);
        assert_eq!(parse("127.0.0.1:1,nonsense").unwrap().len(), 1);

        for wrong in ["nonsense", "127.0.0.1", "h:port", "127.0.0.1:1/a?b"] {
            assert!(parse(wrong).unwrap_err().to_string().contains("host:port"), "{wrong}");
        }
        assert!(parse("ftp://h:1").unwrap_err().to_string().contains("https://"));
    }

    #[test]
    fn only_names_are_resolved_again() {
        let list = "127.0.0.1:1,http://[::1],http://localhost:2/a,nonsense";
        let servers = Servers::parse(list, &Credentials::default()).unwrap();
        let resolvers = Vec::from_iter(servers.entries.iter().map(|entry| entry.resolver.as_ref()));
        let [None, None, Some(resolve), None] = resolvers[..] else { panic!("{servers:?}") };
        assert!(resolve().iter().any(|server| server.to_string() == "http://127.0.0.1:2/a"));
    }
}
