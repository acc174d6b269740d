//! Turns the addresses that people write into servers.

use std::net::ToSocketAddrs;

use tokio_rustls::rustls::pki_types::ServerName;

use super::{Credentials, SetupError};
use crate::http::Server;

/// Parses a list of servers, separated by commas. A name that cannot be resolved is skipped. The function
/// fails only if no name can be resolved.
pub(super) fn parse_servers(
    list: &str,
    credentials: &Credentials,
) -> Result<Vec<Server>, SetupError> {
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
fn resolve(server: &str, credentials: &Credentials) -> Result<Vec<Server>, SetupError> {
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
    let wrong_form = |source| SetupError::Address { server: server.to_owned(), source };
    let port =
        port.filter(|_| !prefix.contains(['?', '#', ' '])).ok_or_else(|| wrong_form(None))?;
    let addresses = (host, port).to_socket_addrs().map_err(|error| wrong_form(Some(error)))?;

    // Only HTTPS needs the name that the server's certificate must have.
    let is_https = default_port == Some(443);
    let name = is_https.then(|| ServerName::try_from(host.to_owned())).transpose();
    let name = name.map_err(|_| SetupError::Name(host.to_owned()))?;

    let server = |address| {
        let server = match &name {
            Some(name) => credentials.https(address, name.clone())?,
            None => credentials.http(address),
        };
        Ok(Server { host: rest.to_owned(), prefix: prefix.to_owned(), ..server })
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
}
