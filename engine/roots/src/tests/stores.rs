//! External tables, with a store in memory. The simulator tests them under faults.

pub(super) mod pace;

use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_api::objects::Object;
use halfmoon_api::tables::AdoptQuery;
use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::value::Value;
use halfmoon_protocol::external::DELETION;
use halfmoon_protocol::ops::Base;
use halfmoon_registry::Owner;
use halfmoon_wire::{Incarnation, InstanceId, SeqNum, many};
use tokio::sync::Semaphore;

use crate::base::secrets::Change;
use crate::base::stores::contract::{
    Action, Answer, Answering, Rank, Request, Row, Store, StoreError,
};
use crate::base::stores::memory::Memory;
use crate::base::stores::{External, StoreParts, conformance};
use crate::command::{Command, Deployed, Invoke, Invoked, NotDone, Resumed, RootStatus, Wait};
use crate::tables::data::{DataCommand, Moment, Reply, Scan};
use crate::tables::scans;
use crate::testing::{Scripted, TestEngine, deployment};

const MANIFEST: &[u8] = br#"{"functions":[{"name":"write","max_attempts":99}],"tables":[
    {"name":"log","store":"db"},{"name":"cells","store":"db","protocol":"halfmoon-write"},
    {"name":"own"}]}"#;
const LOG: &str = "default/log";
const CELLS: &str = "default/cells";
const FIRST: Owner = Owner { cluster: 1, era: 1 };

/// A store that can be away.
#[derive(Default)]
struct Database {
    memory: RefCell<Memory>,
    is_away: Cell<bool>,
    /// Whether it takes no puts, although it answers all else.
    is_full: Cell<bool>,
    /// What becomes of puts before they are sent.
    connections: Cell<Connections>,
    /// Whether the answers to lists wait.
    holds_lists: Rc<Cell<bool>>,
    /// A key whose shard is away.
    hindered: RefCell<Option<Vec<u8>>>,
    /// A shard that has gone back. It has the rows, and gets do not notice it.
    old_shard: RefCell<Option<Memory>>,
    /// Whether the answers to gets wait.
    holds_gets: Rc<Cell<bool>>,
    refuses_cells: Cell<bool>,
    /// All requests that engines have made.
    requests: RefCell<Vec<Request>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Connections {
    #[default]
    Open,
    Refused,
    Hanging,
}

impl Database {
    fn carry_out(&self, request: Request) -> Result<Answer, StoreError> {
        match (&*self.old_shard.borrow(), &request.action) {
            (Some(old), Action::Get(_)) => old.carry_out(Request { exports_min: 0, ..request }),
            (Some(old), _) => old.carry_out(request),
            (None, _) => self.memory.borrow().carry_out(request),
        }
    }
}

impl Store for Database {
    fn takes_cells(&self, _address: &[u8]) -> bool {
        !self.refuses_cells.get()
    }

    fn send(&self, _address: &[u8], request: Request) -> Answering {
        self.requests.borrow_mut().push(request.clone());
        if self.hindered.borrow().clone().is_some_and(|key| request.action == Action::Get(key)) {
            return Box::pin(async { Err(StoreError::Hindered("a shard is away".to_owned())) });
        }

        let is_put = matches!(request.action, Action::Put { .. });
        let is_held = match request.action {
            Action::Keys(_) => Rc::clone(&self.holds_lists),
            Action::Get(_) => Rc::clone(&self.holds_gets),
            Action::Look
            | Action::Create
            | Action::Salvage
            | Action::Transfer(_)
            | Action::Put { .. }
            | Action::Prune { .. } => Rc::default(),
        };
        let away = Err(StoreError::Unavailable("it is away".to_owned()));
        let mut answer = Some(match self.connections.get() {
            Connections::Hanging if is_put => return Box::pin(std::future::pending()),
            Connections::Refused if is_put => away,
            Connections::Open | Connections::Refused | Connections::Hanging => {
                let is_away = self.is_away.get() || self.is_full.get() && is_put;
                request
                    .ticket
                    .punch()
                    .and_then(|()| if is_away { away } else { self.carry_out(request) })
            }
        });

        Box::pin(std::future::poll_fn(move |context| {
            context.waker().wake_by_ref();
            let answer = answer.take_if(|_| !is_held.get());
            answer.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        }))
    }
}

/// A function that writes an object of the cluster, and then one of the table in its input. With the input
/// `many`, it reads many objects of the table `log` instead.
fn write(input: &Value, messages_before: u64) -> Message {
    let table = match messages_before {
        0 => "own".to_owned(),
        1 if input.bytes() == b"many"[..] => {
            let keys = many::encode_keys(&[&b"a"[..], b"b"]).into();
            return Message::Ask(1, Operation::ReadMany { table: "log".to_owned(), keys });
        }
        1 => String::from_utf8_lossy(&input.bytes()).into_owned(),
        _ => return Message::Finish(Finished::Returned(input.clone())),
    };
    let (key, value) = (b"called".to_vec(), Some(input.clone()));
    Message::Ask(messages_before, Operation::Write { table, key, value })
}

struct Cluster {
    engine: TestEngine,
    database: Rc<Database>,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self::undeployed(FIRST.cluster, Rc::default());
        cluster.deploy(MANIFEST).unwrap();
        cluster
    }

