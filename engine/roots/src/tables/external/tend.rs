//! The work that stores need from time to time: exports, prunes, and the question whether they are back. Each
//! store has a task of its own, so a slow one delays no other.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_protocol::{Protocol, Stop};
use halfmoon_registry::Claim;
use halfmoon_wire::{SeqNum, broken};
use tokio::sync::Semaphore;

use super::pace::Pace;
use crate::base::Base;
use crate::base::ops::{Halt, describe};
use crate::base::stores::External;
use crate::base::stores::contract::{Action, Header, Rank, StoreError, Ticket};
use crate::base::stores::link::Link;

/// How long the tombstone of an unlogged table is kept, in ns. No write is that late.
const UNLOGGED_TOMBSTONE_NS: u64 = 3_600_000_000_000;
/// The most tables of one store that an engine exports or prunes at once (X4). Each has three puts in memory.
const TABLES_AT_ONCE: usize = 4;
/// The most prunes of a table in a row. They delete millions of tombstones.
const PRUNES_MAX: usize = 1024;
/// A table that is removed is tended in one of this many rounds. Its deletions have to reach the store, and
/// earlier calls may still use it. But its store may also be gone for good, so nothing is reported.
const REMOVED_EVERY_ROUNDS: u64 = 16;

/// What this engine has last done for a table.
#[derive(Default)]
struct Tended {
    /// The start of the log at the last complete turn.
    start: Cell<SeqNum>,
    /// The floor, as the store has last told it.
    floor: Cell<SeqNum>,
    pace: Cell<Pace>,
    /// Whether a task exports or prunes the table, or waits to do so.
    is_busy: Cell<bool>,
}

/// Starts a task for each store. Runs for as long as the engine lives.
pub(crate) async fn run(base: Rc<Base>) {
    let mut started = BTreeSet::new();
    loop {
        base.stores.changed.notified().await;
        let claims = base.registry.borrow().externals();
        for claim in claims {
            let name = (claim.namespace().to_owned(), claim.store.clone());
            if started.contains(&name) {
                continue;
            }
            while base.executor.spawn(tend_store(Rc::clone(&base), Rc::clone(&claim))).is_err() {
                base.executor.sleep(base.stores.parts.tend_every_ns).await;
            }
            started.insert(name);
        }
    }
}

/// Tends all tables that are in the same store as `first`.
async fn tend_store(base: Rc<Base>, first: Rc<Claim>) {
    let (link, stores) = (base.stores.link(&first), &base.stores);
    let mut tended = BTreeMap::<String, Rc<Tended>>::new();
    let places = Rc::new(Semaphore::new(TABLES_AT_ONCE));
    for round in 0..=u64::MAX {
        // The pauses differ, so that one engine is the first to export.
        let every_ns = stores.parts.tend_every_ns;
        base.executor.sleep(every_ns / 2 + base.random.draw() as u64 % every_ns).await;
        if !base.is_caught_up() || base.is_draining() {
            continue;
        }
        // The next request reports a secret that is missing.
        link.read_address(&base).await.ok();

        let mut claims = base.registry.borrow().externals();
        claims.retain(|claim| claim.namespace() == first.namespace() && claim.store == first.store);
        claims.retain(|claim| claim.owner.cluster == stores.parts.cluster);
        let mut has_asked = false;
        for claim in claims {
            let tended = tended.entry(claim.table.clone()).or_default();
            let table = External { base: &base, claim };
            let is_removed = !base.registry.borrow().has_table(&table.claim.table);
            let is_due = !is_removed || round.is_multiple_of(REMOVED_EVERY_ROUNDS);
            // One table is enough to ask whether the store is back.
            if is_due && (!std::mem::replace(&mut has_asked, true) || link.outage().is_none()) {
                table.report(Box::pin(table.tend(&link, tended, &places)).await);
            }
            table.note_backlog(tended.floor.get());
        }
        let age_s = stores.backlog.longest_s(base.now_ns());
        base.metrics.export_age_seconds.store(age_s, Ordering::Relaxed);
    }
}

