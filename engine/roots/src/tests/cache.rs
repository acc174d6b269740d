//! Log-free reads through the engine's cache. The simulator adds faults, switches and external tables.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use halfmoon_api::objects;
use halfmoon_client::Limits;
use halfmoon_client::testing::World;
use halfmoon_protocol::{Object, Stop, external};
use halfmoon_wire::SeqNum;

use super::echo;
use crate::command::Command;
use crate::tables::data::DataCommand;
use crate::testing::{Scripted, TestEngine};

const TABLE: &str = "default/t";

/// What a read has found.
#[derive(PartialEq, Debug)]
enum Found {
    Value(Option<Bytes>),
    TooOld,
}

/// An engine whose index forgets each record as soon as it is trimmed. It has `log_bytes` of the log in
/// memory.
fn start(log_bytes: usize) -> TestEngine {
    let limits = Limits { trimmed_entries: 0, cache_bytes: log_bytes, ..Limits::default() };
    let world = World::with(|_| {}, limits);
    let manifest = br#"{"functions":[{"name":"f"}],"tables":[{"name":"t"}]}"#;
    TestEngine::new(world, Rc::new(Scripted(echo)), manifest)
}

impl TestEngine {
    fn write_object(&mut self, key: u8, value: Option<Vec<u8>>) -> SeqNum {
        let objects = vec![objects::Object { key: vec![key], value }];
        let write = |reply| DataCommand::Write(TABLE.to_owned(), objects, reply);
        self.ask(|reply| Command::Data(Box::new(write(reply)))).unwrap()
    }

    fn begin_read(&mut self, key: u8, cursor: SeqNum) -> Rc<RefCell<Option<Found>>> {
        let (ops, object) =
            (self.inner.base.ops(), Object { table: TABLE.into(), key: [key].into() });
        self.world.start(async move {
            match external::in_cluster(&ops, &object, cursor).await {
                Ok(written) => Found::Value(written.and_then(|it| it.value).map(|it| it.bytes())),
                Err(Stop::SnapshotTooOld) => Found::TooOld,
                Err(_) => panic!("the read has failed"),
            }
        })
    }

    fn read_object(&mut self, key: u8) -> Found {
        let found = self.begin_read(key, self.inner.base.log.applied());
        self.until("the value", |_| found.borrow().is_some());
        found.take().unwrap()
    }

    fn requests(&mut self) -> usize {
        (0..3).map(|node| self.world.node(node).requests + self.world.node(node).log_reads).sum()
    }
}

#[test]
pub(super) fn an_import_leaves_an_object_that_is_made_while_it_looks() {
    let mut engine = start(1 << 20);
    engine.write_object(1, Some(vec![1]));
    let objects = |keys: &[u8], value| {
        Vec::from_iter(
            keys.iter().map(|key| objects::Object { key: vec![*key], value: Some(vec![value]) }),
        )
    };
    // The log has this write, but the engine has not applied it when the import reads.
    let (reply, _written) = tokio::sync::oneshot::channel();
    let write = DataCommand::Write(TABLE.to_owned(), objects(&[2], 2), reply);
    crate::carry_out(&engine.inner, Command::Data(Box::new(write)), &mut |_| {});

    let add = |reply| DataCommand::Add(TABLE.to_owned(), objects(&[1, 2, 3], 1), reply);
    assert_eq!(engine.ask(|reply| Command::Data(Box::new(add(reply)))).unwrap().1, 1);
    for (key, value) in [(1, 1), (2, 2), (3, 1)] {
        assert_eq!(engine.read_object(key), Found::Value(Some(vec![value].into())));
    }
}

#[test]
fn a_value_is_fetched_once_wherever_it_lies() {
    let mut engine = start(0);
    let values = [Some(vec![1]), Some(vec![2; 3000]), Some(vec![3; 40_000]), None];
    for is_trimmed in [false, true] {
        for (key, value) in (0..).zip(&values) {
            engine.write_object(key, value.clone());
        }
        // These push the records out of the engine's memory.
        for _ in 0..700 {
            engine.write_object(9, Some(vec![0; 2000]));
        }
        if is_trimmed {
            engine.trim_all();
        }

        for (key, value) in (0..).zip(&values) {
            let (value, before) = (Found::Value(value.clone().map(Bytes::from)), engine.requests());
            assert_eq!(engine.read_object(key), value);
            let after = engine.requests();
            assert_eq!(engine.read_object(key), value);
            assert!(before < after && after == engine.requests(), "{key}, {is_trimmed}");
        }
    }
}

/// Two objects are written, deleted and read, while the log is trimmed. Storage nodes are slow to answer, so
/// writes and trims overtake reads.
#[test]
pub(super) fn each_read_gets_the_value_at_its_cursor() {
    for seed in 0..8 {
        let (mut engine, mut random) = (start(1 << 20), fastrand::Rng::with_seed(seed));
        let mut writes: Vec<(u8, SeqNum, Option<Bytes>)> = Vec::new();
        let mut reads = Vec::new();
        for step in 0..150_u8 {
            let (key, applied) = (random.u8(..2), engine.inner.base.log.applied());
            match random.u8(..10) {
                0 | 1 => {
                    let value = (random.u8(..5) > 0).then(|| vec![step]);
                    writes.push((
                        key,
                        engine.write_object(key, value.clone()),
                        value.map(Bytes::from),
                    ));
                }
                2..5 => drop(engine.trim_all()),
                5 => engine.world.rounds(random.usize(..30)),
                _ => {
                    let slow = [0, 25][random.usize(..2)];
                    (0..3).for_each(|node| engine.world.node(node).slow = slow);
                    let cursor = SeqNum(applied.0.saturating_sub([0, 0, 1, 3][random.usize(..4)]));
                    reads.push((key, cursor, engine.begin_read(key, cursor)));
                    engine.world.rounds(3);
                    (0..3).for_each(|node| engine.world.node(node).slow = 0);
                }
            }
        }

        engine.until("all reads", |_| reads.iter().all(|(.., found)| found.borrow().is_some()));
        for (key, cursor, found) in reads {
            let last = writes.iter().rfind(|write| write.0 == key && write.1 <= cursor);
            match found.take().unwrap() {
                Found::Value(value) => {
                    assert_eq!(value, last.and_then(|write| write.2.clone()), "seed {seed}");
                }
                Found::TooOld => assert!(cursor < engine.inner.base.log.start(), "seed {seed}"),
            }
        }
        assert!(engine.inner.base.metrics.snapshot().cache_hits_total > 0);
    }
}
