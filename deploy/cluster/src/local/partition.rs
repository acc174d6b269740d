//! Cuts nodes of a cluster off from the others. All nodes run on one machine, and this needs no privileges.
//!
//! Every node that others dial has a relay. The node listens on one loopback address. The other nodes know
//! another address with the same port, at which the relay listens. While a node is cut off, the relays hold
//! back what it sends, what is sent to it, or both. They also delay the opening and closing of connections.
//! All of it arrives when the node is connected again, as if a network had failed for a while.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use halfmoon_wire::NodeId;
use procfs::process::{FDTarget, Process};
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};

/// The loopback address at which nodes with relays listen. Hardly any other program uses it.
const NODE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
/// The most bytes that a relay passes on at once.
const PIECE_BYTES: usize = 64 << 10;
/// The pause after a connection that could not be accepted, for example because no descriptor was free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// How many times the kernel's table of connections is read, at most, to find one connection.
const TABLE_READS: usize = 10;

/// The traffic that a cut holds back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CutDirection {
    /// Traffic in both directions.
    Both,
    /// Traffic to the node.
    In,
    /// Traffic from the node.
    Out,
}

impl CutDirection {
    /// Cycles through the three directions as `turn` counts up.
    #[must_use]
    pub const fn by_turn(turn: u32) -> Self {
        match turn % 3 {
            0 => Self::Both,
            1 => Self::In,
            _ => Self::Out,
        }
    }
}

/// A node that is cut off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The node.
    pub node: NodeId,
    /// The traffic that is held back.
    pub direction: CutDirection,
}

impl Cut {
    /// Whether the cut holds back traffic in this direction.
    fn holds_back(self, direction: Direction) -> bool {
        let is_from_node = direction.from == Some(self.node);
        let is_to_node = direction.to == Some(self.node);
        (is_from_node && self.direction != CutDirection::In)
            || (is_to_node && self.direction != CutDirection::Out)
    }
}

/// One direction of a connection. `None` stands for a process that is not a node.
#[derive(Clone, Copy)]
struct Direction {
    from: Option<NodeId>,
    to: Option<NodeId>,
}

impl Direction {
    fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

/// The two addresses of a node behind a relay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Addresses {
    /// The address where the node listens.
    pub listen: SocketAddr,
    /// The address that other nodes know, where the relay listens.
    pub advertise: SocketAddr,
}

/// The process id of each node.
type Processes = Arc<Mutex<BTreeMap<NodeId, u32>>>;

/// The relays of a cluster, on a thread of their own.
pub struct Relays {
    runtime: tokio::runtime::Handle,
    cut: watch::Sender<Option<Cut>>,
    addresses: Mutex<BTreeMap<NodeId, Addresses>>,
    processes: Processes,
    /// The thread ends when this is dropped.
    _alive: oneshot::Sender<()>,
}

impl Relays {
    /// Starts the thread, without any relay.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, end) = oneshot::channel::<()>();
        std::thread::Builder::new().name("relays".into()).spawn(move || {
            runtime.block_on(end).ok();
        })?;
        let (cut, addresses) = (watch::Sender::new(None), Mutex::default());
        Ok(Self { runtime: handle, cut, addresses, processes: Processes::default(), _alive: alive })
    }

    /// Notes the process of a node, so that the relays can tell which connections come from that node.
    pub fn note_process(&self, node: NodeId, pid: u32) {
        lock(&self.processes).insert(node, pid);
    }

    /// The addresses of a node. The first call starts the node's relay.
    ///
    /// # Errors
    /// No port is free.
    pub fn addresses(&self, node: NodeId) -> io::Result<Addresses> {
        let mut known = lock(&self.addresses);
        if let Some(addresses) = known.get(&node) {
            return Ok(*addresses);
        }

        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let advertise = listener.local_addr()?;
        let listen = SocketAddr::new(NODE_ADDRESS, advertise.port());
        let addresses = Addresses { listen, advertise };
        let (cut, processes) = (self.cut.subscribe(), Arc::clone(&self.processes));
        self.runtime.spawn(async move {
            if let Err(error) = relay(listener, node, addresses, processes, cut).await {
                tracing::error!(%error, %node, "a relay ended");
            }
        });

        known.insert(node, addresses);
        Ok(addresses)
    }

    /// Cuts a node off. `None`: all nodes are connected again.
    pub fn set_cut(&self, cut: Option<Cut>) {
        self.cut.send_replace(cut);
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Accepts connections to a node, for as long as the process runs.
async fn relay(
    listener: std::net::TcpListener,
    node: NodeId,
    addresses: Addresses,
    processes: Processes,
    cut: watch::Receiver<Option<Cut>>,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (dialled, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            // This is an error of one connection, and not of the listener.
            Err(error) => {
                tracing::debug!(%error, "a connection was not taken");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        let dialler = find_dialler(from, addresses.advertise, &processes);
        let to_node = Direction { from: dialler, to: Some(node) };
        let cut = cut.clone();
        tokio::spawn(async move {
            if let Err(error) = pass_on(dialled, addresses.listen, to_node, cut).await {
                tracing::debug!(%error, "a connection through a relay ended");
            }
        });
    }
}

/// Connects to the node at `listen`, and passes bytes on in both directions until one end closes. `dialled`
/// is the connection that another process has made to the relay.
async fn pass_on(
    dialled: TcpStream,
    listen: SocketAddr,
    to_node: Direction,
    cut: watch::Receiver<Option<Cut>>,
) -> io::Result<()> {
    // Opening a connection takes a packet in each direction.
    wait_until_open(&mut cut.clone(), &[to_node, to_node.reversed()]).await?;
    let node = TcpStream::connect(listen).await?;
    dialled.set_nodelay(true)?;
    node.set_nodelay(true)?;

    let (from_dialler, to_dialler) = dialled.into_split();
    let (from_node, into_node) = node.into_split();
    tokio::select! {
        ended = pass_one_way(from_dialler, into_node, to_node, cut.clone()) => ended,
        ended = pass_one_way(from_node, to_dialler, to_node.reversed(), cut) => ended,
    }
}

/// Passes on the bytes of one direction, and then its end. Waits while the direction is cut.
async fn pass_one_way(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    direction: Direction,
    mut cut: watch::Receiver<Option<Cut>>,
) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let read = from.read(&mut piece).await;
        wait_until_open(&mut cut, &[direction]).await?;
        match read? {
            0 => return to.shutdown().await,
            len => to.write_all(&piece[..len]).await?,
        }
    }
}

