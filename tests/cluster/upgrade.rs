//! A rolling upgrade: one node after the other is restarted with the next version, while clients send
//! requests.
//!
//! The old nodes run the program of this release, and are told to use an earlier lane version
//! (`--lane-version`). If `HALFMOON_BEFORE` names the program of the last release, they run that instead.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};

use bytes::Bytes;
use halfmoon_cluster::http::{Call, Client, Reply, RequestError};
use halfmoon_meta::{FileStore, MetaStore, cluster, nodes};
use halfmoon_wire::{NodeId, Role, Versions};
use hyper::Method;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use crate::books::{self, BOOK};
use crate::large_values::metric;
use crate::support::{
    Dev, HALFMOON, Scratch, TIMEOUT, block_on, example, halfmoon, post, process, text,
};
use crate::waiting::{until, until_changed};

/// The lane version of the last release.
const OLD: u16 = Versions::OURS.oldest();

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

/// The same for the client of the book.
const PAUSE_OF_BOOK: Duration = Duration::from_millis(250);
/// So many orders change more than a record repeats.
const ORDERS_OF_STORED_PATCH: usize = 60;

/// A node that ends with its test.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait().map(drop)).ok();
    }
}

impl Node {
    /// Starts a node of the release with the lane version `old`, or of this release.
    fn start(scratch: &Scratch, (role, number): (Role, u32), old: Option<u16>) -> Self {
        let before = std::env::var_os("HALFMOON_BEFORE").filter(|_| old.is_some());
        let mut command = Command::new(before.as_deref().unwrap_or(HALFMOON.as_ref()));
        let data = scratch.path(&format!("{}-{number}", role.name()));
        let log = data.with_extension("log");
        let log = std::fs::File::options().create(true).append(true).open(log).unwrap();

        command.args(["run", "--role", role.name(), "--node", &number.to_string()]);
        command.arg("--meta").arg(scratch.path("meta")).arg("--data-dir").arg(data);
        command.args(["--segment-mib", "4"]);
        command.args(old.filter(|_| before.is_none()).map(|old| format!("--lane-version={old}")));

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
/// it sends the order again to another one. It drops `hold` after its first answer.
fn send_orders(
    first: NodeId,
    store: &dyn MetaStore,
    restarts: &Restarts,
    hold: Sender<()>,
) -> Orders {
    let mut hold = Some(hold);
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
            if hold.take().is_some() {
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

/// The eight nodes, and their metadata.
struct Cluster {
    running: BTreeMap<(Role, u32), Node>,
    meta: String,
    store: FileStore,
    scratch: Scratch,
}

impl Cluster {
    fn start() -> Self {
        let scratch = Scratch::new();
        let meta = scratch.path("meta").to_str().unwrap().to_owned();
        let founded = halfmoon(&["found", "--meta", &meta, "--without-authentication"]);
        assert!(founded.status.success());

        let running = NODES.map(|node| (node, Node::start(&scratch, node, Some(OLD)))).into();
        until_all_are_up(&meta);
        let cluster = Self { running, store: FileStore::open(&meta).unwrap(), meta, scratch };
        cluster.run(&["deploy", *HALFMOON]);
        cluster
    }

    /// Runs a command that has to succeed. Returns what it prints.
    fn run(&self, arguments: &[&str]) -> String {
        let output = halfmoon(&[arguments, &["--meta", &self.meta]].concat());
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    fn version_in_use(&self) -> u16 {
        cluster::read(&self.store).unwrap().lane_version
    }

    fn until_version(&self, version: u16) {
        let what = format!("lane version {version}");
        until_changed(Path::new(&self.meta), &what, || self.version_in_use() >= version);
    }

    /// Restarts each node with this release. `end` ends its old process.
    fn upgrade(&mut self, restarts: &Restarts, end: fn(Node)) {
        for (index, node) in NODES.iter().enumerate() {
            assert_eq!(self.version_in_use(), OLD, "only {index} nodes are new");
            let (role, number) = *node;
            if role == Role::Engine {
                restarts.restarting.store(number, Ordering::SeqCst);
                restarts.stops[index].fetch_add(1, Ordering::SeqCst);
            }
            end(self.running.remove(node).unwrap());
            self.start_anew(*node);
            until_all_are_up(&self.meta);
            restarts.restarting.store(0, Ordering::SeqCst);
        }
        self.until_version(Versions::OURS.newest());
    }

    /// Starts a node with this release, and waits until it has replaced the entry of its last process.
    fn start_anew(&mut self, (role, number): (Role, u32)) {
        let node = Node::start(&self.scratch, (role, number), None);
        let entry = || nodes::find(&self.store, role, NodeId(number)).unwrap();
        block_on(until("a node's entry", async || entry().is_some_and(|it| it.pid == node.0.id())));
        self.running.insert((role, number), node);
    }

    /// Upgrades all nodes while clients send orders, and checks those. `beside` runs meanwhile.
    fn upgrade_under_load<T: Send>(
        &mut self,
        end: fn(Node),
        beside: impl FnOnce(&dyn MetaStore, &AtomicBool) -> T + Send,
    ) -> T {
        let store = &FileStore::open(&self.meta).unwrap();
        let restarts = &Restarts {
            stops: Default::default(),
            restarting: AtomicU32::new(0),
            is_over: AtomicBool::new(false),
        };

        let (all_orders, result) = std::thread::scope(|scope| {
            let (hold, released) = mpsc::channel();
            let clients = CLIENTS.map(move |engine| {
                let hold = hold.clone();
                scope.spawn(move || send_orders(NodeId(engine), store, restarts, hold))
            });
            // The first answer of each client is slow, because engines have to fetch the functions for it.
            released.recv().unwrap_err();

            let beside = scope.spawn(|| beside(store, &restarts.is_over));
            // The clients have to end after a failure, too.
            let upgraded = catch_unwind(AssertUnwindSafe(|| self.upgrade(restarts, end)));
            restarts.is_over.store(true, Ordering::SeqCst);
            upgraded.unwrap_or_else(|panic| resume_unwind(panic));
            (clients.map(|client| client.join().unwrap()), beside.join().unwrap())
        });

        let connection = Connection::new(store, |_| true, restarts);
        for orders in &all_orders {
            let Orders { name, count, longest } = orders;
            println!("{name}: {count} orders, the longest took {longest:?}");
            check(orders, &connection);
        }
        result
    }
}

#[test]
fn in_a_rolling_upgrade_requests_fail_only_at_the_engine_that_restarts() {
    let mut cluster = Cluster::start();
    cluster.upgrade_under_load(Node::stop, |_, _| ());

    // A new node that is told to use the old version is refused now.
    let late = Command::new(*HALFMOON)
        .args(["run", "--role", "engine", "--node", "24", "--meta", &cluster.meta])
        .args(["--lane-version", &OLD.to_string(), "--data-dir"])
        .arg(cluster.scratch.path("late"))
        .output()
        .unwrap();

    assert!(!late.status.success());
    assert!(
        text(&late.stderr).contains("remove the setting lane_version"),
        "{}",
        text(&late.stderr)
    );
}

/// Gives the cluster's record a lane version that this release does not speak.
fn make_older(store: &dyn MetaStore) {
    let found = store.get("cluster").unwrap().unwrap();
    let mut record: Value = serde_json::from_slice(&found.value).unwrap();
    record["lane_version"] = (OLD - 1).into();
    let expected = halfmoon_meta::Expected::of(Some(&found));
    store.compare_and_set("cluster", expected, record.to_string().as_bytes()).unwrap();
}

#[test]
fn an_older_cluster_is_upgraded_only_with_all_nodes_stopped() {
    let mut cluster = Cluster::start();
    let order = ["invoke", "order", r#"{"id":"a"}"#, "--key", "a"];
    let answer = cluster.run(&order);
    // The node that goes on is a standby or a sequencer without a quorum. It does not mend the record.
    cluster.running.retain(|node, _| *node == (Role::Sequencer, 11));
    make_older(&cluster.store);

    let directory = cluster.scratch.path("storage-1");
    let files =
        || Command::new("ls").args(["-lR", "--full-time"]).arg(&directory).output().unwrap();
    let before = files();
    let mut refused = Node::start(&cluster.scratch, NODES[0], None);
    assert_eq!(refused.0.wait().unwrap().code(), Some(65));
    let log = std::fs::read_to_string(directory.with_extension("log")).unwrap();
    assert!(log.contains("sequencer 11 still runs") && log.contains("stop all nodes"), "{log}");
    assert_eq!((files(), cluster.version_in_use()), (before, OLD - 1));

    // A node is killed as soon as it has raised the version. The others begin together.
    cluster.running.clear();
    let first = Node::start(&cluster.scratch, NODES[0], None);
    cluster.until_version(OLD);
    drop(first);
    cluster.running.extend(NODES.map(|node| (node, Node::start(&cluster.scratch, node, None))));
    until_all_are_up(&cluster.meta);
    assert_eq!(cluster.run(&order), answer);
    cluster.until_version(Versions::OURS.newest());
}

fn engines(store: &dyn MetaStore) -> Vec<SocketAddr> {
    nodes::list(store).unwrap().iter().filter_map(|entry| entry.gateway).collect()
}

/// Sends an order for the book to one of these engines after the other, until one acknowledges it.
async fn enter(number: u64, engines: impl Fn() -> Vec<SocketAddr>) {
    let (key, order) = (number.to_string(), books::order(number));
    let (path, mut turn) = ("/v1/functions/books.order/invoke", number as usize);
    until(&format!("the order {number}"), async || {
        turn += 1;
        let Some(engine) = engines().into_iter().cycle().nth(turn) else { return false };
        is_acknowledged(&post(engine, path, &[("idempotency-key", &key)], &order).await)
    })
    .await;
}

/// Kills each old node in turn, while a book of 4 MiB gets orders. It goes on as patches afterwards.
#[test]
fn a_book_equals_its_model_after_an_upgrade_from_the_last_release_with_kills() {
    let mut cluster = Cluster::start();
    cluster.until_version(OLD);
    cluster.run(&["deploy", &example("order_book"), "--namespace", "books"]);
    cluster.run(&["invoke", "books.open", &json!(BOOK).to_string()]);

    let mut orders = cluster.upgrade_under_load(drop, |store, is_over| {
        block_on(async {
            let mut orders = 0;
            while !is_over.load(Ordering::SeqCst) {
                enter(orders, || engines(store)).await;
                orders += 1;
                tokio::time::sleep(PAUSE_OF_BOOK).await;
            }
            orders
        })
    });

    let engine = engines(&cluster.store)[0];
    let copied = async || metric(engine, "halfmoon_value_bytes_copied_total").await;
    block_on(until("orders that copy no book", async || {
        let before = copied().await;
        for _ in 0..5 {
            enter(orders, || vec![engine]).await;
            orders += 1;
        }
        copied().await - before < 1 << 20
    }));

    // These orders outgrow the patch of a record, so a stored patch follows.
    for _ in 0..ORDERS_OF_STORED_PATCH {
        block_on(enter(orders, || vec![engine]));
        orders += 1;
    }

    // Only the disks know the book after this.
    cluster.running.clear();
    for node in NODES {
        cluster.running.insert(node, Node::start(&cluster.scratch, node, None));
    }
    block_on(enter(orders, || engines(&cluster.store)));
    until_all_are_up(&cluster.meta);
    books::assert_export(&cluster.run(&["table", "export", "books/books"]), orders + 1);

    let (backup, data) = (cluster.scratch.path("backup"), cluster.scratch.path("restored"));
    cluster.run(&["backup", backup.to_str().unwrap()]);
    drop(std::mem::take(&mut cluster.running));
    let made = crate::backup::restore(&backup, &data, &[]);
    assert!(made.status.success(), "{}", text(&made.stderr));
    let restored = Dev::start(&data);
    let export = halfmoon(&["table", "export", "books/books", "--server", &restored.server()]);
    books::assert_export(&text(&export.stdout), orders + 1);
}
