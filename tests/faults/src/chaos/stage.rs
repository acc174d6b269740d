//! What the threads of a run share, and what a run expects of its clients.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use super::driver::Driver;
use super::nodes::Setup;
use crate::gateways::{END_WITHIN, Gateways, RETRY_PAUSE};

/// An application with its clients.
pub(super) trait Workload: Sync {
    /// Deploys the application.
    fn deploy(&self, stage: &Stage) -> anyhow::Result<()>;

    /// Runs the clients until the faults are over, and then until they have their last answers.
    fn run(&self, stage: &Stage);

    /// Compares the state with what the clients were told. No call runs when this begins.
    fn judge(&self, stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()>;
}

/// A cluster as its clients see it, the time of the run, and what was found so far.
pub(super) struct Stage {
    pub(super) setup: Setup,
    pub(super) gateways: Gateways,
    began: Instant,
    /// When the faults have ended.
    over: OnceLock<Instant>,
    /// When clients have got answers.
    answers: Mutex<Vec<Duration>>,
    /// What was wrong.
    findings: Mutex<Vec<String>>,
}

impl Stage {
    pub(super) fn new(setup: Setup, gateways: Gateways) -> Self {
        let (answers, findings) = Default::default();
        Self { setup, gateways, began: Instant::now(), over: OnceLock::new(), answers, findings }
    }

    /// The time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Prints what happens, with the time.
    pub(super) fn print(&self, what: &str) {
        println!("[{:>6.2} s] {what}", self.now().as_secs_f64());
    }

    /// Notes that the faults have ended.
    pub(super) fn end_faults(&self) {
        self.over.get_or_init(Instant::now);
    }

    /// Whether the faults have ended.
    pub(super) fn is_over(&self) -> bool {
        self.over.get().is_some()
    }

    /// Tries something until it succeeds. While faults happen, that may take any time. After them, the last
    /// error is returned once it has taken [`END_WITHIN`].
    pub(super) fn insist<T>(
        &self,
        attempt: impl FnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        Self::insist_after(&self.over, attempt)
    }

    /// Like [`Self::insist`], for the time before the faults.
    pub(super) fn insist_in_calm<T>(
        attempt: impl FnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        Self::insist_after(&Instant::now().into(), attempt)
    }

    fn insist_after<T>(
        over: &OnceLock<Instant>,
        mut attempt: impl FnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let began = Instant::now();
        loop {
            let result = attempt();
            let is_late = |over: &Instant| began.max(*over).elapsed() > END_WITHIN;
            match result {
                Err(error) if over.get().is_some_and(is_late) => {
                    return Err(error.context(format!("after {} s", began.elapsed().as_secs())));
                }
                Err(_) => std::thread::sleep(RETRY_PAUSE),
                Ok(value) => return Ok(value),
            }
        }
    }

    /// Notes that a client has got an answer. Returns the time.
    pub(super) fn note_answer(&self) -> Duration {
        let mut answers = lock(&self.answers);
        let now = self.now();
        answers.push(now);
        now
    }

    /// When clients have got answers, in order.
    pub(super) fn answers(&self) -> Vec<Duration> {
        lock(&self.answers).clone()
    }

    /// Notes that something is wrong. The run goes on, and fails at its end.
    pub(super) fn note_wrong(&self, finding: String) {
        self.print(&format!("WRONG: {finding}"));
        lock(&self.findings).push(finding);
    }

    /// Notes the error of a check as wrong, if there is one.
    pub(super) fn note(&self, verdict: anyhow::Result<()>) {
        if let Err(error) = verdict {
            self.note_wrong(format!("{error:#}"));
        }
    }

    /// What was wrong.
    pub(super) fn findings(&self) -> Vec<String> {
        lock(&self.findings).clone()
    }
}

/// Takes a lock, also after a panic of its holder. That panic ends the run anyway.
pub(super) fn lock<T>(shared: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
