//! Makes directories and files that only their owner can read, because a cluster's data includes the inputs
//! of functions.
//!
//! Files of an earlier release may be readable for other users. That is corrected when their directory is
//! used again.

use std::fs::{self, DirBuilder, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::Path;

use rustix::fs::Mode;

/// The permission bits of other users.
const OTHERS: u32 = 0o077;

/// The names of files and directories that Halfmoon creates in the directory of a node or of a cluster. Files
/// with other names are left unchanged.
const NAMES: [&str; 17] = [
    "binaries",
    "down.json",
    "history",
    "identity",
    "incarnation",
    "lanes.new",
    "lanes.prom",
    "lock",
    "log",
    "meta",
    "meta-at",
    "scratch",
    crate::secrets_key::FILE,
    "state",
    "state.new",
    "store",
    "workers",
];
/// The prefixes of the names of nodes' directories and log files.
const NODE_PREFIXES: [&str; 3] = ["engine-", "sequencer-", "storage-"];

/// Makes all files that this process creates from now on readable for their owner only.
pub fn by_default() {
    rustix::process::umask(Mode::from_raw_mode(OTHERS));
}

/// Creates a directory and its parents, if they do not exist. Hides Halfmoon's files in it from other users.
pub fn directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    hide_directory(path)
}

/// The options to open a file for writing, and to create it if it does not exist.
pub fn file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.create(true).write(true).mode(0o600);
    options
}

/// Hides a directory from other users if it has only files of Halfmoon. If it also has other files, as `/tmp`
/// does, this hides only Halfmoon's files in it.
fn hide_directory(directory: &Path) -> io::Result<()> {
    let metadata = fs::metadata(directory)?;
    let mut has_only_ours = true;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_ours = name.to_str().is_some_and(|name| {
            NAMES.contains(&name) || NODE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        });
        if is_ours {
            hide_tree(&entry.path())?;
        }
        has_only_ours &= is_ours;
    }

    if has_only_ours { hide(directory, &metadata) } else { Ok(()) }
}

/// Hides a file, or a directory with everything in it, from other users.
fn hide_tree(path: &Path) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        // A running node may have removed the file meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };

    hide(path, &metadata)?;
    // Functions may run as another user, and have to read the files of their bundle. Nobody gets through the
    // directory above them.
    if metadata.is_dir() && is_own(&metadata) && !path.ends_with("binaries") {
        for entry in fs::read_dir(path)? {
            hide_tree(&entry?.path())?;
        }
    }

    Ok(())
}

/// Removes all permissions of other users from one file or directory, if it belongs to this user.
fn hide(path: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_symlink() || !is_own(metadata) || metadata.mode() & OTHERS == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(metadata.mode() & 0o7777 & !OTHERS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Whether a file belongs to the user of this process.
fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == rustix::process::geteuid().as_raw()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn a_new_directory_and_its_parents_are_hidden_from_other_users() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("above/data");
        directory(&data).unwrap();
        assert_eq!(mode(&data), 0o700);
        assert_eq!(mode(data.parent().unwrap()), 0o700);
    }

    #[test]
    fn files_of_an_earlier_release_are_hidden_and_those_of_other_programs_are_not() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("data");
        let log = data.join("storage-1/log");
        fs::create_dir_all(&log).unwrap();
        let (segment, binary) = (log.join("1.seg"), data.join("engine-21"));
        fs::write(&segment, "x").unwrap();
        fs::write(&binary, "x").unwrap();
        for (path, before) in [(&data, 0o755), (&log, 0o755), (&segment, 0o644), (&binary, 0o755)] {
            set_mode(path, before);
        }
        directory(&data).unwrap();
        for (path, after) in [(&data, 0o700), (&log, 0o700), (&segment, 0o600), (&binary, 0o700)] {
            assert_eq!(mode(path), after, "{}", path.display());
        }

        // Now the directory also has a file of another program.
        let other = data.join("photos");
        fs::write(&other, "x").unwrap();
        for (path, before) in [(&data, 0o755), (&segment, 0o644), (&other, 0o644)] {
            set_mode(path, before);
        }
        directory(&data).unwrap();
        for (path, after) in [(&data, 0o755), (&segment, 0o600), (&other, 0o644)] {
            assert_eq!(mode(path), after, "{}", path.display());
        }
    }
}
