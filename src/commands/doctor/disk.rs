//! Checks the disk of the data directory.

use std::os::linux::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use halfmoon_reactor::Options;

use super::Finding;
use super::files::Files;

/// The number of durable writes that are measured.
const FLUSHES: usize = 15;

/// If a flush takes longer than this, appends mostly wait for it.
const FLUSH_SLOW: Duration = Duration::from_millis(2);

/// A flush that takes less than this cannot have reached a disk.
const FLUSH_TOO_FAST: Duration = Duration::from_micros(5);

/// Runs all checks of the disk that has this directory.
pub(super) fn findings(files: &Files, directory: &Path) -> Vec<Finding> {
    let mounts = files.read("proc/self/mountinfo").unwrap_or_default();
    let device = std::fs::metadata(directory).map(|data| data.st_dev()).ok();
    // The kernel's files name a device as `MAJOR:MINOR`.
    let device =
        device.map(|number| format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number)));

    let kind = device.as_ref().and_then(|device| file_system_of(&mounts, device));
    let mut findings = vec![file_system(kind, directory)];
    if let Some(device) = device {
        let queue = |folder: &str| files.read(&format!("{folder}/queue/write_cache"));
        let folder = format!("sys/dev/block/{device}");
        // A partition has no queue of its own, so that of its disk is read, one folder up.
        let mode = queue(&folder).or_else(|| queue(&format!("{folder}/..")));
        findings.push(write_cache(mode));
    }

    let mount = rustix::fs::statvfs(directory).map(|disk| disk.f_flag);
    if mount.is_ok_and(|flags| flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC)) {
        let found = "the disk is mounted with noexec, so an engine cannot start functions from it";
        findings.push(Finding::problem(
            "noexec",
            found,
            "give engines a directory on another mount",
        ));
    }
    findings.push(direct_writes(directory));
    findings.push(flush(directory));
    findings
}

/// Returns the kind of file system that is mounted from a device, such as `8:1`.
fn file_system_of<'a>(mounts: &'a str, device: &str) -> Option<&'a str> {
    for line in mounts.lines() {
        // The device is the third word, and the file system comes after the dash.
        let Some((before, after)) = line.split_once(" - ") else { continue };
        if before.split_whitespace().nth(2) == Some(device) {
            return after.split_whitespace().next();
        }
    }
    None
}

fn file_system(kind: Option<&str>, directory: &Path) -> Finding {
    let place = directory.display();
    match kind {
        Some("tmpfs" | "ramfs") => Finding::problem(
            "file system",
            format!("{place} is in memory: nothing there survives a loss of power"),
            "--data-dir on a disk",
        ),
        Some(kind @ ("nfs" | "nfs4" | "cifs" | "9p" | "fuse.sshfs")) => Finding::problem(
            "file system",
            format!("{place} is on {kind}: durability depends on the file server"),
            "--data-dir on a local disk, with ext4 or xfs",
        ),
        Some(kind @ ("ext4" | "xfs")) => {
            Finding::ok("file system", format!("{place} is on {kind}"))
        }
        Some(kind) => {
            let found = format!("{place} is on {kind}; only ext4 and xfs are tested");
            Finding::note("file system", found, "")
        }
        None => Finding::note("file system", format!("{place} is on an unknown file system"), ""),
    }
}

fn write_cache(mode: Option<String>) -> Finding {
    match mode.as_deref() {
        Some("write through") => {
            Finding::ok("write cache", "write through: a write that is done is durable")
        }
        Some("write back") => {
            Finding::ok("write cache", "write back: each durable write makes the device flush")
        }
        other => {
            let found = format!("{} (not a known cache mode)", other.unwrap_or("not reported"));
            Finding::note("write cache", found, "")
        }
    }
}

