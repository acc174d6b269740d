//! Tests of the gateway. Each test plays the engine's main thread, and answers the gateway's commands.

mod access;
mod calls;
mod connections;
mod feeds;
mod http2;
mod invocations;
mod parameters;
mod requests;
mod secure;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use halfmoon_meta::{MetaStore, NodeEntry, nodes};
use halfmoon_registry::manifest::Deploy;
use halfmoon_registry::variables::Variables;
use halfmoon_roots::command::{
    Appends, Command, Consistency, Ended, Invoke, Invoked, NotDone, RootStatus, Wait,
};
use halfmoon_wire::{Incarnation, InstanceId, NodeId, Role, SeqNum};
use halfmoon_workers::bundles::Runnable;
use halfmoon_workers::manifest_reader::ReadManifestError;
use serde_json::{Value, json};

use super::*;

const INVOKE: &str = "/v1/functions/travel.search/invoke";

/// Any free port of this machine.
const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// Gives the same manifest for all binaries. A binary that ends in "mute" times out instead.
struct FakeManifestReader;

impl ManifestReader for FakeManifestReader {
    fn read_manifest(&self, path: &Path, _: Variables) -> Result<Vec<u8>, ReadManifestError> {
        let binary = std::fs::read(path).map_err(ReadManifestError::Start)?;
        if binary.ends_with(b"mute") {
            return Err(ReadManifestError::Timeout {
                within: Duration::from_secs(5),
                printed: String::new(),
            });
        }
        Ok(br#"{"functions":[{"name":"hello"}]}"#.to_vec())
    }

    fn read_manifest_of_bundle(
        &self,
        _: &Runnable,
        _: Variables,
    ) -> Result<Vec<u8>, ReadManifestError> {
        Err(ReadManifestError::Timeout { within: Duration::from_mins(1), printed: String::new() })
    }
}

/// The settings of a gateway under test.
#[derive(Default)]
struct Setup {
    peers: Peers,
    limits: Limits,
    memory: Option<Arc<Budget>>,
    tokens: Option<Arc<Tokens>>,
    certificates: Option<Certificates>,
    is_other_user: Option<IsOtherUser>,
    has_admin_address: bool,
    /// Whether the engine has not seen the end of the log yet.
    is_starting: bool,
}

struct Fixture {
    gateway: Option<Gateway>,
    is_secure: bool,
    /// Wakes the main thread. The thread ends if it is woken and finds no command.
    wake: mpsc::SyncSender<()>,
    main_thread: Option<JoinHandle<()>>,
    _directory: tempfile::TempDir,
}

impl Fixture {
    /// A gateway that passes its commands to `answer`, one by one.
    fn new(answer: impl FnMut(Command) + Send + 'static) -> Self {
        Self::start(Setup::default(), answer)
    }

    /// Like [`new`](Self::new), for an engine that has peers.
    fn with_peers(peers: Peers, answer: impl FnMut(Command) + Send + 'static) -> Self {
        Self::start(Setup { peers, ..Setup::default() }, answer)
    }

    /// Like [`new`](Self::new), with other limits.
    fn with_limits(limits: Limits, answer: impl FnMut(Command) + Send + 'static) -> Self {
        Self::start(Setup { limits, ..Setup::default() }, answer)
    }

    fn start(setup: Setup, mut answer: impl FnMut(Command) + Send + 'static) -> Self {
        let (wake, wakes) = mpsc::sync_channel(1024);
        let waker = wake.clone();
        let commands = Commands::new(move || waker.send(()).unwrap());
        commands.set_ready(!setup.is_starting);
        commands.set_caught_up(!setup.is_starting);
        let main_commands = Arc::clone(&commands);
        let main_thread = thread::spawn(move || {
            while wakes.recv().is_ok() {
                match main_commands.pop() {
                    Some(Command::Follow(.., missed)) => drop(missed.send(Ok(Vec::new()))),
                    Some(command) => answer(command),
                    None => return,
                }
            }
        });

        let directory = tempfile::tempdir().unwrap();
        let is_secure = setup.certificates.is_some();
        let usual = context(commands, directory.path());
        let context = Context {
            memory: setup.memory.unwrap_or(usual.memory),
            peers: setup.peers,
            tokens: setup.tokens,
            certificates: setup.certificates,
            is_other_user: setup.is_other_user,
            ..usual
        };
        let admin = setup.has_admin_address.then_some(ANY_PORT);
        let addresses = Addresses { http: ANY_PORT, admin };
        // The start blocks, which the thread of an async test must not do.
        let start = move || Gateway::start_with_limits(addresses, context, setup.limits).unwrap();
        let gateway = thread::spawn(start).join().unwrap();
        Self {
            gateway: Some(gateway),
            is_secure,
            wake,
            main_thread: Some(main_thread),
            _directory: directory,
        }
    }

