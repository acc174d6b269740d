//! One attempt of an invocation, from its beginning to its end. `operations` has what the function does in
//! between.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use halfmoon::Error;
use halfmoon::embed::{self, Begun, Cause, Runner};
use tokio::sync::OwnedMutexGuard;

use crate::app::choose;
use crate::errors::{ended, misuse};
use crate::lock;
use crate::step::Step;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

/// What a function returns, if it ends with these bytes.
type End = fn(Vec<u8>) -> halfmoon::Result<Vec<u8>>;

/// The ways in which a function ends, by their names.
const ENDS: [(&str, End); 5] = [
    ("returned", Ok),
    ("failed", |error| Err(Error::App(error))),
    ("expected", |error| Err(Error::Expected(error))),
    ("in doubt", |error| Err(Error::InDoubt(String::from_utf8_lossy(&error).into_owned()))),
    ("next round", |input| Err(Error::NextRound(input))),
];

/// A runner. An operation holds the lock until it is done or dropped.
pub(crate) type SharedRunner = Arc<tokio::sync::Mutex<Runner>>;

/// The runner, for the time of one operation.
pub(crate) type Held = OwnedMutexGuard<Runner>;

#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct Attempt {
    #[pyo3(get)]
    function: String,
    #[pyo3(get)]
    input: Py<PyBytes>,
    #[pyo3(get)]
    instance: u128,
    #[pyo3(get)]
    number: u32,
    #[pyo3(get)]
    time_limit: Option<Duration>,
    /// Whether the attempt has a thread of its own, which its operations block.
    #[pyo3(get)]
    blocks: bool,
    /// The process that has the channel.
    process: u32,
    runner: SharedRunner,
    progress: Mutex<Progress>,
}

enum Progress {
    /// The function runs. This is its latest operation.
    Running(Option<Step>),
    Finished,
}

impl Attempt {
    pub(crate) fn new(py: Python<'_>, held: &Held, begun: Begun, blocks: bool) -> Self {
        Self {
            function: begun.function,
            input: PyBytes::new(py, &begun.input).unbind(),
            instance: held.ctx.instance(),
            number: held.ctx.attempt(),
            time_limit: held.ctx.time_limit(),
            blocks,
            process: std::process::id(),
            runner: Arc::clone(OwnedMutexGuard::mutex(held)),
            progress: Mutex::new(Progress::Running(None)),
        }
    }

    /// Y7. A child has copies of the channel's counters, so its messages would break the channel.
    fn check_process(&self) -> PyResult<()> {
        if self.process == std::process::id() {
            return Ok(());
        }
        Err(misuse("a context cannot be used in a child process; return values to the parent"))
    }

    fn take_runner(&self) -> PyResult<Held> {
        let held = Arc::clone(&self.runner).try_lock_owned();
        held.map_err(|_| misuse("an earlier operation of this context has not ended"))
    }

    /// Uses the runner for something that does not wait.
    pub(crate) fn with_runner<T>(&self, act: impl FnOnce(&mut Runner) -> T) -> PyResult<T> {
        self.check_process()?;
        let progress = lock(&self.progress);
        let Progress::Running(_) = &*progress else { return Err(ended()) };
        let mut runner = self.take_runner()?;
        // `act` may run the code of a type, and that may log a line.
        drop(progress);
        Ok(act(&mut runner))
    }

    /// Begins an operation.
    pub(crate) fn begin<T, F>(&self, operation: impl FnOnce(Held) -> F) -> PyResult<Step>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = halfmoon::Result<T>> + Send + 'static,
    {
        self.check_process()?;
        let mut progress = lock(&self.progress);
        let Progress::Running(latest) = &mut *progress else { return Err(ended()) };

        let (operation, runner) = (operation(self.take_runner()?), Arc::clone(&self.runner));
        let step = Step::new(self.blocks, async move {
            let result = operation.await;
            // Y3. After `Ended`, the function's result does not count, even if the function goes on.
            if let Err(error) = &result
                && embed::is_of_attempt(error)
                && let Ok(mut runner) = runner.try_lock()
            {
                runner.end_with(Error::retry(error));
            }
            result
        });
        Ok(latest.insert(step).clone())
    }

    /// Drops the latest operation if it is under way. That ends the attempt.
    fn abandon(&self, py: Python<'_>, latest: Option<Step>) -> PyResult<Held> {
        let was_under_way = latest.is_some_and(|step| step.abandon(py));
        let mut held = self.take_runner()?;
        if was_under_way {
            held.end_with(Error::retry("an operation was not awaited to its end"));
        }
        Ok(held)
    }
}

#[pymethods]
impl Attempt {
    /// Ends the attempt, so that another one is made. The first reason stays. `is_unread` says whether that
    /// is the result of a callee or a side effect, which the function cannot read.
    #[pyo3(signature = (text, after, is_unread = false))]
    fn retry(
        &self,
        py: Python<'_>,
        text: String,
        after: Option<Duration>,
        is_unread: bool,
    ) -> PyResult<()> {
        self.check_process()?;
        let latest = match &mut *lock(&self.progress) {
            Progress::Running(latest) => latest.take(),
            Progress::Finished => return Ok(()),
        };
        latest.inspect(|step| _ = step.abandon(py));
        let cause = if is_unread { Cause::UnreadResult } else { Cause::Other };
        self.take_runner()?.end_for(cause, Error::Retry { text, after });
        Ok(())
    }

    /// Notes that the engine does not wait for this attempt any more.
    fn give_up(&self, py: Python<'_>) -> PyResult<()> {
        let latest = match &mut *lock(&self.progress) {
            Progress::Running(latest) => latest.take(),
            Progress::Finished => return Ok(()),
        };
        self.abandon(py, latest)?.give_up();
        Ok(())
    }

    /// Tells the engine how the function has ended, and its result, its error or its next input.
    fn finish(&self, py: Python<'_>, how: &str, bytes: &[u8]) -> PyResult<Step> {
        self.check_process()?;
        let returned = choose(how, &ENDS)?(bytes.to_vec());
        let progress = std::mem::replace(&mut *lock(&self.progress), Progress::Finished);
        let Progress::Running(latest) = progress else { return Err(ended()) };
        let mut held = self.abandon(py, latest)?;

        Ok(Step::new(self.blocks, async move { Ok(held.finish(returned).await?) }))
    }
}
