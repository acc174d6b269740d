//! The latest roots that failed, were given up or were cancelled, so that `halfmoon invocations` lists them.

use std::collections::{BTreeSet, VecDeque};

use halfmoon_wire::InstanceId;

use super::Root;
use crate::base::trail::Requested;
use crate::base::{Base, Ended};
use crate::calls::listing::{age_ms, cut, state_after};
use crate::calls::messages::{ListedRoot, State};

/// How many roots each engine remembers. These are enough to notice a bad release, and the log has all
/// others.
const REMEMBERED_MAX: usize = 1024;

/// A root that failed or was cancelled.
struct UnsuccessfulRoot {
    id: InstanceId,
    state: State,
    is_given_up: bool,
    function: Option<String>,
    attempts: u32,
    error: Option<String>,
    key: Option<String>,
    /// When the root began on this engine, in ns.
    began_ns: u64,
    /// When it was requested, in ns since 1970, where known.
    started_ns: Option<u64>,
}

/// The latest roots that failed or were cancelled.
#[derive(Default)]
pub(crate) struct Unsuccessful {
    /// The roots, the oldest first.
    latest: VecDeque<UnsuccessfulRoot>,
    /// Their ids. Each Init in the log is looked up here.
    ids: BTreeSet<InstanceId>,
}

impl Unsuccessful {
    /// Notes a root that has ended, if it failed or was cancelled.
    pub(super) fn note(&mut self, root: &Root, ended: &Ended) {
        self.remember(root, state_after(ended), false);
    }

    /// Notes a root that was given up for this error.
    pub(super) fn note_given_up(&mut self, root: &Root, error: &str) {
        self.remember(root, (State::Failed, Some(cut(error))), true);
    }

    fn remember(
        &mut self,
        root: &Root,
        (state, error): (State, Option<String>),
        is_given_up: bool,
    ) {
        self.forget(root.id);
        if state == State::Succeeded {
            return;
        }
        let trail = root.tree.trail.borrow();
        self.ids.insert(root.id);
        self.latest.push_back(UnsuccessfulRoot {
            id: root.id,
            state,
            is_given_up,
            function: root.function_text(),
            attempts: root.attempts(),
            error,
            key: trail.request.as_ref().and_then(Requested::key),
            began_ns: root.began_ns,
            started_ns: trail.request.as_ref().and_then(Requested::started_ns),
        });
        if self.latest.len() > REMEMBERED_MAX
            && let Some(oldest) = self.latest.pop_front()
        {
            self.ids.remove(&oldest.id);
        }
    }

    /// Forgets a root, because it was restarted, or because a later call has its id now.
    pub(crate) fn forget(&mut self, id: InstanceId) {
        if self.ids.remove(&id) {
            self.latest.retain(|root| root.id != id);
        }
    }

    /// All remembered roots, for a list.
    pub(crate) fn listed(&self, base: &Base) -> impl Iterator<Item = ListedRoot> {
        self.latest.iter().map(move |root| ListedRoot {
            id: root.id.to_string(),
            state: root.state.clone(),
            function: root.function.clone(),
            age_ms: age_ms(base, root.began_ns, root.started_ns),
            started_at_ms: root.started_ns.map(|ns| ns / 1_000_000),
            given_up: root.is_given_up,
            attempts: root.attempts,
            error: root.error.clone(),
            engine: base.me.engine.0,
            key: root.key.clone(),
            ..ListedRoot::default()
        })
    }
}
