//! Reads and writes of cells.

use std::assert_matches;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::testing::World;
use halfmoon_client::{Cell, LentMemory, StateError, Value};
use halfmoon_transport::{HeapMemory, Memory, memory};
use halfmoon_wire::broken::assert_found;

use super::{bytes, key, rank};

#[test]
fn a_cell_that_two_nodes_agree_on_is_read_without_a_write() {
    let mut world = World::new();
    world.ready();
    let (state, deadline) = (world.driver.state(), world.deadline(10_000));
    let cell = world.run(async move {
        assert_eq!(state.get_cell("t", b"k", None, deadline).await, Ok(None));
        state.put_cell("t", b"k", rank(3), Some(bytes("v")), deadline).await.unwrap();
        state.put_cell("t", b"k", rank(2), Some(bytes("late")), deadline).await.unwrap();
        state.get_cell("t", b"k", None, deadline).await
    });

    let value = Some(Value::Bytes(b"v".to_vec()));
    assert_eq!(cell, Ok(Some(Cell { rank: rank(3), value })));
    world.rounds(5);
    assert_eq!(world.driver.metrics().write_backs, 0);

    for node in 0..3 {
        assert_eq!(world.node(node).puts, 2);
    }
}

#[test]
fn a_deleted_cell_is_forgotten_only_once_every_member_has_the_tombstone() {
    let mut world = World::new();
    world.ready();
    world.node(2).failing = true;
    let (state, deadline) = (world.driver.state(), world.deadline(10_000));
    world.run(async move {
        state.put_cell("t", b"k", rank(3), Some(bytes("v")), deadline).await.unwrap();
        state.put_cell("t", b"k", rank(4), None, deadline).await.unwrap();
    });

    world.rounds(100);
    for node in 0..2 {
        assert_eq!(world.node(node).store.cells[&key()], (rank(4), None));
    }

    world.node(2).failing = false;
    // The nodes of this test delete a tombstone as soon as they are told that all have it.
    let is_gone = |world: &mut World, node| world.node(node).store.cells.is_empty();
    world.until("the end of the tombstones", |world| (0..3).all(|node| is_gone(world, node)));
    world.rounds(100);
    assert!((0..3).all(|node| is_gone(&mut world, node)));
}

#[test]
fn a_write_does_not_count_on_a_member_that_has_had_it_only_in_an_earlier_epoch() {
    let mut world = World::new();
    world.ready();
    (world.node(1).failing, world.node(2).failing) = (true, true);
    let (state, deadline) = (world.driver.state(), world.deadline(600_000));
    let put = world
        .start(async move { state.put_cell("t", b"k", rank(3), Some(bytes("v")), deadline).await });
    world.until("the first copy", |world| !world.node(0).store.cells.is_empty());
    world.rounds(5);

    // The node's disk comes back from a snapshot. It copies what the others have, in a new epoch.
    world.node(0).store.cells.clear();
    let epochs = world.driver.metrics().epochs;
    world.kill_sequencer();
    world.start_sequencer();
    world.until("the next epoch", |world| world.driver.metrics().epochs > epochs);

    world.node(1).failing = false;
    world.until("the end of the write", |_| put.borrow().is_some());
    assert_eq!(*put.borrow(), Some(Ok(())));
    assert!((0..2).all(|node| world.node(node).store.cells.contains_key(&key())));
}

#[test]
fn a_quorum_from_two_epochs_is_found() {
    let test: fn() = a_write_does_not_count_on_a_member_that_has_had_it_only_in_an_earlier_epoch;
    assert_found(&[("EarlierEpochCounts", test)]);
}

#[test]
fn a_list_is_not_sure_of_a_key_whose_deletion_a_node_has_missed() {
    let mut world = World::new();
    world.ready();
    world.node(0).store.cells.insert(key(), (rank(3), Some(b"deleted".to_vec())));
    world.node(1).store.cells.insert(key(), (rank(4), None));
    world.node(2).mute = true;

    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let page = world.run(async move { state.cells_in("t", &b"a"[..]..b"z", deadline).await });
    assert_eq!(page.unwrap().keys, [(b"k".to_vec(), false)].into());
}

