//! Finds the files that a compiler has read, in the lists that it leaves for `make` or Ninja.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::watch::Inputs;

/// Only packages change the files in these folders, and a program reads hundreds of them.
const OF_SYSTEM: [&str; 4] = ["/usr/include", "/usr/lib", "/usr/share", "/lib"];

pub(super) fn is_of_system(path: &Path) -> bool {
    OF_SYSTEM.iter().any(|folder| path.starts_with(folder))
}

/// The files outside of a folder of CMake that the compiler has read for it, apart from those of the system.
pub(super) fn read_by_compiler(build: &Path) -> Inputs {
    let mut read = listed_by_ninja(build);
    add_listed_below(build, &mut read);

    let own = build.canonicalize().unwrap_or_else(|_| build.to_owned());
    let is_input = |path: &PathBuf| {
        path.canonicalize().is_ok_and(|real| !real.starts_with(&own) && !is_of_system(&real))
    };
    read.into_iter().map(|path| build.join(path)).filter(is_input).collect()
}

/// Ninja moves the lists into a database of its own.
fn listed_by_ninja(build: &Path) -> Inputs {
    let cache = fs::read_to_string(build.join("CMakeCache.txt")).unwrap_or_default();
    let tool =
        cache.lines().find_map(|line| line.strip_prefix("CMAKE_MAKE_PROGRAM:")?.split_once('='));
    let ninja = tool.filter(|_| build.join("build.ninja").exists());
    let listed = ninja
        .and_then(|(_, it)| Command::new(it).args(["-t", "deps"]).current_dir(build).output().ok());
    let listed = listed.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&listed)
        .lines()
        .filter_map(|line| Some(line.strip_prefix("    ")?.into()))
        .collect()
}

fn add_listed_below(directory: &Path, read: &mut Inputs) {
    // Cargo marks its own directory with this file.
    if directory.join("CACHEDIR.TAG").exists() {
        return;
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            add_listed_below(&path, read);
        } else if path.extension().is_some_and(|extension| extension == "d") {
            read.extend(paths_in(&fs::read_to_string(path).unwrap_or_default()));
        }
    }
}

/// What the target of a rule of `make` depends on.
pub(super) fn paths_in(rule: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let (_, paths) = rule.split_once(": ").unwrap_or_default();
    let paths =
        paths.replace("\\\n", " ").replace("\\ ", "\0").replace("\\#", "#").replace("$$", "$");
    let paths = paths.split_ascii_whitespace().map(|path| PathBuf::from(path.replace('\0', " ")));
    Vec::from_iter(paths).into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_a_rule_of_make_may_have_spaces_and_a_line_of_its_own() {
        let rule = "/my\\ shop/target/shop: /my\\ shop/main.rs \\\n /a\\#.sql\n";
        assert_eq!(
            Vec::from_iter(paths_in(rule)),
            ["/my shop/main.rs", "/a#.sql"].map(PathBuf::from)
        );
        assert_eq!(paths_in("").count(), 0);
    }
}
