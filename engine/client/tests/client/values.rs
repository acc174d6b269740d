//! Stored values, and values that are sent from memory or land there.

use std::assert_matches;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::testing::World;
use halfmoon_client::{Cell, LentMemory, NewValue, StateError, Value};
use halfmoon_transport::{HeapMemory, Memory, memory};
use halfmoon_wire::{SeqNum, ValueId, limits};

use super::{bytes, key, rank};

#[test]
fn a_stored_value_is_absent_only_if_two_nodes_say_so() {
    let mut world = World::new();
    world.ready();
    world.node(2).store.values.insert((key(), ValueId(7)), b"v".to_vec());
    world.node(0).failing = true;
    for _ in 0..8 {
        let (state, deadline) = (world.driver.state(), world.deadline(10_000));
        let got =
            world.run(async move { state.get_value("t", b"k", ValueId(7), None, deadline).await });
        assert_eq!(got, Ok(Some(Value::Bytes(b"v".to_vec()))), "one node that has it is enough");
    }

    let (state, deadline) = (world.driver.state(), world.deadline(10_000));
    let got =
        world.run(async move { state.get_value("t", b"k", ValueId(8), None, deadline).await });
    assert_eq!(got, Ok(None));

    world.node(1).failing = true;
    let (state, deadline) = (world.driver.state(), world.deadline(3_000));
    let got =
        world.run(async move { state.get_value("t", b"k", ValueId(8), None, deadline).await });
    assert_eq!(got, Err(StateError::Unavailable), "one answer does not prove that it is absent");
}

#[test]
fn a_stored_value_is_absent_only_if_three_of_five_members_say_so() {
    let mut world = World::with_members(5);
    world.ready();
    for node in 2..5 {
        world.node(node).store.values.insert((key(), ValueId(7)), b"v".to_vec());
        world.node(node).failing = true;
    }

    let get = |world: &mut World, id: ValueId, ms: u64| {
        let (state, deadline) = (world.driver.state(), world.deadline(ms));
        world.run(async move { state.get_value("t", b"k", id, None, deadline).await })
    };
    assert_eq!(get(&mut world, ValueId(7), 1_000), Err(StateError::Unavailable));

    world.node(4).failing = false;
    assert_eq!(get(&mut world, ValueId(7), 10_000), Ok(Some(Value::Bytes(b"v".to_vec()))));
    assert_eq!(get(&mut world, ValueId(8), 10_000), Ok(None));
}

#[test]
fn a_write_needs_two_nodes_and_waits_for_them() {
    let mut world = World::new();
    world.ready();
    world.kill_storage(0);
    let (state, deadline) = (world.driver.state(), world.deadline(5_000));
    let put = world
        .run(async move { state.put_value("t", b"k", ValueId(1), bytes("v"), deadline).await });
    assert_eq!(put, Ok(()));

    world.kill_storage(1);
    let (state, deadline) = (world.driver.state(), world.deadline(2_000));
    let put = world
        .run(async move { state.put_value("t", b"k", ValueId(2), bytes("v"), deadline).await });
    assert_eq!(put, Err(StateError::Unknown));

    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let put = world
        .start(async move { state.put_value("t", b"k", ValueId(3), bytes("v"), deadline).await });

    world.rounds(100);
    assert_eq!(*put.borrow(), None);
    world.start_storage(0);
    world.until("a quorum", |_| put.borrow().is_some());
    assert_eq!(*put.borrow(), Some(Ok(())));
}

#[test]
fn a_write_does_not_count_a_node_that_left_before_it_was_complete() {
    let mut world = World::new();
    world.ready();
    world.kill_storage(0);
    world.node(1).mute = true;
    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let put = world
        .start(async move { state.put_value("t", b"k", ValueId(1), bytes("v"), deadline).await });

    world.until("the put on the third node", |world| world.node(2).puts == 1);
    world.rounds(50);

    world.replace_third();
    world.until("the put on the new node", |world| world.node(3).puts == 1);
    world.rounds(200);
    assert_eq!(*put.borrow(), None, "only one of the present members has the value");

    world.node(1).mute = false;
    world.until("a quorum of the members", |_| put.borrow().is_some());
    assert_eq!(*put.borrow(), Some(Ok(())));
}

#[test]
fn a_node_that_left_and_its_successor_do_not_prove_that_a_stored_value_is_absent() {
    let mut world = World::new();
    world.ready();
    world.kill_storage(0);
    world.node(1).mute = true;
    let (state, deadline) = (world.driver.state(), world.deadline(30_000));
    let got =
        world.start(async move { state.get_value("t", b"k", ValueId(7), None, deadline).await });

    world.until("the request to the third node", |world| world.node(2).requests >= 1);
    world.rounds(50);

    world.replace_third();
    world.until("the request to the new node", |world| world.node(3).requests >= 1);
    world.rounds(200);
    assert_eq!(*got.borrow(), None, "two nodes lack the value, and one of them has left");

    world.node(1).store.values.insert((key(), ValueId(7)), b"v".to_vec());
    world.node(1).mute = false;
    world.until("the answer of the node that has the value", |_| got.borrow().is_some());
    assert_eq!(*got.borrow(), Some(Ok(Some(Value::Bytes(b"v".to_vec())))));
}

