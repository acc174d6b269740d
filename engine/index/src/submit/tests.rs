//! Each test plays both sides: it submits appends, and gives their records or refusals back. An append is
//! named by its token and by its local id, which begins at 1.

use std::assert_matches;

use halfmoon_wire::{NewRecord, Origin, append_views};

use super::*;

const ENGINE: NodeId = NodeId(9);
const INCARNATION: Incarnation = Incarnation(2);

/// Submits an append.
fn append(submissions: &mut Submissions, token: u64) -> LocalId {
    let tags = [Tag(1)];
    let append =
        NewAppend { horizon: SeqNum(3), conditions: &[], tags: &tags, payload: b"payload" };
    submissions.submit(token, &append).unwrap()
}

/// Sends all appends that have to be sent. Returns the epoch and the local id of each.
fn send(submissions: &mut Submissions, now_ns: u64) -> Vec<(u64, u64)> {
    send_messages(submissions, now_ns, usize::MAX).concat()
}

/// Like [`send`], but keeps the messages apart. Each has at most `max_bytes`.
fn send_messages(
    submissions: &mut Submissions,
    now_ns: u64,
    max_bytes: usize,
) -> Vec<Vec<(u64, u64)>> {
    let mut messages = Vec::new();
    while let Some(bytes) = submissions.next_to_send(now_ns, max_bytes) {
        let appends = append_views(bytes).unwrap().map(Result::unwrap);
        messages.push(appends.map(|(epoch, append)| (epoch.0, append.local.0)).collect());
        submissions.sent();
    }
    messages
}

/// Applies the record of an append.
fn apply(
    submissions: &mut Submissions,
    seq: u64,
    engine: NodeId,
    incarnation: Incarnation,
    local: u64,
) {
    let origin = Origin { engine, incarnation, local: LocalId(local) };
    record(submissions, seq, origin, RecordKind::Data, b"");
}

/// Applies a record.
fn record(
    submissions: &mut Submissions,
    seq: u64,
    origin: Origin,
    kind: RecordKind,
    payload: &[u8],
) {
    let mut bytes = Vec::new();
    let (seq, horizon) = (SeqNum(seq), SeqNum::MAX);
    let epoch = Epoch(1);
    NewRecord { seq, epoch, time_ns: 0, origin, horizon, kind, tags: &[], payload }
        .encode(&mut bytes);
    submissions.applied(&RecordRef::parse(&bytes).unwrap());
}

/// Takes all answers: the token and the outcome of each append.
fn answers(submissions: &mut Submissions) -> Vec<(u64, Outcome)> {
    std::iter::from_fn(|| submissions.poll_answer().map(|answer| (answer.token, answer.outcome)))
        .collect()
}

/// An engine without appends, in an epoch that is open.
fn in_epoch(epoch: u64) -> Submissions {
    let mut submissions = Submissions::new(ENGINE, INCARNATION);
    submissions.enter(Epoch(epoch));
    submissions.opened();
    submissions
}

/// The refusal of an append that has lost to the record `winner`.
fn conflict(winner: u64) -> Refusal {
    Refusal::Conflict { condition: 0, winner: SeqNum(winner) }
}

#[test]
fn an_append_is_answered_by_its_own_record_alone() {
    let mut submissions = in_epoch(1);
    append(&mut submissions, 50);
    assert_eq!(send(&mut submissions, 0), [(1, 1)]);

    // Records of another engine, of an earlier incarnation, and of another append.
    apply(&mut submissions, 1, NodeId(8), INCARNATION, 1);
    apply(&mut submissions, 2, ENGINE, Incarnation(1), 1);
    apply(&mut submissions, 3, ENGINE, INCARNATION, 2);
    assert_eq!(answers(&mut submissions), []);

    apply(&mut submissions, 4, ENGINE, INCARNATION, 1);
    assert_eq!(answers(&mut submissions), [(50, Outcome::At(SeqNum(4)))]);
    assert_eq!(submissions.answered(), LocalId(1));

    // The same record once more.
    apply(&mut submissions, 5, ENGINE, INCARNATION, 1);
    assert_eq!(answers(&mut submissions), []);
    assert_eq!(submissions.unanswered(), 0);
}

#[test]
fn nothing_is_sent_before_the_epoch_is_open() {
    let mut submissions = Submissions::new(ENGINE, INCARNATION);
    append(&mut submissions, 50);
    assert_eq!(send(&mut submissions, 0), []);
    submissions.enter(Epoch(4));
    assert_eq!(send(&mut submissions, 0), []);
    submissions.opened();
    assert_eq!(send(&mut submissions, 0), [(4, 1)]);
    assert_eq!(send(&mut submissions, 0), []);
}

