//! Checks and restores backups that were changed, and have the right checksums again. The first piece of a
//! case is the manifest. The others are its files.

use std::assert_matches;
use std::path::Path;

use halfmoon_fuzz::{Case, Fuzzer, repair_checksums_of_records};
use halfmoon_storage::Inspection;
use halfmoon_wire::{NewRecord, RecordKind};

use super::*;
use crate::check::check;
use crate::manifest::{NAME, Part};
use crate::{Target, parts};

/// The files of the sample.
const FILES: [&str; 3] = ["log-000001", "log-000002", "state-000001"];

fn record(seq: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(seq),
        epoch: Epoch(2),
        time_ns: 7,
        origin: halfmoon_wire::Origin::default(),
        horizon: SeqNum::ZERO,
        kind: RecordKind::Data,
        tags: &[],
        payload: b"payload",
    }
    .encode(&mut bytes);
    bytes
}

fn entry(key: &[u8], value: &[u8]) -> Vec<u8> {
    [&parts::entry_head(key, value), key, value].concat()
}

fn sample() -> Case {
    let part = |name: &&str| Part { name: (*name).to_owned(), bytes: 0, blake3: String::new() };
    let manifest = Manifest {
        cut: 7,
        start: 4,
        start_epoch: [1, 1],
        folded: 5,
        epoch: 2,
        incarnations: [(1, 3), (10, 2)].into(),
        log: FILES[..2].iter().map(part).collect(),
        state: FILES[2..].iter().map(part).collect(),
        ..Manifest::without_files()
    };
    let state = [entry(b"b\0\x01tk", b"\x04\0\0\0\0\0\0\0\x01v"), entry(b"c\0\x01tk", &[0; 29])];
    let manifest = serde_json::to_vec(&manifest).unwrap();
    vec![manifest, [record(5), record(6)].concat(), record(7), state.concat()]
}

fn repair(case: &mut Case) {
    case.iter_mut().skip(1).take(2).for_each(|part| repair_checksums_of_records(part));
}

/// Writes the files of a case. If its first piece is a manifest, it gets the checksums of the files and its
/// own, and the lengths that it lacks.
fn write(case: &Case, directory: &Path) {
    let content = |index: usize| case.get(1 + index).map_or(&[][..], Vec::as_slice);
    for (index, name) in FILES.iter().enumerate() {
        std::fs::write(directory.join(name), content(index)).unwrap();
    }

    let manifest = serde_json::from_slice(&case[0]).map(|mut manifest: Manifest| {
        for (index, part) in manifest.log.iter_mut().chain(&mut manifest.state).enumerate() {
            part.blake3 = blake3::hash(content(index)).to_hex().to_string();
            if part.bytes == 0 {
                part.bytes = content(index).len() as u64;
            }
        }
        manifest.to_bytes()
    });
    std::fs::write(directory.join(NAME), manifest.as_ref().unwrap_or(&case[0])).unwrap();
}

/// Opens the backup of a case, as the commands do.
fn open(case: &Case, directory: &Path) -> Option<Backup> {
    write(case, directory);
    let backup = Target::open(directory.to_str()?).ok()?.newest().ok()?;
    let Manifest { members, cut_ns, .. } = backup.manifest;
    // The commands print these, and make a list of the members.
    std::hint::black_box((backup.manifest.bytes(), crate::utc(cut_ns)));
    assert!(members <= halfmoon_meta::cluster::MEMBERS_MAX);
    Some(backup)
}

#[test]
fn checks_of_backups_survive_fuzzing() {
    let directory = tempfile::tempdir().unwrap();
    let fuzzer = Fuzzer::new("checks of backups", vec![sample()]);
    Fuzzer { repair, cases: 2000, ..fuzzer }.run(|case| {
        open(case, directory.path()).is_some_and(|backup| check(&backup, |_| {}).is_ok())
    });
}

/// Fills the directory of a node as [`restore`] does, but with small segments.
fn restore_one(backup: &Backup, path: &Path) -> Result<(), BackupError> {
    let manifest = &backup.manifest;
    let mut config = RoleConfig::new(path.to_owned(), NodeId(1), 1);
    (config.segment_bytes, config.state_segment_bytes) = (512 << 10, 512 << 10);
    let Restoration::Unfilled(filler) = DirectoryFiller::begin(&config, 1, &manifest.beginning())?
    else {
        panic!("the directory is new");
    };

    let mut directories = [(NodeId(1), filler)];
    fill(backup, &mut directories, |_| {})?;
    let [(_, filler)] = directories;
    Ok(filler.finish(SeqNum(manifest.folded))?.publish()?)
}

#[test]
fn restores_of_backups_survive_fuzzing() {
    let directory = tempfile::tempdir().unwrap();
    let fuzzer = Fuzzer::new("restores of backups", vec![sample()]);
    // The writes under way have about a MiB each, and the embedded database has buffers.
    Fuzzer { repair, cases: 40, memory_max: 32 << 20, ..fuzzer }.run(|case| {
        let Some(backup) = open(case, directory.path()) else { return false };
        let node = tempfile::tempdir().unwrap();
        let restored = restore_one(&backup, node.path());
        assert_eq!(restored.is_ok(), check(&backup, |_| {}).is_ok(), "{restored:?}");

        if restored.is_ok() {
            assert_eq!(Inspection::open(node.path()).unwrap().end(), backup.manifest.cut());
        }
        restored.is_ok()
    });
}

#[test]
fn a_backup_that_is_impossible_in_spite_of_its_checksums_is_not_restored() {
    let in_manifest = |old: &str, new: &str| {
        let mut case = sample();
        case[0] = String::from_utf8_lossy(&case[0]).replace(old, new).into_bytes();
        case
    };
    let with_key = |len: usize| [&sample()[..3], &[entry(&vec![b'v'; len], b"")]].concat();

    for case in [
        in_manifest("\"start_epoch\":[1,1]", "\"start_epoch\":[1,5]"),
        in_manifest("\"cut\":7", "\"cut\":8"),
        in_manifest("log-000001", "./log-000001"),
        with_key(0),
        with_key(1 << 16),
    ] {
        let [directory, node] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let restored = open(&case, directory.path()).map(|it| restore_one(&it, node.path()));
        assert_matches!(restored, None | Some(Err(BackupError::Damaged { .. })));
    }
}
