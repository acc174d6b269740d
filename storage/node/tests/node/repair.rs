//! Tests how a node repairs a damaged state store, from its state log or from other members, and what it
//! answers in the meantime.

use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use halfmoon_meta::{FileStore, cluster};
use halfmoon_storage::limits::{COPY_STILL_AFTER, MEND_GIVEN_UP_AFTER};
use halfmoon_storage::{Inspection, NodeError};
use halfmoon_wire::*;
use proptest::prelude::*;
use tempfile::TempDir;

use crate::support::*;

/// The length of a long value: several pages of a journal, and long enough to be kept apart from its key.
const LONG_BYTES: usize = 300 << 10;

fn object(key: &[u8; 2]) -> ObjectKey<'_> {
    ObjectKey { table: "default/rooms", key }
}

/// The long value with this number.
fn long_value(number: u16) -> Vec<u8> {
    (0..LONG_BYTES).map(|index| (index / 100) as u8 ^ number as u8).collect()
}

fn engine(node: &mut Node) -> Peer {
    Peer::dial(WireRole::Engine, 10, node)
}

/// Stores a value under a key that is made of its number.
fn put(engine: &mut Peer, node: &mut Node, number: u16, value: &[u8]) {
    let key = number.to_be_bytes();
    let (id, value) = (ValueId(1), ValueSource::Inline(value));
    let request = StateRequest::PutValue { object: object(&key), id, at: SeqNum::ZERO, value };
    engine.request(node, request, |reply| assert_eq!(*reply, StateReply::Done));
}

/// Reads a value. Returns an error if the node cannot say whether there is one.
fn get(engine: &mut Peer, node: &mut Node, number: u16) -> Result<Option<Vec<u8>>, String> {
    let key = number.to_be_bytes();
    let request = StateRequest::GetValue { object: object(&key), id: ValueId(1), landing: None };
    engine.request(node, request, |reply| match reply {
        StateReply::Value(None) => Ok(None),
        StateReply::Value(Some((_, Some(ValueSource::Inline(bytes))))) => Ok(Some(bytes.to_vec())),
        StateReply::Failed(why) => Err((*why).to_owned()),
        other => panic!("{other:?}"),
    })
}

/// Lists all files in a directory and its subdirectories.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(self::files(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}

/// Changes one bit of a file.
fn damage(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

/// The journal that the embedded database writes to, and its bytes without the zeros at the end.
fn journal(dir: &Path) -> (PathBuf, Vec<u8>) {
    let is_journal = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "jnl");
    let path = files(&dir.join("node-1/store")).into_iter().rfind(is_journal).unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1);
    (path, bytes)
}

/// What a loss of power does to a part of a file that was not flushed.
#[derive(Clone, Debug)]
enum Loss {
    /// Some pages never reached the disk.
    Pages(Vec<prop::sample::Index>),
    /// The file's new length never reached the disk.
    Length(prop::sample::Index),
}

fn any_loss() -> impl Strategy<Value = Loss> {
    prop_oneof![
        4 => prop::collection::vec(any::<prop::sample::Index>(), 1..20).prop_map(Loss::Pages),
        1 => any::<prop::sample::Index>().prop_map(Loss::Length),
    ]
}

