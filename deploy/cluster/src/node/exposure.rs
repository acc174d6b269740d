//! Checks that a node which takes HTTP requests from other machines has tokens and a certificate.

use std::net::SocketAddr;

use halfmoon_meta::{Authentication, ClusterInfo};
use halfmoon_tls::Certificates;

use crate::node::options::{RoleName, Run};

/// Refuses a node that would take requests from other machines without tokens or without encryption, if its
/// cluster requires authentication. In other clusters, this only logs a warning.
///
/// An engine of such a cluster needs tokens even if it listens on this machine only. Functions reach it
/// there, and so does a proxy. Only `halfmoon dev` is exempt, because that is how a backup is tried.
pub(crate) fn check(options: &Run, info: &ClusterInfo) -> anyhow::Result<()> {
    let addresses: Vec<SocketAddr> = [options.http, options.admin].into_iter().flatten().collect();
    let protection = Protection {
        has_tokens: options.settings.tokens.is_some(),
        has_certificate: Certificates::chosen().is_some(),
    };
    let is_required = info.authentication == Authentication::Required;
    if is_required
        && !options.is_of_dev()
        && options.role == RoleName::Engine
        && !protection.has_tokens
    {
        anyhow::bail!(
            "this engine would take HTTP requests from any client that reaches it, and its cluster requires \
             authentication: name a file of tokens with --tokens (`halfmoon token` makes one)"
        );
    }

    let Some(danger) = danger(&addresses, protection) else { return Ok(()) };
    match info.authentication {
        Authentication::Required => {
            anyhow::bail!("{danger}, and its cluster requires authentication")
        }
        Authentication::NotRequired => tracing::warn!("{danger}"),
    }
    Ok(())
}

/// How a node protects its HTTP address.
#[derive(Clone, Copy)]
struct Protection {
    has_tokens: bool,
    has_certificate: bool,
}

/// Describes what can happen if a node takes HTTP requests at these addresses, and how to prevent it. `None`:
/// the node is protected, or only this machine reaches it.
fn danger(addresses: &[SocketAddr], protection: Protection) -> Option<String> {
    let open = addresses.iter().find(|address| !address.ip().is_loopback())?;
    if !protection.has_tokens {
        Some(format!(
            "this node would take HTTP requests on {open} from any client: name a file of tokens with \
             --tokens (`halfmoon token` makes one)"
        ))
    } else if !protection.has_certificate {
        Some(format!(
            "this node would take HTTP requests on {open} unencrypted, with their tokens: give it a \
             certificate with --tls-dir"
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_other_machines_reach_needs_tokens_and_a_certificate() {
        let open = ["127.0.0.1:1", "0.0.0.0:2"].map(|address| address.parse().unwrap());
        let local = ["127.0.0.1:1", "[::1]:2"].map(|address| address.parse().unwrap());
        let both = Protection { has_tokens: true, has_certificate: true };
        let neither = Protection { has_tokens: false, has_certificate: false };

        let without_tokens = Protection { has_tokens: false, ..both };
        assert!(danger(&open, without_tokens).unwrap().contains("--tokens"));
        let without_certificate = Protection { has_certificate: false, ..both };
        assert!(danger(&open, without_certificate).unwrap().contains("--tls-dir"));
        assert_eq!(danger(&open, both), None);
        assert_eq!(danger(&local, neither), None);
        assert_eq!(danger(&[], neither), None);
    }
}
