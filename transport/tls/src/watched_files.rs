//! Values from files that may change at any time.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How often files are read again while they are refused. Time alone may make them good, as with a
/// certificate that is not valid yet.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// A value that was read from files, and is read again when one of them has changed. If the new files cannot
/// be used, the last value stays, and a warning says why.
pub struct WatchedFiles<T> {
    files: Vec<PathBuf>,
    read_again: Box<ReadAgain<T>>,
    current: Mutex<Current<T>>,
}

/// Reads the files again. It gets the value in use.
type ReadAgain<T> = dyn Fn(&T) -> Reread<T> + Send + Sync;

/// What has come of reading files again. If only a part of them can be used, it has both fields.
pub struct Reread<T> {
    /// The value that replaces the one in use.
    pub value: Option<T>,
    /// Why something in the files is not used.
    pub refusal: Option<String>,
}

impl<T, E: Display> From<Result<T, E>> for Reread<T> {
    fn from(result: Result<T, E>) -> Self {
        match result {
            Ok(value) => Self { value: Some(value), refusal: None },
            Err(error) => Self { value: None, refusal: Some(error.to_string()) },
        }
    }
}

/// The value in use.
struct Current<T> {
    value: Arc<T>,
    /// The stamps of the files at the last attempt to read them, even if that attempt failed.
    stamps: Vec<Option<Stamp>>,
    /// When to read the files again, if the last attempt has refused something.
    retry_at: Option<Instant>,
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
    /// Reads the value with `read`. After a change of the files, `read_again` decides what replaces it.
    pub fn new<E>(
        files: Vec<PathBuf>,
        read: impl FnOnce() -> Result<T, E>,
        read_again: impl Fn(&T) -> Reread<T> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // The stamps are taken first, because the files may change while they are read. Then the next call of
        // `current` reads them again.
        let stamps = stamps(&files);
        let current = Mutex::new(Current { value: Arc::new(read()?), stamps, retry_at: None });
        Ok(Self { files, read_again: Box::new(read_again), current })
    }

    /// The value of the files as they are now. The call checks the metadata of each file, and reads the files
    /// only if one has changed, or was refused.
    pub fn current(&self) -> Arc<T> {
        self.current_at(Instant::now())
    }

    fn current_at(&self, now: Instant) -> Arc<T> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let stamps = stamps(&self.files);
        let has_changed = stamps != current.stamps;
        if has_changed || current.retry_at.is_some_and(|at| at <= now) {
            let Reread { value, refusal } = (self.read_again)(&current.value);
            let path = self.path_for_log();
            match &refusal {
                None => tracing::info!("{path} has changed, and is in use"),
                Some(why) if has_changed => {
                    tracing::warn!("{why}; what {path} held before stays in use")
                }
                Some(_) => {}
            }

            current.stamps = stamps;
            current.retry_at = refusal.map(|_| now + RETRY_EVERY);
            if let Some(value) = value {
                current.value = Arc::new(value);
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

        let watch = || {
            let again = read.clone();
            WatchedFiles::new(vec![file.clone()], &read, move |_| again().into())
        };

        assert!(watch().is_err());
        replace_file("1");
        let number = watch().unwrap();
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

    #[test]
    fn a_refused_file_is_read_again_from_time_to_time_until_it_is_taken() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        // The value counts the readings. The first one after the change is refused in part.
        let again = |count: &u32| Reread {
            value: Some(count + 1),
            refusal: (*count == 0).then(|| "too early".to_owned()),
        };
        let readings = WatchedFiles::new(vec![file.clone()], || Ok::<_, ()>(0), again).unwrap();
        std::fs::write(&file, "new").unwrap();

        let now = Instant::now();
        let counts = [0, 0, 1, 5].map(|periods| *readings.current_at(now + RETRY_EVERY * periods));
        assert_eq!(counts, [1, 1, 2, 2]);
    }
}
