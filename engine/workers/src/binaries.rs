//! The binaries of functions on this engine's disk. Each file has the hash of its binary as its name. A
//! [bundle](crate::bundles) has a directory instead.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use halfmoon_registry::manifest::Version;
use halfmoon_registry::variables::{self, TRAILER_MAX_BYTES, Variables};
use halfmoon_sandbox::{Process, Sandbox};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::bundles::{self, BundleError, Runnable, Runtimes};

/// How many times to try again to start a binary that another process still has open for writing.
const BUSY_RETRIES_MAX: u32 = 20;
/// The longest pause between two tries. The first pause is 2 ms, and each further one is twice as long.
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(64);

/// Binaries that were fetched or deployed here.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// The directory of complete binaries.
    directory: PathBuf,
    /// The directory of files that are not complete yet.
    scratch: PathBuf,
    /// The interpreters that run bundles.
    pub runtimes: Runtimes,
}

/// A binary on this engine's disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Program {
    /// The file of an executable.
    Executable(PathBuf),
    /// The directory of a bundle.
    Bundle(PathBuf),
}

/// A bundle among the files that are not complete. When this is dropped, a thread of its own removes it.
#[derive(Debug)]
pub struct Unpacked(pub PathBuf);

/// Why a binary was not stored.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The fetched bytes have another hash.
    #[error("a binary fetched as {wanted} has the hash {found}")]
    WrongHash {
        /// The expected hash.
        wanted: Version,
        /// The hash of the bytes.
        found: Version,
    },
    /// A bundle was not unpacked.
    #[error("the bundle cannot be used: {0}")]
    Bundle(#[from] BundleError),
    /// A file operation has failed.
    #[error("cannot write {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
}

impl Binaries {
    /// Opens the directories in `data_dir`, or makes them. Removes files that an earlier process has left
    /// unfinished, or has not flushed.
    pub fn open(data_dir: &Path) -> Result<Self, StoreError> {
        // A sandbox shows a program under its path, and a worker may begin in another directory.
        let data_dir = std::path::absolute(data_dir).map_err(io_error(data_dir))?;
        let (directory, scratch) = (data_dir.join("binaries"), data_dir.join("scratch"));
        if scratch.exists() {
            fs::remove_dir_all(&scratch).map_err(io_error(&scratch))?;
        }
        for path in [&directory, &scratch] {
            let mut builder = fs::DirBuilder::new();
            builder.recursive(true).mode(0o700).create(path).map_err(io_error(path))?;
        }

        let binaries = Self { directory, scratch, runtimes: Runtimes::default() };
        for version in binaries.versions()? {
            if let Some(Program::Bundle(path)) = binaries.find(version)
                && !bundles::is_flushed(&path)
            {
                fs::remove_dir_all(&path).map_err(io_error(&path))?;
            }
        }
        Ok(binaries)
    }

    /// Sets the interpreters that run bundles.
    #[must_use]
    pub fn with_runtimes(self, runtimes: Runtimes) -> Self {
        Self { runtimes, ..self }
    }

