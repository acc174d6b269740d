//! Finds what cargo has built with this test. The tests of the SDKs for Rust and C share this file.

use std::fs;
use std::path::PathBuf;

/// The folder of the profile. A test is in `PROFILE/build/PACKAGE/HASH/out`.
fn profile() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let build = test.ancestors().find(|folder| folder.ends_with("build"));
    build.unwrap().parent().unwrap().to_owned()
}

pub(crate) fn example(name: &str) -> PathBuf {
    profile().join("examples").join(name)
}

/// The static library for functions in C.
pub(crate) fn c_library() -> PathBuf {
    static_library("halfmoon-c")
}

/// The static library of a package. Each set of features has its own, and the newest is of the present
/// sources.
pub(crate) fn static_library(package: &str) -> PathBuf {
    let builds = fs::read_dir(profile().join("build").join(package)).unwrap();
    let file = format!("out/lib{}.a", package.replace('-', "_"));
    let libraries = builds.map(|build| build.unwrap().path().join(&file));
    let dated = libraries.filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path)));
    dated.max().expect("cargo builds the library with the tests").1
}
