//! Tests how a new member copies the state: from several sources, during writes, and again after a crash.

use std::collections::BTreeMap;
use std::path::Path;

use halfmoon_meta::{FileStore, cluster};
use halfmoon_wire::limits::{BINARY_PIECE_BYTES, SCAN_PAGE_BYTES};
use halfmoon_wire::*;
use proptest::prelude::*;

use crate::support::*;

/// The members after node 4 has replaced node 3.
const NEW_MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(4)];

fn object(key: &[u8]) -> ObjectKey<'_> {
    ObjectKey { table: "default/rooms", key }
}

fn rank(cursor: u64) -> WriteRank {
    WriteRank { cursor: SeqNum(cursor), counter: 0, instance: InstanceId(7) }
}

fn assert_done(reply: &StateReply<'_>) {
    assert_eq!(*reply, StateReply::Done);
}

/// Writes a cell. The cursor decides how long the value is, and whether the cell is deleted.
fn put_cell(engine: &mut Peer, node: &mut Node, key: u8, cursor: u64) {
    let value = vec![key; cursor as usize % 5 * 100];
    let value = (!cursor.is_multiple_of(7)).then_some(ValueSource::Inline(&value));
    let request = StateRequest::PutCell {
        object: object(std::slice::from_ref(&key)),
        rank: rank(cursor),
        at: SeqNum::MAX,
        value,
    };
    engine.request(node, request, assert_done);
}

fn put_value(engine: &mut Peer, node: &mut Node, key: u8, value: &[u8]) {
    let (object, id, value) =
        (object(std::slice::from_ref(&key)), ValueId(1), ValueSource::Inline(value));
    engine.request(
        node,
        StateRequest::PutValue { object, id, at: SeqNum::ZERO, value },
        assert_done,
    );
}

/// Reads the cursor of a cell. Returns an error if the node cannot say whether there is a cell.
fn cursor_of(engine: &mut Peer, node: &mut Node, key: u8) -> Result<Option<u64>, String> {
    let request = StateRequest::GetRank { object: object(std::slice::from_ref(&key)) };
    engine.request(node, request, |reply| match reply {
        StateReply::Rank(rank) => Ok(rank.map(|rank| rank.cursor.0)),
        StateReply::Failed(why) => Err((*why).to_owned()),
        other => panic!("{other:?}"),
    })
}

fn stored_value(engine: &mut Peer, node: &mut Node, key: u8) -> Option<Vec<u8>> {
    let object = object(std::slice::from_ref(&key));
    let request = StateRequest::GetValue { object, id: ValueId(1), landing: None };
    engine.request(node, request, |reply| match reply {
        StateReply::Value(None) => None,
        StateReply::Value(Some((_, Some(ValueSource::Inline(bytes))))) => Some(bytes.to_vec()),
        other => panic!("{other:?}"),
    })
}

/// A function binary of two pieces.
fn binary() -> ([u8; 32], Vec<u8>) {
    let bytes: Vec<u8> = (0..BINARY_PIECE_BYTES + 1000).map(|n| (n % 251) as u8).collect();
    (*blake3::hash(&bytes).as_bytes(), bytes)
}

fn put_binary(engine: &mut Peer, node: &mut Node) {
    let (hash, bytes) = binary();
    let mut offset = 0;
    for piece in bytes.chunks(BINARY_PIECE_BYTES) {
        let (total, at) = (bytes.len() as u64, SeqNum(1));
        engine.request(
            node,
            StateRequest::PutBinary { hash, total, offset, at, bytes: piece },
            assert_done,
        );
        offset += piece.len() as u64;
    }
}

fn get_binary(engine: &mut Peer, node: &mut Node) -> Vec<u8> {
    let (hash, _) = binary();
    let mut whole = Vec::new();
    loop {
        let request = StateRequest::GetBinary { hash, offset: whole.len() as u64 };
        let (total, piece) = engine.request(node, request, |reply| match reply {
            StateReply::Binary { total, bytes } => (*total, bytes.to_vec()),
            other => panic!("{other:?}"),
        });
        whole.extend(piece);
        if whole.len() as u64 == total {
            return whole;
        }
    }
}

