//! Clients that use the log and the state store without functions. The checks see every request and every
//! answer.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use halfmoon_roots::{Engine, Scratch};
use halfmoon_wire::SeqNum;

use crate::check::Judge;
use crate::check::log::History;
use crate::check::registers::Registers;
use crate::host::engine::{EngineProcess, Work};
use crate::plan::Plan;
use crate::random::{Concern, Random};
use crate::shared::Shared;
use crate::time::MILLI;

/// The clients of all engines.
pub(crate) struct LogWork {
    pub(super) shared: Rc<Shared>,
    pub(super) judge: Judge,
    pub(super) history: Rc<RefCell<History>>,
    pub(super) registers: RefCell<Registers>,
    pub(super) plan: Plan,
    seed: u64,
    /// Whether clients begin nothing new.
    is_stopped: Cell<bool>,
    /// The number of clients that run.
    running: Cell<usize>,
    /// Whether all cells and stored values were read once more at the end.
    is_verified: Cell<bool>,
    /// The number of the last write to the state store. Each write has a number of its own.
    pub(super) last_write: Cell<u128>,
    /// The stored values that were put. Clients read them later.
    pub(super) values: RefCell<Vec<u128>>,
    /// The numbers of the writes to cells that are written only once. The number is also the cell's key.
    pub(super) single_writes: RefCell<Vec<u128>>,
}

/// The initial cursors of all operations that are under way on one process of an engine. The engine's safe
/// point does not pass the least of them.
#[derive(Clone, Default)]
pub(super) struct Horizons {
    /// How many operations hold each position.
    held: Rc<RefCell<BTreeMap<SeqNum, usize>>>,
    /// Whether this process has caught up with the end of the log at least once.
    has_caught_up: Rc<Cell<bool>>,
}

/// The initial cursor of one operation. Until it is dropped, the safe point does not pass it.
pub(super) struct Horizon {
    horizons: Horizons,
    seq: SeqNum,
}

/// Counts a client as long as it runs.
struct RunningClient(Rc<LogWork>);

/// What a client does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    /// Appends to the log, reads it, and uses the state store.
    Appends,
    /// Reads the log, and uses the state store.
    AppendsNothing,
    /// Reads the log.
    ReadsLog,
    /// Writes cells, deletes them, and lists those of all engines.
    ListsCells,
}

impl LogWork {
    pub(crate) fn new(seed: u64, shared: Rc<Shared>, judge: Judge, plan: Plan) -> Rc<Self> {
        let history = History::new(shared.clone(), judge.clone());
        let registers = Registers::new(shared.clone(), judge.clone());
        Rc::new(Self {
            shared,
            judge,
            history: Rc::new(RefCell::new(history)),
            registers: RefCell::new(registers),
            plan,
            seed,
            is_stopped: Cell::default(),
            running: Cell::default(),
            is_verified: Cell::default(),
            last_write: Cell::default(),
            values: RefCell::default(),
            single_writes: RefCell::default(),
        })
    }

    /// Does one operation after another, until the work is stopped or the engine has ended.
    async fn run_client(
        &self,
        process: &EngineProcess,
        horizons: &Horizons,
        kind: ClientKind,
        mut random: Random,
    ) {
        let mut think_ns = self.plan.think_ns;
        if kind == ClientKind::ReadsLog {
            think_ns = 4 * think_ns + MILLI;
        }

        let mut written = VecDeque::new();
        while !self.is_stopped.get() {
            process.executor.sleep(random.skewed(0..=think_ns)).await;
            let reads_log = match kind {
                ClientKind::Appends | ClientKind::ListsCells => false,
                ClientKind::AppendsNothing => random.chance(500_000),
                ClientKind::ReadsLog => true,
            };

            let is_alive = if reads_log {
                self.read_log(process, &mut random).await
            } else if kind == ClientKind::Appends {
                self.operate(process, horizons, &mut random).await
            } else if kind == ClientKind::ListsCells {
                self.delete_or_list(process, horizons, &mut written, &mut random).await
            } else {
                self.use_state_store(process, horizons, &mut random).await
            };
            if !is_alive {
                return;
            }
        }
    }
}

