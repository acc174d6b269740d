//! Tests of [`Order`], the state machine that orders appends. The tests call it the *machine*.

mod model;

use std::assert_matches;

use halfmoon_wire::{Message, Records, append_views};

use super::*;

/// The engine that appends, and its incarnation.
const ENGINE: NodeId = NodeId(7);
const INCARNATION: Incarnation = Incarnation(3);

/// An append and its sender.
#[derive(Clone, Debug)]
struct Request {
    engine: u32,
    incarnation: u64,
    local: u64,
    horizon: SeqNum,
    conditions: Vec<Condition>,
    tags: Vec<u64>,
}

/// An append of [`ENGINE`] that belongs to no root. `local` is the engine's id for the append.
fn request(local: u64, conditions: &[Condition], tags: &[u64]) -> Request {
    Request {
        engine: ENGINE.0,
        incarnation: INCARNATION.0,
        local,
        horizon: SeqNum::MAX,
        conditions: conditions.to_vec(),
        tags: tags.to_vec(),
    }
}

/// The condition that a tag has this length.
fn length(tag: u64, length: u64) -> Condition {
    Condition::Length { tag: Tag(tag), length }
}

/// The condition that a tag has no record after the position `after` of the log.
fn nothing_after(tag: u64, after: u64) -> Condition {
    Condition::NothingAfter { tag: Tag(tag), after: SeqNum(after) }
}

/// The condition that the last record of a tag is the append `local` of the same sender.
const fn last_is(tag: u64, local: u64) -> Condition {
    Condition::LastIs { tag: Tag(tag), local: LocalId(local) }
}

const fn point(safe_point: u64, start: u64) -> SafePoint {
    SafePoint::new(SeqNum(safe_point), SeqNum(start))
}

/// The refusal of an append whose condition with this index fails. The append has lost to the record at
/// `winner`.
fn conflict(condition: u16, winner: u64) -> Verdict {
    Verdict::Refused(Refusal::Conflict { condition, winner: SeqNum(winner) })
}

/// An ordering machine with its stream. Its appends are parsed from messages, as in a sequencer.
struct Machine {
    order: Order,
    window: Window,
}

impl Machine {
    /// A machine for epoch 1. Its log has the opening record only.
    fn new() -> Self {
        Self::from_log(1, &[])
    }

    /// A machine for an epoch that begins after the records of `log`.
    fn from_log(epoch: u64, log: &[Vec<u8>]) -> Self {
        let first = log.first().map_or(SeqNum(1), |bytes| RecordRef::parse(bytes).unwrap().seq());
        let mut machine =
            Self { order: Order::new(Epoch(epoch)), window: Window::new(1 << 30, first) };
        for bytes in log {
            machine.order.replay(&RecordRef::parse(bytes).unwrap()).unwrap();
            machine.window.push_encoded(bytes);
        }

        machine.order.open(0, &Open { members: vec![] }, &mut machine.window);
        machine
    }

    fn append(&mut self, request: &Request) -> Verdict {
        let append = halfmoon_wire::Append {
            local: LocalId(request.local),
            kind: RecordKind::Data,
            horizon: request.horizon,
            conditions: request.conditions.clone(),
            tags: request.tags.iter().copied().map(Tag).collect(),
            payload: b"payload",
        };

        let bytes = Message::Append { epoch: self.order.epoch(), append }.to_bytes();
        let (_, view) = append_views(&bytes).unwrap().next().unwrap().unwrap();
        let (engine, incarnation) = (NodeId(request.engine), Incarnation(request.incarnation));
        self.order.append(9, engine, incarnation, &view, &mut self.window)
    }

    /// The bytes of each record from `from` on.
    fn log(&self, from: SeqNum) -> Vec<Vec<u8>> {
        let (mut log, mut next) = (Vec::new(), from);
        while let Some(span) = self.window.span(next, 1 << 20) {
            log.extend(Records::new(span.records).map(|record| record.unwrap().bytes().to_vec()));
            next = span.next;
        }
        log
    }
}

