//! Finds out what this node's host refuses it, and notes that for `halfmoon status`. A thread of its own
//! tries each resource, so it does not matter which limit is met, or what has met it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use halfmoon_meta::node_info::{Host, Writer};
use halfmoon_meta::{MetaStore, machine};
use halfmoon_wire::{NodeId, Role};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::node::health::Health;
use crate::node::processor;
use crate::telemetry::logging;

const LOOK_EVERY: Duration = Duration::from_secs(4);
/// After this time without a turn, the main thread is named.
const STILL_AFTER: Duration = Duration::from_secs(10);
/// A node that may map fewer further bytes than this lacks memory.
const MEMORY_LEAST_BYTES: u64 = 64 << 20;
/// A node that may open fewer further files than these lacks some: a fold or a start needs several at once.
const FILES_LEAST: u64 = 16;
/// The descriptors that are kept back, so that the lack of others can be noted.
const SPARE_FILES: usize = 3;

/// The thread, which ends when this is dropped.
pub(crate) struct Watch {
    _alive: Sender<()>,
}

impl Watch {
    pub(crate) fn start(
        (role, node): (Role, NodeId),
        directory: PathBuf,
        health: Arc<Health>,
        meta: Arc<dyn MetaStore>,
    ) -> io::Result<Self> {
        let core = processor::chosen_core().map(|core| (machine::id(), core));
        let (alive, ended) = channel();
        let watch = move || {
            let open_spares =
                || Vec::from_iter((0..SPARE_FILES).map_while(|_| File::open("/").ok()));
            let (mut writer, mut logged) = (Writer::new(role, node), Vec::new());
            let mut spares = open_spares();
            loop {
                let troubles = find(role, &directory, &health);
                for new in troubles.iter().filter(|trouble| !logged.contains(*trouble)) {
                    tracing::warn!("this node {new}");
                }
                logged.clone_from(&troubles);

                spares.clear();
                writer.keep(&*meta, Host { troubles, core: core.clone() }).ok();
                spares = open_spares();
                if ended.recv_timeout(LOOK_EVERY) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("shortages".into()).spawn(watch)?;
        Ok(Self { _alive: alive })
    }
}

fn find(role: Role, directory: &Path, health: &Health) -> Vec<String> {
    let disk = rustix::fs::statvfs(directory).ok();
    let silence = health.traffic().silent_for(Instant::now());
    let troubles = [
        (
            std::thread::Builder::new().spawn(|| ()).is_err(),
            "gets no further thread or process; raise its limit of tasks (TasksMax=, --pids-limit)",
        ),
        (lacks_files(), "is at its limit of open files; raise that (LimitNOFILE=, ulimit -n)"),
        (lacks_memory(), "gets no further memory; raise its limit (LimitAS=, ulimit -v)"),
        (
            disk.as_ref().is_some_and(halfmoon_storage::lacks_inodes),
            "has no free inodes on its disk",
        ),
        // The other roles say that themselves, with its consequences.
        (
            role == Role::Sequencer
                && disk.is_some_and(|disk| disk.f_blocks > 0 && disk.f_bavail == 0),
            "has no room on its disk",
        ),
        (
            logging::is_stalled(),
            "cannot write its log lines, because their reader does not take them",
        ),
        (silence.is_some_and(|it| it >= STILL_AFTER), "has a main thread that stands still"),
    ];
    troubles
        .into_iter()
        .filter(|(is_there, _)| *is_there)
        .map(|(_, text)| text.to_owned())
        .collect()
}

fn lacks_files() -> bool {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    match fs::read_dir("/proc/self/fd") {
        Ok(open) => open.count() as u64 + FILES_LEAST > limit,
        Err(error) => matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)),
    }
}

/// Whether the process is at its limit of address space. At the limit of a control group, the kernel ends a
/// process instead. An engine names that itself, if it was a worker.
fn lacks_memory() -> bool {
    let Some(limit) = getrlimit(Resource::As).current else { return false };
    let stat = procfs::process::Process::myself().and_then(|own| own.stat());
    stat.is_ok_and(|stat| limit.saturating_sub(stat.vsize) < MEMORY_LEAST_BYTES)
}
