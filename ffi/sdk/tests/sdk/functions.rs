//! Tests of functions with an engine in memory.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use halfmoon::limits::{INPUT_MAX_BYTES, VALUE_MAX_BYTES};
use halfmoon::testing::{Ended, FakeError, harness, serve_in_process};
use halfmoon::{App, AsyncCtx, Ctx, Error, Refusal, Result, Table};
use halfmoon_channel::{
    Buffer, ChannelConfig, Data, Doorbell, EngineSide, Finish, Inbox, Invoke, Operation, Outcome,
    Request,
};

fn returned(bytes: &[u8]) -> Ended {
    Ended::Returned(bytes.to_vec())
}

/// A program with this function as `f`, and with two functions and a table that it can use.
fn app_with(handler: impl Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static) -> App {
    App::new()
        .table(Table::new("t").transactional())
        .function("f", handler)
        .function("echo", |_, input| Ok(input.to_vec()))
        .function("fail", |_, _| Err("no".into()))
}

fn transfer(ctx: &mut Ctx, _input: &[u8]) -> Result<Vec<u8>> {
    ctx.transaction(|txn| {
        let balance = |value: Option<halfmoon::Value>| -> Result<u64> {
            value.map_or(Ok(0), |value| value.view::<u64>().copied())
        };
        let (a, b) = (balance(txn.read("t", "a")?)?, balance(txn.read("t", "b")?)?);

        if a < 10 {
            return Err("not enough".into());
        }
        txn.write("t", "a", (a - 10).to_ne_bytes())?;
        txn.write("t", "b", (b + 10).to_ne_bytes())
    })?;
    Ok(b"moved".to_vec())
}

#[test]
fn a_transaction_moves_money_once_however_often_it_conflicts() {
    let mut engine = harness(&app_with(transfer)).unwrap();
    engine.set_object("t", b"a", &15_u64.to_ne_bytes());
    engine.conflict_next(3);
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"moved"));
    assert_eq!(engine.object("t", b"a"), Some(&5_u64.to_ne_bytes()[..]));
    assert_eq!(engine.object("t", b"b"), Some(&10_u64.to_ne_bytes()[..]));

    assert_eq!(engine.invoke("f", b"").unwrap(), Ended::Failed(b"not enough".to_vec()));
    assert_eq!(engine.object("t", b"a"), Some(&5_u64.to_ne_bytes()[..]));
}

/// Uses every kind of operation once.
fn workflow(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let seen = ctx.read("t", "k")?;
    assert!(seen.is_none());
    ctx.write("t", "k", input)?;

    let draw = ctx.random()?;
    let pending = [ctx.begin_call("echo", "one")?, ctx.begin_call("echo", "two")?];
    let made = ctx.side_effect(|| b"made".to_vec())?;
    let joined = ctx.join_all(pending)?;
    let long = ctx.call("echo", vec![7; 100_000])?;
    let id = ctx.uuid()?;
    ctx.fence()?;
    ctx.spawn("echo", "later")?;

    let count = ctx.update("t", "count", |old| vec![old.map_or(1, |old| old[0] + 1)])?;
    let mut draft = ctx.draft(50_000)?;
    draft.fill(b'd');
    ctx.write_draft("t", "long", draft)?;
    ctx.delete("t", "k")?;
    let time = ctx.now_ns()?;

    let texts: Vec<String> =
        joined.into_iter().map(|value| Ok(value?.text()?.to_owned())).collect::<Result<_>>()?;
    let text = format!("{} {} {draw} {id} {count:?} {time}", texts.join("+"), made.text()?);
    Ok(format!("{text} {}", long.len()).into_bytes())
}

#[test]
fn wherever_an_attempt_is_interrupted_the_result_and_the_effects_are_the_same() {
    let mut uninterrupted = harness(&app_with(workflow)).unwrap();
    let expected = uninterrupted.invoke("f", b"in").unwrap();
    let attempts = uninterrupted.attempts();
    assert_matches!(&expected, Ended::Returned(text) if text.starts_with(b"one+two made "));

    for index in 0.. {
        let mut engine = harness(&app_with(workflow)).unwrap();
        engine.interrupt_at(index);
        assert_eq!(
            engine.invoke("f", b"in").unwrap(),
            expected,
            "interrupted at operation {index}"
        );
        assert_eq!(
            engine.object("t", b"count"),
            Some(&[1][..]),
            "interrupted at operation {index}"
        );
        assert_eq!(engine.object("t", b"k"), None);
        assert_eq!(engine.object("t", b"long"), Some(&vec![b'd'; 50_000][..]));
        // If no attempt was interrupted, the index is past the last operation.
        if engine.attempts() == attempts {
            assert!(index > 15, "the workflow has more operations than that");
            break;
        }
    }
}

