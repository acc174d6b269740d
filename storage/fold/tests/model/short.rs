//! Tests short results: they are written unread, are packed, and lapse.

use halfmoon_fold::{Names, lapses_at};
use halfmoon_wire::payload::{End, Launch, Provenance, Seed, Trace};

use super::*;

#[test]
fn a_short_result_costs_one_write_and_no_read() {
    let log = [&[record(1, &[], &[])][..], &root_with(2, inline(1))].concat();
    let mut store = Store::default();
    assert_eq!(store.reads_of(fold_task_with(&log, 3, SeqNum(0)), Kind::Result), []);
    store.delete_due(2 + KEEP_RESULTS_NS);
    assert_eq!(store.0.len(), 1);

    let Ok(Outcome { writes, .. }) = expire(0..u64::MAX, STAMP).run(&store);
    store.delete_due(3 + KEEP_RESULTS_NS);
    assert!(writes.is_empty() && store == Store::default());
}

/// Tries each log of three roots with one key, each position to which a crash or a copy may have put the
/// store ahead, and all folds from there on.
#[test]
pub(super) fn a_fold_that_skips_reads_keeps_the_same_results() {
    for choices in 0..64 {
        let root = |seq: u64| match choices >> (seq - 1) & 3 {
            0 => root_with(seq, inline(1)),
            1 => root_with(seq, large(seq.into())),
            2 => long_root(seq),
            _ => with_repeated_init(seq),
        };
        let log = [1, 3, 5].map(root).concat();
        let ranges = || (0..=6).flat_map(|from| (from..=6).map(move |upto| (from, upto)));
        for (ahead, (from, upto)) in (0..=6).flat_map(|ahead| ranges().map(move |it| (ahead, it))) {
            let (mut store, folded) = (Store::default(), from.max(ahead));
            store.fold(&log[..folded], folded as u64);
            let fold = |ahead| fold_task_with(&log[from..upto], upto as u64, ahead).run(&store);
            assert_eq!(fold(SeqNum(ahead as u64)), fold(SeqNum::MAX), "{choices}: {from}..{upto}");
        }
    }
}

/// A root whose Finish has its Init again, with another input.
fn with_repeated_init(seq: u64) -> [Vec<u8>; 2] {
    let [first, _] = root_with(seq, inline(1));
    let again = Init { cursor: Some(SeqNum(seq - 1)), ..init(1, inline(9)) };
    let (status, result, point) = (Status::Returned, inline(1), Point::default());
    let end = Body::Finish { status, result, point, writes: Vec::new(), trail: None };
    [first, entry(seq + 1, 1, Some(again), end)]
}

/// What is kept of a usual call.
fn usual() -> KeptRoot {
    let init = Init {
        cursor: Some(SeqNum(300)),
        fingerprint: 0xaf13_49b9_f5f9_a1a6_a040_4dea_36dc_c949,
        seed: Some(Seed {
            secret: u128::from_le_bytes(*b"sixteen secrets!"),
            began_ns: 4,
            has_key: true,
            is_compared: false,
        }),
        provenance: Provenance { key: b"key".to_vec(), ..Provenance::default() },
        ..init(7, Stored::Inline(Vec::new()))
    };
    let (result, point) = (inline(b'r'), Point { cursor: SeqNum(302), counter: 0 });
    let end = End { status: Status::Returned, result, point, kept_until_ns: 9, trail: None };
    KeptRoot { init, end: Some(end) }
}

#[test]
fn a_packed_result_has_the_bytes_that_directories_have() {
    let packed = Names::default().pack(&key::result(InstanceId(7)), &usual().encode()).unwrap();
    let expected = [
        &b"sixteen secrets!\xe0\x09\0\0\0\0\0\0\0"[..],
        &[0, 1, 0xac, 2, 2, 0, 5, 0],
        b"\x03key\0\0\x01r",
        &[0, 0, 0],
    ];
    assert_eq!(packed, expected.concat());
}

#[test]
pub(super) fn each_result_is_unpacked_to_its_bytes() {
    let changes: [fn(&mut Init, &mut End); 11] = [
        |init, _| init.cursor = None,
        |init, _| init.fingerprint = 1,
        |init, _| (init.version, init.input) = ([1; 32], Stored::Inline(vec![0xff; 200])),
        |init, _| (init.mode, init.read_only) = (Mode::Boki, true),
        |init, _| init.trace = Some(Trace { id: 1, span: 2 }),
        |init, _| {
            init.seed =
                Some(Seed { secret: 0, began_ns: u64::MAX, has_key: false, is_compared: true })
        },
        |init, _| (init.launch, init.lineage.round) = (Launch::ChildOf(InstanceId(3)), 4),
        |init, _| {
            init.provenance = Provenance { key: vec![], caller: "é".into(), at_ns: u64::MAX }
        },
        |_, end| end.point = Point { cursor: SeqNum(0), counter: u32::MAX },
        |_, end| (end.status, end.trail) = (Status::Failed, Some(inline(1))),
        |_, end| (end.status, end.kept_until_ns) = (Status::Cancelled, u64::MAX),
    ];
    let (mut names, key) = (Names::default(), key::result(InstanceId(7)));
    for chosen in 0..1 << changes.len() {
        let mut kept = usual();
        for (_, change) in changes.iter().enumerate().filter(|(bit, _)| chosen >> bit & 1 == 1) {
            change(&mut kept.init, kept.end.as_mut().unwrap());
        }
        let plain = kept.encode();
        let packed = names.pack(&key, &plain).unwrap();
        assert!(
            Names::is_packed(&packed) && !Names::is_packed(&plain) && packed.len() < plain.len()
        );
        assert_eq!(lapses_at(&key, &packed), Some(kept.end.unwrap().kept_until_ns));
        assert_eq!(names.unpack(&key, &packed), Some(plain));
        assert_eq!(names.unpack(&key, &packed[..chosen % packed.len()]), None);
    }
    assert_eq!(names.all().len(), 3);
}

#[test]
fn a_result_stays_as_it_is_if_there_is_no_room_for_its_names() {
    let mut names = Names::default();
    assert!((0_u32..100_000).any(|number| names.number(&number.to_le_bytes()).is_none()));
    assert_eq!(names.pack(&key::result(InstanceId(7)), &usual().encode()), None);
}
