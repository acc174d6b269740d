//! How long a client bears the silence of a server.
//!
//! A call may take minutes, so the time of its answer says nothing. These things take no time, and do:
//!
//! - P1. A server accepts a connection. The system of a process that hangs does that, too. So the server
//!   also has to begin TLS, or else to answer a *probe*. It goes to a new server if there are others, and
//!   rarely to one after a pause. A busy proxy may queue a probe. So if no other server can be reached, the
//!   first one whose probe was silent gets the request after all.
//! - P2. A connection that has been idle is not used again. A NAT may have forgotten it.
//! - P3. The server's system acknowledges what the client's system sends, which includes keep-alives.
//! - P4. If one connection has failed, or its engine cannot serve, the idle ones to its server are closed. A
//!   balancer may lead a new one elsewhere.
//!
//! Python has the same rules and times.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// The time for each step of a new connection if another server could get the request. It allows for one lost
/// packet.
const SHORT: Duration = Duration::from_secs(2);
/// The time for each step at the last server. It allows for two lost packets.
const LONG: Duration = Duration::from_secs(4);
/// An answer shows for this long that its connection and its server work.
pub(super) const FRESH_FOR: Duration = Duration::from_secs(1);
/// The least time between two probes after pauses.
pub(super) const PROBE_EVERY: Duration = Duration::from_secs(60);

/// TCP keep-alive: the silence before the first one, the pause between two, and how many may go unanswered.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(4);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(1);
const KEEPALIVES_MAX: u32 = 4;
/// How long data may go without an acknowledgement: as long as all keep-alives take.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(8);
/// The server's system takes a body of this length even while the server does not read.
const BUFFERED_MAX_BYTES: usize = 32 * 1024;

/// How long a request waits for a server that shows no sign of life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Patience {
    /// Another server could get the request.
    Short,
    /// All other servers have been tried.
    Long,
    /// The same, but there are none.
    Sole,
    /// All servers have been tried, and this one has only been slow with its probe. It gets no further one.
    Unprobed,
    /// Only the timeout of the request counts, and there are no probes. Benchmarks need that.
    Unlimited,
}

/// A server has accepted a connection, but has not answered its probe in time.
#[derive(Debug, thiserror::Error)]
#[error("timed out")]
pub(crate) struct SilentProbe;

/// What the system watches on a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Watch {
    Nothing,
    KeepAlives,
    /// The acknowledgements of data, too. Linux would take a server that reads slowly for a dead one, so this
    /// is only for short bodies.
    Everything,
}

impl Patience {
    /// Runs one step of making a connection.
    pub(super) async fn step<T>(self, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let limit = match self {
            Self::Short => SHORT,
            Self::Long | Self::Sole | Self::Unprobed => LONG,
            Self::Unlimited => return step.await,
        };
        tokio::time::timeout(limit, step).await?
    }

    pub(super) const fn watch(self, body_len: usize) -> Watch {
        match self {
            Self::Unlimited => Watch::Nothing,
            _ if body_len > BUFFERED_MAX_BYTES => Watch::KeepAlives,
            Self::Short | Self::Long | Self::Sole | Self::Unprobed => Watch::Everything,
        }
    }
}

impl Watch {
    pub(super) fn begin(self, stream: &TcpStream) -> io::Result<()> {
        if self == Self::Nothing {
            return Ok(());
        }
        let socket = SockRef::from(stream);
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_AFTER);
        socket.set_tcp_keepalive(
            &keepalive.with_interval(KEEPALIVE_EVERY).with_retries(KEEPALIVES_MAX),
        )?;
        #[cfg(target_os = "linux")]
        if self == Self::Everything {
            socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
        }
        Ok(())
    }
}