#[test]
fn a_refused_append_is_judged_again_when_it_is_sent_again() {
    let mut machine = Machine::new();
    machine.append(&request(1, &[length(5, 0)], &[5]));
    assert_eq!(machine.append(&request(2, &[length(5, 0)], &[5])), conflict(0, 2));

    machine.append(&request(3, &[], &[6]));

    // The log of the next epoch has none of these appends. So append 2 no longer has a conflict. It is sent
    // again after append 3, and is not mistaken for a duplicate, although its id is lower.
    let log = machine.log(SeqNum(1));
    let mut next_epoch = Machine::from_log(2, &log[..1]);
    assert_eq!(next_epoch.append(&request(3, &[], &[6])), Verdict::Ordered(SeqNum(3)));
    assert_eq!(next_epoch.append(&request(2, &[length(5, 0)], &[5])), Verdict::Ordered(SeqNum(4)));

    assert_eq!(next_epoch.append(&request(2, &[length(5, 0)], &[5])), Verdict::Duplicate);
    assert_eq!(next_epoch.append(&request(3, &[], &[6])), Verdict::Duplicate);
}

#[test]
fn a_refusal_names_the_first_condition_that_fails_and_the_winner() {
    let mut machine = Machine::new();
    for local in 1..=5 {
        machine.append(&request(local, &[], &[5]));
    }
    machine.append(&request(6, &[], &[8]));

    // Tag 5 now has the records 2 to 6, and tag 8 has record 7.
    let mut append =
        |conditions: &[Condition], tags: &[u64]| machine.append(&request(9, conditions, tags));
    assert_eq!(append(&[length(5, 2), nothing_after(8, 0)], &[5]), conflict(0, 4));
    assert_eq!(append(&[length(5, 5), nothing_after(8, 0)], &[5]), conflict(1, 7));
    assert_eq!(append(&[nothing_after(5, 3)], &[]), conflict(0, 6));
    assert_eq!(append(&[length(9, 1)], &[5]), conflict(0, 0), "the tag is too short: no winner");

    // This append would join the tag whose length it names. So the refusal says how long that tag is.
    let gap = Refusal::Gap { condition: 0, length: 5 };
    assert_eq!(append(&[length(5, 6)], &[5]), Verdict::Refused(gap));

    let all_hold = [length(5, 5), nothing_after(8, 7), length(9, 0)];
    assert_eq!(append(&all_hold, &[5, 9]), Verdict::Ordered(SeqNum(8)));
}

#[test]
fn a_refused_append_changes_nothing() {
    let mut machine = Machine::new();
    let tail = machine.order.tail();
    machine.append(&request(1, &[length(6, 1)], &[5, 6, 7]));
    assert_eq!(machine.order.tail(), tail);
    assert_eq!(machine.order.table_sizes(), TableSizes { tags: 0, places: 0 });
    assert_eq!(machine.append(&request(1, &[length(5, 0)], &[5])), Verdict::Ordered(SeqNum(2)));
}

#[test]
fn an_evicted_incarnation_can_append_nothing_but_a_later_one_can() {
    let mut machine = Machine::new();
    machine.append(&request(1, &[], &[5]));
    let heirs = vec![(NodeId(8), Incarnation(1))];
    let evict = Evict { engine: ENGINE, incarnation: INCARNATION, heirs };
    machine.order.evict(0, &evict, &mut machine.window);

    let mut next_epoch = Machine::from_log(2, &machine.log(SeqNum(1)));
    for machine in [&mut machine, &mut next_epoch] {
        assert_eq!(machine.append(&request(2, &[], &[5])), Verdict::Refused(Refusal::Evicted));
        let older = Request { incarnation: INCARNATION.0 - 1, ..request(2, &[], &[5]) };
        assert_eq!(machine.append(&older), Verdict::Refused(Refusal::Evicted));
        assert_eq!(machine.order.incarnations(), [(NodeId(8), Incarnation(1))]);
        let newer = Request { incarnation: INCARNATION.0 + 1, ..request(1, &[], &[5]) };
        assert_matches!(machine.append(&newer), Verdict::Ordered(_));
    }
}

#[test]
fn appends_of_a_root_below_the_safe_point_are_refused_as_soon_as_it_has_moved() {
    let mut machine = Machine::new();
    for local in 1..=9 {
        machine.append(&request(local, &[], &[5]));
    }

    let root_gone = Verdict::Refused(Refusal::RootGone { safe_point: SeqNum(6) });
    let from_old_root = |local| Request { horizon: SeqNum(5), ..request(local, &[], &[5]) };
    assert_matches!(machine.append(&from_old_root(10)), Verdict::Ordered(_));

    let record = machine.order.move_safe_point(0, point(6, 0), &mut machine.window).unwrap();
    let again = machine.order.move_safe_point(0, point(6, 0), &mut machine.window);
    assert_eq!(again, None, "the safe point is there already");
    assert_eq!(machine.append(&from_old_root(11)), root_gone, "although it is not committed");
    assert_eq!(machine.order.committed_safe_point(), point(0, 0), "no node acts on it yet");

    machine.order.note_committed(record);
    assert_eq!(machine.order.committed_safe_point(), point(6, 0));
    assert_eq!(machine.append(&from_old_root(12)), root_gone);

    // An append of a root is also refused if one of its conditions names a position below the safe point.
    let old_condition = request(12, &[nothing_after(7, 5)], &[5]);
    let from_root = Request { horizon: SeqNum(6), ..old_condition.clone() };
    assert_eq!(machine.append(&from_root), root_gone);
    assert_matches!(machine.append(&old_condition), Verdict::Ordered(_), "it has no root");

    let new_condition = request(13, &[nothing_after(7, 6)], &[5]);
    let from_root = Request { horizon: SeqNum(6), ..new_condition };
    assert_matches!(machine.append(&from_root), Verdict::Ordered(_));
}