fn replace_three_by_four(dir: &Path) {
    let meta = FileStore::open(dir.join("meta")).unwrap();
    cluster::propose_members(&meta, &NEW_MEMBERS).unwrap();
}

/// Whether the metadata store says that a node has all of the state.
fn is_recorded_in_metadata(dir: &Path, node: u32) -> bool {
    let meta = FileStore::open(dir.join("meta")).unwrap();
    cluster::read(&meta).unwrap().has_state(NodeId(node))
}

/// Whether the directory of a node says that it has all of the state.
fn is_recorded_on_disk(dir: &Path, node: u32) -> bool {
    let text = std::fs::read_to_string(dir.join(format!("node-{node}/identity"))).unwrap();
    text.lines().any(|line| line == "whole yes")
}

fn has_all_state(node: &Node) -> bool {
    node.role.metrics().snapshot().state_whole == 1
}

/// Runs the nodes until the last one, node 4, has all of the state, and this is recorded.
fn finish_copy(dir: &Path, nodes: &mut [&mut Node]) {
    run_until(nodes, &mut [], |nodes, _| {
        has_all_state(nodes.last().unwrap()) && is_recorded_in_metadata(dir, 4)
    });
}

/// Connects an engine to a node. In the tests, `to_one` is the engine that is connected to node 1, and so on.
fn engine(node: &mut Node) -> Peer {
    Peer::dial(WireRole::Engine, 10, node)
}

#[test]
fn a_new_member_copies_what_either_of_two_members_has() {
    let dir = tempfile::tempdir().unwrap();
    let (mut one, mut two) = (Node::open(dir.path(), 1), Node::open(dir.path(), 2));
    let (mut to_one, mut to_two) = (engine(&mut one), engine(&mut two));
    // Each of the sources has missed some writes.
    put_cell(&mut to_one, &mut one, 1, 10);
    put_cell(&mut to_two, &mut two, 1, 20);
    put_cell(&mut to_one, &mut one, 2, 31);
    put_cell(&mut to_two, &mut two, 2, 30);
    put_cell(&mut to_two, &mut two, 3, 7);
    put_value(&mut to_one, &mut one, 1, b"");
    put_value(&mut to_two, &mut two, 2, b"short");

    // A value of several pages, between others.
    let long: Vec<u8> = (0..SCAN_PAGE_BYTES * 3 / 2).map(|n| (n / 1000) as u8).collect();
    for key in [3, 4] {
        put_value(&mut to_one, &mut one, key, &long);
        put_value(&mut to_two, &mut two, key, &long);
    }
    put_binary(&mut to_two, &mut two);

    replace_three_by_four(dir.path());
    let _sequencer_one = Sequencer::open_with(2, &NEW_MEMBERS, &mut one);
    let _sequencer_two = Sequencer::open_with(2, &NEW_MEMBERS, &mut two);
    let mut four = Node::open(dir.path(), 4);
    let _sequencer_four = Sequencer::open_with(2, &NEW_MEMBERS, &mut four);
    finish_copy(dir.path(), &mut [&mut one, &mut two, &mut four]);

    let mut to_four = engine(&mut four);
    for (key, cursor) in [(1, Some(20)), (2, Some(31)), (3, Some(7)), (4, None)] {
        assert_eq!(cursor_of(&mut to_four, &mut four, key).unwrap(), cursor);
    }
    assert_eq!(stored_value(&mut to_four, &mut four, 1), Some(vec![]));
    assert_eq!(stored_value(&mut to_four, &mut four, 2), Some(b"short".to_vec()));
    assert_eq!(stored_value(&mut to_four, &mut four, 3).as_ref(), Some(&long));
    assert_eq!(stored_value(&mut to_four, &mut four, 4).as_ref(), Some(&long));
    assert_eq!(stored_value(&mut to_four, &mut four, 5), None);
    assert_eq!(get_binary(&mut to_four, &mut four), binary().1);
    assert!(four.role.metrics().snapshot().copied_bytes > 2 * long.len() as u64);

    // The state was copied. After a restart without any peers, the node still has it.
    drop((one, two, four));
    let mut four = Node::open(dir.path(), 4);
    let mut to_four = engine(&mut four);
    assert_eq!(cursor_of(&mut to_four, &mut four, 1).unwrap(), Some(20));
    assert_eq!(get_binary(&mut to_four, &mut four), binary().1);
}

