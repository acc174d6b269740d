//! Appends the records that change which functions there are: deployments, rollbacks and removals.
//!
//! Each record is checked against the registry as of some position. So its append is conditional: no other
//! record of the registry may have come since. That also makes a rollback safe without storing its binary
//! again, because only such a record can name the binary as unused.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::{AppendRequest, Appended};
use halfmoon_host::NextVersion;
use halfmoon_registry::Function;
use halfmoon_registry::manifest::{Deploy, Manifest, Protocol, Version};
use halfmoon_registry::walls::Reach;
use halfmoon_registry::{Changes, Claim, Consent, LeftBehind, Record, Registry, names, variables};
use halfmoon_wire::limits::narrow::CONDITIONS_MAX;
use halfmoon_wire::{Condition, FunctionName, SeqNum, broken, tag};
use tokio::sync::oneshot;

use super::external;
use crate::base::growth::Growth;
use crate::base::{Base, NotDone, tail_lease};
use crate::tables::{switching, walls};

/// How long storing a binary may take, in ns.
const BINARY_WITHIN_NS: u64 = 60_000_000_000;
/// How long a stored binary is held while its workers start, in ns. That keeps the log from being trimmed, so
/// after a longer start, the binary is stored again. The time that storing has taken is added: other engines
/// need about as long to fetch the binary, and storing it again would hold the log for that time, too.
const HELD_FOR_NS: u64 = 10_000_000_000;
/// The most tries to append a record. A try fails if another record of the registry gets into the log first.
pub(super) const TRIES_MAX: u32 = 16;

/// How long a queue has to be without calls before its keys may change, in ns. The engines of earlier
/// releases do not keep L7, so a queue with steady traffic must not count as empty between two calls.
const QUIET_NS: u64 = 1_000_000_000;

/// What a release has to know of the calls in queues.
pub(crate) trait Backlog {
    /// Whether the queue with this hash may have calls, or has had some since `since_ns`.
    fn has_calls(&self, queue: u64, since_ns: u64) -> bool;
}

/// A request to make a binary's functions available.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeployBinary {
    /// The namespace of the binary's functions and tables.
    pub namespace: String,
    /// The protocol that the client asks for. Without one, an existing namespace keeps its protocol, and a
    /// new one has none.
    pub protocol: Option<Protocol>,
    /// The reach of the client's token; `None` means everything.
    pub reach: Option<Reach>,
    /// The manifest of the binary.
    pub manifest: Manifest,
    /// The hash of the binary.
    pub version: Version,
    /// The bytes of the binary.
    pub binary: Arc<[u8]>,
    /// What it may do to the functions that there are.
    pub consent: Consent,
}

impl DeployBinary {
    fn record(&self, registry: &Registry) -> Deploy {
        Deploy {
            namespace: self.namespace.clone(),
            version: self.version,
            bytes: self.binary.len() as u64,
            protocol: self.protocol.or(registry.namespace(&self.namespace)).unwrap_or_default(),
            auto: self.protocol == Some(Protocol::Auto) || registry.is_auto(&self.namespace),
            reach: self.reach.clone(),
            time_s: None,
            removes: Vec::new(),
            exact_limits: true,
            env: variables::of(&self.binary),
            manifest: self.manifest.clone(),
        }
    }
}

/// A request to deploy an earlier version again, and to remove the functions that it leaves behind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rollback {
    /// The namespace that has had the version.
    pub namespace: String,
    /// The first hexadecimal digits of the version, in lower case.
    pub version: String,
    /// The reach of the client's token; `None` means everything.
    pub reach: Option<Reach>,
    /// Whether the client's token may deploy public webhooks.
    pub may_publish: bool,
}

/// A change of the version that functions have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Release {
    /// A binary is deployed.
    Deploy(DeployBinary),
    /// An earlier version is deployed again.
    Rollback(Rollback),
}

/// Holds a release back while the engines start its workers. Until it opens, the release has changed nothing.
#[derive(Debug)]
pub struct Gate {
    /// Gets the version, once all engines can fetch its binary.
    pub stored: oneshot::Sender<NextVersion>,
    /// Lets the release go on. If the sender is dropped, the release is given up.
    pub opened: oneshot::Receiver<()>,
}

