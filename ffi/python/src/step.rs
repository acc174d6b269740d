//! An operation under way: a future of the Rust SDK, which Python drives to its end.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;

use crate::errors::{ended, exception};
use crate::lock;

/// Makes the result of an operation an object of Python.
type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

enum State {
    Running(Pin<Box<dyn Future<Output = Conversion> + Send>>),
    Done(Conversion),
    /// The result was taken, or the operation was dropped.
    Over,
}

#[pyclass(frozen, generic, module = "halfmoon._native")]
#[derive(Clone)]
pub(crate) struct Step(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    waker: Arc<Flag>,
    /// Whether a poll blocks its thread until the operation is done.
    blocks: bool,
}

/// A waker that only notes that it was used.
#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Step {
    pub(crate) fn new<T>(
        blocks: bool,
        operation: impl Future<Output = halfmoon::Result<T>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let future = async move {
            let result = operation.await;
            Box::new(move |py: Python<'_>| result.map_err(exception)?.into_py_any(py)) as Conversion
        };
        let state = Mutex::new(State::Running(Box::pin(future)));
        Self(Arc::new(Shared { state, waker: Arc::default(), blocks }))
    }

    /// Drops the operation, unless it is done. Returns whether it was under way. If another thread is
    /// blocked in the operation, this waits for it.
    pub(crate) fn abandon(&self, py: Python<'_>) -> bool {
        let abandon = |state: &mut State| {
            let is_running = matches!(state, State::Running(_));
            if is_running {
                *state = State::Over;
            }
            is_running
        };
        match self.0.state.try_lock() {
            Ok(mut state) => abandon(&mut state),
            Err(_) => py.detach(|| abandon(&mut lock(&self.0.state))),
        }
    }

    fn advance(&self) -> bool {
        let mut state = lock(&self.0.state);
        let State::Running(future) = &mut *state else { return true };

        self.0.waker.0.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&self.0.waker));
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(conversion) => *state = State::Done(conversion),
            Poll::Pending => return false,
        }
        true
    }
}

#[pymethods]
impl Step {
    /// Lets the operation go on. Returns whether it is over.
    fn poll(&self, py: Python<'_>) -> bool {
        if self.0.blocks { py.detach(|| self.advance()) } else { self.advance() }
    }

    /// Whether the operation should be polled again after a pause, even if no message comes.
    fn wants_pause(&self) -> bool {
        self.0.waker.0.load(Ordering::Relaxed)
    }

    /// The result of an operation that is over.
    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let state = std::mem::replace(&mut *lock(&self.0.state), State::Over);
        match state {
            State::Done(conversion) => conversion(py),
            State::Running(_) | State::Over => Err(ended()),
        }
    }

    /// The result of an operation that blocks.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.poll(py);
        self.result(py)
    }
}
