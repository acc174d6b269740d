//! Which peers may have a lane with a node that has certificates.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use halfmoon_reactor::{Options, Reactor, SharedReactor};
use halfmoon_tcp::Tcp;
use halfmoon_tls::Certificates;
use halfmoon_transport::{DownReason, Endpoint, EndpointOptions, Event, LaneId, Transport as _};
use halfmoon_wire::{Hello, Incarnation, NodeId, Role};

use crate::support::Pki;

/// A node, and what has happened on its lanes.
struct Node {
    reactor: SharedReactor,
    endpoint: Endpoint<Tcp>,
    log: Vec<Seen>,
}

#[derive(Debug, PartialEq, Clone)]
enum Seen {
    Up(LaneId),
    Message(Vec<u8>),
    Down(DownReason),
}

impl Node {
    fn new(certificates: Option<Certificates>, role: Role, node: u32) -> Self {
        let reactor = Reactor::shared(Options::default()).unwrap();
        let hello = Hello { cluster: 7, role, node: NodeId(node), incarnation: Incarnation(1) };
        let transport = Tcp::with(reactor.clone(), certificates);
        let endpoint = Endpoint::new(transport, EndpointOptions::new(hello.to_bytes()));
        Self { reactor, endpoint, log: Vec::new() }
    }

    fn turn(&mut self) {
        let log = &mut self.log;
        self.endpoint.poll(&mut |event| match event {
            Event::Up { lane, .. } => log.push(Seen::Up(lane)),
            Event::Message { bytes, .. } => log.push(Seen::Message(bytes.to_vec())),
            Event::Down { reason, .. } => log.push(Seen::Down(reason)),
            Event::Written { .. } | Event::Room { .. } => {}
        });
        self.reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
    }
}

/// Runs the nodes until `done` is true.
fn run_until(nodes: &mut [&mut Node], mut done: impl FnMut(&[&mut Node]) -> bool) {
    let end = Instant::now() + Duration::from_secs(20);
    while !done(nodes) {
        assert!(Instant::now() < end, "timed out; the first node has seen {:?}", nodes[0].log);
        for node in nodes.iter_mut() {
            node.turn();
        }
    }
}

/// Lets `dialler` dial `storage`. Returns why it gets no lane, or `None` if the lane has carried a message.
fn refusal(dialler: &mut Node, storage: &mut Node) -> Option<String> {
    let address = storage.endpoint.listen("127.0.0.1:0").unwrap();
    let lane = dialler.endpoint.dial(&address).unwrap();
    run_until(&mut [dialler, storage], |nodes| {
        nodes[0].log.iter().any(|seen| matches!(seen, Seen::Down(_)))
            || nodes.iter().all(|node| !node.log.is_empty())
    });
    if let Some(Seen::Down(reason)) = dialler.log.last() {
        return Some(reason.to_string());
    }

    // The lane is up, and has to carry a message, too.
    dialler.endpoint.send(lane, &[b"it is me"]).unwrap();
    run_until(&mut [dialler, storage], |nodes| {
        [&nodes[0].log, &nodes[1].log].iter().any(|log| log.len() > 1)
    });
    match dialler.log.last() {
        Some(Seen::Down(reason)) => Some(reason.to_string()),
        _ => None,
    }
}

#[test]
fn a_node_has_lanes_only_with_nodes_and_users_of_its_cluster() {
    let (pki, other) = (Pki::new("prod"), Pki::new("prod"));
    // Each row: the certificate of a node, the role and number that it claims, and a part of the expected
    // refusal, or `None` if the node gets a lane.
    for (certificates, role, node, expected) in [
        (Some(pki.certificates("engine-21")), Role::Engine, 21, None),
        (Some(pki.certificates("alice")), Role::Observer, 99, None),
        (Some(pki.certificates("storage-1")), Role::Observer, 99, None),
        (None, Role::Engine, 21, Some("it uses TLS")),
        (Some(other.certificates("engine-21")), Role::Engine, 21, Some("authority")),
        (
            Some(pki.certificates_of("engine-21", "staging")),
            Role::Engine,
            21,
            Some("not of the cluster"),
        ),
        (Some(pki.expired("engine-21")), Role::Engine, 21, Some("expired")),
        (Some(pki.certificates("engine-22")), Role::Engine, 21, Some("closed")),
        (Some(pki.certificates("storage-21")), Role::Engine, 21, Some("closed")),
        (Some(pki.certificates("alice")), Role::Engine, 21, Some("closed")),
    ] {
        let case = format!("{:?} as {role:?} {node}", certificates.as_ref().map(holders));
        let mut dialler = Node::new(certificates, role, node);
        let mut storage = Node::new(Some(pki.certificates("storage-1")), Role::Storage, 1);

        let refusal = refusal(&mut dialler, &mut storage);
        match expected {
            None => assert_eq!(refusal, None, "{case}"),
            Some(part) => {
                let why = refusal.unwrap();
                assert!(why.contains(part), "{case}: {why}");
                // The storage node never takes the dialler for a node.
                assert!(!storage.log.iter().any(|seen| matches!(seen, Seen::Up(_))), "{case}");
            }
        }
    }
}