    /// A new cluster with this id, whose secret names the database.
    fn undeployed(id: u128, database: Rc<Database>) -> Self {
        let mut cluster = Self::start(World::new(), INCARNATION, id, database);
        let (namespace, name, value) = ("default".into(), "db".into(), Some(b"address".into()));
        let change = Box::new(Change { namespace, name, value });
        cluster.engine.ask(|reply| Command::ChangeSecret(change, reply)).unwrap();
        cluster
    }

    fn start(world: World, incarnation: Incarnation, id: u128, database: Rc<Database>) -> Self {
        let store = Rc::clone(&database);
        let stores = StoreParts { store, cluster: id, tend_every_ns: 5_000_000 };
        let engine = TestEngine::start(world, incarnation, Rc::new(Scripted(write)), stores);
        Self { engine, database }
    }

    /// The cluster as a restore leaves it: with the same log, and another id.
    fn restored(self) -> Self {
        self.started_again(2)
    }

    fn started_again(self, id: u128) -> Self {
        let Self { engine: TestEngine { mut world, inner, .. }, database } = self;
        inner.executor().clear();
        drop(inner);
        let incarnation = Incarnation(INCARNATION.0 + 1);
        world.replace_engine((ENGINE, incarnation));
        Self::start(world, incarnation, id, database)
    }

    fn deploy(&mut self, manifest: &[u8]) -> Deployed {
        self.engine.ask(|reply| Command::Deploy(deployment(manifest, manifest), reply))
    }

    fn adopt(&mut self, table: &str) -> Result<u32, NotDone> {
        self.engine.ask(|reply| Command::Adopt(table.to_owned(), AdoptQuery::default(), reply))
    }

    fn accept_loss(&mut self, table: &str) -> Result<u32, NotDone> {
        let query = AdoptQuery { accept_loss: true };
        self.engine.ask(|reply| Command::Adopt(table.to_owned(), query, reply))
    }

    /// Writes the object `a` of both tables, and waits until the store has it, and the log has noted that.
    fn store(&mut self, value: &str) {
        for table in [LOG, CELLS] {
            self.put(table, "a", value);
        }
        self.tend(LOG);
        self.engine.world.rounds(300);
    }

    /// Lets the log be more than three quarters full.
    fn fill_log(&mut self) {
        for number in 0..20 {
            self.put("default/own", &number.to_string(), "filler");
        }
        let engine = &mut self.engine;
        engine.world.kill_sequencer();
        engine.world.log.borrow_mut().places_max =
            Some(engine.inner.base.log.places().taken * 5 / 4);
        engine.world.start_sequencer();
    }

    fn data<T>(&mut self, command: impl FnOnce(Reply<T>) -> DataCommand) -> Result<T, NotDone> {
        self.engine.ask(|reply| Command::Data(Box::new(command(reply))))
    }

    fn try_put(&mut self, table: &str, key: &str, value: Option<&[u8]>) -> Result<SeqNum, NotDone> {
        let object = Object { key: key.into(), value: value.map(Vec::from) };
        self.data(|reply| DataCommand::Write(table.to_owned(), vec![object], reply))
    }

    /// Writes an object, and returns the position. An empty value deletes it.
    fn put(&mut self, table: &str, key: &str, value: &str) -> SeqNum {
        self.try_put(table, key, (!value.is_empty()).then_some(value.as_bytes())).unwrap()
    }

    /// All objects of a table, each as `key=value`.
    fn objects(&mut self, table: &str) -> Vec<String> {
        let scan = Scan { prefix: Vec::new(), after: None, limit: 100, moment: Moment::Now };
        let page = self.data(|reply| DataCommand::Scan(table.to_owned(), scan, reply)).unwrap();
        let text = |Object { key, value }| [key, value.unwrap()].join(&b'=');
        page.objects.into_iter().map(|object| String::from_utf8(text(object)).unwrap()).collect()
    }