#[test]
fn each_planted_bug_is_found() {
    let test = a_list_is_not_sure_of_a_key_whose_deletion_a_node_has_missed;
    assert_found(&[("ScanTrustsOneNode", test)]);
}

#[test]
fn a_newer_cell_is_on_two_nodes_before_it_is_returned() {
    for newest in 0..3 {
        for silent in [None, Some((newest + 1) % 3)] {
            let mut world = World::new();
            world.ready();
            for node in 0..3 {
                let cursor = if node == newest { 9 } else { 4 };
                let value = Some(format!("of {cursor}").into_bytes());
                world.node(node).store.cells.insert(key(), (rank(cursor), value));
            }

            if let Some(silent) = silent {
                world.node(silent).mute = true;
            }

            let (state, deadline) = (world.driver.state(), world.deadline(60_000));
            let cell = world.run(async move { state.get_cell("t", b"k", None, deadline).await });
            let cell = cell.unwrap().unwrap();

            let has_cell =
                |world: &mut World, node| world.node(node).store.cells[&key()].0 == cell.rank;
            let holders = (0..3).filter(|node| has_cell(&mut world, *node)).count();
            assert!(holders >= 2, "newest on {newest}, silent: {silent:?}, read: {cell:?}");

            let cursor = cell.rank.cursor.0;
            assert_eq!(cell.value, Some(Value::Bytes(format!("of {cursor}").into_bytes())));
            if silent.is_some() {
                assert_eq!(cursor, 9, "one of the two nodes that answer has the newest cell");
            }
        }
    }
}

#[test]
fn a_cell_is_written_back_as_it_was_read_even_if_the_memory_changes() {
    let value = vec![7; 200_000];
    for newest in 0..3 {
        let mut world = World::new();
        world.ready();
        let arena = Arc::new(HeapMemory::new(1 << 20));
        let region = world.driver.expose(arena.clone()).unwrap();
        for node in 0..3 {
            let cursor = if node == newest { 9 } else { 4 };
            world.node(node).store.cells.insert(key(), (rank(cursor), Some(value.clone())));
        }

        let (memory, hold) = (arena.clone(), Rc::new(()));
        let lent = LentMemory { region, memory, offset: 0, capacity: 300_000, hold };
        let (state, deadline) = (world.driver.state(), world.deadline(60_000));
        let cell =
            world.start(async move { state.get_cell("t", b"k", Some(lent), deadline).await });
        world.until("both answers", |world| {
            (0..3).map(|node| world.node(node).requests).sum::<usize>() == 2
        });

        // No node takes the write yet. Meanwhile, the memory that the value was read into changes.
        (0..3).for_each(|node| world.node(node).mute = true);
        world.rounds(50);
        memory::copy_in(arena.words(), 0, &vec![66; 200_000]).unwrap();
        (0..3).for_each(|node| world.node(node).mute = false);
        world.until("the cell", |_| cell.borrow().is_some());
        assert_matches!(&*cell.borrow(), Some(Ok(Some(_))));
        for node in 0..3 {
            let cell = &world.node(node).store.cells[&key()];
            let is_right = cell.1.as_ref() == Some(&value);
            assert!(is_right, "newest on {newest}: node {node} has other bytes at {:?}", cell.0);
        }
    }
}