#[test]
fn requests_that_are_refused_because_their_epoch_is_over_succeed_in_the_next_one() {
    let mut world = World::new();
    world.ready();
    (0..3).for_each(|index| world.node(index).promised = 2);
    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let put = world.start(async move {
        state.put_value("t", b"k", ValueId(1), bytes("v"), deadline).await?;
        state.get_value("t", b"k", ValueId(1), None, deadline).await
    });

    world.until("a refusal by each node", |world| {
        (0..3).all(|index| world.node(index).requests >= 1)
    });
    world.rounds(100);
    assert_eq!(*put.borrow(), None);
    assert_eq!((0..3).map(|index| world.node(index).puts).sum::<usize>(), 0);

    world.kill_sequencer();
    world.start_sequencer();
    world.until("the next epoch", |_| put.borrow().is_some());
    assert_eq!(*put.borrow(), Some(Ok(Some(Value::Bytes(b"v".to_vec())))));
}

/// A value to be put: the bytes that are in this range of memory now.
fn in_memory(memory: &Arc<HeapMemory>, (offset, len): (u64, u32), hold: Rc<()>) -> NewValue {
    let crc = memory::crc32c(memory.words(), offset, len as usize).unwrap();
    NewValue::Memory { memory: memory.clone(), offset, len, crc, hold }
}

#[test]
fn a_large_value_is_put_through_the_staging_region_and_read_into_lent_memory() {
    let mut world = World::new();
    world.ready();
    let arena = Arc::new(HeapMemory::new(1 << 20));
    let region = world.driver.expose(arena.clone()).unwrap();
    let value: Vec<u8> = (0..200_000u32).map(|at| (at % 251) as u8).collect();
    memory::copy_in(arena.words(), 64, &value).unwrap();

    let (put_hold, read_hold) = (Rc::new(()), Rc::new(()));
    let put = in_memory(&arena, (64, 200_000), put_hold.clone());
    let lent = LentMemory {
        region,
        memory: arena.clone(),
        offset: 512_000,
        capacity: 300_000,
        hold: read_hold.clone(),
    };

    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let (without_memory, value_read, cell) = world.run(async move {
        for id in 0..20 {
            let id = ValueId(id);
            state.put_value("t", b"k", id, put.clone(), deadline).await.unwrap();
        }
        state.put_cell("t", b"k", rank(1), Some(put), deadline).await.unwrap();
        let without_memory = state.get_value("t", b"k", ValueId(3), None, deadline).await;
        let value_read = state.get_value("t", b"k", ValueId(3), Some(lent.clone()), deadline).await;
        let cell = state.get_cell("t", b"k", Some(lent), deadline).await;
        (without_memory, value_read, cell)
    });

    assert_eq!(without_memory, Err(StateError::NeedRoom { len: 200_000 }));
    assert_eq!(value_read, Ok(Some(Value::Landed { len: 200_000 })));
    let landed = Some(Value::Landed { len: 200_000 });
    assert_eq!(cell, Ok(Some(Cell { rank: rank(1), value: landed })));

    let mut found = Vec::new();
    memory::append_out(arena.words(), 512_000, 200_000, &mut found).unwrap();
    assert_eq!(found, value);
    for node in 0..3 {
        world.until("all values", |world| world.node(node).store.values.len() == 20);
    }

    world.until("the end of all holds", |_| {
        Rc::strong_count(&read_hold) == 1 && Rc::strong_count(&put_hold) == 1
    });
}

#[test]
fn the_put_of_a_value_that_its_owner_changes_fails_and_stores_nothing() {
    for len in [100, 200_000] {
        let mut world = World::new();
        world.ready();
        let arena = Arc::new(HeapMemory::new(1 << 20));
        let hold = Rc::new(());
        let value = in_memory(&arena, (64, len), hold.clone());
        memory::copy_in(arena.words(), 80, b"changed").unwrap();

        let (state, deadline) = (world.driver.state(), world.deadline(60_000));
        let put =
            world.run(async move { state.put_value("t", b"k", ValueId(1), value, deadline).await });

        assert_eq!(put, Err(StateError::Changed), "{len} bytes");
        world.until("the end of all holds", |_| Rc::strong_count(&hold) == 1);
        assert!((0..3).all(|node| world.node(node).store.values.is_empty()));
    }
}

