//! How a cluster becomes the owner of an external table: by its first deployment, or by an adoption.

use std::fmt::Display;
use std::rc::Rc;

use halfmoon_protocol::{Stop, TableSpec, external};
use halfmoon_registry::manifest::Deploy;
use halfmoon_registry::{Claim, Owner, names, table_spec};
use halfmoon_wire::{SeqNum, broken, scan};

use super::export::{Outgoing, Unread};
use crate::base::ops::{EngineOps, Halt, describe};
use crate::base::stores::External;
use crate::base::stores::contract::{Action, Header, Request, StoreError};
use crate::base::stores::link::Link;
use crate::base::{Base, NotDone, tail_lease};
use crate::tables::releasing;
use crate::tables::scans::{self, Scans};

/// How often a store is asked to make a table while it is hindered. Busy shards need several seconds.
const CREATE_TRIES_MAX: u32 = 4;

/// Makes the new external tables of a deployment in their stores. For a table that was declared before, the
/// store is not asked. It would make an empty table if the secret named the wrong database.
pub(crate) async fn claim_tables(base: &Rc<Base>, deploy: &Deploy) -> Result<(), NotDone> {
    let mut foreign = Vec::new();
    for declared in &deploy.manifest.tables {
        let Some(store) = &declared.store else { continue };
        let name = names::table(&deploy.namespace, &declared.name);
        let table = table_spec(name, declared, deploy.protocol);
        let is_new = base.registry.borrow().store_of(&table.name).is_none();
        if is_new && !claim(base, &table, store).await? {
            foreign.push(table.name);
        }
    }

    if foreign.is_empty() {
        return Ok(());
    }
    Err(NotDone::Refused(format!(
        "another cluster owns these tables in their store: {}. Use another database or namespace, or take \
         each over with `halfmoon table adopt`, and deploy again",
        foreign.join(", ")
    )))
}

/// Makes a table unless its store has it, and logs who owns it. Returns whether that is this cluster.
async fn claim(base: &Rc<Base>, spec: &TableSpec, store: &str) -> Result<bool, NotDone> {
    let (table, owner) = (&spec.name, Owner { cluster: base.stores.parts.cluster, era: 1 });
    let own = Claim { table: table.into(), store: store.into(), owner, since: SeqNum::ZERO };
    let link = Link::new(own.namespace(), store);
    let refused = |error| NotDone::Refused(format!("table {table} in the store {store}: {error}"));
    link.check_protocol(base, spec).await.map_err(refused)?;

    let mut tries = 1..CREATE_TRIES_MAX;
    let answer = loop {
        match link.send(base, Request::new(table, owner, Action::Create)).await {
            Err(StoreError::Hindered(_)) if tries.next().is_some() => {}
            answer => break answer,
        }
    };
    let found = answer.map_err(refused)?.header.owner;

    // An adoption needs this record to find the store.
    releasing::log_claim(base, &Claim { owner: found, ..own }).await?;
    Ok(found.cluster == owner.cluster)
}

/// Makes this cluster the owner of a table (E11). Returns the era. An adoption that has broken off can be
/// repeated, and one that is complete changes nothing. A store that lacks writes, or the whole table, is
/// adopted only if the caller `accepts_loss` (E12).
pub(crate) async fn adopt(
    base: &Rc<Base>,
    scans: &Scans,
    table: &str,
    accepts_loss: bool,
) -> Result<u32, NotDone> {
    tail_lease::renew(base).await?;
    let Some(claim) = base.registry.borrow().claim(table) else {
        let declared = base
            .registry
            .borrow()
            .declared(table)
            .ok_or_else(|| NotDone::UnknownTable(table.to_owned()))?;
        return Err(NotDone::Refused(format!("table {} is not in a store", declared.name)));
    };

    let link = Link::new(claim.namespace(), &claim.store);
    // The secret may name another kind of database by now, in which the table would be made.
    let declared = base.registry.borrow().declared(table);
    if let Some(declared) = declared.filter(|_| accepts_loss) {
        link.check_protocol(base, &declared).await.map_err(NotDone::unavailable)?;
    }

    let adoption = Adoption { table: External { base, claim }, link };
    let known = adoption.table.claim.owner;
    let look = if accepts_loss { Action::Salvage } else { Action::Look };
    let mut header = match adoption.send(known, look).await {
        Ok(header) => header,
        Err(StoreError::Unavailable(why) | StoreError::Hindered(why)) => {
            return Err(NotDone::Unavailable(why));
        }
        Err(error) => return Err(NotDone::refused(error)),
    };

    let is_older = adoption.is_older(header).await?;
    if is_older && !accepts_loss {
        return Err(NotDone::Refused(
            "the database is older than the cluster, and lacks writes that the cluster no longer has. \
             Restore a later state of the database, or an earlier backup of the cluster. To go on without \
             these writes, add --accept-loss"
                .to_owned(),
        ));
    }

    let cluster = base.stores.parts.cluster;
    if header.owner.cluster != cluster || is_older {
        // No cluster has this id, so nobody uses the table until the adoption is complete.
        let heir = Owner { cluster: !cluster, era: header.owner.era };
        header = adoption.send(header.owner, Action::Transfer(heir)).await.map_err(unsure)?;
        let broken_off = |stop| unsure(describe(&stop));
        if is_older {
            // The store gets a higher number than the noted one, so it is no longer refused.
            let send = async |put| adoption.send(heir, put).await;
            let export = adoption.table.export_rows(Vec::new(), SeqNum::MAX, header, send);
            export.await.map_err(broken_off)?;
        }
        adoption.drain(scans, header).await.map_err(broken_off)?;

        let owner = Owner { cluster, era: heir.era.max(known.era).saturating_add(1) };
        header = adoption.send_checked(heir, Action::Transfer(owner)).await.map_err(unsure)?;
    }

    let claim = Claim { owner: header.owner, ..Claim::clone(&adoption.table.claim) };
    releasing::log_claim(base, &claim).await.map_err(unsure)?;
    Ok(header.owner.era)
}

