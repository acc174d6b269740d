//! Side effects with names, in attempts that make them in another order.

use halfmoon::{App, AsyncCtx, Error, Result};
use halfmoon_roots::command::Invoked;
use halfmoon_wire::RecordRef;
use halfmoon_wire::payload::{Body, Entry};

use super::{TestEngine, keyed, returned};

/// Makes a side effect for each byte of its input: those before the comma in the first attempt, and the
/// others in the second one. The byte is the name of the effect, but `-` stands for none.
async fn effects(ctx: &mut AsyncCtx, input: &[u8]) -> Result<Vec<u8>> {
    let attempt = ctx.attempt() as usize;
    let mut results = Vec::new();
    for name in input.split(|byte| *byte == b',').nth(attempt - 1).unwrap_or_default() {
        if *name != b'-' {
            ctx.name_next_effect([*name]);
        }
        results.extend(ctx.side_effect(async { vec![*name] }).await?.to_vec());
    }
    if attempt == 1 { Err(Error::retry("once more")) } else { Ok(results) }
}

fn app() -> App {
    App::new().async_function("f", effects)
}

#[test]
fn a_side_effect_does_not_get_the_result_of_one_with_another_name() {
    let mut engine = TestEngine::new(app());
    for (input, now) in
        [("ab,ba", "the side effect \"b\""), ("a-,-a", "a side effect without a name")]
    {
        let outcome = engine.call(keyed("f", input, input.as_bytes()));
        let Invoked::Parked { error } = outcome else { panic!("{input}: {outcome:?}") };
        let recorded = "was the side effect \"a\" in an earlier attempt";
        assert!(error.ends_with(&format!("{recorded} and is {now} in this one")), "{error}");
    }
}

#[test]
fn a_side_effect_gets_the_result_that_was_recorded_with_its_name_or_with_none() {
    let mut engine = TestEngine::new(app());
    assert_eq!(engine.result("f", "same", b"a-b,a-bc"), b"a-bc");
    assert_eq!(engine.result("f", "named later", b"--,ab"), b"--");
}

#[test]
fn no_name_is_recorded_while_some_node_could_not_read_it() {
    let mut engine = TestEngine::beside_old_node(app());
    assert_eq!(returned(&engine.call(keyed("f", "key", b"ab,ab"))), Some(&b"ab"[..]));

    let log = engine.world.log.borrow();
    let records = log.records.iter().map(|record| RecordRef::parse(&record.bytes).unwrap());
    let entries: Vec<_> =
        records.filter_map(|record| Entry::decode(record.payload()).ok()).collect();
    let unnamed = |entry: &&Entry| matches!(entry.body, Body::SideEffect { name: None, .. });
    assert_eq!(entries.iter().filter(unnamed).count(), 2);
    assert!(entries.iter().flat_map(Entry::inits).all(|init| init.seed.is_none()));
}
