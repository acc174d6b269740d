//! Where backups are kept: a directory, or a bucket of an S3-compatible store.
//!
//! Each backup has a directory of its own there. Its name is the time at which the backup was begun.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use object_store::aws::AmazonS3Builder;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload, path};
use tokio::runtime::Runtime;

use crate::BackupError;
use crate::manifest::{self, Manifest};

/// A directory, in the file system or in a bucket. The directory holds either several backups, or the files
/// of one.
#[derive(Clone)]
pub struct Target {
    place: Place,
}

#[derive(Clone)]
enum Place {
    Directory(PathBuf),
    Bucket { name: String, prefix: String, store: Arc<dyn ObjectStore>, runtime: Arc<Runtime> },
}

impl Place {
    /// Creates the client for a bucket, and sends no request yet. An error says what is wrong with the
    /// settings.
    fn bucket(name: &str, prefix: &str) -> Result<Self, String> {
        // The connection has TLS, unless the user has set an endpoint that begins with `http://`.
        let store = AmazonS3Builder::from_env().with_allow_http(true).with_bucket_name(name);
        let store = store.build().map_err(|error| error.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        Ok(Self::Bucket {
            name: name.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            store: Arc::new(store),
            runtime: Arc::new(runtime),
        })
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
    /// Opens the target at `address`: a directory, `file:///DIRECTORY`, or `s3://BUCKET/PREFIX`. The usual
    /// environment variables, which begin with `AWS_`, give access to a bucket.
    ///
    /// # Errors
    /// [`BackupError::Address`] if the address has none of these forms. [`BackupError::Target`] if a variable
    /// has a wrong value. This function sends no request yet.
    pub fn open(address: &str) -> Result<Self, BackupError> {
        let wrong_address = || BackupError::Address { address: address.to_owned() };
        if address.is_empty() {
            return Err(wrong_address());
        }
        let Some((scheme, rest)) = address.split_once("://") else {
            return Ok(Self { place: Place::Directory(address.into()) });
        };

        match scheme.to_ascii_lowercase().as_str() {
            "file" if rest.starts_with('/') => Ok(Self { place: Place::Directory(rest.into()) }),
            "s3" => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                if bucket.is_empty() {
                    return Err(wrong_address());
                }
                let place = Place::bucket(bucket, prefix).map_err(|why| BackupError::Target {
                    action: "use",
                    place: address.to_owned(),
                    why,
                })?;
                Ok(Self { place })
            }
            _ => Err(wrong_address()),
        }
    }

    /// Finds the newest complete backup in this directory. If the directory is itself a backup, returns that
    /// one.
    ///
    /// # Errors
    /// [`BackupError::NoBackup`] if there is no complete backup. Other errors if the backup is damaged, or if
    /// the place cannot be read.
    pub fn newest(&self) -> Result<Backup, BackupError> {
        if let Some(backup) = self.clone().into_backup()? {
            return Ok(backup);
        }

        // Later backups have later names.
        for name in self.names()?.iter().rev() {
            if let Some(backup) = self.below(name).into_backup()? {
                return Ok(backup);
            }
        }

        Err(BackupError::NoBackup { place: self.described("") })
    }

    /// Returns the backup whose files are directly in this directory, if it is complete.
    fn into_backup(self) -> Result<Option<Backup>, BackupError> {
        let Some(bytes) = self.read(manifest::NAME)? else { return Ok(None) };
        let manifest = Manifest::parse(&bytes, &self.described(manifest::NAME))?;
        Ok(Some(Backup { manifest, target: self }))
    }

    /// Returns the subdirectory with this name.
    pub(crate) fn below(&self, name: &str) -> Self {
        let place = match &self.place {
            Place::Directory(path) => Place::Directory(path.join(name)),
            Place::Bucket { name: bucket, prefix, store, runtime } => Place::Bucket {
                name: bucket.clone(),
                prefix: joined(prefix, name),
                store: Arc::clone(store),
                runtime: Arc::clone(runtime),
            },
        };
        Self { place }
    }

    /// Returns the address of a file in this directory, for messages. An empty `name` stands for the
    /// directory itself.
    #[must_use]
    pub fn described(&self, name: &str) -> String {
        match &self.place {
            Place::Directory(path) if name.is_empty() => path.display().to_string(),
            Place::Directory(path) => path.join(name).display().to_string(),
            Place::Bucket { name: bucket, prefix, .. } => {
                format!("s3://{bucket}/{}", joined(prefix, name))
            }
        }
    }

    /// Writes a file, durably. Readers never see a partly written file.
    pub(crate) fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        match &self.place {
            Place::Directory(path) => write(path, name, &bytes).map_err(self.failed("write", name)),
            Place::Bucket { prefix, store, runtime, .. } => {
                let at = path::Path::from(joined(prefix, name));
                let written = runtime.block_on(store.put(&at, PutPayload::from(bytes)));
                written.map(drop).map_err(self.failed("write", name))
            }
        }
    }