    /// The directory of files that are not complete yet.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        &self.scratch
    }

    /// A binary, if it is stored here. Blocks.
    pub fn find(&self, version: Version) -> Option<Program> {
        let path = self.path(version);
        let is_directory = path.metadata().ok()?.is_dir();
        Some(if is_directory { Program::Bundle(path) } else { Program::Executable(path) })
    }

    /// Stores a binary, after comparing its hash. Blocks.
    pub fn store(&self, version: Version, binary: &[u8]) -> Result<(), StoreError> {
        let found = Version::of(binary);
        if found != version {
            return Err(StoreError::WrongHash { wanted: version, found });
        }
        let path = self.path(version);
        if path.exists() {
            return Ok(());
        }
        if bundles::is_bundle(binary) {
            return self.store_unpacked(version, &self.unpack(binary)?);
        }

        let temporary = self.new_scratch_path();
        write_executable(&temporary, binary).map_err(io_error(&path))?;
        fs::rename(&temporary, &path).map_err(io_error(&path))?;

        // The file's name must survive a loss of power, too. After a restart, roots in the log need the
        // binary at once.
        let directory = fs::File::open(&self.directory).map_err(io_error(&path))?;
        directory.sync_all().map_err(io_error(&path))
    }

    /// Writes to a file that has no name. Nothing is flushed, because the log may be on the same disk.
    /// Blocks.
    pub fn check_disk(&self) -> Result<(), StoreError> {
        let mount = rustix::fs::statvfs(&self.scratch).map(|disk| disk.f_flag);
        if mount.is_ok_and(|flags| flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC)) {
            return Err(io_error(&self.scratch)(io::Error::other(
                "its disk is mounted with noexec",
            )));
        }
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.scratch, flags, Mode::WUSR);
        match file.and_then(|file| rustix::io::write(file, &[1; 4096])) {
            // Some file systems have no such files. The kernel refuses a read-only one before it asks that.
            Ok(_) | Err(Errno::OPNOTSUPP | Errno::ISDIR) => Ok(()),
            Err(errno) => Err(io_error(&self.scratch)(errno.into())),
        }
    }

    /// Unpacks a bundle for the moment. Blocks.
    pub fn unpack(&self, bundle: &[u8]) -> Result<Unpacked, BundleError> {
        let unpacked = Unpacked(self.new_scratch_path());
        bundles::unpack(bundle, &unpacked.0).map(|()| unpacked)
    }

    /// Makes an unpacked bundle the binary of this version. Workers can use it at once, while a thread of its
    /// own flushes it. Blocks.
    pub fn store_unpacked(&self, version: Version, unpacked: &Unpacked) -> Result<(), StoreError> {
        let path = self.path(version);
        let directory = fs::File::open(&unpacked.0).map_err(io_error(&unpacked.0))?;
        match fs::rename(&unpacked.0, &path) {
            // Another thread was first.
            Err(_) if path.exists() => return Ok(()),
            renamed => renamed.map_err(io_error(&path))?,
        }

        in_background(move || {
            if let Err(error) = bundles::flush(&directory) {
                tracing::debug!(%error, %version, "a bundle is not flushed, so a restart fetches it again");
            }
        });
        Ok(())
    }

    /// Two threads may store the same binary at once. Each needs a path of its own, because the first rename
    /// takes the file away.
    fn new_scratch_path(&self) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        self.scratch.join(NEXT.fetch_add(1, Ordering::Relaxed).to_string())
    }

    /// Deletes all binaries but these. A bundle must be among them while a worker runs it, since
    /// the worker may still load its files. Blocks.
    pub fn keep(&self, binaries: &BTreeSet<Version>) -> Result<(), StoreError> {
        for version in self.versions()? {
            if let Some(program) = self.find(version).filter(|_| !binaries.contains(&version)) {
                self.remove(&program).map_err(io_error(&self.directory))?;
            }
        }
        Ok(())
    }

    fn versions(&self) -> Result<Vec<Version>, StoreError> {
        let mut versions = Vec::new();
        for entry in fs::read_dir(&self.directory).map_err(io_error(&self.directory))? {
            let name = entry.map_err(io_error(&self.directory))?.file_name();
            versions.extend(name.to_str().and_then(|name| name.parse::<Version>().ok()));
        }
        Ok(versions)
    }

    fn remove(&self, program: &Program) -> io::Result<()> {
        match program {
            Program::Executable(file) => fs::remove_file(file),
            Program::Bundle(directory) => {
                // Nobody finds a part of the bundle, and nobody waits until its many files are deleted.
                let unpacked = Unpacked(self.new_scratch_path());
                fs::rename(directory, &unpacked.0)?;
                fs::File::open(&self.directory)?.sync_all()
            }
        }
    }

    fn path(&self, version: Version) -> PathBuf {
        self.directory.join(version.to_string())
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        in_background(move || {
            if let Err(error) = fs::remove_dir_all(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, path = %path.display(), "cannot remove a bundle");
            }
        });
    }
}

/// Works on the files of a bundle. If there is no thread for that, the next start of the engine removes them.
fn in_background(work: impl FnOnce() + Send + 'static) {
    if let Err(error) = std::thread::Builder::new().name("bundle".to_owned()).spawn(work) {
        tracing::warn!(%error, "cannot start a thread for the files of a bundle");
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::Io { path, source }
}

/// Writes an executable, durably.
pub fn write_executable(path: &Path, binary: &[u8]) -> io::Result<()> {
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o700).open(path)?;
    file.write_all(binary)?;
    file.sync_all()
}

