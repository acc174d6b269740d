//! Directories for temporary files of functions, on hosts where functions have no `/tmp` of their own.

use std::ffi::{CStr, CString};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags};
use rustix::io::Errno;

/// The number in the name of the next directory that this process makes.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// A directory for one process, empty at first. When this value is dropped, the directory is removed in the
/// background, because it may have many files.
#[derive(Debug)]
pub(crate) struct TemporaryDirectory {
    path: PathBuf,
    /// The directory with a shared lock. Without one, systemd deletes it after some days without use.
    lock: Option<File>,
}

impl TemporaryDirectory {
    /// Makes the directory. It belongs to `user`, or else to the user of this process.
    pub(crate) fn new(user: Option<u32>) -> io::Result<Self> {
        let mut directory = loop {
            let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
            let name = format!("halfmoon-{}-{number}", std::process::id());
            let path = std::env::temp_dir().join(name);
            match DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => break Self { path, lock: None },
                // An earlier process with the same id was killed, and has left this directory.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        };
        directory.lock.insert(File::open(&directory.path)?).lock_shared()?;
        if user.is_some() {
            std::os::unix::fs::chown(directory.path(), user, user)?;
        }
        Ok(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        let remove = move || {
            if let Err(error) = remove_all(&path) {
                tracing::warn!(%error, "cannot remove the temporary directory {}", path.display());
            }
        };
        if let Err(error) = std::thread::Builder::new().name("temporary".into()).spawn(remove) {
            tracing::warn!(%error, "cannot remove a temporary directory");
        }
    }
}

/// Removes a directory that a function has filled, however deep it is. Links are not followed.
///
/// A directory that is not empty cannot be removed. So its subdirectories are first moved up into `path`, and
/// are emptied in a later round. This needs no recursion, so a deep tree takes no more memory than a flat
/// one.
fn remove_all(path: &Path) -> Result<(), Errno> {
    let top = open_directory(CWD, path)?;
    let mut next_number = 0;
    loop {
        let names = list_names(&top)?;
        if names.is_empty() {
            return rustix::fs::rmdir(path);
        }
        for name in names {
            if !try_remove(&top, &name) {
                let directory = open_directory(&top, &*name)?;
                empty_directory(&directory, &top, &mut next_number)?;
            }
        }
    }
}

/// Removes the files in a directory, and moves its directories to `top`. Their new names are numbers.
fn empty_directory(directory: &OwnedFd, top: &OwnedFd, next_number: &mut u64) -> Result<(), Errno> {
    for name in list_names(directory)? {
        if try_remove(directory, &name) {
            continue;
        }
        while let Err(error) =
            rustix::fs::renameat(directory, &*name, top, format!("{next_number}"))
        {
            let is_taken = matches!(error, Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR);
            if !is_taken {
                return Err(error);
            }
            *next_number += 1;
        }
    }
    Ok(())
}

fn open_directory(parent: impl AsFd, path: impl rustix::path::Arg) -> Result<OwnedFd, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(parent, path, flags, Mode::empty())
}

/// Removes a file or an empty directory. Returns false if that is not possible.
fn try_remove(parent: impl AsFd, name: &CStr) -> bool {
    let remove = |flags| rustix::fs::unlinkat(&parent, name, flags).is_ok();
    remove(AtFlags::empty()) || remove(AtFlags::REMOVEDIR)
}

fn list_names(directory: impl AsFd) -> Result<Vec<CString>, Errno> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = entry?.file_name().to_owned();
        if name.as_c_str() != c"." && name.as_c_str() != c".." {
            names.push(name);
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_deep_directory_is_removed_and_files_behind_links_stay() {
        let scratch = tempfile::tempdir().unwrap();
        let (top, other) = (scratch.path().join("top"), scratch.path().join("other"));
        fs::create_dir_all(&other).unwrap();
        fs::write(other.join("file"), "x").unwrap();
        fs::create_dir(&top).unwrap();

        let mut directory = open_directory(CWD, &top).unwrap();
        for level in 0..1000 {
            // These names collide with those that `remove_all` gives to the directories that it moves.
            for name in ["0", "1"] {
                rustix::fs::mkdirat(&directory, name, Mode::RWXU).unwrap();
            }
            if level % 100 == 0 {
                rustix::fs::symlinkat(&other, &directory, "link").unwrap();
            }
            directory = open_directory(&directory, "1").unwrap();
        }

        remove_all(&top).unwrap();
        assert!(!top.exists());
        assert!(other.join("file").exists());
    }
}
