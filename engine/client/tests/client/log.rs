//! Reads of the log, and the reports that an engine sends to the sequencer.

use std::assert_matches;
use std::cell::Cell;
use std::rc::Rc;

use halfmoon_client::testing::{ENGINE, INCARNATION, Report, World};
use halfmoon_client::{AppendRequest, Appended, Limits, LogError};
use halfmoon_wire::{Incarnation, LocalId, NodeId, Origin, RecordKind, SeqNum};

use super::{TAG, append, at_length, request};

#[test]
fn a_new_client_reads_old_records_from_storage_nodes() {
    let mut world = World::with(
        |log| {
            log.open();
            for local in 1..=500 {
                let origin =
                    Origin { engine: NodeId(4), incarnation: INCARNATION, local: LocalId(local) };
                log.put(RecordKind::Data, origin, &[TAG], &vec![1; 3000]);
            }
            log.window_start = 480;
        },
        Limits::default(),
    );

    world.node(0).mute = true;
    let applied = Rc::new(Cell::new(0));
    let count = applied.clone();
    world.driver.log().on_apply(move |record| {
        count.set(count.get() + 1);
        assert_eq!(record.seq().0, count.get(), "each record comes once, in order");
    });

    world.ready();
    assert_eq!(world.driver.log().applied(), SeqNum(502));
    assert_eq!(applied.get(), 502);
    assert_eq!(world.driver.log().tag_len(TAG), 500);

    let log = world.driver.log();
    assert_eq!(log.at(TAG, 0), Some(SeqNum(2)));
    let reads = world.run(async move {
        let prev = log.read_prev(TAG, SeqNum(300)).await;
        let next = log.read_next(TAG, SeqNum(1)).await;
        (prev, next)
    });

    assert_eq!(reads, (Ok(Some(SeqNum(300))), Ok(Some(SeqNum(2)))));
}

#[test]
fn a_client_catches_up_although_every_storage_node_is_late() {
    let mut world = World::with(
        |log| {
            log.open();
            let origin = Origin { engine: NodeId(4), incarnation: INCARNATION, local: LocalId(1) };
            log.put(RecordKind::Data, origin, &[TAG], b"payload");
            log.window_start = 3;
        },
        Limits::default(),
    );
    for node in 0..3 {
        world.node(node).slow = 900;
    }

    world.ready();
    assert_eq!(world.driver.log().tag_len(TAG), 1);
    assert!((0..3).all(|node| world.node(node).log_reads <= 1), "a slow node is not asked again");
}

#[test]
fn a_client_sleeps_while_the_opening_record_is_not_committed() {
    let mut world = World::new();
    for node in 0..3 {
        world.node(node).flushed = Some(0);
    }
    world.until("the epoch", |world| world.driver.metrics().epochs > 0);
    world.driver.log().post(&request(&[], &[TAG])).unwrap();

    let pace = world.driver.turn(world.now_ns);
    assert!(pace.wake_at_ns.is_none_or(|at_ns| at_ns > world.now_ns), "{pace:?}");
}

#[test]
fn a_read_of_a_tag_waits_until_its_bound_is_applied() {
    let mut world = World::new();
    world.ready();
    let log = world.driver.log();
    let read = world.start(async move { log.read_prev(TAG, SeqNum(3)).await });
    world.rounds(20);
    assert_eq!(*read.borrow(), None);

    for _ in 0..2 {
        world.driver.log().post(&request(&[], &[TAG])).unwrap();
    }
    world.until("the bound", |_| read.borrow().is_some());
    assert_eq!(*read.borrow(), Some(Ok(Some(SeqNum(3)))));
}

#[test]
fn catching_up_does_not_wait_for_records_that_are_lost_with_their_sequencer() {
    let mut world = World::new();
    world.ready();
    for node in 0..3 {
        world.node(node).flushed = Some(1);
    }

    for local in 1..=5 {
        let origin = Origin { engine: NodeId(4), incarnation: INCARNATION, local: LocalId(local) };
        world.log.borrow_mut().put(RecordKind::Data, origin, &[TAG], b"payload");
    }

    let log = world.driver.log();
    let caught_up = world.start(async move { log.catch_up().await });
    world.rounds(50);
    assert_eq!(*caught_up.borrow(), None, "five records are ordered and not flushed");

    // These records are lost with their sequencer.
    world.kill_sequencer();
    world.log.borrow_mut().records.truncate(1);
    for node in 0..3 {
        world.node(node).flushed = None;
    }

    world.start_sequencer();
    world.until("the end of the new epoch's log", |_| caught_up.borrow().is_some());
    assert_eq!(*caught_up.borrow(), Some(Ok(())));
    assert_eq!(world.driver.log().applied(), SeqNum(2), "the opening records, and nothing else");
}

