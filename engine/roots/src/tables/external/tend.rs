//! The work that stores need from time to time: exports, prunes, and the question whether they are back. Each
//! store has a task of its own, so a slow one delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_protocol::{Protocol, Stop};
use halfmoon_registry::Claim;
use halfmoon_wire::{SeqNum, broken};

use crate::base::Base;
use crate::base::ops::{Halt, describe};
use crate::base::stores::External;
use crate::base::stores::contract::{Action, Rank, StoreError, Ticket};
use crate::base::stores::link::Link;

/// How long the tombstone of an unlogged table is kept, in ns. No write is that late.
const UNLOGGED_TOMBSTONE_NS: u64 = 3_600_000_000_000;

/// What this engine has last done for a table.
#[derive(Default)]
struct Tended {
    /// The start of the log at the last complete turn.
    start: SeqNum,
    /// The number of the last export, as the store has last told it.
    exports: u64,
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
    let mut tended = BTreeMap::<String, Tended>::new();
    loop {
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
        for claim in claims.into_iter().filter(|claim| claim.owner.cluster == stores.parts.cluster)
        {
            let tended = tended.entry(claim.table.clone()).or_default();
            let table = External { base: &base, claim };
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
        self.note_cells(header).await?; // E12

        let is_others = std::mem::replace(&mut tended.exports, header.exports) != header.exports;
        let start = self.base.log.start();
        if start <= tended.start.max(header.floor) {
            return Ok(());
        }

        let declared = self.base.registry.borrow().declared(&self.claim.table);
        let (floor, below) = match declared.map(|declared| declared.effective()) {
            None => return Ok(()),
            // If another engine exports, this one leaves the work to it.
            Some(Protocol::Auto | Protocol::HalfmoonRead) if is_others => return Ok(()),
            Some(Protocol::Auto | Protocol::HalfmoonRead) => {
                self.export(start, header).await?;
                (start, start) // E3
            }
            Some(Protocol::HalfmoonWrite | Protocol::Boki) if broken!(FloorBeyondSafePoint) => {
                (self.base.log.applied(), self.base.log.applied())
            }
            Some(Protocol::HalfmoonWrite | Protocol::Boki) => (start, start), // E8
            Some(Protocol::Unlogged) => {
                let time_ns = (self.base.clock_ns)().saturating_sub(UNLOGGED_TOMBSTONE_NS);
                (SeqNum::ZERO, SeqNum(time_ns))
            }
        };

        let prune = Action::Prune { floor, below: Rank::at(header.owner.era, below) };
        let exports = self.request(prune).await.map_err(Stop::Ops)?.header.exports;
        *tended = Tended { start, exports };
        Ok(())
    }
}