    /// The keys of the table `log` for which the cluster has a value.
    fn in_cluster(&mut self) -> Vec<Vec<u8>> {
        let engine = Rc::clone(&self.engine.inner);
        let list = async move {
            scans::list_log(&engine.base, &engine.scans, LOG, &b""[..]..b"z", SeqNum::MAX).await
        };
        self.engine.world.run(list).unwrap().keys
    }

    /// Trims the whole log, and waits until the engine has exported and pruned a table.
    fn tend(&mut self, table: &str) {
        let start = self.engine.trim_all();
        self.until_floor(table, start);
    }

    fn until_floor(&mut self, table: &str, start: SeqNum) {
        let database = Rc::clone(&self.database);
        let look = Request::new(table, FIRST, Action::Look);
        let floor = || database.carry_out(look.clone()).unwrap().header.floor;
        self.engine.until("the floor", |_| floor() >= start);
    }

    /// Makes a request as the first cluster.
    fn as_first(&self, table: &str, action: Action) -> Option<Row> {
        let request = Request::new(table, FIRST, action);
        self.database.carry_out(request).unwrap().row
    }

    /// Starts the export of one row, which takes a permit before each of its steps. Its result says whether
    /// it is noted.
    fn export_in_steps(&mut self, key: Vec<u8>) -> (Rc<Semaphore>, Rc<RefCell<Option<bool>>>) {
        let (engine, database) = (Rc::clone(&self.engine.inner), Rc::clone(&self.database));
        let steps = Rc::new(Semaphore::new(0));
        let permits = Rc::clone(&steps);
        let export = async move {
            let step = async || permits.acquire().await.unwrap().forget();
            let table = External::of(&engine.base, LOG).unwrap();
            let send = async |put| {
                let request = table.checked_request(FIRST, put).await?;
                step().await;
                let answer = database.carry_out(request);
                step().await;
                answer
            };

            step().await;
            let seen = database.carry_out(Request::new(LOG, FIRST, Action::Look)).unwrap().header;
            let row = Row { key, rank: Rank::at(1, SeqNum(1)), value: Some("v".into()) };
            table.export_rows(vec![row], SeqNum::MAX, seen, send).await.is_ok()
        };
        (steps, self.engine.world.start(export))
    }

    fn until_problem(&mut self, table: &str, is_there: bool) {
        let claim = self.engine.inner.base.registry.borrow().external(table).unwrap();
        self.engine
            .until("news", |engine| engine.inner.base.stores.problem(&claim).is_some() == is_there);
    }
}

#[test]
pub(super) fn the_store_in_memory_conforms() {
    World::new().run(async {
        conformance::run(&Memory::default(), b"").await;
        conformance::prune_many(&Memory::default(), b"", 30).await;

        let database = Database::default();
        let lose_rows = async || drop(database.memory.replace_with(|it| it.clone().without_rows()));
        conformance::restore(&database, b"", lose_rows).await;
    });
}

#[test]
pub(super) fn objects_move_to_the_store_and_deletions_follow() {
    let mut cluster = Cluster::new();
    let long = "x".repeat(50_000);
    for table in [LOG, CELLS] {
        for (key, value) in [("a", "1"), ("b", "2"), ("c", &long)] {
            cluster.put(table, key, value);
        }
        cluster.tend(table);
        assert!(cluster.in_cluster().is_empty());

        cluster.put(table, "a", "");
        cluster.put(table, "b", "3");
        let expected = ["b=3".to_owned(), format!("c={long}")];
        assert_eq!(cluster.objects(table), expected);

        cluster.put("default/own", "other", "1");
        cluster.tend(table);
        assert_eq!(cluster.objects(table), expected);
        assert_eq!(cluster.as_first(table, Action::Get(b"a".into())), None, "it is pruned");
    }

    let refused = cluster.try_put(LOG, "a", Some(DELETION));
    assert_matches!(refused, Err(NotDone::Refused(_)));
}

#[test]
pub(super) fn an_export_leaves_later_writes_in_the_cluster() {
    let mut cluster = Cluster::new();
    cluster.database.is_away.set(true);
    let exported = cluster.put(LOG, "a", "1");
    cluster.engine.trim_all();
    cluster.put(LOG, "a", "2");

    cluster.database.is_away.set(false);
    cluster.engine.world.rounds(300);
    let row = cluster.as_first(LOG, Action::Get(b"a".into())).unwrap();
    assert_eq!(row.rank, Rank::at(1, exported));
    assert_eq!(cluster.objects(LOG), ["a=2"]);
}

