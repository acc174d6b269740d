//! Keeps a list of the [descendants](crate::descendants) of each worker, and adds up their memory.
//!
//! A new process belongs to a worker if it is in the worker's process group, if its parent belongs to the
//! worker, or if it has the worker's mark. From then on, it belongs to the worker whatever it does. Other
//! processes of the machine are looked at only once.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::DirEntryExt as _;
use std::time::Instant;

use rustix::process::Pid;

use crate::descendants::{self, Origin, WorkerMarker};
use crate::pool::WorkerId;
use crate::process_stat::{Stat, State, share_kib, whole_kib};

/// The descendants of all workers, as of the last [`Census::update`].
pub(super) struct Census {
    /// By their process ids.
    descendants: BTreeMap<i32, Descendant>,
    /// The other processes: the id of each, and the inode of its directory in `/proc`. A later process with
    /// the same id has another inode.
    others: BTreeSet<(i32, u64)>,
    /// When the last update began.
    updated_at: Instant,
    /// The [`Stat::start`] of the engine. No descendant is older.
    engine_start: u64,
}

struct Descendant {
    pid: Pid,
    worker: WorkerId,
    stat: Stat,
    /// The process began at some moment in this time.
    began: Range<Instant>,
    /// Whether the last update has found the process.
    is_new: bool,
}

impl Census {
    pub(super) fn new() -> Self {
        Self {
            descendants: BTreeMap::new(),
            others: BTreeSet::new(),
            updated_at: Instant::now(),
            engine_start: Stat::of(rustix::process::getpid()).map_or(0, |stat| stat.start),
        }
    }

    /// Finds new descendants, and forgets those that are gone. `workers` has the workers by their process
    /// ids.
    pub(super) fn update(&mut self, workers: &BTreeMap<i32, WorkerId>, marker: &WorkerMarker) {
        let since = std::mem::replace(&mut self.updated_at, Instant::now());
        self.descendants.retain(|_, known| {
            let same = Stat::of(known.pid).filter(|stat| stat.start == known.stat.start);
            same.map(|stat| (known.stat, known.is_new) = (stat, false)).is_some()
        });

        let known_others = std::mem::take(&mut self.others);
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            if workers.contains_key(&id) || self.descendants.contains_key(&id) {
                continue;
            }
            if known_others.contains(&(id, entry.ino())) {
                self.others.insert((id, entry.ino()));
                continue;
            }

            let Some(pid) = Pid::from_raw(id) else { continue };
            let Some(stat) = Stat::of(pid) else { continue };
            match self.origin(pid, &stat, workers, marker) {
                Origin::Worker(worker) => {
                    let began = since..Instant::now();
                    self.descendants
                        .insert(id, Descendant { pid, worker, stat, began, is_new: true });
                }
                Origin::Elsewhere => _ = self.others.insert((id, entry.ino())),
                Origin::Unknown => {}
            }
        }
    }

    fn origin(
        &self,
        pid: Pid,
        stat: &Stat,
        workers: &BTreeMap<i32, WorkerId>,
        marker: &WorkerMarker,
    ) -> Origin {
        let by_worker = workers.get(&stat.group).or_else(|| workers.get(&stat.parent));
        let by_parent = self.descendants.get(&stat.parent).map(|parent| &parent.worker);
        match by_worker.or(by_parent) {
            Some(worker) => Origin::Worker(*worker),
            None if stat.start < self.engine_start => Origin::Elsewhere,
            None => marker.origin(pid),
        }
    }

    fn of(&self, worker: WorkerId) -> impl Iterator<Item = &Descendant> {
        let is_alive = |descendant: &&Descendant| descendant.stat.state != State::Dead;
        self.descendants.values().filter(move |it| it.worker == worker).filter(is_alive)
    }

    /// Whether a worker has a descendant that may have begun in this time.
    pub(super) fn has_begun_in(&self, worker: WorkerId, time: &Range<Instant>) -> bool {
        self.of(worker).any(|it| it.began.start <= time.end && time.start <= it.began.end)
    }

    /// Kills the descendants of a worker that has ended.
    pub(super) fn kill_descendants_of(&mut self, worker: WorkerId) {
        for Descendant { pid, stat, .. } in self.of(worker) {
            descendants::kill_if(*pid, || {
                Stat::of(*pid).is_some_and(|now| now.start == stat.start)
            });
        }
        self.descendants.retain(|_, descendant| descendant.worker != worker);
    }

    /// The memory that a worker and its descendants take, in MiB, and a sentence if that is more than
    /// `max_mib`; 0 means no limit. Files, and memory that they share with the engine, are not counted.
    pub(super) fn weigh(&self, worker: WorkerId, pid: Pid, max_mib: u64) -> (u64, Option<String>) {
        let max_mib = if max_mib == 0 { u64::MAX } else { max_mib };
        let others = self.of(worker).filter(|it| !it.borrows_memory()).map(|it| it.pid);
        let processes: Vec<Pid> = others.chain([pid]).collect();
        let mut mib = processes.iter().filter_map(|pid| whole_kib(*pid)).sum::<u64>() / 1024;

        // A forked process shares pages with its parent, and the sum has counted them twice. The exact
        // numbers take much longer to get.
        if mib > max_mib && processes.len() > 1 {
            let shares =
                processes.iter().filter_map(|pid| share_kib(*pid).or_else(|| whole_kib(*pid)));
            mib = shares.sum::<u64>() / 1024;
        }

        let who = if processes.len() > 1 { "it and its processes" } else { "it" };
        let excess = (mib > max_mib).then(|| {
            format!(
                "{who} used {mib} MiB of memory, but the limit is {max_mib} (worker_memory_mib)"
            )
        });
        (mib, excess)
    }
}

impl Descendant {
    /// Whether the process may be using the very memory of its parent. A process does so between `vfork` and
    /// the start of its program, and `/proc` then shows all of this memory for both.
    fn borrows_memory(&self) -> bool {
        let is_like_parent = || {
            let parent = Pid::from_raw(self.stat.parent).and_then(Stat::of);
            let both = parent.zip(Stat::of(self.pid));
            both.is_some_and(|(parent, own)| parent.memory_sizes == own.memory_sizes)
        };
        self.stat.is_only_forked && (self.is_new || is_like_parent())
    }
}
