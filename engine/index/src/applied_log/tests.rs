//! The tests write a log as a list of records: `open(1, 1)` opens epoch 1 at position 1, and `data(2, 1)` is
//! a record of that epoch at position 2.

use std::assert_matches;

use halfmoon_wire::{Incarnation, LocalId, NewRecord, Open, Origin, Tag, TagPlace};

use super::*;

const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A record of a test's log.
struct TestRecord {
    seq: u64,
    epoch: u64,
    kind: RecordKind,
    payload: Vec<u8>,
    tags: Vec<TagPlace>,
}

/// An engine's record.
fn data(seq: u64, epoch: u64) -> TestRecord {
    TestRecord { seq, epoch, kind: RecordKind::Data, payload: vec![7], tags: Vec::new() }
}

/// The opening record of an epoch.
fn open(seq: u64, epoch: u64) -> TestRecord {
    let payload = Open { members: MEMBERS.to_vec() }.to_bytes();
    TestRecord { seq, epoch, kind: RecordKind::Open, payload, tags: Vec::new() }
}

/// The bytes of records, one after another.
fn bytes(records: &[TestRecord]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        NewRecord {
            seq: SeqNum(record.seq),
            epoch: Epoch(record.epoch),
            time_ns: 0,
            origin: Origin {
                engine: NodeId(9),
                incarnation: Incarnation(1),
                local: LocalId(record.seq),
            },
            horizon: SeqNum::MAX,
            kind: record.kind,
            tags: &record.tags,
            payload: &record.payload,
        }
        .encode(&mut bytes);
    }

    bytes
}

/// The start of an epoch whose opening record is at `first`.
fn start(epoch: u64, first: u64) -> EpochStart {
    EpochStart { epoch: Epoch(epoch), first: SeqNum(first) }
}

/// An applied log that has just entered an epoch.
fn entered(epoch: u64, opening: u64) -> AppliedLog {
    let mut applied_log = AppliedLog::new(Limits::default());
    applied_log.enter(start(epoch, opening), SeqNum(0), &MEMBERS).unwrap();
    applied_log
}

/// Gives records of the log of an epoch to the applied log.
fn extend(
    applied_log: &mut AppliedLog,
    epoch: u64,
    records: &[TestRecord],
) -> Result<(), StreamError> {
    let first = records.first().map_or(0, |record| record.seq);
    applied_log.extend(Epoch(epoch), SeqNum(first), &bytes(records))
}

/// Commits the log of an epoch up to `seq`: two of three members have flushed it.
fn commit(applied_log: &mut AppliedLog, epoch: u64, seq: u64) {
    applied_log.watermark(Epoch(epoch), NodeId(1), SeqNum(seq));
    applied_log.watermark(Epoch(epoch), NodeId(3), SeqNum(seq));
}

/// Applies all that is committed. Returns the position and the epoch of each record.
fn apply(applied_log: &mut AppliedLog) -> Vec<(u64, u64)> {
    let mut seen = Vec::new();
    applied_log.apply(usize::MAX, |record| seen.push((record.seq().0, record.epoch().0))).unwrap();
    seen
}

#[test]
fn nothing_is_seen_before_it_is_committed() {
    let mut applied_log = entered(1, 1);
    extend(&mut applied_log, 1, &[open(1, 1), data(2, 1), data(3, 1)]).unwrap();
    assert_eq!(apply(&mut applied_log), []);
    assert!(applied_log.record(SeqNum(1)).is_none());

    commit(&mut applied_log, 1, 2);
    assert_eq!(apply(&mut applied_log), [(1, 1), (2, 1)]);
    assert!(applied_log.is_open());
    assert!(applied_log.record(SeqNum(2)).is_some());
    assert!(applied_log.record(SeqNum(3)).is_none());
    assert_eq!(applied_log.next_needed(), SeqNum(4));
}

