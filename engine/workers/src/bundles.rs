//! Bundles: programs that an interpreter runs. A bundle is a zip with the code, its dependencies and the SDK.
//!
//! Storage nodes keep a bundle as they keep a binary. An engine unpacks it once, into a directory that takes
//! the place of the binary's file:
//!
//! ```text
//! VERSION/variables    the variables of the deployment, as they follow a binary
//! VERSION/files/…      what the zip has. Workers see this, and cannot change it
//! VERSION/flushed      says that all this survives a loss of power. Without it, a restart removes the bundle
//! ```

mod runtimes;
#[cfg(test)]
mod tests;

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use halfmoon_registry::variables::TRAILER_MAX_BYTES;
use halfmoon_sandbox::{Process, Sandbox, Script};
use halfmoon_wire::NodeId;
use rawzip::{CompressionMethod, ZipArchive, ZipFileHeaderRecord, ZipSliceArchive};
use rustix::fs::{Dir, Mode, OFlags, openat};
use serde::Deserialize;

pub use runtimes::Runtimes;

/// Y11. How much [own time](crate::own_time) a bundle may take to start. It imports all its packages first.
pub(crate) const START_WITHIN: Duration = Duration::from_mins(1);
/// The most bytes of all files of a bundle. A zip may claim a thousand times its own size.
const UNPACKED_MAX_BYTES: u64 = 1 << 30;
/// The most files and directories of a bundle. Large sets of packages have some 30,000.
const ENTRIES_MAX: usize = 100_000;
/// The most parts of a path. Each may make a directory.
const DEPTH_MAX: usize = 32;
/// The file that describes a bundle, and its most bytes.
const DESCRIPTION: &str = "halfmoon.json";
const DESCRIPTION_MAX_BYTES: u64 = 64 * 1024;
const FILES: &str = "files";
const VARIABLES: &str = "variables";
const FLUSHED: &str = "flushed";

/// Python does not use the packages of the host, which may differ between engines.
const PYTHON_OPTIONS: [&str; 1] = ["-S"];
const PYTHON_VARIABLES: [(&str, &str); 4] = [
    // Y1. With a random seed, a set has another order in each attempt.
    ("PYTHONHASHSEED", "0"),
    ("PYTHONUTF8", "1"),
    ("PYTHONUNBUFFERED", "1"),
    ("PYTHONDONTWRITEBYTECODE", "1"),
];

/// Why a bundle cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    /// The zip is damaged.
    #[error("it is not a valid zip: {0}")]
    Zip(#[from] rawzip::Error),
    /// A file of the zip is not allowed.
    #[error("{path:?} {why}")]
    Entry {
        /// The file's path in the zip.
        path: String,
        /// What is wrong with it.
        why: String,
    },
    /// The bundle is over a limit.
    #[error("it has more than {} MiB unpacked, or more than {ENTRIES_MAX} files", UNPACKED_MAX_BYTES >> 20)]
    TooLarge,
    /// The description is missing or wrong.
    #[error("it has no valid {DESCRIPTION}: {0}")]
    Description(String),
    /// The bundle's native code is for other machines.
    #[error("it is for {0:?}, and this engine runs on {own}", own = platform())]
    Platform(String),
    /// An engine lacks the interpreter.
    #[error(
        "it needs the runtime {wanted:?}, and {} has {}; install that one, name it in the setting \
         `runtimes`, or deploy with --python",
        engine.map_or_else(|| "this engine".to_owned(), |engine| format!("engine {engine}")),
        if found.is_empty() { "none".to_owned() } else { found.join(", ") }
    )]
    Runtime {
        /// The runtime that the bundle names.
        wanted: String,
        /// The engine, unless it is this one.
        engine: Option<NodeId>,
        /// The runtimes of the engine.
        found: Vec<String>,
    },
    /// A file operation has failed.
    #[error("it cannot be unpacked: {0}")]
    Io(#[from] io::Error),
}

