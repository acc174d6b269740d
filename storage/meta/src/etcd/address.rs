//! Addresses of an etcd: `etcd://[USER@]HOST:PORT[,HOST:PORT…][/PREFIX]`.

use crate::store::check_key;
use crate::{MetaError, is_in_etcd};

/// An address names at most this many endpoints of etcd. Clusters of etcd have 3 to 7 members.
const ENDPOINTS_MAX: usize = 9;

/// The prefix of the keys if the address names none.
const PREFIX_DEFAULT: &str = "halfmoon";

/// The parts of an address.
#[derive(Debug)]
pub(super) struct Address {
    pub(super) has_tls: bool,
    pub(super) user: Option<String>,
    /// `host:port` of each member.
    pub(super) endpoints: Vec<String>,
    /// The prefix of all keys, without slashes at its ends.
    pub(super) prefix: String,
}

impl Address {
    pub(super) fn parse(address: &str) -> Result<Self, MetaError> {
        let refused = |why| MetaError::BadAddress { address: without_user(address), why };
        let (scheme, rest) = address.split_once("://").unwrap_or_default();
        let has_tls = match scheme.to_ascii_lowercase().as_str() {
            "etcd" => false,
            "etcds" | "https" => true,
            "http" => {
                return Err(refused(
                    "an etcd address begins with etcd://, even where etcd's own tools use http://",
                ));
            }
            _ => return Err(refused("an etcd address begins with etcd:// or etcds://")),
        };

        // etcd's own tools accept the scheme before each member.
        let rest = rest.replace(&format!("{scheme}://"), "");
        let (hosts, prefix) = rest.split_once('/').unwrap_or((&rest, ""));
        let prefix = if prefix.is_empty() { PREFIX_DEFAULT } else { prefix.trim_end_matches('/') };
        check_key(prefix)
            .map_err(|_| refused("its prefix has characters that keys may not have"))?;

        let (user, hosts) = match hosts.rsplit_once('@') {
            Some((user, hosts)) => (Some(user.to_owned()), hosts),
            None => (None, hosts),
        };
        if user.as_ref().is_some_and(|user| user.contains(':')) {
            let why = "a password does not belong in an address, which others see; name only the user \
                       there, and set the environment variable HALFMOON_ETCD_PASSWORD";
            return Err(refused(why));
        }

        let endpoints: Vec<String> = hosts.split(',').map(|host| host.trim().to_owned()).collect();
        let has_port = |endpoint: &String| {
            let port = endpoint.rsplit_once(':').filter(|(host, _)| !host.is_empty());
            port.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        if !endpoints.iter().all(has_port) {
            return Err(refused("each member is HOST:PORT"));
        }
        if endpoints.len() > ENDPOINTS_MAX {
            return Err(refused("it names too many members"));
        }

        Ok(Self { has_tls, user, endpoints, prefix: prefix.to_owned() })
    }
}

/// Returns `address` in a form that may be printed. An invalid etcd address loses its user part, which may
/// have a password. Other addresses stay as they are.
#[must_use]
pub fn printable_address(address: &str) -> String {
    if is_in_etcd(address) && Address::parse(address).is_err() {
        return without_user(address);
    }
    address.to_owned()
}

/// Replaces the user part of an address by `…`. A password may have any character, even `/` and `@`. So
/// everything before the last `@` is replaced, except the scheme.
pub(super) fn without_user(address: &str) -> String {
    let Some((before, after)) = address.rsplit_once('@') else { return address.to_owned() };
    match before.split_once("://") {
        Some((scheme, _)) if !scheme.contains(':') => format!("{scheme}://…@{after}"),
        _ => format!("…@{after}"),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_address_has_the_endpoints_and_the_prefix() {
        let address = Address::parse("etcd://a:2379,10.0.0.1:2379/shop/eu/").unwrap();
        assert_eq!(address.endpoints, ["a:2379", "10.0.0.1:2379"]);
        assert_eq!(address.prefix, "shop/eu");
        assert_eq!(Address::parse("etcd://[::1]:2379").unwrap().prefix, "halfmoon");
    }

    #[test]
    fn a_wrong_scheme_a_missing_port_and_a_space_are_refused() {
        let addresses = [
            "http://a:1",
            "ftp://a:1",
            "etcd://",
            "etcd://a",
            "etcd://a:b",
            "etcd://a:1,",
            "etcd://a:1/x y",
        ];
        for address in addresses {
            let parsed = Address::parse(address);
            assert_matches!(parsed, Err(MetaError::BadAddress { .. }), "{address}");
        }
    }
}
