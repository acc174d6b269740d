//! What a root keeps while it sleeps, and what it passes on: names, its deployment, and its secrets. The
//! simulator has releases among children and spawned roots.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use halfmoon::embed::{Given, Needs, in_database};
use halfmoon::{App, Ctx, Function, Result};
use halfmoon_client::Limits;
use halfmoon_client::testing::{SharedLog, World};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Command, Ended, Invoke, Invoked, Wait};
use halfmoon_roots::secrets::Change;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Entry, Lineage};
use halfmoon_wire::{FunctionName, InstanceId, Origin, RecordKind, RecordRef, Tag};
use halfmoon_workers::pool::PoolConfig;
use tokio::sync::oneshot;

use super::launches::returns;
use super::suspended::{HEIR, app_with};
use super::{TestEngine, assert_parked, keyed, returned};

/// The UUIDs that functions have drawn, each with the function's input.
type Drawn = Arc<Mutex<BTreeSet<(Vec<u8>, String)>>>;

/// The tags and the payload of each record after the first one.
type Backup = Vec<(Vec<Tag>, Vec<u8>)>;

impl TestEngine {
    /// Waits until this many roots sleep and none runs, and copies the log.
    fn back_up(&mut self, sleepers: u64) -> Backup {
        self.until("the sleepers", |engine| {
            engine.counted(|m| &m.suspended_waiting) == sleepers && engine.inner.unfinished() == 0
        });
        let log = self.world.log.borrow();
        let payload = |bytes| RecordRef::parse(bytes).unwrap().payload().to_vec();
        log.records[1..]
            .iter()
            .map(|record| (record.tags.clone(), payload(&record.bytes)))
            .collect()
    }

    /// A new cluster from a backup. Its log has `fillers` more records before its engine starts.
    fn restored(app: App, backup: &Backup, fillers: usize) -> Self {
        let prepare = |log: &mut SharedLog| {
            log.open();
            for (tags, payload) in backup.iter().chain(&vec![(vec![Tag(1)], Vec::new()); fillers]) {
                log.put(RecordKind::Data, Origin::default(), tags, payload);
            }
        };
        let mut world = World::with(prepare, Limits::default());
        world.replace_engine(HEIR);
        let mut engine = Self::in_world(world, app, PoolConfig::for_cores(2), HEIR);
        engine.catch_up();
        // Its random numbers are not those of any other engine.
        (0..fillers).for_each(|number| drop(engine.result("mark", &number.to_string(), b"")));
        engine
    }

    fn set_secret(&mut self, name: &str, value: Option<&str>) {
        let (namespace, name, value) =
            (DEFAULT_NAMESPACE.into(), name.into(), value.map(Vec::from));
        let (reply, changed) = oneshot::channel();
        self.carry_out(Command::ChangeSecret(Box::new(Change { namespace, name, value }), reply));
        self.answer(changed).unwrap();
    }

    pub(super) fn undeploy(&mut self, function: &str) {
        let function = FunctionName::parse(function, DEFAULT_NAMESPACE).unwrap();
        let (reply, removed) = oneshot::channel();
        self.carry_out(Command::Undeploy(function, reply));
        self.answer(removed).unwrap();
    }
}

fn draw(drawn: &Drawn) -> impl Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + use<> {
    let drawn = Arc::clone(drawn);
    move |ctx, input| {
        let uuid = ctx.uuid()?;
        drawn.lock().unwrap().insert((input.to_vec(), uuid.to_string()));
        Ok(Vec::new())
    }
}

