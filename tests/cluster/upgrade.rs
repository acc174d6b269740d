//! A rolling upgrade: one node after the other is restarted with the next version, while clients send
//! requests.
//!
//! The old nodes run the program of this release, and are told to use the oldest lane version that it speaks
//! (`--lane-version`). If `HALFMOON_BEFORE` names the program of an earlier release, they run that instead.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use halfmoon_cluster::http::{Call, Client, Reply, RequestError};
use halfmoon_meta::{FileStore, MetaStore, cluster, nodes};
use halfmoon_wire::{NodeId, Role, Versions};
use hyper::Method;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use crate::support::{HALFMOON, Scratch, TIMEOUT, block_on, halfmoon, process, text};
use crate::waiting::until_changed;

/// All nodes, in the order in which they are restarted.
const NODES: [(Role, u32); 8] = [
    (Role::Storage, 1),
    (Role::Storage, 2),
    (Role::Storage, 3),
    (Role::Sequencer, 11),
    (Role::Sequencer, 12),
    (Role::Engine, 21),
    (Role::Engine, 22),
    (Role::Engine, 23),
];

/// The engine that each client asks first.
const CLIENTS: [u32; 3] = [21, 22, 23];

/// A pause between two requests of a client.
const PAUSE: Duration = Duration::from_millis(10);

/// A node that ends with its test.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait().map(drop)).ok();
    }
}

impl Node {
    fn start(scratch: &Scratch, (role, number): (Role, u32), is_old: bool) -> Self {
        let before = std::env::var_os("HALFMOON_BEFORE").filter(|_| is_old);
        let mut command = Command::new(before.as_deref().unwrap_or(HALFMOON.as_ref()));
        let data = scratch.path(&format!("{}-{number}", role.name()));
        let log = data.with_extension("log");
        let log = std::fs::File::options().create(true).append(true).open(log).unwrap();

        command.args(["run", "--role", role.name(), "--node", &number.to_string()]);
        command.arg("--meta").arg(scratch.path("meta")).arg("--data-dir").arg(data);
        command.args(["--segment-mib", "4"]);
        if is_old && before.is_none() {
            command.args(["--lane-version", &Versions::OURS.oldest().to_string()]);
        }

        Self(command.stdin(Stdio::null()).stderr(log).spawn().unwrap())
    }

