//! Where backups are kept: a directory, or a bucket of an S3-compatible store.
//!
//! Each backup has a directory of its own there. Its name is the time at which the backup was begun.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use halfmoon_files::{Files, Writer};
use object_store::path::Path as Key;

use crate::BackupError;
use crate::bucket::{Bucket, Failure, FailureKind, OnRetry, Variables};
use crate::limits::BUCKET_ADDRESS_MAX_BYTES;
use crate::manifest::Manifest;

/// A directory, in the file system or in a bucket. The directory holds either several backups, or the files
/// of one.
#[derive(Clone)]
pub struct Target {
    place: Place,
    warn: Arc<dyn Fn(&str) + Send + Sync>,
}

#[derive(Clone)]
enum Place {
    Directory(PathBuf),
    /// `address` is for messages. `key` is the same directory, as requests name it.
    Bucket {
        bucket: Arc<Bucket>,
        address: String,
        key: Key,
    },
}

impl Place {
    /// Creates the client for a bucket, and sends no request yet. An error says what is wrong with the
    /// settings.
    fn bucket(name: &str, prefix: &str, variables: &Variables) -> Result<Self, String> {
        if name.len() + prefix.len() > BUCKET_ADDRESS_MAX_BYTES {
            return Err(format!("it has more than {BUCKET_ADDRESS_MAX_BYTES} bytes"));
        }
        let prefix = prefix.trim_matches('/');
        let (address, key) = (format!("s3://{name}/{prefix}"), Key::from(prefix));
        Ok(Self::Bucket { bucket: Arc::new(Bucket::open(name, variables)?), address, key })
    }
}

/// A complete backup.
pub struct Backup {
    /// The description of the backup.
    pub manifest: Manifest,
    /// The directory of its files.
    pub(crate) target: Target,
}

impl Backup {
    /// The address of the backup.
    #[must_use]
    pub fn place(&self) -> String {
        self.target.described("")
    }
}

impl Target {
    /// Opens the target at `address`: a directory, `file:///DIRECTORY`, or `s3://BUCKET/PREFIX`. Environment
    /// variables give access to a bucket; `docs/operating/backup.md` lists them.
    ///
    /// # Errors
    /// [`BackupError::Address`] if the address has none of these forms. [`BackupError::Target`] if a variable
    /// has a wrong value. This function sends no request yet.
    pub fn open(address: &str) -> Result<Self, BackupError> {
        Self::open_with(address, &Variables::of(std::env::vars_os()))
    }

