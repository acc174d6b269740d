//! Values from files that may change at any time.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// A value that was read from files, and is read again when one of them has changed. If the new files cannot
/// be used, the last value stays, and a warning says why.
pub struct WatchedFiles<T> {
    files: Vec<PathBuf>,
    read: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    current: Mutex<Current<T>>,
}

/// The value in use.
struct Current<T> {
    value: Arc<T>,
    /// The stamps of the files at the last attempt to read them, even if that attempt failed.
    stamps: Vec<Option<Stamp>>,
}

/// The metadata that shows whether a file was changed or replaced. The time is the file's `ctime`, which also
/// moves when its name or permissions change. Programs cannot set it, unlike `mtime`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Stamp {
    device: u64,
    inode: u64,
    len: u64,
    changed_s: i64,
    changed_ns: i64,
}

impl Stamp {
    /// Returns `None` if there is no such file.
    fn of(path: &Path) -> Option<Self> {
        let metadata = std::fs::metadata(path).ok()?;
        Some(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            len: metadata.size(),
            changed_s: metadata.ctime(),
            changed_ns: metadata.ctime_nsec(),
        })
    }
}

impl<T> WatchedFiles<T> {
    /// Reads the value. `read` must depend on these files only.
    pub fn new<E: Display>(
        files: Vec<PathBuf>,
        read: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // The stamps are taken first, because the files may change while they are read. Then the next call of
        // `current` reads them again.
        let stamps = stamps(&files);
        let current = Mutex::new(Current { value: Arc::new(read()?), stamps });
        let read = Box::new(move || read().map_err(|error| error.to_string()));
        Ok(Self { files, read, current })
    }

    /// The value of the files as they are now. The call checks the metadata of each file, and reads the files
    /// only if one has changed.
    pub fn current(&self) -> Arc<T> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let stamps = stamps(&self.files);
        if stamps != current.stamps {
            current.stamps = stamps;
            match (self.read)() {
                Ok(value) => {
                    tracing::info!("{} has changed, and is in use", self.path_for_log());
                    current.value = Arc::new(value);
                }
                Err(error) => {
                    let path = self.path_for_log();
                    tracing::warn!("{error}; what {path} held before stays in use");
                }
            }
        }
        Arc::clone(&current.value)
    }

    /// The path of the file, or the directory if there are several files.
    fn path_for_log(&self) -> String {
        let first = self.files.first().map_or(Path::new(""), PathBuf::as_path);
        let path = if self.files.len() > 1 { first.parent().unwrap_or(first) } else { first };
        path.display().to_string()
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    files.iter().map(|file| Stamp::of(file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_file_is_in_use_at_once_unless_it_is_broken() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("number");
        let replace_file = |text: &str| {
            let new = directory.path().join("new");
            std::fs::write(&new, text).unwrap();
            std::fs::rename(new, &file).unwrap();
        };
        let read = {
            let file = file.clone();
            move || std::fs::read_to_string(&file).unwrap_or_default().parse::<u32>()
        };

        assert!(WatchedFiles::new(vec![file.clone()], read.clone()).is_err());
        replace_file("1");
        let number = WatchedFiles::new(vec![file.clone()], read).unwrap();
        assert_eq!(*number.current(), 1);
        replace_file("2");
        assert_eq!(*number.current(), 2);

        replace_file("x");
        assert_eq!(*number.current(), 2);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(*number.current(), 2);
        replace_file("3");
        assert_eq!(*number.current(), 3);
    }
}
