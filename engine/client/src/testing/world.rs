//! An engine's client with all nodes that it talks to, in virtual time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use halfmoon_reactor::{Options as ReactorOptions, Reactor, SharedReactor};
use halfmoon_tcp::Tcp;
use halfmoon_wire::{Incarnation, NodeId, Role, Versions};

use super::log::LogHandle;
use super::sequencer::Sequencer;
use super::storage::Storage;
use super::{
    CLUSTER, ENGINE, FIRST_SEQUENCER, INCARNATION, MEMBERS, NEW_MEMBER, SECOND_SEQUENCER, SharedLog,
};
use crate::{Addresses, Directory, Driver, FixedDirectory, Limits, Options};

/// The virtual time that one round takes, in ns.
const ROUND_NS: u64 = 1_000_000;
/// The most rounds that a test waits for something. After that, the test fails.
const ROUNDS_MAX: usize = 60_000;

type SharedDirectory = Rc<RefCell<FixedDirectory>>;

/// The directory of the client. The test can change it while the client runs.
pub struct TestDirectory {
    shared: SharedDirectory,
    /// How often the client has asked.
    asked: Rc<Cell<usize>>,
    /// Whether look-ups have no result.
    is_mute: Rc<Cell<bool>>,
}

impl Directory for TestDirectory {
    fn ask(&mut self) {
        self.asked.set(self.asked.get() + 1);
        self.shared.borrow_mut().ask();
    }

    fn poll(&mut self) -> Option<Addresses> {
        if self.is_mute.get() { None } else { self.shared.borrow_mut().poll() }
    }
}

/// The number of the storage node with this index. [`MEMBERS`] and [`NEW_MEMBER`] are the first four.
fn storage_node(index: usize) -> NodeId {
    NodeId(u32::try_from(index + 1).unwrap())
}

/// Starts a client.
fn start_client(
    reactor: &SharedReactor,
    directory: TestDirectory,
    (node, incarnation): (NodeId, Incarnation),
    limits: Limits,
    now_ns: u64,
) -> Driver<Tcp, TestDirectory> {
    let mut options = Options::new(CLUSTER, Role::Engine, node, incarnation);
    options.limits = limits;
    Driver::new(Tcp::new(reactor.clone()), directory, &options, now_ns)
}

/// Answers a greeting with the same bytes, except for the version.
fn greet_in_another_version(stream: io::Result<TcpStream>) -> io::Result<()> {
    /// The length of a frame's header. The body follows.
    const HEADER_BYTES: usize = 24;
    /// The place of the body's length in the frame.
    const LEN_AT: usize = 16;
    /// The place of the version in the frame.
    const VERSION_AT: usize = 28;

    let mut stream = stream?;
    let mut greeting = vec![0; HEADER_BYTES];
    stream.read_exact(&mut greeting)?;
    let len = greeting[LEN_AT];
    greeting.resize(HEADER_BYTES + usize::from(len), 0);
    stream.read_exact(&mut greeting[HEADER_BYTES..])?;
    greeting[VERSION_AT] ^= 0xff;
    stream.write_all(&greeting)?;
    // Waits until the other side hangs up.
    stream.read_to_end(&mut greeting).map(drop)
}

/// The client under test, and its cluster. A killed node is `None`.
pub struct World {
    reactor: SharedReactor,
    pub log: LogHandle,
    pub sequencer: Option<Sequencer>,
    /// A second sequencer. It is a standby until [`World::promote_standby`].
    pub standby: Option<Sequencer>,
    pub storage: Vec<Option<Storage>>,
    pub driver: Driver<Tcp, TestDirectory>,
    directory: SharedDirectory,
    /// How often the client has asked the directory.
    pub asked: Rc<Cell<usize>>,
    /// Whether look-ups in the directory have no result.
    pub is_mute: Rc<Cell<bool>>,
    pub now_ns: u64,
    /// The virtual time that passes in a round.
    pub round_ns: u64,
}

impl World {
    pub fn new() -> Self {
        Self::with(|_| {}, Limits::default())
    }

