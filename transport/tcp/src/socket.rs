//! System calls on sockets, except those that send and receive: these go through the reactor. None of the
//! calls here blocks.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_transport::{DialError, ListenError};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

/// A lane is lost if the peer's machine has not acknowledged data for this long.
const MAX_UNACKNOWLEDGED_TIME: Duration = Duration::from_secs(10);

/// How many connections may wait until they are accepted. All nodes dial one that has restarted.
const BACKLOG: i32 = 4096;

/// Opens a listening socket that does not block. Returns it with its address, which has the actual port.
pub(crate) fn listen(address: &str) -> Result<(Arc<OwnedFd>, String), ListenError> {
    let owned_address = || address.to_owned();
    let io_error = |source| ListenError::Io { address: owned_address(), source };

    let parsed: SocketAddr =
        address.parse().map_err(|_| ListenError::BadAddress { address: owned_address() })?;
    let listener = TcpListener::bind(parsed).map_err(|source| {
        if source.kind() == io::ErrorKind::AddrInUse {
            ListenError::InUse { address: owned_address() }
        } else {
            io_error(source)
        }
    })?;
    listener.set_nonblocking(true).map_err(io_error)?;
    rustix::net::listen(&listener, BACKLOG).map_err(|errno| io_error(errno.into()))?;
    let bound = listener.local_addr().map_err(io_error)?;
    Ok((Arc::new(OwnedFd::from(listener)), bound.to_string()))
}

/// Opens a socket, and begins to connect it. Returns the socket, and the reason if the connection was refused
/// at once. The caller reports that like a later refusal.
pub(crate) fn dial(address: &str) -> Result<(OwnedFd, Option<io::ErrorKind>), DialError> {
    let owned_address = || address.to_owned();
    let parsed: SocketAddr =
        address.parse().map_err(|_| DialError::BadAddress { address: owned_address() })?;

    let family = if parsed.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)
        .map_err(|error| DialError::Io { address: owned_address(), source: error.into() })?;

    let refusal = match rustix::net::connect(&socket, &parsed) {
        Ok(()) | Err(Errno::INPROGRESS) => None,
        Err(error) => Some(io::Error::from(error).kind()),
    };
    Ok((socket, refusal))
}

/// Takes the next connection, if there is one.
///
/// If no descriptor is left for the connection, `reserve` is closed for a moment. Its descriptor is then used
/// to accept the connection and to close it at once. Without that, the connection would stay in the queue,
/// and the listener would be ready for ever.
pub(crate) fn accept(listener: &OwnedFd, reserve: &mut Option<OwnedFd>) -> Option<OwnedFd> {
    // Another thread may have taken its descriptor in that moment.
    *reserve = reserve.take().or_else(open_reserve);
    loop {
        match rustix::net::accept_with(listener, SocketFlags::CLOEXEC) {
            Ok(socket) => return Some(socket),
            Err(Errno::AGAIN) => return None,
            Err(Errno::INTR | Errno::CONNABORTED) => {}
            Err(Errno::MFILE | Errno::NFILE) if reserve.take().is_some() => {
                let refused = rustix::net::accept(listener).map(drop);
                *reserve = open_reserve();
                // The lack of a descriptor is also reported if no connection waits.
                refused.ok()?;
                tracing::warn!("no descriptors are left (ulimit -n), a peer is refused");
            }
            Err(error) => {
                tracing::warn!(%error, "a connection cannot be accepted");
                return None;
            }
        }
    }
}

/// Sets the options of a connection. If the system refuses one, its default stays.
pub(crate) fn set_up(socket: &OwnedFd) {
    // Without this option, a small write waits for the ack of the write before.
    sockopt::set_tcp_nodelay(socket, true).ok();
    // These options find out that a machine is gone, also when nothing is being sent to it.
    let timeout_ms = u32::try_from(MAX_UNACKNOWLEDGED_TIME.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(socket, timeout_ms).ok();
    sockopt::set_socket_keepalive(socket, true).ok();
    sockopt::set_tcp_keepidle(socket, MAX_UNACKNOWLEDGED_TIME).ok();
    sockopt::set_tcp_keepintvl(socket, MAX_UNACKNOWLEDGED_TIME / 4).ok();
}

/// Opens a descriptor that can be closed when no others are left.
pub(crate) fn open_reserve() -> Option<OwnedFd> {
    File::open("/dev/null").ok().map(OwnedFd::from)
}
