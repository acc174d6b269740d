//! Reads segments whose batches were changed, and have the right checksums again. Each piece of a case is a
//! batch without its padding.

use halfmoon_fuzz::{Case, Fuzzer, repair_checksums_of_records};

use super::*;

// The offsets of fields in the header of a batch.
const CRC: usize = 4;
const KIND: usize = 10;
const BODY_LEN: usize = 12;
const SEGMENT: usize = 24;
const NUMBER: usize = 32;
const PREVIOUS: usize = 80;

/// Small segments, so that a few batches fill several.
const SMALL: LogConfig = LogConfig { segment_bytes: 5 * BLOCK_BYTES as u64, ..CONFIG };

fn field(batch: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*batch[at..].first_chunk().unwrap())
}

fn is_start(batch: &[u8]) -> bool {
    batch[KIND..][..2] == (BatchKind::Start as u16).to_le_bytes()
}

/// Appends a record to a log.
fn append(log: &mut Log, epoch: Epoch, kind: RecordKind) {
    let (seq, mut bytes) = (log.accepted().end.next(), Vec::new());
    let payload = &SafePoint::new(seq.prev(), SeqNum::ZERO).to_bytes();
    let (origin, horizon, tags) = (Origin::default(), SeqNum::ZERO, &[]);
    NewRecord { seq, epoch, time_ns: 7, origin, horizon, kind, tags, payload }.encode(&mut bytes);
    if let Ok(checked) = log.accepted().check(&bytes) {
        log.append(epoch, checked, &bytes);
    }
}

/// Writes all that a log has accepted. Returns the batches.
fn write_all(log: &mut Log, buffer: &mut [u8]) -> Case {
    let mut batches = Vec::new();
    while let Some(write) = log.next_write(log.segment_wanted(), buffer) {
        let mut rest = &buffer[..write.len];
        while let Some(batch) = Batch::parse(SMALL.id, write.segment, rest) {
            batches.push(rest[..BATCH_HEADER_BYTES + batch.body.len()].to_vec());
            rest = &rest[batch.disk_bytes()..];
        }
        log.completed(write.number);
    }
    batches
}

/// A log with batches of all kinds, once whole and once without its first segment.
fn samples(buffer: &mut [u8]) -> Vec<Case> {
    let mut log = Log::resume(SMALL, Recovered::empty());
    log.promise(Epoch(1));
    append(&mut log, Epoch(1), RecordKind::Open);
    append(&mut log, Epoch(1), RecordKind::Data);
    log.promise(Epoch(2));
    log.cut(Epoch(2), SeqNum(1));
    append(&mut log, Epoch(2), RecordKind::SafePoint);
    log.trim(SeqNum(2));
    log.begin(SeqNum(9), EpochStart { epoch: Epoch(2), first: SeqNum(2) });
    append(&mut log, Epoch(3), RecordKind::Data);
    log.mark();

    let whole = write_all(&mut log, buffer);
    let second = whole.iter().skip(1).position(|batch| is_start(batch)).unwrap() + 1;
    vec![whole[second..].to_vec(), whole]
}

/// Makes a chain of the batches, which begins with whatever numbers the first one has.
fn repair(case: &mut Case) {
    let mut before: Option<(u64, u64, u32)> = None;
    for batch in case.iter_mut().filter(|batch| batch.len() >= BATCH_HEADER_BYTES) {
        if let Some((segment, number, crc)) = before {
            let segment = segment.wrapping_add(u64::from(is_start(batch)));
            batch[SEGMENT..][..8].copy_from_slice(&segment.to_le_bytes());
            batch[NUMBER..][..8].copy_from_slice(&number.wrapping_add(1).to_le_bytes());
            batch[PREVIOUS..][..4].copy_from_slice(&crc.to_le_bytes());
        }

        let body_len = u32::try_from(batch.len() - BATCH_HEADER_BYTES).unwrap();
        batch[BODY_LEN..][..4].copy_from_slice(&body_len.to_le_bytes());
        if !is_start(batch) {
            repair_checksums_of_records(&mut batch[BATCH_HEADER_BYTES..]);
        }
        let crc = Crc32c::default().add(&batch[..CRC]).add(&batch[CRC + 4..]).value();
        batch[CRC..][..4].copy_from_slice(&crc.to_le_bytes());
        before = Some((field(batch, SEGMENT), field(batch, NUMBER), crc));
    }
}

/// Puts each batch into the segment that it names.
fn lay_out(segments: &mut BTreeMap<SegmentId, Vec<u8>>, batches: &Case) {
    for batch in batches.iter().filter(|batch| batch.len() >= BATCH_HEADER_BYTES) {
        let segment = segments.entry(SegmentId(field(batch, SEGMENT))).or_default();
        segment.extend_from_slice(batch);
        segment.extend_from_slice(&[0; BLOCK_BYTES][..batch.len().wrapping_neg() % BLOCK_BYTES]);
    }
}

fn scan(config: LogConfig, segments: &BTreeMap<SegmentId, Vec<u8>>) -> Option<Recovered> {
    let mut scan = Scan::new(config);
    for (id, bytes) in segments {
        scan.segment(*id, bytes, |_| {}).ok()?;
    }
    scan.finish().ok()
}

#[test]
fn segments_survive_fuzzing() {
    let mut buffer = vec![0; WRITE_MAX_BYTES];
    let fuzzer = Fuzzer::new("segments", samples(&mut buffer));
    // A log keeps its newest records in pieces of a MiB.
    Fuzzer { repair, cases: 10_000, memory_max: 3 << 20, ..fuzzer }.run(|case| {
        let mut segments = BTreeMap::new();
        lay_out(&mut segments, case);
        scan(LogConfig { contents: Contents::Opaque, ..SMALL }, &segments);
        let Some(recovered) = scan(SMALL, &segments) else { return false };

        // The index leads to each record.
        for run in recovered.runs() {
            let bytes = &segments[&run.segment][usize::try_from(run.offset).unwrap()..];
            let last = extract(SMALL.id, &run, bytes, run.first, usize::MAX, &mut Vec::new());
            assert_eq!(last, Some(run.last));
        }

        // A node can go on with the log.
        let is_empty = recovered.is_empty();
        let mut log = Log::resume(LogConfig { segment_bytes: 512 << 10, ..SMALL }, recovered);
        let epoch = log.accepted().last_epoch();
        append(&mut log, epoch, RecordKind::Data);
        write_all(&mut log, &mut buffer);
        assert!(log.is_idle());
        !is_empty
    });
}
