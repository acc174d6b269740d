//! Makes file systems that can lose power, become slow or become full. Such a file system is a *volume*. Each
//! volume is stored in an image file, and has its own virtual disk.

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::process::{ProcessTree, wait_until};
use crate::run::{has, is_root, must_run, target};

/// The size in bytes of a volume that is filled up on purpose.
const SMALL_VOLUME_BYTES: u64 = 1 << 30;
/// The size in bytes of a volume that must not fill up in a long run. Only what is written takes room.
pub(crate) const LARGE_VOLUME_BYTES: u64 = 16 << 30;
/// The file that sets the rate of a disk. It is beside the disk's image.
const RATE_FILE: &str = "rate";
/// The rate of a disk without a limit, in bits per second. No disk is that fast.
const RATE_UNLIMITED: u64 = 1 << 40;
/// The most bytes that a disk with a limited rate moves at a time. It notices a new rate only after that.
const RATE_LIMITED_REQUEST_BYTES: u32 = 64 * 1024;

/// What a volume can do. This also decides how it loses power.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeKind {
    /// To lose power, the file system is shut down. It loses what it had not written yet. Direct writes to
    /// existing blocks survive, so this kind cannot reveal a missing flush of such writes.
    FileSystem,
    /// The disk has a cache. To lose power, the process that serves the disk is killed. The disk loses what
    /// was not flushed.
    Device,
    /// The disk has no cache, and its rate can be limited.
    RateLimited,
}

impl fmt::Display for VolumeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FileSystem => "file system shutdown",
            Self::Device => "device with a write-back cache",
            Self::RateLimited => "device with a limited rate",
        })
    }
}

impl VolumeKind {
    /// Why this machine cannot make such a volume. `None` if it can.
    pub(crate) fn why_unavailable(self) -> Option<String> {
        let (programs, packages): (&[&str], &str) = match self {
            Self::FileSystem => {
                (&["mkfs.ext4", "mount", "python3"], "e2fsprogs, mount and python3-minimal")
            }
            Self::Device | Self::RateLimited => (
                &["mkfs.ext4", "mount", "nbdkit", "nbdfuse"],
                "e2fsprogs, mount, nbdkit, libnbd-bin and fuse3",
            ),
        };

        if let Some(program) = programs.iter().find(|program| !has(program)) {
            return Some(format!("no {program} here; install {packages}"));
        }
        if !is_root() {
            return Some("mounting needs root".to_owned());
        }

        let devices: &[&str] = match self {
            Self::FileSystem => &["/dev/loop-control"],
            Self::Device | Self::RateLimited => &["/dev/loop-control", "/dev/fuse"],
        };
        let device = devices.iter().find(|device| !Path::new(device).exists())?;
        Some(format!("no {device} here; the kernel or the container lacks it"))
    }
}

/// A file system in a file, mounted.
pub(crate) struct Volume {
    kind: VolumeKind,
    /// The folder with the image, and with the files of the disk.
    folder: PathBuf,
    /// Where the file system is mounted.
    mount: PathBuf,
    /// Whether the folder is deleted together with the volume.
    is_temporary: bool,
    is_mounted: bool,
    /// The disk, if processes of its own serve it.
    disk: Option<Disk>,
    /// How often the volume has lost power.
    losses: u32,
}

/// The processes that serve a disk.
struct Disk {
    /// The `nbdkit` process, which has the content of the disk and its cache.
    server: Child,
    /// The `nbdfuse` process, which exposes the disk as a file.
    fuse: Child,
    /// The folder in which that file is.
    mount: PathBuf,
}