impl External<'_> {
    /// Looks at the table. If the log was trimmed since its last turn, this starts a task for the next one.
    async fn tend(
        &self,
        link: &Link,
        tended: &Rc<Tended>,
        places: &Rc<Semaphore>,
    ) -> Result<(), Halt> {
        let failed = |error: StoreError| Stop::Ops(self.error(&error));
        let action = match link.outage() {
            // This prune writes, and changes nothing.
            Some(_) => Action::Prune { floor: SeqNum::ZERO, below: Rank::at(0, SeqNum::ZERO) },
            None => Action::Look,
        };
        let header = self.probe(action, Ticket::default()).await.map_err(failed)?.header;
        if tended.floor.replace(header.floor) > header.floor {
            // A new era has begun, whose floor has yet to be raised.
            tended.start.take();
        }
        self.note_cells(header).await?; // E12

        if tended.is_busy.get() || self.base.log.start() <= tended.start.get().max(header.floor) {
            return Ok(());
        }
        let (base, claim) = (Rc::clone(self.base), Rc::clone(&self.claim));
        let (own, places) = (Rc::clone(tended), Rc::clone(places));
        let turn = async move {
            let (_place, table) = (places.acquire().await, External { base: &base, claim });
            table.report(Box::pin(table.take_turn(header, &own)).await);
            own.is_busy.set(false);
        };
        tended.is_busy.set(self.base.executor.spawn(turn).is_ok());
        Ok(())
    }

    /// Exports and prunes the table up to the start of the log.
    async fn take_turn(&self, header: Header, tended: &Tended) -> Result<(), Halt> {
        let start = self.base.log.start();
        let declared = self.base.registry.borrow().declared(&self.claim.table);
        let (floor, below) = match declared.map(|declared| declared.effective()) {
            None => return Ok(()),
            Some(Protocol::Auto | Protocol::HalfmoonRead) => {
                let mut pace = tended.pace.get();
                let is_exported = self.export_if_free(start, header, &mut pace).await;
                tended.pace.set(pace);
                if !is_exported? {
                    return Ok(());
                }
                (start, start) // E3
            }
            Some(Protocol::HalfmoonWrite | Protocol::Boki) if broken!(FloorBeyondSafePoint) => {
                (self.base.log.applied(), self.base.log.applied())
            }
            Some(Protocol::HalfmoonWrite | Protocol::Boki) => (start, start), // E8
            Some(Protocol::Unlogged) => {
                let now_ns = self.base.cluster_time_ns().min((self.base.clock_ns)());
                (SeqNum::ZERO, SeqNum(now_ns.saturating_sub(UNLOGGED_TOMBSTONE_NS)))
            }
        };

        let prune = Action::Prune { floor, below: Rank::at(header.owner.era, below) };
        for _ in 0..PRUNES_MAX {
            if !self.request(prune.clone()).await.map_err(Stop::Ops)?.has_more {
                break;
            }
        }
        tended.start.set(start);
        Ok(())
    }

    /// Exports the table, unless another engine does (X3). Returns whether it has done so.
    async fn export_if_free(
        &self,
        upto: SeqNum,
        seen: Header,
        pace: &mut Pace,
    ) -> Result<bool, Halt> {
        let (noted, begun) = (self.noted_exports().await?, self.begun_exports().await?);
        let turn_ns = self.base.stores.parts.tend_every_ns;
        let is_free = pace.may_export(begun, noted, self.base.now_ns(), turn_ns);
        if is_free {
            Box::pin(self.export(upto, seen, pace)).await?;
        }
        Ok(is_free)
    }

    fn note_backlog(&self, floor: SeqNum) {
        let (base, table) = (self.base, &self.claim.table);
        let registry = base.registry.borrow();
        let is_exported = registry.has_table(table)
            && registry.declared(table).is_some_and(|it| it.is_exported());
        let waits_at = (is_exported && floor < base.log.start()).then_some(floor);
        base.stores.backlog.note(table, waits_at, base.now_ns());
    }

    fn report(&self, outcome: Result<(), Halt>) {
        if let Err(stop) = outcome {
            let (table, why) = (&self.claim.table, describe(&stop));
            tracing::debug!(table, why, "an external table is left for the next turn");
        }
    }
}