impl Gate {
    /// Names the version of a deployment, and waits. Fails if somebody has rolled one of its functions back
    /// meanwhile, or has removed one: that command is the later one.
    async fn pass(self, base: &Rc<Base>, deploy: &Deploy) -> Result<(), NotDone> {
        let current = |name: &str| {
            let name = FunctionName::new(&deploy.namespace, name).ok()?;
            base.registry.borrow().function(&name, SeqNum::MAX).map(|function| function.version)
        };
        let replaces =
            deploy.manifest.functions.iter().filter_map(|it| current(&it.name)).collect();
        let (namespace, version) = (deploy.namespace.clone(), deploy.version);
        let known = Vec::from_iter(base.registry.borrow().releases().map(|it| it.deploy.version));
        let began = base.log.applied();
        self.stored.send(NextVersion { namespace, version, replaces }).ok();
        self.opened.await.map_err(|_| NotDone::unavailable("its workers have not started"))?;

        // That may have happened at another engine.
        tail_lease::renew(base).await?;
        let registry = base.registry.borrow();
        let is_taken_back = |name: &FunctionName| match registry.function(name, SeqNum::MAX) {
            Some(Function { version: now, .. }) => {
                *now != version
                    && known.contains(now)
                    && registry.deployment_of(name, *now) > Some(began)
            }
            None => registry.function(name, began).is_some(),
        };
        let names = deploy
            .manifest
            .functions
            .iter()
            .map(|it| FunctionName::new(&deploy.namespace, &it.name));
        match names.flatten().find(is_taken_back).filter(|_| !broken!(ReleaseUndoesRollback)) {
            Some(name) => Err(NotDone::refused(format!(
                "{name} was rolled back or removed while this version was starting. If you still want this \
                 version, repeat the command"
            ))),
            None => Ok(()),
        }
    }
}

/// The answer to a deployment.
pub type Deployed = Result<Released, NotDone>;

/// A deployment that is in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Released {
    /// The position of its record.
    pub cursor: SeqNum,
    /// What the record says.
    pub deploy: Deploy,
    /// How it has changed the functions.
    pub changes: Changes,
}

/// The answer to [`Command::Undeploy`](crate::command::Command::Undeploy): a position at which the
/// function is removed. `None` if there has never been such a function.
pub type Undeployed = Result<Option<SeqNum>, NotDone>;

/// Makes a release once its gate has opened.
pub(crate) async fn release_after(
    base: Rc<Base>,
    backlog: Rc<dyn Backlog>,
    release: Release,
    gate: Gate,
) -> Deployed {
    let (own, gate) = (Rc::clone(&base), Some(gate));
    let deployed = match release {
        Release::Deploy(binary) => Box::pin(deploy(own, backlog, binary, gate)).await,
        Release::Rollback(rollback) => Box::pin(roll_back(own, backlog, rollback, gate)).await,
    };
    if deployed.is_err() && base.deployments.are_known() {
        // The host may delete its copy of the binary.
        base.host.deployed(&base.registry.borrow().binaries());
    }
    deployed
}