/// What [`DESCRIPTION`] says.
#[derive(Deserialize)]
struct Description {
    /// The name of the interpreter, such as `python3.12`.
    runtime: String,
    /// As [`platform`].
    platform: String,
    /// The file that the interpreter runs.
    entry: PathBuf,
}

/// Whether a deployment is a bundle, and not an executable.
pub fn is_bundle(binary: &[u8]) -> bool {
    binary.starts_with(b"PK\x03\x04")
}

fn platform() -> String {
    format!("linux-{}", std::env::consts::ARCH)
}

/// Makes `directory`, and unpacks a bundle there. Nothing is written before all paths and sizes are checked.
/// Blocks.
pub(crate) fn unpack(bundle: &[u8], directory: &Path) -> Result<(), BundleError> {
    let archive = ZipArchive::from_slice(bundle)?;
    let records = checked_records(&archive)?;

    let files = directory.join(FILES);
    fs::create_dir(directory)?;
    make_directory(&files)?;
    fs::write(
        variables_file(directory),
        &bundle[bundle.len().saturating_sub(TRAILER_MAX_BYTES)..],
    )?;

    let mut directories_left = ENTRIES_MAX;
    for (path, record) in records {
        let mut parent = files.clone();
        for part in path.parent().into_iter().flatten() {
            parent.push(part);
            if !parent.exists() {
                directories_left = directories_left.checked_sub(1).ok_or(BundleError::TooLarge)?;
                make_directory(&parent)?;
            }
        }
        write_file(&archive, &record, &files.join(&path))
            .map_err(|error| refuse(&record, &format!("cannot be unpacked: {error}")))?;
    }
    Ok(())
}

/// The files of a zip, with their paths.
fn checked_records<'a>(
    archive: &'a ZipSliceArchive<&[u8]>,
) -> Result<Vec<(PathBuf, ZipFileHeaderRecord<'a>)>, BundleError> {
    const KIND: u32 = 0o170_000;
    const REGULAR: u32 = 0o100_000;

    let (mut records, mut bytes) = (Vec::new(), 0_u64);
    for (index, record) in archive.entries().enumerate() {
        let record = record?;
        bytes = bytes.saturating_add(record.uncompressed_size_hint());
        if bytes > UNPACKED_MAX_BYTES || index >= ENTRIES_MAX {
            return Err(BundleError::TooLarge);
        }
        if record.is_dir() {
            continue;
        }

        let path = PathBuf::from(OsStr::from_bytes(record.file_path().as_bytes()));
        if !stays_inside(&path) {
            return Err(refuse(&record, "is not a path inside the bundle"));
        }
        if ![0, REGULAR].contains(&(record.mode().value() & KIND)) {
            return Err(refuse(&record, "is a link, or no regular file"));
        }
        if ![CompressionMethod::STORE, CompressionMethod::DEFLATE]
            .contains(&record.compression_method())
        {
            return Err(refuse(&record, "is compressed by another method than deflate"));
        }
        records.push((path, record));
    }
    Ok(records)
}

fn stays_inside(path: &Path) -> bool {
    let mut parts = path.as_os_str().as_bytes().split(|byte| *byte == b'/');
    parts.clone().count() <= DEPTH_MAX && parts.all(|part| !matches!(part, b"" | b"." | b".."))
}

fn refuse(record: &ZipFileHeaderRecord<'_>, why: &str) -> BundleError {
    let path = String::from_utf8_lossy(record.file_path().as_bytes()).into_owned();
    BundleError::Entry { path, why: why.to_owned() }
}

/// Makes a directory that the user of functions can read, whatever the umask is.
fn make_directory(path: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}

