//! An engine gets the records of the log from another engine.

use std::assert_matches;

use halfmoon_client::testing::{ENGINE, World};
use halfmoon_client::{Appended, Driver, FixedDirectory};
use halfmoon_tcp::Tcp;
use halfmoon_wire::NodeId;
use halfmoon_wire::broken::assert_found;

use crate::{TAG, append, request};

const FORWARDER: NodeId = NodeId(177);

type Forwarder = Driver<Tcp, FixedDirectory>;

/// Runs rounds in which the forwarder has turns, too.
fn until(world: &mut World, forwarder: &mut Forwarder, mut done: impl FnMut(&mut World) -> bool) {
    world.until("an event beside a forwarder", |world| {
        forwarder.turn(world.now_ns);
        done(world)
    });
}

fn append_beside(world: &mut World, forwarder: &mut Forwarder) {
    let log = world.driver.log();
    let answer = world.start(async move { log.append(&request(&[], &[TAG])).await });
    until(world, forwarder, |_| answer.borrow().is_some());
    assert_matches!(answer.take(), Some(Ok(Appended::At(_))));
}

/// Appends until the client follows the forwarder alone.
fn change_over(world: &mut World, forwarder: &mut Forwarder) {
    let log = world.driver.log();
    let appends = async move { while log.append(&request(&[], &[TAG])).await.is_ok() {} };
    let appends = world.driver.executor().spawn(appends).unwrap();
    until(world, forwarder, |world| !world.sequencer().is_followed_by(ENGINE));
    appends.abort();
}

/// A world whose client was told to follow a forwarder.
fn world_with_forwarder() -> (World, Forwarder) {
    let mut world = World::new();
    let mut forwarder = world.other_engine(FORWARDER);
    let address = forwarder.forward_at("127.0.0.1:0").unwrap();
    let log = forwarder.log();
    until(&mut world, &mut forwarder, |world| {
        log.is_open() && world.sequencer().name_source(ENGINE, Some((FORWARDER, &address)))
    });
    (world, forwarder)
}

fn world_that_follows_forwarder() -> (World, Forwarder) {
    let (mut world, mut forwarder) = world_with_forwarder();
    change_over(&mut world, &mut forwarder);
    (world, forwarder)
}

#[test]
fn an_engine_that_follows_a_forwarder_needs_no_records_of_the_sequencer() {
    let (mut world, mut forwarder) = world_that_follows_forwarder();
    for _ in 0..20 {
        append_beside(&mut world, &mut forwarder);
        assert!(!world.sequencer().is_followed_by(ENGINE));
    }

    assert!(world.sequencer().name_source(ENGINE, None));
    until(&mut world, &mut forwarder, |world| world.sequencer().is_followed_by(ENGINE));
    append_beside(&mut world, &mut forwarder);
}

#[test]
fn an_engine_stays_with_the_sequencer_until_the_forwarder_sends_records() {
    let (mut world, _hung) = world_with_forwarder();
    for _ in 0..20 {
        append(&mut world).unwrap();
        assert!(world.sequencer().is_followed_by(ENGINE));
    }
}

#[test]
fn an_engine_leaves_a_forwarder_that_hangs_and_returns_to_it_later() {
    let (mut world, mut forwarder) = world_that_follows_forwarder();
    append(&mut world).unwrap();
    assert!(world.sequencer().is_followed_by(ENGINE));

    change_over(&mut world, &mut forwarder);
}

#[test]
fn an_engine_whose_forwarder_has_ended_follows_the_sequencer() {
    let (mut world, forwarder) = world_that_follows_forwarder();
    drop(forwarder);
    append(&mut world).unwrap();
}

#[test]
fn a_forwarder_is_named_for_as_long_as_it_cannot_be_reached() {
    let (mut world, mut forwarder) = world_with_forwarder();
    let log = world.driver.log();
    // The forwarder has no turns, so it does not greet.
    world.until("a complaint", |_| log.unreachable_forwarder().is_some());
    assert_eq!(log.unreachable_forwarder().unwrap().0, FORWARDER);

    until(&mut world, &mut forwarder, |_| log.unreachable_forwarder().is_none());
}

#[test]
fn after_a_takeover_an_engine_follows_the_new_sequencer() {
    let (mut world, mut forwarder) = world_that_follows_forwarder();
    // The forwarder does not find the new sequencer, so it stays in the old epoch.
    world.kill_sequencer();
    world.start_sequencer();
    append_beside(&mut world, &mut forwarder);
    assert!(world.sequencer().is_followed_by(ENGINE));
}

#[test]
fn the_tasks_of_a_forwarder_wait_for_its_records_to_leave_but_only_for_one_turn() {
    let (mut world, mut forwarder) = world_that_follows_forwarder();
    let mut have_run = Vec::new();
    for _ in 0..40 {
        let log = world.driver.log();
        world.start(async move { log.append(&request(&[], &[TAG])).await });
        world.rounds(2);
        let task = forwarder.executor().spawn(async {}).unwrap();
        assert!(forwarder.turn(world.now_ns).busy || task.is_finished());
        have_run.push(task.is_finished());
    }
    assert!(have_run.contains(&false), "{have_run:?}");
    assert!(have_run.windows(2).all(|turns| turns.contains(&true)), "{have_run:?}");
}

#[test]
fn each_planted_bug_is_found() {
    let hanging: fn() = an_engine_leaves_a_forwarder_that_hangs_and_returns_to_it_later;
    let waiting = the_tasks_of_a_forwarder_wait_for_its_records_to_leave_but_only_for_one_turn;
    assert_found(&[
        ("LaggingForwarderKept", hanging),
        ("ForwarderNotReplaced", hanging),
        ("TasksDelayForwarding", waiting),
        ("ForwardingStarvesTasks", waiting),
    ]);
}
