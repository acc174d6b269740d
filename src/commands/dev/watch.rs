//! Notices when the files of a program change.
//!
//! It looks at them again and again. Unlike inotify, that also works in folders that a container or a virtual
//! machine shares with its host.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The pause between two looks. A change waits for up to two of them.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The files that a build reads, and the directories in which a new name may matter to it.
pub(super) type Inputs = BTreeSet<PathBuf>;

/// A hash for each path. It is `None` if the path cannot be read.
type Hashes = BTreeMap<PathBuf, Option<u64>>;

/// The inputs as they were when a build began.
pub(super) struct Before {
    time: SystemTime,
    contents: Hashes,
}

/// The inputs as they were when a build had ended.
pub(super) struct After {
    is_outdated: bool,
    stamps: Hashes,
}

impl Before {
    pub(super) fn build(inputs: &Inputs) -> Self {
        Self { time: SystemTime::now(), contents: hashes(inputs, content) }
    }

    /// Ends the build. It may have found other inputs than it began with.
    ///
    /// Some builds write one of their own inputs each time. So only another content makes a build outdated.
    pub(super) fn end(self, inputs: &Inputs) -> After {
        let stamps = hashes(inputs, stamp);
        let is_outdated = inputs.iter().any(|path| match self.contents.get(path) {
            Some(before) => *before != content(path),
            None => fs::metadata(path).is_ok_and(|file| {
                file.is_file() && file.modified().is_ok_and(|time| time >= self.time)
            }),
        });
        After { is_outdated, stamps }
    }
}

impl After {
    /// Whether a file was saved since the build has read it.
    fn has_changed(&self) -> bool {
        self.is_outdated || self.stamps.iter().any(|(path, known)| *known != stamp(path))
    }

    /// Waits for a change, and then until the files rest. An editor or a linker writes in several steps.
    pub(super) fn wait_for_change(self) {
        while !self.has_changed() {
            std::thread::sleep(LOOK_EVERY);
        }

        let (mut earlier, mut now) = (Hashes::new(), hashes(self.stamps.keys(), stamp));
        while earlier != now {
            std::thread::sleep(LOOK_EVERY);
            (earlier, now) = (now, hashes(self.stamps.keys(), stamp));
        }
    }
}

fn hashes<'a>(
    paths: impl IntoIterator<Item = &'a PathBuf>,
    hash_of: fn(&Path) -> Option<u64>,
) -> Hashes {
    paths.into_iter().map(|path| (path.clone(), hash_of(path))).collect()
}

/// Changes whenever a file is written.
fn stamp(path: &Path) -> Option<u64> {
    let file = fs::metadata(path).ok()?;
    if file.is_dir() {
        return names(path);
    }
    Some(hash((file.ino(), file.len(), file.ctime(), file.ctime_nsec())))
}

fn content(path: &Path) -> Option<u64> {
    if path.is_file() { fs::read(path).ok().map(hash) } else { names(path) }
}

/// Hidden names do not count, because editors keep their own files under such names.
fn names(directory: &Path) -> Option<u64> {
    let names = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.file_name());
    let shown = names.filter(|name| !name.as_encoded_bytes().starts_with(b"."));
    Some(hash(shown.collect::<BTreeSet<_>>()))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces a file, as many editors do.
    fn save(file: &Path, text: &str) {
        let new = file.with_file_name(".new");
        fs::write(&new, text).unwrap();
        fs::rename(new, file).unwrap();
    }

    #[test]
    fn a_change_counts_unless_it_is_the_builds_own_or_hidden() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let inputs = Inputs::from([directory.path().to_owned(), path("a")]);
        let nothing = || ();
        let has_changed = |during: &dyn Fn(), afterwards: &dyn Fn()| {
            save(&path("a"), "old");
            let before = Before::build(&inputs);
            during();
            let after = before.end(&inputs);
            afterwards();
            after.has_changed()
        };

        assert!(!has_changed(&nothing, &nothing));
        assert!(!has_changed(&|| save(&path("a"), "old"), &nothing));
        assert!(!has_changed(&nothing, &|| save(&path(".a.swp"), "")));
        assert!(has_changed(&|| save(&path("a"), "new"), &nothing));
        assert!(has_changed(&nothing, &|| save(&path("a"), "old")));
        assert!(has_changed(&nothing, &|| save(&path("b"), "")));
        assert!(has_changed(&nothing, &|| fs::remove_file(path("a")).unwrap()));
    }

    #[test]
    fn an_input_that_a_build_finds_is_outdated_if_it_was_written_meanwhile() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let inputs = Inputs::from([file.path().to_owned()]);
        for (written, is_outdated) in [(SystemTime::UNIX_EPOCH, false), (SystemTime::now(), true)] {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
            file.as_file().set_modified(written).unwrap();
            let after = Before { time, contents: Hashes::new() }.end(&inputs);
            assert_eq!(after.has_changed(), is_outdated);
        }
    }
}
