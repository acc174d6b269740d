//! Measures how long an engine's thread works on one append, from its submission to its answer:
//! `cargo run --release -p halfmoon-index --example rate`.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::disallowed_methods, reason = "a tool")]

use std::time::Instant;

use halfmoon_index::{AppliedLog, Limits, NewAppend, Submissions};
use halfmoon_wire::{
    Epoch, EpochStart, Incarnation, Message, NewRecord, NodeId, Open, Origin, RecordKind, SeqNum,
    Tag, TagPlace,
};

/// How many appends are sent at a time.
const BATCH: u64 = 128;
/// The number of appends in all.
const APPENDS: u64 = 1_000_000;
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn main() {
    let (engine, incarnation, epoch) = (NodeId(9), Incarnation(1), Epoch(1));
    let mut applied_log = AppliedLog::new(Limits::default());
    applied_log.enter(EpochStart { epoch, first: SeqNum(1) }, SeqNum::ZERO, &MEMBERS).unwrap();
    let mut submissions = Submissions::new(engine, incarnation);
    submissions.enter(epoch);

    // The stream begins with the epoch's opening record.
    let mut stream = Vec::new();
    let mut record = NewRecord {
        seq: SeqNum(1),
        epoch,
        time_ns: 0,
        origin: Origin::default(),
        horizon: SeqNum::MAX,
        kind: RecordKind::Open,
        tags: &[],
        payload: &Open { members: MEMBERS.to_vec() }.to_bytes(),
    };
    record.encode(&mut stream);
    applied_log.extend(epoch, SeqNum(1), &stream).unwrap();
    record.kind = RecordKind::Data;

    let payload = [7; 256];
    let (mut submitted, mut answered, mut sequencer_ns) = (0, 0, 0);
    let begin = Instant::now();
    while answered < APPENDS {
        for token in 0..BATCH {
            let tags = [Tag((1 << 40) + submitted), Tag(3)];
            let append =
                NewAppend { horizon: SeqNum(1), conditions: &[], tags: &tags, payload: &payload };
            submissions.submit(token, &append).unwrap();
            submitted += 1;
        }

        // Two of three members have flushed the stream so far, so it is committed.
        applied_log.watermark(epoch, NodeId(1), record.seq);
        applied_log.watermark(epoch, NodeId(2), record.seq);
        applied_log.apply(usize::MAX, |record| submissions.applied(record)).unwrap();
        submissions.opened();

        // This is the sequencer's work, whose time does not count.
        let since = Instant::now();
        stream.clear();
        let first = record.seq.next();
        while let Some(bytes) = submissions.next_to_send(0, 0) {
            let Message::Append { append, .. } = Message::parse(bytes).unwrap() else { return };
            record.seq = record.seq.next();
            record.origin = Origin { engine, incarnation, local: append.local };
            // The first tag is new, and every append has the second one.
            let tags = [
                TagPlace::new(append.tags[0], 0),
                TagPlace::new(append.tags[1], append.local.0 - 1),
            ];
            NewRecord { tags: &tags, payload: append.payload, ..record }.encode(&mut stream);
            submissions.sent();
        }
        sequencer_ns += since.elapsed().as_nanos();

        applied_log.extend(epoch, first, &stream).unwrap();
        applied_log.trim_cache();
        while submissions.poll_answer().is_some() {
            answered += 1;
        }
    }

    let engine_ns = begin.elapsed().as_nanos() - sequencer_ns;
    let each_ns = engine_ns / u128::from(APPENDS);
    println!("{each_ns} ns per append on the engine's side, {BATCH} at a time, 256 B");
}
