//! Locks on segment files, which last as long as the writes to them.
//!
//! When a process is killed, the kernel still carries out the writes that the process has submitted. This can
//! go on after the lock on the data directory is released. A lock on a segment (`flock`) is taken through the
//! same open file as the writes, and lasts until the last of them has ended. So a process waits for these
//! locks before it reads a log back. Otherwise an old write could overwrite what the process has read, or
//! what it has written since.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::NodeError;
use crate::limits::{LOCK_LOG_EVERY, LOCK_RETRY, LOCK_TIMEOUT};

/// Locks a segment until this file is closed, and all writes that were begun through it have ended.
pub(crate) fn lock(file: &File, path: &Path) -> Result<(), NodeError> {
    wait_for_lock(path, || file.try_lock(), log_wait, &AtomicBool::new(false))
}

/// Waits until no process writes to a segment. Fails if `stop` is set first.
pub(crate) fn wait_for_writes(path: &Path, stop: &AtomicBool) -> Result<(), NodeError> {
    let file = File::open(path).map_err(NodeError::directory("open", path))?;
    wait_for_lock(path, || file.try_lock_shared(), log_wait, stop)
}

fn log_wait(path: &Path, waited: Duration) {
    tracing::info!(file = %path.display(), waited_s = waited.as_secs(),
        "waiting for an unfinished write of an earlier process");
}

/// Repeats `try_lock` until it gets the lock. Fails after [`LOCK_TIMEOUT`], or if `stop` is set. `log_wait`
/// is called now and then.
fn wait_for_lock(
    path: &Path,
    try_lock: impl Fn() -> Result<(), TryLockError>,
    log_wait: impl Fn(&Path, Duration),
    stop: &AtomicBool,
) -> Result<(), NodeError> {
    let began = Instant::now();
    let mut last_logged: Option<Instant> = None;
    loop {
        match try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => {
                // On a file system without such locks, there is nothing to wait for.
                tracing::debug!(file = %path.display(), %error, "the file system has no such locks");
                return Ok(());
            }
        }

        let waited = began.elapsed();
        if waited >= LOCK_TIMEOUT || stop.load(Ordering::Relaxed) {
            return Err(NodeError::StillWritten { path: path.to_owned() });
        }

        if last_logged.is_none_or(|last| last.elapsed() >= LOCK_LOG_EVERY) {
            last_logged = Some(Instant::now());
            log_wait(path, waited);
        }

        sleep(LOCK_RETRY);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_reader_waits_for_the_writes_of_a_process_that_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        std::fs::write(&path, b"old").unwrap();
        // A write that is under way keeps the file open, just as this variable does.
        let writing = File::options().write(true).open(&path).unwrap();
        lock(&writing, &path).unwrap();

        let (waits, reader_waits) = channel();
        let reader = std::thread::spawn({
            let path = path.clone();
            move || {
                let file = File::open(&path).unwrap();
                let log_wait = |_: &Path, _| waits.send(()).unwrap();
                let stop = AtomicBool::new(false);
                wait_for_lock(&path, || file.try_lock_shared(), log_wait, &stop).unwrap();
                std::fs::read(&path).unwrap()
            }
        });

        reader_waits.recv().unwrap();
        std::fs::write(&path, b"new").unwrap();
        drop(writing);
        assert_eq!(reader.join().unwrap(), b"new");

        // No write is under way now, so this returns at once.
        wait_for_writes(&path, &AtomicBool::new(false)).unwrap();
    }
}