#[test]
fn a_watermark_beyond_the_last_record_commits_all_that_are_here() {
    let mut applied_log = entered(1, 1);
    commit(&mut applied_log, 1, 9);
    extend(&mut applied_log, 1, &[open(1, 1), data(2, 1)]).unwrap();
    assert_eq!(apply(&mut applied_log).len(), 2);
    extend(&mut applied_log, 1, &[data(3, 1)]).unwrap();
    assert_eq!(apply(&mut applied_log), [(3, 1)]);
}

#[test]
fn a_new_epoch_replaces_the_records_that_were_held_back() {
    let mut applied_log = entered(1, 1);
    extend(&mut applied_log, 1, &[open(1, 1), data(2, 1), data(3, 1), data(4, 1)]).unwrap();
    commit(&mut applied_log, 1, 2);
    apply(&mut applied_log);

    // The log of epoch 2 has the record at 3, and not the one at 4.
    assert_eq!(applied_log.enter(start(2, 4), SeqNum(0), &MEMBERS), Ok(Entered::New));
    assert_eq!(applied_log.next_needed(), SeqNum(3));
    assert_eq!(applied_log.held_bytes(), 0);

    commit(&mut applied_log, 2, 4);
    assert_eq!(apply(&mut applied_log), [], "what was held back in epoch 1 counts for nothing");
    extend(&mut applied_log, 2, &[data(3, 1), open(4, 2), data(5, 2)]).unwrap();
    assert_eq!(apply(&mut applied_log), [(3, 1), (4, 2)]);
}

#[test]
fn entering_the_same_epoch_again_keeps_what_is_held_back() {
    let mut applied_log = entered(1, 1);
    extend(&mut applied_log, 1, &[open(1, 1), data(2, 1)]).unwrap();
    assert_eq!(applied_log.enter(start(1, 1), SeqNum(0), &MEMBERS), Ok(Entered::Again));
    assert_eq!(applied_log.next_needed(), SeqNum(3));
    commit(&mut applied_log, 1, 2);
    assert_eq!(apply(&mut applied_log).len(), 2);
}

#[test]
fn an_old_epoch_is_not_entered_and_its_stream_is_refused() {
    let mut applied_log = entered(3, 1);
    let old = EnterError::Old { current: Epoch(3), found: Epoch(2) };
    assert_eq!(applied_log.enter(start(2, 1), SeqNum(0), &MEMBERS), Err(old));
    let error = extend(&mut applied_log, 2, &[open(1, 2)]).unwrap_err();
    assert_eq!(error, StreamError::OtherEpoch { current: Epoch(3), found: Epoch(2) });
}

#[test]
fn an_epoch_that_begins_within_the_applied_log_is_refused() {
    let mut applied_log = entered(1, 1);
    extend(&mut applied_log, 1, &[open(1, 1), data(2, 1)]).unwrap();
    commit(&mut applied_log, 1, 2);
    apply(&mut applied_log);

    let error = applied_log.enter(start(2, 2), SeqNum(0), &MEMBERS).unwrap_err();
    assert_matches!(error, EnterError::Diverged { .. }, "{error}");
    let error = applied_log.enter(start(1, 2), SeqNum(0), &MEMBERS).unwrap_err();
    assert_matches!(error, EnterError::Diverged { .. }, "{error}");
}

#[test]
fn a_gap_a_wrong_epoch_and_a_missing_opening_are_refused() {
    let mut applied_log = entered(2, 3);
    extend(&mut applied_log, 2, &[data(1, 1)]).unwrap();

    // The record at 2 comes next, and is of epoch 1.
    let error = extend(&mut applied_log, 2, &[open(3, 2)]).unwrap_err();
    assert_eq!(error, StreamError::Gap { expected: SeqNum(2), found: SeqNum(3) });
    let error = extend(&mut applied_log, 2, &[data(2, 2)]).unwrap_err();
    assert_eq!(error, StreamError::WrongEpoch { seq: SeqNum(2), found: Epoch(2) });
    extend(&mut applied_log, 2, &[data(2, 1)]).unwrap();

    // The opening record of epoch 2 comes next.
    let error = extend(&mut applied_log, 2, &[data(3, 2)]).unwrap_err();
    assert_eq!(error, StreamError::MisplacedOpening { seq: SeqNum(3) });
    let error = extend(&mut applied_log, 2, &[data(3, 1)]).unwrap_err();
    assert_eq!(error, StreamError::WrongEpoch { seq: SeqNum(3), found: Epoch(1) });
    extend(&mut applied_log, 2, &[open(3, 2)]).unwrap();

    // Another record of epoch 2 comes next.
    let error = extend(&mut applied_log, 2, &[open(4, 2)]).unwrap_err();
    assert_eq!(error, StreamError::MisplacedOpening { seq: SeqNum(4) });
    let error = applied_log.extend(Epoch(2), SeqNum(4), &bytes(&[data(5, 2)])).unwrap_err();
    assert_eq!(error, StreamError::Gap { expected: SeqNum(4), found: SeqNum(5) });
}