#[test]
fn lent_memory_is_released_even_if_a_node_ignores_the_write_back() {
    for newest in 0..3 {
        let mut world = World::new();
        world.ready();
        let memory = Arc::new(HeapMemory::new(1 << 20));
        let region = world.driver.expose(memory.clone()).unwrap();
        for node in 0..3 {
            let cursor = if node == newest { 9 } else { 4 };
            world.node(node).store.cells.insert(key(), (rank(cursor), Some(vec![7; 200_000])));
        }

        world.node((newest + 1) % 3).mute = true;
        let hold = Rc::new(());
        let lent = LentMemory { region, memory, offset: 0, capacity: 300_000, hold: hold.clone() };
        let (state, deadline) = (world.driver.state(), world.deadline(60_000));
        let cell = world.run(async move { state.get_cell("t", b"k", Some(lent), deadline).await });
        assert_eq!(cell.unwrap().unwrap().rank, rank(9));
        assert_eq!(world.driver.metrics().write_backs, 1);
        assert_eq!(Rc::strong_count(&hold), 1, "the reader can use the memory again");
    }
}

#[test]
fn a_silent_node_does_not_keep_a_read_waiting() {
    let mut world = World::new();
    world.ready();
    for node in 0..3 {
        let cell = (rank(1), Some(b"v".to_vec()));
        world.node(node).store.cells.insert(key(), cell);
    }

    world.node(1).mute = true;
    for _ in 0..10 {
        let (state, deadline) = (world.driver.state(), world.deadline(400));
        let cell = world.run(async move { state.get_cell("t", b"k", None, deadline).await });
        assert!(cell.unwrap().is_some());
    }
}

/// Gives a node the cell that was written at this cursor.
fn set_cell(world: &mut World, node: usize, cursor: u64) {
    world.node(node).store.cells.insert(key(), (rank(cursor), Some(b"v".to_vec())));
}

/// Reads the cell within `ms` milliseconds. Returns the cursor at which it was written.
fn read_cursor(world: &mut World, ms: u64) -> Result<Option<u64>, StateError> {
    let (state, deadline) = (world.driver.state(), world.deadline(ms));
    let cell = world.run(async move { state.get_cell("t", b"k", None, deadline).await })?;
    Ok(cell.map(|cell| cell.rank.cursor.0))
}

#[test]
fn a_read_does_not_miss_a_cell_that_three_of_five_members_have() {
    let mut world = World::with_members(5);
    world.ready();
    for node in 0..5 {
        set_cell(&mut world, node, if node < 2 { 4 } else { 9 });
        world.node(node).failing = node >= 2;
    }
    assert_eq!(read_cursor(&mut world, 1_000), Err(StateError::Unavailable));

    world.node(4).failing = false;
    assert_eq!(read_cursor(&mut world, 10_000), Ok(Some(9)));
}

#[test]
fn the_newest_cell_is_on_three_of_four_or_five_members_before_it_is_returned() {
    for members in [4, 5] {
        let mut world = World::with_members(members);
        world.ready();
        (3..members).for_each(|node| world.node(node).failing = true);

        // Each read begins with a random node, so each case is read several times.
        for cursors in [[9, 9, 4], [9, 4, 4], [4, 6, 9]].repeat(10) {
            for (node, cursor) in cursors.into_iter().enumerate() {
                set_cell(&mut world, node, cursor);
            }

            assert_eq!(read_cursor(&mut world, 10_000), Ok(Some(9)), "{members}: {cursors:?}");
            for node in 0..3 {
                let found = world.node(node).store.cells[&key()].0;
                assert_eq!(found, rank(9), "{members}: {cursors:?}, node {node}");
            }
        }
    }
}

#[test]
fn a_cell_that_all_members_agree_on_takes_one_request_to_each_node_of_a_quorum() {
    for members in 2..=7 {
        let mut world = World::with_members(members);
        world.ready();
        (0..members).for_each(|node| set_cell(&mut world, node, 9));

        assert_eq!(read_cursor(&mut world, 10_000), Ok(Some(9)));
        let mut requests: Vec<_> = (0..members).map(|node| world.node(node).requests).collect();
        requests.retain(|count| *count > 0);
        assert_eq!(requests, vec![1; members / 2 + 1], "{members} members");
    }
}
