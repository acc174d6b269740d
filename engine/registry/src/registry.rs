//! The registry: the functions and tables that exist, as of any position in the log.
//!
//! Every engine builds the registry from the same records, by these rules. So all engines give the same
//! answer for the same cursor.
//!
//! - G1. The version of a function at a cursor is that of the last deployment, up to the cursor, that
//!   declares the function. If a later record, up to the cursor, removes the function, it has none.
//! - G2. A namespace keeps the protocol of its first deployment, and a table keeps the protocol of its first
//!   declaration. Otherwise, data that was written under one protocol would not be found under another one.
//!   All other settings of a table are those of its last declaration up to the cursor. But once a table is
//!   declared `transactional`, it stays transactional. The reason is that one application may use the table
//!   in transactions, while another one declares it without this setting.
//!   A table is `watched` from its first declaration on, or never. Roots that began earlier would write it
//!   without waking anyone.
//! - G3. A table exists from its first declaration on. A root that started earlier does not see the table, in
//!   any of its attempts. In a namespace that logs nothing, every table exists.
//!   Later roots do not see a table that is removed, until it is declared again. G2 still holds for it, but
//!   that declaration may *renew* it: make it watched, or put it into a store. Earlier roots then cannot
//!   use it.
//! - G4. A record that does not parse, or that breaks G2, is skipped. All engines skip the same ones.

mod claims;
mod consent;
mod feeds;
mod limits;
mod queues;
mod releases;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_protocol as protocol;
use halfmoon_protocol::{Mode, TableSpec, Transitions};
use halfmoon_wire::transition::Phase;
use halfmoon_wire::{DecodeError, FunctionName, SeqNum, broken};

use crate::calendar::Calendar;
use crate::manifest::{
    Deploy, FunctionSpec, ManifestError, Order, Prefer, Protocol, TableDecl, Version,
};
use crate::names::{self, BadName};
use crate::walls::Reach;
use crate::{Queue, Record};
pub use claims::{Claim, Owner};
pub use consent::{Consent, LeftBehind, NoConsent};
pub use feeds::Feed;
pub use limits::{CLUSTER_FUNCTIONS_MAX, CLUSTER_TABLES_MAX};
pub use releases::{Changes, Release};

/// A function as of a cursor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Function {
    /// The function's full name.
    pub name: FunctionName,
    /// The binary that has the function.
    pub version: Version,
    /// The length of the binary in bytes.
    pub bytes: u64,
    /// The declaration in the binary.
    pub spec: Arc<FunctionSpec>,
}

/// All deployments so far.
#[derive(Debug, Default)]
pub struct Registry {
    /// The versions that each function has had, and the position from which each applies.
    functions: BTreeMap<FunctionName, Vec<(SeqNum, Function)>>,
    /// The positions at which each function was removed.
    removals: BTreeMap<FunctionName, Vec<SeqNum>>,
    /// The latest deployment of each binary into each namespace, unless the binary is unused.
    releases: BTreeMap<(String, Version), Release>,
    namespaces: BTreeMap<String, Protocol>,
    /// Those for which a person has chosen the protocol `auto`.
    auto_namespaces: BTreeSet<String>,
    /// The positions of all deployments and removals.
    deployments: Vec<SeqNum>,
    /// The settings that each table has had, and the position from which they apply. The key is the table's
    /// full name.
    tables: BTreeMap<String, Vec<(SeqNum, TableDecl)>>,
    /// The positions at which each table was removed.
    table_removals: BTreeMap<String, Vec<SeqNum>>,
    /// The position at which each table was last renewed.
    renewals: BTreeMap<String, SeqNum>,
    /// Binaries that no function has any more. Deployments name them, so that storage nodes delete them.
    unused: BTreeSet<Version>,
    /// Tables that were not always logged as they are declared.
    transitions: Transitions,
    /// The reach of each deployment that has one, by the deployment's position.
    reaches: BTreeMap<SeqNum, Reach>,
    /// The position from which on reaches count.
    walls_from: Option<SeqNum>,
    /// The last claim of each table that has one, by the table's full name.
    claims: BTreeMap<String, Rc<Claim>>,
    /// The queues that functions have named, by their hashes.
    queues: BTreeMap<u64, Queue>,
    /// The tables that have ever had a feed, each with the one that it has now.
    feeds: BTreeMap<String, Option<Feed>>,
}

