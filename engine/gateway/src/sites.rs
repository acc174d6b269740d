//! Keeps the pages of other sites away from a node without tokens. Such a node trusts whoever reaches it, and
//! a browser reaches it for any page that it shows. A page has two ways in:
//!
//! - It sends a request to the node's address. The browser then says that another site has caused it.
//! - It lets its own name lead to that address (DNS rebinding). The header `Host` then has that name.
//!
//! Programs and load balancers may use any name, so the second rule is only for what a browser may have sent.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue};

use crate::headers::first_of;

const SEC_FETCH_SITE: &str = "sec-fetch-site";

/// The host names under which browsers may use a node without tokens, besides those that no other site can
/// have: addresses, `localhost`, and names without a dot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AllowedHosts(Vec<String>);

/// Why a request counts as that of another site.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OtherSite {
    /// A page with this origin has caused the request.
    #[error(
        "a node without tokens takes no requests from {0}, unless its setting `allowed_hosts` names that host"
    )]
    Page(String),
    /// The request is for this host.
    #[error(
        "a node without tokens answers no browser under the name {0}, unless its setting \
         `allowed_hosts` has it"
    )]
    Name(String),
}

impl AllowedHosts {
    /// Checks a request to a node that listens on `address`.
    pub fn check(&self, headers: &HeaderMap, address: IpAddr) -> Result<(), OtherSite> {
        if !may_be_of_browser(headers, address) {
            return Ok(());
        }

        let authority = headers.get(HOST).map(text).unwrap_or_default();
        let host = host_of(authority).unwrap_or_else(|| authority.to_owned());
        if !is_local(&host) && !self.0.contains(&host) {
            return Err(OtherSite::Name(host));
        }

        let origin = headers.get(ORIGIN).map(text);
        let is_own_page = match (headers.get(SEC_FETCH_SITE).map(text), origin) {
            // `none` means that the user has typed the address.
            (Some(site), _) => matches!(site, "same-origin" | "none"),
            // Browsers send that header only over HTTPS, and to their own machine.
            (None, Some(origin)) => without_scheme(origin).eq_ignore_ascii_case(authority),
            (None, None) => true,
        };
        if is_own_page || origin.and_then(host_of).is_some_and(|host| self.0.contains(&host)) {
            return Ok(());
        }
        Err(OtherSite::Page(origin.unwrap_or("a page of another site").to_owned()))
    }
}

/// Whether a browser may have sent a request. Over plain HTTP, a GET has neither `Origin` nor `Sec-Fetch-…`.
/// But it has `Accept-Language` and `Accept-Encoding`, which a page cannot remove.
fn may_be_of_browser(headers: &HeaderMap, address: IpAddr) -> bool {
    let names = [
        "user-agent",
        "accept-encoding",
        "accept-language",
        "sec-fetch-mode",
        SEC_FETCH_SITE,
        "origin",
    ];
    let [agent, encoding, language, mode, site, origin] = first_of(headers, names);
    let is_named_like_one = match agent.map(text) {
        Some(agent) => agent.starts_with("Mozilla/") && !agent.contains("PowerShell"),
        // A foreign name seldom leads to a loopback address, so there a doubt is enough.
        None => address.is_loopback() && encoding.is_some(),
    };
    // Node.js sends a language, too, and `Sec-Fetch-Mode` alone, which no page can do.
    let has_language = language.is_some() && mode.is_none();
    origin.is_some() || site.is_some() || has_language || is_named_like_one
}

/// Whether no other site can have this host.
fn is_local(host: &str) -> bool {
    !host.contains('.')
        || host.ends_with(".localhost")
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// The value of a header. One that is not ASCII equals no name, and is not local.
fn text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or("….")
}

fn without_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/')
}

/// The host of `name:port` or of a URL without a path, in lower case.
fn host_of(url: &str) -> Option<String> {
    let authority: Authority = without_scheme(url).parse().ok()?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

/// Reads names that are separated by commas. A scheme or a port does not count.
impl FromStr for AllowedHosts {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
        let is_whole = |host: &String| !host.starts_with('.') && !host.contains(['*', ';']);
        let hosts = names.map(|name| {
            let host = host_of(name).filter(is_whole);
            host.ok_or_else(|| {
                format!("{name:?} is not the name of one host, such as ui.example.com")
            })
        });
        hosts.collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for AllowedHosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    /// Whether a request with these headers, separated by `|`, is taken at an address.
    fn is_taken(headers: &str, address: [u8; 4]) -> bool {
        let headers = headers.split('|').map(|header| header.split_once(": ").unwrap());
        let headers = headers
            .map(|(name, value)| (HeaderName::from_str(name).unwrap(), value.parse().unwrap()));
        let hosts: AllowedHosts = "https://UI.example.com:8443/, other.test".parse().unwrap();
        hosts.check(&headers.collect(), address.into()).is_ok()
    }

    #[test]
    fn programs_and_the_own_page_are_taken_and_other_sites_are_not() {
        let taken = [
            "host: lb.example.com",
            "host: lb.example.com|user-agent: curl/8.5|accept: */*",
            "host: lb.example.com|user-agent: Prometheus/2.45|accept-encoding: gzip",
            "host: lb.example.com|user-agent: node|accept-language: *|sec-fetch-mode: cors",
            "host: lb.example.com|user-agent: Mozilla/5.0 (Linux) PowerShell/7.4",
            "host: 127.0.0.1:8080|origin: http://127.0.0.1:8080|sec-fetch-site: same-origin",
            "host: 10.0.0.1:8080|origin: http://10.0.0.1:8080|accept-language: en",
            "host: [::ffff:10.0.0.1]:8080|accept-language: en",
            "host: a.localhost|sec-fetch-site: none",
            "host: host1:8080|origin: http://host1:8080",
            "host: ui.example.com.|accept-language: en",
            // Proxies that change the host.
            "host: 127.0.0.1:8080|origin: http://localhost:5173|sec-fetch-site: same-origin",
            "host: 127.0.0.1:8080|origin: http://ui.example.com",
        ];
        let refused = [
            "host: 127.0.0.1:8080|origin: https://site.example",
            "host: 127.0.0.1:8080|origin: null",
            "host: 127.0.0.1:8080|origin: http://127.0.0.1:3000",
            "host: 127.0.0.1:8080|origin: http://ui.example.com.site.example",
            "host: localhost:8080|origin: http://localhost:3000|sec-fetch-site: same-site",
            "host: localhost:8080|sec-fetch-site: cross-site",
            "host: site.example:8080|origin: http://site.example:8080",
            "host: site.example|sec-fetch-site: same-origin|sec-fetch-mode: cors",
            "host: site.example|user-agent: curl/8.5|accept-language: ",
            "host: localhost.site.example|user-agent: Mozilla/5.0 Gecko",
            "host: 127.0.0.1.site.example|accept-language: en",
        ];
        for address in [[127, 0, 0, 1], [0, 0, 0, 0]] {
            taken.iter().for_each(|headers| assert!(is_taken(headers, address), "{headers}"));
            refused.iter().for_each(|headers| assert!(!is_taken(headers, address), "{headers}"));
        }

        let nameless = "host: site.example|accept-encoding: identity";
        assert!(is_taken(nameless, [10, 0, 0, 1]) && !is_taken(nameless, [127, 0, 0, 1]));
    }

    #[test]
    fn a_pattern_is_not_taken_for_a_host() {
        for wrong in ["*", "*.example.com", ".example.com", "a.example b.example", "a.example/ui"] {
            assert!(wrong.parse::<AllowedHosts>().unwrap_err().contains(wrong));
        }
    }
}
