//! Notices that the paths of the sandbox may lead to other files than before.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use halfmoon_sandbox::{Sandbox, Snapshot};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

/// The longest pause between two snapshots. The kernel does not report all changes: not mounts, and not what
/// other machines do to a network file system.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The shortest pause, in case a directory changes all the time.
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// Decides when to take a snapshot of the sandbox.
pub(super) struct PathWatch {
    /// `None` if the user of the engine may have no more of these. Then changes are noticed later.
    inotify: Option<OwnedFd>,
    watches: BTreeSet<i32>,
    taken_at: Instant,
    may_have_changed: bool,
}

impl PathWatch {
    pub(super) fn new() -> Self {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        Self { inotify, watches: BTreeSet::new(), taken_at: Instant::now(), may_have_changed: true }
    }

    /// A descriptor that becomes readable after a change, unless a change is known already.
    pub(super) fn descriptor(&self) -> Option<&OwnedFd> {
        self.inotify.as_ref().filter(|_| !self.may_have_changed)
    }

    /// When the next snapshot is due.
    pub(super) fn due_at(&self) -> Instant {
        self.taken_at + if self.may_have_changed { PAUSE_MIN } else { PAUSE_MAX }
    }

    /// Takes a snapshot if one is due.
    pub(super) fn poll(&mut self, sandbox: &Sandbox) -> Option<Snapshot> {
        // It does not matter what the events say.
        let mut events = [0; 4096];
        let has_events = |inotify: &OwnedFd| rustix::io::read(inotify, &mut events).is_ok();
        self.may_have_changed |= self.inotify.as_ref().is_some_and(has_events);
        if Instant::now() < self.due_at() {
            return None;
        }

        let snapshot = sandbox.snapshot();
        self.taken_at = Instant::now();
        self.may_have_changed = self.watch(&snapshot);
        Some(snapshot)
    }

    /// Watches the directories of a snapshot, and no others. Returns whether one of them is new. Such a
    /// directory may have changed before its watch began.
    fn watch(&mut self, snapshot: &Snapshot) -> bool {
        let Some(inotify) = &self.inotify else { return false };
        let changes = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        let directories = snapshot.directories().into_iter();
        let watches =
            directories.filter_map(|path| inotify::add_watch(inotify, path, changes).ok());

        let before = std::mem::replace(&mut self.watches, watches.collect());
        for unused in before.difference(&self.watches) {
            // The watch of a deleted directory has ended by itself.
            inotify::remove_watch(inotify, *unused).ok();
        }
        !self.watches.is_subset(&before)
    }
}
