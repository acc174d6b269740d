//! Replays that differ within one version. One list of programs runs on a real engine, in each way in which
//! a call is replayed, and on the engine for tests.

use std::assert_matches;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::testing::{self, FakeError};
use halfmoon::{App, Ctx, Error, Function, Result, Table};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Choice, Command, Ended, RootStatus};
use halfmoon_roots::secrets::Change;
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::assert_found;
use tokio::sync::oneshot;

use super::suspended::app_with;
use super::{Gate, TestEngine};

/// What a function does before it is interrupted. It gets a text that is "1" at first, and "2" in replays.
type Body = fn(&mut Ctx, &str) -> Result<()>;

/// Each program, with a part of the error that parks it. `None`: it is right.
const PROGRAMS: &[(&str, Body, Option<&str>)] = &[
    ("write", |ctx, id| ctx.write("t", "k", id), Some("t/k")),
    ("watched", |ctx, id| ctx.write("promises", "k", id), Some("promises/k")),
    (
        "batch",
        |ctx, id| ctx.write("t", "a", "").and_then(|()| ctx.write("t", "k", id)),
        Some("t/k"),
    ),
    ("long", |ctx, id| ctx.write("t", "k", " ".repeat(40_000) + id), Some("t/k")),
    ("long JSON", |ctx, id| ctx.write("t", "k", long_json(&format!("\"a\":{id}"))), Some("t/k")),
    (
        "deletion",
        |ctx, id| if id == "1" { ctx.delete("t", "k") } else { ctx.write("t", "k", "") },
        Some("t/k"),
    ),
    ("commit", |ctx, id| ctx.transaction(|txn| txn.write("x", "k", id)), Some("other arguments")),
    ("call", |ctx, id| ctx.call("send", id).map(drop), Some("send")),
    ("child", |ctx, id| ctx.call("child", id).map(drop), Some("other")),
    ("spawn", |ctx, id| ctx.spawn("send", id).map(drop), Some("other")),
    ("key", |ctx, id| ctx.key_next_spawn(id).spawn("send", "").map(drop), Some("other")),
    (
        "effect",
        |ctx, id| ctx.about_next_effect(id).side_effect(Vec::new).map(drop),
        Some("a side effect"),
    ),
    (
        "loop",
        |ctx, id| both("a", "b", id).iter().try_for_each(|it| ctx.call("send", it).map(drop)),
        Some("send"),
    ),
    ("members of a value", |ctx, id| ctx.write("t", "k", format!("{{{}}}", members(id))), None),
    ("members of a long value", |ctx, id| ctx.write("t", "k", long_json(&members(id))), None),
    (
        "members of an input",
        |ctx, id| ctx.call("send", format!("[{{{}}}]", members(id))).map(drop),
        None,
    ),
    (
        "members in a commit",
        |ctx, id| ctx.transaction(|txn| txn.write("x", "k", format!("{{{}}}", members(id)))),
        None,
    ),
    (
        "ids of the context",
        |ctx, _| {
            let id = ctx.uuid()?.to_string();
            ctx.write("t", "k", &id).and_then(|()| ctx.call("send", id).map(drop))
        },
        None,
    ),
];

fn both<'a>(one: &'a str, other: &'a str, id: &str) -> [&'a str; 2] {
    if id == "1" { [one, other] } else { [other, one] }
}

fn members(id: &str) -> String {
    both(r#""a":1"#, r#""b":[2]"#, id).join(",")
}

fn long_json(members: &str) -> String {
    format!(r#"{{"text":"{}",{members}}}"#, " ".repeat(40_000))
}

/// What makes a call replay its steps.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Cause {
    Failure,
    Sleep,
    Takeover,
}

/// The function runs its body, and then waits at the gate until it is interrupted once.
fn app(body: Body, cause: Cause, gate: &Gate) -> App {
    let (gate, is_replay) = (gate.clone(), Arc::new(AtomicU32::new(0)));
    let function = Function::new("f", move |ctx, _| {
        let is_first = is_replay.load(Ordering::Relaxed) == 0;
        body(ctx, if is_first { "1" } else { "2" })?;
        ctx.fence()?;
        is_replay.store(1, Ordering::Relaxed);
        if is_first {
            gate.pass();
        }
        match cause {
            Cause::Sleep => ctx.sleep(Duration::from_secs(5))?,
            Cause::Failure | Cause::Takeover if is_first => return Err(Error::retry("once")),
            Cause::Failure | Cause::Takeover => {}
        }
        Ok(Vec::new())
    });
    let send = |name| Function::new(name, |ctx, _| ctx.side_effect(Vec::new).map(|_| Vec::new()));
    app_with(function.waits().batched().timeout(Duration::from_mins(10)))
        .table(Table::new("x").transactional())
        .function_with(send("send"))
        .function_with(send("child").waits())
}

/// A real engine whose call is at the gate.
fn at_gate(body: Body, cause: Cause) -> (TestEngine, InstanceId, Gate) {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app(body, cause, &gate));
    engine.set_token("1");
    let id = engine.start();
    engine.until_at_gate(&gate, 1);
    engine.go_on_for(Duration::from_secs(1));
    (engine, id, gate)
}

