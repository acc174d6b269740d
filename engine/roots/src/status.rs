//! Documents about an engine, for `halfmoon status` and other commands.

use std::collections::BTreeMap;

use halfmoon_api::functions::{
    DeclaredFunction, DeclaredTable, Deployment, Function, Functions, KeptVersion, Versions,
};
use halfmoon_api::status::{Holder, Log, Root, Sequencer, SequencerRole, Status};
use halfmoon_api::tables::{self, Tables};
use halfmoon_channel::RunsAs;
use halfmoon_client::SequencerLane;
use halfmoon_registry::Release;
use halfmoon_registry::manifest::{Deploy, Order, Prefer};
use halfmoon_wire::{FunctionName, NodeId, SeqNum, Shortage, StoreTroubles};

use crate::base::Base;
use crate::base::tree::Awaited;
use crate::calls::usage::Counts;
use crate::calls::{Calls, failing, sleepers};
use crate::command::Released;
use crate::engine::Engine;
use crate::tables::switching;

/// It is a problem if a member is this far behind the log, in ns. A busy disk catches up sooner.
const BEHIND_NS: u64 = 3_000_000_000;
/// The most roots in the document about an engine.
const LISTED_MAX: usize = 100;

/// Describes a deployment that is in the log.
#[must_use]
pub fn describe_deployment(released: Released) -> Deployment {
    let Released { cursor, deploy, changes } = released;
    let functions = deploy.manifest.functions.into_iter().map(|function| DeclaredFunction {
        name: function.name,
        read_only: function.read_only,
        timeout_ms: function.timeout_ms,
        max_attempts: function.max_attempts,
        retry_for_ms: function.retry_for_ms,
        concurrency: function.concurrency,
        runs_as: (function.runs_as != RunsAs::Process).then(|| function.runs_as.name().to_owned()),
    });
    let tables = deploy.manifest.tables.into_iter().map(|table| DeclaredTable {
        name: table.name,
        protocol: table.protocol.map(|protocol| protocol.name().into()),
        order: match table.order {
            Order::Sequential => "sequential".to_owned(),
            Order::Relaxed => "relaxed".to_owned(),
        },
        transactional: table.transactional,
        prefer: match table.prefer {
            Prefer::Time => tables::Prefer::Time,
            Prefer::Space => tables::Prefer::Space,
        },
    });

    Deployment {
        namespace: deploy.namespace,
        version: deploy.version.to_string(),
        protocol: deploy.protocol.name().into(),
        functions: functions.collect(),
        tables: tables.collect(),
        cursor: cursor.0,
        new: changes.new,
        changed: changes.changed,
        left_behind: changes
            .left_behind
            .into_iter()
            .filter(|name| !deploy.removes.contains(name))
            .collect(),
        removed: deploy.removes,
        env: deploy.env,
        warnings: Vec::new(),
    }
}

/// The versions whose binaries are kept. The latest deployment comes first.
pub(crate) fn versions(base: &Base) -> Versions {
    let registry = base.registry.borrow();
    let describe = |Release { seq, deploy, replaces }: &Release| {
        let Deploy { namespace, version, bytes, time_s, manifest, .. } = deploy;
        let has_version = |name: &String| {
            let name = FunctionName::new(namespace, name).ok();
            name.and_then(|name| registry.function(&name, SeqNum::MAX))
                .is_some_and(|now| now.version == *version)
        };
        let time =
            time_s.and_then(|time_s| jiff::Timestamp::from_second(time_s.try_into().ok()?).ok());
        KeptVersion {
            namespace: namespace.clone(),
            version: version.to_string(),
            bytes: *bytes,
            deployed: time.map(|time| time.to_string()),
            cursor: seq.0,
            replaces: replaces.map(|version| version.to_string()),
            current_for: manifest
                .functions
                .iter()
                .map(|spec| spec.name.clone())
                .filter(has_version)
                .collect(),
            program: manifest.program.clone(),
            functions: manifest.functions.iter().map(|spec| spec.name.clone()).collect(),
            has_public_webhook: manifest.public_webhook().is_some(),
            calls: None,
        }
    };

    let mut versions: Vec<KeptVersion> = registry.releases().map(describe).collect();
    versions.sort_by_key(|version| std::cmp::Reverse(version.cursor));
    Versions { versions }
}

