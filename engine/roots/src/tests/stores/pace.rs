//! How exports keep up (X1 to X6), and how reads spare the store (C6).

use std::assert_matches;

use halfmoon_protocol::Ops as _;

use super::*;

impl Cluster {
    /// Writes the objects with the first `count` keys. `None` deletes them.
    fn put_many(&mut self, count: u16, value: Option<&[u8]>) {
        let object = |n: u16| Object { key: n.to_be_bytes().into(), value: value.map(Vec::from) };
        let objects = (0..count).map(object).collect();
        self.data(|reply| DataCommand::Write(LOG.to_owned(), objects, reply)).unwrap();
    }

    /// The number of rows in each put since this was last asked.
    fn puts(&self) -> Vec<usize> {
        let rows = |Request { action, .. }| {
            if let Action::Put { rows, .. } = action { Some(rows.len()) } else { None }
        };
        self.database.requests.take().into_iter().filter_map(rows).collect()
    }

    /// Reads a row as a function does. Also returns whether the store was asked.
    pub(super) fn read_row(&mut self, key: &str) -> Result<(String, bool), String> {
        let base = &self.engine.inner.base;
        let (ops, cursor) = (base.ops(), base.log.applied());
        let object = halfmoon_protocol::Object { table: LOG.into(), key: key.as_bytes().into() };
        self.database.requests.take();
        let found = self.engine.world.run(async move { ops.exported(&object, cursor).await });
        let Some(Base::Value(written)) = found.map_err(|error| error.to_string())? else {
            panic!("the cursor is too old")
        };

        let value = written.and_then(|it| it.value).map(|it| it.bytes()).unwrap_or_default();
        let is_get = |request: &Request| matches!(request.action, Action::Get(_));
        Ok((
            String::from_utf8_lossy(&value).into(),
            self.database.requests.take().iter().any(is_get),
        ))
    }

    fn reports(&mut self, words: &str) -> bool {
        self.engine.ask(Command::Describe).problems.iter().any(|problem| problem.contains(words))
    }
}

#[test]
fn a_put_has_the_objects_of_several_reads_as_far_as_their_bytes_fit() {
    let mut cluster = Cluster::new();
    cluster.put_many(150, Some(&vec![1; 30_000]));
    cluster.tend(LOG);
    assert_eq!(cluster.puts(), [139, 11]);
    assert!(cluster.in_cluster().is_empty());
}

#[test]
fn one_turn_prunes_all_tombstones() {
    let mut cluster = Cluster::new();
    cluster.put_many(50, None);
    cluster.put("default/own", "other", "1");
    cluster.tend(LOG);
    cluster.engine.world.rounds(20);
    assert_eq!(cluster.puts(), [50]);
    assert_eq!(cluster.as_first(LOG, Action::Get(vec![0, 49])), None);
}

#[test]
pub(crate) fn the_put_of_another_engine_is_left_alone_but_not_for_ever() {
    for has_died in [false, true] {
        let mut cluster = Cluster::new();
        let (steps, is_noted) = cluster.export_in_steps(b"other".to_vec());
        steps.add_permits(1);
        cluster.put(LOG, "a", "1");
        let start = cluster.engine.trim_all();

        let turn_ns = cluster.engine.inner.base.stores.parts.tend_every_ns;
        let until_ns = cluster.engine.world.now_ns + 20 * turn_ns;
        cluster.engine.until("twenty turns", |engine| engine.world.now_ns > until_ns);
        steps.add_permits(if has_died { 0 } else { 2 });
        cluster.until_floor(LOG, start);
        assert_eq!(is_noted.take(), (!has_died).then_some(true));
    }
}

#[test]
fn an_export_that_hangs_delays_no_other_table() {
    let mut cluster = Cluster::new();
    cluster.database.connections.set(Connections::Hanging);
    cluster.put(LOG, "a", "1");
    cluster.tend(CELLS);
    cluster.engine.world.rounds(100);
    assert_eq!(cluster.puts(), [1]);

    cluster.put(LOG, "b", "1");
    cluster.tend(CELLS);
    assert!(!cluster.reports("no answer"), "the put has ended first");
}

#[test]
fn a_backlog_is_reported_until_an_export_is_complete() {
    let mut cluster = Cluster::new();
    let base = Rc::clone(&cluster.engine.inner.base);
    let age_s = || base.metrics.export_age_seconds.load(Ordering::Relaxed);
    cluster.database.is_full.set(true);
    cluster.put(LOG, "a", "1");
    cluster.engine.trim_all();

    for (least_s, is_reported) in [(200, false), (300, true)] {
        cluster.engine.until("the age", |engine| {
            engine.world.now_ns += 200_000_000;
            age_s() >= least_s
        });
        assert_eq!(cluster.reports("table default/log in the store db: no export"), is_reported);
    }

    cluster.database.is_full.set(false);
    cluster.engine.until("the export", |_| age_s() == 0);
    assert!(!cluster.reports("no export"));
}

#[test]
pub(crate) fn a_row_is_fetched_once_after_each_eviction_and_adoption() {
    let mut cluster = Cluster::new();
    let read_twice = |cluster: &mut Cluster, value: &str| {
        for is_asked in [true, false] {
            assert_eq!(cluster.read_row("a"), Ok((value.to_owned(), is_asked)));
        }
    };
    for value in ["1", "", "2"] {
        cluster.put(LOG, "a", value);
        cluster.tend(LOG);
        read_twice(&mut cluster, value);
    }

    let other = Owner { cluster: 2, era: 2 };
    cluster.as_first(LOG, Action::Transfer(other));
    let rows =
        vec![Row { key: b"a".into(), rank: Rank::at(2, SeqNum(1)), value: Some("3".into()) }];
    let put = Action::Put { rows, as_of: SeqNum(1), export: None };
    cluster.database.carry_out(Request::new(LOG, other, put)).unwrap();
    cluster.until_problem(LOG, true);
    assert!(cluster.read_row("a").is_err());

    assert_eq!(cluster.adopt(LOG), Ok(3));
    read_twice(&mut cluster, "3");
}

#[test]
fn a_request_that_is_hindered_is_reported_and_holds_no_other_back() {
    let mut cluster = Cluster::new();
    cluster.store("1");
    cluster.database.hindered.replace(Some(b"b".into()));
    assert!(cluster.read_row("b").is_err());
    assert_eq!(cluster.read_row("a"), Ok(("1".to_owned(), true)));

    assert!(cluster.reports("a shard is away"));
    cluster.engine.pass(11);
    cluster.until_problem(LOG, false);
}

#[test]
fn a_store_without_cells_gets_no_table_that_has_them() {
    let database = Database { refuses_cells: true.into(), ..Database::default() };
    let refused = Cluster::undeployed(1, Rc::new(database)).deploy(MANIFEST).err();
    assert_matches!(refused, Some(NotDone::Refused(why)) if why.contains(CELLS));

    let mut cluster = Cluster::new();
    cluster.database.memory.take();
    cluster.database.refuses_cells.set(true);
    assert!(cluster.accept_loss(CELLS).is_err() && cluster.accept_loss(LOG).is_ok());
}