/// Why a deployment cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum DeployError {
    /// The deployment asks for a protocol that differs from the namespace's.
    #[error(
        "namespace {namespace:?} is logged by {current}, not {wanted}; deploy without a protocol, \
         or into another namespace"
    )]
    NamespaceProtocol {
        /// The name of the namespace.
        namespace: String,
        /// The protocol that the namespace has.
        current: &'static str,
        /// The protocol that was asked for.
        wanted: &'static str,
    },
    /// The declaration asks for a protocol that differs from the table's.
    #[error(
        "table {table:?} exists with other settings: its protocol is {current}, and the new declaration asks \
         for {wanted}. Keep the declaration. An operator can switch the table: halfmoon table set \
         {table} --protocol {wanted} (transactions need halfmoon-read)"
    )]
    Table {
        /// The table's full name.
        table: String,
        /// The protocol that the table has.
        current: &'static str,
        /// The protocol that was declared.
        wanted: &'static str,
    },
    /// Every operation on the table would be refused.
    #[error(
        "no function could use table {table:?} in a namespace that is logged by {protocol}: {why}. Deploy \
         into another namespace, with another protocol"
    )]
    Useless {
        /// The table's full name.
        table: String,
        /// The protocol of the namespace.
        protocol: &'static str,
        /// Why no function could use the table.
        why: &'static str,
    },
    /// The table is not logged by `halfmoon-read` now.
    #[error(
        "transactions need halfmoon-read, and table {table:?} was switched to another protocol. Run \
         `halfmoon table set {table} --protocol halfmoon-read`, and deploy again once the switch is over"
    )]
    Switched {
        /// The table's full name.
        table: String,
    },
    /// The table was first declared without `watched`.
    #[error(
        "table {table:?} exists, and is not watched. Give the watched table a new name. Or undeploy the \
         functions that declare it, and run `halfmoon table drop {table}`, which deletes its objects"
    )]
    NotWatched {
        /// The table's full name.
        table: String,
    },
    /// The table was first declared with another store, or without one.
    #[error(
        "table {table:?} is in {current}, and cannot move to {wanted}. Declare a table with a new name; \
         `halfmoon table export` and `import` copy the objects. A table of the cluster that was never \
         switched can move to a store after `halfmoon table drop`"
    )]
    Store {
        /// The table's full name.
        table: String,
        /// Where the table is.
        current: String,
        /// Where the declaration wants it.
        wanted: String,
    },
    /// The table was not made in its store.
    #[error("another deployment has just named another store for table {table:?}")]
    Unclaimed {
        /// The table's full name.
        table: String,
    },
    /// The namespace's protocol allows no waits.
    #[error(
        "no function can wait or have a schedule or a queue in a namespace that is logged by {protocol}. \
         Deploy into another namespace, with another protocol"
    )]
    CannotWait {
        /// The protocol of the namespace.
        protocol: &'static str,
    },
    /// A schedule cannot be followed.
    #[error("the schedule of the function {function:?}: {why}")]
    Schedule {
        /// The name of the function.
        function: String,
        /// What is wrong with the schedule.
        why: String,
    },
    /// The cluster would have too many functions or tables.
    #[error("the cluster holds as many {what} as it may: {limit}")]
    Full {
        /// "functions", "tables" or "feeds".
        what: &'static str,
        /// The most that a cluster holds.
        limit: usize,
    },
    /// A name breaks the rules.
    #[error(transparent)]
    Name(#[from] BadName),
    /// The text of the record does not parse.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The record does not parse.
    #[error(transparent)]
    Record(#[from] DecodeError),
}

impl Registry {
    /// Applies the record at `seq`, and returns what it says. Records come in ascending order.
    pub fn apply(&mut self, seq: SeqNum, payload: &[u8]) -> Result<Record, DeployError> {
        let (record, unused) = Record::parse(seq, payload)?;
        match &record {
            Record::Deploy(deploy) => self.apply_deploy(seq, deploy, unused)?,
            Record::Undeploy(name) => {
                self.note_record(seq, unused);
                self.removals.entry(name.clone()).or_default().push(seq);
                self.update_queues(name.namespace());
            }
            Record::DropTable(table) => {
                self.note_record(seq, unused);
                self.table_removals.entry(table.clone()).or_default().push(seq);
                self.note_feed(seq, table, Some(0));
            }
            Record::Claim(claim) => {
                self.apply_claim(claim.clone())?;
                self.note_record(seq, unused);
            }
            Record::Walls => self.walls_from = self.walls_from.or(Some(seq)),
            Record::Transition(change) => self.transitions.apply(seq, change.clone()),
        }
        Ok(record)
    }

    fn apply_deploy(
        &mut self,
        seq: SeqNum,
        deploy: &Deploy,
        unused: Vec<Version>,
    ) -> Result<(), DeployError> {
        self.check_rules(deploy)?;
        let removed = deploy.removes.iter().map(|name| FunctionName::new(&deploy.namespace, name));
        for name in removed.collect::<Result<Vec<_>, _>>()? {
            self.removals.entry(name).or_default().push(seq);
        }

        self.note_release(seq, deploy);
        self.note_record(seq, unused);
        self.unused.remove(&deploy.version);
        self.namespaces.entry(deploy.namespace.clone()).or_insert(deploy.protocol);
        self.auto_namespaces.extend(deploy.auto.then(|| deploy.namespace.clone()));
        self.reaches.extend(deploy.reach.clone().map(|reach| (seq, reach)));
        for table in &deploy.manifest.tables {
            let name = names::table(&deploy.namespace, &table.name);
            let (exists, renews) = (self.has_table(&name), self.renews(&deploy.namespace, table));
            if renews {
                self.renewals.insert(name.clone(), seq);
            }

            let feed_s = self.note_feed(seq, &name, table.feed_s);
            let settings = self.tables.entry(name).or_default();
            let last = settings.last().map(|(_, last)| last);
            let transactional = table.transactional || last.is_some_and(|last| last.transactional);
            let watched = last.filter(|_| !renews).map_or(table.watched, |last| last.watched);
            let auto = table.auto || self.auto_namespaces.contains(&deploy.namespace);
            let next = TableDecl {
                transactional,
                watched,
                auto,
                feed_s,
                reads: Vec::new(),
                ..table.clone()
            };
            if last != Some(&next) || !exists {
                settings.push((seq, next));
            }
        }

        for spec in &deploy.manifest.functions {
            let name = FunctionName::new(&deploy.namespace, &spec.name)?;
            let (version, bytes) = (deploy.version, deploy.bytes);
            let function =
                Function { name: name.clone(), version, bytes, spec: Arc::new(spec.clone()) };
            if let Some(queue) = &spec.queue {
                self.note_queue(FunctionName::new(&deploy.namespace, &queue.name)?, name.clone());
            }
            self.functions.entry(name).or_default().push((seq, function));
        }

        self.update_queues(&deploy.namespace);
        Ok(())
    }

    /// Notes the position of a record, and the binaries that it names as unused.
    fn note_record(&mut self, seq: SeqNum, unused: Vec<Version>) {
        self.deployments.push(seq);
        self.releases.retain(|(_, version), _| !unused.contains(version));
        self.unused.extend(unused);
    }

    /// Checks whether a deployment may be made. It has to keep to G2 and to the limits, and its functions
    /// must be able to use its tables.
    pub fn check(&self, deploy: &Deploy) -> Result<(), DeployError> {
        self.check_rules(deploy)?;
        self.check_feeds(deploy)?;
        if deploy.manifest.has_waits()
            && matches!(deploy.protocol, Protocol::Boki | Protocol::Unlogged)
        {
            return Err(DeployError::CannotWait { protocol: deploy.protocol.name() });
        }
        for function in &deploy.manifest.functions {
            if let Some(Err(why)) = function.schedule.as_ref().map(Calendar::check) {
                return Err(DeployError::Schedule { function: function.name.clone(), why });
            }
        }

        for table in &deploy.manifest.tables {
            let full = names::table(&deploy.namespace, &table.name);
            let renews = self.renews(&deploy.namespace, table);
            if table.watched && !renews && self.declared(&full).is_some_and(|it| !it.watched) {
                return Err(DeployError::NotWatched { table: full });
            }
            // External tables are never switched.
            if renews
                && self.transitions.of(&full).is_some()
                && let Some(store) = &table.store
            {
                let (current, wanted) = ("the cluster".to_owned(), format!("the store {store}"));
                return Err(DeployError::Store { table: full, current, wanted });
            }

            let phase = self.transitions.phase(&full).map(|(_, phase)| phase);
            if table.transactional && phase.is_some_and(|phase| phase != Phase::Read) {
                return Err(DeployError::Switched { table: full });
            }

            let spec = table_spec(full.clone(), table, deploy.protocol);
            let is_logged = spec.effective() != protocol::Protocol::Unlogged;
            let why = if table.transactional && !spec.transactional {
                "it is declared transactional, and there are no transactions there"
            } else if deploy.protocol == Protocol::Unlogged && is_logged {
                "it is declared with a protocol that logs, and nothing is logged there"
            } else {
                continue;
            };

            return Err(DeployError::Useless {
                table: full,
                protocol: deploy.protocol.name(),
                why,
            });
        }
        Ok(())
    }

    /// Checks whether a deployment keeps to G2 and to the limits. Engines skip a deployment record that fails
    /// this check.
    fn check_rules(&self, deploy: &Deploy) -> Result<(), DeployError> {
        let namespace = &deploy.namespace;
        names::check(namespace)?;
        deploy.manifest.check()?;
        if let Some(current) = self.namespaces.get(namespace)
            && *current != deploy.protocol
        {
            return Err(DeployError::NamespaceProtocol {
                namespace: namespace.clone(),
                current: current.name(),
                wanted: deploy.protocol.name(),
            });
        }

        for table in &deploy.manifest.tables {
            let full = names::table(namespace, &table.name);
            let last = self.tables.get(&full).and_then(|settings| settings.last());
            let Some((_, declared_before)) = last else { continue };

            let protocol_of = |declared| {
                let spec = table_spec(full.clone(), declared, deploy.protocol);
                Protocol::from(spec.effective())
            };
            let (current, wanted) = (protocol_of(declared_before), protocol_of(table));
            if current != wanted {
                let (current, wanted) = (current.name(), wanted.name());
                return Err(DeployError::Table { table: full, current, wanted });
            }
        }

        self.check_stores(deploy)?;
        self.check_limits(deploy)
    }

    /// The function as of `cursor` (G1).
    #[must_use]
    pub fn function(&self, name: &FunctionName, cursor: SeqNum) -> Option<&Function> {
        let versions = self.functions.get(name)?;
        let (since, function) =
            versions[..versions.partition_point(|(seq, _)| *seq <= cursor)].last()?;
        let removals = self.removals.get(name).map(Vec::as_slice).unwrap_or_default();
        let is_removed = removals.iter().any(|removal| since < removal && *removal <= cursor);
        (!is_removed).then_some(function)
    }

    /// The function in the last version that it has had, even if it is removed.
    #[must_use]
    pub fn last_version(&self, name: &FunctionName) -> Option<&Function> {
        self.functions.get(name)?.last().map(|(_, function)| function)
    }

    /// The function in this version, no matter when the version was deployed.
    #[must_use]
    pub fn function_in(&self, name: &FunctionName, version: Version) -> Option<&Function> {
        let versions = self.functions.get(name)?;
        versions.iter().map(|(_, function)| function).rfind(|function| function.version == version)
    }

    /// The position of a deployment that has given a function this version.
    pub fn deployment_of(&self, name: &FunctionName, version: Version) -> Option<SeqNum> {
        let mut versions = self.functions.get(name)?.iter();
        versions.rfind(|(_, function)| function.version == version).map(|(seq, _)| *seq)
    }

    /// The position of the deployment of a function's current version, if that has recorded its SDK.
    pub fn deployed_with_sdk_at(&self, name: &FunctionName) -> Option<SeqNum> {
        let version = self.function(name, SeqNum::MAX)?.version;
        let release = self.releases.get(&(name.namespace().to_owned(), version))?;
        release.deploy.manifest.sdk.is_some().then_some(release.seq)
    }

    /// The position of the last deployment up to `cursor`.
    pub fn deployment_at(&self, cursor: SeqNum) -> Option<SeqNum> {
        let count = self.deployments.partition_point(|seq| *seq <= cursor);
        self.deployments[..count].last().copied()
    }

    /// What `function` may call in other namespaces, in a root that sees functions as of `cursor`. `None`
    /// means everything. See the rules in [`walls`](crate::walls).
    #[must_use]
    pub fn reach(&self, function: &Function, cursor: SeqNum) -> Option<&Reach> {
        let cursor = if broken!(ReachOfLatestDeployment) { SeqNum::MAX } else { cursor };
        if self.walls_from.is_none_or(|from| cursor < from) {
            return None;
        }

        // A spawned root may run an older version than the one at its cursor. That version must not get the
        // reach of the deployment which has replaced it.
        let versions = self.functions.get(&function.name)?.iter();
        let same_version = versions.filter(|(_, other)| other.version == function.version);
        let mut deployed = same_version.map(|(seq, _)| *seq);
        let seq = deployed.clone().rfind(|seq| *seq <= cursor).or_else(|| deployed.next())?;
        self.reaches.get(&seq)
    }

    /// Whether reaches count for roots that begin now.
    pub const fn has_walls(&self) -> bool {
        self.walls_from.is_some()
    }

    /// Whether any deployment has a reach.
    pub fn has_reaches(&self) -> bool {
        !self.reaches.is_empty()
    }

    /// The tables that were not always logged as they are declared, and how each is logged.
    #[must_use]
    pub const fn transitions(&self) -> &Transitions {
        &self.transitions
    }

    /// The table with this full name, as it was last declared, even if it is removed.
    #[must_use]
    pub fn declared(&self, name: &str) -> Option<TableSpec> {
        let (_, declared) = self.tables.get(name)?.last()?;
        let namespace = name.split('/').next().unwrap_or_default();
        Some(table_spec(name.to_owned(), declared, self.protocol(namespace)))
    }

    /// The table `table` of `namespace`, as it was declared at `cursor`, for a root that began at `began`. If
    /// the table was switched to another protocol since then, the root still uses it in the old way.
    #[must_use]
    pub fn table_for(
        &self,
        namespace: &str,
        table: &str,
        cursor: SeqNum,
        began: SeqNum,
    ) -> Option<TableSpec> {
        let declared = self.table(namespace, table, cursor)?;
        Some(self.transitions.spec(declared, began))
    }

    /// The table `table` of `namespace`, as it was declared at `cursor` (G3).
    #[must_use]
    pub fn table(&self, namespace: &str, table: &str, cursor: SeqNum) -> Option<TableSpec> {
        let name = names::table(namespace, table);
        let inherited = self.protocol(namespace);
        if let Some(declared) = self.declaration(&name, cursor) {
            return Some(table_spec(name, declared, inherited));
        }
        (inherited == Protocol::Unlogged).then(|| TableSpec::new(&name, inherited.into()))
    }

    /// The declaration of a table at `cursor`, unless the table is removed there (G3).
    fn declaration(&self, name: &str, cursor: SeqNum) -> Option<&TableDecl> {
        let settings = self.tables.get(name)?;
        let (since, declared) =
            settings[..settings.partition_point(|(seq, _)| *seq <= cursor)].last()?;
        let mut removals = self.table_removals.get(name).into_iter().flatten();
        (!removals.any(|removal| since < removal && *removal <= cursor)).then_some(declared)
    }

    /// Whether this declaration renews a table (G3).
    pub fn renews(&self, namespace: &str, table: &TableDecl) -> bool {
        let name = names::table(namespace, &table.name);
        self.declared(&name).is_some_and(|last| {
            let is_more = table.watched && !last.watched || table.store.is_some();
            is_more && !last.is_external && !self.has_table(&name)
        })
    }

    /// Whether the table with this full name was renewed after `cursor`.
    pub fn is_renewed_after(&self, name: &str, cursor: SeqNum) -> bool {
        self.renewals.get(name).is_some_and(|renewal| cursor < *renewal)
    }

    /// Whether any table was renewed.
    pub fn has_renewals(&self) -> bool {
        !self.renewals.is_empty()
    }

    /// Whether a table is declared, and not removed.
    pub fn has_table(&self, name: &str) -> bool {
        self.declaration(name, SeqNum::MAX).is_some()
    }

    /// The protocol of a namespace's tables, unless they declare one of their own.
    #[must_use]
    pub fn protocol(&self, namespace: &str) -> Protocol {
        self.namespaces.get(namespace).copied().unwrap_or_default()
    }

    /// The protocol of a namespace, if it exists.
    #[must_use]
    pub fn namespace(&self, namespace: &str) -> Option<Protocol> {
        self.namespaces.get(namespace).copied()
    }

    /// Whether a person has chosen the protocol `auto` for a namespace.
    #[must_use]
    pub fn is_auto(&self, namespace: &str) -> bool {
        self.auto_namespaces.contains(namespace)
    }

    /// The names of all namespaces that have had a deployment.
    pub fn namespaces(&self) -> impl Iterator<Item = &String> {
        self.namespaces.keys()
    }

    /// How the trees of a namespace's roots are logged.
    #[must_use]
    pub fn mode(&self, namespace: &str) -> Mode {
        match self.protocol(namespace) {
            Protocol::Auto | Protocol::HalfmoonRead | Protocol::HalfmoonWrite => Mode::Halfmoon,
            Protocol::Boki => Mode::Boki,
            Protocol::Unlogged => Mode::Unlogged,
        }
    }

    /// Functions with names like `wanted`, to suggest after a typing error.
    #[must_use]
    pub fn similar_names(&self, wanted: &FunctionName) -> Vec<String> {
        let known: Vec<String> =
            self.functions().map(|function| function.name.to_string()).collect();
        let mut similar = names::similar(&wanted.to_string(), known.iter().map(String::as_str));
        // The name may be right, and only the namespace wrong.
        for Function { name, .. } in self.functions() {
            if name.name() == wanted.name() && similar.len() < names::SUGGESTIONS_MAX {
                let name = name.to_string();
                if !similar.contains(&name) {
                    similar.push(name);
                }
            }
        }
        similar
    }

    /// Every function in its current version, by name.
    pub fn functions(&self) -> impl Iterator<Item = &Function> {
        self.names().filter_map(|name| self.function(name, SeqNum::MAX))
    }

    /// The names of all functions, with those that are removed.
    pub fn names(&self) -> impl Iterator<Item = &FunctionName> {
        self.functions.keys()
    }

    /// The functions that have a schedule, or had one in an earlier version.
    pub fn ever_scheduled(&self) -> impl Iterator<Item = &FunctionName> {
        let is_scheduled = |(_, function): &(SeqNum, Function)| function.spec.schedule.is_some();
        self.functions
            .iter()
            .filter(move |(_, all)| all.iter().any(is_scheduled))
            .map(|(name, _)| name)
    }

    /// The binaries that functions have now.
    #[must_use]
    pub fn binaries(&self) -> BTreeSet<Version> {
        self.functions().map(|function| function.version).collect()
    }

    /// Every declared table, by name.
    pub fn tables(&self) -> impl Iterator<Item = TableSpec> {
        self.tables
            .keys()
            .filter(|name| self.has_table(name))
            .filter_map(|name| self.declared(name))
    }
}

/// How a declared table is logged, in a namespace with the protocol `inherited`.
///
/// Transactions need `halfmoon-read`. So there are no transactions in a namespace that is logged by `boki` or
/// not at all, unless the table declares a protocol of its own. A table for which nobody has named a protocol
/// has `halfmoon-read`, too. Both kinds check writes.
pub fn table_spec(name: String, declared: &TableDecl, inherited: Protocol) -> TableSpec {
    let own = declared.protocol.filter(|protocol| *protocol != Protocol::Auto);
    let lacks_transactions =
        own.is_none() && matches!(inherited, Protocol::Boki | Protocol::Unlogged);
    let transactional = declared.transactional && !lacks_transactions;
    // The system never switches an external table.
    let is_auto = (declared.auto || declared.prefer == Prefer::Space) && declared.store.is_none();
    let named = Some(own.unwrap_or(inherited)).filter(|it| *it != Protocol::Auto || is_auto);
    TableSpec {
        name,
        protocol: named.unwrap_or(Protocol::HalfmoonRead).into(),
        order: declared.order.into(),
        transactional,
        checks_writes: (transactional || named.is_none()) && !broken!(WritesUnchecked),
        watched: declared.watched,
        has_feed: declared.has_feed(),
        is_external: declared.store.is_some(),
        prefers_space: declared.prefer == Prefer::Space,
        switching: None,
    }
}

impl From<Protocol> for protocol::Protocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Auto => Self::Auto,
            Protocol::HalfmoonRead => Self::HalfmoonRead,
            Protocol::HalfmoonWrite => Self::HalfmoonWrite,
            Protocol::Boki => Self::Boki,
            Protocol::Unlogged => Self::Unlogged,
        }
    }
}

