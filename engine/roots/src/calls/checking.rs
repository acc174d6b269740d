//! `deploy --check`: makes [trials](super::session::trial) with a sample of the suspended roots.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_api::functions::{CheckedCall, DeployCheck};
use halfmoon_registry::Function;
use halfmoon_registry::manifest::Deploy;
use halfmoon_wire::wait::{Queue, Rest, State};
use halfmoon_wire::{FunctionName, InstanceId};

use super::Calls;
use super::session::trial::{Obstacle, Program, Trial};
use super::usage::{self, Found};
use crate::base::{Look, NotDone, tail_lease};
use crate::tables::releasing::{self, DeployBinary};

/// The most roots in a sample.
const SAMPLE_MAX: usize = 1000;
/// No trial begins later than this after the first one has ended, in ns. That one starts the program.
const TRIALS_FOR_NS: u64 = 20_000_000_000;
/// The time for one trial, in ns.
const TRIAL_WITHIN_NS: u64 = 40_000_000_000;

/// Checks a binary that the engine's host has already.
pub(crate) async fn check(calls: Rc<Calls>, binary: DeployBinary) -> Result<DeployCheck, NotDone> {
    let checked = try_sample(&calls, binary).await;
    // The host may delete the binaries of checks.
    calls.base.host.deployed(&calls.base.registry.borrow().binaries());
    checked
}

async fn try_sample(calls: &Calls, binary: DeployBinary) -> Result<DeployCheck, NotDone> {
    let base = &calls.base;
    tail_lease::renew(base).await?;
    let deploy = releasing::check(base, calls, &binary)?;
    let program = functions_of(&deploy);
    let mut report = DeployCheck { version: deploy.version.to_string(), ..DeployCheck::default() };

    // Each function, version and state gets its share, so the few parked calls are not lost among many
    // others. Ids are hashes, so the lowest ones are a random choice.
    let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
    let add = |Found { root, function, version, state }: Found<'_>| match state {
        _ if !program.contains_key(function) => {}
        None => report.running += 1,
        Some(state) => {
            report.suspended += 1;
            let group = groups.entry((function.clone(), version, state)).or_default();
            group.insert(root);
            if group.len() > SAMPLE_MAX {
                group.pop_last();
            }
        }
    };
    report.more = !usage::survey(calls, add).await?;

    // The keys of a function lie together, so a survey that ends early may have missed all of them.
    for function in program.keys().filter(|_| report.more) {
        for state in State::ALL.into_iter().filter(|state| *state != State::Failed) {
            if !groups.keys().any(|group| (&group.0, group.2) == (function, state)) {
                let roots = usage::first_sleepers(calls, Queue::of(state, function)).await?;
                report.suspended += roots.len() as u64;
                let group = roots.into_iter().take(SAMPLE_MAX).collect();
                groups.insert((function.clone(), None, state), group);
            }
        }
    }
    let mut sample: Vec<_> =
        groups.into_values().flat_map(|group| group.into_iter().enumerate()).collect();
    sample.sort_unstable();

    let mut until_ns = None;
    for (_, root) in sample.into_iter().take(SAMPLE_MAX) {
        report.calls.extend(Box::pin(try_one(calls, &program, root)).await?);
        if base.now_ns() > *until_ns.get_or_insert(base.now_ns() + TRIALS_FOR_NS) {
            break;
        }
    }
    Ok(report)
}

fn functions_of(Deploy { namespace, version, bytes, manifest, .. }: &Deploy) -> Program {
    let functions = manifest.functions.iter().filter_map(|spec| {
        let name = FunctionName::new(namespace, &spec.name).ok()?;
        Some((
            name.clone(),
            Function { name, version: *version, bytes: *bytes, spec: Arc::new(spec.clone()) },
        ))
    });
    functions.collect()
}

/// `None`: the root was woken meanwhile, or can never go on.
async fn try_one(
    calls: &Calls,
    program: &Program,
    root: InstanceId,
) -> Result<Option<CheckedCall>, NotDone> {
    let (base, look) = (&calls.base, Look::new(&calls.base));
    let Some(image) = look.show(root).await?.filter(|image| image.rest != Rest::SetAside) else {
        return Ok(None);
    };
    let journals = look.journals(&image).await?;
    drop(look);

    let names_count = program.get(&image.init.function).is_some_and(|it| !it.spec.interpreted);
    let uncompared = journals.lack_argument_hashes(names_count) || journals.lack_starts();
    let trial = Box::pin(Trial::run(calls, program, &image, journals));
    let differs = match base.executor.timeout_at(base.now_ns() + TRIAL_WITHIN_NS, trial).await {
        Ok(Ok(())) => None,
        Ok(Err(Obstacle::Differs(why))) => Some(why),
        Ok(Err(Obstacle::Outage(why))) => return Err(NotDone::Unavailable(why)),
        Err(_) => {
            Some(format!("its replay has not ended within {} s", TRIAL_WITHIN_NS / 1_000_000_000))
        }
    };
    Ok(Some(CheckedCall {
        id: root.to_string(),
        function: image.init.function.to_string(),
        differs,
        uncompared,
    }))
}
