//! One-sided writes over RDMA, and over TCP where RDMA is not possible.
//!
//! Every lane begins over TCP. If both nodes have an adapter with the address of that connection, they
//! connect over RDMA as well, and each writes a word into the other's memory. Once both words have arrived,
//! the side that dialled decides for RDMA. The TCP connection stays, because it shows when the peer is gone.
//!
//! Otherwise the lane uses TCP. From time to time, the side that dialled then begins a *trial*, which finds
//! out whether RDMA works by now. If it does, the lane ends, and is dialled again over RDMA.
//!
//! | word | meaning |
//! |---|---|
//! | verbs | the functions of libibverbs, with which programs use adapters |
//! | adapter, device | a network card with RDMA, or software that does the same. libibverbs calls it a device |
//! | queue pair | one end of an RDMA connection. It takes *work requests*, and does them in order |
//! | registration | the permission for an adapter to reach a range of memory |
//! | link | the RDMA connection of a lane: a queue pair, and what waits to leave |
//! | first word | the word that each side writes into the other's memory, to show that a new link works |
//! | control message | a short message over a link. When it arrives, all writes before it are in place |
//! | immediate | a number that a write carries to the peer. It does the work of most control messages |
//!
//! The program also starts where libibverbs is not installed: the library is loaded when it is needed.
//!
//! The `unsafe` code of this package is in `library.rs` and `verbs.rs`, and for tests in `stand_in/abi.rs`.

use std::net::IpAddr;
use std::sync::Arc;

use halfmoon_reactor::SharedReactor;
use halfmoon_transport::NoRdma;

mod addresses;
mod choice;
mod completion_queues;
mod control;
mod conversation;
mod device_watcher;
mod event_poll;
mod exposures;
mod library;
mod link;
mod link_table;
mod message;
mod rdma;
mod registrar;
mod shared_copies;
mod staging;
#[cfg(any(test, feature = "testing"))]
pub mod stand_in;
mod trial_schedule;
mod verbs;
mod work;

use addresses::Host;
pub use choice::{Choice, PortName, Settings};
pub use rdma::Rdma;
use verbs::Device;

/// The transport of nodes.
pub type Wire = Rdma;

/// The transport for a node. Its lanes use TLS if this process has certificates.
#[must_use]
pub fn wire(reactor: SharedReactor, choice: Choice) -> Wire {
    Rdma::new(reactor, choice)
}

/// The names of the adapters that can be opened.
///
/// # Errors
/// The library does not load. The text is for people.
pub fn devices() -> Result<Vec<String>, String> {
    let devices = Host::this().open().map_err(|why| why.to_string())?;
    Ok(devices.iter().map(|device| device.name().to_owned()).collect())
}

/// The port that lanes use for one address of this machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The port.
    pub port: PortName,
    /// The index of the address in the port's table, if packets carry that address.
    pub gid_index: Option<u8>,
    /// The index of the partition's key in the port's table.
    pub pkey_index: u16,
    /// The most bytes of data in a packet.
    pub packet_bytes: usize,
}

/// The port that lanes use if their connections have this local address.
///
/// # Errors
/// Why such lanes use TCP.
pub fn route(local: IpAddr) -> Result<Route, NoRdma> {
    let host = Host::this();
    let devices = host.open().map_err(|_| NoRdma::NoLibrary)?;
    if devices.is_empty() {
        return Err(NoRdma::NoDevice);
    }
    route_on(&host, &devices, local)
}

/// All addresses of this machine whose lanes can use RDMA, with their ports.
#[must_use]
pub fn routes() -> Vec<(IpAddr, Route)> {
    let host = Host::this();
    let devices = host.open().unwrap_or_default();
    let addresses = library::interfaces().into_iter().map(|(address, _)| address);
    addresses.filter_map(|local| Some((local, route_on(&host, &devices, local).ok()?))).collect()
}

fn route_on(host: &Host, devices: &[Arc<Device>], local: IpAddr) -> Result<Route, NoRdma> {
    let (device, address) = host.locate(devices, local)?;
    Ok(Route {
        port: PortName { device: device.name().to_owned(), number: address.port },
        gid_index: address.fabric.needs_global_header().then_some(address.gid_index),
        pkey_index: address.pkey_index,
        packet_bytes: 128 << address.mtu,
    })
}

/// Why no lane of this machine's nodes can use RDMA, as a text for people. Returns `None` if some lanes may
/// use it, if the operator has chosen TCP, or if the machine has no adapter and nobody has asked for one.
#[must_use]
pub fn why_unavailable(choice: Choice) -> Option<String> {
    let host = Host::this();
    if choice == Choice::Tcp || choice == Choice::Auto && host.count() == 0 {
        return None;
    }
    match host.open() {
        Err(why) => Some(why.to_string()),
        Ok(devices) => host.usable(devices, choice).is_empty().then(|| NO_DEVICE.to_owned()),
    }
}

/// The reason if no adapter can be used.
const NO_DEVICE: &str = "this machine has no RDMA device";

/// An address of an adapter of this machine. Lanes between such addresses can use RDMA.
///
/// # Errors
/// There is no such address. The text is for people who asked for RDMA.
pub fn address() -> Result<IpAddr, String> {
    library::library().map_err(|why| why.to_string())?;
    let mut addresses = routes().into_iter().map(|(address, _)| address);
    addresses.find(IpAddr::is_ipv4).ok_or_else(|| {
        "no RDMA device here works and has an IPv4 address (RoCE v2 or IPoIB)".into()
    })
}