impl Work for LogWork {
    fn begin(self: Rc<Self>, process: &EngineProcess, _scratch: Scratch) -> Option<Rc<Engine>> {
        let (history, before) = (self.history.clone(), Cell::new(None));
        process.log.on_apply(move |record| {
            history.borrow_mut().apply(before.replace(Some(record.seq())), &record);
        });

        if self.is_stopped.get() {
            return None;
        }

        // There are two extra clients, which append nothing. So something still happens while all appends
        // wait. The last one only reads the log, so it does not wait for the state store either.
        let mut kinds = vec![ClientKind::Appends; self.plan.clients];
        kinds.extend([ClientKind::AppendsNothing, ClientKind::ReadsLog]);
        kinds.extend(self.plan.lists_cells.then_some(ClientKind::ListsCells));

        let horizons = Horizons::default();
        for (client, kind) in kinds.into_iter().enumerate() {
            let salt =
                ((process.number as u64) << 48 | (client as u64) << 32) + process.incarnation.0;
            let random = Random::new(self.seed, Concern::Workload, salt);
            let (running, horizons) = (RunningClient::new(Rc::clone(&self)), horizons.clone());
            let own_process = process.clone();
            let task = async move {
                let work = &running.0;
                work.run_client(&own_process, &horizons, kind, random).await;
            };
            assert!(process.executor.spawn(task).is_ok(), "an engine has few clients");
        }

        None
    }

    fn stop(&self) {
        self.is_stopped.set(true);
    }

    fn running(&self) -> usize {
        self.running.get()
    }

    fn verify(self: Rc<Self>, process: &EngineProcess) {
        let (work, engine) = (Rc::clone(&self), process.clone());
        let task = async move {
            if work.read_all(&engine).await {
                work.is_verified.set(true);
            }
        };
        assert!(process.executor.spawn(task).is_ok(), "an engine has few tasks");
    }

    fn is_verified(&self) -> bool {
        self.is_verified.get()
    }

    fn history(&self) -> Rc<RefCell<History>> {
        self.history.clone()
    }

    fn operations(&self) -> u64 {
        self.registers.borrow().operations()
    }
}

impl Horizons {
    /// Waits until this process has applied the log up to its end, unless it has done so before. Returns
    /// `false` if the engine has ended.
    pub(super) async fn catch_up_once(&self, process: &EngineProcess) -> bool {
        if !self.has_caught_up.get() {
            self.has_caught_up.set(process.log.catch_up().await.is_ok());
        }
        self.has_caught_up.get()
    }

    /// Begins an operation. Its initial cursor is the position up to which the engine has applied the log.
    pub(super) fn hold(&self, process: &EngineProcess) -> Horizon {
        let seq = process.log.applied();
        *self.held.borrow_mut().entry(seq).or_default() += 1;
        let held = Rc::clone(&self.held);
        process.log.set_least_horizon(move || held.borrow().keys().next().copied());
        Horizon { horizons: self.clone(), seq }
    }
}

impl Horizon {
    pub(super) fn seq(&self) -> SeqNum {
        self.seq
    }
}

impl Drop for Horizon {
    fn drop(&mut self) {
        let mut horizons = self.horizons.held.borrow_mut();
        if let Some(count) = horizons.get_mut(&self.seq) {
            *count -= 1;
            if *count == 0 {
                horizons.remove(&self.seq);
            }
        }
    }
}

impl RunningClient {
    fn new(work: Rc<LogWork>) -> Self {
        work.running.set(work.running.get() + 1);
        Self(work)
    }
}

impl Drop for RunningClient {
    fn drop(&mut self) {
        self.0.running.set(self.0.running.get() - 1);
    }
}
