//! The cache of secrets.

use std::rc::Rc;

use halfmoon_client::Limits;
use halfmoon_client::testing::World;

use super::echo;
use crate::base::secrets::{Change, reveal};
use crate::command::Command;
use crate::testing::{Scripted, TestEngine};

fn start() -> TestEngine {
    // The index forgets each record as soon as it is trimmed.
    let world = World::with(|_| {}, Limits { trimmed_entries: 0, ..Limits::default() });
    TestEngine::new(world, Rc::new(Scripted(echo)), br#"{"functions":[{"name":"f"}]}"#)
}

fn set(engine: &mut TestEngine, name: &str, value: Option<&str>) {
    let (namespace, name, value) = ("default".into(), name.into(), value.map(Vec::from));
    let change = Box::new(Change { namespace, name, value });
    engine.ask(|reply| Command::ChangeSecret(change, reply)).unwrap();
}

fn assert_revealed(engine: &mut TestEngine, expected: Option<&str>) {
    let inner = Rc::clone(&engine.inner);
    let revealed = engine.world.run(async move { reveal(&inner.base, "default", "db").await });
    assert_eq!(revealed.ok().unwrap().ok(), expected.map(Vec::from));
}

#[test]
pub(super) fn a_change_is_seen_before_and_after_its_trim() {
    let mut engine = start();
    for is_trimmed in [false, true] {
        for value in [Some("first"), Some("second"), None] {
            set(&mut engine, "db", value);
            if is_trimmed {
                engine.trim_all();
            }
            assert_revealed(&mut engine, value);
        }
    }
}

#[test]
fn a_secret_in_use_is_read_without_a_storage_node() {
    let mut engine = start();
    set(&mut engine, "db", Some("address"));
    engine.trim_all();
    assert_revealed(&mut engine, Some("address"));

    for _ in 0..3 {
        set(&mut engine, "other", Some("value"));
        let requests = |engine: &TestEngine| -> usize {
            engine.world.storage.iter().flatten().map(|node| node.requests).sum()
        };
        let before = requests(&engine);
        assert_revealed(&mut engine, Some("address"));
        assert_eq!(requests(&engine), before);
        engine.trim_all();
    }
}
