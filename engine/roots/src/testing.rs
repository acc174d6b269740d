//! A real engine for tests and measurements, in a cluster that the test controls. Its functions run in the
//! test's thread, and not in worker processes: they are scripts, which say what the function sends to its
//! engine.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use halfmoon_channel::Outcome;
use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_host::ids::RandomSource;
use halfmoon_host::operation::Message;
use halfmoon_host::value::Value;
use halfmoon_host::{
    Acquiring, Arena, Host, Invocation, ValueAnswer, Worker, WorkerLost, WorkerRequest,
};
use halfmoon_protocol::intents::Owner;
use halfmoon_registry::manifest::{Manifest, Version};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_registry::{Consent, LeftBehind};
use halfmoon_wire::{FunctionName, Incarnation, InstanceId, SeqNum};
use tokio::sync::oneshot;

use crate::base::stores::StoreParts;
use crate::base::stores::memory::Memory;
use crate::command::{Command, Consistency, DeployBinary, Deployed, Invoke, Wait};
use crate::{Engine, Parts, Scratch, carry_out};

/// The most rounds ([`TestEngine::round`]) for which a test waits for an answer.
pub const ROUNDS_MAX: usize = 10_000;

/// An engine and its cluster.
pub struct TestEngine {
    /// The cluster.
    pub world: World,
    /// The engine.
    pub inner: Rc<Engine>,
    /// The id of the last request. Each has its own.
    last_request: Cell<u128>,
}

impl TestEngine {
    /// Starts an engine with the functions of this manifest, which `host` runs. Returns once the engine can
    /// serve.
    #[must_use]
    pub fn new(world: World, host: Rc<dyn Host>, manifest: &[u8]) -> Self {
        let stores = StoreParts { store: Rc::new(Memory::default()), cluster: 1, tend_every_ns: 1 };
        let mut engine = Self::start(world, INCARNATION, host, stores);
        engine.deploy(manifest, b"binary");
        engine
    }

    /// Starts an engine, and deploys nothing.
    pub(crate) fn start(
        mut world: World,
        incarnation: Incarnation,
        host: Rc<dyn Host>,
        stores: StoreParts,
    ) -> Self {
        let memory = Scratch::memory();
        let region = world.driver.expose(memory.clone()).expect("the memory is exposed once");
        let inner = Engine::new(Parts {
            me: Owner { engine: ENGINE, incarnation },
            executor: world.driver.executor(),
            log: world.driver.log(),
            state: world.driver.state(),
            host,
            scratch: Scratch::new(memory, region),
            cache_bytes: 1 << 20,
            memory: halfmoon_host::budget::Budget::new(1 << 30),
            metrics: Arc::default(),
            random: Arc::new(RandomSource::seeded([7; 32])),
            clock_ns: Box::new(|| 0),
            spans: None,
            versions_kept: 1,
            awake_max: crate::AWAKE_MAX,
            move_after_ns: crate::MOVE_AFTER_NS,
            piece_bytes: halfmoon_wire::limits::PIECE_BYTES,
            inline_max_bytes: halfmoon_wire::limits::INLINE_MAX_BYTES,
            secrets_key: "07".repeat(32).parse().ok(),
            stores,
        });

        let mut engine = Self { world, inner, last_request: Cell::new(0) };
        while !engine.inner.is_caught_up() {
            engine.round();
        }
        engine
    }

    /// Deploys functions. No process runs the binary.
    pub fn deploy(&mut self, manifest: &[u8], binary: &[u8]) {
        let deploy = deployment(manifest, binary);
        let deployed: Deployed = self.ask(|reply| Command::Deploy(deploy, reply));
        deployed.expect("the manifest is correct");
    }

    /// Runs one turn of the engine and of its cluster.
    pub fn round(&mut self) {
        self.world.round();
        self.inner.after_turn();
    }