impl TestEngine {
    fn set_token(&mut self, value: &str) {
        let (namespace, name) = (DEFAULT_NAMESPACE.into(), "token".into());
        let (reply, changed) = oneshot::channel();
        let change = Change { namespace, name, value: Some(value.into()) };
        self.carry_out(Command::ChangeSecret(Box::new(change), reply));
        self.answer(changed).unwrap();
    }

    /// Lets a call at the gate be replayed. Returns the error if that parks it.
    fn replay(mut self, id: InstanceId, cause: Cause, gate: &Gate) -> (Self, Option<String>) {
        if cause == Cause::Takeover {
            self = self.killed();
        }
        gate.open();
        let mut end = None;
        self.until("its end", |engine| {
            let status = engine.status(id);
            if let RootStatus::Parked { error, .. } = status {
                end = Some(Some(error));
            } else if let RootStatus::Ended { ended: Ended::Returned(_), .. } = status {
                end = Some(None);
            }
            end.is_some()
        });
        (self, end.unwrap())
    }
}

fn check(cause: Cause, names: &[&str]) {
    for (name, body, expected) in
        PROGRAMS.iter().filter(|it| names.is_empty() || names.contains(&it.0))
    {
        let (engine, id, gate) = at_gate(*body, cause);
        let (mut engine, error) = engine.replay(id, cause, &gate);
        assert_eq!(error.is_some(), expected.is_some(), "{name}: {error:?}");
        // In the log, a spawn is known by the call that its key names.
        let can_pass = (*name, cause) != ("key", Cause::Takeover);
        if let Some((error, expected)) = error.zip(*expected).filter(|_| can_pass) {
            assert!(
                error.contains(expected) && error.contains("--accept-inputs"),
                "{name}: {error}"
            );
            engine.go_on_for(Duration::from_secs(1));
            engine.resume_with(id, Some(Choice::CurrentWithOtherInputs));
            engine.go_on_for(Duration::from_secs(1));
            assert_eq!(engine.replay(id, Cause::Sleep, &gate).1, None, "{name}");
        }
    }
}

#[test]
fn a_retry_that_differs_is_parked_until_a_person_accepts_that() {
    check(Cause::Failure, &[]);
}

#[test]
fn so_is_a_woken_call() {
    check(Cause::Sleep, &[]);
}

#[test]
fn so_is_the_attempt_of_an_heir() {
    check(Cause::Takeover, &[]);
}

#[test]
fn the_engine_for_tests_finds_the_same() {
    for cause in [Cause::Failure, Cause::Sleep] {
        for (name, body, expected) in PROGRAMS {
            let mut engine = testing::harness(&app(*body, cause, &Gate::new_open())).unwrap();
            match engine.invoke("f", b"") {
                Err(FakeError::NotDeterministic { .. }) => assert!(expected.is_some(), "{name}"),
                ended => assert!(ended.is_ok() && expected.is_none(), "{name}: {ended:?}"),
            }
        }
    }
}

/// Sends a signature, in which no SDK could find the secret.
const SIGN: Body = |ctx, _| {
    let signature = (ctx.secret("token")?.bytes()[0] + 1).to_string();
    ctx.about_next_effect(&signature).side_effect(Vec::new)?;
    ctx.write("t", "k", &signature)?;
    ctx.call("send", signature).map(drop)
};

