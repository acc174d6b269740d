//! Calls between namespaces. The input of each function is a list of steps, such as `call:bank.f spawn:g`.
//! The function makes the first step, and passes the others on as the input of its callee.

use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_channel::{Outcome, Refusal};
use halfmoon_client::testing::World;
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::value::Value;
use halfmoon_host::{Acquiring, Host, Invocation, WorkerRequest};
use halfmoon_registry::walls::Reach;
use halfmoon_wire::SeqNum;

use crate::command::{Command, DeployBinary, Deployed};
use crate::testing::{ROUNDS_MAX, TestEngine, Watcher, deployment, name, scripted_worker};

const MANIFEST: &[u8] = br#"{"functions":[{"name":"f"},{"name":"g"}]}"#;
/// How far virtual time moves in one round while a test waits, in ns.
const JUMP_NS: u64 = 100_000_000;

/// Notes each function that runs, and each refusal.
#[derive(Default)]
struct Witness(RefCell<Vec<String>>);

impl Host for Witness {
    fn acquire(self: Rc<Self>, _request: WorkerRequest) -> Acquiring {
        scripted_worker(make_first_step, Some(self))
    }
}

impl Watcher for Witness {
    fn invoked(&self, invocation: &Invocation<'_>) {
        self.0.borrow_mut().push(invocation.function.to_string());
    }

    fn answered(&self, answer: &Outcome<'_>) {
        if let Outcome::Refused { code, .. } = answer {
            let word = if *code == Refusal::NotAllowed { "refused" } else { "unknown" };
            self.0.borrow_mut().push(word.to_owned());
        }
    }
}

/// The script of all functions.
fn make_first_step(input: &Value, sent: u64) -> Message {
    let steps = String::from_utf8_lossy(&input.bytes()).into_owned();
    let (step, others) = steps.split_once(' ').unwrap_or((&steps, ""));
    let Some((how, function)) = step.split_once(':').filter(|_| sent == 0) else {
        return Message::Finish(Finished::Returned(Value::default()));
    };

    let (function, input) = (function.to_owned(), Value::from(others.as_bytes().to_vec()));
    let operation = match how {
        "call" => Operation::Call { function, input },
        "begin" => Operation::CallBegin { function, input },
        _ => Operation::Spawn { function, input },
    };
    Message::Ask(1, operation)
}

struct Cluster {
    engine: TestEngine,
    witness: Rc<Witness>,
}

impl Cluster {
    /// The default namespace and `bank` reach everything.
    fn new() -> Self {
        let (world, witness) = (World::new(), Rc::<Witness>::default());
        let engine = TestEngine::new(world, Rc::clone(&witness) as _, MANIFEST);
        let mut cluster = Self { engine, witness };
        cluster.deploy("bank", b"bank", None);
        cluster
    }

    /// Returns the position of the deployment.
    fn deploy(&mut self, namespace: &str, binary: &[u8], reach: Option<&[&str]>) -> SeqNum {
        let reach = reach.map(|reach| Reach(reach.iter().map(ToString::to_string).collect()));
        let deploy = DeployBinary {
            namespace: namespace.to_owned(),
            reach,
            ..*deployment(MANIFEST, binary)
        };
        let (reply, mut answer) = tokio::sync::oneshot::channel::<Deployed>();
        let command = Command::Deploy(Box::new(deploy), reply);
        crate::carry_out(&self.engine.inner, command, &mut |_| {});
        self.until(|_| !answer.is_empty());
        answer.try_recv().unwrap().unwrap().cursor
    }

    fn until(&mut self, is_done: impl Fn(&TestEngine) -> bool) {
        for _ in 0..ROUNDS_MAX {
            if is_done(&self.engine) {
                return;
            }
            // Time passes quickly only while no append is under way.
            if self.engine.inner.base.log.unanswered() == 0 {
                self.engine.world.now_ns += JUMP_NS;
            }
            self.engine.round();
        }
        panic!("it never happened");
    }