impl From<protocol::Protocol> for Protocol {
    fn from(protocol: protocol::Protocol) -> Self {
        match protocol {
            protocol::Protocol::Auto => Self::Auto,
            protocol::Protocol::HalfmoonRead => Self::HalfmoonRead,
            protocol::Protocol::HalfmoonWrite => Self::HalfmoonWrite,
            protocol::Protocol::Boki => Self::Boki,
            protocol::Protocol::Unlogged => Self::Unlogged,
        }
    }
}

impl From<Order> for protocol::Order {
    fn from(order: Order) -> Self {
        match order {
            Order::Sequential => Self::Sequential,
            Order::Relaxed => Self::Relaxed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use halfmoon_wire::registry::Deployment;

    use super::*;
    use crate::manifest::Manifest;

    /// The record of a deployment.
    fn deploy(namespace: &str, binary: &str, protocol: Protocol, manifest: &str) -> Vec<u8> {
        let deploy = Deploy {
            env: Default::default(),
            namespace: namespace.into(),
            version: Version::of(binary.as_bytes()),
            bytes: binary.len() as u64,
            protocol,
            reach: None,
            time_s: None,
            removes: Vec::new(),
            auto: false,
            exact_limits: false,
            manifest: Manifest::parse(manifest.as_bytes()).unwrap(),
        };
        deploy.to_bytes().unwrap()
    }

    fn name(text: &str) -> FunctionName {
        FunctionName::parse(text, names::DEFAULT_NAMESPACE).unwrap()
    }

    #[test]
    fn a_cursor_sees_the_version_that_was_current_then() {
        let mut registry = Registry::default();
        let both = r#"{"functions":[{"name":"a"},{"name":"b"}]}"#;
        let one = r#"{"functions":[{"name":"a"}]}"#;
        registry.apply(SeqNum(5), &deploy("ns", "v1", Protocol::Auto, both)).unwrap();
        registry.apply(SeqNum(9), &deploy("ns", "v2", Protocol::Auto, one)).unwrap();

        let at = |function: &str, cursor| {
            registry.function(&name(function), SeqNum(cursor)).map(|found| found.version)
        };
        assert_eq!(at("ns.a", 4), None);
        assert_eq!(at("ns.a", 5), Some(Version::of(b"v1")));
        assert_eq!(at("ns.a", 8), Some(Version::of(b"v1")));
        assert_eq!(at("ns.a", 9), Some(Version::of(b"v2")));
        assert_eq!(at("ns.b", 9), Some(Version::of(b"v1")));
        assert_eq!(at("b", 9), None);

        let old = registry.function_in(&name("ns.a"), Version::of(b"v1")).unwrap();
        assert_eq!(old.bytes, 2, "old versions can still be found");
    }

    #[test]
    fn a_binary_is_unused_once_all_of_its_functions_are_replaced() {
        let mut registry = Registry::default();
        let a = r#"{"functions":[{"name":"a"}]}"#;
        let b = r#"{"functions":[{"name":"b"}]}"#;
        let both = r#"{"functions":[{"name":"a"},{"name":"b"}]}"#;

        // Makes a deployment, and returns the binaries that are unused from then on.
        let mut unused = |seq, namespace: &str, binary: &str, manifest: &str| {
            let text = deploy(namespace, binary, Protocol::Auto, manifest);
            let unused = registry.unused_after(&Deploy::parse(&text).unwrap(), 0);
            let hashes = unused.iter().map(|version| version.0).collect();
            let payload = Deployment { unused: hashes, text: &text }.encode();
            registry.apply(SeqNum(seq), &payload).unwrap();
            unused
        };

        let version = |binary: &str| Version::of(binary.as_bytes());
        assert_eq!(unused(1, "ns", "v1", both), []);
        assert_eq!(unused(2, "other", "v2", both), []);
        assert_eq!(unused(3, "ns", "v3", a), [], "v1 still has b");
        assert_eq!(unused(4, "ns", "v4", b), [version("v1")]);
        assert_eq!(unused(5, "ns", "v1", a), [version("v3")], "v1 is used again");
        assert_eq!(unused(6, "ns", "v1", a), [], "v1 replaces itself");

        let mut last = [version("v1"), version("v4")];
        last.sort_unstable();
        assert_eq!(unused(7, "ns", "v5", both), last);
    }

    #[test]
    fn a_table_keeps_its_first_protocol() {
        let mut registry = Registry::default();
        let first = r#"{"functions":[{"name":"a"}],
            "tables":[{"name":"t","protocol":"halfmoon-write"},{"name":"x","transactional":true}]}"#;
        let other = r#"{"functions":[{"name":"a"}],"tables":[{"name":"t","protocol":"boki"}]}"#;
        registry.apply(SeqNum(1), &deploy("ns", "v1", Protocol::Auto, first)).unwrap();

        let second = deploy("ns", "v2", Protocol::Auto, other);
        assert_matches!(registry.apply(SeqNum(2), &second), Err(DeployError::Table { .. }));
        let third = deploy("ns", "v2", Protocol::Boki, first);
        assert_matches!(
            registry.apply(SeqNum(3), &third),
            Err(DeployError::NamespaceProtocol { .. })
        );

        let protocol_of = |table: &str| registry.table("ns", table, SeqNum(9)).unwrap().effective();
        assert_eq!(protocol_of("t"), protocol::Protocol::HalfmoonWrite);
        assert_eq!(protocol_of("x"), protocol::Protocol::HalfmoonRead);
        assert_eq!(
            registry.function(&name("ns.a"), SeqNum(9)).unwrap().version,
            Version::of(b"v1"),
            "a skipped record deploys nothing"
        );
    }

    #[test]
    fn a_table_may_be_used_by_transactions_from_a_later_deployment_on() {
        let mut registry = Registry::default();
        let declare = |settings: &str| {
            format!(r#"{{"functions":[{{"name":"a"}}],"tables":[{{"name":"t"{settings}}}]}}"#)
        };

        let (plain, transactional) = (declare(""), declare(r#","transactional":true"#));
        let apply = |registry: &mut Registry, seq: u64, manifest: &str| {
            let payload = deploy("ns", &seq.to_string(), Protocol::Auto, manifest);
            registry.check(&Deploy::parse(&payload).unwrap())?;
            registry.apply(SeqNum(seq), &payload).map(drop)
        };

        apply(&mut registry, 5, &plain).unwrap();
        apply(&mut registry, 9, &transactional).unwrap();
        apply(&mut registry, 12, &plain).unwrap();
        apply(&mut registry, 15, &declare(r#","protocol":"halfmoon-read","order":"relaxed""#))
            .unwrap();

        let table_at = |cursor| registry.table("ns", "t", SeqNum(cursor)).unwrap();
        for (cursor, transactional) in [(5, false), (8, false), (9, true), (12, true), (15, true)] {
            assert_eq!(table_at(cursor).transactional, transactional, "at {cursor}");
        }
        assert_eq!(table_at(12).order, protocol::Order::Sequential);
        assert_eq!(table_at(15).order, protocol::Order::Relaxed);

        let other = apply(&mut registry, 20, &declare(r#","protocol":"halfmoon-write""#));
        let error = other.unwrap_err().to_string();
        assert!(
            error.contains("its protocol is halfmoon-read")
                && error.contains("halfmoon table set ns/t"),
            "{error}"
        );
    }

    #[test]
    fn a_table_that_no_function_could_use_is_refused_at_once() {
        let registry = Registry::default();
        let check = |protocol, settings: &str| {
            let manifest =
                format!(r#"{{"functions":[{{"name":"a"}}],"tables":[{{"name":"t",{settings}}}]}}"#);
            let payload = deploy("ns", "v1", protocol, &manifest);
            registry.check(&Deploy::parse(&payload).unwrap())
        };
        for protocol in [Protocol::Unlogged, Protocol::Boki] {
            let text = check(protocol, r#""transactional":true"#).unwrap_err().to_string();
            assert!(text.contains("no transactions") && text.contains(protocol.name()), "{text}");
            check(protocol, r#""transactional":false"#).unwrap();
        }
        check(Protocol::Unlogged, r#""protocol":"halfmoon-write""#).unwrap_err();
        check(Protocol::Boki, r#""protocol":"halfmoon-write""#).unwrap();
        check(Protocol::HalfmoonWrite, r#""transactional":true"#).unwrap();
    }

    #[test]
    fn a_cursor_sees_the_tables_that_were_declared_then() {
        let mut registry = Registry::default();
        let without = r#"{"functions":[{"name":"a"}]}"#;
        let with = r#"{"functions":[{"name":"a"}],"tables":[{"name":"t"}]}"#;
        registry.apply(SeqNum(5), &deploy("ns", "v1", Protocol::Auto, without)).unwrap();
        registry.apply(SeqNum(9), &deploy("ns", "v2", Protocol::Auto, with)).unwrap();
        registry.apply(SeqNum(12), &deploy("ns", "v3", Protocol::Auto, with)).unwrap();
        let exists_at = |cursor| registry.table("ns", "t", SeqNum(cursor)).is_some();
        assert_eq!([5, 8, 9, 12].map(exists_at), [false, false, true, true]);
    }

    #[test]
    fn a_namespace_that_logs_nothing_gives_its_protocol_to_all_tables() {
        let mut registry = Registry::default();
        let manifest =
            r#"{"functions":[{"name":"a"}],"tables":[{"name":"x","transactional":true}]}"#;
        registry.apply(SeqNum(1), &deploy("raw", "v1", Protocol::Unlogged, manifest)).unwrap();
        let table = |table: &str| registry.table("raw", table, SeqNum(1)).unwrap();
        assert_eq!(table("x").effective(), protocol::Protocol::Unlogged);
        assert_eq!(table("new").effective(), protocol::Protocol::Unlogged);
        assert_eq!(table("new").name, "raw/new");
        assert_eq!(registry.mode("raw"), Mode::Unlogged);
        assert_eq!(registry.mode("unheard-of"), Mode::Halfmoon);
    }

    #[test]
    fn a_record_that_does_not_parse_changes_nothing() {
        let mut registry = Registry::default();
        assert!(registry.apply(SeqNum(1), b"\xff{").is_err());
        assert_eq!(registry.functions().count() + registry.tables().count(), 0);
    }

    #[test]
    fn similar_names_are_suggested_for_a_mistyped_one() {
        let mut registry = Registry::default();
        let manifest = r#"{"functions":[{"name":"search"},{"name":"reserve"}]}"#;
        registry.apply(SeqNum(1), &deploy("travel", "v1", Protocol::Auto, manifest)).unwrap();
        assert_eq!(registry.similar_names(&name("travel.serach")), ["travel.search"]);
        assert_eq!(registry.similar_names(&name("reserve")), ["travel.reserve"]);
    }

    #[test]
    fn no_name_is_suggested_twice() {
        let mut registry = Registry::default();
        let manifest = r#"{"functions":[{"name":"search"},{"name":"searches"}]}"#;
        registry.apply(SeqNum(1), &deploy("travel", "v1", Protocol::Auto, manifest)).unwrap();
        let similar = registry.similar_names(&name("travl.search"));
        assert_eq!(similar, ["travel.search", "travel.searches"]);
    }
}
