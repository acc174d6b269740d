//! Tests restores that go on after they were interrupted.

use std::fs;
use std::path::Path;

use halfmoon_fold::{Base, BaseValue, key};
use halfmoon_storage::Inspection;
use halfmoon_wire::{ObjectKey, wait};

use super::*;
use crate::manifest::Part;
use crate::{Target, parts};

/// A backup with three parts of state, each with one schedule. Only the files of these parts exist.
fn backup_with(present: &[u8], directory: &Path) -> Backup {
    let part = |number: u8| {
        let key = key::base(ObjectKey { table: wait::TABLE, key: &[wait::SCHEDULE, number] });
        let value = Base { seq: SeqNum(1), value: BaseValue::Inline(b"plan") }.encode();
        let content = [&parts::entry_head(&key, &value), &*key, &value].concat();
        let (name, blake3) = (format!("state-{number}"), blake3::hash(&content).to_string());
        if present.contains(&number) {
            fs::write(directory.join(&name), &content).unwrap();
        }
        Part { name, bytes: content.len() as u64, blake3 }
    };
    let manifest =
        Manifest { start: 1, state: [1, 2, 3].map(part).into(), ..Manifest::without_files() };
    Backup { manifest, target: Target::open(directory.to_str().unwrap()).unwrap() }
}

/// Restores these nodes of a cluster. Returns whether that works with only these parts.
fn restores(root: &Path, cluster: u128, nodes: &[u32], present: &[u8]) -> bool {
    let files = tempfile::tempdir().unwrap();
    let backup = backup_with(present, files.path());
    let path = |node: NodeId| root.join(node.to_string());
    let mut directories = Vec::new();
    for node in nodes.iter().copied().map(NodeId) {
        let mut config = RoleConfig::new(path(node), node, cluster);
        (config.segment_bytes, config.state_segment_bytes) = (512 << 10, 512 << 10);
        let begun = DirectoryFiller::begin(&config, 1, &backup.manifest.beginning()).unwrap();
        let Restoration::Unfilled(filler) = begun else { panic!("no try has come to its end") };
        directories.push((node, filler));
    }

    let mut bytes = 0;
    let Ok(unfinished) = fill(&backup, &mut directories, |done| bytes = done) else { return false };
    assert_eq!(unfinished, Some(Unfinished { calls: 0, schedules: 3 }));
    assert_eq!(bytes, backup.manifest.bytes());
    for (node, filler) in directories {
        filler.finish(SeqNum(1)).unwrap().publish().unwrap();
        let mut count = 0;
        Inspection::open(&path(node)).unwrap().state(|_| count += 1).unwrap();
        assert_eq!(count, 3);
    }
    true
}

#[test]
fn a_restore_reads_only_the_parts_that_one_of_its_directories_lacks() {
    let root = tempfile::tempdir().unwrap();
    assert!(!restores(root.path(), 1, &[1], &[1, 2]));
    assert!(!restores(root.path(), 1, &[2], &[1]));
    assert!(!restores(root.path(), 1, &[1, 2], &[3]));
    assert!(restores(root.path(), 1, &[1, 2], &[2, 3]));
}

#[test]
fn a_restore_keeps_nothing_of_another_cluster_or_of_a_damaged_journal() {
    let root = tempfile::tempdir().unwrap();
    assert!(!restores(root.path(), 1, &[1], &[1, 2]));
    assert!(!restores(root.path(), 2, &[1], &[3]));

    assert!(!restores(root.path(), 2, &[1], &[1, 2]));
    fs::write(root.path().join("1/store/0.jnl"), "damage").unwrap();
    assert!(!restores(root.path(), 2, &[1], &[3]));
    assert!(restores(root.path(), 2, &[1], &[1, 2, 3]));
}