#[test]
fn a_recorded_side_effect_is_not_made_again() {
    static MADE: AtomicU32 = AtomicU32::new(0);
    let app = app_with(|ctx, _| {
        let made =
            ctx.side_effect(|| vec![u8::try_from(MADE.fetch_add(1, Ordering::SeqCst)).unwrap()])?;
        ctx.fence()?;
        Ok(made.to_vec())
    });
    let mut engine = harness(&app).unwrap();
    engine.interrupt_at(2);
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(&[0]));
    assert_eq!((MADE.load(Ordering::SeqCst), engine.attempts()), (1, 2));
}

#[test]
fn side_effects_with_names_are_replayed_only_in_the_same_order() {
    let app = app_with(|ctx, later_order| {
        let order = if ctx.attempt() == 1 { b"ab" } else { later_order };
        let mut results = Vec::new();
        for name in order {
            let made = [*name, u8::try_from(ctx.attempt()).unwrap()];
            results.extend(ctx.name_next_effect([*name]).side_effect(|| made.to_vec())?.to_vec());
        }
        if ctx.attempt() == 1 { Err(Error::retry("once more")) } else { Ok(results) }
    });
    let mut engine = harness(&app).unwrap();
    assert_eq!(engine.invoke("f", b"ab").unwrap(), returned(b"a\x01b\x01"));

    let error = engine.invoke("f", b"ba").unwrap_err();
    let FakeError::NotDeterministic { recorded, now, .. } = error else { panic!("{error}") };
    assert_eq!([recorded, now], ["the side effect \"a\"", "the side effect \"b\""]);
}

#[test]
fn a_side_effect_whose_name_is_too_long_is_not_made() {
    let app = app_with(|ctx, name| Ok(ctx.name_next_effect(name).side_effect(Vec::new)?.to_vec()));
    let mut engine = harness(&app).unwrap();
    assert_eq!(engine.invoke("f", &[b'n'; 1024]).unwrap(), returned(b""));
    let error = b"the side effect's name has 1025 bytes; at most 1024 are allowed";
    assert_eq!(engine.invoke("f", &[b'n'; 1025]).unwrap(), Ended::Failed(error.to_vec()));
}

#[test]
fn a_transaction_is_refused_at_its_10_001st_object_even_if_the_body_ignores_that() {
    let app = app_with(|ctx, _| {
        let mut refused = None;
        let committed = ctx.transaction(|txn| {
            // One object may be written any number of times.
            (0..100).try_for_each(|_| txn.write("t", "1", "v"))?;
            refused = (1..11_000).find(|key: &u32| txn.write("t", key.to_string(), "v").is_err());
            Ok(())
        });
        let Err(Error::Refused { code, .. }) = committed else { return Err("committed".into()) };
        Ok(format!("{refused:?} {code:?}").into_bytes())
    });
    let mut engine = harness(&app).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"Some(10001) TransactionTooLarge"));
    assert_eq!(engine.object("t", b"1"), None);
}

#[test]
fn calls_and_spawns_have_the_same_limit_for_their_input() {
    let app = app_with(|ctx, _| {
        let input = vec![0; INPUT_MAX_BYTES + 1];
        ctx.spawn("fail", &input[1..])?;
        let errors = [ctx.call("echo", &input).err(), ctx.spawn("echo", &input).err()];
        Ok(errors.map(|error| u8::from(matches!(error, Some(Error::TooLong(_))))).to_vec())
    });
    assert_eq!(harness(&app).unwrap().invoke("f", b"").unwrap(), returned(&[1, 1]));
}

