//! Tests of the fuzzer, and the fuzzing of the decoders in `halfmoon-protocol`. In that package, counting
//! allocations would slow the exhaustive tests down.

use halfmoon_protocol::history_encoded_again;
use halfmoon_protocol::reservations::Reservations;
use halfmoon_wire::{
    Epoch, NewRecord, NodeId, Origin, Reader, RecordKind, RecordRef, SeqNum, Tag, TagPlace, Writer,
    tag,
};

use super::*;

fn record(tag: Tag, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(1),
        epoch: Epoch(1),
        time_ns: 7,
        origin: Origin { engine: NodeId(2), ..Origin::default() },
        horizon: SeqNum::ZERO,
        kind: RecordKind::Data,
        tags: &[TagPlace::new(tag, 0)],
        payload,
    }
    .encode(&mut bytes);
    bytes
}

fn repair_records(case: &mut Case) {
    case.iter_mut().for_each(repair_record);
}

/// Fuzzes a decoder of the payload of a record. The sample has a field with its length.
fn fuzz_payload(decode: fn(&[u8])) {
    let samples = vec![vec![record(Tag(1), b"\x03\0\0\0abc")]];
    let fuzzer = Fuzzer { repair: repair_records, ..Fuzzer::new("a planted bug", samples) };
    fuzzer.run(|case| RecordRef::parse(&case[0]).map(|record| decode(record.payload())).is_ok());
}

#[test]
#[should_panic(expected = "a long field")]
fn a_panic_behind_a_checksum_and_a_length_is_found() {
    fuzz_payload(|payload| {
        let field = Reader::new(payload, "field").bytes(usize::MAX).unwrap_or_default();
        assert!(field.len() < 1024, "a long field");
    });
}

#[test]
#[should_panic(expected = "bytes were allocated")]
fn a_decoder_that_trusts_a_length_is_found() {
    fuzz_payload(|payload| {
        let len = Reader::new(payload, "field").count(16 << 20).unwrap_or(0);
        std::hint::black_box(Vec::<u8>::with_capacity(len));
    });
}

#[test]
fn histories_of_checkpoints_survive_fuzzing() {
    let mut history = Vec::new();
    let mut out = Writer(&mut history);
    out.u8(2).u32(4).u32(2).u64(9);
    // The earlier checkpoints, the steps, the times, the reads and the calls.
    out.u32(2).u8(1).u32(1).u8(2).u32(3);
    out.u32(2).bytes(b"step").bytes(b"");
    out.u32(1).u32(5).u64(9);
    out.u32(2).u32(1).text("t").bytes(b"a").u8(0).u32(1).text("t").bytes(b"b").u8(1).bytes(b"v");
    out.u32(1).u32(3).bytes(b"done");

    Fuzzer::new("histories", vec![vec![history]]).run(|case| {
        let Some(again) = history_encoded_again(&case[0]) else { return false };
        assert_eq!(history_encoded_again(&again), Some(again));
        true
    });
}

#[test]
fn claims_survive_fuzzing() {
    let claim = |steps, objects: [u64; 2]| {
        let mut payload = Vec::new();
        Writer(&mut payload).u64(steps).u64(3).u32(2).u64(objects[0]).u64(objects[1]);
        record(tag::claims(), &payload)
    };
    let step = |steps| record(Tag(steps), b"");
    let sample = vec![claim(7, [1, 2]), claim(8, [2, 3]), step(7), claim(9, [1, 3]), step(9)];

    Fuzzer { repair: repair_records, ..Fuzzer::new("claims", vec![sample]) }.run(|case| {
        let mut reservations = Reservations::new(NodeId(1), halfmoon_wire::Incarnation(1));
        (0..).zip(case).all(|(now_ns, bytes)| {
            let record = RecordRef::parse(bytes);
            record.and_then(|record| reservations.apply(record, now_ns)).is_ok()
        })
    });
}
