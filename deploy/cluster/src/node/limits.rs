//! The limits that a control group sets for this process, as in a container or a service.

use std::path::{Path, PathBuf};

use procfs::process::MountInfo;
use procfs::{FromBufRead as _, ProcessCGroup, ProcessCGroups};

/// Returns the text of a file, which is empty if there is none.
pub type Read<'a> = &'a dyn Fn(&Path) -> String;

pub(crate) fn read_file(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The processor time that this process may use, in processors, if that is less than its processors have.
/// A thread that polls would use it up, and then all threads would stand still.
#[must_use]
pub fn processor_quota(read: Read<'_>, processors: usize) -> Option<f64> {
    let quota = |group: PathBuf| {
        let texts =
            ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"].map(|it| read(&group.join(it)));
        // A group without a quota has `max` or -1.
        let mut numbers = texts.iter().flat_map(|it| it.split_whitespace()).map(str::parse::<u32>);
        Some(f64::from(numbers.next()?.ok()?) / f64::from(numbers.next()?.ok()?))
    };
    let lowest = groups(read, "cpu").into_iter().filter_map(quota).reduce(f64::min);
    lowest.filter(|quota| *quota < processors as f64)
}

/// Whether this process has such a quota.
pub(crate) fn has_processor_quota() -> bool {
    processor_quota(&read_file, halfmoon_reactor::pinning::allowed().len()).is_some()
}

/// The lowest number in these files of a controller. A group without a limit has `max` or a huge number
/// there.
#[must_use]
pub fn lowest(read: Read<'_>, controller: &str, files: &[&str]) -> Option<u64> {
    let groups = groups(read, controller);
    let files = groups.iter().flat_map(|group| files.iter().map(|file| group.join(file)));
    files.filter_map(|file| read(&file).trim().parse().ok()).min()
}

/// The directories of this process's group and of the groups above it, as far as its mounts show them.
pub(crate) fn groups(read: Read<'_>, controller: &str) -> Vec<PathBuf> {
    let (own, mounts) = (read("/proc/self/cgroup".as_ref()), read("/proc/self/mountinfo".as_ref()));
    let own = ProcessCGroups::from_buf_read(own.as_bytes()).map(|own| own.0).unwrap_or_default();
    let mounts = mounts.lines().filter_map(|line| MountInfo::from_line(line).ok());
    mounts.filter_map(|mount| groups_in(&mount, &own, controller)).flatten().collect()
}

/// `None` if the mount has no groups of this controller.
fn groups_in(mount: &MountInfo, own: &[ProcessCGroup], controller: &str) -> Option<Vec<PathBuf>> {
    let group = own.iter().find(|group| match &mount.fs_type[..] {
        "cgroup2" => group.hierarchy == 0,
        "cgroup" => {
            mount.super_options.contains_key(controller)
                && group.controllers.iter().any(|it| it == controller)
        }
        _ => false,
    })?;

    // In a container, the mount often begins at the container's own group.
    let mount_point = PathBuf::from(unescape(mount.mount_point.to_str()?));
    let below_top = Path::new(&group.pathname).strip_prefix(unescape(&mount.root)).ok()?;
    Some(below_top.ancestors().map(|group| mount_point.join(group)).collect())
}

/// A path of `mountinfo` as it really is. The names that systemd gives to groups may have backslashes.
fn unescape(path: &str) -> String {
    path.replace("\\040", " ").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_in_both_versions_if_it_is_below_the_processors() {
        let quota = |files: &[(&str, &str)]| {
            let mounts = "30 25 0:26 / /v2 rw - cgroup2 none rw\n\
                          31 25 0:27 / /v1 rw - cgroup cgroup rw,cpu,cpuacct";
            let machine = [
                ("/proc/self/mountinfo", mounts),
                ("/proc/self/cgroup", "1:cpu,cpuacct:/a\n0::/a/b\n"),
            ];
            let read = |path: &Path| {
                let file = machine.iter().chain(files).find(|(name, _)| Path::new(name) == path);
                file.map_or("", |(_, text)| text).to_owned()
            };
            processor_quota(&read, 2)
        };
        let period = ("/v1/a/cpu.cfs_period_us", "100000\n");
        assert_eq!(
            quota(&[("/v2/a/b/cpu.max", "max 100000\n"), ("/v2/a/cpu.max", "50000 100000\n")]),
            Some(0.5)
        );
        assert_eq!(quota(&[("/v1/a/cpu.cfs_quota_us", "150000\n"), period]), Some(1.5));
        assert_eq!(quota(&[("/v1/a/cpu.cfs_quota_us", "-1\n"), period]), None);
        assert_eq!(quota(&[("/v2/a/cpu.max", "200000 100000\n")]), None);
    }
}
