//! Tests checks that are interrupted, and checks of a log that changes.

use std::os::unix::fs::FileExt as _;

use halfmoon_log::limits::{SEGMENT_MIN_BYTES, WRITE_MAX_BYTES};
use halfmoon_log::{Checked, Contents, Log, LogId, Recovered, SegmentId};
use halfmoon_reactor::AlignedBuffer;
use halfmoon_wire::{Epoch, SeqNum};

use super::*;

#[test]
fn a_check_goes_on_where_the_last_one_was_stopped_and_leaves_no_file_out() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("checked");
    let check = |numbers: &[u64], stop_at: u64| {
        let files = numbers.iter().map(|&number| FileId { directory: 2, number }).collect();
        let mut begun = Vec::new();
        let found = check_in_turn(files, &place, |file| {
            begun.push(file.number);
            Ok(if file.number == stop_at { Finding::Stopped } else { Finding::NoDamage })
        });
        found.unwrap();
        begun
    };

    assert_eq!(check(&[5, 4, 3, 2, 1], 3), [5, 4, 3]);
    // A merge has replaced file 4 by file 6.
    assert_eq!(check(&[6, 5, 3, 2, 1], 0), [3, 2, 1, 6, 5]);
    fs::write(&place, "2 \0").unwrap();
    assert_eq!(check(&[6, 5, 3], 0), [6, 5, 3]);
}

#[test]
fn a_terabyte_is_checked_within_a_day_and_a_small_store_at_the_usual_pace() {
    let mib_per_s =
        [0, 1 << 30, 1 << 40, 1 << 50].map(|it| ScrubPace::default().for_store(it) >> 20);
    assert_eq!(mib_per_s, [8, 8, 24, 256]);
}

#[test]
fn a_log_whose_segments_are_dropped_faster_than_they_are_read_is_not_damaged() {
    let (root, segment_bytes) = (tempfile::tempdir().unwrap(), SEGMENT_MIN_BYTES);
    let dir = SegmentDir::open(root.path().to_owned(), segment_bytes).unwrap();
    let config =
        LogConfig { id: LogId(1), segment_bytes, contents: Contents::Opaque, tail_bytes: 0 };
    let mut log = Log::resume(config, Recovered::empty());
    let mut buffer = AlignedBuffer::zeroed(WRITE_MAX_BYTES);
    for entry in 1..=u64::from(2 * TRIES_MAX + 2) {
        log.append(Epoch(0), Checked::opaque(SeqNum(entry)), &vec![7; 300_000]);
        while let Some(write) = log.next_write(SegmentId(u64::MAX), buffer.bytes_mut()) {
            let file = dir.prepare(write.segment, 0).unwrap().file;
            file.write_all_at(&buffer.bytes()[..write.len], write.offset).unwrap();
            log.completed(write.number);
        }
    }

    let checked = CheckedLog { dir: dir.clone(), config };
    let drop_two = |_| {
        if let [first, second, _, ..] = dir.list().unwrap()[..] {
            dir.recycle(first).and_then(|()| dir.recycle(second)).unwrap();
        }
        true
    };
    checked.check(log.durable().number, drop_two).unwrap();
    assert!(checked.check(log.durable().number + 1, |_| true).is_err());
}
