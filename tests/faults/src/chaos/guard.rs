//! A process that unmounts the disks in order when the run is killed.
//!
//! Otherwise, the kernel would unmount them when the last process of the mount namespace ends. That last
//! process could be the FUSE process that serves a disk. The file system on this disk would then lose its
//! device while it is unmounted, and the kernel would wait for ever.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// The guard's script. It waits until its input is closed, which happens at the latest when the run ends.
/// Then it unmounts one folder after the other. It tries again while a folder is still used by nodes that are
/// ending.
const SCRIPT: &str = "cat > /dev/null\n\
    for folder in \"$@\"; do\n\
    \x20   for turn in $(seq 100); do\n\
    \x20       mountpoint -q \"$folder\" || break\n\
    \x20       umount \"$folder\" 2> /dev/null && break\n\
    \x20       sleep 0.2\n\
    \x20   done\n\
    done\n";

/// The guard's process. It keeps the namespaces until everything is unmounted.
pub(super) struct Guard {
    child: Child,
}

impl Guard {
    /// Starts a guard for these mounts, given in the order in which they can be unmounted.
    pub(super) fn start(mounts: &[PathBuf]) -> anyhow::Result<Self> {
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, "sh"]).args(mounts);
        // Ctrl-C must not reach the guard.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { child: command.spawn()? })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        // The guard has nothing to report.
        self.child.wait().ok();
    }
}
