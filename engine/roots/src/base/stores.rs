//! *External tables*: tables whose objects are rows in a database outside the cluster, their *store*.
//!
//! If a table's protocol has cells, the row is the cell. Under `halfmoon-read`, writes are records as ever,
//! and are folded into bases. An engine *exports* each base: it puts the row, and then *evicts* the object,
//! by a record that deletes it in the cluster. [`halfmoon_protocol::external`] has the part of the protocols.
//!
//! - E1. Only bases are exported. So no row is newer than the cursor of a running call. They come from a node
//!   that has folded the log up to its start. So no write is missing between the base and the index.
//! - E2. An object is evicted only when its row is durable.
//! - E3. A row keeps the write with the highest rank. An export is dated by the start of the log, and refused
//!   below the floor. The floor is the date of the last complete export.
//! - E4. A deletion stays in the cluster until it is exported.
//! - E5. A reader asks the cluster first, and then the store.
//! - E6. A row that is newer than the cursor is "too old". So is no row, if the floor is above the cursor.
//! - E7. An object is evicted only if it was not written after the exported base.
//! - E8. The put of a cell is dated by its cursor, and refused below the floor. The floor never passes the
//!   safe point, and only tombstones below the floor are deleted.
//! - E9. The store checks the owner in every request.
//! - E10. The log names the owner, too. So a restored cluster does not use what it has of the table.
//! - E11. An adoption first shuts the earlier owner out. Then it exports and evicts all that the cluster has,
//!   with the old ranks, except what is below the floor. Only then does the era rise. What was evicted
//!   is not exported in the new era. Calls from before the adoption are parked when they use the table.
//! - E12. An export takes a number from the log, and the store keeps the highest number. The log then notes
//!   that number, unless a later export has begun. Only a noted export evicts. The store checks the noted
//!   number in every request, so a store that has gone back is refused. Puts of cells are followed by an
//!   export without rows.
//! - E13. A put that no try has sent is not made, and never will be. So its root can be suspended.
//! - E14. A restore brings the header back before the rows. So a store ties the two together, and refuses a
//!   table until it has all rows again.
//! - E15. A read may check only one shard. So only a look ends a refusal, and only one that has begun after
//!   it. A refusal also removes the cached rows, because some may have been read too late.

mod backlog;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
pub mod contract;
pub(crate) mod link;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod progress;
mod rows;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_host::sync::Notify;
use halfmoon_registry::{Claim, Owner};
use halfmoon_wire::{SeqNum, broken};

use crate::base::Base;
use crate::base::ops::OpsError;
use backlog::Backlog;
use contract::{Action, Answer, Request, Store, StoreError, Ticket};
use link::Link;
use progress::Progress;

/// What an engine needs for external tables.
pub struct StoreParts {
    /// Carries out requests.
    pub store: Rc<dyn Store>,
    /// The id of the engine's cluster.
    pub cluster: u128,
    /// The pause between two exports or prunes of a table, in ns.
    pub tend_every_ns: u64,
}

/// What an engine knows of stores, besides what the log says.
pub(crate) struct Stores {
    pub(crate) parts: StoreParts,
    /// The link to each store, by the namespace and the name of its secret. The number of external tables
    /// bounds this map, and the next one.
    links: RefCell<BTreeMap<String, Rc<Link>>>,
    /// The tables that their store has last refused, each with the owner that has asked, and the refusal.
    refused: RefCell<BTreeMap<String, (Owner, StoreError)>>,
    progress: Progress,
    pub(crate) backlog: Backlog,
    /// Notified when the registry changes.
    pub(crate) changed: Notify,
}

/// An external table, as the registry has it at one moment.
pub(crate) struct External<'a> {
    pub(crate) base: &'a Rc<Base>,
    pub(crate) claim: Rc<Claim>,
}

impl Stores {
    pub(crate) fn new(parts: StoreParts) -> Self {
        let (links, refused, progress, backlog) = Default::default();
        Self { parts, links, refused, progress, backlog, changed: Notify::default() }
    }

    pub(crate) fn link(&self, claim: &Claim) -> Rc<Link> {
        let (namespace, mut links) = (claim.namespace(), self.links.borrow_mut());
        let link = links.entry(format!("{namespace}.{}", claim.store));
        Rc::clone(link.or_insert_with(|| Rc::new(Link::new(namespace, &claim.store))))
    }

    /// The id of the engine's cluster.
    pub(crate) const fn cluster(&self) -> u128 {
        self.parts.cluster
    }

