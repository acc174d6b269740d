//! How tests wait: for changes of files, for the ends of processes, and for conditions that have to be
//! checked again and again.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde_json::Value;

use crate::support::{TIMEOUT, block_on, halfmoon};

/// Waits until a condition on files holds. The condition is checked after each change of `path`, or of a file
/// in it.
pub fn until_changed(path: &Path, what: &str, condition: impl FnMut() -> bool) {
    assert!(holds_in_time(path, condition), "timed out waiting for {what}");
}

/// Like [`until_changed`], but returns false if the condition does not hold in time.
pub fn holds_in_time(path: &Path, mut condition: impl FnMut() -> bool) -> bool {
    let changes = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
    let kinds = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MODIFY | WatchFlags::MOVED_TO;
    inotify::add_watch(&changes, path, kinds).unwrap();

    let end = Instant::now() + TIMEOUT;
    while !condition() {
        if !is_readable_by(&changes, end) {
            return false;
        }
        // One check is enough for all changes before it.
        while rustix::io::read(&changes, &mut [0; 4096]).is_ok() {}
    }
    true
}

/// Waits until a file exists. Other tasks go on meanwhile.
pub async fn until_exists(file: &Path) {
    let file = file.to_owned();
    let directory = file.parent().unwrap().to_owned();
    let wait = move || until_changed(&directory, &file.display().to_string(), || file.exists());
    tokio::task::spawn_blocking(wait).await.unwrap();
}

/// Waits until a process has ended. `process` comes from `pidfd_open`.
pub fn until_ended(process: &OwnedFd) {
    assert!(is_readable_by(process, Instant::now() + TIMEOUT), "a process does not end");
}

/// Waits until a file can be read. Returns false if `end` comes first.
fn is_readable_by(file: &OwnedFd, end: Instant) -> bool {
    let left = Timespec::try_from(end.saturating_duration_since(Instant::now())).unwrap();
    let mut files = [PollFd::from_borrowed_fd(file.as_fd(), PollFlags::IN)];
    rustix::event::poll(&mut files, Some(&left)).unwrap() > 0
}

/// Waits until a condition holds. No event tells when it changes, so it is checked again and again.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < end, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until all three storage nodes have flushed the same log. An answer to a call needs only two.
pub fn until_logs_are_equal(data: &Path) {
    block_on(until("the same log on all nodes", async || {
        let output = halfmoon(&["node", "list", "--json", "--data-dir", data.to_str().unwrap()]);
        let list: Value = serde_json::from_slice(&output.stdout).unwrap();
        let nodes = list["nodes"].as_array().unwrap().iter();
        let watermarks: Vec<u64> = nodes.filter_map(|node| node["watermark"].as_u64()).collect();
        watermarks.len() == 3 && watermarks.iter().all(|end| *end > 0 && *end == watermarks[0])
    }));
}
