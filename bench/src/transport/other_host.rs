//! Measurements between two machines. `--serve` waits on one of them, and starts a [`Peer`] there for each
//! measurement. `--other-host` asks for that, with one line of JSON for each request and each answer.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_cluster::processor::{self, Claim};
use halfmoon_cluster::settings::RdmaSettings;
use halfmoon_reactor::Polling;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::TransportKind;
use super::diagnosis::{Baseline, Diagnosis};
use super::peer::{self, Peer};
use super::perftest::{Server, Test};

/// How long the other machine may take to accept the connection.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// How long the other machine may refuse the connection, because its program is just starting.
const SERVES_WITHIN: Duration = Duration::from_secs(2);
/// How long one side waits for a line. A measurement ends well within this time.
const LINE_WAIT_MAX: Duration = Duration::from_mins(10);
/// The longest line is a diagnosis, which has a few KiB for each port of the host.
const LINE_MAX_BYTES: u64 = 1 << 20;
/// The most sizes of messages in one measurement.
const SIZES_MAX: usize = 1024;

#[derive(Serialize, Deserialize)]
struct Request {
    transport: Option<TransportKind>,
    polling: String,
    sizes: usize,
    /// Asks for a server of perftest, in place of a peer.
    perftest: Option<Test>,
    /// Asks for something else than a peer of a measurement.
    task: Option<Task>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Task {
    /// Start the other end of the check, and answer with its address.
    Check,
    Diagnose,
}

/// The answer to a [`Task`].
#[derive(Serialize, Deserialize)]
struct Done<T> {
    done: T,
}

impl Request {
    /// Asks for a peer with plain sockets.
    fn plain() -> Self {
        let polling = Polling::Sleeping.name().to_owned();
        Self { transport: None, polling, sizes: 1, perftest: None, task: None }
    }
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
        let (stream, round_trip) = connect(address).with_context(|| {
            format!("cannot reach `halfmoon bench transport --serve` at {address}")
        })?;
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
        let polling = polling.name().to_owned();
        send(&mut self.connection, &Request { transport, polling, sizes, ..Request::plain() })?;
        receive(&mut self.connection)?.context("the other host has gone away")
    }

    /// Has the other machine start its end of the check. Returns the address at which that listens.
    pub(super) fn start_check(&mut self) -> anyhow::Result<String> {
        self.ask(Task::Check)
    }

    /// The other machine's diagnosis, or why there is none.
    pub(super) fn diagnose(&mut self) -> Result<Diagnosis, String> {
        self.ask(Task::Diagnose).map_err(|error| format!("{error:#}"))
    }

    fn ask<T: DeserializeOwned>(&mut self, task: Task) -> anyhow::Result<T> {
        send(&mut self.connection, &Request { task: Some(task), ..Request::plain() })?;
        let answer: Done<T> =
            receive(&mut self.connection)?.context("the other host has gone away")?;
        Ok(answer.done)
    }

    /// Has the other machine start a server of perftest. Returns the address at which that listens.
    pub(super) fn start_perftest(&mut self, test: Test) -> Result<SocketAddr, String> {
        let request = Request { perftest: Some(test), ..Request::plain() };
        let answer =
            send(&mut self.connection, &request).and_then(|()| receive(&mut self.connection));
        let answer =
            answer.ok().flatten().unwrap_or_else(|| Err("it cannot start perftest".to_owned()));
        answer.map_err(|why| format!("on the other host: {why}"))
    }
}

/// Connects to a machine that may be about to serve. Also returns how long the connection took to come up.
fn connect(address: SocketAddr) -> io::Result<(TcpStream, Duration)> {
    let deadline = Instant::now() + SERVES_WITHIN;
    loop {
        let began = Instant::now();
        match TcpStream::connect_timeout(&address, CONNECT_MAX) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && began < deadline => {
                std::thread::sleep(SERVES_WITHIN / 40);
            }
            stream => return Ok((stream?, began.elapsed())),
        }
    }
}

/// Serves one run of the benchmark. `announce` gets the address at which this process listens.
pub(super) fn serve(
    address: SocketAddr,
    rdma: &RdmaSettings,
    announce: impl FnOnce(&str),
) -> anyhow::Result<()> {
    let listener = listen(address)?;
    announce(&listener.local_addr()?.to_string());
    let (stream, _) = listener.accept()?;
    drop(listener);
    // Each measurement listens at this address again, so a firewall has to open only one port.
    let address = stream.local_addr()?;
    let host = address.ip();
    let mut connection = BufReader::new(stream);
    send(&mut connection, &halfmoon_rdma::route(host).err().map(|why| format!("{host}: {why}")))?;

    // The measuring side takes the best processor. It may be a container on the same machine.
    let claim = processor::candidates(host).into_iter().skip(1).find_map(Claim::of);
    let processor = claim.as_ref().map(|claim| claim.processor);

    let baseline = Baseline::take(host);
    let (mut peer, mut server) = (None, None);
    while let Some(request) = receive(&mut connection)? {
        let Request { transport, polling, sizes, perftest, task } = request;
        // The last process may still spin.
        drop((peer.take(), server.take()));
        if task == Some(Task::Diagnose) {
            send(&mut connection, &Done { done: baseline.diagnose(rdma) })?;
            continue;
        }
        drop(listen(address)?);
        if let Some(test) = perftest {
            let started =
                Server::start(test, address).map(|started| server.insert(started).address);
            send(&mut connection, &started)?;
            continue;
        }

        let polling = Polling::ALL.into_iter().find(|known| known.name() == polling);
        let polling = polling.context("the other host names an unknown way of polling")?;
        anyhow::ensure!(sizes <= SIZES_MAX, "{sizes} sizes are more than {SIZES_MAX}");
        let name = if task == Some(Task::Check) { peer::CHECK } else { peer::name(transport) };
        let started = peer.insert(Peer::start(name, polling, sizes, address, rdma, processor)?);
        match task {
            Some(_) => send(&mut connection, &Done { done: &started.address })?,
            None => send(&mut connection, &started.address)?,
        }
    }
    Ok(())
}

/// Listens as soon as the port is free. A process with io_uring keeps it for a moment after its end.
fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let deadline = Instant::now() + CONNECT_MAX;
    loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(CONNECT_MAX / 1000);
            }
            listener => return listener.with_context(|| format!("cannot listen at {address}")),
        }
    }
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
