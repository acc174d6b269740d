//! Members that answer, but late. One round of the world is a millisecond.

use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::testing::World;
use halfmoon_client::{LentMemory, StateError, Value};
use halfmoon_transport::HeapMemory;
use halfmoon_wire::{InstanceId, Message, NodeStatus, SeqNum, StoreStatus, ValueId};

use super::{bytes, key, rank};

/// A world with one member for each delay, in ms. All of them have the same cell and stored value.
fn world_with_delays(delays: &[usize]) -> World {
    let mut world = World::with_members(delays.len());
    world.ready();
    for (index, delay) in delays.iter().enumerate() {
        let node = world.node(index);
        node.slow = *delay;
        node.store.cells.insert(key(), (rank(1), Some(b"v".to_vec())));
        node.store.values.insert((key(), ValueId(1)), b"v".to_vec());
    }
    world
}

/// The number of requests that each member has got since the last call.
fn requests(world: &mut World) -> Vec<usize> {
    world.storage.iter_mut().flatten().map(|node| std::mem::take(&mut node.requests)).collect()
}

/// Reads the stored value within `ms` milliseconds.
fn get_value(world: &mut World, ms: u64) -> Result<Option<Value>, StateError> {
    let (state, deadline) = (world.driver.state(), world.deadline(ms));
    world.run(async move { state.get_value("t", b"k", ValueId(1), None, deadline).await })
}

#[test]
fn every_kind_of_request_ends_although_all_members_are_slow() {
    for delays in [&[60][..], &[60; 3], &[200; 3], &[200; 5]] {
        let mut world = world_with_delays(delays);
        let (state, deadline) = (world.driver.state(), world.deadline(10_000));
        world.run(async move {
            let (start, root) = (SeqNum::ZERO, InstanceId(1));
            assert_eq!(state.kept_root(root, start, deadline).await, Ok(None));
            state.base("t", b"k", start, start, None, deadline).await.unwrap();
            assert_eq!(state.get_value("t", b"k", ValueId(2), None, deadline).await, Ok(None));
            state.put_cell("t", b"k", rank(2), Some(bytes("w")), deadline).await.unwrap();
            let cell = state.get_cell("t", b"k", None, deadline).await;
            assert_eq!(cell.unwrap().unwrap().rank, rank(2));
        });
    }
}

#[test]
fn a_slow_member_gets_no_request_twice() {
    let mut world = world_with_delays(&[1_200; 3]);
    assert!(get_value(&mut world, 10_000).unwrap().is_some());
    assert_eq!(requests(&mut world), [1, 1, 1]);

    world.rounds(300);
    assert!(get_value(&mut world, 10_000).unwrap().is_some());
    assert_eq!(requests(&mut world).iter().sum::<usize>(), 1, "such a delay is usual now");

    let (state, deadline) = (world.driver.state(), world.deadline(10_000));
    let put = async move { state.put_cell("t", b"k", rank(2), Some(bytes("w")), deadline).await };
    assert_eq!(world.run(put), Ok(()));
    assert_eq!(requests(&mut world), [1, 1, 1]);
}

#[test]
fn the_nearest_member_is_asked_first_even_if_that_changes() {
    let mut world = world_with_delays(&[30; 3]);
    for nearest in [2, 0] {
        (0..3).for_each(|node| world.node(node).slow = if node == nearest { 0 } else { 30 });
        // The client times the members again after two seconds.
        let known_at = world.deadline(2_200);
        while world.now_ns < known_at {
            get_value(&mut world, 10_000).unwrap();
        }

        requests(&mut world);
        (0..20).for_each(|_| drop(get_value(&mut world, 10_000).unwrap()));
        let requests = requests(&mut world);
        assert!(requests[nearest] >= 18, "{requests:?}");
    }
}

#[test]
fn a_read_that_has_failed_at_its_deadline_gets_more_time_once_the_answer_has_come() {
    let mut world = world_with_delays(&[700; 3]);
    assert_eq!(get_value(&mut world, 400), Err(StateError::Unavailable));
    assert!(get_value(&mut world, 400).unwrap().is_some());
}

#[test]
fn a_large_value_arrives_although_it_takes_longer_than_the_first_time_limit() {
    let mut world = world_with_delays(&[1_200]);
    world.node(0).store.values.insert((key(), ValueId(1)), vec![9; 10_000]);
    let memory = Arc::new(HeapMemory::new(1 << 16));
    let region = world.driver.expose(memory.clone()).unwrap();
    let lent = LentMemory { region, memory, offset: 0, capacity: 20_000, hold: Rc::new(()) };

    let (state, deadline) = (world.driver.state(), world.deadline(10_000));
    let read = async move { state.get_value("t", b"k", ValueId(1), Some(lent), deadline).await };
    assert_eq!(world.run(read), Ok(Some(Value::Landed { len: 10_000 })));
}

#[test]
fn a_binary_may_take_longer_than_its_deadline_as_long_as_pieces_get_through() {
    let mut world = world_with_delays(&[100; 3]);
    let binary = vec![7; 2_000_000];
    let (state, deadline) = (world.driver.state(), world.deadline(500));
    let put = binary.clone();
    let put = async move { state.put_binary([1; 32], &put, SeqNum(1), deadline).await };
    assert_eq!(world.run(put), Ok(()));

    let (state, deadline) = (world.driver.state(), world.deadline(500));
    let got = world.run(async move { state.get_binary([1; 32], deadline).await });
    assert!(got == Ok(Some(binary)));
}

#[test]
fn a_store_counts_as_behind_until_its_node_says_otherwise_or_is_gone() {
    let mut world = world_with_delays(&[0; 3]);
    world.until("the lane", |world| !world.node(1).lanes().is_empty());
    let count = |world: &World| world.driver.log().members_with_store_behind().len();
    for is_behind in [true, false, true] {
        let store = StoreStatus { is_behind, ..StoreStatus::default() };
        world.node(1).tell(&Message::Status(NodeStatus { store, ..NodeStatus::default() }));
        world.until("the status", |world| count(world) == usize::from(is_behind));
    }

    world.kill_storage(1);
    world.until("the end of the lane", |world| count(world) == 0);
}