#[test]
fn a_new_member_answers_no_reads_before_it_has_copied_the_state_from_two_others() {
    let dir = tempfile::tempdir().unwrap();
    let (mut one, mut two) = (Node::open(dir.path(), 1), Node::open(dir.path(), 2));
    let mut to_two = engine(&mut two);
    put_cell(&mut to_two, &mut two, 1, 3);

    replace_three_by_four(dir.path());
    let _sequencer_one = Sequencer::open_with(2, &NEW_MEMBERS, &mut one);
    let mut four = Node::open(dir.path(), 4);
    let _sequencer_four = Sequencer::open_with(2, &NEW_MEMBERS, &mut four);

    // Node 2 hangs, and has not promised the epoch. So it may still acknowledge writes of the epoch before.
    let mut to_four = engine(&mut four);
    for turn in 0..200 {
        four.turn();
        one.turn();
        if turn % 50 == 0 {
            let refused = cursor_of(&mut to_four, &mut four, 1).unwrap_err();
            assert_eq!(refused, "this node still copies the state");
        }
    }

    put_cell(&mut to_two, &mut two, 1, 5);
    // The node accepts writes during the copy, both newer and older ones.
    put_cell(&mut to_four, &mut four, 1, 4);
    put_cell(&mut to_four, &mut four, 2, 9);
    assert!(!is_recorded_in_metadata(dir.path(), 4) && !is_recorded_on_disk(dir.path(), 4));

    finish_copy(dir.path(), &mut [&mut one, &mut two, &mut four]);
    assert!(is_recorded_on_disk(dir.path(), 4));
    assert_eq!(cursor_of(&mut to_four, &mut four, 1), Ok(Some(5)));
    assert_eq!(cursor_of(&mut to_four, &mut four, 2), Ok(Some(9)));
}

#[test]
fn if_a_member_is_gone_the_replaced_node_takes_its_place_as_a_source() {
    let dir = tempfile::tempdir().unwrap();
    let [mut one, mut two, mut three] = [1, 2, 3].map(|node| Node::open(dir.path(), node));
    let (mut to_two, mut to_three) = (engine(&mut two), engine(&mut three));
    put_cell(&mut to_two, &mut two, 1, 3);
    put_cell(&mut to_three, &mut three, 1, 3);
    put_value(&mut to_two, &mut two, 2, b"on a quorum");
    put_value(&mut to_three, &mut three, 2, b"on a quorum");

    replace_three_by_four(dir.path());
    let _sequencer_one = Sequencer::open_with(2, &NEW_MEMBERS, &mut one);
    drop(two);

    let mut four = Node::open(dir.path(), 4);
    let _sequencer_four = Sequencer::open_with(2, &NEW_MEMBERS, &mut four);
    finish_copy(dir.path(), &mut [&mut one, &mut three, &mut four]);

    let mut to_four = engine(&mut four);
    assert_eq!(cursor_of(&mut to_four, &mut four, 1), Ok(Some(3)));
    assert_eq!(stored_value(&mut to_four, &mut four, 2), Some(b"on a quorum".to_vec()));

    // No sequencer has told node 3 about the epoch, but the new member has. So node 3 refuses writes of the
    // old epoch, which the copy would miss.
    to_three.epoch = 1;
    let late_write =
        StateRequest::PutCell { object: object(&[1]), rank: rank(4), at: SeqNum::MAX, value: None };
    to_three.request(&mut three, late_write, |reply| {
        assert_eq!(*reply, StateReply::Failed("the epoch is over"));
    });
}

