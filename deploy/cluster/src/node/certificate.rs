//! Checks the certificate of this process's node: whether the node has the right certificate, and whether it
//! expires soon.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use halfmoon_meta::{Authentication, ClusterInfo, MetaStore};
use halfmoon_tls::{Certificates, Content, Flaw, Name};
use halfmoon_wire::Role;

use crate::cluster_nodes;
use crate::node::options::Run;

/// How often this process checks whether the certificate files have changed. Each new connection checks that,
/// too.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// How often this process warns that its certificate expires soon.
const WARN_EVERY: Duration = Duration::from_hours(24);

/// Checks how a node proves its identity. A certificate has to be for this node. A node without a certificate
/// is refused if other machines can reach it and its cluster requires authentication. `listen` is the address
/// at which the node takes connections from other nodes.
pub(crate) fn check(options: &Run, listen: SocketAddr, info: &ClusterInfo) -> anyhow::Result<()> {
    let role = Role::from(options.role);
    let certificates = Certificates::chosen();
    if let Some(certificates) = &certificates {
        let loaded = certificates.current();
        let content = loaded.content().context("the certificate of this node is damaged")?;
        let node = format!("{}-{}", role.name(), options.node);
        check_holder(content, &node)?;
        certificates.require_holder(&node);

        let directory = certificates.directory().display();
        for flaw in loaded.flaws(SystemTime::now()) {
            match flaw {
                // No node can check this certificate, whichever authorities it trusts.
                Flaw::Unsupported(why) => anyhow::bail!("{directory} cannot be used: {why}"),
                // The thread that watches the files warns of this.
                Flaw::Expired(_) => {}
                Flaw::NotValidYet(_) | Flaw::Revoked | Flaw::Untrusted(_) => {
                    tracing::warn!("{directory}: {flaw}");
                }
            }
        }
        return Ok(());
    }

    // Other nodes connect to an engine only if it forwards. The module `exposure` checks how the connections
    // of its HTTP clients are protected.
    let listen = if role == Role::Engine { options.forward } else { Some(listen) };
    let Some(listen) = listen.filter(|listen| !listen.ip().is_loopback()) else { return Ok(()) };

    let danger = format!("this node would take connections at {listen} from any machine");
    anyhow::ensure!(
        info.authentication == Authentication::NotRequired,
        "{danger}, and its cluster requires authentication: give the node a certificate with --tls-dir \
         (`halfmoon cert` makes one), or let it listen on this machine only"
    );
    tracing::warn!(
        "{danger}, and that machine could read and change everything: give the node a certificate with \
         --tls-dir, or let only the cluster's machines reach it"
    );
    Ok(())
}

/// Refuses a node without a certificate, if the storage nodes of its protected cluster have theirs. The node
/// would wait for them for ever. A cluster on one machine may do without certificates, so they are asked.
pub(crate) fn check_is_not_needed(
    options: &Run,
    meta: &dyn MetaStore,
    info: &ClusterInfo,
) -> anyhow::Result<()> {
    let is_required = info.authentication == Authentication::Required;
    if !is_required || options.one_machine || Certificates::chosen().is_some() {
        return Ok(());
    }

    let Some(why) = cluster_nodes::refusal_of_members(meta, info)? else { return Ok(()) };
    anyhow::bail!(
        "this node cannot talk to the storage nodes ({why}): give it a certificate with --tls-dir \
         (`halfmoon cert` makes one)"
    )
}

/// Checks that a certificate is for the node with this name.
fn check_holder(content: &Content, node: &str) -> anyhow::Result<()> {
    let names: Vec<&str> = content.names.iter().map(Name::holder).collect();
    anyhow::ensure!(
        names.contains(&node),
        "this node is {node}, and its certificate is for {}: make one for it with `halfmoon cert issue`",
        if names.is_empty() { "no node".to_owned() } else { names.join(", ") }
    );
    Ok(())
}

/// Starts a thread that reloads the certificate files when they change, and warns every day if the
/// certificate expires soon. The thread runs as long as the process.
pub(crate) fn watch() -> std::io::Result<()> {
    let Some(certificates) = Certificates::chosen() else { return Ok(()) };

    let watch = move || {
        let mut last_warning: Option<Instant> = None;
        loop {
            let expiry = certificates.current().expiry();
            let what = "the certificate of this node";
            let warning = expiry.and_then(|expiry| expiry.warning(what, SystemTime::now()));
            if let Some(text) = warning
                && last_warning.is_none_or(|at| at.elapsed() >= WARN_EVERY)
            {
                last_warning = Some(Instant::now());
                tracing::warn!("{text}");
            }
            std::thread::sleep(CHECK_EVERY);
        }
    };

    std::thread::Builder::new().name("certificates".into()).spawn(watch).map(drop)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    /// A certificate for storage node 1 that ends on day 360.
    fn content() -> Content {
        let names = vec![Name::new("storage-1", "prod").unwrap()];
        Content { names, hosts: Vec::new(), begins: day(0), ends: day(360) }
    }

    fn day(number: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(number * 24 * 3600)
    }

    #[test]
    fn a_certificate_of_another_node_is_refused() {
        check_holder(&content(), "storage-1").unwrap();
        let error = check_holder(&content(), "storage-2").unwrap_err().to_string();
        assert!(error.contains("this node is storage-2"), "{error}");
        assert!(error.contains("for storage-1"), "{error}");
    }
}
