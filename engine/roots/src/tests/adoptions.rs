//! The guard of an adoption holds for whatever a call from the backup starts.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::value::Value;
use halfmoon_wire::Incarnation;

use crate::base::secrets::Change;
use crate::base::stores::StoreParts;
use crate::base::stores::memory::Memory;
use crate::command::{Command, Filter, Invoke, Invoked, State, Wait};
use crate::testing::{Scripted, TestEngine};

const MINUTE_NS: u64 = 60_000_000_000;

/// The clock begins at midnight. `missed` has two times while the restored cluster is paused.
const MANIFEST: &[u8] = br#"{"functions":[
    {"name":"start","waits":true},{"name":"write"},{"name":"child","waits":true},
    {"name":"missed","schedule":{"cron":"5,6,35 0 * * *","zone":"UTC"}},
    {"name":"to-come","schedule":{"cron":"30 0 * * *","zone":"UTC"}}],
    "tables":[{"name":"t","store":"db"}]}"#;

/// Starts another function as the input says. With any other input, it writes the external table.
fn script(input: &Value, messages_before: u64) -> Message {
    let (write, nothing) = ("write".to_owned(), Value::default());
    let operation = match (&input.bytes()[..], messages_before) {
        (b"spawn", 0) => Operation::Spawn { function: write, input: nothing },
        (b"spawn later", 0) => Operation::SpawnAt { function: write, input: nothing, at_ns: 1 },
        (b"child", 0) => Operation::Call { function: "child".to_owned(), input: nothing },
        (b"spawn twice", 0) => {
            Operation::Spawn { function: "start".to_owned(), input: b"spawn".to_vec().into() }
        }
        (_, 0) => {
            Operation::Write { table: "t".to_owned(), key: b"k".to_vec(), value: Some(nothing) }
        }
        _ => return Message::Finish(Finished::Returned(nothing)),
    };
    Message::Ask(1, operation)
}

fn start(mut world: World, cluster: u64, store: &Rc<Memory>) -> TestEngine {
    let incarnation = Incarnation(INCARNATION.0 + cluster);
    world.replace_engine((ENGINE, incarnation));
    let (store, cluster) = (Rc::<Memory>::clone(store), cluster.into());
    let stores = StoreParts { store, cluster, tend_every_ns: 5_000_000 };
    TestEngine::start(world, incarnation, Rc::new(Scripted(script)), stores)
}

impl TestEngine {
    /// Sets the sequencer's clock, and waits until all plans are read again, and no root runs.
    fn go_to_minute(&mut self, minute: u64) {
        self.world.log.borrow_mut().clock_ns = minute * MINUTE_NS;
        self.pass(70);
        (0..500).for_each(|_| self.round());
        self.until("all ends", |engine| engine.inner.unfinished() == 0);
    }

    /// The ids and the functions of the parked roots.
    fn parked(&mut self) -> Vec<(String, String)> {
        let (states, ids) = (vec![State::Parked], None);
        let filter = Filter {
            states,
            function: None,
            namespaces: None,
            limit: 20,
            ids,
            with_suspended: true,
        };
        let listed = self.ask(|reply| Command::List(Box::new(filter), reply)).listed;
        listed.into_iter().map(|root| (root.id, root.function.unwrap())).collect()
    }
}

/// An engine that has adopted the table. It has tried all calls that the earlier cluster has left.
fn after_adoption() -> TestEngine {
    let (world, store) = (World::new(), Rc::<Memory>::default());
    let mut engine = start(world, 1, &store);
    let (namespace, name, value) = ("default".into(), "db".into(), Some(b"address".into()));
    let change = Box::new(Change { namespace, name, value });
    engine.ask(|reply| Command::ChangeSecret(change, reply)).unwrap();
    engine.deploy(MANIFEST, b"binary");

    for input in ["itself", "spawn", "spawn later", "child", "spawn twice"] {
        let (wait, start_at_ns) = (Wait::Accepted, Some(10 * MINUTE_NS));
        let invoke = Invoke { wait, start_at_ns, ..engine.request("start", input.as_bytes()) };
        assert_eq!(engine.ask(|reply| Command::Invoke(Box::new(invoke), reply)), Invoked::Accepted);
    }
    engine.go_to_minute(1);

    let TestEngine { world, inner, .. } = engine;
    inner.executor().clear();
    drop(inner);
    let mut engine = start(world, 2, &store);
    engine.inner.pause();
    engine.go_to_minute(20);
    engine.ask(|reply| Command::Adopt("default/t".to_owned(), Default::default(), reply)).unwrap();
    engine.inner.end_pause();
    engine.go_to_minute(21);
    engine.go_to_minute(40);
    engine
}

#[test]
pub(super) fn whatever_may_have_run_in_the_earlier_cluster_is_parked_and_nothing_else() {
    let mut engine = after_adoption();
    let (ids, mut functions): (Vec<_>, Vec<_>) = engine.parked().into_iter().unzip();
    functions.sort();
    assert_eq!(functions, ["child", "missed", "start", "write", "write", "write"]);
    let writes =
        |engine: &TestEngine| engine.inner.base.metrics.writes_total.load(Ordering::Relaxed);
    assert_eq!(writes(&engine), 1, "the run of `to-come`");

    // The second time of `missed` waits for the first, and is parked, too. Its third one is not.
    ids.iter().for_each(|id| engine.resume(id.parse().unwrap()));
    engine.go_to_minute(41);
    let [(id, function)] = &engine.parked()[..] else { panic!("{:?}", engine.parked()) };
    assert_eq!((function.as_str(), writes(&engine)), ("missed", 7));
    engine.resume(id.parse().unwrap());
    engine.go_to_minute(42);
    assert_eq!((engine.parked(), writes(&engine)), (Vec::new(), 9));
}

#[test]
fn of_the_calls_that_an_adoption_parks_only_those_that_wait_need_force() {
    let mut engine = after_adoption();
    let mut cancel_all = |minute, command: fn(_, _) -> Command| {
        for (id, _) in engine.parked().into_iter().filter(|(_, function)| function != "missed") {
            engine.ask(|reply| command(id.parse().unwrap(), reply));
        }
        engine.go_to_minute(minute);
        let mut left = Vec::from_iter(engine.parked().into_iter().map(|(_, function)| function));
        left.sort();
        left
    };
    assert_eq!(cancel_all(41, Command::Cancel), ["child", "missed", "start"]);
    assert_eq!(cancel_all(42, Command::ForceCancel), ["missed"]);
}

#[test]
fn each_planted_bug_is_found() {
    let test = whatever_may_have_run_in_the_earlier_cluster_is_parked_and_nothing_else;
    halfmoon_wire::broken::assert_found(&[("OnlyFirstTimeGuarded", test)]);
}
