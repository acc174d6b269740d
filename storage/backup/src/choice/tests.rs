use std::assert_matches;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::*;
use crate::manifest::Part;

const SECOND_NS: u64 = 1_000_000_000;

/// A directory for backups.
struct Place {
    directory: tempfile::TempDir,
    target: Target,
    warnings: Arc<Mutex<String>>,
}

impl Place {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let warnings = Arc::new(Mutex::new(String::new()));
        let noted = Arc::clone(&warnings);
        let target = Target::open(directory.path().to_str().unwrap()).unwrap();
        let target = target.with_warnings(move |line| noted.lock().unwrap().push_str(line));
        Self { directory, target, warnings }
    }

    /// Writes a backup of a cluster, whose log ends at this second and at the position `cut`.
    fn add_of(&self, cluster: &str, name: &str, second: u64, cut: u64) -> PathBuf {
        let part = Part { name: "log-000001".to_owned(), bytes: 3, blake3: String::new() };
        let manifest = Manifest {
            cluster: cluster.to_owned(),
            cut_ns: second * SECOND_NS,
            cut,
            log: vec![part],
            ..Manifest::without_files()
        };
        let backup = self.target.below(name);
        backup.write("log-000001", b"log".to_vec()).unwrap();
        backup.write(manifest::NAME, manifest.to_bytes()).unwrap();
        self.directory.path().join(name)
    }

    fn add(&self, name: &str, second: u64) -> PathBuf {
        self.add_of("shop", name, second, second)
    }

    /// The name of the chosen backup.
    fn newest(&self) -> String {
        self.target.newest().unwrap().target.name()
    }

    fn error(&self) -> String {
        self.target.newest().err().unwrap().to_string()
    }

    fn take_warnings(&self) -> String {
        std::mem::take(&mut self.warnings.lock().unwrap())
    }
}

/// The name of a backup that began at this second.
fn at(second: u64) -> String {
    time::name(second * SECOND_NS)
}

#[test]
fn the_manifests_say_which_backup_is_the_newest_whatever_the_names() {
    let place = Place::new();
    place.add("before-upgrade", 10);
    // The clock of the machine that made this backup was ahead.
    place.add(&at(9000), 15);
    place.add(&at(20), 20);
    fs::create_dir(place.directory.path().join("photos")).unwrap();
    fs::write(place.directory.path().join("README"), "backups").unwrap();
    assert_eq!(place.newest(), at(20));

    place.add("0-keep", 30);
    assert_eq!(place.newest(), "0-keep");

    // The time of the log stands still while the sequencer's clock is behind it.
    place.add_of("shop", "0-also", 30, 31);
    assert_eq!(place.newest(), "0-also");
    assert_eq!(place.take_warnings(), "");
}

#[test]
fn a_name_need_not_be_text() {
    use std::os::unix::ffi::OsStrExt as _;

    let place = Place::new();
    place.add(&at(10), 10);
    let latin_1 = place.directory.path().join(std::ffi::OsStr::from_bytes(b"M\xe4rz"));
    fs::rename(place.add(&at(20), 20), latin_1).unwrap();
    assert_eq!(place.target.newest().unwrap().manifest.cut, 20);
}

#[test]
fn of_two_copies_the_one_with_all_files_is_taken() {
    let place = Place::new();
    let (original, copy) = (place.add(&at(10), 10), place.add("copy", 10));
    assert_eq!(place.newest(), at(10));

    fs::write(original.join("log-000001"), "l").unwrap();
    assert_eq!(place.newest(), "copy");

    place.add("a-copy", 10);
    fs::remove_file(copy.join("log-000001")).unwrap();
    assert_eq!(place.newest(), "a-copy");
}

#[test]
fn a_later_backup_that_is_not_whole_is_named_and_passed_over() {
    let place = Place::new();
    place.add(&at(20), 20);
    for second in [10, 30] {
        fs::remove_file(place.add(&at(second), second).join(manifest::NAME)).unwrap();
    }

    assert_eq!(place.newest(), at(20));
    let warnings = place.take_warnings();
    assert!(warnings.contains(&at(30)) && !warnings.contains(&at(10)), "{warnings}");
}

