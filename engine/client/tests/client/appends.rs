//! Appends, and how they are answered.

use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_client::{AppendRequest, Appended, LogError};
use halfmoon_wire::{Evict, Incarnation, NodeId, Origin, RecordKind, SeqNum};

use super::{TAG, append, at_length, request};

#[test]
fn an_append_is_answered_once_two_nodes_have_flushed_it() {
    let mut world = World::new();
    world.ready();
    // Two nodes flush nothing after the opening record.
    for node in 1..3 {
        world.node(node).flushed = Some(1);
    }

    let log = world.driver.log();
    let answer = world.start(async move { log.append(&request(&at_length(0), &[TAG])).await });
    world.rounds(50);
    assert_eq!(world.append_ids(), [1], "the log has the engine's first append");
    assert_eq!(*answer.borrow(), None, "only one node has flushed it");

    world.node(2).flushed = None;
    world.until("the answer", |_| answer.borrow().is_some());
    assert_eq!(*answer.borrow(), Some(Ok(Appended::At(SeqNum(2)))));
    assert_eq!(world.driver.log().tag_len(TAG), 1);
    assert_eq!(world.driver.log().tag_positions(TAG), [SeqNum(2)]);
}

#[test]
fn a_client_sleeps_while_its_lane_to_the_sequencer_is_full() {
    let mut world = World::new();
    world.ready();
    // A sequencer that gets no turn reads nothing.
    let sequencer = world.sequencer.take();

    let log = world.driver.log();
    world.start(async move {
        let payload = vec![0; 200 << 10];
        let long = AppendRequest { payload: &payload, ..request(&[], &[TAG]) };
        let appends: Vec<_> = (0..64).map(|_| log.append(&long)).collect();
        for append in appends {
            append.await.unwrap();
        }
    });
    world.rounds(20);
    let wake_at_ns = world.driver.turn(world.now_ns).wake_at_ns;
    assert!(wake_at_ns.is_none_or(|at_ns| at_ns > world.now_ns), "it spins");

    world.sequencer = sequencer;
    world.until("all appends", |world| world.distinct_appends() == 64);
}

#[test]
fn an_append_that_meets_a_conflict_can_read_the_winning_record() {
    let mut world = World::new();
    world.ready();
    let log = world.driver.log();
    let (first, second) = world.run(async move {
        let first = log.append(&request(&at_length(0), &[TAG]));
        let second = log.append(&request(&at_length(0), &[TAG])).await;
        let found = log.with_cached(SeqNum(2), |record| record.payload().to_vec());
        assert_eq!(found.as_deref(), Some(&b"payload"[..]));
        (first.await, second)
    });

    assert_eq!(first, Ok(Appended::At(SeqNum(2))));
    assert_eq!(second, Ok(Appended::Conflict { condition: 0, winner: SeqNum(2) }));
    assert_eq!(world.driver.metrics().conflicts, 1);
}

#[test]
fn appends_share_a_message() {
    let mut world = World::new();
    world.ready();

    let log = world.driver.log();
    world.run(async move {
        for append in [(); 3].map(|()| log.append(&request(&[], &[TAG]))) {
            append.await.unwrap();
        }
    });

    assert_eq!(world.append_ids(), [1, 2, 3]);
    assert_eq!(world.sequencer.unwrap().append_messages_seen, 1);
}

#[test]
fn appends_survive_any_number_of_sequencers_and_are_done_once() {
    let mut world = World::new();
    world.ready();
    let answers: Rc<RefCell<Vec<Appended>>> = Rc::default();
    for _ in 0..200 {
        let (log, answers) = (world.driver.log(), answers.clone());
        let task = async move {
            for _ in 0..5 {
                let answer = log.append(&request(&[], &[TAG])).await.unwrap();
                answers.borrow_mut().push(answer);
            }
        };
        world.driver.executor().spawn(task).unwrap();
    }

    for round in 0..6 {
        world.rounds(35 + 3 * round);
        world.kill_sequencer();
        world.rounds(20);
        world.start_sequencer();
    }

    // This sequencer takes appends, and dies before it has ordered them.
    world.sequencer().loses_appends = true;
    world.rounds(30);
    world.kill_sequencer();
    world.start_sequencer();

    world.until("all answers", |_| answers.borrow().len() == 1000);
    let mut seqs: Vec<_> = answers
        .borrow()
        .iter()
        .map(|answer| match answer {
            Appended::At(seq) => *seq,
            other => panic!("{other:?}"),
        })
        .collect();

    seqs.sort_unstable();
    seqs.dedup();
    // The log has 1000 records of the engine, and no two of them are the same append.
    assert_eq!(
        (seqs.len(), world.append_ids().len(), world.distinct_appends()),
        (1000, 1000, 1000)
    );
    assert!(world.driver.metrics().epochs >= 3);
    assert_eq!(world.driver.log().unanswered(), 0);
}

