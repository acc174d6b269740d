//! The work that stores need from time to time: exports, prunes, and the question whether they are back. Each
//! store has a task of its own, so a slow one delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_protocol::{Protocol, Stop};
use halfmoon_registry::Claim;
use halfmoon_wire::{SeqNum, broken};

use super::External;
use super::contract::{Action, Rank, StoreError, Ticket};
use super::link::Link;
use crate::data::describe;
use crate::engine::Engine;
use crate::session::Halt;

/// How long the tombstone of an unlogged table is kept, in ns. No write is that late.
const UNLOGGED_TOMBSTONE_NS: u64 = 3_600_000_000_000;

/// What this engine has last done for a table.
#[derive(Default)]
struct Tended {
    /// The start of the log at the last complete turn.
    start: SeqNum,
    /// The number of exports that the store has last told.
    exports: u64,
}

/// Starts a task for each store. Runs for as long as the engine lives.
pub(crate) async fn run(engine: Rc<Engine>) {
    let mut started = BTreeSet::new();
    loop {
        engine.stores.changed.notified().await;
        let claims = engine.registry.borrow().externals();
        for claim in claims {
            let name = (claim.namespace().to_owned(), claim.store.clone());
            if started.contains(&name) {
                continue;
            }
            while engine.executor.spawn(tend_store(Rc::clone(&engine), Rc::clone(&claim))).is_err()
            {
                engine.executor.sleep(engine.stores.parts.tend_every_ns).await;
            }
            started.insert(name);
        }
    }
}

/// Tends all tables that are in the same store as `first`.
async fn tend_store(engine: Rc<Engine>, first: Rc<Claim>) {
    let (link, stores) = (engine.stores.link(&first), &engine.stores);
    let mut tended = BTreeMap::<String, Tended>::new();
    loop {
        // The pauses differ, so that one engine is the first to export.
        let every_ns = stores.parts.tend_every_ns;
        engine.executor.sleep(every_ns / 2 + engine.random.draw() as u64 % every_ns).await;
        if !engine.is_caught_up() || engine.is_draining() {
            continue;
        }
        // The next request reports a secret that is missing.
        link.read_address(&engine).await.ok();

        let mut claims = engine.registry.borrow().externals();
        claims.retain(|claim| claim.namespace() == first.namespace() && claim.store == first.store);
        for claim in claims.into_iter().filter(|claim| claim.owner.cluster == stores.parts.cluster)
        {
            let tended = tended.entry(claim.table.clone()).or_default();
            let table = External { engine: &engine, claim };
            if let Err(stop) = Box::pin(table.tend(&link, tended)).await {
                let (table, why) = (&table.claim.table, describe(&stop));
                tracing::debug!(table, why, "an external table is left for the next turn");
            }
            if link.outage().is_some() {
                break;
            }
        }
    }
}

impl External<'_> {
    async fn tend(&self, link: &Link, tended: &mut Tended) -> Result<(), Halt> {
        let failed = |error: StoreError| Stop::Ops(self.error(&error));
        let action = match link.outage() {
            // This prune writes, and changes nothing.
            Some(_) => Action::Prune { floor: SeqNum::ZERO, below: Rank::at(0, SeqNum::ZERO) },
            None => Action::Look,
        };
        let header = self.probe(action, Ticket::default()).await.map_err(failed)?.header;
        self.note_progress(header.exports).await?; // E12

        let is_others = std::mem::replace(&mut tended.exports, header.exports) != header.exports;
        let start = self.engine.log.start();
        if start <= tended.start.max(header.floor) {
            return Ok(());
        }

        let declared = self.engine.registry.borrow().declared(&self.claim.table);
        let (floor, below) = match declared.map(|declared| declared.effective()) {
            None => return Ok(()),
            // If another engine exports, this one leaves the work to it.
            Some(Protocol::Auto | Protocol::HalfmoonRead) if is_others => return Ok(()),
            Some(Protocol::Auto | Protocol::HalfmoonRead) => {
                self.export(start).await?;
                (start, start) // E3
            }
            Some(Protocol::HalfmoonWrite | Protocol::Boki) if broken!(FloorBeyondSafePoint) => {
                (self.engine.log.applied(), self.engine.log.applied())
            }
            Some(Protocol::HalfmoonWrite | Protocol::Boki) => (start, start), // E8
            Some(Protocol::Unlogged) => {
                let time_ns = (self.engine.clock_ns)().saturating_sub(UNLOGGED_TOMBSTONE_NS);
                (SeqNum::ZERO, SeqNum(time_ns))
            }
        };

        let prune = Action::Prune { floor, below: Rank::at(header.owner.era, below) };
        let exports = self.request(prune).await.map_err(Stop::Ops)?.header.exports;
        *tended = Tended { start, exports };
        Ok(())
    }
}