#[test]
fn a_new_epoch_refuses_roots_below_the_safe_point_that_is_in_the_log() {
    let mut machine = Machine::new();
    for local in 1..=9 {
        machine.append(&request(local, &[], &[5]));
    }

    let record = machine.order.move_safe_point(0, point(6, 0), &mut machine.window).unwrap();
    machine.order.note_committed(record);

    // The opening record of the new epoch is not committed yet.
    let mut next_epoch = Machine::from_log(2, &machine.log(SeqNum(1)));
    let from_old_root = Request { horizon: SeqNum(5), ..request(10, &[], &[5]) };
    let root_gone = Verdict::Refused(Refusal::RootGone { safe_point: SeqNum(6) });
    assert_eq!(next_epoch.append(&from_old_root), root_gone);

    let from_new_root = Request { horizon: SeqNum(6), ..request(10, &[], &[5]) };
    assert_matches!(next_epoch.append(&from_new_root), Verdict::Ordered(_));
}

#[test]
fn places_in_a_tag_are_the_same_for_a_machine_that_has_only_the_trimmed_log() {
    let mut machine = Machine::new();
    for local in 1..=9 {
        machine.append(&request(local, &[], &[5]));
    }

    let record = machine.order.move_safe_point(0, point(7, 5), &mut machine.window).unwrap();
    machine.order.note_committed(record);
    while machine.order.forget_trimmed(1) {}
    assert_eq!(machine.order.table_sizes(), TableSizes { tags: 1, places: 5 });

    let mut next_epoch = Machine::from_log(2, &machine.log(SeqNum(6)));
    for machine in [&mut machine, &mut next_epoch] {
        let taken = machine.append(&request(10, &[length(5, 8)], &[5]));
        assert_eq!(taken, conflict(0, 10));
        let free = machine.append(&request(10, &[length(5, 9)], &[5]));
        assert_matches!(free, Verdict::Ordered(_));
        let trimmed = machine.append(&request(11, &[length(5, 1)], &[5]));
        assert_eq!(trimmed, Verdict::Refused(Refusal::RootGone { safe_point: SeqNum(7) }));
    }
}

#[test]
fn a_wide_record_may_take_a_sixteenth_of_the_places() {
    let mut machine = Machine::new();
    machine.order.limit_places(1600);
    let tags = Vec::from_iter(1..=101);
    assert_eq!(machine.append(&request(1, &[], &tags)), Verdict::Refused(Refusal::Invalid));
    assert_matches!(machine.append(&request(2, &[], &tags[1..])), Verdict::Ordered(_));
}

#[test]
fn a_tag_begins_again_at_0_once_all_of_its_records_are_trimmed() {
    let mut machine = Machine::new();
    for local in 1..=3 {
        machine.append(&request(local, &[], &[5]));
    }
    machine.append(&request(4, &[], &[6]));

    // Record 4, the last one of tag 5, is not trimmed yet.
    machine.order.move_safe_point(0, point(5, 3), &mut machine.window);
    let root_gone = Verdict::Refused(Refusal::RootGone { safe_point: SeqNum(5) });
    assert_eq!(machine.append(&request(5, &[length(5, 0)], &[5])), root_gone);

    machine.order.move_safe_point(0, point(5, 4), &mut machine.window);
    // The result is the same, however many of the trimmed records the next epoch still finds in the log.
    let log = machine.log(SeqNum(1));
    for skipped in [0, 1, 4] {
        let mut next_epoch = Machine::from_log(2, &log[skipped..]);
        let first = next_epoch.append(&request(6, &[length(5, 0), length(6, 1)], &[5]));
        assert_eq!(first, Verdict::Ordered(SeqNum(9)), "without the first {skipped} records");
        assert_eq!(next_epoch.append(&request(7, &[length(5, 0)], &[5])), conflict(0, 9));
    }
}

