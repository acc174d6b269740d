//! The paths on a host that functions need.

use std::fs;
use std::path::{Path, PathBuf};

/// Programs and libraries.
pub(crate) const PROGRAMS: [&str; 10] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/libx32",
    "/opt",
    "/nix/store",
    "/gnu/store",
];

/// Device files that keep no state, so functions can share them.
pub(crate) const DEVICES: [&str; 5] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];

/// Directories in which programs look up names, certificates, time zones, and how many processors and how
/// much memory they may use.
const LOOKUP_PATHS: [&str; 5] = [
    "/etc",
    "/var/lib/ca-certificates",
    "/sys/devices/system",
    "/sys/fs/cgroup",
    "/sys/kernel/mm/transparent_hugepage",
];

/// The file that names the DNS servers. It is often a link to a file that a network service maintains.
const RESOLVER: &str = "/etc/resolv.conf";

/// [`LOOKUP_PATHS`], and one more path if [`RESOLVER`] is a link to a file outside `/etc`.
pub(crate) fn lookup_paths() -> impl Iterator<Item = PathBuf> {
    let resolver = fs::canonicalize(RESOLVER).ok().map(|file| path_to_show(&file));
    let resolver = resolver.filter(|path| !path.starts_with("/etc"));
    LOOKUP_PATHS.iter().map(PathBuf::from).chain(resolver)
}

/// Returns the path that the sandbox has to show to functions, so that they can read `file`. That file is the
/// real path of [`RESOLVER`].
///
/// The file is replaced when the network changes. If only the file were shown, functions would go on seeing
/// the old one. So its directory is shown, unless that is a top-level directory, such as `/run`.
fn path_to_show(file: &Path) -> PathBuf {
    match file.parent() {
        // A top-level directory has two components: `/` and its name.
        Some(directory) if directory.components().count() > 2 => directory.to_owned(),
        Some(_) | None => file.to_owned(),
    }
}

/// The canonical paths of those `paths` that exist.
pub(crate) fn real_paths_of_each(paths: &[PathBuf]) -> Vec<PathBuf> {
    paths.iter().filter_map(|path| fs::canonicalize(path).ok()).collect()
}

/// The canonical paths of those `paths` that exist. A path inside another one is left out.
pub(crate) fn real_paths(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut all = real_paths_of_each(paths);
    all.sort_unstable();
    let mut topmost: Vec<PathBuf> = Vec::new();
    for path in all {
        if !topmost.iter().any(|above| path.starts_with(above)) {
            topmost.push(path);
        }
    }
    topmost
}

/// The largest parts of `path` that contain nothing hidden. Links are left out, because they may lead to
/// something hidden.
pub(crate) fn open_parts(path: &Path, hidden: &[PathBuf]) -> Vec<PathBuf> {
    if hidden.iter().any(|hidden| path.starts_with(hidden)) {
        return Vec::new();
    }
    if !hidden.iter().any(|hidden| hidden.starts_with(path)) {
        return vec![path.to_owned()];
    }

    let mut parts = Vec::new();
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| !kind.is_symlink()) {
            parts.extend(open_parts(&entry.path(), hidden));
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_directory_of_a_replaced_file_is_shown_unless_it_is_top_level() {
        for (file, shown) in [
            ("/run/systemd/resolve/stub-resolv.conf", "/run/systemd/resolve"),
            ("/run/resolv.conf", "/run/resolv.conf"),
        ] {
            assert_eq!(path_to_show(Path::new(file)), Path::new(shown));
        }
    }

    #[test]
    fn only_directories_above_a_hidden_one_are_split() {
        let scratch = tempfile::tempdir().unwrap();
        let full = |name: &str| scratch.path().join(name);
        for directory in ["a/b/secret", "a/b/open", "a/c"] {
            fs::create_dir_all(full(directory)).unwrap();
        }
        std::os::unix::fs::symlink(full("a/b/secret"), full("a/link")).unwrap();

        let open_parts_of_a = |hidden: &str| -> BTreeSet<PathBuf> {
            open_parts(&full("a"), &[full(hidden)]).into_iter().collect()
        };
        assert_eq!(open_parts_of_a("a/b/secret"), [full("a/b/open"), full("a/c")].into());
        assert_eq!(open_parts_of_a("elsewhere"), [full("a")].into());
        assert_eq!(open_parts_of_a("a"), [].into());
    }
}
