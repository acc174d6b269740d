//! Reads of many objects at once, under every protocol.

use halfmoon::{App, Ctx, Protocol, Result, Table};
use halfmoon_wire::payload::Body;

use super::TestEngine;
use super::suspended::HEIR;

const TABLES: [(&str, Protocol); 4] = [
    ("r", Protocol::HalfmoonRead),
    ("w", Protocol::HalfmoonWrite),
    ("b", Protocol::Boki),
    ("u", Protocol::Unlogged),
];

/// Each word of the input is a key, and also the length of its value. A key after `-` is deleted.
fn change(ctx: &mut Ctx, keys: &[u8]) -> Result<Vec<u8>> {
    for key in String::from_utf8_lossy(keys).split(' ') {
        for (table, _) in TABLES {
            match key.strip_prefix('-') {
                Some(key) => ctx.delete(table, key)?,
                None => ctx.write(table, key, vec![7; serde_json::from_str(key)?])?,
            }
        }
    }
    Ok(Vec::new())
}

/// Returns the lengths of the values, or the error, if all tables have the same.
fn lengths(ctx: &mut Ctx, keys: &[u8]) -> Result<Vec<u8>> {
    let keys: Vec<_> = keys.split(|byte| *byte == b' ').collect();
    let mut found = Vec::from(TABLES.map(|(table, _)| match ctx.read_many(table, &keys) {
        Ok(values) => {
            let lengths = values.iter().map(|value| value.as_ref().map(|value| value.len()));
            format!("{:?}", lengths.collect::<Vec<_>>())
        }
        Err(error) => error.to_string(),
    }));
    found.dedup();
    Ok(found.join("|").into())
}

fn app() -> App {
    let tables = TABLES.map(|(name, protocol)| Table::new(name).protocol(protocol));
    let app = tables.into_iter().fold(App::new(), App::table);
    app.function("change", change).function("lengths", lengths)
}

fn pages(engine: &TestEngine) -> usize {
    engine.entries().iter().filter(|entry| matches!(entry.body, Body::Page { .. })).count()
}

#[test]
fn values_come_from_the_log_and_from_the_state_and_logged_reads_are_one_step() {
    let mut engine = TestEngine::new(app());
    engine.result("change", "1", b"0 1 2 100000");
    engine.trim_once_suspended();
    engine.result("change", "2", b"3 -2");

    let mut engine = engine.replaced_by(HEIR);
    let found = engine.result("lengths", "1", b"3 2 100000 9 0 1 3");
    assert_eq!(found[..], b"[Some(3), None, Some(100000), None, Some(0), Some(1), Some(3)]"[..]);
    assert_eq!(pages(&engine), 2, "one step for halfmoon-write, and one for boki");
}

#[test]
fn more_keys_than_one_read_takes_are_read_in_parts() {
    let mut engine = TestEngine::new(app());
    engine.result("change", "1", b"299");

    let keys: Vec<_> = (0..300).map(|key| key.to_string()).collect();
    let found = engine.result("lengths", "1", keys.join(" ").as_bytes());
    assert_eq!(found[..], *format!("[{}Some(299)]", "None, ".repeat(299)).as_bytes());
    assert_eq!(pages(&engine), 4);
}

#[test]
fn values_that_are_too_long_together_are_refused() {
    let mut engine = TestEngine::new(app());
    engine.result("change", "1", b"1000000");

    let found = engine.result("lengths", "1", ["1000000"; 9].join(" ").as_bytes());
    let found = String::from_utf8_lossy(&found);
    assert!(found.contains("more than 8 MiB together") && !found.contains('|'), "{found}");
}
