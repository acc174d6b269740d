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
//! Without the feature `verbs`, this package has only [`Wire`], which is TCP. With it, the program still
//! starts where libibverbs is not installed: the library is loaded when it is needed.
//!
//! The `unsafe` code of this package is in `library.rs` and `verbs.rs`.

use std::net::IpAddr;

use halfmoon_reactor::SharedReactor;
#[cfg(not(feature = "verbs"))]
use halfmoon_tcp::UnixSockets;

#[cfg(feature = "verbs")]
mod addresses;
mod choice;
#[cfg(feature = "verbs")]
mod completion_queues;
#[cfg(feature = "verbs")]
mod conversation;
#[cfg(feature = "verbs")]
mod device_watcher;
#[cfg(feature = "verbs")]
mod event_poll;
#[cfg(feature = "verbs")]
mod exposures;
#[cfg(feature = "verbs")]
mod library;
#[cfg(feature = "verbs")]
mod link;
#[cfg(feature = "verbs")]
mod message;
#[cfg(feature = "verbs")]
mod note;
#[cfg(feature = "verbs")]
mod rdma;
#[cfg(feature = "verbs")]
mod staging;
#[cfg(any(test, feature = "verbs"))]
mod trial_schedule;
#[cfg(feature = "verbs")]
mod verbs;
#[cfg(feature = "verbs")]
mod work;

pub use choice::{Choice, Class};
#[cfg(feature = "verbs")]
pub use rdma::Rdma;

/// The transport of nodes: the best that this build has.
#[cfg(feature = "verbs")]
pub type Wire = Rdma;

/// The transport of nodes: the best that this build has.
#[cfg(not(feature = "verbs"))]
pub type Wire = halfmoon_tcp::Tcp;

/// The transport for a node. Its lanes use TLS if this process has certificates.
#[must_use]
pub fn wire(reactor: SharedReactor, choice: Choice) -> Wire {
    #[cfg(feature = "verbs")]
    return Rdma::new(reactor, choice);
    // This build has only TCP.
    #[cfg(not(feature = "verbs"))]
    return {
        let sockets = match choice {
            Choice::Auto => UnixSockets::Everywhere,
            Choice::Tcp | Choice::Rdma => UnixSockets::Nowhere,
        };
        halfmoon_tcp::Tcp::of_process(reactor).with_unix_sockets(sockets)
    };
}

/// The names of the adapters that can be opened.
///
/// # Errors
/// This build has no RDMA, or the library does not load. The text is for people.
pub fn devices() -> Result<Vec<String>, String> {
    #[cfg(feature = "verbs")]
    return verbs::devices()
        .map(|devices| devices.iter().map(|device| device.name().to_owned()).collect())
        .map_err(|why| why.to_string());
    #[cfg(not(feature = "verbs"))]
    return Err("this build has no RDMA".to_owned());
}

/// The name of the adapter that has this address, if there is one.
#[must_use]
pub fn device_of(address: IpAddr) -> Option<String> {
    #[cfg(feature = "verbs")]
    return verbs::devices().ok()?.iter().find_map(|device| {
        addresses::find(device.name(), &message::gid_of(address))?;
        Some(device.name().to_owned())
    });
    #[cfg(not(feature = "verbs"))]
    return {
        let _ = address;
        None
    };
}

/// Why no lane of this machine's nodes can use RDMA, as a text for people. Returns `None` if some lanes may
/// use it. Also returns `None` if the operator has chosen TCP, or if this build has no RDMA.
#[must_use]
pub fn why_unavailable(choice: Choice) -> Option<String> {
    #[cfg(feature = "verbs")]
    return match (choice, verbs::devices()) {
        (Choice::Tcp, _) => None,
        (_, Err(why)) => Some(why.to_string()),
        (_, Ok(devices)) => {
            addresses::usable(devices, choice).is_empty().then(|| NO_DEVICE.to_owned())
        }
    };
    #[cfg(not(feature = "verbs"))]
    return {
        let _ = choice;
        None
    };
}

/// The reason if no adapter can be used.
#[cfg(feature = "verbs")]
const NO_DEVICE: &str = "this machine has no RDMA device";

/// An address of an adapter of this machine. Lanes between such addresses can use RDMA.
///
/// # Errors
/// There is no such address. The text is for people who asked for RDMA.
pub fn address() -> Result<IpAddr, String> {
    #[cfg(feature = "verbs")]
    return addresses::any_address(&verbs::devices().map_err(|why| why.to_string())?);
    #[cfg(not(feature = "verbs"))]
    return Err("this build has no RDMA: build it with `--features rdma`".to_owned());
}
