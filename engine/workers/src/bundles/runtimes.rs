//! The interpreters of this machine.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::BundleError;

/// Where a system installs its interpreters. The first one counts.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/usr/bin", "/usr/local/bin"];
/// What an interpreter needs below its prefix. The prefix as a whole may be a home directory.
const PARTS_OF_PREFIX: [&str; 4] = ["lib", "lib64", "ssl", "share/zoneinfo"];

/// The interpreters that run bundles: those that the settings name, and those of the system. The name of a
/// runtime is that of its interpreter's file, without links.
#[derive(Clone, Default, Debug)]
pub struct Runtimes(pub Vec<PathBuf>);

impl Runtimes {
    /// The interpreter of a runtime. Blocks.
    pub(super) fn find(&self, wanted: &str) -> Result<PathBuf, BundleError> {
        let mut all = self.all();
        all.remove(wanted).ok_or_else(|| BundleError::Runtime {
            wanted: wanted.to_owned(),
            engine: None,
            found: all.into_keys().collect(),
        })
    }

    /// The interpreter of each runtime, also of one that was installed after the engine's start. Blocks.
    pub fn all(&self) -> BTreeMap<String, PathBuf> {
        let of_system = SYSTEM_DIRECTORIES.iter().flat_map(fs::read_dir).flatten().flatten();
        let of_system = of_system.map(|entry| entry.path()).filter(|path| name_of(path).is_some());

        let mut found = BTreeMap::new();
        for path in self.0.iter().cloned().chain(of_system) {
            if let Ok(real) = fs::canonicalize(&path)
                && let Some(name) = name_of(&real).or_else(|| name_of(&path))
            {
                found.entry(name.to_owned()).or_insert_with(|| real.clone());
            }
        }
        found
    }

    /// What a sandbox has to show for the interpreters of the settings. It shows `/usr` anyway.
    pub fn paths_to_show(&self) -> Vec<PathBuf> {
        let interpreters = self.0.iter().flat_map(fs::canonicalize);
        let mut paths = Vec::new();
        for interpreter in interpreters.filter(|path| !path.starts_with("/usr")) {
            let prefix = interpreter.ancestors().nth(2).unwrap_or(&interpreter);
            paths.extend(PARTS_OF_PREFIX.map(|part| prefix.join(part)));
            paths.push(interpreter);
        }
        paths.retain(|path| path.exists());
        paths
    }
}

/// The name of a file, if it is that of a runtime, such as `python3.12`.
fn name_of(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    name.strip_prefix("python3.")?.parse::<u8>().is_ok().then_some(name)
}