    /// Asks the node to stop, and waits until it has.
    fn stop(mut self) {
        kill_process(process(self.0.id()), Signal::TERM).unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

/// The progress of the restarts, for the clients.
struct Restarts {
    /// The first restart waits here until each client has had an answer, because the first answer is slow:
    /// engines have to fetch the functions for it.
    begin: Barrier,
    /// How often each node was stopped, in the order of [`NODES`]. Only engines are counted.
    stops: [AtomicU32; NODES.len()],
    /// The engine that is being restarted. 0 means none.
    restarting: AtomicU32,
    is_over: AtomicBool,
}

impl Restarts {
    /// How often an engine was stopped.
    fn stops_of(&self, engine: NodeId) -> u32 {
        let index = NODES.iter().position(|(_, number)| *number == engine.0).unwrap();
        self.stops[index].load(Ordering::SeqCst)
    }
}

/// A connection to an engine.
struct Connection {
    engine: NodeId,
    client: Client,
    /// How often the engine had been stopped when the connection was made.
    stops: u32,
}

impl Connection {
    /// Connects to the first engine for which `is_allowed` returns true, once there is one.
    fn new(
        store: &dyn MetaStore,
        is_allowed: impl Fn(NodeId) -> bool,
        restarts: &Restarts,
    ) -> Self {
        let end = Instant::now() + TIMEOUT;
        loop {
            let mut engines = nodes::list(store).unwrap();
            engines.retain(|entry| entry.role() == Role::Engine && is_allowed(entry.node()));
            if let Some(entry) = engines.first() {
                let (engine, gateway) = (entry.node(), entry.gateway.unwrap());
                let stops = restarts.stops_of(engine);
                return Self { engine, client: Client::new(gateway), stops };
            }
            assert!(Instant::now() < end, "no engine is published");
        }
    }

    /// Sends an order with its id as idempotency key, so that a second request for the same order has no
    /// further effect.
    async fn order(&self, id: &str) -> Result<Reply, RequestError> {
        let headers = [("idempotency-key", id)];
        let (path, body) =
            ("/v1/functions/order/invoke", Bytes::from(json!({ "id": id }).to_string()));
        let call = Call { method: Method::POST, path, headers: &headers, body, timeout: TIMEOUT };
        self.client.send(call).await
    }

    /// Whether a request may fail, because the engine was stopped.
    fn may_fail(&self, restarts: &Restarts) -> bool {
        restarts.stops_of(self.engine) > self.stops
            || restarts.restarting.load(Ordering::SeqCst) == self.engine.0
    }
}

/// What a client has done.
struct Orders {
    /// The name of the client. The ids of its orders are `NAME-0`, `NAME-1`, and so on.
    name: String,
    count: u64,
    /// The longest time that an order has taken.
    longest: Duration,
}

fn is_acknowledged(answer: &Result<Reply, RequestError>) -> bool {
    answer.as_ref().is_ok_and(|reply| reply.status == 200)
}

/// Sends orders until the restarts are over. The client begins at the engine `first`. When its engine stops,
/// it sends the order again to another one.
fn send_orders(first: NodeId, store: &dyn MetaStore, restarts: &Restarts) -> Orders {
    let mut connection = Connection::new(store, |engine| engine == first, restarts);
    let mut orders = Orders { name: format!("client{first}"), count: 0, longest: Duration::ZERO };
    block_on(async {
        while !restarts.is_over.load(Ordering::SeqCst) {
            let id = format!("{}-{}", orders.name, orders.count);
            let began = Instant::now();
            let mut answer = connection.order(&id).await;
            if !is_acknowledged(&answer) {
                let engine = connection.engine;
                assert!(connection.may_fail(restarts), "{id}, engine {engine}: {answer:?}");
                connection = Connection::new(store, |other| other != engine, restarts);
                while !is_acknowledged(&answer) {
                    assert!(began.elapsed() < TIMEOUT, "{id}: {answer:?}");
                    answer = connection.order(&id).await;
                }
            }

            orders.count += 1;
            if orders.count == 1 {
                restarts.begin.wait();
                continue;
            }
            orders.longest = orders.longest.max(began.elapsed());
            tokio::time::sleep(PAUSE).await;
        }
    });
    orders
}

/// Checks that each order was processed once.
fn check(orders: &Orders, connection: &Connection) {
    let Orders { name, count, .. } = orders;
    let ids: Vec<String> = (0..*count).map(|number| format!("{name}-{number}")).collect();
    for ids in ids.chunks(100) {
        let call = Call {
            method: Method::POST,
            path: "/v1/functions/inspect/invoke",
            headers: &[],
            body: Bytes::from(json!({ "ids": ids }).to_string()),
            timeout: TIMEOUT,
        };
        let reply = block_on(connection.client.send(call)).unwrap();
        let found: Value = serde_json::from_slice(&reply.body).unwrap();
        for id in ids {
            assert_eq!(found["orders"][id], json!(1), "order {id}");
        }
    }
}

/// Waits until `node list` shows every node as up, and returns what it shows.
fn until_all_are_up(meta: &str) -> Value {
    let end = Instant::now() + TIMEOUT;
    loop {
        let output = halfmoon(&["node", "list", "--json", "--meta", meta]);
        let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let nodes = list["nodes"].as_array().cloned().unwrap_or_default();
        if nodes.len() == NODES.len() && nodes.iter().all(|node| node["state"] == "up") {
            return list;
        }
        assert!(Instant::now() < end, "{list}, {}", text(&output.stderr));
    }
}

#[test]
fn in_a_rolling_upgrade_requests_fail_only_at_the_engine_that_restarts() {
    let scratch = Scratch::new();
    let meta = scratch.path("meta").to_str().unwrap().to_owned();
    assert!(halfmoon(&["found", "--meta", &meta, "--without-authentication"]).status.success());

    let mut running: BTreeMap<(Role, u32), Node> =
        NODES.iter().map(|node| (*node, Node::start(&scratch, *node, true))).collect();
    until_all_are_up(&meta);
    let deployed = halfmoon(&["deploy", *HALFMOON, "--meta", &meta]);
    assert!(deployed.status.success(), "{}", text(&deployed.stderr));

    let store = FileStore::open(&meta).unwrap();
    let version_in_use = || cluster::read(&store).unwrap().lane_version;
    let (oldest, newest) = (Versions::OURS.oldest(), Versions::OURS.newest());
    // The nodes of an earlier release agree on the newest version that they speak.
    let while_old = oldest..std::env::var_os("HALFMOON_BEFORE").map_or(oldest + 1, |_| newest);
    let restarts = Restarts {
        begin: Barrier::new(CLIENTS.len() + 1),
        stops: Default::default(),
        restarting: AtomicU32::new(0),
        is_over: AtomicBool::new(false),
    };

    let all_orders = std::thread::scope(|scope| {
        let (store, restarts) = (&store, &restarts);
        let clients =
            CLIENTS.map(|engine| scope.spawn(move || send_orders(NodeId(engine), store, restarts)));

        restarts.begin.wait();
        for (index, node) in NODES.iter().enumerate() {
            assert!(while_old.contains(&version_in_use()), "only {index} nodes are new");
            let (role, number) = *node;
            if role == Role::Engine {
                restarts.restarting.store(number, Ordering::SeqCst);
                restarts.stops[index].fetch_add(1, Ordering::SeqCst);
            }
            running.remove(node).unwrap().stop();
            running.insert(*node, Node::start(&scratch, *node, false));
            until_all_are_up(&meta);
            restarts.restarting.store(0, Ordering::SeqCst);
        }

        until_changed(Path::new(&meta), "the newest lane version", || version_in_use() >= newest);

        restarts.is_over.store(true, Ordering::SeqCst);
        clients.map(|client| client.join().unwrap())
    });

    let connection = Connection::new(&store, |_| true, &restarts);
    for orders in &all_orders {
        println!("{}: {} orders, the longest took {:?}", orders.name, orders.count, orders.longest);
        check(orders, &connection);
    }

    // A new node that is told to use the old version is refused now.
    let late = Command::new(*HALFMOON)
        .args(["run", "--role", "engine", "--node", "24", "--meta", &meta, "--lane-version"])
        .args([&oldest.to_string(), "--data-dir", scratch.path("late").to_str().unwrap()])
        .output()
        .unwrap();

    assert!(!late.status.success());
    assert!(
        text(&late.stderr).contains("remove the setting lane_version"),
        "{}",
        text(&late.stderr)
    );
}