/// Makes a binary's functions available: stores the binary, and then appends the deployment to the log.
pub(crate) async fn deploy(
    base: Rc<Base>,
    backlog: Rc<dyn Backlog>,
    binary: DeployBinary,
    gate: Option<Gate>,
) -> Deployed {
    let DeployBinary { version, consent, .. } = binary;
    base.check_room(Growth::Binary).map_err(NotDone::Busy)?;
    if !base.deployments.are_known() {
        tail_lease::renew(&base).await?;
    }

    let wanted = binary.record(&base.registry.borrow());
    // The record is checked again when it is appended. This spares a mistake all steps until then.
    base.registry.borrow().changes_with(&wanted, consent).map_err(NotDone::refused)?;
    // Once the safe point has passed the position at which a binary was stored, storage nodes may delete the
    // binary, unless it is deployed. The hold fails if the engine is evicted. The log then refuses the
    // deployment.
    let store = async || {
        let held = base.hold(base.log.applied());
        let deadline_ns = base.now_ns() + BINARY_WITHIN_NS;
        let stored =
            base.state.put_binary(version.0, &binary.binary, held.get(), deadline_ns).await;
        stored
            .map(|()| held)
            .map_err(|error| NotDone::unavailable(format!("cannot store the binary: {error}")))
    };

    let mut held = None;
    if let Some(gate) = gate {
        let began_ns = base.now_ns();
        held = Some(store().await?);
        let held_for_ns = HELD_FOR_NS + (base.now_ns() - began_ns);
        let mut passed = pin!(gate.pass(&base, &wanted));
        match base.executor.timeout_at(base.now_ns() + held_for_ns, &mut passed).await {
            Ok(passed) => passed?,
            Err(_) => {
                held = None;
                passed.await?;
            }
        }
    }

    held.take_if(|_| may_wait_for_safe_point(&base, &wanted));
    prepare_for(&base, &wanted).await?;
    let held = match held {
        Some(held) => held,
        None => store().await?,
    };

    // Beyond the horizon, storage nodes may have deleted the binary.
    let horizon = if broken!(DeploymentTooLate) { SeqNum::MAX } else { held.get() };
    release(&base, &*backlog, horizon, consent, |registry| Ok(binary.record(registry))).await
}

/// The deployment of a binary, or why it would be refused now.
pub(crate) fn check(
    base: &Base,
    backlog: &dyn Backlog,
    binary: &DeployBinary,
) -> Result<Deploy, NotDone> {
    let registry = base.registry.borrow();
    let mut wanted = binary.record(&registry);
    // A deployment would first switch or claim these tables.
    wanted.manifest.tables.retain(|table| {
        table.store.is_none()
            && !(table.transactional
                && registry.has_table(&names::table(&wanted.namespace, &table.name)))
    });
    complete(base, backlog, &registry, wanted, binary.consent).map(|(deploy, _)| deploy)
}

/// Deploys a version again whose binary is kept.
pub(crate) async fn roll_back(
    base: Rc<Base>,
    backlog: Rc<dyn Backlog>,
    rollback: Rollback,
    gate: Option<Gate>,
) -> Deployed {
    // Deployments that went through another engine a moment ago count, too.
    tail_lease::renew(&base).await?;
    let wanted = kept_deployment(&base.registry.borrow(), &rollback)?;
    if let Some(gate) = gate {
        gate.pass(&base, &wanted).await?;
    }
    let consent = Consent::to_all(LeftBehind::Removed);
    prepare_for(&base, &wanted).await?;

    let rollback = Rollback { version: wanted.version.to_string(), ..rollback };
    release(&base, &*backlog, SeqNum::MAX, consent, |registry| kept_deployment(registry, &rollback))
        .await
}

/// Removes a function, unless it is removed already.
pub(crate) async fn undeploy(
    base: Rc<Base>,
    backlog: Rc<dyn Backlog>,
    function: FunctionName,
) -> Undeployed {
    tail_lease::renew(&base).await?;
    if base.registry.borrow().function(&function, SeqNum::MAX).is_none() {
        return Ok(base.registry.borrow().last_version(&function).map(|_| base.log.applied()));
    }
    let appended = append_to_registry(&base, SeqNum::MAX, |registry| {
        let mut unused = registry.unused_without(&function, base.deployments.versions_kept);
        keep_for_waiters(&base, &*backlog, &mut unused, |name| *name == function);
        Ok((Record::Undeploy(function.clone()), unused))
    });
    appended.await.map(Some)
}

/// Removes a table, unless the binary of a deployed function declares it. Returns that function.
pub(crate) async fn remove_table(
    base: &Base,
    table: &str,
) -> Result<Option<FunctionName>, NotDone> {
    let declarer = base.registry.borrow().declarer(table).cloned();
    if declarer.is_some() || !base.registry.borrow().has_table(table) {
        return Ok(declarer);
    }

    let appended = append_to_registry(base, SeqNum::MAX, |registry| {
        if registry.declarer(table).is_some() {
            return Err(NotDone::unavailable("a deployment has just declared the table"));
        }
        Ok((Record::DropTable(table.to_owned()), Vec::new()))
    });
    appended.await.map(|_| None)
}

