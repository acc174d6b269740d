//! Tests of tables whose values have a type.

use std::assert_matches;

use halfmoon::testing::{Ended, FakeError, harness};
use halfmoon::{App, AsyncCtx, Ctx, Function, JsonTable, Result, Table, json, json_async};

const COUNTS: JsonTable<u64> = JsonTable::new("counts");

fn blocking(ctx: &mut Ctx, key: String) -> Result<Option<u64>> {
    let count = ctx.change(COUNTS, &key, |old| old.unwrap_or(0) + 1)?;
    ctx.put(COUNTS, "last", &count)?;
    ctx.get(COUNTS, "last")
}

async fn asynchronous(ctx: &mut AsyncCtx, key: String) -> Result<Option<u64>> {
    let count = ctx.change(COUNTS, &key, |old| old.unwrap_or(0) + 1).await?;
    ctx.put(COUNTS, "last", &count).await?;
    ctx.get(COUNTS, "last").await
}

fn app() -> App {
    let untyped = |ctx: &mut Ctx, key: String| ctx.read_json::<u64>(COUNTS.name(), key);
    App::new()
        .table(Table::from(COUNTS).transactional())
        .function("blocking", json(blocking))
        .function_with(Function::new_async("async", json_async(asynchronous)))
        .function("untyped", json(untyped))
}

#[test]
fn values_are_stored_as_json() {
    let mut engine = harness(&app()).unwrap();
    assert_eq!(engine.invoke("blocking", br#""a""#).unwrap(), Ended::Returned(b"1".to_vec()));
    assert_eq!(engine.invoke("async", br#""a""#).unwrap(), Ended::Returned(b"2".to_vec()));
    assert_eq!(engine.object("counts", b"a"), Some(&b"2"[..]));
}

#[test]
fn a_value_of_another_type_is_named_and_is_not_the_result_of_the_call() {
    let mut engine = harness(&app()).unwrap();
    engine.set_object("counts", b"a", br#"{"count": 1}"#);
    let place = r#"table counts, key "a""#;

    for function in ["blocking", "async"] {
        let error = engine.invoke(function, br#""a""#).unwrap_err();
        assert_matches!(&error, FakeError::Parked { text, .. } if text.contains(place));
    }
    let ended = engine.invoke("untyped", br#""a""#).unwrap();
    assert_matches!(&ended, Ended::Failed(text) if String::from_utf8_lossy(text).contains(place));
}