struct Adoption<'a> {
    /// The table, with the owner that the log names.
    table: External<'a>,
    link: Link,
}

impl Adoption<'_> {
    async fn send(&self, owner: Owner, action: Action) -> Result<Header, StoreError> {
        let request = Request::new(&self.table.claim.table, owner, action);
        Ok(self.link.send(self.table.base, request).await?.header)
    }

    /// Like [`Self::send`], but a store that has gone back meanwhile refuses (E12).
    async fn send_checked(&self, owner: Owner, action: Action) -> Result<Header, StoreError> {
        let request = self.table.checked_request(owner, action).await?;
        Ok(self.link.send(self.table.base, request).await?.header)
    }

    /// Whether the store lacks something that the cluster has seen there.
    async fn is_older(&self, header: Header) -> Result<bool, NotDone> {
        let exports = self.table.noted_exports().await?;
        let is_older = header.exports < exports || header.owner.era < self.table.claim.owner.era;
        Ok(is_older && !broken!(OlderStoreAdopted))
    }

    /// Exports and evicts all that the cluster has of the table. `header` names the heir.
    async fn drain(&self, scans: &Scans, header: Header) -> Result<(), Halt> {
        let External { base, claim } = &self.table;
        let mut range = scan::range(&[], None);
        while !range.is_empty() && !broken!(AdoptedUndrained) {
            let left = &range.start[..]..&range.end[..];
            let page = scans::list_log(base, scans, &claim.table, left, SeqNum::MAX).await;
            let page = page.map_err(Stop::Ops)?;

            let mut keys = Unread::new(page.keys);
            while !keys.is_empty() {
                self.drain_some(&mut keys, header).await?;
            }
            range.start = page.end;
        }
        Ok(())
    }

    async fn drain_some(&self, keys: &mut Unread, header: Header) -> Result<(), Halt> {
        let External { base, claim } = &self.table;
        let failed = |error: StoreError| Stop::Ops(self.table.error(&error));
        let overtaken = || failed(StoreError::Unavailable("the table has changed".to_owned()));

        // Once another adoption is complete, the cluster has new writes. They must stay.
        let held = base.hold(base.log.applied());
        if base.registry.borrow().claim(&claim.table).as_ref() != Some(claim) {
            return Err(overtaken());
        }
        let read = async |ops: &EngineOps, object| {
            let written = external::in_cluster(ops, &object, held.get()).await?;
            Ok(written.map(|written| Outgoing { object, written, is_last: true }))
        };
        let outgoing = self.table.read_some(keys, read).await?;

        // The store has all that is below its floor, and may have pruned a later deletion.
        let (era, floor) = (claim.owner.era, header.floor);
        let may_lack = |outgoing: &&Outgoing| {
            (era, outgoing.written.seq) >= (header.owner.era, floor) || broken!(DrainedBelowFloor)
        };
        let rows = outgoing.iter().filter(may_lack).map(|outgoing| outgoing.row(era)).collect();
        let send = async |put| self.send_checked(header.owner, put).await;
        self.table.export_rows(rows, floor, header, send).await?;

        let is_done = self.table.evict(&outgoing, held.get(), true).await?;
        if is_done { Ok(()) } else { Err(overtaken()) }
    }
}

fn unsure(why: impl Display) -> NotDone {
    NotDone::Unsure(format!("the adoption has broken off: {why}"))
}