/// Logs who owns an external table.
pub(crate) async fn log_claim(base: &Base, claim: &Claim) -> Result<(), NotDone> {
    let appended = append_to_registry(base, SeqNum::MAX, |registry| {
        registry.check_claim(claim).map_err(NotDone::refused)?;
        Ok((Record::Claim(claim.clone()), Vec::new()))
    });
    appended.await.map(drop)
}

/// Whether [`prepare_for`] may have to switch or claim a table.
fn may_wait_for_safe_point(base: &Base, deploy: &Deploy) -> bool {
    deploy.manifest.tables.iter().any(|table| {
        let name = names::table(&deploy.namespace, &table.name);
        table.store.is_some() || table.transactional && switching::needs_switch_back(base, &name)
    })
}

/// Makes the cluster ready for a deployment.
async fn prepare_for(base: &Rc<Base>, deploy: &Deploy) -> Result<(), NotDone> {
    if !base.registry.borrow().rekeyed_by(deploy).is_empty() {
        // The last call may have ended just now.
        base.executor.sleep(QUIET_NS + QUIET_NS / 4).await;
        tail_lease::renew(base).await?;
    }
    if deploy.reach.is_some() {
        walls::raise(base).await.map_err(NotDone::unavailable)?;
    }

    if deploy.manifest.tables.iter().any(|table| table.store.is_some()) {
        external::claim_tables(base, deploy).await?;
    }

    // A table may have to be switched before transactions can use it, and the switch may wait for the
    // safe point to move on. So the tables are made ready before the deployment holds the safe point.
    for table in deploy.manifest.tables.iter().filter(|table| table.transactional) {
        let table = names::table(&deploy.namespace, &table.name);
        switching::ready_for_transactions(base, &table).await.map_err(NotDone::unavailable)?;
    }
    Ok(())
}

/// Appends the deployment that `wanted` makes for the registry as it is then.
async fn release(
    base: &Base,
    backlog: &dyn Backlog,
    horizon: SeqNum,
    consent: Consent,
    wanted: impl Fn(&Registry) -> Result<Deploy, NotDone>,
) -> Deployed {
    let mut last = None;
    let appended = append_to_registry(base, horizon, |registry| {
        let (deploy, changes) = complete(base, backlog, registry, wanted(registry)?, consent)?;
        let mut unused = registry.unused_after(&deploy, base.deployments.versions_kept);
        keep_for_waiters(base, backlog, &mut unused, |name| {
            name.namespace() == deploy.namespace
                && deploy.removes.iter().any(|it| it == name.name())
        });
        last = Some((deploy.clone(), changes));
        Ok((Record::Deploy(deploy), unused))
    });
    let cursor = appended.await?;
    let (deploy, changes) = last.expect("a record was made before it was appended");
    Ok(Released { cursor, deploy, changes })
}

/// Completes the record of a deployment, and checks it.
fn complete(
    base: &Base,
    backlog: &dyn Backlog,
    registry: &Registry,
    wanted: Deploy,
    consent: Consent,
) -> Result<(Deploy, Changes), NotDone> {
    let changes = registry.changes_with(&wanted, consent).map_err(NotDone::refused)?;
    let removes = consent.removes(&changes).to_vec();
    let time_s = Some((base.clock_ns)() / 1_000_000_000);
    let deploy = Deploy { time_s, removes, ..wanted };

    registry.check(&deploy).map_err(NotDone::refused)?;
    check_order(base, backlog, &deploy)?;
    Ok((deploy, changes))
}

/// Refuses a deployment after which the calls of one key could overlap, or pass each other.
fn check_order(base: &Base, backlog: &dyn Backlog, deploy: &Deploy) -> Result<(), NotDone> {
    let since_ns = base.now_ns().saturating_sub(QUIET_NS);
    let mut rekeyed = base.registry.borrow().rekeyed_by(deploy).into_iter();
    match rekeyed
        .find(|(queue, _)| backlog.has_calls(*queue, since_ns) && !broken!(ReleaseSplitsKey))
    {
        Some((_, change)) => Err(NotDone::refused(format!(
            "{change}. That queue has calls, and new ones would not keep their order with them. Stop new \
             calls, and let the others end or cancel them; `halfmoon queues` shows them"
        ))),
        None => Ok(()),
    }
}