/// The same with the number of their roots. Those that are kept only for their roots come last.
pub(crate) fn versions_with(base: &Base, Counts { by_version, are_complete }: Counts) -> Versions {
    let Versions { mut versions } = versions(base);
    // If some roots are not counted, no version is known to have none.
    versions.iter_mut().for_each(|kept| kept.calls = are_complete.then_some(0));
    for ((namespace, version), calls) in by_version {
        let (version, calls) = (version.to_string(), are_complete.then_some(calls));
        match versions
            .iter_mut()
            .find(|kept| kept.namespace == namespace && kept.version == version)
        {
            Some(kept) => kept.calls = calls,
            None => {
                versions.push(KeptVersion { namespace, version, calls, ..KeptVersion::default() })
            }
        }
    }
    Versions { versions }
}

/// The functions in their current versions.
pub(crate) fn functions(base: &Base) -> Functions {
    let registry = base.registry.borrow();
    let functions = registry.functions().map(|function| Function {
        name: function.name.to_string(),
        version: function.version.to_string(),
        read_only: function.spec.read_only,
        timeout_ms: function.spec.timeout_ms,
        max_attempts: function.spec.max_attempts,
        retry_for_ms: function.spec.retried_for_ms(),
        concurrency: function.spec.concurrency,
        runs_as: function.spec.runs_as.name().to_owned(),
        reach: registry.reach(function, SeqNum::MAX).map(|reach| reach.0.clone()),
        is_webhook: function.spec.webhook.is_some(),
        is_private: function.spec.private,
        calls: None,
    });
    Functions { functions: functions.collect(), ..Functions::default() }
}

/// The same, with what this engine knows of their calls.
pub(crate) fn functions_with_calls(calls: &Calls) -> Functions {
    let (mut list, mut problems) = (functions(&calls.base), failing::problems(calls));
    for function in &mut list.functions {
        let problem = problems.remove(&FunctionName::recorded(&function.name));
        function.calls = Some(failing::describe(calls, &function.name, problem));
    }
    Functions { bounds_us: halfmoon_host::metrics::BOUNDS_US.to_vec(), ..list }
}

/// The declared tables.
pub(crate) fn tables(base: &Base) -> Tables {
    let declared: Vec<_> = base.registry.borrow().tables().collect();
    Tables { tables: declared.iter().map(|table| switching::describe(base, table)).collect() }
}

/// The sequencers that this engine knows, and whether there are lanes to them.
fn sequencers(base: &Base) -> Vec<Sequencer> {
    let describe = |lane: &SequencerLane| Sequencer {
        node: lane.node.0,
        role: if lane.is_active { SequencerRole::Active } else { SequencerRole::Standby },
        connected: lane.is_up,
    };
    base.log.sequencers().iter().map(describe).collect()
}

/// How long the log is, and which root keeps it from being trimmed.
fn log(calls: &Calls) -> Log {
    let stats = calls.base.log.stats();
    Log {
        records: stats.records,
        bytes: stats.bytes,
        safe_point_age_ms: stats.safe_point_age_ns / 1_000_000,
        held_by: holder(calls),
    }
}

/// The unfinished root that keeps the safe point where it is. `None` if no root that is known here does so.
/// Other engines may have roots that are not in the log yet.
fn holder(calls: &Calls) -> Option<Holder> {
    let roots = calls.roots.borrow();
    let here = roots.values().map(|root| (root.horizon.get(), root.id, calls.base.me.engine));
    let oldest_in_log = calls.base.intents.borrow().oldest();
    let oldest_in_log = oldest_in_log.map(|(id, root)| (root.horizon, id, root.owner.engine));

    let (horizon, id, node) = here.chain(oldest_in_log).min()?;
    if horizon > calls.base.log.safe_point() {
        return None;
    }

    let function = roots.get(&id).and_then(|root| root.function_text());
    let function = function
        .or_else(|| calls.base.requested(id).map(|requested| requested.function.to_string()));
    Some(Holder { id: id.to_string(), function, engine: node.0 })
}