#[test]
fn an_evicted_engine_can_append_nothing_even_if_its_eviction_is_trimmed() {
    let mut machine = Machine::new();
    let heir = NodeId(8);
    let evict =
        Evict { engine: ENGINE, incarnation: INCARNATION, heirs: vec![(heir, Incarnation(1))] };
    let evicted_at = machine.order.evict(0, &evict, &mut machine.window);
    machine.append(&Request { engine: heir.0, incarnation: 1, ..request(1, &[], &[5]) });
    machine.order.move_safe_point(0, point(3, 2), &mut machine.window);

    // The next epoch does not know that the engine was evicted. So it asks the engine to send the append
    // again. By then, the engine has applied the eviction, and has ended this incarnation.
    let mut next_epoch = Machine::from_log(2, &machine.log(SeqNum(3)));
    let send_again = Verdict::Refused(Refusal::Overloaded);
    let append = request(1, &[], &[5]);
    assert_eq!(next_epoch.append(&append), send_again);
    assert!(!next_epoch.order.admit(ENGINE, INCARNATION, evicted_at.prev()));
    assert_eq!(next_epoch.append(&append), send_again);

    // Once the engine has applied its eviction, it begins a new incarnation, which may append.
    let later = Incarnation(INCARNATION.0 + 1);
    assert!(next_epoch.order.admit(ENGINE, later, evicted_at));
    let append = Request { incarnation: later.0, ..append };
    assert_matches!(next_epoch.append(&append), Verdict::Ordered(_));
}

#[test]
fn evicted_engines_are_forgotten_when_there_are_many_and_still_can_append_nothing() {
    let mut machine = Machine::new();
    let last = u32::try_from(ENGINES_KEPT).unwrap();
    let heir = (NodeId(1), Incarnation(1));
    for engine in 2..=last {
        let (engine, incarnation) = (NodeId(engine), Incarnation(1));
        assert!(machine.order.admit(engine, incarnation, SeqNum::ZERO));
        let evict = Evict { engine, incarnation, heirs: vec![heir] };
        machine.order.evict(0, &evict, &mut machine.window);
    }

    // Engine 2 was evicted first, but its Evict record is not trimmed.
    let append_of = |engine| Request { engine, incarnation: 1, ..request(1, &[], &[]) };
    assert!(machine.order.admit(NodeId(last + 1), Incarnation(1), SeqNum::ZERO));
    assert_eq!(machine.append(&append_of(2)), Verdict::Refused(Refusal::Evicted));

    // Now it is trimmed, and engine 2 is forgotten.
    let record = machine.order.move_safe_point(0, point(9, 8), &mut machine.window).unwrap();
    machine.order.note_committed(record);
    assert!(machine.order.admit(NodeId(last + 2), Incarnation(1), record));
    assert_eq!(machine.append(&append_of(2)), Verdict::Refused(Refusal::Overloaded));
    assert!(!machine.order.admit(NodeId(2), Incarnation(1), SeqNum(1)));
    assert_eq!(machine.append(&append_of(3)), Verdict::Refused(Refusal::Evicted));
}

#[test]
fn the_time_in_the_log_does_not_go_back_with_the_clock() {
    let mut machine = Machine::new();
    machine.order.move_safe_point(50, point(1, 0), &mut machine.window);
    machine.append(&request(1, &[], &[5]));

    let mut next_epoch = Machine::from_log(2, &machine.log(SeqNum(1)));
    next_epoch.append(&request(2, &[], &[5]));
    assert_eq!(timestamps(&next_epoch.log(SeqNum(1))), [0, 50, 50, 50, 50]);
}

fn timestamps(log: &[Vec<u8>]) -> Vec<u64> {
    log.iter().map(|bytes| RecordRef::parse(bytes).unwrap().time_ns()).collect()
}

#[test]
fn after_a_clock_that_was_days_ahead_the_time_in_the_log_is_right_again() {
    const DAY_NS: u64 = 86_400_000_000_000;
    let mut machine = Machine::new();
    let clock = [DAY_NS, 11 * DAY_NS, DAY_NS + 5, DAY_NS + 4];
    for (now_ns, safe_point) in clock.into_iter().zip(1..) {
        machine.order.move_safe_point(now_ns, point(safe_point, 0), &mut machine.window);
    }

    let times = timestamps(&machine.log(SeqNum(2)));
    assert_eq!(times, [DAY_NS, 11 * DAY_NS, DAY_NS + 5, DAY_NS + 5]);
}