#[test]
pub(super) fn an_export_waits_for_a_node_that_has_folded_the_log() {
    let mut cluster = Cluster::new();
    cluster.database.is_away.set(true);
    let written = cluster.put(LOG, "a", "1");
    let start = cluster.engine.trim_all();

    // For a while, only nodes that lag answer.
    let folded =
        std::mem::replace(&mut cluster.engine.world.log.borrow_mut().safe_point, written.0);
    cluster.database.is_away.set(false);
    cluster.until_problem(LOG, false);
    cluster.engine.world.rounds(300);
    cluster.engine.world.log.borrow_mut().safe_point = folded;

    cluster.until_floor(LOG, start);
    assert!(cluster.as_first(LOG, Action::Get(b"a".into())).is_some());
}

#[test]
pub(super) fn an_object_stays_in_the_cluster_while_the_store_does_not_take_it() {
    let mut cluster = Cluster::new();
    cluster.database.is_full.set(true);
    cluster.put(LOG, "a", "1");
    cluster.engine.trim_all();
    cluster.until_problem(LOG, true);
    assert_eq!(cluster.in_cluster(), [b"a"]);
}

#[test]
pub(super) fn a_scan_finds_an_object_that_moves_meanwhile() {
    let mut cluster = Cluster::new();
    cluster.put(LOG, "a", "1");
    cluster.database.holds_lists.set(true);
    let engine = Rc::clone(&cluster.engine.inner);
    let (table, found) =
        (engine.base.registry.borrow().declared(LOG).unwrap(), Rc::new(Cell::new(None)));

    let keys = Rc::clone(&found);
    let list = async move {
        let listed =
            scans::list(&engine.base, &engine.scans, &table, &b""[..]..b"z", SeqNum::MAX).await;
        keys.set(Some(listed.unwrap().keys.len()));
    };
    cluster.engine.inner.base.executor.spawn(list).unwrap();
    cluster.engine.world.rounds(20);
    cluster.tend(LOG);

    cluster.database.holds_lists.set(false);
    cluster.engine.until("the list", |_| found.get().is_some());
    assert_eq!(found.get(), Some(1));
}

#[test]
pub(super) fn a_reader_gets_nothing_that_is_newer_than_its_cursor() {
    let mut cluster = Cluster::new();
    let written = cluster.put(LOG, "a", "1");
    cluster.tend(LOG);

    for (key, cursor, is_too_old) in
        [(b"a", written, false), (b"a", written.prev(), true), (b"b", written.prev(), true)]
    {
        let engine = Rc::clone(&cluster.engine.inner);
        let read =
            async move { External::of(&engine.base, LOG).unwrap().exported(key, cursor).await };
        let found = cluster.engine.world.run(read).unwrap();
        assert_eq!(matches!(found, Base::TooOld), is_too_old);
    }
}

#[test]
pub(super) fn the_floor_lets_running_calls_write() {
    let mut cluster = Cluster::new();
    let start = cluster.engine.trim_all();
    cluster.until_floor(CELLS, start);
    let rows = vec![Row { key: b"a".into(), rank: Rank::at(1, start), value: None }];
    cluster.as_first(CELLS, Action::Put { rows, as_of: start, export: None });
}

#[test]
fn a_call_is_suspended_while_the_store_is_away() {
    let mut cluster = Cluster::new();
    cluster.database.is_away.set(true);
    cluster.until_problem(CELLS, true);
    // The writes of the other table do not wait for the store.
    let invoke = cluster.engine.request("write", b"log");
    let answer = cluster.engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
    assert_matches!(answer, Invoked::Ended { .. });

    let invoke = cluster.engine.request("write", b"cells");
    let answer = cluster.engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
    assert_matches!(answer, Invoked::Retrying(_));
    cluster.engine.until("the suspension", |engine| {
        let suspensions = engine.inner.base.metrics.suspensions_total.load(Ordering::Relaxed);
        suspensions > 0 && engine.inner.least_horizon().is_none()
    });
}

#[test]
pub(super) fn a_call_whose_write_is_unknown_leaves_a_log_that_fills_up() {
    let mut cluster = Cluster::new();
    cluster.database.is_full.set(true);
    let invoke = Invoke { keyed: true, ..cluster.engine.request("write", b"cells") };
    let id = invoke.id;
    let answer = cluster.engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
    assert_matches!(answer, Invoked::Retrying(_));
    cluster.database.is_away.set(true);

    // After a suspension, the write would be made again with a higher rank.
    cluster.engine.pass(20);
    assert!(cluster.engine.inner.least_horizon().is_some());

    cluster.fill_log();
    let engine = &mut cluster.engine;
    engine.pass(20);
    engine.until("the suspension", |engine| engine.inner.least_horizon().is_none());
    assert_eq!(engine.ask(|reply| Command::Resume(id, None, reply)), Resumed::SetAside);
}

