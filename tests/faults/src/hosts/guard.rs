//! A process that removes what does not disappear with the namespaces of a run: its control groups and files.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The guard's script. It waits until its input is closed, which happens at the latest when the run ends.
/// Then it removes the control groups and the folder. A group can be removed once all processes in it have
/// ended.
const SCRIPT: &str = r#"cat > /dev/null
for turn in $(seq 300); do
    groups=$(find /sys/fs/cgroup -maxdepth 2 -name "$0" -type d)
    [ "$groups" ] || break
    for group in $groups; do
        find "$group" -depth -type d -exec rmdir {} ';' 2> /dev/null
    done
    sleep 0.1
done
rm -rf "$1"
"#;

/// The guard's process.
pub(super) struct Guard(Child);

impl Guard {
    /// Starts a guard for the control groups of this name, and for a folder.
    pub(super) fn start(name: &str, folder: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, name]).arg(folder);
        // Ctrl-C must not reach the guard.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(command.spawn()?))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        // The guard has nothing to report.
        self.0.wait().ok();
    }
}
