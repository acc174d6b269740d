//! Bundles on an engine's disk. `ffi/python/tests` deploys them, and has the tests of bad ones.

use std::collections::BTreeSet;
use std::io::Write as _;

use halfmoon_roots::manifest::Version;
use halfmoon_roots::variables;

use super::*;
use crate::binaries::{self, Binaries};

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

    let path = binaries.store(version, &bundle).unwrap();
    assert_eq!(binaries.store(version, &bundle).unwrap(), path);
    assert_eq!(fs::read(path.join("files/app/shop/main.py")).unwrap(), b"code");
    assert_eq!(binaries::variables_of(&path).unwrap()["MODE"], "test");

    binaries.keep(&BTreeSet::from([version])).unwrap();
    assert!(binaries.find(version).is_some());
    binaries.keep(&BTreeSet::new()).unwrap();
    assert!(binaries.find(version).is_none());
    assert_eq!(binaries.store(version, &bundle).unwrap(), path);
}

#[test]
fn a_bundle_that_is_unpacked_only_in_part_leaves_nothing_behind() {
    let directory = tempfile::tempdir().unwrap();
    let binaries = Binaries::open(directory.path()).unwrap();
    let bundle = zip(&[("a", "file"), ("a/b", "below a file")]);

    let error = binaries.store(Version::of(&bundle), &bundle).unwrap_err().to_string();
    assert!(error.contains("\"a/b\" cannot be unpacked"), "{error}");
    assert!(binaries.find(Version::of(&bundle)).is_none());
    assert_eq!(fs::read_dir(binaries.scratch()).unwrap().count(), 0);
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
