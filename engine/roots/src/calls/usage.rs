//! Finds out which version each unfinished root runs. For most sleepers, their keys in the wait table tell
//! that, so their images are not read.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_host::sync::give_way;
use halfmoon_protocol::root::{self, Start, Started};
use halfmoon_registry::Registry;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::wait::{self, Due, Image, Queue, State};
use halfmoon_wire::{FunctionName, InstanceId, SeqNum};
use tokio::sync::Mutex;

use super::{Calls, sleepers};
use crate::base::ops::Halt;
use crate::base::{Base, Look};

/// The most keys of each kind that one survey lists. It keeps 32 bytes for each.
const KEYS_MAX: usize = 1 << 20;
/// A survey ends after this time, in ns.
const SURVEY_WITHIN_NS: u64 = 15_000_000_000;
/// A count is given out again for this many times as long as it has taken. The page asks every two seconds.
const REUSED_FACTOR: u64 = 5;
/// A count that has taken less than this is not given out again, in ns.
const REUSED_FROM_NS: u64 = 200_000_000;

/// An unfinished root.
pub(crate) struct Found<'a> {
    pub(crate) root: InstanceId,
    pub(crate) function: &'a FunctionName,
    /// `None`: the function has not begun, and gets the version that is deployed then.
    pub(crate) version: Option<Version>,
    /// `None`: the root is on an engine.
    pub(crate) state: Option<State>,
}

/// The number of unfinished roots by their namespace and version.
#[derive(Clone, Default, Debug)]
pub(crate) struct Counts {
    pub(crate) by_version: BTreeMap<(String, Version), u64>,
    pub(crate) are_complete: bool,
}

/// The last count, and until when it is given out, in ns. Only one survey runs at a time, under this lock.
#[derive(Default)]
pub(crate) struct Usage(Mutex<(Counts, u64)>);

/// Counts the unfinished roots of each version.
pub(crate) async fn count(calls: &Calls) -> Counts {
    let (mut last, base) = (calls.usage.0.lock().await, &calls.base);
    let began_ns = base.now_ns();
    if began_ns < last.1 {
        return last.0.clone();
    }

    let mut by_version = BTreeMap::new();
    let add = |Found { function, version, .. }: Found<'_>| {
        let latest = || base.registry.borrow().last_version(function).map(|it| it.version);
        if let Some(version) = version.or_else(latest) {
            *by_version.entry((function.namespace().to_owned(), version)).or_default() += 1;
        }
    };
    let are_complete = walk_in_time(calls, add).await.unwrap_or(false);
    let took_ns = Some(base.now_ns() - began_ns).filter(|took_ns| *took_ns >= REUSED_FROM_NS);
    *last =
        (Counts { by_version, are_complete }, base.now_ns() + REUSED_FACTOR * took_ns.unwrap_or(0));
    last.0.clone()
}