fn write_file(
    archive: &ZipSliceArchive<&[u8]>,
    record: &ZipFileHeaderRecord<'_>,
    path: &Path,
) -> io::Result<()> {
    let entry = archive.get_entry(record.wayfinder()).map_err(io::Error::other)?;
    let content: Box<dyn Read> = if record.compression_method() == CompressionMethod::DEFLATE {
        Box::new(flate2::bufread::DeflateDecoder::new(entry.data()))
    } else {
        Box::new(entry.data())
    };

    // The size that was checked is only what the zip claims. One byte more makes the verification fail.
    let content = content.take(record.uncompressed_size_hint() + 1);
    let mut file = File::create_new(path)?;
    if io::copy(&mut entry.verifying_reader(content), &mut file)? != record.uncompressed_size_hint()
    {
        return Err(io::Error::other("it has another size than the zip says"));
    }

    let is_executable = record.mode().value() & 0o100 != 0;
    file.set_permissions(Permissions::from_mode(if is_executable { 0o755 } else { 0o644 }))
}

/// Flushes an unpacked bundle, and notes that it has. Blocks, for many seconds if the bundle is large.
///
/// One flush of the whole file system would be quicker. But a storage node may use the same disk, and its
/// appends would wait for that flush.
pub(crate) fn flush(directory: &File) -> io::Result<()> {
    flush_tree(directory)?;
    openat(directory, FLUSHED, OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR)?;
    directory.sync_all()
}

/// Uses no paths, because the bundle may be deleted and unpacked again meanwhile.
fn flush_tree(file: &File) -> io::Result<()> {
    if file.metadata()?.is_dir() {
        for entry in Dir::read_from(file)? {
            let entry = entry?;
            if ![c".", c".."].contains(&entry.file_name()) {
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                flush_tree(&openat(file, entry.file_name(), flags, Mode::empty())?.into())?;
            }
        }
    }
    file.sync_all()
}

/// Whether [`flush`] has ended for the bundle in this directory. Blocks.
pub(crate) fn is_flushed(directory: &Path) -> bool {
    directory.join(FLUSHED).exists()
}

/// The file that ends with the variables of an unpacked bundle.
pub(crate) fn variables_file(directory: &Path) -> PathBuf {
    directory.join(VARIABLES)
}

/// An unpacked bundle that this machine can run.
#[derive(Debug)]
pub struct Runnable {
    /// The name of the interpreter.
    pub runtime: String,
    interpreter: PathBuf,
    files: PathBuf,
    entry: PathBuf,
}

impl Runnable {
    /// Reads the description of the bundle in `directory`, and finds its interpreter. Blocks.
    pub fn open(directory: &Path, runtimes: &Runtimes) -> Result<Self, BundleError> {
        let files = directory.join(FILES);
        let read = || -> io::Result<Description> {
            let file = File::open(files.join(DESCRIPTION))?.take(DESCRIPTION_MAX_BYTES);
            Ok(serde_json::from_reader(io::BufReader::new(file))?)
        };
        let Description { runtime, platform: wanted, entry } =
            read().map_err(|error| BundleError::Description(error.to_string()))?;

        if !stays_inside(&entry) || !files.join(&entry).is_file() {
            return Err(BundleError::Description(format!(
                "its entry {entry:?} is not in the bundle"
            )));
        }
        if wanted != platform() {
            return Err(BundleError::Platform(wanted));
        }
        Ok(Self { interpreter: runtimes.find(&runtime)?, runtime, files, entry })
    }

    /// Starts the interpreter in a sandbox, as [`Sandbox::start`] starts a binary. Blocks.
    pub(crate) fn start(
        &self,
        sandbox: &Sandbox,
        environment: &[(OsString, OsString)],
        inherited: &[Arc<OwnedFd>],
    ) -> io::Result<(Process, [OwnedFd; 2])> {
        let mut environment = environment.to_vec();
        environment.retain(|(name, _)| PYTHON_VARIABLES.iter().all(|(fixed, _)| name != fixed));
        environment.extend(PYTHON_VARIABLES.map(|(name, value)| (name.into(), value.into())));

        let Self { interpreter, files: directory, entry, .. } = self;
        let script = Script { interpreter, options: &PYTHON_OPTIONS, directory, entry };
        sandbox.start_script(&script, environment, inherited.to_vec()).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", interpreter.display()))
        })
    }
}