#[test]
fn a_new_epoch_gets_all_appends_that_the_log_lacks_in_order() {
    let mut submissions = in_epoch(1);
    for token in 0..4 {
        append(&mut submissions, token);
    }

    assert_eq!(send(&mut submissions, 0), [(1, 1), (1, 2), (1, 3), (1, 4)]);

    // Append 1 is refused, and append 3 is in the log of the new epoch. If the engine resent only the appends
    // after 3, it would lose appends 1 and 2.
    submissions.refused(Epoch(1), LocalId(1), conflict(9), 0);
    submissions.enter(Epoch(2));
    assert_eq!(send(&mut submissions, 0), []);

    apply(&mut submissions, 5, ENGINE, INCARNATION, 3);
    assert_eq!(submissions.answered(), LocalId(0), "appends 1 and 2 have no answer");
    append(&mut submissions, 4);
    submissions.opened();
    assert_eq!(send(&mut submissions, 0), [(2, 1), (2, 2), (2, 4), (2, 5)]);
}

#[test]
fn appends_without_a_refusal_are_sent_again_on_a_new_lane() {
    let mut submissions = in_epoch(1);
    for token in 0..3 {
        append(&mut submissions, token);
    }
    send(&mut submissions, 0);
    submissions.refused(Epoch(1), LocalId(2), conflict(9), 0);
    submissions.lane_lost();
    assert_eq!(send(&mut submissions, 0), [(1, 1), (1, 3)]);
}

#[test]
fn a_loser_is_answered_once_its_winner_is_applied() {
    let mut submissions = in_epoch(1);
    append(&mut submissions, 50);
    send(&mut submissions, 0);
    submissions.refused(Epoch(1), LocalId(1), conflict(9), 0);
    submissions.settle(SeqNum(8), SeqNum(0));
    assert_eq!(answers(&mut submissions), []);
    submissions.settle(SeqNum(9), SeqNum(0));
    assert_eq!(answers(&mut submissions), [(50, Outcome::Refused(conflict(9)))]);
}

#[test]
fn a_refusal_of_an_old_epoch_does_not_count() {
    let mut submissions = in_epoch(1);
    append(&mut submissions, 50);
    send(&mut submissions, 0);
    submissions.refused(Epoch(1), LocalId(1), conflict(9), 0);

    submissions.enter(Epoch(2));
    submissions.opened();
    submissions.settle(SeqNum(9), SeqNum(0));
    assert_eq!(answers(&mut submissions), []);
    assert_eq!(send(&mut submissions, 0), [(2, 1)]);

    submissions.refused(Epoch(1), LocalId(1), conflict(9), 0);
    submissions.refused(Epoch(1), LocalId(1), Refusal::Invalid, 0);
    submissions.settle(SeqNum(9), SeqNum(0));
    assert_eq!(
        answers(&mut submissions),
        [],
        "the refusals come from the sequencer of an old epoch"
    );

    apply(&mut submissions, 10, ENGINE, INCARNATION, 1);
    assert_eq!(answers(&mut submissions), [(50, Outcome::At(SeqNum(10)))]);
}

#[test]
fn a_conflict_without_a_winner_and_a_gap_are_answered_at_once() {
    let mut submissions = in_epoch(1);
    append(&mut submissions, 50);
    append(&mut submissions, 51);
    send(&mut submissions, 0);
    let gap = Refusal::Gap { condition: 0, length: 2 };
    submissions.refused(Epoch(1), LocalId(2), gap, 0);
    submissions.refused(Epoch(1), LocalId(1), conflict(0), 0);
    let expected = [(51, Outcome::Refused(gap)), (50, Outcome::Refused(conflict(0)))];
    assert_eq!(answers(&mut submissions), expected);
}

#[test]
fn a_refusal_waits_until_its_safe_point_is_applied() {
    let mut submissions = in_epoch(1);
    append(&mut submissions, 50);
    send(&mut submissions, 0);
    let gone = Refusal::RootGone { safe_point: SeqNum(7) };
    submissions.refused(Epoch(1), LocalId(1), gone, 0);
    submissions.settle(SeqNum(20), SeqNum(6));
    assert_eq!(answers(&mut submissions), []);
    submissions.settle(SeqNum(21), SeqNum(7));
    assert_eq!(answers(&mut submissions), [(50, Outcome::Refused(gone))]);
}