/// Applies a loss to a file of this length. What is before `start` was flushed, and stays.
fn lose(path: &Path, len: usize, start: usize, loss: &Loss) {
    const PAGE: usize = 4096;
    let file = File::options().write(true).open(path).unwrap();
    match loss {
        Loss::Length(index) => {
            let new_len = start + index.index(len - start + 1);
            file.set_len(new_len as u64).unwrap();
        }
        Loss::Pages(indices) => {
            let first_page = start / PAGE;
            let page_count = (len.div_ceil(PAGE) - first_page).max(1);
            for index in indices {
                let page = first_page + index.index(page_count);
                let lost = (page * PAGE).max(start)..(page + 1) * PAGE;
                file.write_all_at(&vec![0; lost.len()], lost.start as u64).unwrap();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 10, ..ProptestConfig::default() })]

    /// The segments are short, so a part of the state log is trimmed. If the journal loses something that was
    /// flushed, the node may have to copy the state. Otherwise it has to have all values.
    #[test]
    fn no_value_is_reported_as_absent_whatever_a_journal_has_lost(
        lens in prop::collection::vec(prop_oneof![3 => 1usize..200, 1 => Just(LONG_BYTES)], 1..20),
        loss in any_loss(),
        loses_flushed_data in any::<bool>(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut node = Node::open(dir.path(), 1);
        let mut peer = engine(&mut node);
        let values: Vec<_> = lens.iter().enumerate()
            .map(|(number, len)| long_value(number as u16)[..*len].to_vec()).collect();
        for (number, value) in values.iter().enumerate() {
            put(&mut peer, &mut node, number as u16, value);
        }

        drop(node);
        let (path, bytes) = journal(dir.path());
        // The journal was flushed up to the end of the last batch with the key `!synced`. After the key come
        // 24 bytes of value, and 13 bytes that end the batch.
        let key = b"!synced";
        let last_note = bytes.windows(key.len()).rposition(|window| window == key);
        let flushed_len = last_note.map_or(0, |offset| offset + key.len() + 24 + 13);
        let start = if loses_flushed_data { 0 } else { flushed_len };
        lose(&path, bytes.len(), start, &loss);

        let mut node = Node::open(dir.path(), 1);
        let mut peer = engine(&mut node);
        for (number, value) in values.iter().enumerate() {
            match get(&mut peer, &mut node, number as u16) {
                Ok(found) => prop_assert_eq!(found.as_ref(), Some(value)),
                Err(why) => {
                    prop_assert!(loses_flushed_data, "the node has all values, and says: {}", why);
                    prop_assert_eq!(why, "this node still copies the state");
                }
            }
        }
    }
}

/// With this many long values, the embedded database moves some of them from memory to its files.
const MANY_VALUES: u16 = 60;

/// Creates the directories of three members with the same values. Without parts, a store has large values in
/// its database.
fn create_members(dir: &Path, count: u16, has_parts: bool) {
    for node in 1..=3 {
        let mut config = config(dir, node);
        config.state_parts = config.state_parts.filter(|_| has_parts);
        let mut node = Node::try_open(config, dir).unwrap();
        let mut peer = engine(&mut node);
        for number in 0..count {
            put(&mut peer, &mut node, number, &long_value(number));
        }
    }
}

fn has_all_state(node: &Node) -> bool {
    node.role.metrics().snapshot().state_whole == 1
}

/// Runs the members until the first one has all of the state, and checks its values.
fn finish_copy(dir: &Path, one: &mut Node, [two, three]: [&mut Node; 2], count: u16) {
    let meta = FileStore::open(dir.join("meta")).unwrap();
    run_until(&mut [one, two, three], &mut [], |nodes, _| {
        has_all_state(nodes[0]) && cluster::read(&meta).unwrap().has_state(NodeId(1))
    });
    let mut peer = engine(one);
    for number in 0..count {
        assert_eq!(
            get(&mut peer, one, number).unwrap(),
            Some(long_value(number)),
            "value {number}"
        );
    }
    assert!(!dir.join("node-1/store.damaged").exists());
}

/// Changes a bit in the first value of a member. Returns the file.
fn damage_first_value(dir: &Path, node: u32, has_parts: bool) -> PathBuf {
    let file_len = |path: &PathBuf| fs::metadata(path).unwrap().len();
    let home = dir.join(format!("node-{node}"));
    let file = match has_parts {
        true => home.join(format!("state/{:016x}.kept", 1)),
        false => files(&home.join("store/keyspaces")).into_iter().max_by_key(file_len).unwrap(),
    };
    damage(&file, LONG_BYTES as u64 / 2);
    file
}

/// Runs the nodes until the first one tells such troubles.
fn await_troubles(nodes: &mut [&mut Node], is_awaited: fn(StoreTroubles) -> bool) {
    let mut peer = engine(nodes[0]);
    peer.send(&Message::AskStatus);
    peer.expect(nodes, |message| match message {
        Message::Status(status) => Some(status.store).filter(|store| is_awaited(store.troubles)),
        _ => None,
    });
}

#[test]
fn a_member_gets_a_damaged_value_from_any_other_one_and_copies_nothing_else() {
    for (has_parts, count) in [(true, 10), (false, MANY_VALUES)] {
        let dir = tempfile::tempdir().unwrap();
        create_members(dir.path(), count, has_parts);
        damage_first_value(dir.path(), 1, has_parts);
        let mut one = Node::open(dir.path(), 1);
        let (_sequencer, mut peer) = (Sequencer::open(1, &mut one), engine(&mut one));
        assert!(get(&mut peer, &mut one, 0).is_err());
        await_troubles(&mut [&mut one], |troubles| troubles.has_damaged_values);

        let mut three = Node::open(dir.path(), 3);
        await_troubles(&mut [&mut one, &mut three], |troubles| !troubles.has_damaged_values);
        assert_eq!(get(&mut peer, &mut one, 0), Ok(Some(long_value(0))));
        assert!(one.error.is_none() && one.role.metrics().snapshot().copied_bytes == 0);
    }
}

#[test]
fn a_copy_says_that_it_stands_still_while_no_source_has_a_value_intact() {
    let (dir, count) = (tempfile::tempdir().unwrap(), 10);
    create_members(dir.path(), count, true);
    fs::remove_dir_all(dir.path().join("node-1/store")).unwrap();
    for node in [2, 3] {
        damage_first_value(dir.path(), node, true);
    }

    // The sources follow no sequencer, so they mend nothing.
    let [mut one, mut two, mut three] = [1, 2, 3].map(|node| Node::open(dir.path(), node));
    let _sequencer = Sequencer::open(1, &mut one);
    await_troubles(&mut [&mut two, &mut one, &mut three], |troubles| troubles.has_damaged_values);
    await_troubles(&mut [&mut one], |troubles| !troubles.copy_stands_still);
    for _ in 0..2 {
        one.clock_ahead += COPY_STILL_AFTER;
        one.turn();
    }
    await_troubles(&mut [&mut one, &mut two, &mut three], |troubles| troubles.copy_stands_still);

    // The bit flips back on one of them.
    damage_first_value(dir.path(), 3, true);
    finish_copy(dir.path(), &mut one, [&mut two, &mut three], count);
    await_troubles(&mut [&mut one], |troubles| !troubles.copy_stands_still);
}

#[test]
fn a_member_with_a_damaged_file_serves_its_other_values_until_it_can_copy_the_state() {
    let dir = tempfile::tempdir().unwrap();
    create_members(dir.path(), MANY_VALUES, false);
    let file = damage_first_value(dir.path(), 1, false);
    // Without the head before it, the value cannot be mended.
    damage(&file, 0);
    repair_one_value(&dir, file, MANY_VALUES);
}

#[test]
fn so_does_one_whose_damaged_value_no_other_has_and_it_frees_the_old_segments_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let mut one = Node::open(dir.path(), 1);
    put(&mut engine(&mut one), &mut one, 0, &long_value(1));
    drop(one);
    create_members(dir.path(), 10, true);
    let (_, journal) = journal(dir.path());
    assert!(journal.len() < LONG_BYTES, "no large value is written a second time");

    let kept = |id: u64| dir.path().join(format!("node-1/state/{id:016x}.kept"));
    let mut one = repair_one_value(&dir, damage_first_value(dir.path(), 1, true), 10);
    run_until(&mut [&mut one], &mut [], |_, _| !kept(1).exists() && !kept(2).exists());
}