#[test]
fn a_founding_member_has_all_of_the_state_from_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut one = Node::open(dir.path(), 1);
    run_until(&mut [&mut one], &mut [], |_, _| {
        dir.path().join("node-1/identity").exists() && is_recorded_on_disk(dir.path(), 1)
    });
    let mut to_one = engine(&mut one);
    assert_eq!(cursor_of(&mut to_one, &mut one, 1), Ok(None));

    // Only storage nodes may copy the state. An engine that tries is disconnected.
    to_one.epoch = 1;
    to_one.send_request(StateRequest::Scan { after: b"", offset: 0 });
    run_until(&mut [&mut one], &mut [&mut to_one], |_, peers| peers[0].is_down);
}

/// Something that happens during a copy. `node` is an index: 0 and 1 are the sources (nodes 1 and 2), and 2
/// is the new member (node 4).
#[derive(Clone, Debug)]
enum Step {
    /// A node gets a write.
    Put { node: usize, key: u8, cursor: u64 },
    /// A node does a turn.
    Turn { node: usize },
    /// The new member is killed and started again.
    Restart,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0usize..3, 0u8..40, 1u64..500)
            .prop_map(|(node, key, cursor)| Step::Put { node, key, cursor }),
        8 => (0usize..3).prop_map(|node| Step::Turn { node }),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 10, ..ProptestConfig::default() })]

    #[test]
    fn a_copy_during_writes_and_crashes_has_the_newest_cells(
        before in prop::collection::vec((0usize..2, 0u8..40, 1u64..500), 0..60),
        steps in prop::collection::vec(any_step(), 0..60),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = [Node::open(dir.path(), 1), Node::open(dir.path(), 2)];
        let mut engines = nodes.each_mut().map(engine);
        let mut newest: BTreeMap<u8, u64> = BTreeMap::new();

        for (node, key, cursor) in before {
            put_cell(&mut engines[node], &mut nodes[node], key, cursor);
            let known = newest.entry(key).or_default();
            *known = cursor.max(*known);
        }

        replace_three_by_four(dir.path());
        let [mut one, mut two] = nodes;
        let [mut to_one, mut to_two] = engines;
        let _sequencer_one = Sequencer::open_with(2, &NEW_MEMBERS, &mut one);
        let _sequencer_two = Sequencer::open_with(2, &NEW_MEMBERS, &mut two);
        let mut four = Node::open(dir.path(), 4);
        let mut sequencer_four = Sequencer::open_with(2, &NEW_MEMBERS, &mut four);
        let mut to_four = engine(&mut four);

        for step in steps {
            match step {
                Step::Put { node, key, cursor } => match node {
                    0 => put_cell(&mut to_one, &mut one, key, cursor),
                    1 => put_cell(&mut to_two, &mut two, key, cursor),
                    _ => {
                        put_cell(&mut to_four, &mut four, key, cursor);
                        let known = newest.entry(key).or_default();
                        *known = cursor.max(*known);
                    }
                },
                Step::Turn { node: 0 } => one.turn(),
                Step::Turn { node: 1 } => two.turn(),
                Step::Turn { .. } => four.turn(),
                Step::Restart => {
                    drop(four);
                    four = Node::open(dir.path(), 4);
                    let epoch = sequencer_four.epoch + 1;
                    sequencer_four = Sequencer::open_with(epoch, &NEW_MEMBERS, &mut four);
                    to_four = engine(&mut four);
                    for node in [&mut one, &mut two] {
                        Sequencer::open_with(epoch, &NEW_MEMBERS, node);
                    }
                }
            }
        }

        finish_copy(dir.path(), &mut [&mut one, &mut two, &mut four]);
        for (key, cursor) in newest {
            let found = cursor_of(&mut to_four, &mut four, key).unwrap();
            prop_assert!(found >= Some(cursor), "{}: {:?} < {}", key, found, cursor);
        }
    }
}