#[test]
pub(super) fn a_call_whose_write_was_not_sent_is_not_set_aside() {
    for connections in [Connections::Refused, Connections::Hanging] {
        let mut cluster = Cluster::new();
        cluster.database.connections.set(connections);
        let invoke = Invoke { keyed: true, ..cluster.engine.request("write", b"cells") };
        let (id, start) = (invoke.id, Invoke { wait: Wait::Accepted, ..invoke });
        cluster.engine.ask(|reply| Command::Invoke(Box::new(start), reply));

        cluster.fill_log();
        cluster.engine.until("the suspension", |engine| {
            engine.world.now_ns += 5_000_000;
            engine.inner.base.metrics.suspensions_total.load(Ordering::Relaxed) > 0
        });

        cluster.database.connections.set(Connections::Open);
        cluster.engine.pass(60);
        cluster.engine.until("the end", |engine| {
            let status = engine.ask(|reply| Command::Status(id, reply));
            assert!(!matches!(status, RootStatus::Parked { .. }), "{connections:?}: {status:?}");
            matches!(status, RootStatus::Ended { .. })
        });
        assert_eq!(cluster.objects(CELLS), ["called=cells"], "{connections:?}");
    }
}

#[test]
pub(super) fn a_write_that_was_not_sent_is_not_made_later() {
    let mut cluster = Cluster::new();
    cluster.database.connections.set(Connections::Refused);
    let invoke = Invoke { keyed: true, ..cluster.engine.request("write", b"cells") };
    let answer = cluster.engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
    assert_matches!(answer, Invoked::Retrying(_));

    // A suspension waits for the unfinished puts, and the store takes none.
    cluster.database.is_away.set(true);
    cluster.engine.pass(20);
    assert!(cluster.engine.inner.least_horizon().is_none());
}

#[test]
pub(super) fn a_store_that_has_gone_back_is_refused() {
    let mut cluster = Cluster::new();
    cluster.store("1");
    let standby = cluster.database.memory.borrow().clone();
    cluster.store("2");
    cluster.engine.trim_all();
    let primary = cluster.database.memory.replace(standby);

    // The engine has not looked at the store since it has started.
    let mut cluster = cluster.started_again(FIRST.cluster);
    for table in [LOG, CELLS] {
        let engine = Rc::clone(&cluster.engine.inner);
        let read = async move { External::of(&engine.base, table).unwrap().get_cell(b"a").await };
        let error = cluster.engine.world.run(read).err().expect("an old value is read");
        assert!(error.to_string().contains("gone back"), "{error}");
        assert_matches!(cluster.try_put(table, "a", Some(b"3")), Err(NotDone::Refused(_)));
    }
    let problems = cluster.engine.ask(Command::Describe).problems;
    assert!(
        problems.iter().any(|it| it.contains("1 more in the store db: the database has gone back"))
    );

    cluster.database.memory.replace(primary);
    for table in [LOG, CELLS] {
        cluster.until_problem(table, false);
        assert_eq!(cluster.objects(table), ["a=2"]);
    }
}

#[test]
pub(super) fn a_table_waits_for_the_end_of_a_restore() {
    let mut cluster = Cluster::new();
    cluster.store("1");
    let dump = cluster.database.memory.replace_with(|it| it.clone().without_rows());
    for table in [LOG, CELLS] {
        let engine = Rc::clone(&cluster.engine.inner);
        let read = async move { External::of(&engine.base, table).unwrap().get_cell(b"a").await };
        assert!(cluster.engine.world.run(read).is_err(), "the row is taken for absent");
        assert_matches!(cluster.adopt(table), Err(NotDone::Refused(_)));
    }

    cluster.database.memory.replace(dump);
    for table in [LOG, CELLS] {
        cluster.until_problem(table, false);
        assert_eq!(cluster.objects(table), ["a=1"]);
    }
}

#[test]
pub(super) fn the_answer_of_one_shard_does_not_end_a_refusal() {
    let mut cluster = Cluster::new();
    cluster.store("1");
    let old = cluster.database.memory.borrow().clone();
    cluster.store("2");

    cluster.database.old_shard.replace(Some(old));
    cluster.database.holds_gets.set(true);
    let engine = Rc::clone(&cluster.engine.inner);
    let is_refused = cluster.engine.world.start(async move {
        let table = External::of(&engine.base, LOG).unwrap();
        table.get_cell(b"a").await.is_ok() && table.check_owner().is_err()
    });
    cluster.until_problem(LOG, true);
    cluster.database.holds_gets.set(false);
    cluster.engine.until("the answer", |_| is_refused.borrow().is_some());
    assert_eq!(is_refused.take(), Some(true));
}