impl Program {
    /// The variables that were deployed with the binary. Blocks.
    pub(crate) fn variables(&self) -> io::Result<Variables> {
        let mut file = match self {
            Self::Executable(file) => fs::File::open(file)?,
            Self::Bundle(directory) => fs::File::open(bundles::variables_file(directory))?,
        };
        let start = file.metadata()?.len().saturating_sub(TRAILER_MAX_BYTES as u64);
        file.seek(SeekFrom::Start(start))?;

        let mut end = Vec::new();
        file.read_to_end(&mut end)?;
        Ok(variables::of(&end))
    }

    /// The time for the start of this program, if an executable gets the time `usual`.
    pub fn start_within(&self, usual: Duration) -> Duration {
        match self {
            Self::Executable(_) => usual,
            Self::Bundle(_) => usual.max(bundles::START_WITHIN),
        }
    }

    /// Starts the program in a sandbox, with this environment and these descriptors. Returns the process, and
    /// the pipes of its standard output and standard error. Blocks.
    pub(crate) fn start(
        &self,
        sandbox: &Sandbox,
        runtimes: &Runtimes,
        environment: &[(OsString, OsString)],
        inherited: &[Arc<OwnedFd>],
    ) -> io::Result<(Process, [OwnedFd; 2])> {
        match self {
            Self::Executable(file) => start_executable(sandbox, file, environment, inherited),
            Self::Bundle(directory) => {
                let bundle = Runnable::open(directory, runtimes).map_err(io::Error::other)?;
                bundle.start(sandbox, environment, inherited)
            }
        }
    }
}

/// [`Program::start`] for an executable.
pub(crate) fn start_executable(
    sandbox: &Sandbox,
    binary: &Path,
    environment: &[(OsString, OsString)],
    inherited: &[Arc<OwnedFd>],
) -> io::Result<(Process, [OwnedFd; 2])> {
    let mut pause = Duration::from_millis(2);
    for _ in 0..BUSY_RETRIES_MAX {
        match sandbox.start(binary, &[], environment.to_vec(), inherited.to_vec()) {
            // Another thread has forked while the binary was being written. The new process holds the binary
            // open until it runs its own program.
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                std::thread::sleep(pause);
                pause = (pause * 2).min(BUSY_PAUSE_MAX);
            }
            started_or_failed => return started_or_failed,
        }
    }
    sandbox.start(binary, &[], environment.to_vec(), inherited.to_vec())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_binary_is_found_again_only_if_its_hash_is_right() {
        let directory = tempfile::tempdir().unwrap();
        let binaries = Binaries::open(directory.path()).unwrap();
        let version = Version::of(b"code");
        assert!(binaries.find(version).is_none());
        assert_matches!(binaries.store(version, b"other"), Err(StoreError::WrongHash { .. }));
        assert!(binaries.find(version).is_none());

        binaries.store(version, b"code").unwrap();
        let Some(Program::Executable(path)) = binaries.find(version) else {
            panic!("it is not stored")
        };
        binaries.store(version, b"code").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"code");
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(fs::read_dir(binaries.scratch()).unwrap().count(), 0);
    }

    #[test]
    fn binaries_that_are_not_kept_can_be_stored_again() {
        let directory = tempfile::tempdir().unwrap();
        let binaries = Binaries::open(directory.path()).unwrap();
        let (old, new) = (Version::of(b"old"), Version::of(b"new"));
        binaries.store(old, b"old").unwrap();
        binaries.store(new, b"new").unwrap();

        binaries.keep(&BTreeSet::from([new, Version::of(b"never here")])).unwrap();
        assert!(binaries.find(old).is_none() && binaries.find(new).is_some());

        binaries.store(old, b"old").unwrap();
        assert!(binaries.find(old).is_some());
    }

    #[test]
    fn unfinished_files_are_removed_at_the_next_start() {
        let directory = tempfile::tempdir().unwrap();
        let binaries = Binaries::open(directory.path()).unwrap();
        fs::write(binaries.scratch().join("half"), b"x").unwrap();
        let again = Binaries::open(directory.path()).unwrap();
        assert_eq!(fs::read_dir(again.scratch()).unwrap().count(), 0);
    }
}