#[test]
fn a_value_that_is_damaged_on_its_way_is_sent_again() {
    let mut world = World::new();
    world.ready();
    let arena = Arc::new(HeapMemory::new(1 << 20));
    memory::copy_in(arena.words(), 64, &[7; 100_000]).unwrap();
    let value = in_memory(&arena, (64, 100_000), Rc::new(()));
    (0..3).for_each(|node| world.node(node).damaged = true);

    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let put =
        world.run(async move { state.put_value("t", b"k", ValueId(1), value, deadline).await });
    assert_eq!(put, Ok(()));

    let stored = |world: &mut World, node| world.node(node).store.values.values().next().cloned();
    let whole = (0..3).filter(|node| stored(&mut world, *node) == Some(vec![7; 100_000])).count();
    assert!(whole >= 2, "{whole}");
}

#[test]
fn memory_lent_to_a_silent_node_is_held_until_its_lane_is_down() {
    let mut world = World::new();
    world.ready();
    let arena = Arc::new(HeapMemory::new(1 << 16));
    let region = world.driver.expose(arena.clone()).unwrap();
    for node in 0..3 {
        world.node(node).store.values.insert((key(), ValueId(1)), vec![9; 10_000]);
        world.node(node).mute = true;
    }

    let hold = Rc::new(());
    let (memory, capacity) = (arena.clone(), 20_000);
    let lent = LentMemory { region, memory, offset: 0, capacity, hold: hold.clone() };
    let (state, deadline) = (world.driver.state(), world.deadline(100));
    let got = world
        .run(async move { state.get_value("t", b"k", ValueId(1), Some(lent), deadline).await });
    assert_eq!(got, Err(StateError::Unavailable));

    world.rounds(20);
    assert_eq!(Rc::strong_count(&hold), 2, "the node may still write there");
    let asked = (0..3).find(|node| world.node(*node).requests > 0).unwrap();
    world.kill_storage(asked);
    world.until("the lane's end", |_| Rc::strong_count(&hold) == 1);

    // With enough time, the client closes the silent node's lane, and asks another node.
    world.start_storage(asked);
    world.node(asked).store.values.insert((key(), ValueId(1)), vec![9; 10_000]);
    let lent =
        LentMemory { region, memory: arena.clone(), offset: 0, capacity, hold: hold.clone() };
    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let got = world
        .run(async move { state.get_value("t", b"k", ValueId(1), Some(lent), deadline).await });
    assert_eq!(got, Ok(Some(Value::Landed { len: 10_000 })));
}

#[test]
fn a_node_of_another_release_is_not_used_and_the_others_are_enough() {
    let mut world = World::new();
    world.ready();
    world.kill_storage(1);
    let greeted = world.start_other_release(1);
    let greeted = |_: &mut World| greeted.try_recv().is_ok();
    world.until("a greeting of the other release", greeted);

    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let cell = world.run(async move {
        state.put_cell("t", b"k", rank(1), Some(bytes("v")), deadline).await.unwrap();
        state.get_cell("t", b"k", None, deadline).await
    });
    assert!(cell.unwrap().is_some());

    world.start_storage(1);
    let lanes = |world: &mut World| !world.node(1).lanes().is_empty();
    world.until("a lane to the restarted node", lanes);
}

#[test]
fn names_and_values_over_their_limits_are_refused_at_once() {
    let mut world = World::new();
    world.ready();
    let (state, deadline) = (world.driver.state(), world.deadline(1_000));

    let results = world.run(async move {
        let long = vec![0; limits::KEY_MAX_BYTES + 1];
        let name = "t".repeat(limits::TABLE_NAME_MAX_BYTES + 1);
        let value = NewValue::Bytes(vec![0; limits::VALUE_MAX_BYTES + 1].into());
        let memory: Arc<dyn Memory> = Arc::new(HeapMemory::new(64));
        let outside = NewValue::Memory { memory, offset: 60, len: 8, crc: 0, hold: Rc::new(()) };
        [
            state.get_cell("t", &long, None, deadline).await.map(|_| ()),
            state.put_cell(&name, b"k", rank(1), None, deadline).await,
            state.put_cell("t", b"k", rank(1), Some(value), deadline).await,
            state.put_cell("t", b"k", rank(1), Some(outside), deadline).await,
            state.put_binary([1; 32], &[], SeqNum(1), deadline).await,
        ]
    });

    assert_matches!(results[0], Err(StateError::TooLarge { what: "key", .. }));
    assert_matches!(results[1], Err(StateError::TooLarge { what: "table name", .. }));
    assert_matches!(results[2], Err(StateError::TooLarge { what: "value", .. }));
    assert_eq!(results[3], Err(StateError::OutOfBounds));
    assert_eq!(results[4], Err(StateError::Empty));
}