/// The names in a node's certificate, for messages.
fn holders(certificates: &Certificates) -> String {
    let loaded = certificates.current();
    loaded.content().map(|content| format!("{:?}", content.names)).unwrap_or_default()
}

#[test]
fn a_node_does_not_talk_to_a_peer_that_pretends_to_be_another() {
    let pki = Pki::new("prod");
    // The impostor says that it is storage node 1. It has the certificate of another node, or none.
    for certificates in [Some(pki.certificates("storage-2")), None] {
        let mut impostor = Node::new(certificates, Role::Storage, 1);
        let mut engine = Node::new(Some(pki.certificates("engine-21")), Role::Engine, 21);
        let why = refusal(&mut engine, &mut impostor).unwrap();
        assert!(why.contains("not trusted"), "{why}");
        assert!(!engine.log.iter().any(|seen| matches!(seen, Seen::Up(_))));
    }
}

#[test]
fn no_hello_is_believed_once_its_lane_has_ended() {
    let pki = Pki::new("prod");
    let mut user = Node::new(Some(pki.certificates("alice")), Role::Observer, 99);
    let mut storage = Node::new(Some(pki.certificates("storage-1")), Role::Storage, 1);
    assert_eq!(refusal(&mut user, &mut storage), None);
    let Seen::Up(lane) = storage.log[0] else { panic!("{:?}", storage.log) };
    drop(user);
    run_until(&mut [&mut storage], |nodes| matches!(nodes[0].log.last(), Some(Seen::Down(_))));

    let claim =
        Hello { cluster: 7, role: Role::Sequencer, node: NodeId(10), incarnation: Incarnation(1) };
    assert!(storage.endpoint.transport().verify_peer(lane, &claim.to_bytes()).is_err());
}

#[test]
fn changed_certificates_apply_to_new_lanes_and_existing_lanes_go_on() {
    let (pki, other) = (Pki::new("prod"), Pki::new("prod"));
    let directory = pki.issue("engine-21", "prod", "changing");
    let mut engine = Node::new(Some(Certificates::open(&directory).unwrap()), Role::Engine, 21);
    let mut storage = Node::new(Some(pki.certificates("storage-1")), Role::Storage, 1);
    assert_eq!(refusal(&mut engine, &mut storage), None);
    let Some(Seen::Up(first)) = engine.log.first().cloned() else { panic!("{:?}", engine.log) };

    // The engine's files are replaced by those of another authority.
    let replacement = other.issue("engine-21", "prod", "replacement");
    for file in ["ca.pem", "key.pem", "cert.pem"] {
        std::fs::copy(replacement.join(file), directory.join(file)).unwrap();
    }
    engine.log.clear();
    assert!(refusal(&mut engine, &mut storage).unwrap().contains("authority"));

    // The first lane goes on with the certificate that it began with.
    storage.log.clear();
    engine.endpoint.send(first, &[b"still here"]).unwrap();
    run_until(&mut [&mut engine, &mut storage], |nodes| !nodes[1].log.is_empty());
    assert_eq!(storage.log, [Seen::Message(b"still here".to_vec())]);
}

#[test]
fn a_stranger_is_turned_away_and_nodes_still_connect() {
    let pki = Pki::new("prod");
    let mut storage = Node::new(Some(pki.certificates("storage-1")), Role::Storage, 1);
    let address = storage.endpoint.listen("127.0.0.1:0").unwrap();
    // The second stranger begins like TLS, and announces a longer record than TLS allows.
    for noise in
        [&b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..], &[0x16, 3, 1, 0xff, 0xff, 1], &[0; 20_000]]
    {
        let mut stranger = TcpStream::connect(&address).unwrap();
        stranger.write_all(noise).unwrap();
        stranger.set_nonblocking(true).unwrap();
        run_until(&mut [&mut storage], |_| match stranger.read(&mut [0; 4096]) {
            Ok(count) => count == 0,
            Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
        });
    }

    assert_eq!(storage.log, []);
    let mut engine = Node::new(Some(pki.certificates("engine-21")), Role::Engine, 21);
    assert_eq!(refusal(&mut engine, &mut storage), None);
}
