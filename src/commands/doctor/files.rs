//! Reads the kernel's files, such as those in `/proc` and `/sys`. Their paths are relative to a root
//! directory, so tests can use files of their own.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

/// The most bytes that are read of a file. The kernel's files are shorter.
const READ_MAX_BYTES: u64 = 1 << 20;

/// The files of a machine.
pub(super) struct Files {
    root: PathBuf,
}

impl Files {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_path_buf() }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// Reads a file, without white space around its text. `None` if it cannot be read.
    pub(super) fn read(&self, path: &str) -> Option<String> {
        let mut bytes = Vec::new();
        File::open(self.at(path)).ok()?.take(READ_MAX_BYTES).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Lists the names in a directory, sorted. Empty if there is no such directory.
    pub(super) fn list(&self, path: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.at(path)).into_iter().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        names.sort_unstable();
        names
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.at(path).exists()
    }

    /// Returns the last name in the target of a link.
    pub(super) fn link(&self, path: &str) -> Option<String> {
        let target = std::fs::read_link(self.at(path)).ok()?;
        Some(target.file_name()?.to_str()?.to_owned())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Makes a fake machine from pairs of a path and its text. The files exist until the returned directory
    /// is dropped.
    pub(in super::super) fn machine(texts: &[(&str, &str)]) -> (tempfile::TempDir, Files) {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in texts {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let files = Files::new(root.path());
        (root, files)
    }
}