    /// Calls a function, and says what has run and what was refused, until all roots have ended.
    fn run(&mut self, function: &str, steps: &str) -> String {
        let invoke = self.engine.request(function, steps.as_bytes());
        self.engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
        self.until(|engine| engine.inner.unfinished() + engine.inner.unfinished_of_cluster() == 0);
        self.witness.0.take().join(" ")
    }
}

#[test]
fn a_function_calls_and_spawns_only_what_is_in_the_reach_of_its_deployment() {
    let mut cluster = Cluster::new();
    cluster.deploy("audit", b"audit", Some(&["audit"]));
    cluster.deploy("shop", b"shop", Some(&["shop", "audit", "bank.g"]));

    for how in ["call", "begin", "spawn"] {
        for (callee, expected) in [
            ("g", "shop.g"),
            ("shop.g", "shop.g"),
            ("audit.f", "audit.f"),
            ("bank.g", "bank.g"),
            ("bank.f", "refused"),
            ("default.f", "refused"),
            ("bank.none", "refused"),
            ("none.f", "refused"),
            ("audit.none", "unknown"),
        ] {
            let step = format!("{how}:{callee}");
            assert_eq!(cluster.run("shop.f", &step), format!("shop.f {expected}"), "{step}");
        }

        // A callee has its own reach, whether that of its caller is wider or narrower.
        let there_and_back = format!("{how}:shop.f call:bank.f");
        assert_eq!(cluster.run("bank.f", &there_and_back), "bank.f shop.f refused");
        let further = format!("{how}:bank.g call:default.f");
        assert_eq!(cluster.run("shop.f", &further), "shop.f bank.g f");
    }

    let shown = cluster.engine.ask(Command::ListFunctions);
    let reach_of = |function: &str| {
        shown.functions.iter().find(|shown| shown.name == function).unwrap().reach.clone()
    };
    assert_eq!([reach_of("audit.f"), reach_of("bank.f")], [Some(vec!["audit".to_owned()]), None]);
}

#[test]
pub(super) fn a_later_deployment_does_not_change_the_reach_of_a_root_that_has_begun() {
    let mut cluster = Cluster::new();
    let narrow = cluster.deploy("shop", b"first", Some(&["shop"]));
    let wide = cluster.deploy("shop", b"first", Some(&["shop", "bank"]));
    assert_eq!(cluster.run("shop.f", "call:bank.f"), "shop.f bank.f");
    let narrow_again = cluster.deploy("shop", b"first", Some(&["shop"]));
    assert_eq!(cluster.run("shop.f", "call:bank.f"), "shop.f refused");
    let replaced = cluster.deploy("shop", b"second", None);

    let registry = cluster.engine.inner.base.registry.borrow();
    let first = registry.function(&name("shop.f"), narrow).unwrap();
    let reaches_bank =
        |cursor| registry.reach(first, cursor).is_none_or(|reach| reach.includes(&name("bank.f")));
    // The last root was spawned with the first binary, and began after that was replaced.
    assert_eq!(
        [narrow, wide, narrow_again, replaced].map(reaches_bank),
        [false, true, false, false]
    );
}

#[test]
fn a_reach_from_before_the_walls_counts_once_they_are_raised() {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", b"shop", None);
    let base = Rc::clone(&cluster.engine.inner.base);
    let mut deploy = base.registry.borrow().releases().last().unwrap().deploy.clone();
    (deploy.namespace, deploy.reach) = ("shop".to_owned(), Some(Reach(vec!["shop".to_owned()])));
    let append = async move {
        crate::tables::releasing::try_append(
            &base,
            SeqNum::MAX,
            &halfmoon_registry::Record::Deploy(deploy),
            &[],
        )
        .await
    };
    let deployed = cluster.engine.world.run(append).unwrap().unwrap();

    cluster.until(|engine| engine.inner.base.registry.borrow().has_walls());
    assert_eq!(cluster.run("shop.f", "call:bank.f"), "shop.f refused");
    assert_eq!(cluster.run("f", "call:bank.f"), "f bank.f", "it was deployed without a reach");

    // An older engine may have made the first attempts of a root that began before.
    let registry = cluster.engine.inner.base.registry.borrow();
    let function = registry.function(&name("shop.f"), deployed).unwrap();
    assert_eq!(registry.reach(function, deployed), None);
}