/// Whether one call of `f` sends more than `count` operations to the engine.
fn sends_more_than(app: &App, count: usize) -> bool {
    let mut engine = harness(app).unwrap();
    engine.interrupt_at(count);
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b""));
    engine.attempts() > 1
}

#[test]
fn each_of_several_side_effects_in_a_row_asks_whether_it_is_recorded() {
    let app = app_with(|ctx, _| {
        for _ in 0..3 {
            ctx.side_effect(Vec::new)?;
        }
        Ok(Vec::new())
    });

    // Each has a `SideEffectBegin`, and a result.
    assert!(sends_more_than(&app, 5) && !sends_more_than(&app, 6));
}

#[test]
fn a_side_effect_after_another_operation_asks_whether_it_is_recorded() {
    let app = app_with(|ctx, _| {
        ctx.side_effect(Vec::new)?;
        ctx.fence()?;
        Ok(ctx.side_effect(Vec::new)?.to_vec())
    });

    // The operations are the fence, and a `SideEffectBegin` and a result for each side effect.
    assert!(sends_more_than(&app, 4));
}

#[test]
fn side_effects_in_a_row_are_not_made_again() {
    static MADE: AtomicU32 = AtomicU32::new(0);
    let app = app_with(|ctx, _| {
        for _ in 0..3 {
            ctx.side_effect(|| vec![u8::try_from(MADE.fetch_add(1, Ordering::SeqCst)).unwrap()])?;
        }
        if ctx.attempt() == 1 {
            return Err(Error::retry("once more"));
        }
        Ok(Vec::new())
    });
    let mut engine = harness(&app).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b""));
    assert_eq!((MADE.load(Ordering::SeqCst), engine.attempts()), (3, 2));
}

#[test]
fn a_side_effect_is_not_made_again_because_of_its_result() {
    static MADE: AtomicU32 = AtomicU32::new(0);
    fn made<T>(result: T) -> T {
        MADE.fetch_add(1, Ordering::SeqCst);
        result
    }

    let app = app_with(|ctx, input| {
        let has_failed = match input {
            b"no JSON" => ctx.side_effect_json(|| made(BTreeMap::from([((1, 2), 3)]))).is_err(),
            b"not read back" => ctx.side_effect_json(|| made(f64::NAN)).is_err(),
            _ => ctx.side_effect(|| made(vec![0; VALUE_MAX_BYTES + 1])).is_err(),
        };
        Ok(vec![has_failed.into()])
    });
    for input in ["no JSON", "not read back", "too long"] {
        let ended = harness(&app).unwrap().invoke("f", input.as_bytes());
        let Err(FakeError::Parked { text, .. }) = ended else { panic!("{input}: {ended:?}") };
        assert!(text.contains("has happened, and is not made again"), "{text}");
        assert_eq!(MADE.swap(0, Ordering::SeqCst), 1, "{input}");
    }
}

#[test]
fn a_function_is_attempted_again_after_a_panic_but_not_after_an_error() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let mut engine = harness(&app_with(|ctx, input| match input {
        b"err" => Err(Error::app("bad input")),
        b"callee" => Ok(ctx.call("fail", "")?.to_vec()),
        _ if CALLS.fetch_add(1, Ordering::SeqCst) == 0 => panic!("only once"),
        _ => Ok(b"second".to_vec()),
    }))
    .unwrap();

    assert_eq!(engine.invoke("f", b"err").unwrap(), Ended::Failed(b"bad input".to_vec()));
    assert_eq!(engine.attempts(), 1);
    assert_eq!(engine.invoke("f", b"callee").unwrap(), Ended::Failed(b"fail: no".to_vec()));
    assert_eq!(engine.invoke("f", b"panic").unwrap(), returned(b"second"));
    let parked = harness(&app_with(|_, _| panic!("always"))).unwrap().invoke("f", b"").unwrap_err();
    assert_matches!(&parked, FakeError::Parked { text, .. } if text == "panic: always");
}

#[test]
fn a_function_that_returns_error_retry_is_attempted_again() {
    static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
    let function = |ctx: &mut Ctx, _: &[u8]| {
        ctx.write("t", "begun", "yes")?;
        match ATTEMPTS.fetch_add(1, Ordering::Relaxed) {
            0 => Err(Error::retry("the provider is away")),
            1 => {
                let delay = std::time::Duration::from_secs(9);
                Err(Error::retry_after(delay, "the provider is still away"))
            }
            _ => Ok(b"paid".to_vec()),
        }
    };
    let mut engine = harness(&app_with(function)).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"paid"));
    assert_eq!(engine.attempts(), 3);
}