    fn open_with(address: &str, variables: &Variables) -> Result<Self, BackupError> {
        let wrong_address = || BackupError::Address { address: address.to_owned() };
        let at = |place| Self { place, warn: Arc::new(|_| {}) };
        if address.is_empty() {
            return Err(wrong_address());
        }
        let Some((scheme, rest)) = address.split_once("://") else {
            return Ok(at(Place::Directory(address.into())));
        };

        match scheme.to_ascii_lowercase().as_str() {
            "file" if rest.starts_with('/') => Ok(at(Place::Directory(rest.into()))),
            "s3" => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                if bucket.is_empty() {
                    return Err(wrong_address());
                }
                Place::bucket(bucket, prefix, variables).map(at).map_err(|why| {
                    BackupError::Target { action: "use", place: address.to_owned(), why }
                })
            }
            _ => Err(wrong_address()),
        }
    }

    /// Makes the target call `warn` with what the user should know, although the work goes on: a request is
    /// sent again, or a backup is passed over.
    #[must_use]
    pub fn with_warnings(self, warn: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { warn: Arc::new(warn), ..self }
    }

    pub(crate) fn warn(&self, line: &str) {
        (self.warn)(line);
    }

    /// The path of this directory. `None` if it is in a bucket.
    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.place {
            Place::Directory(path) => Some(path),
            Place::Bucket { .. } => None,
        }
    }

    /// Returns the subdirectory with this name.
    pub(crate) fn below(&self, name: &str) -> Self {
        self.at(match &self.place {
            Place::Directory(path) => Place::Directory(path.join(name)),
            Place::Bucket { bucket, key, .. } => Place::Bucket {
                bucket: Arc::clone(bucket),
                address: self.described(name),
                key: key.clone().join(name),
            },
        })
    }

    fn at(&self, place: Place) -> Self {
        Self { place, warn: Arc::clone(&self.warn) }
    }

    /// The name of this directory in the one above it.
    pub(crate) fn name(&self) -> String {
        self.described("").rsplit('/').next().unwrap_or_default().to_owned()
    }

    /// Returns the address of a file in this directory, for messages. An empty `name` stands for the
    /// directory itself.
    #[must_use]
    pub fn described(&self, name: &str) -> String {
        match &self.place {
            Place::Directory(path) if name.is_empty() => path.display().to_string(),
            Place::Directory(path) => path.join(name).display().to_string(),
            Place::Bucket { address, .. } if name.is_empty() => address.clone(),
            Place::Bucket { address, .. } => format!("{}/{name}", address.trim_end_matches('/')),
        }
    }

    /// Writes a file, durably. Readers never see a partly written file.
    pub(crate) fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        match &self.place {
            Place::Directory(path) => {
                write(path, name, bytes).map_err(|error| self.io_error("write", name, &error))
            }
            Place::Bucket { bucket, key, .. } => self.ask("write", name, |on_retry| {
                bucket.put(&key.clone().join(name), bytes, on_retry)
            }),
        }
    }

    /// Reads a file; `None` if there is none.
    pub(crate) fn read(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        match &self.place {
            Place::Directory(path) => match fs::read(path.join(name)) {
                Ok(bytes) => Ok(Some(bytes)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(self.io_error("read", name, &error)),
            },
            Place::Bucket { bucket, key, .. } => {
                self.ask("read", name, |on_retry| bucket.get(&key.clone().join(name), on_retry))
            }
        }
    }

    /// The length of a file; `None` if there is none, or if it cannot be found out.
    pub(crate) fn len(&self, name: &str) -> Option<u64> {
        match &self.place {
            Place::Directory(path) => fs::metadata(path.join(name)).ok().map(|file| file.len()),
            Place::Bucket { bucket, key, .. } => self
                .ask("read", name, |on_retry| bucket.len(&key.clone().join(name), on_retry))
                .ok(),
        }
    }

    /// Lists the subdirectories, in the order of their names.
    pub(crate) fn subdirectories(&self) -> Result<Vec<Self>, BackupError> {
        let mut found: Vec<Self> = match &self.place {
            Place::Directory(path) => {
                let paths = directories(path).map_err(|error| self.io_error("list", "", &error))?;
                paths.into_iter().map(|path| self.at(Place::Directory(path))).collect()
            }
            Place::Bucket { bucket, key, .. } => {
                let keys = self.ask("list", "", |on_retry| bucket.directories(key, on_retry))?;
                // A key is used as it was listed. `below` would escape some characters of its name.
                let directory = |key: Key| {
                    let address = self.described(key.filename().unwrap_or_default());
                    self.at(Place::Bucket { bucket: Arc::clone(bucket), address, key })
                };
                keys.into_iter().map(directory).collect()
            }
        };

        found.sort_by_cached_key(Self::name);
        Ok(found)
    }

    /// Lists the names of the files. For a directory of the file system, subdirectories are among them.
    pub(crate) fn files(&self) -> Result<Vec<String>, BackupError> {
        match &self.place {
            Place::Directory(path) => {
                let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
                let names = fs::read_dir(path)
                    .and_then(|entries| entries.map(|entry| entry.map(name)).collect());
                names.map_err(|error| self.io_error("list", "", &error))
            }
            Place::Bucket { bucket, key, .. } => {
                let keys = self.ask("list", "", |on_retry| bucket.objects(key, on_retry))?;
                Ok(keys.iter().filter_map(Key::filename).map(str::to_owned).collect())
            }
        }
    }

    /// Deletes a file, durably.
    pub(crate) fn delete(&self, name: &str) -> Result<(), BackupError> {
        match &self.place {
            Place::Directory(path) => fs::remove_file(path.join(name))
                .and_then(|()| File::open(path)?.sync_all())
                .map_err(|error| self.io_error("delete", name, &error)),
            Place::Bucket { bucket, key, .. } => self
                .ask("delete", name, |on_retry| bucket.delete(&key.clone().join(name), on_retry)),
        }
    }

    /// Deletes this directory, unless it has files. In a bucket, a directory goes with its last file.
    pub(crate) fn delete_if_empty(&self) {
        if let Some(path) = self.path() {
            fs::remove_dir(path).ok();
        }
    }

    /// Makes a request to a bucket, which carries out an action on a file.
    fn ask<T>(
        &self,
        action: &'static str,
        name: &str,
        request: impl FnOnce(OnRetry<'_>) -> Result<T, Failure>,
    ) -> Result<T, BackupError> {
        let place = self.described(name);
        let on_retry = |failure: &Failure, time: Duration| {
            let seconds = time.as_secs();
            self.warn(&format!(
                "cannot {action} {place} yet, and tries for {seconds} s: {failure}"
            ));
        };

        let result = request(&on_retry);
        result.map_err(|Failure { kind, why }| match kind {
            FailureKind::Temporary => BackupError::Unreachable { action, place, why },
            FailureKind::Forbidden => BackupError::Forbidden { action, place, why },
            FailureKind::NotUnderstood | FailureKind::Lasting => {
                BackupError::Target { action, place, why }
            }
        })
    }

    /// Turns the error of an action on a file into a [`BackupError`].
    pub(crate) fn io_error(
        &self,
        action: &'static str,
        name: &str,
        error: &io::Error,
    ) -> BackupError {
        let (place, why) = (self.described(name), error.to_string());
        if error.kind() == io::ErrorKind::PermissionDenied {
            return BackupError::Forbidden { action, place, why };
        }
        BackupError::Target { action, place, why }
    }
}

/// Writes a file under a temporary name, and renames it once it is durable.
fn write(directory: &Path, name: &str, bytes: Vec<u8>) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let temporary = directory.join(format!(".{name}.new"));
    let (file, mut writer) = (File::create(&temporary)?, Writer::new(Files::best()));
    let written = writer.write(&file, 0, bytes.into()).and_then(|()| writer.wait());
    written.map_err(|error| error.source)?;
    file.sync_all()?;
    fs::rename(&temporary, directory.join(name))?;
    File::open(directory)?.sync_all()?;

    // The directory itself may be new, so its parent is flushed, too.
    if let Some(above) = directory.parent().filter(|above| !above.as_os_str().is_empty()) {
        File::open(above)?.sync_all()?;
    }

    Ok(())
}