/// `f` lets others draw in each way, before a wait and after it.
fn drawing(drawn: &Drawn) -> App {
    let function = Function::new("f", |ctx, _| {
        for when in ["before", "after"] {
            ctx.call("draw", format!("callee {when}"))?;
            ctx.call("pass_on", when)?;
            ctx.call("child", format!("child {when}"))?;
            ctx.spawn("draw", format!("spawned {when}"))?;
            ctx.promise("promises", "p", None)?;
        }
        Ok(Vec::new())
    });
    let app = app_with(function.waits()).function("draw", draw(drawn));
    app.function_with(Function::new("child", draw(drawn)).waits()).function(
        "pass_on",
        |ctx, when| {
            ctx.call("draw", [b"callee of a callee ", when].concat())?;
            ctx.spawn("draw", [b"spawned by a callee ", when].concat()).map(|_| Vec::new())
        },
    )
}

#[test]
fn a_call_from_a_backup_has_the_same_names_in_each_cluster() {
    let drawn = Drawn::default();
    let count = || drawn.lock().unwrap().len();
    let mut first = TestEngine::new(drawing(&drawn));
    let id = first.start();
    first.until("the draws before the wait", |_| count() == 5);
    let backup = first.back_up(1);
    let has_lineages = |entry: &Entry| entry.inits().any(|init| init.lineage != Lineage::default());
    assert!(first.entries().iter().any(has_lineages));

    for fillers in [0, 3] {
        let mut engine = TestEngine::restored(drawing(&drawn), &backup, fillers);
        engine.resolve("promises", b"");
        assert_eq!(engine.end_of(id), returns(""));
        engine.until("all ends", |engine| engine.inner.unfinished_of_cluster() == 0);
    }

    let drawn = drawn.lock().unwrap();
    let uuids: BTreeSet<_> = drawn.iter().map(|(_, uuid)| uuid).collect();
    assert_eq!((drawn.len(), uuids.len()), (10, 10), "{drawn:?}");
}

#[test]
fn a_planned_time_has_the_same_names_in_each_cluster() {
    let app =
        |drawn: &Drawn| app_with(Function::new("f", draw(drawn)).schedule("* * * * * *", "UTC"));
    let mut first = TestEngine::new(app(&Drawn::default()));
    first.until("the plan", |engine| !engine.wait_keys().is_empty());
    let backup = first.back_up(0);

    // Time passes while a run computes, so further ones may follow the first two.
    let [one, other] = [0, 3].map(|fillers| {
        let drawn = Drawn::default();
        let mut engine = TestEngine::restored(app(&drawn), &backup, fillers);
        engine.pass(2_000_000_000);
        engine.until("two runs", |_| drawn.lock().unwrap().len() >= 2);
        let drawn = drawn.lock().unwrap();
        drawn.iter().take(2).map(|(_, uuid)| uuid.clone()).collect::<BTreeSet<_>>()
    });
    assert_eq!((one.len(), &one), (2, &other));
}

#[test]
fn a_spawned_root_finds_a_function_that_is_removed_unless_its_own_is_removed_too() {
    for (removed, is_found) in [(&["mark"][..], true), (&["mark", "relay"], false)] {
        let function = Function::new("f", |ctx, _| {
            ctx.promise("promises", "p", None)?;
            Ok(ctx.spawn("relay", "")?.to_string().into_bytes())
        });
        let relay = |ctx: &mut Ctx, _: &[u8]| ctx.spawn("mark", "").map(|_| Vec::new());
        let mut engine = TestEngine::new(app_with(function.waits()).function("relay", relay));
        let id = engine.start();
        removed.iter().for_each(|function| engine.undeploy(function));

        engine.resolve("promises", b"");
        let Ended::Returned(relay) = engine.end_of(id) else {
            panic!("f spawns what it has known")
        };
        let relay = InstanceId(str::from_utf8(&relay).unwrap().parse().unwrap());
        assert_eq!(engine.end_of(relay) == returns(""), is_found, "{removed:?}");
    }
}