#[test]
fn after_a_side_effect_has_failed_the_attempt_is_over_even_if_the_function_ignores_the_error() {
    static TRIES: AtomicU32 = AtomicU32::new(0);
    let function = |ctx: &mut Ctx, _: &[u8]| {
        let paid = ctx.try_side_effect(|| match TRIES.fetch_add(1, Ordering::Relaxed) {
            0 => Err("the provider is away".into()),
            _ => Ok(b"paid".to_vec()),
        });
        // Another attempt would not take this branch, so what is done in it must not count.
        if paid.is_err() {
            assert_matches!(ctx.write("t", "failed", "yes"), Err(Error::Retry { .. }));
            return Ok(b"swallowed".to_vec());
        }
        Ok(paid?.to_vec())
    };
    let mut engine = harness(&app_with(function)).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"paid"));
    assert_eq!(engine.object("t", b"failed"), None);
    assert_eq!(TRIES.load(Ordering::Relaxed), 2);
}

#[test]
fn a_transaction_whose_body_returns_error_retry_begins_anew_in_the_next_attempt() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let function = |ctx: &mut Ctx, _: &[u8]| {
        ctx.transaction(|txn| {
            txn.write("t", "k", "v")?;
            match RUNS.fetch_add(1, Ordering::Relaxed) {
                0 => Err(Error::retry("not now")),
                _ => Ok(b"done".to_vec()),
            }
        })
    };
    let mut engine = harness(&app_with(function)).unwrap();
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"done"));
    assert_eq!(engine.object("t", b"k"), Some(&b"v"[..]));
}

#[test]
fn a_result_or_error_over_the_limit_becomes_an_error_that_names_the_limit() {
    for is_error in [false, true] {
        let function = move |_: &mut Ctx, _: &[u8]| {
            let long = vec![b'a'; VALUE_MAX_BYTES + 1];
            if is_error { Err(Error::app_bytes(long)) } else { Ok(long) }
        };
        let mut engine = harness(&app_with(function)).unwrap();
        let Ended::Failed(error) = engine.invoke("f", b"").unwrap() else { panic!("too long") };
        let error = String::from_utf8(error).unwrap();
        assert!(error.contains("at most 16777216 are allowed"), "{error}");
        assert_eq!(engine.attempts(), 1);
    }
}

#[test]
fn what_a_function_returns_after_the_end_of_its_attempt_is_ignored() {
    let app = app_with(|ctx, _| {
        let first = ctx.write("t", "k", "v");
        let second = ctx.fence();
        if matches!((&first, &second), (Err(Error::Ended(_)), Err(Error::Ended(_)))) {
            return Ok(b"wrong".to_vec());
        }
        first.and(second)?;
        Ok(b"right".to_vec())
    });
    let mut engine = harness(&app).unwrap();
    engine.interrupt_at(0);
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"right"));
}

#[test]
fn a_function_need_not_join_its_calls() {
    let app = app_with(|ctx, _| {
        let forgotten = ctx.begin_call("echo", "x")?;
        drop(forgotten);
        Ok(Vec::new())
    });
    assert_eq!(harness(&app).unwrap().invoke("f", b"").unwrap(), returned(b""));
}

#[test]
fn a_function_can_begin_more_calls_than_may_be_unanswered() {
    let app = app_with(|ctx, _| {
        let pending: Result<Vec<_>> =
            (0..300_u32).map(|number| ctx.begin_call("echo", number.to_le_bytes())).collect();
        let values = ctx.join_all(pending?)?;
        for (number, value) in (0_u32..).zip(values) {
            assert_eq!(&*value?, number.to_le_bytes());
        }
        Ok(b"all".to_vec())
    });
    assert_eq!(harness(&app).unwrap().invoke("f", b"").unwrap(), returned(b"all"));
}