/// Runs the members, of which the first one has damage in one value of this file. Returns that member.
fn repair_one_value(dir: &TempDir, file: PathBuf, count: u16) -> Node {
    let damaged =
        Inspection::open(&dir.path().join("node-1")).unwrap().damaged_files(|_, _| {}).unwrap();
    assert_eq!(damaged, std::slice::from_ref(&file));

    let mut one = Node::open(dir.path(), 1);
    let mut peer = engine(&mut one);
    let answers: Vec<_> = (0..count).map(|number| get(&mut peer, &mut one, number)).collect();
    assert_eq!(answers.iter().filter(|answer| answer.is_err()).count(), 1);
    for (number, answer) in answers.into_iter().enumerate() {
        assert_eq!(
            answer.unwrap_or(Some(long_value(number as u16))),
            Some(long_value(number as u16))
        );
    }

    // No other member runs, so the node continues with the damaged store.
    let _sequencer_one = Sequencer::open(1, &mut one);
    for _ in 0..50 {
        one.turn();
    }
    assert!(one.error.is_none());
    assert_eq!(get(&mut peer, &mut one, count), Ok(None));

    // Once both others run, the node gives up its store, and ends.
    let (mut two, mut three) = (Node::open(dir.path(), 2), Node::open(dir.path(), 3));
    let _sequencer_two = Sequencer::open(1, &mut two);
    let _sequencer_three = Sequencer::open(1, &mut three);
    while one.error.is_none() {
        assert!(one.clock_ahead < 100 * MEND_GIVEN_UP_AFTER, "the node keeps its store");
        one.clock_ahead += MEND_GIVEN_UP_AFTER / 300;
        [&mut one, &mut two, &mut three].into_iter().for_each(Node::turn);
    }
    assert_matches!(one.error, Some(NodeError::StateDamaged { .. }));
    drop(one);

    // After its restart, it reports no value as absent before it has copied the state, even if it dies again.
    let mut one = Node::open(dir.path(), 1);
    let mut peer = engine(&mut one);
    assert_eq!(get(&mut peer, &mut one, 0).unwrap_err(), "this node still copies the state");
    drop(one);
    assert!(
        file.starts_with(dir.path().join("node-1/store")) || file.exists(),
        "the old store needs it"
    );
    let mut one = Node::open(dir.path(), 1);
    let _sequencer_one = Sequencer::open(2, &mut one);
    finish_copy(dir.path(), &mut one, [&mut two, &mut three], count);
    one
}