#[test]
fn what_follows_from_a_changed_secret_may_differ() {
    for cause in [Cause::Failure, Cause::Sleep, Cause::Takeover] {
        let (mut engine, id, gate) = at_gate(SIGN, cause);
        engine.set_token("2");
        assert_eq!(engine.replay(id, cause, &gate).1, None);
    }

    let mut engine = testing::harness(&app(SIGN, Cause::Sleep, &Gate::new_open())).unwrap();
    engine.set_secret("token", "1");
    let id = engine.start("f", b"").unwrap();
    engine.set_secret("token", "2");
    engine.advance(Duration::from_secs(10)).unwrap();
    assert_eq!(engine.result(id), Some(&testing::Ended::Returned(Vec::new())));
}

#[test]
fn a_secret_that_stays_excuses_nothing() {
    let body: Body = |ctx, id| ctx.secret("token").and_then(|_| ctx.write("t", "k", id));
    let (engine, id, gate) = at_gate(body, Cause::Sleep);
    assert!(engine.replay(id, Cause::Sleep, &gate).1.is_some());
}

#[test]
fn a_call_with_an_old_seed_is_not_compared() {
    let body: Body =
        |ctx, id| ctx.write("t", "k", id).and_then(|()| ctx.call("send", id).map(drop));
    for cause in [Cause::Sleep, Cause::Takeover] {
        let (engine, id, gate) = at_gate(body, cause);
        assert_eq!(engine.killed_with_old_seeds().replay(id, Cause::Sleep, &gate).1, None);
    }
}

#[test]
fn the_writes_of_a_transaction_may_come_in_another_order() {
    let body: Body = |ctx, id| {
        ctx.transaction(|txn| {
            both("a", "b", id).iter().try_for_each(|key| txn.write("x", key, key))
        })
    };
    let (engine, id, gate) = at_gate(body, Cause::Failure);
    assert_eq!(engine.replay(id, Cause::Failure, &gate).1, None);
}

#[test]
fn only_the_run_of_a_transaction_that_has_committed_counts() {
    for cause in [Cause::Failure, Cause::Sleep] {
        let in_body = Gate::default();
        let waiting = in_body.clone();
        let function = Function::new("f", move |ctx, _| {
            ctx.transaction(|txn| {
                let old = txn.read("promises", "p")?.map(|old| old.to_vec());
                waiting.pass();
                txn.write("promises", "copy", old.unwrap_or_default())
            })?;
            match cause {
                Cause::Failure if ctx.attempt() == 1 => Err(Error::retry("once")),
                Cause::Failure | Cause::Sleep | Cause::Takeover => {
                    ctx.sleep(Duration::from_secs(5)).map(|()| Vec::new())
                }
            }
        });
        let mut engine = TestEngine::new(app_with(function.waits()));
        let id = engine.start();
        engine.until_at_gate(&in_body, 1);
        engine.resolve("promises", b"new");
        assert_eq!(engine.replay(id, cause, &in_body).1, None);
        assert!(in_body.arrived() > 2, "the body has run again, and was replayed");
    }
}

#[test]
fn a_function_that_leaves_a_side_effect_is_parked_on_both_engines() {
    let body: Body = |ctx, _| {
        let left = catch_unwind(AssertUnwindSafe(|| ctx.side_effect(|| panic!("it is left"))));
        assert!(left.is_err());
        Ok(())
    };
    let app = app(body, Cause::Sleep, &Gate::new_open());
    let ended = testing::harness(&app).unwrap().invoke("f", b"");
    assert_matches!(ended, Err(FakeError::NotDeterministic { .. }));

    let mut engine = TestEngine::new(app);
    let id = engine.start();
    let error = engine.replay(id, Cause::Sleep, &Gate::default()).1.unwrap();
    assert!(error.contains("has left a side effect"), "{error}");
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("OwnValuesPass", || check(Cause::Failure, &["write"])),
        ("OwnInputsPass", || check(Cause::Sleep, &["call"])),
        ("OwnHashesNotCarried", || check(Cause::Sleep, &["write"])),
        ("EndedCalleesPass", || check(Cause::Takeover, &["call"])),
        ("NewSecretParks", what_follows_from_a_changed_secret_may_differ),
        ("OrderOfWritesCounts", the_writes_of_a_transaction_may_come_in_another_order),
    ]);
}