#[test]
fn an_unknown_table_is_refused_and_the_function_may_go_on() {
    let app = app_with(|ctx, _| {
        let read = ctx.read("nowhere", "k").unwrap_err();
        assert_matches!(read, Error::Refused { code: Refusal::UnknownTable, .. });
        let in_body = ctx.transaction(|txn| txn.write("nowhere", "k", "v")).unwrap_err();
        assert_matches!(in_body, Error::Refused { code: Refusal::UnknownTable, .. });
        Ok(b"went on".to_vec())
    });
    assert_eq!(harness(&app).unwrap().invoke("f", b"").unwrap(), returned(b"went on"));
}

#[test]
fn the_test_engine_finds_a_function_whose_attempts_do_different_operations() {
    let app = app_with(|ctx, _| {
        ctx.write("t", "k", ctx.attempt().to_string())?;
        ctx.fence()?;
        Ok(Vec::new())
    });
    let mut engine = harness(&app).unwrap();
    engine.interrupt_at(1);
    let error = engine.invoke("f", b"").unwrap_err();
    assert_matches!(error, FakeError::NotDeterministic { index: 0, .. });
}

#[test]
fn a_key_or_value_over_its_limit_is_refused_and_the_function_may_go_on() {
    let app = app_with(|ctx, _| {
        let error = ctx.read("t", vec![0; 2000]).unwrap_err();
        assert_matches!(error, Error::TooLong(_));
        ctx.write("t", "k", vec![0; VALUE_MAX_BYTES + 1]).unwrap_err();
        ctx.read("t", "k")?;
        Ok(b"ok".to_vec())
    });
    assert_eq!(harness(&app).unwrap().invoke("f", b"").unwrap(), returned(b"ok"));
}

#[test]
fn functions_and_operations_can_use_json() {
    #[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
    struct Order {
        item: String,
        count: u32,
    }
    fn place(ctx: &mut Ctx, order: Order) -> Result<u32> {
        ctx.write_json("t", &order.item, &order)?;
        let read: Order = ctx.read_json("t", &order.item)?.ok_or("gone")?;
        let echoed: Order = ctx.call_json("echo", &read)?;
        assert_eq!(echoed, order);
        ctx.side_effect_json(|| order.count * 2)
    }

    let app = app_with(halfmoon::json(place));
    let mut engine = harness(&app).unwrap();
    let input = br#"{"item":"tea","count":21}"#;
    assert_eq!(engine.invoke("f", input).unwrap(), returned(b"42"));
    let Ended::Failed(text) = engine.invoke("f", b"{").unwrap() else { panic!("no JSON") };
    assert!(text.starts_with(b"the value is not a valid input of this function"));
}

#[test]
fn an_update_in_json_counts_once_and_leaves_a_value_of_another_type_alone() {
    let add_one = |old: Option<u32>| old.unwrap_or(0) + 1;
    let blocking = move |ctx: &mut Ctx, (): ()| ctx.update_json("t", "k", add_one);
    let not_blocking =
        async move |ctx: &mut AsyncCtx, (): ()| ctx.update_json("t", "k", add_one).await;
    let app =
        app_with(halfmoon::json(blocking)).async_function("g", halfmoon::json_async(not_blocking));

    for function in ["f", "g"] {
        let mut engine = harness(&app).unwrap();
        assert_eq!(engine.invoke(function, b"").unwrap(), returned(b"1"));
        engine.conflict_next(2);
        assert_eq!(engine.invoke(function, b"").unwrap(), returned(b"2"));
        assert_eq!(engine.object("t", b"k"), Some(&b"2"[..]));

        engine.set_object("t", b"k", b"two");
        assert_matches!(engine.invoke(function, b"").unwrap(), Ended::Failed(_));
        assert_eq!(engine.object("t", b"k"), Some(&b"two"[..]));
    }
}

#[test]
fn an_async_function_records_a_side_effect_and_reads_the_latest_value_in_json() {
    async fn note(ctx: &mut AsyncCtx, number: u32) -> Result<Option<u32>> {
        let doubled = ctx.side_effect_json(async { number * 2 }).await?;
        ctx.write_json("t", "k", &doubled).await?;
        ctx.read_latest_json("t", "k").await
    }

    let app = App::new().table("t").async_function("f", halfmoon::json_async(note));
    assert_eq!(harness(&app).unwrap().invoke("f", b"21").unwrap(), returned(b"42"));
}

