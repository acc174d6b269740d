//! The part of the registry that is about external tables.
//!
//! - G5. A table is external from its first declaration or its renewal on, and keeps its store. A *claim*
//!   comes before that declaration, and names the table's owner. Each adoption makes a new claim.

use std::rc::Rc;

use halfmoon_wire::SeqNum;

use super::{DeployError, Registry};
use crate::manifest::{Deploy, TableDecl};
use crate::names;

/// The most external tables of a cluster. Each engine asks their stores about each of them twice a second.
const EXTERNAL_TABLES_MAX: usize = 1024;

/// The cluster that a table belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The cluster's id.
    pub cluster: u128,
    /// The *era* is 1 at first, and rises with each adoption. Positions of different eras are unrelated.
    pub era: u32,
}

/// Who owns a table in a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The table's full name.
    pub table: String,
    /// The name of the secret that has the store's address.
    pub store: String,
    /// The cluster that the table belongs to.
    pub owner: Owner,
    /// The position of the record.
    pub since: SeqNum,
}

impl Claim {
    /// The namespace of the table.
    pub fn namespace(&self) -> &str {
        self.table.split('/').next().unwrap_or_default()
    }

    /// Whether this is the claim of an adoption that has come after this position. A table begins in era 1.
    pub fn is_adopted_after(&self, position: SeqNum) -> bool {
        self.owner.era > 1 && position < self.since
    }
}

impl Registry {
    /// The last claim of a table, even if no deployment has followed it.
    pub fn claim(&self, table: &str) -> Option<Rc<Claim>> {
        self.claims.get(table).filter(|_| self.store_of(table) != Some(None)).cloned()
    }

    /// The claim of a table that is declared as external, even if the table is removed.
    pub fn external(&self, table: &str) -> Option<Rc<Claim>> {
        self.claims.get(table).filter(|_| self.store_of(table).flatten().is_some()).cloned()
    }

    /// The claims of all external tables.
    pub fn externals(&self) -> Vec<Rc<Claim>> {
        self.claims.keys().filter_map(|table| self.external(table)).collect()
    }

    /// Whether any table was adopted after this position.
    pub fn has_adoption_after(&self, position: SeqNum) -> bool {
        self.claims.values().any(|claim| claim.is_adopted_after(position))
    }

    /// Whether any table may be external.
    pub fn has_claims(&self) -> bool {
        !self.claims.is_empty()
    }

    /// The store in the declaration of a table. `None`: it may still get any store, because it was never
    /// declared, or is removed from the cluster.
    pub fn store_of(&self, table: &str) -> Option<Option<&str>> {
        let store = self.tables.get(table)?.last()?.1.store.as_deref();
        (store.is_some() || self.has_table(table)).then_some(store)
    }

    /// Applies a claim. One that says nothing new is left out, because it would park the calls under way.
    pub(super) fn apply_claim(&mut self, claim: Claim) -> Result<(), DeployError> {
        self.check_claim(&claim)?;
        let is_known = self.claims.get(&claim.table).is_some_and(|last| {
            let is_earlier = claim.owner == last.owner || claim.owner.era < last.owner.era;
            last.store == claim.store && is_earlier && self.store_of(&claim.table).is_some()
        });
        if !is_known {
            self.claims.insert(claim.table.clone(), Rc::new(claim));
        }
        Ok(())
    }

    /// Checks that a claim keeps to G5 and to the limit.
    pub fn check_claim(&self, Claim { table, store, .. }: &Claim) -> Result<(), DeployError> {
        if self.claims.len() >= EXTERNAL_TABLES_MAX && !self.claims.contains_key(table) {
            return Err(DeployError::Full { what: "external tables", limit: EXTERNAL_TABLES_MAX });
        }
        self.check_store(table, Some(store))
    }

    /// Checks that the tables of a deployment keep to G5.
    pub(super) fn check_stores(&self, deploy: &Deploy) -> Result<(), DeployError> {
        for TableDecl { name, store, .. } in &deploy.manifest.tables {
            let table = names::table(&deploy.namespace, name);
            self.check_store(&table, store.as_deref())?;

            let claimed = self.claims.get(&table).map(|claim| &claim.store);
            if store.is_some() && store.as_ref() != claimed {
                return Err(DeployError::Unclaimed { table });
            }
        }
        Ok(())
    }

    fn check_store(&self, table: &str, wanted: Option<&str>) -> Result<(), DeployError> {
        let Some(current) = self.store_of(table).filter(|current| *current != wanted) else {
            return Ok(());
        };
        let [current, wanted] = [current, wanted].map(|store| {
            store.map_or_else(|| "the cluster".to_owned(), |store| format!("the store {store}"))
        });
        Err(DeployError::Store { table: table.to_owned(), current, wanted })
    }
}
