//! Starts the workers of a version before it is deployed. So a release that cannot start replaces nothing,
//! and no call waits for one that starts slowly.
//!
//! Nothing goes on unless somebody asks. So a deployment that is given up leaves only idle workers.

use std::collections::BTreeSet;
use std::time::Duration;

use halfmoon_host::{AcquireError, NextVersion, Readiness};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::broken;

use super::{Admission, Workers};
use crate::pool::WorkerId;

/// A start is forgotten once nobody has asked about it for this long.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(5);
/// The most versions that start at once. Further ones wait.
const STARTS_MAX: usize = 16;

/// The start of one version.
pub(super) struct Ahead {
    next: NextVersion,
    /// The number of workers that it needs.
    needed: usize,
    /// The workers that it has had so far.
    workers: BTreeSet<WorkerId>,
    asked_at: Duration,
    /// Why one of them has ended by itself before its first call.
    death: Option<String>,
    /// The workers that were starting when the first one was killed for being slow. Their loss does not
    /// count.
    slow: BTreeSet<WorkerId>,
}

impl Workers {
    pub(super) fn start_next(&self, next: &NextVersion) -> Readiness {
        if self.admission.get() != Admission::All {
            return Readiness::Failed(AcquireError::Stopping);
        }
        let (mut all, now) = (self.ahead.borrow_mut(), self.now.get());
        all.retain(|it| now < it.asked_at + FORGOTTEN_AFTER);

        let mut ahead = match all.iter().position(|it| it.next == *next) {
            Some(index) => all.swap_remove(index),
            None if all.len() >= STARTS_MAX => return Readiness::Starting { ready: 0 },
            None => {
                let needed = self.pool.borrow().needed_by(next);
                let (next, workers) = (next.clone(), BTreeSet::new());
                Ahead { next, needed, workers, asked_at: now, death: None, slow: BTreeSet::new() }
            }
        };
        let readiness = self.go_on_with(&mut ahead);
        if matches!(readiness, Readiness::Starting { .. }) {
            all.push(Ahead { asked_at: now, ..ahead });
        }
        readiness
    }

    /// Notes that a worker has ended by itself, without a call.
    pub(super) fn note_death_ahead(&self, id: WorkerId, why: &str) {
        for ahead in self.ahead.borrow_mut().iter_mut().filter(|it| it.workers.contains(&id)) {
            ahead.death.get_or_insert_with(|| why.to_owned());
        }
    }

    /// Notes that a worker is killed for its slow start. The next one has twice the time, so it is tried.
    pub(super) fn note_slow_ahead(&self, id: WorkerId) {
        for ahead in self.ahead.borrow_mut().iter_mut().filter(|it| it.workers.contains(&id)) {
            if ahead.slow.is_empty() && !broken!(SlowStartRefused) {
                let all = self.pool.borrow().workers_of(&ahead.next).into_iter();
                ahead.slow.extend(all.filter(|(_, is_ready)| !is_ready).map(|(id, _)| id));
                ahead.workers.retain(|it| !ahead.slow.contains(it));
            }
        }
    }

    /// After one worker is lost, no further one is started.
    fn go_on_with(
        &self,
        Ahead { next, needed, workers, death, slow, .. }: &mut Ahead,
    ) -> Readiness {
        let mut pool = self.pool.borrow_mut();
        let before = pool.workers_of(next);
        let lost = workers.iter().copied().find(|id| before.iter().all(|(it, _)| it != id));
        pool.start_ahead(next, if lost.is_some() { 0 } else { *needed });

        let present = pool.workers_of(next);
        workers.extend(present.iter().map(|(id, _)| *id).filter(|id| !slow.contains(id)));
        let ready = Vec::from_iter(present.iter().filter(|(_, is_ready)| *is_ready));
        if let Some(why) =
            death.as_ref().filter(|_| !ready.is_empty() && !broken!(DyingReleaseGoesLive))
        {
            let why = format!("one of its workers runs, but another does not: {why}");
            return Readiness::Failed(AcquireError::DoesNotStart(why));
        }
        match (ready.first(), lost) {
            (Some((id, _)), _) if ready.len() >= present.len().min(*needed) => {
                Readiness::Ready { pid: self.processes.borrow().get(id).and_then(|it| it.pid) }
            }
            (None, Some(id)) if present.is_empty() => {
                let noted = self.start_errors.borrow().get(&next.version).cloned();
                let after_hello = || AcquireError::DoesNotStart(self.why_lost(id).to_string());
                Readiness::Failed(noted.unwrap_or_else(after_hello))
            }
            (Some(_) | None, _) => Readiness::Starting { ready: ready.len() },
        }
    }

    /// Forgets why versions have not started, unless they are deployed, or somebody waits for them.
    pub(super) fn forget_start_errors(&self, deployed: &BTreeSet<Version>) {
        let (requests, ahead) = (self.requests.borrow(), self.ahead.borrow());
        let awaited = requests.values().map(|request| request.version);
        let awaited = BTreeSet::from_iter(awaited.chain(ahead.iter().map(|it| it.next.version)));
        self.start_errors
            .borrow_mut()
            .retain(|it, _| deployed.contains(it) || awaited.contains(it));
    }
}