#[test]
fn records_that_the_applied_log_has_already_are_skipped() {
    let mut applied_log = entered(1, 1);
    extend(&mut applied_log, 1, &[open(1, 1), data(2, 1)]).unwrap();
    extend(&mut applied_log, 1, &[data(2, 1), data(3, 1)]).unwrap();
    assert_eq!(applied_log.next_needed(), SeqNum(4));
}

#[test]
fn a_damaged_record_is_refused_and_those_before_it_are_kept() {
    let mut applied_log = entered(1, 1);
    let mut stream = bytes(&[open(1, 1), data(2, 1)]);
    let last = stream.len() - 8;
    stream[last] ^= 1;
    let error = applied_log.extend(Epoch(1), SeqNum(1), &stream).unwrap_err();
    assert_matches!(error, StreamError::Corrupt(DecodeError::Checksum { .. }), "{error}");
    assert_eq!(applied_log.next_needed(), SeqNum(2));
}

#[test]
fn records_beyond_the_limit_are_refused_until_others_are_applied() {
    let mut applied_log = AppliedLog::new(Limits { held_bytes: 200, ..Limits::default() });
    applied_log.enter(start(1, 1), SeqNum(0), &MEMBERS).unwrap();
    let error = extend(&mut applied_log, 1, &[open(1, 1), data(2, 1), data(3, 1)]).unwrap_err();
    assert_matches!(error, StreamError::HeldFull { .. }, "{error}");

    commit(&mut applied_log, 1, 9);
    apply(&mut applied_log);
    let wanted = applied_log.next_needed().0;
    extend(&mut applied_log, 1, &[data(wanted, 1)]).unwrap();
}

#[test]
fn the_safe_point_moves_when_its_record_is_applied() {
    let mut applied_log = entered(1, 1);
    let payload = SafePoint::new(SeqNum(1), SeqNum::ZERO).to_bytes();
    let moved = TestRecord {
        seq: 2,
        epoch: 1,
        kind: RecordKind::SafePoint,
        payload: payload.to_vec(),
        tags: Vec::new(),
    };

    extend(&mut applied_log, 1, &[open(1, 1), moved]).unwrap();
    assert_eq!(applied_log.safe_point(), SeqNum(0));
    commit(&mut applied_log, 1, 2);
    apply(&mut applied_log);
    assert_eq!(applied_log.safe_point(), SeqNum(1));
}

/// The record of a new safe point. It trims the log up to `start`.
fn safe_point_record(seq: u64, safe_point: u64, start: u64) -> TestRecord {
    let point = SafePoint::new(SeqNum(safe_point), SeqNum(start));
    TestRecord { kind: RecordKind::SafePoint, payload: point.to_bytes(), ..data(seq, 1) }
}

/// A record with this place in the tag 4.
fn tagged(seq: u64, place: u64) -> TestRecord {
    TestRecord { tags: vec![TagPlace::new(Tag(4), place)], ..data(seq, 1) }
}

