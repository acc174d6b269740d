//! Scans, under every protocol.

use halfmoon::{App, Ctx, Error, Protocol, Result, Table};

use super::TestEngine;
use super::suspended::HEIR;

const TABLES: [(&str, Protocol); 4] = [
    ("r", Protocol::HalfmoonRead),
    ("w", Protocol::HalfmoonWrite),
    ("b", Protocol::Boki),
    ("u", Protocol::Unlogged),
];

/// Writes the keys of the input in every table. A key after `-` is deleted.
fn change(ctx: &mut Ctx, keys: &[u8]) -> Result<Vec<u8>> {
    for key in keys.split(|byte| *byte == b' ') {
        for (table, _) in TABLES {
            match key.strip_prefix(b"-") {
                Some(key) => ctx.delete(table, key)?,
                None => ctx.write(table, key, "value")?,
            }
        }
    }
    Ok(Vec::new())
}

/// Returns the keys with a prefix, if all tables have the same.
fn list(ctx: &mut Ctx, prefix: &[u8]) -> Result<Vec<u8>> {
    let mut lists = Vec::new();
    for (table, _) in TABLES {
        let mut page = ctx.scan(table, prefix, None)?;
        let mut keys = page.keys;
        while let Some(after) = page.next {
            page = ctx.scan(table, prefix, Some(&after))?;
            keys.extend(page.keys);
        }
        lists.push(keys.join(&b' '));
    }
    lists.dedup();
    Ok(lists.join(&b'|'))
}

fn app() -> App {
    let tables = TABLES.map(|(name, protocol)| Table::new(name).protocol(protocol));
    let app = tables.into_iter().fold(App::new(), App::table);
    app.function("change", change).function("list", list)
}

#[test]
fn a_scan_finds_the_keys_in_the_log_and_those_that_are_folded_and_no_deleted_ones() {
    let mut engine = TestEngine::new(app());
    engine.result("change", "1", b"a a/1 a/2 a/3 a/4 a/5 a/6 a/7 a0 b -a/6");
    engine.trim_once_suspended();
    engine.result("change", "2", b"a/0 -a/2 a/8 -a/8");

    let mut engine = engine.replaced_by(HEIR);
    assert_eq!(engine.result("list", "1", b"a/")[..], b"a/0 a/1 a/3 a/4 a/5 a/7"[..]);

    engine.result("change", "3", b"-a/0 -a/1 -a/3 a/2");
    assert_eq!(engine.result("list", "2", b"")[..], b"a a/2 a/4 a/5 a/7 a0 b"[..]);
    assert_eq!(engine.result("list", "3", b"c")[..], b""[..]);
}

#[test]
fn a_later_attempt_gets_the_page_that_the_first_one_got() {
    let function = |ctx: &mut Ctx, _: &[u8]| {
        let page = ctx.scan("w", "", None)?;
        ctx.write("w", "later", "value")?;
        if ctx.attempt() == 1 { Err(Error::retry("once")) } else { Ok(page.keys.concat()) }
    };
    let mut engine = TestEngine::new(app().function("f", function));
    engine.result("change", "1", b"first");
    assert_eq!(engine.result("f", "1", b"")[..], b"first"[..]);
}
