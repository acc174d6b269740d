//! Limits how fast some processes write to a device. The limit still applies to their pending writes after
//! the processes were killed.
//!
//! A slow device is no alternative, because it also delays reads, and the writes of other processes.

use std::fs;
use std::os::linux::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::process::wait_until;

/// For version 1 and version 2 of control groups: the directory of all groups, and the file in a group that
/// takes the limit.
const VERSIONS: [(&str, &str); 2] =
    [("/sys/fs/cgroup/blkio", "blkio.throttle.write_bps_device"), ("/sys/fs/cgroup", "io.max")];

/// A limit that is higher than the speed of any disk.
pub(super) const UNLIMITED_BYTES_PER_S: u64 = 1 << 34;

/// A control group whose processes write slowly to one device.
pub(super) struct Throttle {
    group: PathBuf,
    /// The name of the file that takes the limit.
    file: &'static str,
    /// The text that comes before the limit in that file: the number of the device, and `wbps=` in version 2.
    prefix: String,
}

impl Throttle {
    /// Why writes cannot be limited on this machine. `None` if they can.
    pub(super) fn why_unavailable() -> Option<String> {
        match Self::make_group(&format!("halfmoon-try-{}", std::process::id())) {
            Ok((group, _)) => {
                fs::remove_dir(group).ok();
                None
            }
            Err(error) => Some(format!("no limit on writes here: {error:#}")),
        }
    }

    /// Creates a group that limits writes to the device of the file system at `mount`.
    pub(super) fn new(mount: &Path) -> anyhow::Result<Self> {
        let device = fs::metadata(mount)?.st_dev();
        // Linux packs the major and the minor number of a device into these bits.
        let (major, minor) = (device >> 8 & 0xfff, device & 0xff | device >> 12 & 0xfff00);
        let (group, file) = Self::make_group(&format!("halfmoon-{}", std::process::id()))?;
        let key = if file == "io.max" { "wbps=" } else { "" };
        Ok(Self { group, file, prefix: format!("{major}:{minor} {key}") })
    }

    /// Sets how many bytes per second the group's processes may write. This includes writes of processes that
    /// have ended.
    pub(super) fn set(&self, bytes_per_s: u64) -> anyhow::Result<()> {
        Ok(fs::write(self.group.join(self.file), format!("{}{bytes_per_s}", self.prefix))?)
    }

    /// Adds a process to the group.
    pub(super) fn add(&self, process: &str) {
        // The process may have ended by itself.
        fs::write(self.group.join("cgroup.procs"), process).ok();
    }

    /// Makes a control group. Returns its directory, and the name of the file that takes the limit.
    fn make_group(name: &str) -> anyhow::Result<(PathBuf, &'static str)> {
        // Groups of version 2 have such limits only if their parent turns them on. On a machine with version
        // 1, this write fails, which does no harm.
        fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+io").ok();
        for (root, file) in VERSIONS {
            let group = Path::new(root).join(name);
            if fs::create_dir_all(&group).is_ok() {
                if group.join(file).exists() {
                    return Ok((group, file));
                }
                fs::remove_dir(&group)?;
            }
        }
        anyhow::bail!("neither version of control groups can be used")
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // A process cannot end before its writes have ended, and the group can only be removed without
        // processes. So the limit is lifted first.
        self.set(UNLIMITED_BYTES_PER_S).ok();
        wait_until("no process is held back", || fs::remove_dir(&self.group).is_ok()).ok();
    }
}