#[test]
fn a_tag_begins_anew_once_all_of_it_is_trimmed_and_its_records_are_still_found() {
    let mut applied_log = entered(1, 1);
    let log = [open(1, 1), tagged(2, 0), tagged(3, 1), safe_point_record(4, 4, 3), tagged(5, 0)];
    extend(&mut applied_log, 1, &log).unwrap();
    commit(&mut applied_log, 1, 4);
    apply(&mut applied_log);
    assert_eq!(applied_log.tags().len(Tag(4)), 0, "the next record of the tag gets the place 0");
    assert_eq!(applied_log.tags().seqs(Tag(4)), [SeqNum(2), SeqNum(3)]);

    commit(&mut applied_log, 1, 5);
    apply(&mut applied_log);
    assert_eq!(applied_log.tags().seqs(Tag(4)), [SeqNum(5)]);
    assert_eq!(applied_log.tags().at(Tag(4), 0), Some(SeqNum(5)));
    assert_eq!(applied_log.tags().read_prev(Tag(4), SeqNum(4)), Ok(Some(SeqNum(3))));
    assert_eq!(
        (applied_log.tags().log_start(), applied_log.tags().index_start()),
        (SeqNum(3), SeqNum(0))
    );
    assert_eq!(applied_log.stats().records, 2);

    // The tag has begun anew with the record at 5, so the next record must get the place 1.
    extend(&mut applied_log, 1, &[tagged(6, 0)]).unwrap();
    commit(&mut applied_log, 1, 6);
    let error = applied_log.apply(usize::MAX, |_| {}).unwrap_err();
    assert_matches!(error, ApplyError::Tag(TagError { expected: 1, found: 0, .. }), "{error}");
}

#[test]
fn an_applied_log_that_has_applied_nothing_begins_where_the_log_does() {
    let mut applied_log = AppliedLog::new(Limits::default());
    applied_log.enter(start(1, 1), SeqNum(70), &MEMBERS).unwrap();
    assert_eq!(
        (applied_log.next_needed(), applied_log.applied(), applied_log.is_open()),
        (SeqNum(71), SeqNum(70), true)
    );

    // As long as the applied log has applied nothing, the log may be trimmed further.
    assert!(applied_log.skip_trimmed(SeqNum(80)));
    assert_eq!(applied_log.tags().index_start(), SeqNum(80));

    extend(&mut applied_log, 1, &[tagged(81, 3), tagged(82, 4)]).unwrap();
    commit(&mut applied_log, 1, 81);
    assert_eq!(apply(&mut applied_log), [(81, 1)]);
    assert!(!applied_log.skip_trimmed(SeqNum(90)), "the next record is trimmed");
    assert_eq!(applied_log.next_needed(), SeqNum(83));
}

#[test]
fn a_record_that_skips_a_place_of_its_tag_stops_the_applied_log() {
    let mut applied_log = entered(1, 1);
    extend(&mut applied_log, 1, &[open(1, 1), tagged(2, 0), tagged(3, 2)]).unwrap();
    commit(&mut applied_log, 1, 3);
    let error = applied_log.apply(usize::MAX, |_| {}).unwrap_err();
    assert_matches!(error, ApplyError::Tag(TagError { expected: 1, found: 2, .. }), "{error}");
    assert_eq!(applied_log.applied(), SeqNum(2));
}

#[test]
fn the_cache_drops_applied_records_over_its_limit_and_none_that_are_held_back() {
    let mut applied_log =
        AppliedLog::new(Limits { cache_bytes: 2 << 20, held_bytes: 64 << 20, ..Limits::default() });
    applied_log.enter(start(1, 1), SeqNum(0), &MEMBERS).unwrap();
    extend(&mut applied_log, 1, &[open(1, 1)]).unwrap();
    for seq in 2..42 {
        extend(&mut applied_log, 1, &[TestRecord { payload: vec![1; 200_000], ..data(seq, 1) }])
            .unwrap();
    }

    applied_log.trim_cache();
    commit(&mut applied_log, 1, 30);
    assert_eq!(apply(&mut applied_log).len(), 30);

    applied_log.trim_cache();
    assert!(applied_log.record(SeqNum(1)).is_none());
    assert!(applied_log.record(SeqNum(30)).is_some());

    commit(&mut applied_log, 1, 41);
    assert_eq!(apply(&mut applied_log).len(), 11, "what is held back is never dropped");
}
