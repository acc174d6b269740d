//! Bundles on an engine's disk. `ffi/python/tests` deploys them, and has the tests of bad ones.

use std::collections::BTreeSet;
use std::io::Write as _;

use halfmoon_registry::manifest::Version;
use halfmoon_registry::variables;

use super::*;
use crate::binaries::{Binaries, Program};

/// Waits for a thread that flushes or removes a bundle.
fn until(is_done: impl Fn() -> bool) {
    let end = std::time::Instant::now() + Duration::from_mins(2);
    while !is_done() {
        assert!(std::time::Instant::now() < end);
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn zip(files: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut archive = rawzip::ZipArchiveWriter::new(&mut bytes);
    for (name, text) in files {
        let (mut entry, config) = archive.new_file(*name).start().unwrap();
        let mut writer = config.wrap(&mut entry);
        writer.write_all(text.as_bytes()).unwrap();
        let (_, descriptor) = writer.finish().unwrap();
        entry.finish(descriptor).unwrap();
    }
    archive.finish().unwrap();
    bytes
}

#[test]
fn a_bundle_is_stored_unpacked_with_its_variables_and_deleted_as_a_whole() {
    let directory = tempfile::tempdir().unwrap();
    let binaries = Binaries::open(directory.path()).unwrap();
    let mut bundle = zip(&[("app/shop/main.py", "code")]);
    bundle.extend(variables::trailer(["MODE=test"].into_iter()).unwrap());
    let version = Version::of(&bundle);

    (0..2).for_each(|_| binaries.store(version, &bundle).unwrap());
    let program = binaries.find(version).unwrap();
    let Program::Bundle(path) = &program else { panic!("{program:?}") };
    assert_eq!(fs::read(path.join("files/app/shop/main.py")).unwrap(), b"code");
    assert_eq!(program.variables().unwrap()["MODE"], "test");

    binaries.keep(&BTreeSet::from([version])).unwrap();
    assert!(binaries.find(version).is_some());
    binaries.keep(&BTreeSet::new()).unwrap();
    assert!(binaries.find(version).is_none());
    binaries.store(version, &bundle).unwrap();
    assert_eq!(binaries.find(version), Some(program));
}

#[test]
fn a_restart_keeps_a_bundle_only_if_it_was_flushed() {
    let directory = tempfile::tempdir().unwrap();
    let restart = || Binaries::open(directory.path()).unwrap();
    let bundle = zip(&[("app/shop/main.py", "code")]);
    let (binaries, version) = (restart(), Version::of(&bundle));
    binaries.store(version, &bundle).unwrap();

    let Some(Program::Bundle(path)) = binaries.find(version) else { panic!("it is not stored") };
    until(|| is_flushed(&path));
    assert!(restart().find(version).is_some());
    fs::remove_file(path.join(FLUSHED)).unwrap();
    assert!(restart().find(version).is_none());
}

#[test]
fn a_bundle_that_is_unpacked_only_in_part_leaves_nothing_behind() {
    let directory = tempfile::tempdir().unwrap();
    let binaries = Binaries::open(directory.path()).unwrap();
    let bundle = zip(&[("a", "file"), ("a/b", "below a file")]);

    let error = binaries.store(Version::of(&bundle), &bundle).unwrap_err().to_string();
    assert!(error.contains("\"a/b\" cannot be unpacked"), "{error}");
    assert!(binaries.find(Version::of(&bundle)).is_none());
    until(|| fs::read_dir(binaries.scratch()).unwrap().count() == 0);
}

#[test]
fn only_the_libraries_of_an_interpreter_in_a_home_directory_are_shown() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path().canonicalize().unwrap();
    for directory in ["bin", "lib", ".ssh", "venv"] {
        fs::create_dir(home.join(directory)).unwrap();
    }
    let (real, link) = (home.join("bin/python3.99"), home.join("venv/python"));
    fs::write(&real, "").unwrap();
    std::os::unix::fs::symlink(&real, &link).unwrap();

    let runtimes = Runtimes(vec![link]);
    assert_eq!(runtimes.find("python3.99").unwrap(), real);
    assert_eq!(runtimes.paths_to_show(), [home.join("lib"), real]);
    assert!(runtimes.find("python3.98").unwrap_err().to_string().contains("python3.99"));
}
