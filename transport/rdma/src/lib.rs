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
//! | note | a short message over a link. When it arrives, all writes before it are in place |
//!
//! The program also starts where libibverbs is not installed: the library is loaded when it is needed.
//!
//! The `unsafe` code of this package is in `library.rs` and `verbs.rs`.

use std::net::IpAddr;

use halfmoon_reactor::SharedReactor;

mod addresses;
mod choice;
mod completion_queues;
mod conversation;
mod device_watcher;
mod event_poll;
mod exposures;
mod library;
mod link;
mod message;
mod note;
mod rdma;
mod staging;
mod trial_schedule;
mod verbs;
mod work;

pub use choice::{Choice, Class};
pub use rdma::Rdma;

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
    let devices = verbs::devices().map_err(|why| why.to_string())?;
    Ok(devices.iter().map(|device| device.name().to_owned()).collect())
}

/// The name of the adapter that has this address, if there is one.
#[must_use]
pub fn device_of(address: IpAddr) -> Option<String> {
    verbs::devices().ok()?.iter().find_map(|device| {
        addresses::find(device.name(), &message::gid_of(address))?;
        Some(device.name().to_owned())
    })
}

/// Why no lane of this machine's nodes can use RDMA, as a text for people. Returns `None` if some lanes may
/// use it, if the operator has chosen TCP, or if the machine has no adapter and nobody has asked for one.
#[must_use]
pub fn why_unavailable(choice: Choice) -> Option<String> {
    if choice == Choice::Tcp || choice == Choice::Auto && addresses::count() == 0 {
        return None;
    }
    match verbs::devices() {
        Err(why) => Some(why.to_string()),
        Ok(devices) => addresses::usable(devices, choice).is_empty().then(|| NO_DEVICE.to_owned()),
    }
}

/// The reason if no adapter can be used.
const NO_DEVICE: &str = "this machine has no RDMA device";

/// An address of an adapter of this machine. Lanes between such addresses can use RDMA.
///
/// # Errors
/// There is no such address. The text is for people who asked for RDMA.
pub fn address() -> Result<IpAddr, String> {
    addresses::any_address(&verbs::devices().map_err(|why| why.to_string())?)
}
