//! Functions' binaries, which are read piece by piece.

use std::rc::Rc;

use halfmoon_client::StateError;
use halfmoon_client::testing::World;
use halfmoon_wire::SeqNum;

/// A world in which all three nodes have a binary of five pieces.
fn world_with_a_binary() -> (World, Vec<u8>) {
    let mut world = World::new();
    world.ready();
    let binary: Vec<u8> = (0..1_200_000u32).map(|at| (at % 253) as u8).collect();
    for node in 0..3 {
        world.node(node).store.binaries.insert([1; 32], binary.clone());
    }
    (world, binary)
}

/// The offsets of the pieces that nodes were asked for since the last call.
fn pieces(world: &mut World) -> Vec<u64> {
    world.storage.iter_mut().flatten().flat_map(|node| std::mem::take(&mut node.pieces)).collect()
}

#[test]
fn a_binary_of_many_pieces_comes_back_from_a_node_that_has_it() {
    let mut world = World::new();
    world.ready();
    world.node(1).failing = true;
    let binary: Rc<[u8]> = (0..900_000u32).map(|at| (at % 253) as u8).collect();
    let (state, deadline) = (world.driver.state(), world.deadline(60_000));
    let put = binary.clone();
    let (absent, got) = world.run(async move {
        let absent = state.get_binary([1; 32], deadline).await;
        state.put_binary([1; 32], &put, SeqNum(1), deadline).await.unwrap();
        (absent, state.get_binary([1; 32], deadline).await)
    });

    assert_eq!(absent, Ok(None));
    assert_eq!(got.unwrap().unwrap(), binary.to_vec());
}

#[test]
fn a_binary_is_read_even_if_disks_are_slower_than_the_first_time_limit() {
    let (mut world, binary) = world_with_a_binary();
    for node in 0..3 {
        world.node(node).slow = 300;
    }
    let (state, deadline) = (world.driver.state(), world.deadline(30_000));
    let got = world.run(async move { state.get_binary([1; 32], deadline).await });
    assert_eq!(got, Ok(Some(binary)));
    let asked = pieces(&mut world);
    assert!(asked.len() < 20, "later pieces must get the longer time limit: {asked:?}");
}

#[test]
fn if_a_node_dies_another_one_sends_the_rest_of_a_binary() {
    let (mut world, binary) = world_with_a_binary();
    for node in 0..3 {
        world.node(node).slow = 3;
    }

    let (state, deadline) = (world.driver.state(), world.deadline(30_000));
    let got = world.start(async move { state.get_binary([1; 32], deadline).await });
    let is_sender = |world: &mut World, node: usize| world.node(node).pieces.len() == 3;
    world.until("the third piece", |world| (0..3).any(|node| is_sender(world, node)));
    let sender = (0..3).find(|node| is_sender(&mut world, *node)).unwrap();
    world.kill_storage(sender);
    world.until("the rest", |_| got.borrow().is_some());
    assert_eq!(got.take(), Some(Ok(Some(binary))));
    assert!(!pieces(&mut world).contains(&0), "no other node was asked for the beginning");
}

#[test]
fn a_binary_is_absent_only_if_three_of_five_members_say_so() {
    let mut world = World::with_members(5);
    world.ready();
    for node in 2..5 {
        world.node(node).store.binaries.insert([1; 32], b"binary".to_vec());
        world.node(node).failing = true;
    }

    let get = |world: &mut World, hash: [u8; 32], ms: u64| {
        let (state, deadline) = (world.driver.state(), world.deadline(ms));
        world.run(async move { state.get_binary(hash, deadline).await })
    };
    assert_eq!(get(&mut world, [1; 32], 1_000), Err(StateError::Unavailable));

    world.node(4).failing = false;
    assert_eq!(get(&mut world, [1; 32], 10_000), Ok(Some(b"binary".to_vec())));
    assert_eq!(get(&mut world, [2; 32], 10_000), Ok(None));
}