#[test]
fn an_append_that_was_lost_with_its_lane_is_sent_again_in_the_same_epoch() {
    let mut world = World::new();
    world.ready();
    world.sequencer().loses_appends = true;
    let log = world.driver.log();
    let answer = world.start(async move { log.append(&request(&[], &[])).await });
    world.until("the append", |world| world.sequencer().appends_seen == 1);

    world.sequencer().drop_lanes();
    world.sequencer().loses_appends = false;
    world.until("the answer", |_| answer.borrow().is_some());
    assert_eq!(*answer.borrow(), Some(Ok(Appended::At(SeqNum(2)))));
    assert_eq!(world.driver.metrics().epochs, 1);
}

#[test]
fn a_deferred_append_is_sent_with_the_next_one_or_alone_after_a_short_wait() {
    let mut world = World::new();
    world.ready();
    let (log, now_ns) = (world.driver.log(), world.now_ns);
    let waiting = log.append_later(&request(&[], &[]));
    let first = world.start(waiting);
    for _ in 0..10 {
        // A round takes 1 ms, and a deferred append waits only 10 ms. So the clock is set back in each round.
        world.now_ns = now_ns;
        world.round();
    }
    assert_eq!(world.sequencer().appends_seen, 0);

    world.run(async move { log.append(&request(&[], &[])).await.unwrap() });
    assert_eq!(*first.borrow(), Some(Ok(Appended::At(SeqNum(2)))), "the deferred one is first");

    let log = world.driver.log();
    let alone = world.run(async move { log.append_later(&request(&[], &[])).await });
    assert_eq!(alone, Ok(Appended::At(SeqNum(4))));
}

#[test]
fn a_group_leaves_with_its_last_append() {
    let mut world = World::new();
    world.ready();
    let (log, now_ns) = (world.driver.log(), world.now_ns);
    let (first, is_first) = log.append_in_group(&request(&[], &[]), true);
    let (first, beside) = (world.start(first), log.append_with_group(&request(&[], &[])));
    let beside = world.start(beside);
    for _ in 0..10 {
        world.now_ns = now_ns;
        world.round();
    }
    assert_eq!((is_first, world.sequencer().appends_seen), (true, 0));

    let (last, is_first) = log.append_in_group(&request(&[], &[]), false);
    assert_eq!((is_first, world.run(last)), (false, Ok(Appended::At(SeqNum(4)))));
    assert_eq!(*first.borrow(), Some(Ok(Appended::At(SeqNum(2)))));
    assert_eq!(*beside.borrow(), Some(Ok(Appended::At(SeqNum(3)))));

    // Neither of these waits for ever.
    assert!(world.run(log.append_with_group(&request(&[], &[]))).is_ok());
    assert!(world.run(log.append_in_group(&request(&[], &[]), true).0).is_ok());
}

#[test]
fn an_append_is_sent_again_if_the_sequencer_is_overloaded() {
    let mut world = World::new();
    world.ready();
    world.sequencer().overloaded = 3;
    let answer = append(&mut world);
    assert_eq!(answer, Ok(Appended::At(SeqNum(2))));
    assert_eq!(world.sequencer().appends_seen, 4);
}

#[test]
fn an_evicted_engine_is_told_so() {
    let mut world = World::new();
    world.ready();
    world.sequencer().loses_appends = true;
    let log = world.driver.log();
    let answer = world.start(async move { log.append(&request(&[], &[])).await });
    world.rounds(10);

    let heirs = vec![(NodeId(8), Incarnation(3))];
    let evict = Evict { engine: ENGINE, incarnation: INCARNATION, heirs };
    let payload = evict.to_bytes();
    world.log.borrow_mut().put(RecordKind::Evict, Origin::default(), &[], &payload);

    world.until("the answer", |_| answer.borrow().is_some());
    assert_eq!(*answer.borrow(), Some(Ok(Appended::Evicted)));

    let log = world.driver.log();
    assert!(log.is_evicted());
    let again = world.run(async move { log.append(&request(&[], &[])).await });
    assert_eq!(again, Ok(Appended::Evicted));
}

#[test]
fn an_append_under_way_when_the_client_ends_is_unknown() {
    let mut world = World::new();
    world.ready();
    world.sequencer().loses_appends = true;
    let log = world.driver.log();
    let mut append = Box::pin(log.append(&request(&[], &[])));
    world.rounds(5);

    world.driver.close();
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    let polled = append.as_mut().poll(&mut context);
    assert_eq!(polled, std::task::Poll::Ready(Err(LogError::Unknown)));

    let mut append = Box::pin(log.append(&request(&[], &[])));
    let polled = append.as_mut().poll(&mut context);
    assert_eq!(polled, std::task::Poll::Ready(Err(LogError::Closed)));
    world.until("the Leave message", |world| world.sequencer().has_heard_leave);
}