#[test]
fn a_damaged_manifest_is_passed_over_only_if_its_backup_is_known_to_be_older() {
    let place = Place::new();
    // The cluster was idle from second 5 on.
    place.add(&at(20), 5);
    let damaged = place.add(&at(10), 5);
    fs::write(damaged.join(manifest::NAME), "{").unwrap();
    assert_eq!(place.newest(), at(20));
    assert!(place.take_warnings().contains(&at(10)));

    for name in [at(30), "0-renamed".to_owned()] {
        let renamed = place.directory.path().join(&name);
        fs::rename(&damaged, &renamed).unwrap();
        let error = place.error();
        assert!(error.contains(&name) && error.contains("is damaged"), "{error}");
        fs::rename(&renamed, &damaged).unwrap();
    }
}

#[test]
fn a_closed_directory_stops_the_choice_only_if_it_has_the_name_of_a_newer_backup() {
    let place = Place::new();
    place.add(&at(20), 20);
    let chosen = place.target.newest().unwrap();
    // Root reads every directory, so the test makes the error itself.
    let pass_over = |name: &str| {
        let directory = place.target.below(name);
        let error = directory.io_error("read", "", &std::io::ErrorKind::PermissionDenied.into());
        place.target.pass_over(vec![(directory, Some(error))], Some(&chosen))
    };

    pass_over(LOST_AND_FOUND).unwrap();
    assert_eq!(place.take_warnings(), "");
    for name in [".Trash-0", &at(10)] {
        pass_over(name).unwrap();
        assert!(place.take_warnings().contains(name));
    }
    assert_matches!(pass_over(&at(30)), Err(BackupError::Undecided { .. }));
}

#[test]
fn the_user_chooses_between_the_backups_of_several_clusters() {
    let place = Place::new();
    place.add_of("shop", &at(10), 10, 1000);
    let shop = place.add_of("shop", &at(20), 20, 2000);
    place.add_of("test", &at(30), 30, 7);

    let error = place.error();
    assert!(error.contains(&at(20)) && error.contains(&at(30)), "{error}");
    assert!(!error.contains(&at(10)), "{error}");
    let named = Target::open(shop.to_str().unwrap()).unwrap();
    assert_eq!(named.newest().unwrap().manifest.cut, 2000);

    assert_eq!(place.target.newest_of_any_cluster().unwrap().manifest.cluster, "test");
    assert_eq!(place.take_warnings(), error);
}

#[test]
fn a_backup_does_not_hide_a_newer_one_inside_it() {
    let place = Place::new();
    place.add("", 20);
    place.add(&at(10), 10);
    assert_eq!(place.target.newest().unwrap().manifest.cut, 20);

    place.add(&at(30), 30);
    assert!(place.error().contains(&at(30)));
}

#[test]
fn only_the_oldest_backups_of_the_cluster_are_pruned_and_only_their_own_files() {
    const DAY: u64 = 86_400;
    let place = Place::new();
    place.add("before-upgrade", 1);
    place.add_of("another", &at(2), 2, 2);
    fs::write(place.add(&at(3), 3).join("notes"), "mine").unwrap();
    fs::write(place.add(&at(4), 4).join(manifest::NAME), "damaged").unwrap();
    place.add(&at(5), 5);
    // The clock of the machine that made this backup was ahead.
    place.add(&at(99 * DAY), 6);
    for interrupted in [7, 9 * DAY] {
        fs::remove_file(place.add(&at(interrupted), interrupted).join(manifest::NAME)).unwrap();
    }
    place.add(&at(8), 8);
    place.add(&at(10 * DAY), 10 * DAY);

    let new = place.target.below(&at(10 * DAY)).newest().unwrap();
    let address = |second| place.target.described(&at(second));
    assert_eq!(place.target.prune(&new, 2).unwrap(), [3, 5, 99 * DAY, 7].map(address));
    assert_eq!(place.target.prune(&new, 1).unwrap(), [address(8)]);

    let left: Vec<_> = place.target.subdirectories().unwrap().iter().map(Target::name).collect();
    assert_eq!(left[..5], [2, 3, 4, 9 * DAY, 10 * DAY].map(at));
    assert_eq!(left[5..], ["before-upgrade"]);
    assert_eq!(place.target.below(&at(3)).files().unwrap(), ["notes"]);
}
