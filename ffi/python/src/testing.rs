//! The engine in memory. It cannot move between threads, so it has one of its own, and gets jobs there.

use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use halfmoon::embed::{self, WorkerSide};
use halfmoon::testing::{Ended, FakeEngine, FakeError, harness_with};
use pyo3::exceptions::PyRuntimeError;
use pyo3::import_exception;
use pyo3::prelude::*;

use crate::SDK;
use crate::app::App;
use crate::operations::LEVELS;
use crate::worker::Thread;

import_exception!(halfmoon._errors, ApiError);
import_exception!(halfmoon._errors, NotDeterministic);
import_exception!(halfmoon._errors, Parked);

type Job = Box<dyn FnOnce(&mut FakeEngine) + Send>;

/// The result or the error of a call, and how the call has ended.
type Outcome = (Vec<u8>, &'static str);

#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct Engine(mpsc::Sender<Job>);

impl Engine {
    fn run<T: Send + 'static>(
        &self,
        py: Python<'_>,
        job: impl FnOnce(&mut FakeEngine) -> T + Send + 'static,
    ) -> PyResult<T> {
        let (reply, answer) = mpsc::channel();
        // If the engine's thread has ended, the job is dropped, and so no answer comes.
        drop(self.0.send(Box::new(move |engine| drop(reply.send(job(engine))))));
        py.detach(move || answer.recv())
            .map_err(|_| PyRuntimeError::new_err("the engine has ended"))
    }
}

fn outcome(ended: Ended) -> Outcome {
    match ended {
        Ended::Returned(result) => (result, "returned"),
        Ended::Failed(error) => match embed::ErrorKind::split(&error) {
            (cause, embed::ErrorKind::InDoubt) => (cause.to_vec(), "in doubt"),
            _ => (error, "failed"),
        },
    }
}

fn exception(error: FakeError) -> PyErr {
    let text = error.to_string();
    match error {
        FakeError::NotDeterministic { .. } | FakeError::OtherOutcome { .. } => {
            NotDeterministic::new_err(text)
        }
        FakeError::BadRequest(_) => ApiError::new_err((400, "bad_request", text)),
        FakeError::Parked { .. } => Parked::new_err(text),
        _ => PyRuntimeError::new_err(text),
    }
}

#[pymethods]
impl Engine {
    /// Each worker is a thread that calls `serve` with its channel.
    #[new]
    fn new(app: &App, serve: Py<PyAny>) -> PyResult<Self> {
        let (app, serve) = (Arc::new(app.0.clone()), Arc::new(serve));
        let declared = Arc::clone(&app);
        let worker = move |memory: OwnedFd, doorbell| {
            // The engine notices by itself that a worker has ended.
            let Ok(side) = WorkerSide::connect_in_process(&memory, doorbell, SDK) else { return };
            let thread = Thread::new(embed::open(&app, side).0);
            Python::try_attach(|py| serve.call1(py, (thread,)).map_err(|error| error.display(py)));
        };

        let (jobs, queue) = mpsc::channel::<Job>();
        std::thread::Builder::new().name("engine".to_owned()).spawn(move || {
            if let Ok(mut engine) = harness_with(&declared, worker) {
                queue.into_iter().for_each(|job| job(&mut engine));
            }
        })?;
        Ok(Self(jobs))
    }

    fn invoke(&self, py: Python<'_>, function: String, input: Vec<u8>) -> PyResult<Outcome> {
        self.run(py, move |it| it.invoke(&function, &input))?.map(outcome).map_err(exception)
    }

    fn call_with_crashes(&self, py: Python<'_>, name: String, input: Vec<u8>) -> PyResult<Outcome> {
        self.run(py, move |it| it.call_with_crashes(&name, &input))?.map(outcome).map_err(exception)
    }

    fn start(&self, py: Python<'_>, function: String, input: Vec<u8>) -> PyResult<u128> {
        self.run(py, move |it| it.start(&function, &input))?.map_err(exception)
    }

    fn result(&self, py: Python<'_>, id: u128) -> PyResult<Option<Outcome>> {
        self.run(py, move |it| it.result(id).cloned().map(outcome))
    }

    fn advance(&self, py: Python<'_>, duration: Duration) -> PyResult<()> {
        self.run(py, move |it| it.advance(duration))?.map_err(exception)
    }

    fn resolve(&self, py: Python<'_>, table: String, key: Vec<u8>, value: Vec<u8>) -> PyResult<()> {
        self.run(py, move |it| it.resolve(&table, &key, &value))?.map_err(exception)
    }

    fn cancel(&self, py: Python<'_>, id: u128) -> PyResult<()> {
        self.run(py, move |it| it.cancel(id))?.map_err(exception)
    }

    fn read(&self, py: Python<'_>, table: String, key: Vec<u8>) -> PyResult<Option<Vec<u8>>> {
        self.run(py, move |it| it.object(&table, &key).map(<[u8]>::to_vec))
    }

    fn write(&self, py: Python<'_>, table: String, key: Vec<u8>, value: Vec<u8>) -> PyResult<()> {
        self.run(py, move |it| it.set_object(&table, &key, &value))
    }

    fn set_secret(&self, py: Python<'_>, name: String, value: Vec<u8>) -> PyResult<()> {
        self.run(py, move |it| it.set_secret(&name, value))
    }

    fn interrupt_at(&self, py: Python<'_>, index: usize) -> PyResult<()> {
        self.run(py, move |it| it.interrupt_at(index))
    }

    fn conflict_next(&self, py: Python<'_>, count: u32) -> PyResult<()> {
        self.run(py, move |it| it.conflict_next(count))
    }

    fn attempts(&self, py: Python<'_>) -> PyResult<u32> {
        self.run(py, |it| it.attempts())
    }

    fn lines(&self, py: Python<'_>) -> PyResult<Vec<(&'static str, String)>> {
        let name = |level| LEVELS.iter().find(|(_, known)| *known == level).map_or("", |it| it.0);
        let lines = self.run(py, |it| it.lines().to_vec())?;
        Ok(lines.into_iter().map(|(level, text)| (name(level), text)).collect())
    }
}
