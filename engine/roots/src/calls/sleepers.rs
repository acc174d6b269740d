//! The suspended roots of the cluster, or *sleepers*. They are objects of the [wait table](wait), and belong
//! to no engine. Every engine wakes them, so an engine that dies needs no takeover for them.
//!
//! An engine's memory does not grow with their number. It has the table's keys that the log still has
//! (`keys`), one page of each queue (`pages`), counts (`census`), and the latest ones (`search`).

mod callers;
mod census;
mod children;
mod corrections;
mod deferral;
mod entries;
mod failures;
mod keys;
mod leftovers;
mod missed;
mod pages;
mod requests;
mod search;
mod show;
mod sweep;
mod wakers;
mod waves;

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_host::sync::Notify;
use halfmoon_protocol::Attempt;
use halfmoon_protocol::suspend::Suspension;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::limits::CLOCK_WRONG_NS;
use halfmoon_wire::payload::Entry;
use halfmoon_wire::wait::{self, Failures, Queue, State};
use halfmoon_wire::{InstanceId, RecordRef};

use crate::base::Base;
use crate::base::ops::EngineOps;
use crate::calls::admission::{Admission, Budgets};
use crate::tables::table_keys::TableKeys;
pub(crate) use callers::{Callers, keep_caller};
use census::Census;
pub(crate) use children::{cancel_child, forget_children, forget_children_at_end};
pub(crate) use deferral::Deferral;
pub(crate) use failures::{dismiss_failure, find_failure};
pub(crate) use keys::list as list_keys;
use leftovers::Leftovers;
pub(crate) use missed::missed;
use pages::{Pages, Topic};
pub(crate) use requests::{can_be_told, cancel, end_if_idle, resolve, resume, wake_moved};
pub(crate) use search::search;
pub(crate) use show::{child_in, counts, list, status, total};
pub(crate) use wakers::{serve, take_deployed_version, wake_if_paced};
pub(crate) use waves::waves;

/// What an engine knows of the sleepers.
#[derive(Default)]
pub(crate) struct Sleepers {
    keys: TableKeys,
    pages: RefCell<Pages>,
    census: RefCell<Census>,
    latest: RefCell<search::Latest>,
    entrances: entries::Entrances,
    /// Held while a resume reads journals, because many resumes come at once, and journals may be long.
    reading: tokio::sync::Mutex<()>,
    pub(crate) callers: RefCell<Callers>,
    pub(crate) leftovers: RefCell<Leftovers>,
    /// Tells the task that wakes roots that there may be something to do.
    pub(crate) changed: Notify,
}

impl Sleepers {
    /// Applies a record that writes to the wait table.
    pub(crate) fn apply(&self, base: &Base, admission: &mut Admission, record: RecordRef<'_>) {
        let Ok(entry) = Entry::decode(record.payload()) else { return };
        let is_own = record.origin().engine == base.me.engine;
        // This engine may never hear of a wrong time that has lasted for a moment.
        let latest_ns = base.log.sequencer_time_ns().map(|ns| ns.saturating_add(CLOCK_WRONG_NS));
        let written_ns = record.time_ns().min(latest_ns.unwrap_or(u64::MAX));

        for (object, value) in entry.writes().filter(|(object, _)| *object.table == *wait::TABLE) {
            let (key, exists) = (&object.key[..], value.is_some());
            if matches!(key.first(), Some(&(wait::IMAGE | wait::FAILURE | wait::LINE | wait::NEED)))
            {
                self.keys.note(key, exists, record.seq());
            }
            if !matches!(
                key.first(),
                Some(
                    &(wait::CHILD
                        | wait::DUE
                        | wait::MARKER
                        | wait::READY
                        | wait::WATCH
                        | wait::LINE_MARKER
                        | wait::STANDING)
                )
            ) {
                continue;
            }
            self.keys.note(key, exists, record.seq());
            let is_watched = |marker: &[u8]| self.census.borrow().may_be_watched(marker);
            self.pages.borrow_mut().note_all(key, exists, (is_own, written_ns), is_watched);
            self.census.borrow_mut().note(base, key, exists);
            admission.lines.note_write(key, exists);
            if exists && let Some(due) = wait::Due::parse(key) {
                self.latest.borrow_mut().note(due, written_ns);
                admission.budgets.note_end_of_run(due.root, Some(due.queue.state));
                base.ages.borrow_mut().note(record.seq(), base.now_ns());
            }
        }
        self.changed.notify();
    }

    /// For how long the most overdue root should have been woken, by its time or by a write. Roots that are
    /// held back on purpose do not count.
    fn late_ns(&self, budgets: &Budgets, now_ns: u64) -> u64 {
        let pages = self.pages.borrow();
        let waits = |queue: Queue| queue.state == State::InLine || budgets.holds_back(queue);
        let is_held_back =
            |topic| topic == Topic::Sweep || matches!(topic, Topic::Times(queue) if waits(queue));
        let pages = pages.all.iter().filter(|(topic, _)| !is_held_back(**topic));
        let first_ns = pages.filter_map(|(_, page)| page.first_ns()).min();
        now_ns.saturating_sub(first_ns.unwrap_or(u64::MAX))
    }

    /// Whether all sleepers are counted.
    pub(crate) fn are_counted(&self) -> bool {
        self.census.borrow().is_complete()
    }

    /// How many sleepers a function has in a state.
    pub(crate) fn count(&self, state: State, function: &str) -> u64 {
        self.census.borrow().by_queue.of(&Queue::of(state, function)) as u64
    }

    /// How many holders and how many waiters are suspended, by the hash of their queue.
    pub(crate) fn entrants(&self) -> BTreeMap<u64, [u64; 2]> {
        self.census.borrow().entrants.clone()
    }

    /// Since when the oldest waiter of a function has been in its line, by the sequencer's clock.
    pub(crate) fn in_line_since_ns(&self, function: &str) -> Option<u64> {
        self.pages.borrow().all.get(&Topic::Times(Queue::of(State::InLine, function)))?.first_ns()
    }

    /// Notes that a root has ended, or was suspended. Its callers here may have to be told.
    pub(crate) fn note_end_of_run(&self, root: InstanceId) {
        if self.callers.borrow_mut().note_end_of_run(root) {
            self.changed.notify();
        }
    }
}

/// What this engine adds to the image of an attempt's root, without journals and trail.
pub(crate) fn suspension(
    base: &Base,
    attempt: &Attempt<EngineOps>,
    failures: Failures,
) -> Suspension {
    let (registry, identity) = (base.registry.borrow(), attempt.identity());
    // A detached root may run a binary that was replaced before it began.
    let own = registry.deployment_of(&identity.function, Version(identity.version));
    let seen = attempt.deployments().filter_map(|position| registry.deployment_at(position));
    let needs = own.into_iter().chain(seen).collect();
    Suspension {
        engine: base.me.engine,
        needs,
        journals: Some(Vec::new()),
        piece_bytes: base.piece_bytes,
        trail: Vec::new(),
        failures,
    }
}