/// Lists the subdirectories of `path`. The list is empty if `path` does not exist.
fn directories(path: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.is_dir());
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a target. No test here sends a request.
    fn open(address: &str) -> Result<Target, BackupError> {
        let variables = [
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:0"),
            ("AWS_ACCESS_KEY_ID", "dummy"),
            ("AWS_SECRET_ACCESS_KEY", "dummy"),
        ];
        let variables = Variables::of(variables.map(|(name, value)| (name.into(), value.into())));
        Target::open_with(address, &variables)
    }

    #[test]
    fn a_bucket_that_does_not_fit_into_a_request_is_refused() {
        for wrong in ["s3://my bucket/x", "s3://a?b", &format!("s3://a/{}", "x".repeat(70_000))] {
            assert!(matches!(open(wrong), Err(BackupError::Target { .. })));
        }
    }

    #[test]
    fn an_address_names_a_directory_or_a_bucket_and_others_are_refused() {
        for (address, described) in [
            ("/mnt/backups", "/mnt/backups/x"),
            ("backups", "backups/x"),
            ("file:///mnt/backups", "/mnt/backups/x"),
            ("s3://bucket", "s3://bucket/x"),
            ("S3://bucket/a/b/", "s3://bucket/a/b/x"),
        ] {
            assert_eq!(open(address).unwrap().described("x"), described);
        }

        for wrong in ["", "s3://", "s3:///prefix", "file://host/path", "ftp://host/x"] {
            let refused = open(wrong).map(|target| target.described("x"));
            assert!(matches!(refused, Err(BackupError::Address { .. })), "{wrong}: {refused:?}");
        }
    }
}