    /// A world with this many members. [`World::replace_third`] works only with three.
    pub fn with_members(count: usize) -> Self {
        let members: Vec<_> = (0..count).map(storage_node).collect();
        Self::with(|log| log.members = Some(members), Limits::default())
    }

    /// A world whose log was prepared before the first epoch began.
    pub fn with(prepare: impl FnOnce(&mut SharedLog), limits: Limits) -> Self {
        let reactor = Reactor::shared(ReactorOptions::default()).unwrap();
        let log = LogHandle::default();
        prepare(&mut log.borrow_mut());
        log.borrow_mut().open();
        let members = log.borrow().present_members();
        let storage: Vec<_> =
            members.iter().map(|node| Some(Storage::new(&reactor, *node, &log))).collect();

        let directory = SharedDirectory::default();
        let asked = Rc::<Cell<usize>>::default();
        let is_mute = Rc::<Cell<bool>>::default();
        let shared = TestDirectory {
            shared: directory.clone(),
            asked: asked.clone(),
            is_mute: is_mute.clone(),
        };

        let driver = start_client(&reactor, shared, (ENGINE, INCARNATION), limits, 0);
        let sequencer = Some(Sequencer::new(&reactor, FIRST_SEQUENCER, &log));
        let (standby, now_ns) = (None, 0);
        let mut world = Self {
            reactor,
            log,
            sequencer,
            standby,
            storage,
            driver,
            directory,
            asked,
            is_mute,
            now_ns,
            round_ns: ROUND_NS,
        };

        world.publish();
        world
    }

    /// Puts the present addresses of all nodes into the directory.
    fn publish(&mut self) {
        let mut directory = self.directory.borrow_mut();
        let mut sequencers = std::mem::take(&mut directory.addresses.sequencers);
        for (node, sequencer) in
            [(FIRST_SEQUENCER, &self.sequencer), (SECOND_SEQUENCER, &self.standby)]
        {
            if let Some(sequencer) = sequencer {
                sequencers.retain(|(known, _)| *known != node);
                sequencers.push((node, sequencer.address.clone()));
            }
        }

        let nodes = (0..self.storage.len()).map(storage_node);
        let storage = nodes.zip(&self.storage).map(|(node, storage)| {
            let address = storage.as_ref().map(|storage| storage.address.clone());
            (node, address)
        });
        let storage = storage.collect();
        let version = Versions::OURS.newest();
        directory.addresses = Addresses { sequencers, storage, marked: Vec::new(), version };
    }

    /// Ends the engine abruptly, without a last message. Another engine, or a later incarnation, takes its
    /// place.
    pub fn replace_engine(&mut self, engine: (NodeId, Incarnation)) {
        let limits = Limits::default();
        let directory = TestDirectory {
            shared: self.directory.clone(),
            asked: self.asked.clone(),
            is_mute: self.is_mute.clone(),
        };
        self.driver = start_client(&self.reactor, directory, engine, limits, self.now_ns);
    }

    /// Starts the client of a second engine. The test runs its turns.
    pub fn other_engine(&self, node: NodeId) -> Driver<Tcp, FixedDirectory> {
        let directory = FixedDirectory::new(self.directory.borrow().addresses.clone());
        let options = Options::new(CLUSTER, Role::Engine, node, INCARNATION);
        Driver::new(Tcp::new(self.reactor.clone()), directory, &options, self.now_ns)
    }

    /// Ends the sequencer's process, with all its lanes.
    pub fn kill_sequencer(&mut self) {
        self.sequencer = None;
    }

    /// Starts another sequencer at another address, and opens an epoch for it.
    pub fn start_sequencer(&mut self) {
        self.log.borrow_mut().open();
        self.sequencer = Some(Sequencer::new(&self.reactor, FIRST_SEQUENCER, &self.log));
        self.publish();
    }

    /// Starts another sequencer as a standby.
    pub fn start_standby(&mut self) {
        let mut standby = Sequencer::new(&self.reactor, SECOND_SEQUENCER, &self.log);
        standby.recovering = true;
        self.standby = Some(standby);
        self.publish();
    }

    /// Opens an epoch for the standby.
    pub fn promote_standby(&mut self) {
        self.log.borrow_mut().open();
        self.standby.as_mut().unwrap().recover();
    }