    /// Reads a file; `None` if there is none.
    pub(crate) fn read(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        match &self.place {
            Place::Directory(path) => match fs::read(path.join(name)) {
                Ok(bytes) => Ok(Some(bytes)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(self.failed("read", name)(error)),
            },
            Place::Bucket { prefix, store, runtime, .. } => {
                let at = path::Path::from(joined(prefix, name));
                let read = runtime.block_on(async { store.get(&at).await?.bytes().await });
                match read {
                    Ok(bytes) => Ok(Some(bytes.into())),
                    Err(object_store::Error::NotFound { .. }) => Ok(None),
                    Err(error) => Err(self.failed("read", name)(error)),
                }
            }
        }
    }

    /// Lists the names of the subdirectories, in order.
    fn names(&self) -> Result<Vec<String>, BackupError> {
        let mut names = match &self.place {
            Place::Directory(path) => directories(path).map_err(self.failed("list", ""))?,
            Place::Bucket { prefix, store, runtime, .. } => {
                let at = path::Path::from(prefix.as_str());
                let listed = runtime.block_on(store.list_with_delimiter(Some(&at)));
                let listed = listed.map_err(self.failed("list", ""))?;
                let name = |path: &path::Path| path.filename().map(str::to_owned);
                listed.common_prefixes.iter().filter_map(name).collect()
            }
        };

        names.sort_unstable();
        Ok(names)
    }

    /// Returns a function that turns the error of an action on a file into a [`BackupError`].
    fn failed<E: std::fmt::Display>(
        &self,
        action: &'static str,
        name: &str,
    ) -> impl FnOnce(E) -> BackupError {
        let place = self.described(name);
        move |error| BackupError::Target { action, place, why: error.to_string() }
    }
}

/// Joins a prefix and a file name to a key in a bucket.
fn joined(prefix: &str, name: &str) -> String {
    if prefix.is_empty() || name.is_empty() {
        return format!("{prefix}{name}");
    }
    format!("{prefix}/{name}")
}

/// Writes a file under a temporary name, and renames it once it is durable.
fn write(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let temporary = directory.join(format!(".{name}.new"));
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, directory.join(name))?;
    File::open(directory)?.sync_all()?;

    // The directory itself may be new, so its parent is flushed, too.
    if let Some(above) = directory.parent().filter(|above| !above.as_os_str().is_empty()) {
        File::open(above)?.sync_all()?;
    }

    Ok(())
}

/// Lists the names of the subdirectories of `path`. The list is empty if `path` does not exist.
fn directories(path: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.path().is_dir() {
            names.extend(entry.file_name().into_string().ok());
        }
    }

    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_a_directory_or_a_bucket_and_others_are_refused() {
        for (address, described) in [
            ("/mnt/backups", "/mnt/backups/x"),
            ("backups", "backups/x"),
            ("file:///mnt/backups", "/mnt/backups/x"),
            ("s3://bucket", "s3://bucket/x"),
            ("S3://bucket/a/b/", "s3://bucket/a/b/x"),
        ] {
            assert_eq!(Target::open(address).unwrap().described("x"), described);
        }

        for wrong in ["", "s3://", "s3:///prefix", "file://host/path", "ftp://host/x"] {
            let refused = Target::open(wrong).map(|target| target.described("x"));
            assert!(matches!(refused, Err(BackupError::Address { .. })), "{wrong}: {refused:?}");
        }
    }
}