    /// Why the cluster may not use a table now, if there is a reason.
    fn refusal(&self, claim: &Claim) -> Option<StoreError> {
        if claim.owner.cluster != self.parts.cluster && !broken!(RestoredUsesTable) {
            return Some(StoreError::Foreign); // E10
        }
        let refused = self.refused.borrow();
        let (owner, refusal) = refused.get(&claim.table)?;
        (*owner == claim.owner).then(|| refusal.clone())
    }

    /// What is wrong with a table or its store, for people.
    pub(crate) fn problem(&self, claim: &Claim) -> Option<String> {
        let problem = self.refusal(claim).or_else(|| self.link(claim).problem());
        problem.map(|problem| problem.to_string())
    }
}

/// What is wrong with the declared tables and their stores, for people. Each cause has one sentence.
pub(crate) fn problems(base: &Base) -> Vec<String> {
    let registry = base.registry.borrow();
    let mut tables = BTreeMap::<_, Vec<_>>::new();
    for claim in registry.externals().iter().filter(|it| registry.has_table(&it.table)) {
        let backlog = base.stores.backlog.problem(&claim.table, base.now_ns());
        for problem in base.stores.problem(claim).into_iter().chain(backlog) {
            tables.entry((claim.store.clone(), problem)).or_default().push(claim.table.clone());
        }
    }

    let sentence = |((store, problem), tables): ((String, String), Vec<String>)| match tables.len()
    {
        1 => format!("table {} in the store {store}: {problem}", tables[0]),
        len => format!("table {} and {} more in the store {store}: {problem}", tables[0], len - 1),
    };
    tables.into_iter().map(sentence).collect()
}

impl<'a> External<'a> {
    /// The table with this full name, if it is external.
    pub(crate) fn of(base: &'a Rc<Base>, table: &str) -> Option<Self> {
        base.registry.borrow().external(table).map(|claim| Self { base, claim })
    }

    /// Checks that the table is this cluster's, as far as the engine knows.
    pub(crate) fn check_owner(&self) -> Result<(), OpsError> {
        self.base.stores.refusal(&self.claim).map_or(Ok(()), |refusal| Err(self.error(&refusal)))
    }

    /// Checks that a root may use the table, if its work was decided on at this position.
    pub(crate) fn admit(&self, caused_at: SeqNum) -> Result<(), OpsError> {
        self.check_owner()?;
        if self.claim.is_adopted_after(caused_at) && !broken!(CallOutlivesAdoption) {
            return Err(OpsError::Adopted(self.claim.table.clone())); // E11
        }
        Ok(())
    }

    /// Checks that a request would be sent now.
    pub(crate) fn check_link(&self) -> Result<(), OpsError> {
        self.base.stores.link(&self.claim).check(0).map_err(|error| self.error(&error))
    }

    /// Sends a request, unless the table or its store is known to be out of use.
    pub(crate) async fn ask(&self, action: Action, ticket: Ticket) -> Result<Answer, StoreError> {
        if let Some(refusal) = self.base.stores.refusal(&self.claim) {
            return Err(refusal);
        }
        self.base.stores.link(&self.claim).check(link::len_bytes(&action))?;
        self.probe(action, ticket).await
    }

    /// Sends a request in any case, and notes what its answer says about the table.
    pub(crate) async fn probe(&self, action: Action, ticket: Ticket) -> Result<Answer, StoreError> {
        let (Claim { table, owner, .. }, stores) = (&*self.claim, &self.base.stores);
        let is_check = action == Action::Look && stores.refused.borrow().contains_key(table); // E15
        let request = Request { ticket, ..self.checked_request(*owner, action).await? };
        let answer = match stores.link(&self.claim).send(self.base, request).await {
            Ok(answer) if answer.header.owner != *owner => Err(StoreError::Foreign),
            answer => answer,
        };

        let mut refused = stores.refused.borrow_mut();
        match &answer {
            Ok(_) if is_check || broken!(AnyAnswerLifts) => drop(refused.remove(table)),
            Err(error @ (StoreError::Missing | StoreError::Foreign | StoreError::GoneBack)) => {
                if refused.insert(table.clone(), (*owner, error.clone())).is_none() {
                    tracing::error!(table, %error, "an external table cannot be used");
                    if !broken!(CachedRowOutlivesRefusal) {
                        self.base.cache.forget_rows();
                    }
                }
            }
            Ok(_)
            | Err(StoreError::Late | StoreError::Unavailable(_) | StoreError::Hindered(_)) => {}
        }
        answer
    }

    pub(crate) fn error(&self, error: &StoreError) -> OpsError {
        OpsError::Store(self.describe(error))
    }

    /// The text of an error, with the names of the table and its store.
    pub(crate) fn describe(&self, error: &StoreError) -> String {
        let Claim { table, store, .. } = &*self.claim;
        format!("table {table} in the store {store}: {error}")
    }
}