#[test]
fn many_objects_are_read_in_the_order_of_their_keys_also_beyond_one_request() {
    async fn find(ctx: &mut AsyncCtx, count: usize) -> Result<Vec<(usize, u8)>> {
        let keys: Vec<_> = (0..count).rev().map(|number| number.to_string()).collect();
        let values = ctx.read_many("t", &keys).await?.into_iter().enumerate();
        Ok(values.filter_map(|(place, value)| Some((place, value?[0]))).collect())
    }

    let app = App::new().table("t").async_function("f", halfmoon::json_async(find));
    let mut engine = harness(&app).unwrap();
    engine.set_object("t", b"0", &[1]);
    engine.set_object("t", b"599", &[2]);
    assert_eq!(engine.invoke("f", b"600").unwrap(), returned(b"[[0,2],[599,1]]"));
    assert_eq!(engine.invoke("f", b"0").unwrap(), returned(b"[]"));
}

/// The names of the public methods of a type, according to the sources in a folder and below it.
fn methods(handle: &str, folder: &Path) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for entry in folder.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            names.extend(methods(handle, &path));
            continue;
        }

        let mut is_in_block = false;
        for line in std::fs::read_to_string(path).unwrap().lines() {
            if line.starts_with("impl") {
                is_in_block = line.split([' ', '<']).nth(1) == Some(handle);
            }
            let method = line.strip_prefix("    pub ").and_then(|rest| rest.split_once("fn "));
            if is_in_block && let Some((_, rest)) = method {
                names.extend(rest.split(['(', '<']).next().map(str::to_owned));
            }
        }
    }
    names
}

#[test]
fn the_async_handles_have_the_same_methods_as_the_blocking_ones() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for handle in ["Ctx", "Txn"] {
        let blocking = methods(handle, &sources);
        assert!(blocking.contains("read") && blocking.contains("read_json"), "{blocking:?}");
        assert_eq!(methods(&format!("Async{handle}"), &sources), blocking);
    }
}

#[test]
fn json_input_may_begin_with_a_byte_order_mark_or_be_empty() {
    let double = |_: &mut Ctx, input: Option<u32>| Ok(input.map(|number| number * 2));
    let mut engine = harness(&app_with(halfmoon::json(double))).unwrap();
    assert_eq!(engine.invoke("f", b"\xef\xbb\xbf21").unwrap(), returned(b"42"));
    assert_eq!(engine.invoke("f", b"").unwrap(), returned(b"null"));
    let mut engine = harness(&app_with(halfmoon::json(|_, input: u32| Ok(input)))).unwrap();
    let Ended::Failed(text) = engine.invoke("f", b"").unwrap() else { panic!("no number") };
    assert!(text.ends_with(b"it is empty"));
}

#[test]
fn the_manifest_names_everything_and_is_json() {
    let app = App::new()
        .table(Table::new("plain").prefer(halfmoon::Prefer::Space))
        .table(
            Table::new("bank")
                .protocol(halfmoon::Protocol::HalfmoonRead)
                .order(halfmoon::Order::Relaxed)
                .transactional(),
        )
        .function("transfer", transfer)
        .function_with(
            halfmoon::Function::new("look", transfer)
                .read_only()
                .timeout(std::time::Duration::from_secs(2))
                .max_attempts(3)
                .retry_for(std::time::Duration::from_mins(1))
                .concurrency(5)
                .isolated(),
        );

    let manifest: serde_json::Value = serde_json::from_str(&app.manifest()).unwrap();
    let expected = serde_json::json!({
        "sdk": halfmoon::SDK, "layout": halfmoon_channel::LAYOUT_VERSION,
        "functions": [
            {"name": "transfer", "read_only": false, "timeout_ms": null, "max_attempts": null,
             "retry_for_ms": null, "concurrency": null, "runs_as": "thread"},
            {"name": "look", "read_only": true, "timeout_ms": 2000, "max_attempts": 3,
             "retry_for_ms": 60000, "concurrency": 5, "runs_as": "process"},
        ],
        "tables": [
            {"name": "plain", "protocol": "auto", "order": "sequential", "transactional": false,
             "prefer": "space"},
            {"name": "bank", "protocol": "halfmoon-read", "order": "relaxed", "transactional": true,
             "prefer": "time"},
        ],
    });
    assert_eq!(manifest, expected);
}

