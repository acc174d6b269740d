//! Why an engine ends.

use std::net::SocketAddr;

use halfmoon_gateway::GatewayError;
use halfmoon_meta::ClusterError;
use halfmoon_reactor::ReactorError;
use halfmoon_sandbox::SandboxError;
use halfmoon_transport::{ExposeError, ListenError};
use halfmoon_wire::NodeId;
use halfmoon_workers::binaries::StoreError;

/// Why an engine did not start, or does not go on.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A request to the metadata store has failed.
    #[error("the engine cannot use the metadata store: {0}")]
    Meta(#[from] ClusterError),
    /// The reactor cannot be set up, or has failed.
    #[error(transparent)]
    Reactor(#[from] ReactorError),
    /// The data directory is not usable.
    #[error("the engine's data directory is not usable: {0}; choose another with --data-dir")]
    Data(#[from] StoreError),
    /// The sandbox, which keeps functions away from the engine's files, cannot be set up.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The gateway did not start.
    #[error(transparent)]
    Gateway(#[from] GatewayError),
    /// The address for other engines cannot be used.
    #[error("{0}; choose another address with --forward")]
    Forward(ListenError),
    /// The operating system has refused a resource, such as a thread or a file.
    #[error("cannot {what}: {source}")]
    System {
        /// The action that failed.
        what: &'static str,
        /// The error of the system.
        source: std::io::Error,
    },
    /// No memory for large values can be exposed.
    #[error(transparent)]
    Expose(#[from] ExposeError),
    /// The engine was silent for too long, and another one has taken over its roots.
    #[error(
        "this engine missed its lease and was evicted; another engine has taken over its invocations"
    )]
    Evicted,
    /// Another process runs under this engine's number.
    #[error(
        "another engine was started as number {node} and has taken the place of this one{}; every engine \
         of a cluster needs a number of its own",
        .address.map(|address| format!(", at {address}")).unwrap_or_default()
    )]
    Replaced {
        /// The number.
        node: NodeId,
        /// The address of the other process, if it has published one.
        address: Option<SocketAddr>,
    },
    /// The log lacks what this engine has seen of it, or breaks its own rules. So what the engine has in
    /// memory is useless. Start the engine again.
    #[error("the log is not the one that this engine has seen before; start it again")]
    Broken,
    /// The engine was away from the log for too long, and another one has taken over its roots.
    #[error(
        "the log was trimmed past this engine's position; another engine has taken over its \
         invocations"
    )]
    Behind,
}

/// Turns an I/O error into [`RunError::System`]. `what` is the action that failed.
pub(super) fn system(what: &'static str) -> impl Fn(std::io::Error) -> RunError {
    move |source| RunError::System { what, source }
}