#[test]
fn a_replay_gets_a_removed_secret_where_it_has_read_it_and_nowhere_else() {
    let function = Function::new("f", |ctx, input| {
        let [removed, changed] = ["removed", "changed"].map(|name| ctx.secret(name));
        ctx.promise("promises", "p", None)?;
        if input == b"again" {
            ctx.secret("removed")?;
        }
        Ok(format!("{} {}", removed?.text()?, changed?.text()?).into_bytes())
    });
    let mut engine = TestEngine::new(app_with(function.waits().max_attempts(1)));
    engine.set_secret("removed", Some("plain-first"));
    engine.set_secret("changed", Some("plain-first"));
    let requests = || ["once", "again"].map(|how| keyed("f", how, how.as_bytes()));
    for request in requests() {
        engine.call(Invoke { wait: Wait::Accepted, ..request });
    }
    engine.trim_once_suspended();
    let has_plain = |bytes: &[u8]| bytes.windows(5).any(|part| part == b"plain");
    assert!(!engine.world.log.borrow().records.iter().any(|record| has_plain(&record.bytes)));

    let mut engine = engine.replaced_by(HEIR);
    engine.set_secret("removed", None);
    engine.set_secret("changed", Some("second"));
    let callers = requests().map(|request| engine.invoke(request));
    engine.resolve("promises", b"");
    let [once, again] = callers.map(|caller| engine.answer(caller));
    assert_eq!(returned(&once), Some(&b"plain-first second"[..]), "{once:?}");
    assert_parked(&again);
}

#[test]
fn a_repeated_request_gets_the_result_of_its_call_although_the_function_fails_now() {
    let function = Function::new("f", |ctx, _| Ok(ctx.secret("key")?.bytes().to_vec()));
    let mut engine = TestEngine::new(app_with(function.max_attempts(1)));
    engine.set_secret("key", Some("first"));
    assert_eq!(engine.result("f", "1", b""), b"first");

    engine.set_secret("key", None);
    engine.trim();
    assert_eq!(engine.result("f", "1", b""), b"first");
    assert_matches!(engine.call(keyed("f", "2", b"")), Invoked::GaveUp { .. });
}

/// An engine whose function makes a SQL step, and returns its id and those of the earlier ones.
fn with_sql_steps() -> TestEngine {
    let function = Function::new("f", |ctx, _| {
        let ids = |given: Given| {
            let steps = given.step.into_iter().chain(given.earlier);
            Ok(steps.flat_map(|step| step.id.0.to_le_bytes()).collect())
        };
        let needs = Needs { secret: "db", writes: true };
        in_database(ctx, needs, |given| given, ids, |record| Ok(record.to_vec()))
    });
    let mut engine = TestEngine::new(app_with(function));
    engine.set_secret("db", Some("address"));
    engine
}

#[test]
fn the_last_sql_step_outlasts_its_engine_and_the_log_but_not_its_secret() {
    let mut engine = with_sql_steps();
    let [first, second] = ["1", "2"].map(|key| engine.result("f", key, b""));
    assert_eq!(second[16..], first);

    engine.go_on_for(Duration::from_secs(3));
    engine.trim();
    let mut engine = engine.killed();
    assert_eq!(engine.result("f", "3", b"")[16..], second[..16]);

    engine.go_on_for(Duration::from_secs(3));
    engine.set_secret("db", None);
    engine.set_secret("db", Some("another address"));
    assert_eq!(engine.result("f", "4", b"").len(), 16);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("SqlStepForgotten", the_last_sql_step_outlasts_its_engine_and_the_log_but_not_its_secret),
        (
            "RepeatFailsForCall",
            a_repeated_request_gets_the_result_of_its_call_although_the_function_fails_now,
        ),
        ("ScheduleSeedDrawn", a_planned_time_has_the_same_names_in_each_cluster),
        ("SecretNotKept", a_replay_gets_a_removed_secret_where_it_has_read_it_and_nowhere_else),
        (
            "SpawnKeepsDeployment",
            a_spawned_root_finds_a_function_that_is_removed_unless_its_own_is_removed_too,
        ),
    ]);
}
