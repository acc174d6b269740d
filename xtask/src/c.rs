//! Lints the sources in C and C++. The tests of `halfmoon-c` and those of clusters compile and run them.

use std::path::Path;
use std::process::Command;

use crate::run::{Tally, has, root, succeeds};
use crate::tidy;

/// The folders with such sources.
const FOLDERS: [&str; 3] = ["examples/", "ffi/", "tests/cluster/functions/"];

pub(crate) fn lint() -> anyhow::Result<Tally> {
    const NAME: &str = "clang-tidy";
    if !has(NAME) || !Path::new("/usr/include/nlohmann/json.hpp").exists() {
        return Ok(Tally::skip(NAME, "install clang-tidy and nlohmann-json3-dev"));
    }

    let (files, mut has_passed) = (tidy::files()?, true);
    for (extension, standard) in [(".c", "-std=c11"), (".cpp", "-std=c++17")] {
        let paths = files.iter().map(|file| &file.path).filter(|path| {
            path.ends_with(extension) && FOLDERS.iter().any(|folder| path.starts_with(folder))
        });
        let mut command = Command::new(NAME);
        command.current_dir(root()).arg("--quiet").args(paths);
        command.args(["--", standard, "-Iffi/c/include", "-Iffi/client/include"]);
        has_passed &= succeeds(&mut command)?;
    }
    Ok(Tally::of(NAME, has_passed))
}