/// What is wrong with this engine, or with its lanes to other nodes.
fn problems(calls: &Calls, stalled: u64) -> Vec<String> {
    let me = calls.base.me.engine;
    let mut problems = Vec::new();
    if calls.base.is_draining() {
        problems.push(format!("engine {me} is stopping"));
    } else if !calls.base.log.is_open() {
        problems.push(format!("engine {me} waits for a sequencer"));
    } else if !calls.base.is_caught_up() {
        problems.push(format!("engine {me} has not seen the end of the log yet"));
    }

    problems.extend(calls.health.problems(&calls.base));

    let sequencers = calls.base.log.sequencers().into_iter().filter(|lane| !lane.is_up);
    problems.extend(sequencers.map(|lane| format!("sequencer {} cannot be reached", lane.node)));
    let (lost, mut behind) =
        (calls.base.log.members_without_lane(), calls.base.log.members_behind(BEHIND_NS));
    behind.retain(|node| !lost.contains(node));
    problems.extend(lost.iter().map(|node| format!("storage node {node} cannot be reached")));
    problems.extend(behind.iter().map(|node| format!("storage node {node} is behind the log")));
    for node in calls.base.log.members_with_store_behind() {
        problems.push(format!("the state store of storage node {node} is behind its writes"));
    }
    problems.extend(calls.base.log.troubles_of_members().into_iter().flat_map(storage_problems));
    problems.extend(calls.base.log.unreachable_forwarder().map(|(node, address)| {
        format!("engine {me} cannot reach its forwarder, engine {node} at {address}")
    }));
    problems.extend(calls.base.secrets.problem.borrow().clone());

    let parked = calls.roots.borrow().values().filter(|root| root.parked().is_some()).count();
    if parked > 0 {
        problems.push(format!("engine {me} has parked calls ({parked})"));
    }
    problems.extend(failing::problems(calls).into_values());
    problems.extend(crate::calls::roots::old_data_problem(calls));
    problems.extend(crate::calls::roots::busy_object_problems(calls));
    problems.extend(crate::calls::roots::losing_problems(calls));
    problems.extend(calls.refusals.borrow().problem(&calls.base));
    problems.extend(calls.overdue.problems());
    problems.extend(calls.queues.problems());
    problems.extend(crate::base::stores::problems(&calls.base));
    if stalled > 0 {
        problems.push(format!(
            "engine {me} has calls that wait for the log or the state store ({stalled})"
        ));
    }
    problems
}

/// A sentence for each trouble that a storage node has told.
fn storage_problems((node, troubles): (NodeId, StoreTroubles)) -> impl Iterator<Item = String> {
    let StoreTroubles { shortage, has_damaged_values, copy_stands_still } = troubles;
    let all = [
        (shortage > Shortage::None, "lacks room on its disk"),
        (has_damaged_values, "has damaged values"),
        (
            copy_stands_still,
            "copies the state, and its copy stands still; check its disk, and its links to the other members",
        ),
    ];
    all.into_iter()
        .filter(|(has, _)| *has)
        .map(move |(_, what)| format!("storage node {node} {what}"))
}

/// Describes an engine. Its workers, its transports and its settings are left for the host to add.
#[must_use]
pub fn describe(engine: &Engine) -> Status {
    let calls = &*engine.calls;
    let roots = calls.roots.borrow();
    let listed = roots.values().take(LISTED_MAX).map(|root| Root {
        id: root.id.to_string(),
        function: root.function_text(),
        attempts: root.attempts(),
        cursor: root.horizon.get().0,
        parked: root.parked(),
        trouble: root.trouble(calls.base.now_ns()).map(Into::into),
    });

    let (mut waiting_for_workers, mut stalled) = (BTreeMap::new(), 0);
    for root in roots.values() {
        match root.long_wait(calls.base.now_ns()) {
            Some((_, Awaited::Store)) => stalled += 1,
            Some((_, Awaited::Worker { .. } | Awaited::WorkerOfCallee)) => {
                let function = root.function_text().unwrap_or_default();
                *waiting_for_workers.entry(function).or_default() += 1;
            }
            None => {}
        }
    }

    Status {
        problems: problems(calls, stalled),
        waiting_for_workers,
        node: calls.base.me.engine.0,
        incarnation: calls.base.me.incarnation.0,
        epoch: calls.base.log.epoch().0,
        open: calls.base.log.is_open(),
        sequencers: sequencers(&calls.base),
        applied: calls.base.log.applied().0,
        committed: calls.base.log.committed().0,
        safe_point: calls.base.log.safe_point().0,
        log: log(calls),
        unanswered_appends: calls.base.log.unanswered() as u64,
        unfinished_roots: roots.len() as u64,
        unfinished_roots_of_cluster: calls.base.intents.borrow().len() as u64
            + sleepers::total(calls),
        takeovers: calls.takeovers.borrow().show(),
        roots: listed.collect(),
        suspended: Some(sleepers::counts(calls)),
        stopping: calls.base.is_draining(),
        ..Status::default()
    }
}
