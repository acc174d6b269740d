//! Runs functions without a cluster, with an engine in memory.
//!
//! ```
//! use halfmoon::testing::Engine;
//! use halfmoon::{App, Ctx, JsonFunction, JsonTable};
//!
//! const NAMES: JsonTable<String> = JsonTable::new("names");
//! const SET: JsonFunction<String> = JsonFunction::new("set");
//!
//! fn set(ctx: &mut Ctx, name: String) -> halfmoon::Result<()> {
//!     NAMES.put(ctx, "first", name)
//! }
//!
//! let mut engine = Engine::new(&App::new().table(NAMES).function_with(SET.declare(set)))?;
//! engine.call(SET, "Ada")?;
//! assert_eq!(engine.get(NAMES, "first")?.as_deref(), Some("Ada"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//! [`harness`] gives the same engine for functions that take bytes.

#[cfg(feature = "json")]
mod typed;

use std::io;
use std::os::fd::OwnedFd;

pub use halfmoon_channel::testing::{Ended, FakeEngine, FakeError, ProcessLaunch};
use halfmoon_channel::testing::{Launch, RunningWorker, ThreadLaunch};
use halfmoon_channel::{EngineSide, Inheritance, WorkerSide};
#[cfg(feature = "json")]
pub use typed::{CallError, Engine};

use crate::serve::serve_on;
use crate::{App, SDK};

/// Starts workers of a program whose manifest is known.
struct Described<L> {
    workers: L,
    manifest: String,
}

impl<L: Launch> Launch for Described<L> {
    fn launch(&mut self, side: &EngineSide) -> io::Result<Box<dyn RunningWorker>> {
        self.workers.launch(side)
    }

    fn manifest(&mut self) -> io::Result<Option<String>> {
        Ok(Some(self.manifest.clone()))
    }
}

/// An engine in memory that runs the functions of `app` on threads of this process. It refuses the operations
/// that a cluster refuses, and an app that does not pass [`App::check`].
pub fn harness(app: &App) -> io::Result<FakeEngine> {
    let workers = app.clone();
    harness_with(app, move |memory, doorbell| serve_in_process(&workers, &memory, doorbell))
}

/// Like [`harness`], for an SDK on top of this one. Each worker is a thread that runs `serve`.
#[doc(hidden)]
pub fn harness_with(
    app: &App,
    serve: impl Fn(OwnedFd, OwnedFd) + Clone + Send + 'static,
) -> io::Result<FakeEngine> {
    app.check().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    FakeEngine::new(Described { workers: ThreadLaunch(serve), manifest: app.manifest() })
}

/// Like [`serve_in_process`], with all that a worker inherits. This is for the tests of engines.
#[doc(hidden)]
pub fn serve_inherited(app: &App, inheritance: &Inheritance) {
    if let Ok(worker) = WorkerSide::inherit_in_process(inheritance, SDK) {
        drop(serve_on(app, worker));
    }
}

/// Serves the functions of `app` on this thread to an engine in this process, until the engine asks it to
/// end. `memory` and `doorbell` belong to the channel.
pub fn serve_in_process(app: &App, memory: &OwnedFd, doorbell: OwnedFd) {
    // The engine notices by itself that the worker has ended, so the result is not needed.
    if let Ok(worker) = WorkerSide::connect_in_process(memory, doorbell, SDK) {
        drop(serve_on(app, worker));
    }
}