/// Visits the unfinished roots. Returns false if there are too many to find them all.
pub(crate) async fn survey(calls: &Calls, visit: impl FnMut(Found<'_>)) -> Result<bool, Halt> {
    let _alone = calls.usage.0.lock().await;
    walk_in_time(calls, visit).await
}

/// Some of the sleepers of one function in one state, if there are any.
pub(crate) async fn first_sleepers(calls: &Calls, queue: Queue) -> Result<Vec<InstanceId>, Halt> {
    let (mut from, mut end) = (queue.prefix(), queue.prefix());
    end.extend([u8::MAX; 32]);
    loop {
        let page = sleepers::list_keys(calls, &from, &end).await.map_err(Halt::Ops)?;
        if !page.keys.is_empty() || page.end == end {
            return Ok(page.keys.iter().filter_map(|key| Some(Due::parse(key)?.root)).collect());
        }
        from = page.end;
    }
}

async fn walk_in_time(calls: &Calls, visit: impl FnMut(Found<'_>)) -> Result<bool, Halt> {
    let until_ns = calls.base.now_ns() + SURVEY_WITHIN_NS;
    calls
        .base
        .executor
        .timeout_at(until_ns, Box::pin(walk(calls, visit)))
        .await
        .unwrap_or(Ok(false))
}

async fn walk(calls: &Calls, mut visit: impl FnMut(Found<'_>)) -> Result<bool, Halt> {
    // The roots whose keys do not tell their version. A root may wake or sleep while the keys are listed.
    let (base, mut others, mut needs) = (&calls.base, BTreeSet::new(), Vec::new());
    let note_need = |key: &[u8]| {
        let root = key.last_chunk().map(|root| InstanceId(u128::from_be_bytes(*root)));
        needs.extend(root.zip(wait::needed(key)));
        None
    };
    let has_needs = list(calls, wait::NEED, &mut others, note_need).await?;
    needs.sort_unstable();

    let by_hash = |name: &FunctionName| (Queue::of(State::Waiting, name).function, name.clone());
    let names: BTreeMap<_, _> = base.registry.borrow().names().map(by_hash).collect();
    let (were_awake, mut counted) = (others.clone(), Vec::new());
    let note_due = |key: &[u8]| {
        let Due { queue, root, .. } =
            Due::parse(key).filter(|due| due.queue.state != State::Failed)?;
        let function = names.get(&queue.function)?;
        let own =
            needs[needs.partition_point(|it| it.0 < root)..].iter().take_while(|it| it.0 == root);
        let versions = versions_by(&base.registry.borrow(), function, own.map(|it| it.1));
        if versions.len() > 1 || !has_needs || were_awake.contains(&root) {
            return Some(root);
        }
        visit(Found {
            root,
            function,
            version: versions.first().copied(),
            state: Some(queue.state),
        });
        counted.push(root);
        None
    };
    let is_complete = list(calls, wait::DUE, &mut others, note_due).await?;

    counted.sort_unstable();
    for root in others.into_iter().filter(|root| counted.binary_search(root).is_err()) {
        visit_one(calls, root, &mut visit).await?;
    }
    Ok(is_complete)
}

/// Gives `note` the keys of one kind. Adds the roots that it returns to `others`, and those that are awake
/// meanwhile. Returns whether these were all keys.
async fn list(
    calls: &Calls,
    kind: u8,
    others: &mut BTreeSet<InstanceId>,
    mut note: impl FnMut(&[u8]) -> Option<InstanceId>,
) -> Result<bool, Halt> {
    let (mut from, end, mut count) = (vec![kind], [kind + 1], 0);
    loop {
        others.extend(calls.base.intents.borrow().roots());
        if from == end || count >= KEYS_MAX {
            return Ok(from == end);
        }
        let page = sleepers::list_keys(calls, &from, &end).await.map_err(Halt::Ops)?;
        others.extend(page.keys.iter().filter_map(|key| note(key)));
        (from, count) = (page.end, count + page.keys.len());
        give_way().await;
    }
}

/// The versions that a sleeper may run, by the positions that it needs. Only that of a chosen version can lie
/// between two deployments.
fn versions_by(
    registry: &Registry,
    function: &FunctionName,
    needs: impl Iterator<Item = SeqNum> + Clone,
) -> BTreeSet<Version> {
    let version_at = |at| Some(registry.function(function, at)?.version);
    let chosen = needs.clone().find(|at| registry.deployment_at(*at) != Some(*at));
    chosen
        .and_then(version_at)
        .map_or_else(|| needs.filter_map(version_at).collect(), |chosen| [chosen].into())
}

/// Visits a root by its records or its image, unless it has ended or is damaged.
async fn visit_one(
    calls: &Calls,
    root: InstanceId,
    visit: &mut impl FnMut(Found<'_>),
) -> Result<(), Halt> {
    let (base, look) = (&calls.base, Look::new(&calls.base));
    let start = Start { root, cursor: SeqNum::ZERO, seed: None, request: None };
    if let Some(image) = look.outline(root).await? {
        visit(sleeper(base, &image));
    } else if let Ok(Started::Run(attempt)) = root::start(base.ops(), start).await {
        let (identity, chosen) = (attempt.identity(), root::chosen_version(&attempt).await?);
        let version = version_of(base, &identity.function, identity.version, chosen);
        visit(Found { root, function: &identity.function, version: Some(version), state: None });
    } else if let Some(image) = Look::new(base).outline(root).await? {
        visit(sleeper(base, &image));
    }
    Ok(())
}

fn sleeper<'a>(base: &Base, image: &'a Image) -> Found<'a> {
    let Image { init, rest, .. } = image;
    let version = (!rest.takes_new_version(init))
        .then(|| version_of(base, &init.function, init.version, image.chosen_version));
    Found {
        root: init.root,
        function: &init.function,
        version,
        state: Some(image.due().queue.state),
    }
}

/// The version of a root that has begun with `own`, and for which a person may have chosen another one.
pub(crate) fn version_of(
    base: &Base,
    function: &FunctionName,
    own: [u8; 32],
    chosen: Option<SeqNum>,
) -> Version {
    let registry = base.registry.borrow();
    chosen
        .and_then(|at| registry.function(function, at))
        .map_or(Version(own), |chosen| chosen.version)
}