#[test]
fn a_client_stops_using_a_log_that_lacks_applied_records() {
    let mut world = World::new();
    world.ready();
    for _ in 0..3 {
        let answer = append(&mut world);
        assert_matches!(answer, Ok(Appended::At(_)));
    }

    let log = world.driver.log();
    assert!(!log.is_broken());
    world.kill_sequencer();
    world.log.borrow_mut().records.truncate(2);
    world.start_sequencer();
    world.until("the end of the client", |_| log.is_broken());
    let answer = append(&mut world);
    assert_eq!(answer, Err(LogError::Broken));
}

#[test]
fn a_client_begins_at_the_start_of_the_log_and_ends_if_its_next_record_is_trimmed() {
    let mut world = World::new();
    world.ready();
    for _ in 0..3 {
        let answer = append(&mut world);
        assert_matches!(answer, Ok(Appended::At(_)));
    }

    // The client has applied four records. While it has no sequencer, a fifth record is added and trimmed.
    let log = world.driver.log();
    world.kill_sequencer();
    world.log.borrow_mut().open();
    world.log.borrow_mut().trim(6);
    world.start_sequencer();
    world.until("the end of the client", |_| log.is_behind());
    let answer = append(&mut world);
    assert_eq!(answer, Err(LogError::Behind));

    world.replace_engine((ENGINE, Incarnation(2)));
    world.ready();
    let log = world.driver.log();
    assert_eq!((log.start(), log.index_start()), (SeqNum(5), SeqNum(5)));

    let answer = world.run(async move { log.append(&request(&at_length(0), &[TAG])).await });
    assert_matches!(answer, Ok(Appended::At(_)), "the tag begins anew: {answer:?}");
    let (log, deadline) = (world.driver.log(), world.deadline(1_000));
    let gone = world.run(async move { log.record(SeqNum(3), deadline).await.map(|_| ()) });
    assert_eq!(gone, Err(LogError::Trimmed));
}

#[test]
fn a_record_that_is_no_longer_in_memory_comes_from_a_node_that_answers() {
    let limits = Limits { cache_bytes: 1 << 20, ..Limits::default() };
    let mut world = World::with(
        |log| {
            log.open();
            for local in 1..=40 {
                let origin =
                    Origin { engine: NodeId(4), incarnation: INCARNATION, local: LocalId(local) };
                log.put(RecordKind::Data, origin, &[], &vec![u8::try_from(local).unwrap(); 90_000]);
            }
            log.window_start = 42;
        },
        limits,
    );

    world.ready();
    assert!(world.driver.log().with_cached(SeqNum(3), |_| ()).is_none());

    world.node(0).mute = true;
    world.kill_storage(1);
    let (log, deadline) = (world.driver.log(), world.deadline(10_000));
    let record = world.run(async move { log.record(SeqNum(3), deadline).await.unwrap() });
    assert_eq!(record.view().seq(), SeqNum(3));
    assert_eq!(record.view().payload(), vec![2; 90_000]);

    world.node(2).mute = true;
    let (log, deadline) = (world.driver.log(), world.deadline(1_000));
    let none = world.run(async move { log.record(SeqNum(4), deadline).await.map(|_| ()) });
    assert_eq!(none, Err(LogError::Unavailable));
}

#[test]
fn reports_name_the_applied_position_and_the_least_horizon() {
    let mut world = World::new();
    world.ready();
    world.driver.log().post(&request(&[], &[])).unwrap();
    world.driver.log().set_least_horizon(|| Some(SeqNum(1)));
    let report = Report { applied: 2, least_horizon: 1, answered: 1 };
    world.until("a report", |world| world.sequencer().reports.last() == Some(&report));

    world.driver.log().set_least_horizon(|| None);
    let report = Report { least_horizon: 2, ..report };
    world.until("another report", |world| world.sequencer().reports.last() == Some(&report));
}

#[test]
fn an_engine_reports_early_if_the_log_grows_fast() {
    let mut world = World::new();
    world.ready();

    // The clock stands still, so the time of the next report never comes.
    let now_ns = world.now_ns;
    let until = |world: &mut World, what, is_done: &dyn Fn(&mut World) -> bool| {
        world.until(what, |world| {
            world.now_ns = now_ns;
            is_done(world)
        });
    };

    // These records have more than the 8 MiB after which a report is due.
    let (log, payload) = (world.driver.log(), vec![7; 90_000]);
    for _ in 0..100 {
        let before = log.applied();
        log.post(&AppendRequest { payload: &payload, ..request(&[], &[]) }).unwrap();
        until(&mut world, "the record", &|_| log.applied() > before);
    }
    until(&mut world, "a report of these records", &|world| {
        world.sequencer().reports.last().is_some_and(|report| report.applied > 90)
    });
}
