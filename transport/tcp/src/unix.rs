//! Unix sockets for lanes within a machine. The kernel does less for a message over them than over TCP.
//!
//! A node listens at a TCP address, and on a Unix socket *beside* it, whose name is made of that address.
//! Peers of the same machine dial the Unix socket first.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};

/// How many peers may have connected and not been accepted yet. Further ones use TCP.
const BACKLOG: i32 = 128;

/// Says which TCP addresses have a Unix socket beside them, for peers of the same machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UnixSockets {
    /// Beside all addresses.
    Everywhere,
    /// Beside loopback addresses. Lanes between other addresses may change to RDMA, and have to begin over
    /// TCP for that.
    OnLoopback,
    /// Beside none, so all lanes use TCP.
    Nowhere,
}

impl UnixSockets {
    /// Whether there is a Unix socket beside this address.
    pub(crate) fn is_beside(self, address: &str) -> bool {
        let is_loopback = || {
            let address = address.parse::<SocketAddr>();
            address.is_ok_and(|address| address.ip().is_loopback())
        };
        match self {
            Self::Everywhere => true,
            Self::OnLoopback => is_loopback(),
            Self::Nowhere => false,
        }
    }
}

/// The name of the Unix socket beside this address. The name is abstract, so there is no file, and only
/// processes in the network namespace of the node can connect to it.
fn beside(address: &str) -> rustix::io::Result<SocketAddrUnix> {
    SocketAddrUnix::new_abstract_name(format!("halfmoon/{address}").as_bytes())
}

fn open() -> rustix::io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
}

/// Listens on the Unix socket beside an address at which this node listens already.
pub(crate) fn listen_beside(address: &str) -> rustix::io::Result<Arc<OwnedFd>> {
    let socket = open()?;
    rustix::net::bind(&socket, &beside(address)?)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(Arc::new(socket))
}

/// Connects to the Unix socket beside an address. Returns `None` if there is none on this machine.
///
/// Any process may have taken the socket's name. So the listener has to run as this node's user, or as root.
pub(crate) fn dial_beside(address: &str) -> Option<OwnedFd> {
    let socket = open().ok()?;
    rustix::net::connect(&socket, &beside(address).ok()?).ok()?;
    let user = sockopt::socket_peercred(&socket).ok()?.uid;
    (user.is_root() || user == rustix::process::geteuid()).then_some(socket)
}

/// Whether a connection uses a Unix socket.
pub(crate) fn is_unix(socket: &OwnedFd) -> bool {
    rustix::net::getsockname(socket).is_ok_and(|name| name.address_family() == AddressFamily::UNIX)
}
