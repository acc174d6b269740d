//! What a certificate says: the nodes and users that it is for, and how long it is valid.
//!
//! The name of a node or user is a DNS name: `storage-1.prod.halfmoon` is storage node 1 of the cluster
//! `prod`, and `alice.prod.halfmoon` is a user. So all common tools for certificates can handle such names.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;

use crate::Expiry;

/// The last part of the name of each node and user. Without it, a host that is called `storage-1.prod` would
/// be taken for a node.
const LAST_PART: &str = "halfmoon";

/// The longest part of a DNS name.
const PART_BYTES_MAX: usize = 63;

/// A node or a user of a cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Name {
    holder: String,
    cluster: String,
}

/// A text that cannot be part of a name.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} is not a valid name for certificates: a name has letters, digits and hyphens, 63 at most, and \
     begins and ends with a letter or digit"
)]
pub struct BadName(String);

impl Name {
    /// The name of a node, such as `storage-1`, or of a user.
    pub fn new(holder: &str, cluster: &str) -> Result<Self, BadName> {
        Ok(Self { holder: normalize_part(holder)?, cluster: normalize_part(cluster)? })
    }

    /// Parses a DNS name. Returns `None` for the name of a host.
    fn parse(name: &str) -> Option<Self> {
        let parts: Vec<&str> = name.trim_end_matches('.').split('.').collect();
        match parts[..] {
            [holder, cluster, last] if last.eq_ignore_ascii_case(LAST_PART) => {
                Self::new(holder, cluster).ok()
            }
            _ => None,
        }
    }

    /// The holder of the certificate: a node, such as `storage-1`, or a user.
    #[must_use]
    pub fn holder(&self) -> &str {
        &self.holder
    }

    /// The name of the cluster.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Whether this is a node, and not a user.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.holder.rsplit_once('-').is_some_and(|(role, number)| {
            ["storage", "sequencer", "engine"].contains(&role) && number.parse::<u32>().is_ok()
        })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{LAST_PART}", self.holder, self.cluster)
    }
}

/// Checks a part of a name. Returns it in lower case, because capital letters make no difference in DNS
/// names.
fn normalize_part(text: &str) -> Result<String, BadName> {
    let text = text.trim();
    let has_good_length = (1..=PART_BYTES_MAX).contains(&text.len());
    let has_good_letters = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let has_good_ends = !text.starts_with('-') && !text.ends_with('-');
    if has_good_length && has_good_letters && has_good_ends {
        Ok(text.to_ascii_lowercase())
    } else {
        Err(BadName(text.chars().take(PART_BYTES_MAX).collect()))
    }
}

/// What a certificate says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Content {
    /// The nodes and users that the certificate is for.
    pub names: Vec<Name>,
    /// The names and addresses of hosts that the certificate is for.
    pub hosts: Vec<String>,
    /// When the certificate becomes valid.
    pub begins: SystemTime,
    /// When the certificate expires.
    pub ends: SystemTime,
}

impl Content {
    /// Reads a certificate. Returns `None` if it is damaged.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let mut content = Self {
            names: Vec::new(),
            hosts: Vec::new(),
            begins: time(parsed.validity().not_before.timestamp()),
            ends: time(parsed.validity().not_after.timestamp()),
        };

        let names = parsed.subject_alternative_name().ok()?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            if let GeneralName::DNSName(name) = name {
                match Name::parse(name) {
                    Some(name) => content.names.push(name),
                    None => content.hosts.push((*name).to_owned()),
                }
            } else if let GeneralName::IPAddress(bytes) = name
                && let Some(address) = parse_address(bytes)
            {
                content.hosts.push(address.to_string());
            }
        }

        Some(content)
    }

    /// The name of the cluster; `None` if there is none, or several.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        let first = self.names.first()?.cluster();
        self.names.iter().all(|name| name.cluster() == first).then_some(first)
    }

    /// When the certificate itself expires, whatever its authority does.
    #[must_use]
    pub fn expiry(&self) -> Expiry {
        let lifetime = self.ends.duration_since(self.begins).unwrap_or_default();
        Expiry { ends: self.ends, authority: None, lifetime }
    }

    /// Whether it is time to renew the certificate, because it is in the last third of its lifetime.
    #[must_use]
    pub fn needs_renewal(&self, now: SystemTime) -> bool {
        self.ends.duration_since(now).unwrap_or_default() <= self.expiry().lifetime / 3
    }
}

/// The time that is this many seconds after the beginning of 1970.
pub(crate) fn time(seconds: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// Parses the four bytes of an IPv4 address, or the 16 bytes of an IPv6 address.
fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => Some(IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?)),
        _ => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_host_is_not_taken_for_that_of_a_node_or_user() {
        let name = Name::parse("Storage-1.Prod.Halfmoon").unwrap();
        assert_eq!((name.holder(), name.cluster()), ("storage-1", "prod"));
        assert!(name.is_node());
        for user in ["alice", "storage", "engine-x"] {
            assert!(!Name::new(user, "prod").unwrap().is_node(), "{user}");
        }
        assert_eq!(Name::parse(&name.to_string()), Some(name));

        for host in [
            "storage-1.prod",
            "storage-1.prod.internal",
            "a.storage-1.prod.halfmoon",
            "prod.halfmoon",
            "halfmoon",
            "*.prod.halfmoon",
            "",
        ] {
            assert_eq!(Name::parse(host), None, "{host}");
        }
    }

    #[test]
    fn a_name_is_refused_if_it_cannot_be_part_of_a_dns_name() {
        for bad in ["", "-a", "a-", "a.b", "a b", "a_b", "ä", &"a".repeat(64)] {
            let error = Name::new("alice", bad).unwrap_err().to_string();
            assert!(error.contains("letters, digits and hyphens"), "{error}");
        }
        assert_eq!(Name::new(" Alice ", "p1").unwrap().to_string(), "alice.p1.halfmoon");
    }

    #[test]
    fn a_certificate_needs_renewal_in_its_last_third_and_ends_soon_in_its_last_sixth() {
        let at = |day: u64| UNIX_EPOCH + Duration::from_secs(day * 86_400);
        let (names, hosts) = (Vec::new(), Vec::new());
        let content = Content { names, hosts, begins: at(0), ends: at(360) };
        for (day, needs_renewal, ends_soon) in
            [(239, false, false), (240, true, false), (300, true, true), (400, true, true)]
        {
            assert_eq!(content.needs_renewal(at(day)), needs_renewal, "day {day}");
            assert_eq!(content.expiry().is_soon(at(day)), ends_soon, "day {day}");
        }
    }
}
