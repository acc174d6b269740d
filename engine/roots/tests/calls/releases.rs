//! Calls that wait through a release. The cases of `ffi/sdk/tests/releases.toml` run in Python, too.

use std::collections::{BTreeMap, HashMap, HashSet};

use halfmoon::{App, Ctx, Error, Function, JsonFunction, JsonTable, Queue, Result, Table};
use halfmoon_api::functions::DeployCheck;
use halfmoon_registry::Consent;
use halfmoon_registry::manifest::{Manifest, Protocol, Version};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{
    Choice, Command, DeployBinary, Ended, Invoke, Invoked, Resumed, RootStatus, Wait,
};
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::{self, assert_found};
use halfmoon_workers::binaries::Binaries;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::kinds::{Kind, done};
use super::suspended::app_with;
use super::{BINARY, Gate, TestEngine, keyed, returned};

const SECOND: &[u8] = b"second";
const MAIL: JsonFunction<()> = JsonFunction::new("mail");
const LETTERS: JsonTable<u32> = JsonTable::new("letters");

#[derive(Deserialize, Default, Debug)]
#[serde(default, deny_unknown_fields)]
struct Case {
    does: String,
    stored: Option<String>,
    moves: bool,
    parked: Option<String>,
    repair: String,
    left: Option<String>,
    bugs: Vec<String>,
}