/// Takes the binaries off a list of unused ones that calls in queues may still run.
/// A later record names them.
fn keep_for_waiters(
    base: &Base,
    backlog: &dyn Backlog,
    unused: &mut Vec<Version>,
    removes: impl Fn(&FunctionName) -> bool,
) {
    let has_calls = |queue| backlog.has_calls(queue, base.now_ns().saturating_sub(QUIET_NS));
    let kept = base.registry.borrow().kept_for_waiters(removes, has_calls);
    unused.retain(|version| !kept.contains(version) || broken!(BinaryOfWaiterDropped));
}

/// Appends the record that `make` returns, with the binaries that it names as unused. If another record comes
/// first, `make` is asked again. Returns the position.
async fn append_to_registry(
    base: &Base,
    horizon: SeqNum,
    mut make: impl FnMut(&Registry) -> Result<(Record, Vec<Version>), NotDone>,
) -> Result<SeqNum, NotDone> {
    let append = async || {
        let (record, unused) = make(&base.registry.borrow())?;
        try_append(base, horizon, &record, &unused).await
    };
    let seq = base.append_until_first(TRIES_MAX, append).await?;
    seq.ok_or_else(|| NotDone::unavailable("other deployments came first each time"))
}

/// Appends a record, and returns its position. `None`: the log has a record of the registry that this engine
/// had not applied, or a root has entered a queue whose keys the record changes (L7 in the protocols).
pub(crate) async fn try_append(
    base: &Base,
    horizon: SeqNum,
    record: &Record,
    unused: &[Version],
) -> Result<Option<SeqNum>, NotDone> {
    let (mut tags, mut unchanged) =
        (BTreeSet::from([tag::registry()]), BTreeSet::from([tag::registry()]));
    if let Record::Deploy(deploy) = record {
        for (queue, _) in base.registry.borrow().rekeyed_by(deploy) {
            tags.insert(tag::new_keys());
            unchanged.extend((!broken!(ReleaseMissesEntry)).then(|| tag::queue(queue)));
        }
    }
    if unchanged.len() > CONDITIONS_MAX {
        let max = CONDITIONS_MAX - 1;
        return Err(NotDone::refused(format!(
            "a release may change the keys of {max} queues at most"
        )));
    }

    let is_unchanged = |tag| Condition::NothingAfter { tag, after: base.log.applied() };
    let request = AppendRequest {
        horizon,
        conditions: &unchanged.into_iter().map(is_unchanged).collect::<Vec<_>>(),
        tags: &Vec::from_iter(tags),
        payload: &record.encode(unused).map_err(NotDone::refused)?,
    };
    match base.log.append(&request).await? {
        Appended::At(seq) => Ok(Some(seq)),
        Appended::Conflict { .. } => Ok(None),
        other @ (Appended::Gap { .. }
        | Appended::RootGone { .. }
        | Appended::Evicted
        | Appended::Invalid) => Err(NotDone::unavailable(format!("the log refused it: {other:?}"))),
    }
}

/// The deployment that a rollback asks for, with the reach of the rollback.
fn kept_deployment(registry: &Registry, rollback: &Rollback) -> Result<Deploy, NotDone> {
    let Rollback { namespace, version, reach, may_publish } = rollback;
    let mut fitting = registry.releases().map(|release| &release.deploy).filter(|deploy| {
        deploy.namespace == *namespace && deploy.version.to_string().starts_with(version)
    });
    match (fitting.next(), fitting.next()) {
        (Some(deploy), None) if !may_publish && deploy.manifest.public_webhook().is_some() => {
            Err(NotDone::refused(
                "this version has a public webhook, so the token needs the right `publish`",
            ))
        }
        (Some(deploy), None) => Ok(Deploy { reach: reach.clone(), ..deploy.clone() }),
        (Some(_), Some(_)) => {
            Err(NotDone::refused(format!("several versions begin with {version}")))
        }
        (None, _) => Err(NotDone::refused(format!(
            "the namespace {namespace} keeps no version {version}; `halfmoon versions` lists those that are \
             kept"
        ))),
    }
}