impl Volume {
    /// Makes an empty file system and mounts it. Its folder is deleted together with the volume.
    pub(crate) fn create(kind: VolumeKind) -> anyhow::Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let folder = target().join(format!("power-{}-{number}", std::process::id()));
        let mount = folder.join("data");
        let volume = Self {
            kind,
            folder,
            mount,
            is_temporary: true,
            is_mounted: false,
            disk: None,
            losses: 0,
        };
        volume.make(LARGE_VOLUME_BYTES)
    }

    /// Makes an empty file system in `folder`, and mounts it at `mount`. The folder stays.
    pub(crate) fn create_at(
        kind: VolumeKind,
        folder: PathBuf,
        mount: PathBuf,
    ) -> anyhow::Result<Self> {
        Self::create_sized(kind, folder, mount, SMALL_VOLUME_BYTES)
    }

    /// Like [`Self::create_at`], with this size.
    pub(crate) fn create_sized(
        kind: VolumeKind,
        folder: PathBuf,
        mount: PathBuf,
        bytes: u64,
    ) -> anyhow::Result<Self> {
        let volume = Self {
            kind,
            folder,
            mount,
            is_temporary: false,
            is_mounted: false,
            disk: None,
            losses: 0,
        };
        volume.make(bytes)
    }

    /// Makes the file system in a file of this size, and mounts it.
    fn make(mut self, bytes: u64) -> anyhow::Result<Self> {
        fs::create_dir_all(&self.folder)?;
        fs::create_dir_all(&self.mount)?;
        File::create(self.image())?.set_len(bytes)?;
        // No blocks are reserved for root. Otherwise, a full disk would not be full for nodes that run as
        // root.
        must_run(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(self.image()))?;
        self.restore()?;
        Ok(self)
    }

    /// Where the file system is mounted.
    pub(crate) fn mount_point(&self) -> PathBuf {
        self.mount.clone()
    }

    /// All mounts of this volume, in the order in which they can be unmounted.
    pub(crate) fn mounts(&self) -> Vec<PathBuf> {
        let disk = self.disk.iter().map(|disk| disk.mount.clone());
        std::iter::once(self.mount.clone()).chain(disk).collect()
    }

    fn image(&self) -> PathBuf {
        self.folder.join("image")
    }

    /// Cuts the power of the volume first, and then kills the processes that write to it. If one of their
    /// writes succeeds between these two steps, it counts as acknowledged.
    pub(crate) fn lose_power(&mut self, writers: ProcessTree) -> anyhow::Result<()> {
        self.losses += 1;
        match self.kind {
            VolumeKind::FileSystem if self.losses.is_multiple_of(2) => {
                shut_down(&self.mount_point(), None)?
            }
            // Every other time, random dirty pages are written first. The number of losses is the seed for
            // their choice. The same seed gives the same damage only if the load is the same, too.
            VolumeKind::FileSystem => shut_down(&self.mount_point(), Some(self.losses))?,
            VolumeKind::Device | VolumeKind::RateLimited => {
                if let Some(disk) = &mut self.disk {
                    disk.server.kill()?;
                    disk.server.wait()?;
                }
            }
        }
        drop(writers);
        self.unmount()
    }

    /// Brings the power back: mounts the file system, which recovers its journal.
    pub(crate) fn restore(&mut self) -> anyhow::Result<()> {
        let device = match self.kind {
            VolumeKind::FileSystem => self.image(),
            VolumeKind::Device | VolumeKind::RateLimited => {
                let disk = Disk::start(self.kind, &self.folder, &self.image())?;
                let device = disk.mount.join("disk");
                self.disk = Some(disk);
                device
            }
        };
        must_run(Command::new("mount").args(["-o", "loop"]).arg(device).arg(self.mount_point()))?;
        self.is_mounted = true;
        Ok(())
    }

    /// Limits the disk to this many bits per second; `None` removes the limit. This works only for
    /// [`VolumeKind::RateLimited`].
    pub(crate) fn set_rate(&self, bits_per_s: Option<u64>) -> anyhow::Result<()> {
        anyhow::ensure!(self.kind == VolumeKind::RateLimited, "a {} has no rate", self.kind);
        // The file is replaced by a rename, so that `nbdkit` never reads half of it.
        let new = self.folder.join("rate-new");
        fs::write(&new, bits_per_s.unwrap_or(RATE_UNLIMITED).to_string())?;
        Ok(fs::rename(new, self.folder.join(RATE_FILE))?)
    }

    fn unmount(&mut self) -> anyhow::Result<()> {
        if self.is_mounted {
            // The children of a killed process may still be dying, with files open.
            wait_until("no process uses the volume", || {
                must_run(Command::new("umount").arg(self.mount_point())).is_ok()
            })?;
            self.is_mounted = false;
        }
        self.disk.take().map_or(Ok(()), Disk::stop)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        match self.unmount() {
            // A file system that is still mounted must not be deleted through its mount.
            Err(error) => println!("{}: {error:#}; left as it is", self.folder.display()),
            Ok(()) if self.is_temporary => drop(fs::remove_dir_all(&self.folder)),
            Ok(()) => {}
        }
    }
}