/// The function of one release, with the fields in which its types differ.
macro_rules! release {
    ($name:ident, $is_second:literal, Claim { $($claim:tt)* }, Line { $($line:tt)* }, $($paid:tt)*) => {
        fn $name() -> App {
            #[derive(Serialize, Deserialize)]
            struct Claim { does: String, $($claim)* }
            #[derive(Serialize, Deserialize)]
            struct Line { cents: u32, $($line)* }
            #[derive(Serialize, Deserialize)]
            struct Policy {
                $($paid)*: u32,
                #[serde(default)]
                lines: Vec<Line>,
                #[serde(default)]
                tags: BTreeMap<String, Value>,
            }
            const POLICIES: JsonTable<Policy> =
                JsonTable::new("policies").removed(if $is_second { &["blocked", "lines.old"] } else { &[] });

            app($is_second, JsonFunction::new("f").declare(|ctx, Claim { does, .. }| {
                before_wait(ctx, &does, $is_second)?;
                ctx.promise("promises", "p", None)?;
                let edit = |policy: Option<Policy>| {
                    let mut policy = policy.unwrap();
                    match &*does {
                        "remove" => drop((policy.lines.remove(0), std::mem::take(&mut policy.tags))),
                        "double" => policy.lines[0].cents *= 2,
                        "append" => policy.lines.push(serde_json::from_str(r#"{"cents":9}"#).unwrap()),
                        "fill" => {
                            policy.lines[1].cents -= 2;
                            policy.lines.remove(0);
                        }
                        "pass on" => (policy.lines[0].cents, policy.lines[1].cents) = (7, 5),
                        _ => policy.paid += 100,
                    }
                    policy
                };
                match &*does {
                    "update" | "remove" | "double" | "append" | "fill" | "pass on" => {
                        POLICIES.change(ctx, "p", edit).map(drop)
                    }
                    "transaction" => ctx.transaction(|txn| POLICIES.change(txn, "p", edit)).map(drop),
                    "read and write" => {
                        POLICIES.get(ctx, "p").and_then(|it| POLICIES.put(ctx, "p", edit(it)))
                    }
                    "archive" | "pay and archive" => ctx.transaction(|txn| {
                        let policy = POLICIES.get(txn, "p")?;
                        let policy = if does == "archive" { policy.unwrap() } else { edit(policy) };
                        POLICIES.put(txn, "archived", policy)?;
                        POLICIES.delete(txn, "p")
                    }),
                    "wrap a read" => POLICIES.get(ctx, "p").map(drop).map_err(|_| "no policy".into()),
                    "skip a read" => POLICIES.get(ctx, "p").map(drop).or(Ok(())),
                    "use letters" => LETTERS.put(ctx, "a", 1),
                    "use mail" => MAIL.spawn(ctx, ()).map(drop),
                    "divide" => ctx.write_json("policies", "p", &if $is_second { 0.5 } else { f64::NAN }),
                    _ => Ok(()),
                }
            }))
        }
    };
}

release!(first, false, Claim {}, Line {}, paid);
release!(
    second,
    true,
    Claim { currency: String },
    Line { fragile: bool },
    #[serde(default)]
    paid
);

fn before_wait(ctx: &mut Ctx, does: &str, is_second: bool) -> Result<()> {
    ctx.undo("put", "\"undone\"");
    let payee = if is_second { "e1" } else { "e2" };
    match does {
        "wrap a result" if is_second => {
            drop(ctx.call_json::<String>("echo", &1).map_err(|_| "no price")?)
        }
        "wrap a result" => drop(ctx.call("echo", "1")?),
        "pay by a side effect" => drop(ctx.about_next_effect(payee).side_effect(Vec::new)?),
        "pay in a transaction" => {
            drop(ctx.transaction(|txn| txn.call("put", json!(payee).to_string()))?)
        }
        "pay by an update" => drop(ctx.update("policies", payee, |_| Vec::new())?),
        "pay by a callee" => drop(ctx.call("mark", payee)?),
        "pay in secret" => drop(ctx.side_effect(Vec::new)?),
        "pass a map" => {
            // An engine ignores the order of an object's keys, but a set is an array.
            let sets = (0..20).map(|key| (key, HashSet::<u8>::from_iter(0..20)));
            drop(ctx.call_json::<Value>("echo", &sets.collect::<HashMap<_, _>>())?)
        }
        _ => {}
    }
    Ok(())
}

fn app(is_second: bool, function: Function) -> App {
    let app = app_with(Kind::Waits.of(function).max_attempts(1))
        .table(Table::new("policies").transactional())
        .function("echo", |_, input| Ok(input.to_vec()))
        .function("put", |ctx, value| ctx.write("policies", "p", value).map(|()| Vec::new()))
        .function("get", |ctx, _| {
            Ok(ctx.read("policies", "p")?.as_deref().unwrap_or(b"null").to_vec())
        });
    if is_second { app.table(LETTERS).function_with(MAIL.declare(|_, ()| Ok(()))) } else { app }
}

impl TestEngine {
    /// Deploys a version that has code of its own.
    pub(super) fn release(&mut self, app: App, binary: &[u8]) {
        let manifest = app.manifest();
        self.control.apps.borrow_mut().insert(Version::of(binary), app);
        self.deploy_with(&manifest, None, binary, true).unwrap();
    }

    pub(super) fn start_json(&mut self, function: &str, key: &str, input: &Value) -> InstanceId {
        let request =
            Invoke { wait: Wait::Accepted, ..keyed(function, key, input.to_string().as_bytes()) };
        let id = request.id;
        assert_eq!(self.call(request), Invoked::Accepted);
        id
    }

    fn until_suspended_at_wait(&mut self, id: InstanceId) {
        self.until("its wait", |engine| {
            matches!(engine.status(id), RootStatus::Waiting { .. })
                && engine.inner.unfinished() == 0
        });
    }

    /// Checks a release, and that this appends nothing.
    fn check(&mut self, app: App) -> DeployCheck {
        let (manifest, version) =
            (Manifest::parse(app.manifest().as_bytes()).unwrap(), Version::of(SECOND));
        self.control.apps.borrow_mut().insert(version, app);
        Binaries::open(self.directory.path()).unwrap().store(version, SECOND).unwrap();
        let (namespace, binary) = (DEFAULT_NAMESPACE.to_owned(), SECOND.into());
        let deploy = DeployBinary {
            namespace,
            protocol: None,
            reach: None,
            manifest,
            version,
            binary,
            consent: Consent::default(),
        };

        let end = self.end_of_log();
        let report = self.ask(|reply| Command::CheckDeploy(Box::new(deploy), reply)).unwrap();
        assert_eq!(self.end_of_log(), end);
        report
    }

    fn policy(&mut self) -> Value {
        let read = self.call(keyed("get", &self.end_of_log().to_string(), b""));
        serde_json::from_slice(returned(&read).unwrap()).unwrap()
    }

    /// The calls of the first and the second version.
    fn calls_of_versions(&mut self) -> [u64; 2] {
        let all = self.ask(Command::CountCalls).versions;
        let of = |binary| all.iter().find(|kept| kept.version == Version::of(binary).to_string());
        [BINARY, SECOND].map(|binary| of(binary).map_or(0, |kept| kept.calls.unwrap()))
    }
}

fn cases() -> BTreeMap<String, Case> {
    toml::from_str(include_str!("../../../../ffi/sdk/tests/releases.toml")).unwrap()
}

fn run(case: &Case) {
    let mut engine = TestEngine::new(first());
    let other = if case.does == "take no currency" { "note" } else { "currency" };
    let id = engine.start_json("f", "key", &json!({ "does": case.does, other: "EUR" }));
    engine.until_suspended_at_wait(id);
    let differs = engine.check(second()).calls.remove(0).differs;
    let is_foreseen = case.moves && case.parked.is_some();
    assert_eq!(differs.is_some(), is_foreseen, "{case:?}: {differs:?}");

    engine.release(second(), SECOND);
    if let Some(stored) = &case.stored {
        engine.call(keyed("put", "key", stored.as_bytes()));
    }
    let before = engine.policy();
    if case.moves {
        assert_eq!(
            engine.ask(|reply| Command::Resume(id, Some(Choice::Current), reply)),
            Resumed::Yes
        );
    }
    engine.resolve("promises", b"true");

    if let Some(part) = &case.parked {
        let why = engine.end_or_parking(id).expect_err(&case.does);
        assert!(why.contains(part), "{case:?}: {why}");
        assert_eq!(engine.policy(), before, "{case:?}");
        engine.go_on_for(std::time::Duration::from_millis(50));
        let choice = match &*case.repair {
            "current" => Choice::Current,
            "recorded" => Choice::Recorded,
            _ => Choice::CurrentWithOtherInputs,
        };
        engine.resume_with(id, Some(choice));
    }
    assert_eq!(engine.end_or_parking(id), Ok(Ended::Returned("null".into())), "{case:?}");
    let left = case.left.as_ref().map_or(before, |left| serde_json::from_str(left).unwrap());
    assert_eq!(engine.policy(), left, "{case:?}");
}

#[test]
fn each_case_of_the_list_holds() {
    cases().values().for_each(run);
}

/// A program whose first version pays, and then has a bug.
fn payroll(does: &'static str, is_second: bool, gate: &Gate) -> Function {
    let gate = gate.clone();
    let pay = move |ctx: &mut Ctx, _: &[u8]| {
        before_wait(ctx, does, is_second)?;
        gate.pass();
        if is_second { Ok(Vec::new()) } else { Err(Error::retry("a bug")) }
    };
    Kind::Plain.of(Function::new("f", pay)).max_attempts(1)
}

#[test]
fn an_heir_finds_the_argument_hashes_in_the_log() {
    for does in ["pay by a side effect", "pay in a transaction", "pay by an update"] {
        let gate = Gate::default();
        let mut engine = TestEngine::new(app(false, payroll(does, false, &gate)));
        let id = engine.start();
        engine.until_at_gate(&gate, 1);
        let mut engine = engine.killed();
        gate.open();
        engine.until_parked(id);

        engine.release(app(false, payroll(does, true, &gate)), SECOND);
        assert_eq!((engine.inner.unfinished(), engine.calls_of_versions()), (1, [1, 0]));
        engine.resume(id);
        assert!(engine.end_or_parking(id).unwrap_err().contains("other arguments"), "{does}");
        engine.resume_with(id, Some(Choice::CurrentWithOtherInputs));
        assert_eq!(engine.end_or_parking(id), Ok(done()), "{does}");
    }
}

#[test]
fn the_inputs_of_callees_are_compared_under_boki() {
    let app = |is_second| {
        let function = payroll("pay by a callee", is_second, &Gate::new_open());
        App::new().function("mark", |_, _| Ok(Vec::new())).function_with(function)
    };
    let mut engine =
        TestEngine::new(super::Setup { protocol: Some(Protocol::Boki), ..app(false).into() });
    let id = engine.start();
    engine.until_parked(id);

    engine.release(app(true), SECOND);
    engine.resume(id);
    assert!(engine.end_or_parking(id).unwrap_err().contains("other arguments"));
}

#[test]
fn versions_count_their_calls_and_a_move_says_what_it_cannot_compare() {
    let mut engine = TestEngine::new(first());
    let input = json!({ "does": "pay in secret", "currency": "EUR" });
    let ids = ["a", "b", "c"].map(|key| engine.start_json("f", key, &input));
    ids.into_iter().for_each(|id| engine.until_suspended_at_wait(id));
    assert!(
        engine.check(second()).calls.iter().all(|call| call.uncompared && call.differs.is_none())
    );

    engine.release(second(), SECOND);
    for (id, counts) in ids.into_iter().zip([[2, 1], [1, 2], [0, 3]]) {
        assert_eq!(
            engine.ask(|reply| Command::Resume(id, Some(Choice::Current), reply)),
            Resumed::Uncompared
        );
        engine.until_suspended_at_wait(id);
        assert_eq!(engine.calls_of_versions(), counts);
    }
}

#[test]
fn a_check_replays_callees_with_their_random_numbers_and_sends_nothing() {
    let sent = Gate::new_open();
    let app = |keys: [&'static str; 2], reads: bool| {
        let sent = sent.clone();
        let pay = move |ctx: &mut Ctx, _: &[u8]| {
            if reads {
                ctx.read("t", "rates")?;
                ctx.read_many("t", &keys)?;
            }
            let drawn = ctx.uuid()?;
            keys.iter().try_for_each(|key| ctx.write("t", format!("{key}{drawn}"), ""))?;
            let send = || {
                sent.pass();
                Err(Error::retry("away"))
            };
            Ok(ctx.try_side_effect(send)?.to_vec())
        };
        let call = Function::new("f", |ctx, _| Ok(ctx.call("pay", "")?.to_vec()));
        app_with(Kind::Plain.of(call).max_attempts(1)).function("pay", pay)
    };
    for (keys, wanted) in [(["a", "b"], None), (["b", "a"], Some("in pay: step 2 was a write"))] {
        let mut engine = TestEngine::new(app(["a", "b"], false));
        let id = engine.start();
        engine.until_parked(id);
        engine.trim_once_suspended();

        let before = sent.arrived();
        let differs = engine.check(app(keys, true)).calls.remove(0).differs;
        assert_eq!(
            (differs.as_ref().map(|why| &why[..26]), sent.arrived()),
            (wanted, before),
            "{differs:?}"
        );
    }
}

#[test]
fn a_loop_enters_its_new_queue_with_its_next_round() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let function = Kind::Waits.of(Function::new("f", move |ctx, input| match input {
        b"0" => ctx.promise("promises", "p", None).and_then(|_| Err(Error::next_round("1"))),
        _ => {
            at_gate.pass();
            Ok(Vec::new())
        }
    }));
    let mut engine = TestEngine::new(app_with(function.clone()));
    let looping = engine.start_json("f", "loop", &json!(0));
    engine.until_suspended_at_wait(looping);
    engine.release(app_with(function.queue(Queue::new("q"))), SECOND);
    let holder = engine.start_json("f", "holder", &json!(1));
    engine.until_at_gate(&gate, 1);

    engine.resolve("promises", b"");
    let is_in_line =
        |status| matches!(status, RootStatus::Waiting { what, .. } if what.contains("turn"));
    engine
        .until("the next round", |engine| gate.arrived() > 1 || is_in_line(engine.status(looping)));
    assert_eq!(gate.arrived(), 1);
    gate.open();
    assert_eq!([holder, looping].map(|id| engine.end_of(id)), [done(), done()]);
    engine.until_nothing_is_left();
}

#[test]
fn a_refused_value_is_the_result_of_a_call_that_has_left_no_trace() {
    let function = Function::new("f", |ctx, input| {
        match input {
            b"" => ctx.write_json("promises", "p", &f64::NAN)?,
            _ => ctx.transaction(|txn| txn.write_json("promises", "p", &f64::NAN))?,
        }
        Ok(Vec::new())
    });
    let mut engine = TestEngine::new(app_with(function));
    for input in ["", "in a transaction"] {
        let answer = engine.call(keyed("f", &format!("key {input}"), input.as_bytes()));
        let Invoked::Ended { ended: Ended::Failed(error), .. } = answer else {
            panic!("{answer:?}")
        };
        assert!(error.ends_with("no NaN"));
    }
    engine.until_nothing_is_left();
}

#[test]
fn a_mistyped_promise_parks_its_call_until_it_is_corrected() {
    const ANSWERS: JsonTable<Vec<bool>> = JsonTable::new("promises");
    let function = Function::new("f", |ctx, _| {
        assert_eq!(ANSWERS.promise(ctx, "p", None)?, Some(vec![true]));
        Ok(Vec::new())
    });
    let app = app_with(Kind::Waits.of(function).max_attempts(1))
        .function("put", |ctx, value| ctx.write("promises", "p", value).map(|()| Vec::new()));
    let mut engine = TestEngine::new(app);
    let id = engine.start_json("f", "key", &json!(0));
    engine.resolve("promises", br#""yes""#);
    for value in [r#"["yes"]"#, "[true]"] {
        engine.until_parked(id);
        assert!(format!("{:?}", engine.status(id)).contains("can correct it"));
        engine.call(keyed("put", value, value.as_bytes()));
        engine.resume(id);
    }
    assert_eq!(engine.end_of(id), done());
}

#[test]
fn only_functions_and_operators_start_a_private_function() {
    let app = |pay: fn(Function) -> Function| {
        let call = Function::new("f", |ctx, _| Ok(ctx.call("pay", "")?.to_vec()));
        app_with(call).function_with(pay(Function::new("pay", |_, _| Ok(b"paid".to_vec()))))
    };
    let mut engine = TestEngine::new(app(|public| public));
    engine.call(keyed("pay", "before", b""));
    engine.release(app(Function::private), SECOND);

    for wait in [Wait::Result, Wait::Accepted] {
        assert_eq!(engine.call(Invoke { wait, ..keyed("pay", "after", b"") }), Invoked::Private);
    }
    let retry = Invoke { is_retry: true, ..keyed("pay", "retry", b"") };
    for request in [keyed("pay", "before", b""), keyed("f", "key", b""), retry] {
        assert_eq!(returned(&engine.call(request)), Some(&b"paid"[..]));
    }
}

#[test]
fn each_planted_bug_is_found() {
    for case in cases().values() {
        for name in &case.bugs {
            broken::set(Some(name.clone().leak()));
            assert!(std::panic::catch_unwind(|| run(case)).is_err(), "{name} is not found");
        }
    }
    assert_found(&[
        ("ArgumentHashNotLogged", an_heir_finds_the_argument_hashes_in_the_log),
        ("RoundSkipsQueue", a_loop_enters_its_new_queue_with_its_next_round),
        ("PrivateIsPublic", only_functions_and_operators_start_a_private_function),
    ]);
}
