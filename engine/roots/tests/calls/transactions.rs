//! A transaction commits all that its body has asked for, or nothing. One list of bodies runs on a real
//! engine and on the engine for tests.

use halfmoon::limits::{INPUT_MAX_BYTES, KEY_MAX_BYTES, TXN_WRITES_MAX, VALUE_MAX_BYTES};
use halfmoon::testing::{self, FakeEngine};
use halfmoon::{App, AsyncCtx, Ctx, Error, Function, JsonFunction, JsonTable, Result, Table, Txn};
use halfmoon_roots::command::{Ended, Invoked};
use halfmoon_wire::broken::assert_found;

use super::kinds::LONG;
use super::{TestEngine, keyed, returned};

const TABLE: &str = "accounts";
const NUMBERS: JsonTable<f64> = JsonTable::new(TABLE);
const TAKE: JsonFunction<f64> = JsonFunction::new("nothing");
const LONG_KEY: [u8; KEY_MAX_BYTES + 1] = [0; KEY_MAX_BYTES + 1];
/// Three such values are too many for a worker's part of the arena that has the values which it reads.
const LARGE_BYTES: usize = 6 << 20;

/// The name of a case, what it does after it has written its debit, and whether that is committed.
type Case<C> = (&'static str, fn(&mut C) -> Result<()>, bool);

/// What the body itself does. It ignores the error.
fn bodies<'a>() -> Vec<Case<Txn<'a>>> {
    vec![
        ("write", |txn| txn.write(TABLE, "k", "v"), true),
        ("long value", |txn| txn.write(TABLE, "k", vec![0; VALUE_MAX_BYTES + 1]), false),
        ("long key", |txn| txn.write(TABLE, LONG_KEY, "v"), false),
        ("long key deleted", |txn| txn.delete(TABLE, LONG_KEY), false),
        ("plain table", |txn| txn.write("plain", "k", "v"), false),
        ("no JSON", |txn| txn.write_json(TABLE, "k", &f64::NAN), false),
        ("no JSON by a handle", |txn| NUMBERS.put(txn, "k", f64::NAN), false),
        ("changed to no JSON", |txn| NUMBERS.change(txn, "k2", |_| f64::NAN).map(drop), false),
        ("change of another type", |txn| change_text(txn), false),
        ("read of another type", |txn| txn.read_json::<f64>(TABLE, "k").map(drop), true),
        ("read of a long key", |txn| txn.read(TABLE, LONG_KEY).map(drop), false),
        ("read of long keys", |txn| txn.read_many(TABLE, &[LONG_KEY]).map(drop), false),
        ("read of a plain table", |txn| txn.read("plain", "k").map(drop), false),
        ("read without room", |txn| read_without_room(txn), false),
        ("read again", |txn| read_without_room(txn).or_else(|_| read_large(txn, 1)), true),
        ("unknown callee", |txn| txn.call("unknown", "").map(drop), false),
        ("long input", |txn| txn.call("nothing", vec![0; INPUT_MAX_BYTES + 1]).map(drop), false),
        ("input without JSON", |txn| TAKE.call(txn, f64::NAN), false),
    ]
}

/// What a callee does. It returns the error, or ignores it. The body ignores the callee's error.
const CALLEES: &[Case<Ctx>] = &[
    ("write", |ctx| ctx.write(TABLE, "k", "v"), true),
    ("own error", |_| Err("sold out".into()), true),
    ("long value", |ctx| ctx.write(TABLE, "k", vec![0; VALUE_MAX_BYTES + 1]), false),
    ("long draft", |ctx| ctx.draft(VALUE_MAX_BYTES + 1).map(drop), false),
    ("plain table", |ctx| ctx.write("plain", "k", "v"), false),
    ("no JSON", |ctx| ctx.write_json(TABLE, "k", &f64::NAN), false),
    (
        "too many",
        |ctx| (0..TXN_WRITES_MAX).try_for_each(|it| ctx.write(TABLE, it.to_string(), "")),
        false,
    ),
    ("update", |ctx| ctx.update(TABLE, "k", |_| Vec::new()).map(drop), false),
    ("spawn", |ctx| ctx.spawn("nothing", "").map(drop), false),
    ("further down", |ctx| ctx.call("careless", "plain table").map(drop), false),
    ("not joined", |ctx| ctx.begin_call("careless", "plain table").map(drop), false),
];

fn change_text(txn: &mut Txn<'_>) -> Result<()> {
    txn.write(TABLE, "text", "\"a\"")?;
    NUMBERS.change(txn, "text", |_| 1.0).map(drop)
}

fn read_without_room(txn: &mut Txn<'_>) -> Result<()> {
    txn.write(TABLE, "large", vec![0; LARGE_BYTES])?;
    read_large(txn, 3)
}

fn read_large(txn: &mut Txn<'_>, times: usize) -> Result<()> {
    (0..times).map(|_| txn.read(TABLE, "large")).collect::<Result<Vec<_>>>().map(drop)
}

fn run<C>(cases: &[Case<C>], name: &[u8], ctx: &mut C) -> Result<()> {
    cases.iter().find(|case| case.0.as_bytes() == name).unwrap().1(ctx)
}

/// The input is the key of the debit: who does something, a colon, and the case.
fn trade(ctx: &mut Ctx, debit: &[u8]) -> Result<Vec<u8>> {
    let (who, case) = str::from_utf8(debit).unwrap().split_once(':').unwrap();
    // A refusal before the transaction is none of it.
    ctx.write(TABLE, LONG_KEY, "").unwrap_err();
    ctx.transaction(|txn| {
        txn.write(TABLE, debit, "100")?;
        match who {
            "body" => drop(run(&bodies(), case.as_bytes(), txn)),
            callee => drop(txn.call(callee, case)),
        }
        Ok(Vec::new())
    })
}

async fn trade_async(ctx: &mut AsyncCtx, debit: &[u8]) -> Result<Vec<u8>> {
    ctx.transaction(async |txn| {
        txn.write(TABLE, debit, "100").await?;
        match debit {
            b"async:long key" => drop(txn.write(TABLE, LONG_KEY, "v").await),
            b"async:no JSON" => drop(txn.write_json(TABLE, "k", &f64::NAN).await),
            b"async:callee" => drop(txn.call("careless", "plain table").await),
            _ => {}
        }
        Ok(Vec::new())
    })
    .await
}

fn app() -> App {
    let careful = |ctx: &mut Ctx, case: &[u8]| run(CALLEES, case, ctx).map(|()| Vec::new());
    let careless = move |ctx: &mut Ctx, case: &[u8]| Ok(careful(ctx, case).unwrap_or_default());
    let get = |ctx: &mut Ctx, key: &[u8]| Ok(vec![ctx.read_latest(TABLE, key)?.is_some().into()]);
    let functions = [
        Function::new("trade", trade),
        Function::new_async("trade_async", trade_async),
        Function::new("careful", careful),
        // Only the first thread of a worker has a planted bug.
        Function::new("careless", careless).isolated(),
        Function::new("batched", careless).batched(),
        Function::new("nothing", |_, _| Ok(Vec::new())),
        Function::new("get", get),
    ];
    let app = App::new().table("plain").table(Table::new(TABLE).transactional());
    functions.into_iter().fold(app, |app, it| app.function_with(it.timeout(LONG).max_attempts(1)))
}

/// Each function with its input, and whether it commits.
fn calls() -> Vec<(&'static str, String, bool)> {
    let own =
        bodies().into_iter().map(|(case, _, commits)| ("trade", format!("body:{case}"), commits));
    let called = ["careful", "careless", "batched"].into_iter().flat_map(|callee| {
        CALLEES
            .iter()
            .map(move |(case, _, commits)| ("trade", format!("{callee}:{case}"), *commits))
    });
    let of_async = ["nothing", "long key", "no JSON", "callee"]
        .map(|case| ("trade_async", format!("async:{case}"), case == "nothing"));
    own.chain(called).chain(of_async).collect()
}

/// Whether the call has succeeded, and whether its debit is stored.
fn on_real(engine: &mut TestEngine, function: &str, debit: &str) -> (bool, bool) {
    let has_succeeded = returned(&engine.call(keyed(function, debit, debit.as_bytes()))).is_some();
    (has_succeeded, returned(&engine.call(keyed("get", debit, debit.as_bytes()))) == Some(&[1]))
}

fn in_memory(engine: &mut FakeEngine, function: &str, debit: &str) -> (bool, bool) {
    let ended = engine.invoke(function, debit.as_bytes());
    (
        matches!(ended, Ok(testing::Ended::Returned(_))),
        engine.object(TABLE, debit.as_bytes()).is_some(),
    )
}

#[test]
fn a_transaction_commits_nothing_after_a_refusal_that_its_body_ignores() {
    let (mut real, mut fake) =
        (TestEngine::with_long_values(app()), testing::harness(&app()).unwrap());
    real.control.lack_views.set(true);
    for (function, debit, commits) in calls() {
        assert_eq!(on_real(&mut real, function, &debit), (commits, commits), "{debit}");
        assert_eq!(in_memory(&mut fake, function, &debit), (commits, commits), "{debit} in memory");
    }
}

#[test]
fn the_error_names_the_refusal_and_a_callee_outside_of_a_transaction_may_ignore_one() {
    let app = app().function("plainly", |ctx, case| Ok(ctx.call("careless", case)?.to_vec()));
    let mut engine = TestEngine::new(app);
    let answer = engine.call(keyed("trade", "key", b"careless:plain table"));
    let Invoked::Ended { ended: Ended::Failed(error), .. } = answer else { panic!("{answer:?}") };
    assert!(error.starts_with("careless: table \"plain\" is not transactional"), "{error}");
    assert!(error.ends_with("transactional()"), "{error}");

    assert_eq!(returned(&engine.call(keyed("plainly", "key", b"long draft"))), Some(&[][..]));
}

/// The abort of a body that has run again is a record, which a later attempt would take for its commit.
#[test]
fn an_attempt_that_lacks_room_in_a_transaction_leaves_no_record_of_it() {
    let function = Function::new("f", |ctx, _| {
        let is_first = ctx.attempt() == 1;
        // After a write without a record, an abort has one, too.
        ctx.write("cells", "k", "v")?;
        ctx.transaction(|txn| {
            txn.write(TABLE, "debit", "100")?;
            if is_first { Err(Error::Arena(halfmoon::AllocError::TooMany)) } else { Ok(Vec::new()) }
        })
    });
    let cells = Table::new("cells").protocol(halfmoon::Protocol::HalfmoonWrite);
    let mut engine = TestEngine::new(app().table(cells).function_with(function));
    assert_eq!(on_real(&mut engine, "f", "debit"), (true, true));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("RefusalForgotten", a_transaction_commits_nothing_after_a_refusal_that_its_body_ignores),
        (
            "CalleeKeepsRefusal",
            the_error_names_the_refusal_and_a_callee_outside_of_a_transaction_may_ignore_one,
        ),
        ("LackOfRoomAborts", an_attempt_that_lacks_room_in_a_transaction_leaves_no_record_of_it),
    ]);
}