#[test]
fn a_member_whose_store_cannot_be_opened_accepts_writes_while_it_copies_the_state() {
    let dir = tempfile::tempdir().unwrap();
    let count = 10;
    create_members(dir.path(), count, true);
    let store = dir.path().join("node-1/store/keyspaces");
    for file in files(&store) {
        File::options().write(true).open(file).unwrap().set_len(10).unwrap();
    }

    let mut one = Node::open(dir.path(), 1);
    let mut peer = engine(&mut one);
    put(&mut peer, &mut one, count, &long_value(count));
    assert_eq!(get(&mut peer, &mut one, 0).unwrap_err(), "this node still copies the state");

    let (mut two, mut three) = (Node::open(dir.path(), 2), Node::open(dir.path(), 3));
    let _sequencer_one = Sequencer::open(1, &mut one);
    let _sequencer_two = Sequencer::open(1, &mut two);
    let _sequencer_three = Sequencer::open(1, &mut three);
    finish_copy(dir.path(), &mut one, [&mut two, &mut three], count + 1);
}

#[test]
fn the_store_of_an_interrupted_first_start_is_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("node-1/store");
    fs::create_dir_all(store.join("keyspaces")).unwrap();
    File::create(store.join("lock")).unwrap();
    File::create(store.join("0.jnl")).unwrap().set_len(1 << 20).unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut peer = engine(&mut node);
    put(&mut peer, &mut node, 1, b"first");
    assert_eq!(get(&mut peer, &mut node, 1), Ok(Some(b"first".to_vec())));
}

#[test]
fn a_value_that_is_stored_again_is_not_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::open(dir.path(), 1);
    let mut peer = engine(&mut node);
    put(&mut peer, &mut node, 1, &long_value(1));
    let written = node.role.metrics().snapshot().state_write_bytes;
    for _ in 0..20 {
        put(&mut peer, &mut node, 1, &long_value(1));
    }

    // The node may have written a mark in the meantime.
    let written_since = node.role.metrics().snapshot().state_write_bytes - written;
    assert!(written_since < LONG_BYTES as u64, "{written_since} bytes");
}
