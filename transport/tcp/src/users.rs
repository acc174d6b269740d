//! Tells which user of this machine is at the other end of a connection. Every user reaches a loopback
//! address, so a cluster without certificates or tokens has only this to keep others out.

use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, netlink, sockopt,
};

/// Whether the lanes of this process are closed to other users.
static KEEPS_OTHERS_OUT: AtomicBool = AtomicBool::new(false);

/// Lets the transports of this process refuse other users from now on, unless their lanes have certificates.
pub fn keep_others_out() {
    KEEPS_OTHERS_OUT.store(true, Ordering::Relaxed);
}

pub(crate) fn is_kept_out(socket: BorrowedFd<'_>) -> bool {
    KEEPS_OTHERS_OUT.load(Ordering::Relaxed) && is_other_user(socket)
}

/// Whether the peer of a connection is on this machine, and not known to be this process's user or root.
#[must_use]
pub fn is_other_user(socket: BorrowedFd<'_>) -> bool {
    let is_other = |user| user != 0 && user != rustix::process::geteuid().as_raw();
    let (Ok(own), Ok(Some(peer))) =
        (rustix::net::getsockname(socket), rustix::net::getpeername(socket))
    else {
        return true;
    };
    let (Ok(own), Ok(peer)) = (SocketAddr::try_from(own), SocketAddr::try_from(peer)) else {
        return sockopt::socket_peercred(socket).map_or(true, |it| is_other(it.uid.as_raw()));
    };

    match ask_kernel(peer, own).unwrap_or_else(|_| look_in_proc(peer, own)) {
        // The kernel names root for a socket that its process has closed, whoever that was.
        Some(Owner { user: 0, inode: 0 }) => true,
        Some(Owner { user, .. }) => is_other(user),
        None => peer.ip().is_loopback() || peer.ip() == own.ip(),
    }
}

#[derive(PartialEq, Eq, Debug)]
struct Owner {
    user: u32,
    inode: u32,
}

/// The kind of the request for one socket, and of its answer. `sock_diag(7)` has their layouts.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: u32 = 72;
/// Where the answer has the remote port, the user and the inode, after its header.
const REMOTE_PORT_AT: usize = 6;
const USER_AT: usize = 64;
const INODE_AT: usize = 68;

/// The owner of the socket with these two ends. Some kernels and sandboxes do not answer.
fn ask_kernel(local: SocketAddr, remote: SocketAddr) -> Result<Option<Owner>, Errno> {
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let protocol = ipproto::TCP.as_raw().get();
    let padded = |address: SocketAddr| {
        let mut octets = octets(address);
        octets.resize(16, 0);
        octets
    };
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        &[family.as_raw() as u8, protocol as u8, 0, 0],
        // The socket may be in any state.
        &[0xff; 4],
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local),
        &padded(remote),
        // It may have any interface, and any cookie.
        &[0; 4],
        &[0xff; 8],
    ];

    let (kind, flags) = (SocketType::DGRAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK);
    let kernel =
        rustix::net::socket_with(AddressFamily::NETLINK, kind, flags, Some(netlink::SOCK_DIAG))?;
    rustix::net::send(&kernel, &request.concat(), SendFlags::empty())?;
    let mut answer = [0; 128];
    rustix::net::recv(&kernel, &mut answer, RecvFlags::empty())?;
    // The error for a socket that does not exist is also that for a module that is missing.
    if answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(Errno::NOENT);
    }

    let found = &answer[HEADER_BYTES..];
    let number = |at: usize| u32::from_ne_bytes(std::array::from_fn(|index| found[at + index]));
    // If the connection is gone, the kernel answers with a socket that listens at its port.
    let is_connection = found[REMOTE_PORT_AT..].starts_with(&remote.port().to_be_bytes());
    Ok(is_connection.then(|| Owner { user: number(USER_AT), inode: number(INODE_AT) }))
}

/// The same from the lists of all sockets, which take milliseconds to read.
fn look_in_proc(local: SocketAddr, remote: SocketAddr) -> Option<Owner> {
    // A socket for IPv6 may have addresses of IPv4.
    let ends = |ends: [SocketAddr; 2]| ends.map(|end| (end.ip().to_canonical(), end.port()));
    let mut all =
        [procfs::net::tcp, procfs::net::tcp6].into_iter().flat_map(|list| list()).flatten();
    let found =
        all.find(|it| ends([it.local_address, it.remote_address]) == ends([local, remote]))?;
    Some(Owner { user: found.uid, inode: u32::try_from(found.inode).ok()? })
}

fn octets(address: SocketAddr) -> Vec<u8> {
    match address {
        SocketAddr::V4(address) => address.ip().octets().to_vec(),
        SocketAddr::V6(address) => address.ip().octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn both_ways_find_the_owner_of_a_connection_and_none_of_one_that_is_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap();
        // Java connects like the second one. A machine may lack IPv6.
        let mapped = TcpStream::connect((Ipv4Addr::LOCALHOST.to_ipv6_mapped(), own.port()));
        for client in mapped.into_iter().chain([TcpStream::connect(own).unwrap()]) {
            let (accepted, peer) = listener.accept().unwrap();
            let owner = look_in_proc(peer, own).unwrap();
            assert_eq!(owner.user, rustix::process::geteuid().as_raw());
            assert!(ask_kernel(peer, own).ok().is_none_or(|found| found == Some(owner)));
            assert!(!is_other_user(accepted.as_fd()));

            sockopt::set_socket_linger(&client, Some(std::time::Duration::ZERO)).unwrap();
            drop(client);
            assert!(is_other_user(accepted.as_fd()));
        }
        assert!(!is_other_user(UnixStream::pair().unwrap().0.as_fd()));
    }
}
