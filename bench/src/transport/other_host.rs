//! Measurements between two machines. `--serve` waits on one of them, and starts a [`Peer`] there for each
//! measurement. `--other-host` asks for that, with one line of JSON for each request and each answer.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_cluster::settings::RdmaSettings;
use halfmoon_reactor::Polling;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::TransportKind;
use super::peer::Peer;

/// How long the other machine may take to accept the connection.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// How long one side waits for a line. A measurement ends well within this time.
const LINE_WAIT_MAX: Duration = Duration::from_secs(600);
const LINE_MAX_BYTES: u64 = 4096;
/// The most sizes of messages in one measurement.
const SIZES_MAX: usize = 1024;

#[derive(Serialize, Deserialize)]
struct Request {
    transport: Option<TransportKind>,
    polling: String,
    sizes: usize,
}

/// The connection to a machine that serves.
pub(super) struct OtherHost {
    connection: BufReader<TcpStream>,
    /// The address from which this machine reaches it.
    pub(super) local: IpAddr,
    /// Why that machine cannot use RDMA at its address.
    pub(super) lacks_rdma: Option<String>,
    /// How long the connection took to come up.
    pub(super) round_trip: Duration,
}

impl OtherHost {
    pub(super) fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        let began = Instant::now();
        let stream = TcpStream::connect_timeout(&address, CONNECT_MAX).with_context(|| {
            format!("cannot reach `halfmoon bench transport --serve` at {address}")
        })?;
        let round_trip = began.elapsed();
        let local = stream.local_addr()?.ip();

        let mut connection = BufReader::new(stream);
        let lacks_rdma = receive(&mut connection)?.context("the other host has gone away")?;
        Ok(Self { connection, local, lacks_rdma, round_trip })
    }

    /// Has the other machine start a peer. Returns the address at which that listens.
    pub(super) fn start_peer(
        &mut self,
        transport: Option<TransportKind>,
        polling: Polling,
        sizes: usize,
    ) -> anyhow::Result<String> {
        send(
            &mut self.connection,
            &Request { transport, polling: polling.name().to_owned(), sizes },
        )?;
        receive(&mut self.connection)?.context("the other host has gone away")
    }
}

/// Serves one run of the benchmark. `announce` gets the address at which this process listens.
pub(super) fn serve(
    address: SocketAddr,
    rdma: &RdmaSettings,
    announce: impl FnOnce(&str),
) -> anyhow::Result<()> {
    let listener =
        TcpListener::bind(address).with_context(|| format!("cannot listen at {address}"))?;
    announce(&listener.local_addr()?.to_string());
    let (stream, _) = listener.accept()?;
    let host = stream.local_addr()?.ip();
    let mut connection = BufReader::new(stream);
    send(&mut connection, &halfmoon_rdma::route(host).err().map(|why| format!("{host}: {why}")))?;

    let mut peer = None;
    while let Some(Request { transport, polling, sizes }) = receive(&mut connection)? {
        let polling = Polling::ALL.into_iter().find(|known| known.name() == polling);
        let polling = polling.context("the other host names an unknown way of polling")?;
        anyhow::ensure!(sizes <= SIZES_MAX, "{sizes} sizes are more than {SIZES_MAX}");
        // The last peer may still spin.
        drop(peer.take());
        let started = peer.insert(Peer::start(transport, polling, sizes, host, rdma, None)?);
        send(&mut connection, &started.address)?;
    }
    Ok(())
}

fn send(connection: &mut BufReader<TcpStream>, message: &impl Serialize) -> anyhow::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    Ok(connection.get_mut().write_all(line.as_bytes())?)
}

/// Receives one message. `None` if the other side has closed the connection.
fn receive<T: DeserializeOwned>(
    connection: &mut BufReader<TcpStream>,
) -> anyhow::Result<Option<T>> {
    connection.get_ref().set_read_timeout(Some(LINE_WAIT_MAX))?;
    let mut line = String::new();
    if connection.take(LINE_MAX_BYTES).read_line(&mut line)? == 0 {
        return Ok(None);
    }
    serde_json::from_str(&line)
        .context("the other side is not `halfmoon bench transport`")
        .map(Some)
}