#[test]
pub(super) fn a_row_from_a_shard_that_has_gone_back_leaves_the_cache() {
    let mut cluster = Cluster::new();
    cluster.store("1");
    let old = cluster.database.memory.borrow().clone();
    cluster.store("2");

    cluster.database.old_shard.replace(Some(old));
    assert_eq!(
        cluster.read_row("a").unwrap().0,
        "1",
        "the engine has not looked at all shards yet"
    );
    cluster.until_problem(LOG, true);
    cluster.database.old_shard.take();
    cluster.until_problem(LOG, false);
    assert_eq!(cluster.read_row("a").unwrap().0, "2");
}

#[test]
fn the_store_of_a_removed_table_gets_its_deletions_and_may_then_go() {
    let mut cluster = Cluster::new();
    cluster.store("1");
    cluster.deploy(br#"{"functions":[{"name":"write"}]}"#).unwrap();
    for table in [LOG, CELLS] {
        cluster.data(|reply| DataCommand::Drop(table.to_owned(), None, reply)).unwrap();
    }
    cluster.tend(LOG);
    assert_eq!(cluster.as_first(LOG, Action::Get(b"a".into())), None);

    cluster.database.is_away.set(true);
    let mut cluster = cluster.started_again(FIRST.cluster);
    cluster.until_problem(LOG, true);
    cluster.engine.pass(600);
    assert_eq!(cluster.engine.own_problems(), [""; 0]);
    assert_eq!(cluster.engine.inner.base.metrics.export_age_seconds.load(Ordering::Relaxed), 0);
}

/// Two exports have three steps each: they begin, the store takes the put, and the answer arrives. A standby
/// that has neither takes over at some time. This tries all orders of these seven events.
#[test]
pub(super) fn no_failover_between_exports_hides_a_loss() {
    let events = |order: usize| (0..7).map(move |place| order / 3_usize.pow(place) % 3);
    let is_whole =
        |order: &usize| (0..2).all(|it| events(*order).filter(|e| *e == it).count() == 3);

    let (mut cluster, mut refusals) = (Cluster::new(), 0);
    for order in (0..3_usize.pow(7)).filter(is_whole) {
        let (standby, mut primary) = (cluster.database.memory.borrow().clone(), None);
        let keys = [0, 1].map(|export| format!("{order}-{export}").into_bytes());
        let exports = keys.clone().map(|key| cluster.export_in_steps(key));
        for event in events(order) {
            match exports.get(event) {
                Some((steps, _)) => steps.add_permits(1),
                None => primary = Some(cluster.database.memory.replace(standby.clone())),
            }
            cluster.engine.world.rounds(10);
        }

        let is_noted = exports.map(|(_, result)| result.take().expect("the export has ended"));
        let engine = Rc::clone(&cluster.engine.inner);
        let noted = async move { External::of(&engine.base, LOG).unwrap().noted_exports().await };
        let exports_min = cluster.engine.world.run(noted).ok().unwrap();
        for (key, _) in keys.into_iter().zip(is_noted).filter(|(_, is_noted)| *is_noted) {
            let get = Request { exports_min, ..Request::new(LOG, FIRST, Action::Get(key)) };
            match cluster.database.carry_out(get) {
                Ok(answer) => assert!(answer.row.is_some(), "{:?}", Vec::from_iter(events(order))),
                Err(error) => {
                    assert_eq!(error, StoreError::GoneBack);
                    refusals += 1;
                    cluster.database.memory.replace(primary.take().unwrap());
                    cluster.until_problem(LOG, false);
                }
            }
        }
    }
    assert!(refusals > 0);
}

#[test]
fn an_operator_can_accept_that_a_store_has_gone_back() {
    let mut cluster = Cluster::new();
    cluster.store("1");
    let standby = cluster.database.memory.borrow().clone();

    // The second time, the store also lacks the first adoption. Then it lacks the tables, and then their
    // rows.
    for (era, earlier, a) in [
        (2, &standby, Some("a=1")),
        (3, &standby, Some("a=1")),
        (4, &Memory::default(), None),
        (5, &standby.clone().without_rows(), None),
    ] {
        for table in [LOG, CELLS] {
            cluster.put(table, "a", "lost");
        }
        cluster.tend(LOG);
        cluster.engine.world.rounds(300);
        cluster.put(LOG, "b", "kept");
        cluster.database.memory.replace(earlier.clone());

        for (table, b) in [(LOG, Some("b=kept")), (CELLS, None)] {
            cluster.until_problem(table, true);
            assert_matches!(cluster.adopt(table), Err(NotDone::Refused(_)));
            assert_eq!(
                [cluster.accept_loss(table), cluster.accept_loss(table)],
                [Ok(era), Ok(era)]
            );
            assert_eq!(cluster.objects(table), [a, b].into_iter().flatten().collect::<Vec<_>>());
        }
    }
}

#[test]
pub(super) fn a_restored_cluster_adopts_the_newest_value_of_each_object() {
    let mut cluster = Cluster::new();
    for key in ["deleted", "newer", "only-restored"] {
        cluster.put(LOG, key, "restored");
    }
    // The backup has the first write, which is exported, and deleted later.
    let floor = cluster.put(LOG, "only-restored", "restored");
    let mut cluster = cluster.restored();

    // The first cluster has gone on after its backup.
    let late = |key: &str| Row {
        key: key.into(),
        rank: Rank::at(1, SeqNum(900)),
        value: Some("late".into()),
    };
    for table in [LOG, CELLS] {
        let rows = vec![late("newer"), late("only-stored")];
        cluster.as_first(table, Action::Put { rows, as_of: floor, export: None });
        cluster.as_first(table, Action::Prune { floor, below: Rank::at(1, floor) });

        let refused = cluster.try_put(table, "a", Some(b"1"));
        assert_matches!(refused, Err(NotDone::Refused(_)));
        assert_eq!([cluster.adopt(table), cluster.adopt(table)], [Ok(2), Ok(2)]);
    }

    assert_eq!(cluster.objects(LOG), ["newer=late", "only-restored=restored", "only-stored=late"]);
    for table in [LOG, CELLS] {
        cluster.put(table, "newer", "adopted");
        cluster.tend(table);
        assert_eq!(cluster.objects(table)[0], "newer=adopted");
    }
}

#[test]
pub(super) fn a_restored_base_does_not_overwrite_a_newer_row() {
    let mut cluster = Cluster::new();
    let keys = ["unchanged", "written"];
    for key in keys {
        cluster.put(LOG, key, "restored");
    }
    let mut cluster = cluster.restored();
    let start = cluster.engine.trim_all();

    let (rank, value) = (Rank::at(1, SeqNum(900)), Some("late".into()));
    let rows = keys.map(|key| Row { key: key.into(), rank, value: value.clone() }).into();
    cluster.as_first(LOG, Action::Put { rows, as_of: start, export: None });
    assert_eq!(cluster.adopt(LOG), Ok(2));

    // The evictions are not folded, so the next export finds both bases.
    cluster.database.is_away.set(true);
    cluster.put(LOG, "written", "adopted");
    cluster.database.is_away.set(false);
    cluster.until_floor(LOG, start);

    for key in keys {
        let (owner, action) = (Owner { cluster: 2, era: 2 }, Action::Get(key.into()));
        let answer = cluster.database.carry_out(Request::new(LOG, owner, action));
        assert_eq!(answer.unwrap().row.unwrap().value, value);
    }
}

#[test]
pub(super) fn a_store_that_lacks_evicted_objects_is_not_adopted() {
    let mut cluster = Cluster::new();
    let earlier = Database { memory: cluster.database.memory.clone(), ..Database::default() };
    cluster.put(LOG, "a", "1");
    cluster.tend(LOG);

    let mut cluster = Cluster { database: Rc::new(earlier), ..cluster }.restored();
    assert_matches!(cluster.adopt(LOG), Err(NotDone::Refused(why)) if why.contains("older"));
    assert_matches!(cluster.adopt("default/own"), Err(NotDone::Refused(_)));
    assert_eq!(
        cluster.adopt("default/none"),
        Err(NotDone::UnknownTable("default/none".to_owned()))
    );
}

#[test]
pub(super) fn a_call_from_before_an_adoption_is_parked() {
    assert_eq!(park_and_resume(CELLS, b"cells").objects(CELLS), ["called=cells"]);
    park_and_resume(LOG, b"many");
}

/// Waits until a call is parked or has ended, and returns its status.
fn settle(engine: &mut TestEngine, id: InstanceId) -> String {
    loop {
        engine.pass(1);
        let status = engine.ask(|reply| Command::Status(id, reply));
        if matches!(status, RootStatus::Parked { .. } | RootStatus::Ended { .. }) {
            break format!("{status:?}");
        }
    }
}

/// Checks that a call with this input is parked by the adoption of a table, and ends once it is resumed.
fn park_and_resume(table: &str, input: &[u8]) -> Cluster {
    let mut cluster = Cluster::new().restored();
    let invoke = Invoke { keyed: true, ..cluster.engine.request("write", input) };
    let id = invoke.id;
    let answer = cluster.engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
    assert_matches!(answer, Invoked::Retrying(_));

    cluster.adopt(table).unwrap();
    assert!(settle(&mut cluster.engine, id).contains("was adopted"));

    cluster.engine.resume(id);
    assert!(settle(&mut cluster.engine, id).starts_with("Ended"));
    cluster
}

#[test]
fn a_second_cluster_is_refused_until_it_adopts_and_then_the_first_one_is() {
    let mut first = Cluster::new();
    first.put(CELLS, "a", "1");
    let mut second = Cluster::undeployed(2, Rc::clone(&first.database));
    for table in [LOG, CELLS] {
        let refused = second.deploy(MANIFEST).err();
        assert_matches!(refused, Some(NotDone::Refused(why)) if why.contains(table));
        assert_eq!(second.adopt(table), Ok(2));
    }
    second.deploy(MANIFEST).unwrap();
    assert_eq!(second.objects(CELLS), ["a=1"]);

    first.until_problem(LOG, true);
    assert_matches!(first.try_put(LOG, "a", None), Err(NotDone::Refused(_)));
}

#[test]
fn a_table_keeps_its_store() {
    let mut cluster = Cluster::new();
    for (table, words) in [
        (r#"{"name":"log"}"#, "cannot move to the cluster"),
        (r#"{"name":"log","store":"other"}"#, "cannot move to the store other"),
        (r#"{"name":"own","store":"db"}"#, "is in the cluster"),
        (r#"{"name":"new","store":"other"}"#, "the secret other is not set"),
    ] {
        let manifest = format!(r#"{{"functions":[{{"name":"f"}}],"tables":[{table}]}}"#);
        let refused = cluster.deploy(manifest.as_bytes()).err();
        assert_matches!(&refused, Some(NotDone::Refused(why)) if why.contains(words));
    }

    let policy = halfmoon_wire::transition::LoggingPolicy::Write;
    let set = cluster.engine.ask(|reply| Command::SetTable(LOG.to_owned(), policy, reply));
    assert_matches!(set, Err(NotDone::Refused(_)));
}

#[test]
fn a_dropped_table_is_renewed_and_earlier_calls_do_not_use_it() {
    let manifest = |more_tables: &str| {
        let own = r#"{"name":"own","store":"db","protocol":"halfmoon-write"}"#;
        format!(r#"{{"functions":[{{"name":"write"}}],"tables":[{own}{more_tables}]}}"#)
            .into_bytes()
    };
    for more in [r#""store":"db""#, r#""transactional":true,"watched":true"#] {
        let mut cluster = Cluster::undeployed(FIRST.cluster, Rc::default());
        cluster.deploy(&manifest(r#",{"name":"log"}"#)).unwrap();
        cluster.put(LOG, "old", "1");
        let wanted = manifest(&format!(r#",{{"name":"log",{more}}}"#));
        let refused = cluster.deploy(&wanted);
        assert_matches!(&refused, Err(NotDone::Refused(why)) if why.contains("table drop"));

        // This call does not get beyond its first write for now.
        cluster.database.is_full.set(true);
        let earlier = Invoke { keyed: true, ..cluster.engine.request("write", b"log") };
        let id = earlier.id;
        let answer = cluster.engine.ask(|reply| Command::Invoke(Box::new(earlier), reply));
        assert_matches!(answer, Invoked::Retrying(_));

        cluster.deploy(&manifest("")).unwrap();
        cluster.data(|reply| DataCommand::Drop(LOG.to_owned(), None, reply)).unwrap();
        cluster.deploy(&wanted).unwrap();
        cluster.database.is_full.set(false);
        assert!(settle(&mut cluster.engine, id).contains("declared in another way"));

        let later = Box::new(cluster.engine.request("write", b"log"));
        let answer = cluster.engine.ask(|reply| Command::Invoke(later, reply));
        assert_matches!(answer, Invoked::Ended { .. });
        assert_eq!(cluster.objects(LOG), ["called=log"]);

        let table = cluster.engine.inner.base.registry.borrow().declared(LOG).unwrap();
        assert_eq!(
            [table.is_external, table.watched],
            ["store", "watched"].map(|it| more.contains(it))
        );
        if table.is_external {
            cluster.tend(LOG);
            assert!(cluster.in_cluster().is_empty());
            assert_eq!(cluster.objects(LOG), ["called=log"]);
        }
    }
}
