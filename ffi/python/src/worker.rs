//! Where Python gets invocations: each of its threads from a [`Thread`], its event loop from [`Tasks`].

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};

use halfmoon::embed::{self, Event, Runner};
use pyo3::exceptions::PyConnectionError;
use pyo3::prelude::*;

use crate::app::App;
use crate::attempt::{Attempt, Held, SharedRunner};
use crate::{SDK, lock};

/// The channel of one thread.
#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct Thread(SharedRunner);

/// The events of all async functions. A thread without Python waits for them, and wakes the event loop.
#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct Tasks {
    handover: Arc<Handover>,
    /// Is readable while there are events.
    bell: UnixStream,
}

/// The events that the thread has received at once. It receives no more before the event loop has taken them.
#[derive(Default)]
struct Handover {
    events: Mutex<Vec<(u32, Event)>>,
    taken: Condvar,
}

/// An event as Python gets it: the attempt that begins, or else whether the slot's attempt is given up.
#[derive(IntoPyObject)]
enum SlotEvent {
    Begun(Attempt),
    IsGivenUp(bool),
}

fn broken(error: impl ToString) -> PyErr {
    PyConnectionError::new_err(error.to_string())
}

fn hold(runner: SharedRunner) -> PyResult<Held> {
    runner.try_lock_owned().map_err(broken)
}

/// Opens the channel that this process was started with. Returns `None` if there is none.
#[pyfunction]
pub(crate) fn connect(app: &App) -> PyResult<Option<(Thread, Option<Tasks>)>> {
    let Some(side) = embed::connect_from_env(SDK).map_err(broken)? else { return Ok(None) };
    let (runner, tasks) = embed::open(&app.0, side);
    let tasks = tasks.map(Tasks::start).transpose().inspect_err(|_| runner.lacks_thread())?;
    Ok(Some((Thread::new(runner), tasks)))
}

impl Thread {
    pub(crate) fn new(runner: Runner) -> Self {
        Self(Arc::new(runner.into()))
    }
}

#[pymethods]
impl Thread {
    /// Tells the engine that this channel gets no thread.
    fn lacks_thread(&self) -> PyResult<()> {
        hold(Arc::clone(&self.0))?.lacks_thread();
        Ok(())
    }

    /// Waits for the next attempt. Also returns the channels of the threads that Python has to start.
    fn next_attempt(&self, py: Python<'_>) -> PyResult<Option<(Attempt, Vec<Self>)>> {
        let mut held = hold(Arc::clone(&self.0))?;
        let begun = py.detach(|| held.next_invocation()).map_err(broken)?;
        Ok(begun.map(|mut begun| {
            let more = begun.more_runners.drain(..).map(Self::new).collect();
            (Attempt::new(py, &held, begun, true), more)
        }))
    }
}

impl Tasks {
    fn start(mut tasks: embed::Tasks) -> io::Result<Self> {
        let (mut ringer, bell) = UnixStream::pair()?;
        bell.set_nonblocking(true)?;
        let handover = Arc::<Handover>::default();

        let shared = Arc::clone(&handover);
        // If the engine is gone, only this thread ends. The first thread notices it, and ends the process.
        let receive = move || {
            while let Ok(received) = tasks.receive() {
                *lock(&shared.events) = received;
                if ringer.write_all(&[0]).is_err() {
                    return;
                }
                // The engine sees whether this thread sleeps in the channel. If it does not, the engine knows
                // that a function blocks the event loop, and does not blame the others for their delay.
                drop(shared.taken.wait_while(lock(&shared.events), |events| !events.is_empty()));
            }
            // A closed socket would be readable for ever.
            std::mem::forget(ringer);
        };
        std::thread::Builder::new().name("messages".to_owned()).spawn(receive)?;
        Ok(Self { handover, bell })
    }
}

#[pymethods]
impl Tasks {
    fn fileno(&self) -> RawFd {
        self.bell.as_raw_fd()
    }

    /// Takes all events, each with its slot.
    fn take(&self, py: Python<'_>) -> PyResult<Vec<(u32, SlotEvent)>> {
        // If the bell has not rung yet, it will, and the next call finds no events.
        drop((&self.bell).read(&mut [0; 16]));
        let events = std::mem::take(&mut *lock(&self.handover.events));
        self.handover.taken.notify_one();

        let convert = |event| -> PyResult<_> {
            Ok(match event {
                Event::Message => SlotEvent::IsGivenUp(false),
                Event::GivenUp => SlotEvent::IsGivenUp(true),
                Event::Begun(begun) => {
                    let (runner, begun) = *begun;
                    SlotEvent::Begun(Attempt::new(
                        py,
                        &hold(Arc::new(runner.into()))?,
                        begun,
                        false,
                    ))
                }
            })
        };
        events.into_iter().map(|(slot, event)| Ok((slot, convert(event)?))).collect()
    }
}
