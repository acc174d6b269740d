//! How a client finds the active sequencer.

use halfmoon_client::Appended;
use halfmoon_client::testing::{SECOND_SEQUENCER, World};
use halfmoon_wire::SeqNum;

use super::{append, request};

#[test]
fn a_new_sequencer_is_asked_for_the_tail_once_it_has_opened_its_epoch() {
    let mut world = World::new();
    world.ready();
    world.kill_sequencer();
    let log = world.driver.log();
    let tail = world.start(async move { log.tail().await });
    world.rounds(30);
    assert_eq!(*tail.borrow(), None);

    world.start_sequencer();
    world.sequencer().recovering = true;
    world.until("a lane to the new sequencer", |world| !world.sequencer().lanes.is_empty());
    world.rounds(20);

    world.sequencer().recover();
    world.until("the tail", |_| tail.borrow().is_some());
    assert_eq!(*tail.borrow(), Some(Ok(SeqNum(2))));
}

#[test]
fn the_client_leaves_a_deposed_sequencer_that_still_runs() {
    let mut world = World::new();
    world.ready();
    world.sequencer().loses_appends = true;
    let log = world.driver.log();
    let answer = world.start(async move { log.append(&request(&[], &[])).await });
    world.rounds(10);

    let deposed = world.sequencer.take();
    world.start_sequencer();
    world.until("the answer", |_| answer.borrow().is_some());
    assert_eq!(*answer.borrow(), Some(Ok(Appended::At(SeqNum(3)))));
    drop(deposed);
}

#[test]
fn the_client_follows_a_standby_that_takes_over_without_a_look_up() {
    for dies in [true, false] {
        let mut world = World::new();
        world.start_standby();
        world.ready();
        let up = |world: &mut World| {
            let all = world.driver.log().sequencers();
            all.iter().any(|one| one.node == SECOND_SEQUENCER && one.is_up && !one.is_active)
        };

        world.until("a lane to the standby", up);
        world.sequencer().loses_appends = true;
        let log = world.driver.log();
        let answer = world.start(async move { log.append(&request(&[], &[])).await });
        world.rounds(10);

        // The first sequencer is dead, or only hangs. The client cannot look up addresses, and does not have
        // to.
        let deposed = world.sequencer.take().filter(|_| !dies);
        world.is_mute.set(true);
        world.promote_standby();
        world.until("the answer", |_| answer.borrow().is_some());
        assert_eq!(*answer.borrow(), Some(Ok(Appended::At(SeqNum(3)))));

        let active: Vec<_> = world.driver.log().sequencers();
        let active: Vec<_> =
            active.iter().filter(|one| one.is_active).map(|one| one.node).collect();
        assert_eq!(active, [SECOND_SEQUENCER]);
        drop(deposed);
    }
}

#[test]
fn a_deposed_sequencer_is_not_followed_again() {
    let mut world = World::new();
    world.start_standby();
    world.ready();
    let second_is_up = |world: &mut World| !world.standby.as_ref().unwrap().lanes.is_empty();
    world.until("a lane to the standby", second_is_up);

    world.promote_standby();
    let entered = |world: &mut World| world.driver.metrics().epoch == 2;
    world.until("the new epoch", entered);

    // The first sequencer still runs, and sends a welcome whenever the client dials it.
    world.rounds(3000);
    let answer = append(&mut world);
    assert_eq!(answer, Ok(Appended::At(SeqNum(3))));
    assert_eq!(world.driver.metrics().epoch, 2);
}

#[test]
fn the_directory_is_asked_only_every_two_seconds_while_all_lanes_are_up() {
    let mut world = World::new();
    world.start_standby();
    world.ready();
    world.rounds(200);
    let asked = world.asked.get();
    world.rounds(5000);
    assert_eq!(world.asked.get(), asked + 2);
    let asked = world.asked.get();

    // A standby that is gone is looked for now and then.
    world.standby = None;
    world.rounds(5000);
    let asked_since = world.asked.get() - asked;
    assert!((4..20).contains(&asked_since), "{asked_since}");
}
