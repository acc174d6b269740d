//! The start of worker processes.
//!
//! A worker gets its shared memory first, then its binary, then its process. The process is ready when it has
//! sent its first message, the *hello*.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_channel::{ChannelConfig, EngineSide};
use halfmoon_client::State;
use halfmoon_host::AcquireError;
use halfmoon_host::metrics::count;
use halfmoon_registry::manifest::Version;

use super::process::WorkerProcess;
use super::{Expose, Workers, machine};
use crate::pool::WorkerId;
use crate::spawner::Label;

/// How long fetching a binary may take at first, in ns.
const FETCH_WITHIN_NS: u64 = 60_000_000_000;
/// How often that time is doubled: up to about an hour, which is enough for the largest binary over a very
/// slow link.
const FETCH_DOUBLINGS_MAX: u32 = 6;

/// How much [own time](crate::own_time) a process may take from its start to its hello, at first. A healthy
/// process needs far less. An invocation that waits for the worker may wait this long.
const HELLO_WITHIN: Duration = Duration::from_secs(10);
/// How often that time is doubled. It stays short, because each call of a binary that hangs waits for it.
const HELLO_DOUBLINGS_MAX: u32 = 3;

/// How often a binary has exceeded the limits of a start. Each time doubles the limit, so that what is only
/// slow succeeds in the end.
#[derive(Clone, Copy, Default)]
pub(super) struct SlowStarts {
    fetches: u32,
    hellos: u32,
}

impl Workers {
    /// Makes a worker, and starts its process once its binary is here.
    pub(super) fn create(&self, id: WorkerId, version: Version, lanes: &mut impl Expose) {
        let process = match self.create_channel(id, version, lanes) {
            Ok(process) => process,
            Err(why) => return self.remove_not_started(id, version, AcquireError::Machine(why)),
        };
        self.processes.borrow_mut().insert(id, process);
        self.spawn(id);
    }

    /// Makes the memory that the engine shares with a worker, and lets storage nodes write to it.
    fn create_channel(
        &self,
        id: WorkerId,
        version: Version,
        lanes: &mut impl Expose,
    ) -> Result<WorkerProcess, String> {
        let channel = EngineSide::create(&ChannelConfig::default(), &self.doorbell)
            .map_err(|error| format!("cannot make a worker's shared memory: {error}"))?;
        let region = lanes.expose(channel.region()).map_err(|error| error.to_string())?;
        let label = Label::new(Arc::clone(&self.lines));
        let mut process = WorkerProcess::new(channel, region, version, label, self.now.get());

        let views = self.pool.borrow().namespace_of(id).and_then(|it| self.views.of(it));
        if let Some(views) = views {
            process.channel.share_views(views.borrow().memory());
            process.views = Some(views);
        }
        Ok(process)
    }

    /// Starts the process of a worker. Only the spawner asks the disk, so it may answer that the binary is
    /// missing.
    fn spawn(&self, id: WorkerId) {
        let mut processes = self.processes.borrow_mut();
        let Some(process) = processes.get_mut(&id) else { return };
        process.slow_hellos = self.slow_starts_of(process.version).hellos;
        let within = HELLO_WITHIN * (1 << process.slow_hellos);
        self.spawner.spawn(id, process.version, &process.channel, process.label.clone(), within);
    }

    fn slow_starts_of(&self, version: Version) -> SlowStarts {
        self.slow_starts.borrow().get(&version).copied().unwrap_or_default()
    }

    /// Lets a worker wait until its binary is fetched.
    pub(super) fn await_binary(&self, id: WorkerId) {
        let Some(version) = self.version_of(id) else { return };
        let mut without_binary = self.without_binary.borrow_mut();
        let waiting = without_binary.entry(version).or_default();
        if waiting.is_empty() {
            self.missing_binaries.borrow_mut().push(version);
        }
        waiting.push(id);
    }