/// Waits until none of these directions is cut.
async fn wait_until_open(
    cut: &mut watch::Receiver<Option<Cut>>,
    directions: &[Direction],
) -> io::Result<()> {
    let is_open = |cut: &Option<Cut>| match cut {
        Some(cut) => !directions.iter().any(|direction| cut.holds_back(*direction)),
        None => true,
    };
    cut.wait_for(is_open).await.map(drop).map_err(io::Error::other)
}

/// Finds the node whose process has the connection between these addresses. `None`: the process is not a
/// node.
fn find_dialler(from: SocketAddr, to: SocketAddr, processes: &Processes) -> Option<NodeId> {
    // The connection was just made, so the kernel's table should have its socket. But the kernel lists
    // connections in pieces, and those that come and go meanwhile may hide others. So the table is read
    // several times.
    let inode = (0..TABLE_READS).find_map(|_| {
        let mut sockets = procfs::net::tcp().ok()?.into_iter();
        // Several connections may have the same local port.
        sockets.find(|it| (it.local_address, it.remote_address) == (from, to)).map(|it| it.inode)
    })?;

    let has_socket = |pid: u32| {
        let open = Process::new(pid.cast_signed()).and_then(|process| process.fd());
        open.into_iter()
            .flatten()
            .flatten()
            .any(|file| matches!(file.target, FDTarget::Socket(it) if it == inode))
    };
    lock(processes).iter().find(|(_, pid)| has_socket(**pid)).map(|(node, _)| *node)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::{Read, Write};

    use super::*;

    const NODE: NodeId = NodeId(1);
    const DIALLER: NodeId = NodeId(2);

    #[test]
    fn a_cut_holds_back_only_the_directions_that_it_names() {
        let from_node = Direction { from: Some(NODE), to: Some(DIALLER) };
        let to_node = Direction { from: None, to: Some(NODE) };
        for (direction, holds_sent, holds_received) in [
            (CutDirection::Both, true, true),
            (CutDirection::In, false, true),
            (CutDirection::Out, true, false),
        ] {
            let cut = Cut { node: NODE, direction };
            assert_eq!(cut.holds_back(from_node), holds_sent, "{direction:?}");
            assert_eq!(cut.holds_back(to_node), holds_received, "{direction:?}");
        }

        let of_another_node = Cut { node: NodeId(3), direction: CutDirection::Both };
        assert!(!of_another_node.holds_back(from_node));
        assert!(!of_another_node.holds_back(Direction { from: None, to: None }));
    }

    /// Starts a node behind a relay, and connects to it. The node sends back what it gets. The relays take
    /// the test's process for the node `DIALLER`.
    fn echo() -> (Relays, std::net::TcpStream) {
        let relays = Relays::start().unwrap();
        relays.note_process(DIALLER, std::process::id());
        let addresses = relays.addresses(NODE).unwrap();
        assert_eq!(addresses, relays.addresses(NODE).unwrap());
        let listener = std::net::TcpListener::bind(addresses.listen).unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut byte = [0];
            while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
        });

        let stream = std::net::TcpStream::connect(addresses.advertise).unwrap();
        stream.set_nodelay(true).unwrap();
        (relays, stream)
    }

    #[test]
    fn bytes_that_a_cut_holds_back_arrive_when_it_ends() {
        for node in [NODE, DIALLER] {
            for direction in [CutDirection::Both, CutDirection::In, CutDirection::Out] {
                let (relays, mut stream) = echo();
                let mut byte = [0];
                stream.write_all(b"a").unwrap();
                stream.read_exact(&mut byte).unwrap();
                assert_eq!(&byte, b"a");

                relays.set_cut(Some(Cut { node, direction }));
                stream.write_all(b"b").unwrap();
                stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
                assert!(stream.read_exact(&mut byte).is_err(), "{node} was not cut off");

                relays.set_cut(None);
                stream.set_read_timeout(None).unwrap();
                stream.read_exact(&mut byte).unwrap();
                assert_eq!(&byte, b"b");
            }
        }
    }

    #[test]
    fn a_relay_closes_connections_to_a_node_that_has_ended() {
        let (relays, stream) = echo();
        let addresses = relays.addresses(NODE).unwrap();
        drop(stream);
        // The node ends with its first connection, so the relay has nothing to connect to.
        let mut second = std::net::TcpStream::connect(addresses.advertise).unwrap();
        assert_matches!(second.read(&mut [0]), Ok(0) | Err(_));
    }
}