#[test]
fn an_append_that_was_refused_for_lack_of_room_is_sent_again_after_a_pause() {
    let mut submissions = in_epoch(1);
    append(&mut submissions, 50);
    send(&mut submissions, 100);
    submissions.refused(Epoch(1), LocalId(1), Refusal::Overloaded, 100);
    assert_eq!(answers(&mut submissions), []);

    assert_eq!(submissions.next_retry_ns(), Some(100 + PAUSE_FIRST_NS));
    assert_eq!(send(&mut submissions, 99 + PAUSE_FIRST_NS), []);
    assert_eq!(send(&mut submissions, 100 + PAUSE_FIRST_NS), [(1, 1)]);

    let mut now = 0;
    for _ in 0..20 {
        submissions.refused(Epoch(1), LocalId(1), Refusal::Overloaded, now);
        let at = submissions.next_retry_ns().unwrap();
        assert!(at - now <= PAUSE_MAX_NS);
        now = at;
        assert_eq!(send(&mut submissions, now), [(1, 1)]);
    }

    apply(&mut submissions, 4, ENGINE, INCARNATION, 1);
    assert_eq!(answers(&mut submissions).len(), 1);
    assert_eq!(submissions.next_to_send(u64::MAX, 0), None);
}

#[test]
fn waiting_appends_share_a_message_up_to_its_limit() {
    let mut submissions = in_epoch(1);
    for token in 1..=5 {
        append(&mut submissions, token);
    }

    // This message is not sent, so its append still waits afterwards.
    let append_bytes = submissions.next_to_send(0, 0).unwrap().len();
    let messages = send_messages(&mut submissions, 0, 2 * append_bytes);
    assert_eq!(messages, [vec![(1, 1), (1, 2)], vec![(1, 3), (1, 4)], vec![(1, 5)]]);
}

#[test]
fn a_message_that_is_sent_again_leaves_out_answered_and_paused_appends() {
    let mut submissions = in_epoch(1);
    for token in 1..=6 {
        append(&mut submissions, token);
    }
    send(&mut submissions, 0);
    apply(&mut submissions, 4, ENGINE, INCARNATION, 2);
    submissions.refused(Epoch(1), LocalId(4), Refusal::Overloaded, 0);

    submissions.lane_lost();
    let messages = send_messages(&mut submissions, 0, usize::MAX);
    assert_eq!(messages, [vec![(1, 1)], vec![(1, 3)], vec![(1, 5), (1, 6)]]);
    assert_eq!(send(&mut submissions, PAUSE_FIRST_NS), [(1, 4)]);
}

#[test]
fn an_eviction_refuses_all_appends_once_its_record_is_applied() {
    let mut submissions = in_epoch(1);
    append(&mut submissions, 50);
    append(&mut submissions, 51);
    send(&mut submissions, 0);
    submissions.refused(Epoch(1), LocalId(2), Refusal::Evicted, 0);
    submissions.settle(SeqNum(4), SeqNum(4));
    assert_eq!(answers(&mut submissions), [], "the record of the eviction may still be lost");

    let evict = |incarnation| Evict {
        engine: ENGINE,
        incarnation,
        heirs: vec![(NodeId(8), Incarnation(1))],
    };

    let origin = Origin::default();
    let earlier = evict(Incarnation(1)).to_bytes();
    record(&mut submissions, 5, origin, RecordKind::Evict, &earlier);
    assert!(!submissions.is_evicted());

    record(&mut submissions, 6, origin, RecordKind::Evict, &evict(INCARNATION).to_bytes());
    assert!(submissions.is_evicted());
    let refused = Outcome::Refused(Refusal::Evicted);
    assert_eq!(answers(&mut submissions), [(50, refused), (51, refused)]);

    let empty = NewAppend { horizon: SeqNum::MAX, conditions: &[], tags: &[], payload: b"" };
    assert_eq!(submissions.submit(52, &empty), Err(SubmitError::Evicted));
}

#[test]
fn appends_over_a_limit_are_refused_with_an_error() {
    let mut submissions = in_epoch(1);
    let horizon = SeqNum::MAX;
    let long = vec![0; limits::RECORD_MAX_BYTES];
    let append = NewAppend { horizon, conditions: &[], tags: &[], payload: &long };
    assert_matches!(submissions.submit(1, &append), Err(SubmitError::TooLarge { .. }));

    let tags = vec![Tag(1); limits::TAGS_MAX + 1];
    let append = NewAppend { horizon, conditions: &[], tags: &tags, payload: b"" };
    assert_matches!(submissions.submit(1, &append), Err(SubmitError::TooLarge { .. }));

    let append = NewAppend { horizon, conditions: &[], tags: &[], payload: b"" };
    for token in 0..IN_FLIGHT_MAX as u64 {
        submissions.submit(token, &append).unwrap();
    }

    assert_eq!(submissions.submit(0, &append), Err(SubmitError::Full));
    send(&mut submissions, 0);
    apply(&mut submissions, 1, ENGINE, INCARNATION, 1);
    assert!(submissions.submit(0, &append).is_ok());
}