/// Checks whether a file can be opened for direct writes.
fn direct_writes(directory: &Path) -> Finding {
    let path = directory.join(format!(".halfmoon-doctor-{}", std::process::id()));
    let opened = halfmoon_reactor::open_direct(&path, true);
    std::fs::remove_file(&path).ok();
    // The flag says whether the file was opened with `O_DIRECT`.
    match opened {
        Ok((_, true)) => Finding::ok("direct writes", "O_DIRECT works"),
        Ok((_, false)) => {
            let found = "the file system refuses O_DIRECT: writes go through the page cache";
            Finding::note("direct writes", found, "ext4 or xfs under --data-dir")
        }
        Err(error) => {
            let found = format!("cannot write in {}: {error}", directory.display());
            Finding::problem("direct writes", found, "the owner or the mode of the directory")
        }
    }
}

/// Measures how long durable writes take.
fn flush(directory: &Path) -> Finding {
    let folder = directory.join(format!(".halfmoon-doctor-{}", std::process::id()));
    let measured = std::fs::create_dir(&folder).and_then(|()| {
        halfmoon_reactor::floor::durable_writes(
            &folder,
            1,
            FLUSHES,
            Duration::ZERO,
            Options::default(),
        )
    });
    std::fs::remove_dir_all(&folder).ok();
    match measured {
        Ok(rounds) => judge_flushes(rounds.into_iter().flatten().collect()),
        Err(error) => {
            let found = format!("a durable write of 4 KiB fails: {error}");
            Finding::problem("flush", found, "the disk, its mount, or its space")
        }
    }
}

fn judge_flushes(mut times: Vec<Duration>) -> Finding {
    times.sort_unstable();
    let Some(median) = times.get(times.len() / 2).copied() else {
        return Finding::note("flush", "nothing was measured", "");
    };
    let found =
        format!("{} µs, median of {} durable writes of 4 KiB", median.as_micros(), times.len());
    if median > FLUSH_SLOW {
        let found = format!("{found}: every append waits for one");
        return Finding::note("flush", found, "a disk with power-loss protection");
    }

    if median < FLUSH_TOO_FAST {
        let found = format!("{found}: no real disk is that fast");
        return Finding::problem("flush", found, "a disk that flushes, under --data-dir");
    }

    Finding::ok("flush", found)
}

#[cfg(test)]
mod tests {
    use super::super::Grade;
    use super::*;

    const MOUNTS: &str = "25 24 0:23 / /dev/shm rw,relatime - tmpfs tmpfs rw\n\
                          26 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                          broken\n27 1 8:1 / /x rw - \n";

    #[test]
    fn the_file_system_is_that_of_the_device_and_memory_is_a_problem() {
        assert_eq!(file_system_of(MOUNTS, "254:0"), Some("ext4"));
        assert_eq!(file_system_of(MOUNTS, "0:23"), Some("tmpfs"));
        assert_eq!(file_system_of(MOUNTS, "8:1"), None);
        assert_eq!(file_system_of(MOUNTS, "9:9"), None);

        let grade = |kind| file_system(kind, Path::new("/d")).grade;
        assert_eq!(grade(Some("tmpfs")), Grade::Problem);
        assert_eq!(
            (grade(Some("ext4")), grade(Some("zfs")), grade(None)),
            (Grade::Ok, Grade::Note, Grade::Note)
        );
    }

    #[test]
    fn a_flush_is_judged_by_its_median() {
        let grade = |us: [u64; 3]| judge_flushes(us.map(Duration::from_micros).into()).grade;
        assert_eq!(grade([90, 100, 9000]), Grade::Ok);
        assert_eq!(grade([9000, 100, 9000]), Grade::Note);
        assert_eq!(grade([1, 1, 100]), Grade::Problem);
        assert_eq!(judge_flushes(Vec::new()).grade, Grade::Note);
    }

    #[test]
    fn the_checks_write_to_the_disk_and_leave_no_files() {
        let directory = tempfile::tempdir().unwrap();
        assert_ne!(direct_writes(directory.path()).grade, Grade::Problem);
        assert!(flush(directory.path()).found.contains("median of 15"));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
        assert_eq!(flush(&directory.path().join("none")).grade, Grade::Problem);
    }
}