    /// Gives the engine a command, and waits for the answer.
    pub fn ask<T>(&mut self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> T {
        let (reply, mut answer) = oneshot::channel();
        carry_out(&self.inner, command(reply), &mut |_| {});
        for _ in 0..ROUNDS_MAX {
            if let Ok(answer) = answer.try_recv() {
                return answer;
            }
            self.round();
        }
        panic!("no answer came");
    }

    /// A request for a call of a function, which waits for the result.
    #[must_use]
    pub fn request(&self, function: &str, input: &[u8]) -> Invoke {
        self.last_request.update(|last| last + 1);
        Invoke {
            webhook: None,
            id: InstanceId(self.last_request.get()),
            keyed: false,
            is_retry: false,
            within_ns: None,
            known_ids: Vec::new(),
            function: name(function),
            input: input.to_vec(),
            consistency: Consistency::Sequential,
            cursor: SeqNum::ZERO,
            wait: Wait::Result,
            caller: Default::default(),
            start_at_ns: None,
            provenance: Default::default(),
        }
    }
}

/// The command to deploy this binary, with this manifest.
pub(crate) fn deployment(manifest: &[u8], binary: &[u8]) -> Box<DeployBinary> {
    let manifest = Manifest::parse(manifest).expect("the manifest is correct");
    let (version, binary) = (Version::of(binary), Arc::from(binary));
    let namespace = DEFAULT_NAMESPACE.to_owned();
    Box::new(DeployBinary {
        namespace,
        protocol: None,
        reach: None,
        manifest,
        version,
        binary,
        consent: Consent::to_all(LeftBehind::Kept),
    })
}

/// The name of a function in the default namespace.
pub(crate) fn name(function: &str) -> FunctionName {
    FunctionName::parse(function, DEFAULT_NAMESPACE).expect("the name is correct")
}

/// A script returns the next message of a function to its engine. Its arguments are the function's input, and
/// the number of earlier messages.
pub type Script = fn(&Value, u64) -> Message;

/// A host that runs the same script for all functions.
pub struct Scripted(pub Script);

/// Sees what an engine sends to the functions that a script runs.
pub(crate) trait Watcher {
    fn invoked(&self, invocation: &Invocation<'_>);
    fn answered(&self, answer: &Outcome<'_>);
}

/// An invocation that a script runs.
struct ScriptedWorker {
    script: Script,
    watcher: Option<Rc<dyn Watcher>>,
    input: RefCell<Value>,
    /// The number of messages that the function has sent.
    sent: Cell<u64>,
}

impl Host for Scripted {
    fn acquire(self: Rc<Self>, _request: WorkerRequest) -> Acquiring {
        scripted_worker(self.0, None)
    }
}

/// A worker that runs one invocation by a script.
pub(crate) fn scripted_worker(script: Script, watcher: Option<Rc<dyn Watcher>>) -> Acquiring {
    let worker = ScriptedWorker { script, watcher, input: RefCell::default(), sent: Cell::new(0) };
    Box::pin(async { Ok(Rc::new(worker) as Rc<dyn Worker>) })
}

impl Worker for ScriptedWorker {
    fn invoke(&self, invocation: &Invocation<'_>) -> Result<(), WorkerLost> {
        if let Some(watcher) = &self.watcher {
            watcher.invoked(invocation);
        }
        self.input.replace(invocation.input.clone());
        Ok(())
    }

    fn poll_next(&self, _context: &mut Context<'_>) -> Poll<Result<Message, WorkerLost>> {
        let sent = self.sent.replace(self.sent.get() + 1);
        Poll::Ready(Ok((self.script)(&self.input.borrow(), sent)))
    }

    fn reply(&self, _id: u64, answer: &Outcome<'_>) -> Result<(), WorkerLost> {
        if let Some(watcher) = &self.watcher {
            watcher.answered(answer);
        }
        Ok(())
    }

    fn reply_value(
        &self,
        _id: u64,
        _value: &Value,
        _kind: ValueAnswer,
    ) -> Result<bool, WorkerLost> {
        Ok(true)
    }

    fn mark_panicked(&self) {}

    fn arena(&self) -> Option<Rc<dyn Arena>> {
        None
    }
}
