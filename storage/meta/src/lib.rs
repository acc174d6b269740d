//! The metadata store: which cluster this is, its members, epochs, incarnations and addresses.
//!
//! The store is a small map from text keys to small values, which change only by compare-and-set. Nodes use
//! it when they start, connect, or take on another task in the cluster, and never on the append path. Calls
//! block, for milliseconds or longer if the disk or the network is slow. So the main thread of a node leaves
//! them to a helper thread.
//!
//! [`MetaStore`] is the contract. [`FileStore`] implements it for the processes of one machine, and
//! [`EtcdStore`] for those of several. [`UntilStopped`] wraps either of them, so that a slow store does not
//! delay the end of a process.
//!
//! The other modules read and write typed values:
//!
//! | module | key | value |
//! |---|---|---|
//! | [`backups`] | `backup` | when the newest backup began |
//! | [`cluster`] | `cluster` | [`ClusterInfo`]: identity, durability, members, last epoch |
//! | [`disks`] | `disks/<node>` | the directory that a storage node has served from |
//! | [`health`] | `probe` | written to see whether the store takes writes |
//! | [`marks`] | `marks/<cluster>/<node>` | how far the directory of a storage node has got |
//! | [`nodes`] | `incarnation-floor` | a number that later incarnations of all nodes exceed |
//! | [`nodes`] | `incarnations/<node>` | the last incarnation that was given out for the node |
//! | [`nodes`] | `nodes/<role>-<node>` | [`NodeEntry`]: where the node listens |
//! | [`node_info`] | `hosts/<role>-<node>`, `engines/engine-<node>` | what a node says about its host, and to
//! other engines |
//! | [`recover`] | `reports/<cluster>/<node>`, `roll-call` | what a storage node has, and the request for
//! that |
//! | [`recover`] | `recovered` | the cluster in whose place this one goes on |
//! | [`restored`] | `restored` | the backup that the cluster comes from, and which storage nodes have it |
//! | [`versions`] | `versions/<role>-<node>` | the release that the node runs, and the versions that it
//! speaks |

#![forbid(unsafe_code)]

use std::net::{IpAddr, ToSocketAddrs as _, UdpSocket};
use std::path::Path;
use std::sync::Arc;

pub mod backups;
pub mod cluster;
pub mod disks;
mod error;
mod etcd;
mod file;
pub mod health;
mod helpers;
pub mod machine;
pub mod marks;
pub mod node_info;
pub mod nodes;
pub mod pause;
mod publisher;
pub mod recover;
pub mod restored;
mod store;
mod typed;
mod until_stopped;
pub mod versions;
mod witness;

pub use cluster::{Authentication, ClusterInfo, Durability, EpochHolder, MemberSet};
pub use error::{CasError, ClusterError, MetaError};
pub use etcd::{Access, EtcdStore, http_agent, printable_address};
pub use file::FileStore;
pub use nodes::{NodeEntry, TransportKind};
pub use publisher::Publisher;
pub use store::{
    ENTRIES_MAX, Entry, Expected, KEY_MAX_BYTES, MetaStore, Revision, VALUE_MAX_BYTES,
};
pub use until_stopped::UntilStopped;
pub use witness::Witness;

/// Opens the metadata store at `address`: a directory, or `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]`, with
/// `etcds://` for TLS. A directory is created if it does not exist.
///
/// # Errors
/// The address is not valid, or the directory cannot be used. etcd is not asked yet.
pub fn open(address: &str) -> Result<Arc<dyn MetaStore>, MetaError> {
    if is_in_etcd(address) {
        return Ok(Arc::new(EtcdStore::new(address)?));
    }
    Ok(Arc::new(FileStore::open(address)?))
}

/// Opens a metadata store that exists. Unlike [`open`], this creates nothing.
///
/// # Errors
/// Those of [`open`]; [`MetaError::Missing`] if the directory holds no metadata store.
pub fn open_existing(address: &str) -> Result<Arc<dyn MetaStore>, MetaError> {
    if !is_in_etcd(address) && !FileStore::is_in(Path::new(address)) {
        return Err(MetaError::Missing { path: address.into() });
    }
    open(address)
}

/// Returns the local IP address from which this machine reaches the etcd at `address`. This is the loopback
/// address only if every member of etcd runs on this machine. `None` for a directory, and if the address
/// cannot be determined. Nothing is sent.
#[must_use]
pub fn own_address_towards(address: &str) -> Option<IpAddr> {
    let store = EtcdStore::new(address).ok()?;
    let mut loopback = None;
    for endpoint in store.endpoints() {
        match own_address_towards_endpoint(endpoint) {
            Some(own) if own.is_loopback() => loopback = loopback.or(Some(own)),
            Some(own) => return Some(own),
            None => {}
        }
    }
    loopback
}

/// Returns the local IP address from which this machine reaches one member of etcd. A UDP socket gets its own
/// address as soon as it is connected, before anything is sent.
fn own_address_towards_endpoint(endpoint: &str) -> Option<IpAddr> {
    let peer = endpoint.to_socket_addrs().ok()?.next()?;
    let any = if peer.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether `address` names an etcd and not a directory. Any address with a scheme counts, even if the scheme
/// is not supported, because directories do not have such names.
#[must_use]
pub fn is_in_etcd(address: &str) -> bool {
    address.contains("://")
}