    /// Publishes the addresses of the gateway, so that other engines can ask this one.
    fn publish(&self, meta: &dyn MetaStore, engine: u32) {
        let Addresses { http, admin } = self.addresses();
        let mut entry = NodeEntry::new(Role::Engine, NodeId(engine), Incarnation(1), http);
        entry.gateway = Some(http);
        entry.admin = admin;
        entry.https = self.is_secure;
        nodes::publish(meta, &entry).unwrap();
    }

    fn addresses(&self) -> Addresses {
        self.gateway.as_ref().unwrap().addresses()
    }

    fn connect(&self) -> TcpStream {
        TcpStream::connect(self.addresses().http).unwrap()
    }

    /// Sends raw bytes. Returns everything that comes back until the connection ends.
    fn send_raw(&self, bytes: &[u8]) -> String {
        exchange(self.connect(), bytes)
    }

    fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> Answer {
        Answer::parse(&self.send_raw(&request(method, path, headers, body)))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.gateway.take();
        self.wake.send(()).unwrap();
        let ended = self.main_thread.take().unwrap().join();
        assert!(ended.is_ok() || thread::panicking(), "the main thread has panicked");
    }
}

fn context(commands: Arc<Commands>, scratch: &Path) -> Context {
    Context {
        commands,
        lines: Arc::default(),
        memory: Budget::new(1 << 30),
        metrics: Arc::new(Metrics::default()),
        random: Arc::new(RandomSource::seeded([1; 32])),
        binaries: Binaries::open(scratch).unwrap(),
        manifest_reader: Arc::new(FakeManifestReader),
        peers: Peers::default(),
        nodes: NodeLister::new(|| Ok(halfmoon_api::nodes::Nodes::default())),
        tokens: None,
        is_other_user: None,
        allowed_hosts: AllowedHosts::default(),
        certificates: None,
    }
}

/// A gateway that answers every invocation with `outcome`. The receiver gets the invocations.
fn answer_invocations(
    outcome: impl Fn(&Invoke) -> Invoked + Send + 'static,
) -> (Fixture, mpsc::Receiver<Invoke>) {
    let (sender, invocations) = mpsc::channel();
    let fixture = Fixture::new(move |command| {
        if let Command::Keep(_, reply) = command {
            return reply.send(Invoked::Accepted).unwrap();
        }
        let Command::Invoke(invoke, reply) = command else { panic!("{command:?}") };
        reply.send(outcome(&invoke)).unwrap();
        sender.send(*invoke).ok();
    });
    (fixture, invocations)
}

/// A gateway that answers every invocation with its input.
fn echo(limits: Limits) -> Fixture {
    Fixture::with_limits(limits, |command| {
        let Command::Invoke(invoke, reply) = command else { panic!("{command:?}") };
        reply.send(ended(Ended::Returned(invoke.input.into()))).unwrap();
    })
}

fn ended(ended: Ended) -> Invoked {
    let appends = Appends { init: 1, steps: 2, fences: 0, finish: 0 };
    Invoked::Ended {
        ended,
        cursor: SeqNum(42),
        appends,
        may_have_effects: true,
        is_expected_error: false,
        stages: Some(Default::default()),
    }
}

/// A request after which the server closes the connection.
fn request(method: &str, path: &str, headers: &str, body: &str) -> Vec<u8> {
    let headers = format!("connection: close\r\n{headers}");
    [request_head(method, path, &headers, body.len()).as_bytes(), body.as_bytes()].concat()
}

/// The head of a request whose body has `len` bytes.
fn request_head(method: &str, path: &str, headers: &str, len: usize) -> String {
    format!("{method} {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {len}\r\n{headers}\r\n")
}

/// Sends bytes. Returns everything that comes back until the connection ends.
fn exchange(mut stream: TcpStream, bytes: &[u8]) -> String {
    stream.write_all(bytes).unwrap();
    let mut answer = Vec::new();
    // If the server closes the connection with data unread, the end is an error.
    stream.read_to_end(&mut answer).ok();
    String::from_utf8_lossy(&answer).into_owned()
}

struct Answer {
    status: u16,
    /// The status line and the headers, in lower case.
    head: String,
    body: String,
}

impl Answer {
    /// Reads an answer until its connection ends.
    fn read(stream: &mut TcpStream) -> Self {
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        Self::parse(&text)
    }

    fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text, ""));
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.unwrap_or_else(|| panic!("no status in {text:?}"));
        Self { status, head: head.to_lowercase(), body: body.to_owned() }
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("no JSON: {}", self.body))
    }

    /// The code of an error.
    fn code(&self) -> String {
        self.json()["error"]["code"].as_str().unwrap_or_default().to_owned()
    }
}