#[test]
fn a_program_with_bad_or_repeated_names_is_refused() {
    let echo = |_: &mut Ctx, input: &[u8]| Ok(input.to_vec());
    App::new().check().unwrap_err();
    App::new().function("a b", echo).check().unwrap_err();
    App::new().function("a", echo).function("a", echo).check().unwrap_err();
    App::new().function("a", echo).table("").check().unwrap_err();
    App::new().function("a", echo).table("t").check().unwrap();

    for name in ["orders/new.v1", "a.b", "1st", "-a", &"a".repeat(65)] {
        let function = App::new().function(name, echo).check().unwrap_err();
        let table = App::new().function("a", echo).table(name).check().unwrap_err();
        assert_eq!(function, table);
        assert!(function.to_string().contains("is not a name: 1 to 64 letters"), "{function}");
    }
}

#[test]
fn a_program_over_a_limit_or_with_a_wrong_protocol_is_refused() {
    let echo = |_: &mut Ctx, input: &[u8]| Ok(input.to_vec());
    let app = App::new().function("a", echo);

    let ten_minutes = std::time::Duration::from_mins(10);
    let slow = |time| app.clone().function_with(halfmoon::Function::new("b", echo).timeout(time));
    slow(ten_minutes).check().unwrap();
    slow(ten_minutes * 2).check().unwrap_err();

    let table = Table::new("t").protocol(halfmoon::Protocol::HalfmoonWrite);
    app.clone().table(table.clone()).check().unwrap();
    app.clone().table(table.transactional()).check().unwrap_err();

    let many = (0..=256).fold(app, |app, n| app.table(format!("t{n}").as_str()));
    many.check().unwrap_err();
}

/// Answers the next write. Returns its buffer, which stays with the engine, or `None` if the function has
/// ended.
fn next_write(engine: &mut EngineSide, inbox: &mut Inbox) -> Option<Buffer> {
    loop {
        match engine.poll_request(inbox).unwrap() {
            Some(Request::Ask { id, operation }) => {
                let Operation::Write { value: Some(Data::Shared(buffer)), .. } = operation else {
                    panic!("{operation:?}")
                };
                engine.send_reply(id, &Outcome::Done).unwrap();
                return Some(buffer);
            }
            Some(Request::Finish(finish)) => {
                assert_eq!(finish, Finish::Returned(Data::Inline(b"all")));
                return None;
            }
            Some(_) => {}
            None => std::thread::yield_now(),
        }
    }
}

#[test]
fn a_function_without_room_waits_until_the_engine_releases_a_buffer() {
    let app = app_with(|ctx, _| {
        for key in ["a", "b", "c"] {
            let draft = ctx.draft(VALUE_MAX_BYTES)?;
            ctx.write_draft("t", key, draft)?;
        }
        Ok(b"all".to_vec())
    });

    let doorbell = Doorbell::new().unwrap();
    let mut engine = EngineSide::create(&ChannelConfig::default(), &doorbell).unwrap();
    let [memory, doorbell] = engine.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
    let worker = std::thread::spawn(move || serve_in_process(&app, &memory, doorbell));
    let input = Data::Inline(b"");
    let invoke = Invoke { function: "f", instance: 1, attempt: 1, time_limit_ms: 0, input };
    engine.invoke(&invoke).unwrap();

    // The worker's part of the arena has room for two of the drafts. So the third one has to wait, and then
    // gets the buffer that the engine has released.
    let mut inbox = Inbox::default();
    let first = next_write(&mut engine, &mut inbox).unwrap();
    let second = next_write(&mut engine, &mut inbox).unwrap();
    engine.release(second).unwrap();
    let third = next_write(&mut engine, &mut inbox).unwrap();
    assert_eq!(third.offset, second.offset);
    assert_ne!(third.offset, first.offset);
    assert_eq!(next_write(&mut engine, &mut inbox), None);

    engine.send_shutdown().unwrap();
    worker.join().unwrap();
}