impl Disk {
    /// Starts the processes in process groups of their own. So Ctrl-C does not reach them. The file system
    /// would hang if they ended while it is mounted.
    fn start(kind: VolumeKind, folder: &Path, image: &Path) -> anyhow::Result<Self> {
        use std::os::unix::process::CommandExt as _;
        let socket = folder.join("socket");
        let mount = folder.join("disk");
        fs::create_dir_all(&mount)?;
        // An earlier server may have left its socket.
        fs::remove_file(&socket).ok();

        let (filters, settings) = if kind == VolumeKind::RateLimited {
            let rate_file = folder.join(RATE_FILE);
            let settings = [
                format!("maxdata={RATE_LIMITED_REQUEST_BYTES}"),
                format!("rate-file={}", rate_file.display()),
            ];
            (vec!["--filter=blocksize", "--filter=rate"], settings.to_vec())
        } else {
            (vec!["--filter=cache"], vec!["cache=writeback".to_owned()])
        };

        let mut server = Command::new("nbdkit");
        server.args(["--foreground", "--exit-with-parent", "--unix"]).arg(&socket);
        server.args(filters).arg("file").arg(image).args(settings);
        let server = server.process_group(0).stdin(Stdio::null()).spawn()?;

        wait_until("nbdkit listens", || socket.exists())?;
        let fuse = Command::new("nbdfuse")
            .arg(mount.join("disk"))
            .arg("--unix")
            .arg(&socket)
            .process_group(0)
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;

        let disk = Self { server, fuse, mount };
        let file = disk.mount.join("disk");
        let bytes = fs::metadata(image)?.len();
        wait_until("nbdfuse shows the disk", || {
            fs::metadata(&file).is_ok_and(|file| file.len() == bytes)
        })?;
        Ok(disk)
    }

    fn stop(mut self) -> anyhow::Result<()> {
        must_run(Command::new("umount").arg("--lazy").arg(&self.mount))?;
        for child in [&mut self.fuse, &mut self.server] {
            // The child may have ended by itself.
            child.kill().ok();
            child.wait()?;
        }
        Ok(())
    }
}

/// Shuts a file system down. Without a seed, nothing is written first. With a seed, a random part of the
/// dirty pages is written first, and then the journal. This imitates the kernel, which may write pages at any
/// time and in any order.
///
/// A Python script does this, because Rust's standard library has no `ioctl`, and this package has no unsafe
/// code.
fn shut_down(mount: &Path, seed: Option<u32>) -> anyhow::Result<()> {
    let mut python = Command::new("python3");
    python.arg("-c").arg(SHUT_DOWN).arg(mount);
    must_run(python.arg(seed.map_or_else(String::new, |seed| seed.to_string())))
}

const SHUT_DOWN: &str = r#"
import ctypes, fcntl, os, random, struct, sys
FS_IOC_SHUTDOWN, LOGFLUSH, NOLOGFLUSH = 0x8004587d, 1, 2
WRITE, WAIT, PAGE = 2, 5, 4096
mount, seed = sys.argv[1:]
if seed:
    libc = ctypes.CDLL(None)
    sync = lambda file, at, length, flags: libc.sync_file_range(
        file, ctypes.c_int64(at), ctypes.c_int64(length), flags)
    chance = random.Random(int(seed))
    for folder, _, names in sorted(os.walk(mount)):
        for name in sorted(names):
            try: file = os.open(os.path.join(folder, name), os.O_RDONLY)
            except FileNotFoundError: continue
            at, end = 0, os.fstat(file).st_size
            while at < end:
                try: at = os.lseek(file, at, os.SEEK_DATA) // PAGE * PAGE
                except OSError: break
                length = PAGE * chance.choice([1, 1, 2, 8, 32])
                if chance.random() < 0.7: sync(file, at, length, WRITE)
                at += length
            sync(file, 0, 0, WAIT)
            os.close(file)
at = os.open(mount, os.O_RDONLY)
fcntl.ioctl(at, FS_IOC_SHUTDOWN, struct.pack('I', LOGFLUSH if seed else NOLOGFLUSH))
"#;