    /// Fetches a binary from the storage nodes. The workers that wait for the binary start when the spawner
    /// reports that it is stored.
    pub async fn fetch(self: Rc<Self>, state: State, now_ns: u64, version: Version) {
        let slow_fetches = self.slow_starts_of(version).fetches;
        let deadline_ns = now_ns + (FETCH_WITHIN_NS << slow_fetches);
        let error = match state.get_binary(version.0, deadline_ns).await {
            Ok(Some(binary)) => return self.spawner.store(version, binary),
            Ok(None) => AcquireError::DoesNotStart(format!("no storage node has binary {version}")),
            Err(error) => {
                let fetches = FETCH_DOUBLINGS_MAX.min(slow_fetches + 1);
                self.slow_starts.borrow_mut().entry(version).or_default().fetches = fetches;
                AcquireError::NoBinary(format!("cannot fetch binary {version}: {error}"))
            }
        };
        self.start_waiting(version, Err(error));
    }

    /// Starts the workers that wait for a binary, or removes them if there is none.
    pub(super) fn start_waiting(&self, version: Version, binary: Result<(), AcquireError>) {
        let waiting = self.without_binary.borrow_mut().remove(&version).unwrap_or_default();
        for id in waiting {
            match &binary {
                Ok(()) => self.spawn(id),
                Err(error) => self.remove_not_started(id, version, error.clone()),
            }
        }
    }

    /// Notes that the process of a worker runs.
    pub(super) fn note_started(&self, id: WorkerId, pid: u32) {
        count(&self.metrics.workers_started_total);
        if let Some(process) = self.processes.borrow_mut().get_mut(&id) {
            process.pid = Some(pid);
        }
    }

    /// Notes that a worker has had all the time for its hello.
    pub(super) fn note_start_is_over(&self, id: WorkerId, within: Duration) {
        if let Some(process) = self.processes.borrow_mut().get_mut(&id) {
            process.hello_was_due_in = Some(within);
        }
    }

    pub(super) fn handle_failed_start(&self, id: WorkerId, error: &io::Error) {
        if let Some(version) = self.version_of(id) {
            self.remove_not_started(id, version, machine::not_started(error));
        }
    }

    fn version_of(&self, id: WorkerId) -> Option<Version> {
        self.processes.borrow().get(&id).map(|process| process.version)
    }

    /// Removes a worker that does not start, and notes why.
    fn remove_not_started(&self, id: WorkerId, version: Version, error: AcquireError) {
        tracing::warn!(%version, %error, "a worker does not start");
        let why = error.to_string();
        self.start_errors.borrow_mut().insert(version, error);
        self.remove(id, why);
    }

    /// Kills a worker whose SDK engines decline, before it gets an invocation.
    pub(super) fn kill_outdated(&self, id: WorkerId, version: Version, sdk: &str) {
        let why = format!(
            "its SDK is {sdk}, and this release runs programs from 0.9.0 on: build it again, and deploy it"
        );
        let error = AcquireError::Outdated { function: None, why };
        self.start_errors.borrow_mut().insert(version, error);
        self.kill(id);
    }

    /// Kills a worker that should have said hello by now.
    pub(super) fn kill_silent(&self, id: WorkerId, within: Duration) {
        let of_process = |it: &WorkerProcess| (it.version, it.slow_hellos, it.label.clone());
        let Some((version, slow_hellos, label)) = self.processes.borrow().get(&id).map(of_process)
        else {
            return;
        };
        let mut slow_starts = self.slow_starts.borrow_mut();
        let hellos = &mut slow_starts.entry(version).or_default().hellos;
        *hellos = HELLO_DOUBLINGS_MAX.min(slow_hellos + 1).max(*hellos);
        drop(slow_starts);

        let why = label.with_last_lines(format!("it sent no hello within {} s", within.as_secs()));
        tracing::warn!(worker = id.0, %version, why, "a worker is killed");
        self.start_errors.borrow_mut().insert(version, AcquireError::DoesNotStart(why));
        self.note_slow_ahead(id);
        self.kill(id);
    }
}