#[test]
fn an_append_is_refused_while_the_window_is_full_and_ordered_later() {
    let mut machine = Machine::new();
    machine.window = Window::new(0, SeqNum(2));
    let payload = vec![0; 200 * 1024];
    let append = |local| halfmoon_wire::Append {
        local: LocalId(local),
        kind: RecordKind::Data,
        horizon: SeqNum::MAX,
        conditions: vec![],
        tags: vec![Tag(1)],
        payload: &payload,
    };

    let send = |machine: &mut Machine, local| {
        let bytes = Message::Append { epoch: Epoch(1), append: append(local) }.to_bytes();
        let view = append_views(&bytes).unwrap().next().unwrap().unwrap().1;
        machine.order.append(0, ENGINE, INCARNATION, &view, &mut machine.window)
    };
    let mut local = 1;
    while matches!(send(&mut machine, local), Verdict::Ordered(_)) {
        local += 1;
    }
    assert_eq!(send(&mut machine, local), Verdict::Refused(Refusal::Overloaded));

    machine.window.release(machine.order.tail());
    assert_matches!(send(&mut machine, local), Verdict::Ordered(_));
}

#[test]
fn when_no_place_is_left_only_appends_without_tags_are_ordered() {
    let mut machine = Machine::new();
    machine.order.limit_places(3);
    assert_matches!(machine.append(&request(1, &[], &[5, 6])), Verdict::Ordered(_));

    let no_room = Verdict::Refused(Refusal::Overloaded);
    assert_eq!(machine.append(&request(2, &[], &[5, 7])), no_room, "there is room for one place");
    assert_matches!(machine.append(&request(3, &[], &[5])), Verdict::Ordered(_));
    assert_eq!(machine.append(&request(4, &[], &[5])), no_room);
    assert_eq!(machine.append(&request(3, &[], &[5])), Verdict::Duplicate);
    assert_matches!(machine.append(&request(4, &[], &[])), Verdict::Ordered(_));

    let mut next_epoch = Machine::from_log(2, &machine.log(SeqNum(1)));
    next_epoch.order.limit_places(3);
    assert_eq!(
        next_epoch.append(&request(2, &[], &[5, 7])),
        no_room,
        "the places of the log count"
    );
}

#[test]
fn a_damaged_log_is_not_replayed() {
    let mut machine = Machine::from_log(4, &[]);
    machine.append(&request(1, &[], &[5]));
    machine.append(&request(2, &[], &[5]));
    let log = machine.log(SeqNum(1));
    let record = |index: usize| RecordRef::parse(&log[index]).unwrap();

    let mut order = Order::new(Epoch(5));
    order.replay(&record(0)).unwrap();
    let error = order.replay(&record(2)).unwrap_err();
    assert_matches!(error, ReplayError::NotContiguous { expected: SeqNum(2), .. }, "{error}");

    let error = Order::new(Epoch(4)).replay(&record(0)).unwrap_err();
    assert_matches!(error, ReplayError::EpochWentBack { .. }, "the record is of epoch 4: {error}");
}

#[test]
fn an_append_follows_another_one_only_if_that_is_the_last_of_its_tag() {
    let request = |local, conditions: &[_], tags: &[_]| Request {
        horizon: SeqNum(1),
        ..request(local, conditions, tags)
    };
    let mut machine = Machine::new();
    machine.append(&request(1, &[], &[7]));
    assert_eq!(machine.append(&request(2, &[last_is(7, 1)], &[7])), Verdict::Ordered(SeqNum(3)));
    assert_eq!(machine.append(&request(3, &[last_is(7, 1)], &[7])), conflict(0, 3));
    // Append 3 was refused, so none can follow it.
    assert_eq!(machine.append(&request(4, &[last_is(7, 3)], &[7])), conflict(0, 3));

    machine.append(&Request { engine: 2, ..request(2, &[], &[7]) });
    assert_eq!(machine.append(&request(5, &[last_is(7, 2)], &[7])), conflict(0, 4));
}

#[test]
fn each_planted_bug_is_found() {
    let follows: fn() = an_append_follows_another_one_only_if_that_is_the_last_of_its_tag;
    use halfmoon_wire::broken::assert_found;
    assert_found(&[
        (
            "StartUncommitted",
            appends_of_a_root_below_the_safe_point_are_refused_as_soon_as_it_has_moved,
        ),
        ("PredecessorOnlyLogged", follows),
        ("AnyOwnPredecessor", follows),
        ("EvictedReturns", an_evicted_engine_can_append_nothing_even_if_its_eviction_is_trimmed),
    ]);
}
