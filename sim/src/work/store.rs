//! The store of external tables. It is slow, is away now and then, loses answers, and carries out requests
//! long after their engines have given up.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_client::Executor;
use halfmoon_roots::stores::contract::{Action, Answer, Answering, Request, Store, StoreError};
use halfmoon_roots::stores::memory::Memory;
use halfmoon_wire::{RecordRef, SeqNum};

use super::second_store::{self, SecondStore};
use crate::check::Judge;
use crate::check::external::ExternalLedger;
use crate::check::waits::Finding;
use crate::random::{Concern, Random};
use crate::shared::Shared;
use crate::time::{MICRO, MILLI};

/// The chance, in millionths, that an outage begins with a request.
const OUTAGE_CHANCE: u64 = 2_000;
/// The chance, in millionths, that a connection breaks. Its request is still carried out, at some time.
const BROKEN_CHANCE: u64 = 40_000;
/// The chance, in millionths, that a request or its answer takes long.
const SLOW_CHANCE: u64 = 50_000;

/// The database of a run, and the way to a second one.
pub(super) struct Database {
    shared: Rc<Shared>,
    judge: Judge,
    ledger: RefCell<ExternalLedger>,
    memory: Memory,
    state: RefCell<State>,
    pub(super) second: SecondStore,
}

struct State {
    random: Random,
    has_faults: bool,
    /// The end of the last outage, in ns.
    away_until_ns: u64,
    /// The requests of broken connections, by the time at which they are carried out.
    late: BTreeMap<u64, Request>,
}

/// The connections of one engine's process.
pub(super) struct Connections {
    pub(super) database: Rc<Database>,
    pub(super) executor: Executor,
}

impl Database {
    pub(super) fn new(
        seed: u64,
        shared: Rc<Shared>,
        judge: Judge,
        ledger: ExternalLedger,
    ) -> Rc<Self> {
        let random = Random::new(seed, Concern::Store, 0);
        let state = State { random, has_faults: true, away_until_ns: 0, late: BTreeMap::new() };
        let (ledger, state) = (RefCell::new(ledger), RefCell::new(state));
        Rc::new(Self {
            shared,
            judge,
            ledger,
            memory: Memory::default(),
            state,
            second: SecondStore::default(),
        })
    }

    /// Judges the next record of the log. `safe_point` is the last one that any engine has applied.
    pub(super) fn judge_record(&self, record: &RecordRef<'_>, safe_point: SeqNum) {
        // A later safe point may have been trimmed before any engine applied it.
        let safe_point = safe_point.max(self.shared.folded_by_quorum());
        self.report(self.ledger.borrow_mut().judge_record(record, safe_point));
        self.report(self.second.judge_record(record));
    }

    pub(super) fn end_faults(&self) {
        self.state.borrow_mut().has_faults = false;
    }

    /// The time that a request or an answer is on its way, in ns.
    fn draw_delay_ns(&self) -> u64 {
        let random = &mut self.state.borrow_mut().random;
        let longest_ns = if random.chance(SLOW_CHANCE) { 40 * MILLI } else { 500 * MICRO };
        random.within(20 * MICRO..=longest_ns)
    }

    /// Takes a request that has arrived. Returns it if it is carried out now, and answered.
    fn accept(&self, request: Request) -> Option<Request> {
        let now_ns = self.shared.now();
        let State { random, has_faults, away_until_ns, late } = &mut *self.state.borrow_mut();
        while let Some(due) = late.first_entry().filter(|due| *due.key() <= now_ns) {
            self.carry_out(due.remove()).ok();
        }

        if *has_faults && random.chance(OUTAGE_CHANCE) {
            *away_until_ns = now_ns + random.skewed(MILLI..=150 * MILLI);
        }
        if now_ns < *away_until_ns {
            return None;
        }
        if *has_faults && random.chance(BROKEN_CHANCE) {
            late.insert(now_ns + random.skewed(1..=400 * MILLI), request);
            return None;
        }
        Some(request)
    }

    /// Carries out a request, and judges what it has changed.
    fn carry_out(&self, request: Request) -> Result<Answer, StoreError> {
        let answer = self.memory.carry_out(request.clone())?;
        let (Request { table, owner, action, .. }, mut ledger) =
            (request, self.ledger.borrow_mut());

        if let Action::Put { rows, .. } = action {
            for row in rows {
                let get = Request::new(&table, owner, Action::Get(row.key));
                let row = self.memory.carry_out(get)?.row.expect("a put leaves a row");
                self.report(ledger.judge_row(&table, &row));
            }
        } else if let Action::Prune { .. } = action {
            let start = self.shared.folded_by_quorum();
            self.report(ledger.judge_floor(&table, answer.header.floor, start));
        }
        Ok(answer)
    }

    fn report(&self, found: Result<(), Finding>) {
        if let Err((rule, what)) = found {
            self.judge.report(self.shared.now(), rule, what);
        }
    }
}

impl Store for Connections {
    fn send(&self, address: &[u8], request: Request) -> Answering {
        let is_for_second = address == second_store::NAME.as_bytes();
        let (database, executor) = (Rc::clone(&self.database), self.executor.clone());
        Box::pin(async move {
            executor.sleep(database.draw_delay_ns()).await;
            if database.shared.now() < database.state.borrow().away_until_ns {
                return Err(StoreError::Unavailable("the connection is refused".to_owned()));
            }
            let answer = if is_for_second {
                database.second.answer(request)
            } else {
                request.ticket.punch()?;
                match database.accept(request) {
                    Some(request) => database.carry_out(request),
                    None => Err(StoreError::Unavailable("the connection is lost".to_owned())),
                }
            };
            executor.sleep(database.draw_delay_ns()).await;
            answer
        })
    }
}
