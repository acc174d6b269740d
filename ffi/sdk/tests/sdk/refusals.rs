//! Refusals of the engine for tests, together with what only that engine does: crashes and conflicts on
//! request, and declarations by hand. `engine/roots/tests/calls/refusals.rs` compares it with a real engine.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use halfmoon::testing::{Ended, FakeEngine, FakeError, harness, serve_in_process};
use halfmoon::{App, Ctx, Function, Protocol, Result, Table};
use halfmoon_channel::testing::ThreadLaunch;
use halfmoon_wire::Refused;
use halfmoon_wire::payload::DELETION;

const HOUR: Duration = Duration::from_hours(1);

/// An app with this body as the function `f`, which may wait.
fn app_with(body: impl Fn(&mut Ctx) -> Result<()> + Send + Sync + 'static) -> App {
    let function = Function::new("f", move |ctx, _| body(ctx).map(|()| Vec::new()));
    let app = App::new().table(Table::new("t").transactional());
    app.function_with(function.waits()).function("nothing", |_, _| Ok(Vec::new()))
}

fn error_of(engine: &mut FakeEngine) -> Option<String> {
    let Ended::Failed(error) = engine.invoke("f", b"").unwrap() else { return None };
    Some(String::from_utf8(error).unwrap())
}

#[test]
fn a_crash_changes_neither_a_refusal_nor_what_follows_it() {
    let app = app_with(|ctx| {
        let pending = ctx.begin_call("nothing", "")?;
        let refused = ctx.transaction(|_| Ok(())).is_err();
        let count = ctx.read("t", "count")?.map_or(0, |count| count[0]);
        ctx.write("t", "count", [count + u8::from(refused)])?;
        ctx.join(pending)?;
        ctx.transaction(|txn| txn.write("t", "k", "v"))
    });
    let mut engine = harness(&app).unwrap();
    assert_eq!(engine.call_with_crashes("f", b"").unwrap(), Ended::Returned(Vec::new()));
    assert_eq!(engine.object("t", b"count"), Some(&[1][..]));
}

#[test]
fn only_the_last_run_of_a_transaction_makes_the_journal_longer() {
    for (transactions, conflicts, is_refused) in [(1, 2, false), (2, 0, true)] {
        let app = app_with(move |ctx| {
            (0..transactions).try_for_each(|_| {
                ctx.transaction(|txn| (0..5).try_for_each(|_| txn.read("t", "k").map(drop)))
            })?;
            ctx.sleep(HOUR)
        });
        let mut engine = harness(&app).unwrap();
        engine.set_object("t", b"k", &vec![0; 7 * 1024 * 1024]);
        engine.conflict_next(conflicts);
        assert_eq!(error_of(&mut engine).is_some_and(|it| it.contains("cannot wait")), is_refused);
    }
}

#[test]
fn a_woken_function_must_repeat_what_it_has_done_before_its_wait() {
    let has_run = AtomicBool::new(false);
    let app =
        app_with(
            move |ctx| if has_run.swap(true, Ordering::Relaxed) { Ok(()) } else { ctx.sleep(HOUR) },
        );
    let error = harness(&app).unwrap().invoke("f", b"").unwrap_err();
    assert_matches!(error, FakeError::NotDeterministic { index: 0, .. }, "{error}");
}

#[test]
fn without_a_manifest_only_declarations_by_hand_count() {
    let app = app_with(|ctx| {
        ctx.update("other", "k", |_| Vec::new())?;
        ctx.promise("other", "k", None).map(drop)
    });
    let serve = move |memory, doorbell| serve_in_process(&app, &memory, doorbell);
    let mut engine = FakeEngine::new(ThreadLaunch(serve)).unwrap();
    assert_eq!(error_of(&mut engine), None);

    engine.declare_table("t");
    assert!(error_of(&mut engine).unwrap().contains("was not declared"));
    engine.declare_table("other");
    assert_eq!(error_of(&mut engine), None);

    engine.declare_waits(["f".to_owned()].into(), [].into());
    assert!(error_of(&mut engine).unwrap().contains("is not watched"));
    engine.declare_waits(["f".to_owned()].into(), ["other".to_owned()].into());
    assert_eq!(error_of(&mut engine), None);
}

#[test]
fn the_value_that_stands_for_a_deletion_is_refused_where_an_external_table_logs_its_writes() {
    for (protocol, is_refused) in
        [(Protocol::Auto, true), (Protocol::HalfmoonRead, true), (Protocol::HalfmoonWrite, false)]
    {
        let app = app_with(|ctx| ctx.write("external", "k", DELETION));
        let app = app.table(Table::new("external").store("db").protocol(protocol));
        let refusal = is_refused.then(|| Refused::ReservedValue.to_string());
        assert_eq!(error_of(&mut harness(&app).unwrap()), refusal, "{protocol:?}");
    }
}

#[test]
fn an_app_that_cannot_be_deployed_gets_no_engine() {
    let error = harness(&app_with(|_| Ok(())).table("t")).err().unwrap();
    assert_eq!(error.to_string(), "there are two tables named \"t\"");
}