    pub fn kill_storage(&mut self, index: usize) {
        self.storage[index] = None;
    }

    pub fn start_storage(&mut self, index: usize) {
        self.storage[index] = Some(Storage::new(&self.reactor, storage_node(index), &self.log));
        self.publish();
    }

    /// Replaces the third storage node by another one, with the next epoch.
    pub fn replace_third(&mut self) {
        self.kill_sequencer();
        self.storage.push(Some(Storage::new(&self.reactor, NEW_MEMBER, &self.log)));
        let [first, second, _] = MEMBERS;
        self.log.borrow_mut().members = Some(vec![first, second, NEW_MEMBER]);
        self.start_sequencer();
        let epochs = self.driver.metrics().epochs;
        self.until("the new members", |world| world.driver.metrics().epochs > epochs);
    }

    /// Starts a node with another lane version in the place of a storage node. The receiver gets a message
    /// for each greeting.
    pub fn start_other_release(&mut self, index: usize) -> Receiver<()> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (tell, told) = channel();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if greet_in_another_version(stream).is_ok() && tell.send(()).is_err() {
                    return;
                }
            }
        });

        self.publish();
        self.directory.borrow_mut().addresses.storage[index].1 = Some(address);
        told
    }

    /// The storage node with this index, which must be running.
    pub fn node(&mut self, index: usize) -> &mut Storage {
        self.storage[index].as_mut().unwrap()
    }

    pub fn sequencer(&mut self) -> &mut Sequencer {
        self.sequencer.as_mut().unwrap()
    }

    /// Runs one turn of the client and of each node.
    pub fn round(&mut self) {
        self.now_ns += self.round_ns;
        self.log.borrow_mut().clock_ns += self.round_ns;
        let pace = self.driver.turn(self.now_ns);
        for sequencer in self.sequencer.iter_mut().chain(&mut self.standby) {
            sequencer.turn();
        }
        for storage in self.storage.iter_mut().flatten() {
            storage.turn();
        }
        let wait = if pace.busy { Duration::ZERO } else { Duration::from_micros(100) };
        self.reactor.borrow_mut().wait(wait).unwrap();
    }

    pub fn rounds(&mut self, count: usize) {
        for _ in 0..count {
            self.round();
        }
    }

    /// Runs rounds until `done` returns true. `what` says what the test waits for.
    pub fn until(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..ROUNDS_MAX {
            if done(self) {
                return;
            }
            self.round();
        }
        panic!("timed out while waiting for {what}");
    }

    /// Runs a task to its end.
    pub fn run<T: 'static>(&mut self, task: impl Future<Output = T> + 'static) -> T {
        let result = self.start(task);
        self.until("the end of a task", |_| result.borrow().is_some());
        result.take().unwrap()
    }

    /// Starts a task. Returns a cell in which its result will be stored.
    pub fn start<T: 'static>(
        &mut self,
        task: impl Future<Output = T> + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let slot: Rc<RefCell<Option<T>>> = Rc::default();
        let result = slot.clone();
        let task = async move { *result.borrow_mut() = Some(task.await) };
        self.driver.executor().spawn(task).unwrap();
        slot
    }

    /// Waits until the client has all its lanes and can append.
    pub fn ready(&mut self) {
        self.until("an open epoch", |world| world.driver.log().is_open());
        self.until("all lanes", |world| {
            world.storage.iter().flatten().all(|storage| !storage.lanes.is_empty())
        });
        self.rounds(5);
    }

    /// The time `ms` milliseconds from now, in ns.
    pub fn deadline(&self, ms: u64) -> u64 {
        self.now_ns + ms * 1_000_000
    }

    /// The local id of each record in the log that an engine has appended.
    pub fn append_ids(&self) -> Vec<u64> {
        self.log
            .borrow()
            .records
            .iter()
            .map(|record| record.origin.local.0)
            .filter(|local| *local > 0)
            .collect()
    }

    /// The number of different local ids in the log.
    pub fn distinct_appends(&self) -> usize {
        self.append_ids().into_iter().collect::<BTreeSet<_>>().len()
    }
}
