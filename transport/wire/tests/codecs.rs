//! Tests of all encodings: what was encoded is decoded as it was, and wrong bytes are refused without a
//! panic.
#![allow(missing_docs, reason = "tests")]

use std::assert_matches;

use halfmoon_fuzz::Fuzzer;
use halfmoon_wire::health::{EngineCheck, Fitness, Health, Probe, ProbeAnswer, Setting, Standing};
use halfmoon_wire::payload::Stored;
use halfmoon_wire::*;
use proptest::prelude::*;

/// The bytes of a record.
fn record(seq: u64, tags: &[TagPlace], payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(seq),
        epoch: Epoch(3),
        time_ns: 17,
        origin: Origin { engine: NodeId(9), incarnation: Incarnation(2), local: LocalId(5) },
        horizon: SeqNum(1),
        kind: RecordKind::Data,
        tags,
        payload,
    }
    .encode(&mut bytes);
    bytes
}

proptest! {
    #[test]
    fn a_record_comes_back_as_it_was(
        tags in prop::collection::vec((any::<u64>(), any::<u64>()), 0..8),
        payload in prop::collection::vec(any::<u8>(), 0..600),
    ) {
        let tags: Vec<_> =
            tags.iter().map(|(tag, place)| TagPlace::new(Tag(*tag), *place)).collect();
        let bytes = record(7, &tags, &payload);
        prop_assert_eq!(bytes.len() % 8, 0);

        let back = RecordRef::parse(&bytes).unwrap();
        prop_assert_eq!(back.payload(), &payload[..]);
        prop_assert_eq!(back.tags().collect::<Vec<_>>(), tags);
        prop_assert_eq!((back.seq(), back.epoch(), back.time_ns()), (SeqNum(7), Epoch(3), 17));
        prop_assert_eq!(back.bytes().len(), bytes.len());
    }

    #[test]
    fn a_record_with_any_bit_flipped_is_refused(
        bit in 0..(128usize * 8),
        payload in prop::collection::vec(any::<u8>(), 40),
    ) {
        let mut bytes = record(7, &[TagPlace::new(Tag(1), 2)], &payload);
        let bit = bit % (bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(RecordRef::parse(&bytes).is_err());
    }

    #[test]
    fn no_decoder_panics_on_noise(bytes in prop::collection::vec(any::<u8>(), 0..300), kind in 0u8..32) {
        drop(RecordRef::parse(&bytes));
        drop(Hello::parse(&bytes));
        drop(Message::parse(&bytes));

        let mut with_kind = vec![kind];
        with_kind.extend_from_slice(&bytes);
        drop(Message::parse(&with_kind));
        prop_assert!(Records::new(&bytes).count() <= bytes.len());
    }

    #[test]
    fn a_truncated_message_is_refused(cut in 0usize..200) {
        for message in samples() {
            let bytes = message.to_bytes();
            if cut < bytes.len() && !matches!(message, Message::Stream { .. } | Message::LogChunk { .. }) {
                prop_assert!(Message::parse(&bytes[..cut]).is_err(), "{message:?} cut at {cut}");
            }
        }
    }
}

/// A message of each kind.
fn samples() -> Vec<Message<'static>> {
    let start = |epoch, first| EpochStart { epoch: Epoch(epoch), first: SeqNum(first) };
    let history = vec![start(1, 1), start(4, 9)];

    let mut samples = [read_samples(), state_samples(), bases_samples(), refill_samples()].concat();
    samples.extend([
        range_sample(),
        pieces_sample(),
        Message::Append {
            epoch: Epoch(2),
            append: Append {
                local: LocalId(3),
                kind: RecordKind::Data,
                horizon: SeqNum(8),
                conditions: condition_samples(),
                tags: vec![Tag(1), Tag(9)],
                payload: b"payload",
            },
        },
        Message::Report { applied: SeqNum(3), least_horizon: SeqNum(1), answered: LocalId(9) },
        Message::Follow { from: SeqNum(3) },
        Message::AskTail { token: 8 },
        Message::Tail { token: 8, seq: SeqNum(2), time_ns: None, doubt_ns: 0 },
        Message::Tail { token: 8, seq: SeqNum(2), time_ns: Some(9), doubt_ns: 0 },
        Message::Tail { token: 8, seq: SeqNum(2), time_ns: Some(9), doubt_ns: 3 },
        Message::Refused {
            epoch: Epoch(1),
            local: LocalId(1),
            refusal: Refusal::Conflict { condition: 2, winner: SeqNum(6) },
        },
        Message::Refused { epoch: Epoch(1), local: LocalId(1), refusal: Refusal::Evicted },
        Message::Welcome {
            epoch: Epoch(4),
            start: SeqNum(1),
            history: history.clone(),
            window_start: SeqNum(2),
            tail: SeqNum(12),
            members: vec![NodeId(1), NodeId(2)],
            lease_ms: 1000,
            places_max: 1 << 20,
        },
        Message::Stream { epoch: Epoch(2), first: SeqNum(5), records: b"12345678" },
        Message::Seal { epoch: Epoch(4) },
        Message::Sealed { promised: Epoch(4), history, end: SeqNum(11) },
        Message::Durable { epoch: Epoch(4), seq: SeqNum(11) },
        Message::Confirm { epoch: Epoch(4), token: 6 },
        Message::Confirmed { epoch: Epoch(4), token: 6 },
        Message::Heartbeat { epoch: Epoch(4), committed: SeqNum(10) },
        Message::AskContact,
        Message::Contact { epoch: Epoch(4), silence_ns: 1 << 40 },
        Message::WatermarkHere { epoch: Epoch(4), region: 7 },
        Message::Staging { region: 4, len: 1 << 24 },
        Message::Leave,
        Message::Folded { epoch: Epoch(4), seq: SeqNum(10) },
        Message::Progress { epoch: Epoch(4), committed: SeqNum(10), folded_by_all: SeqNum(8) },
        Message::AskStatus,
        Message::Status(NodeStatus {
            promised: Epoch(4),
            end: SeqNum(12),
            epoch: Epoch(3),
            durable: SeqNum(11),
            copied_bytes: 1 << 30,
            start: SeqNum(3),
            folded: SeqNum(5),
            store: StoreStatus::default(),
        }),
    ]);
    samples.extend([Message::AskPace, Message::Pace { flush_ns: 90_000, transport: "rdma" }]);
    samples.into_iter().chain(health_samples().map(Message::Health)).collect()
}

fn condition_samples() -> Vec<Condition> {
    vec![
        Condition::Length { tag: Tag(1), length: 3 },
        Condition::NothingAfter { tag: Tag(2), after: SeqNum(4) },
        Condition::NotBefore { time_ns: 5 },
        Condition::LastIs { tag: Tag(3), local: LocalId(6) },
    ]
}

fn health_samples() -> impl Iterator<Item = Health> {
    let standing = |tail: Option<SeqNum>| {
        Health::Standing(Box::new(Standing {
            epoch: Epoch(4),
            tail,
            committed: SeqNum(7),
            lost: vec![NodeId(1)],
            awaited: vec![NodeId(2), NodeId(3)],
            is_slow: tail.is_some(),
            must_stand_aside: tail.is_none(),
            problems: tail.iter().map(|_| "a clock is wrong".to_owned()).collect(),
        }))
    };
    let (epoch, settings) = (Epoch(4), vec![Setting::new("collect", true)]);
    let others = [
        standing(None),
        standing(Some(SeqNum(9))),
        Health::AskDeserted,
        Health::Deserted(Epoch(4)),
        Health::Probe(Probe { epoch, asked_ns: 5, log_time_ns: Some(6) }),
        Health::ProbeAnswer(Box::new(ProbeAnswer {
            epoch,
            asked_ns: 5,
            clock_ns: 7,
            log_time_ns: None,
            keep_results_ns: Some(8),
            settings: settings.clone(),
        })),
        Health::EngineCheck(Box::new(EngineCheck {
            fitness: Fitness::Fit,
            clock_ahead_ns: -9,
            settings,
        })),
    ];
    let check = |fitness| EngineCheck { fitness, clock_ahead_ns: 0, settings: Vec::new() };
    Fitness::ALL.into_iter().map(move |it| Health::EngineCheck(Box::new(check(it)))).chain(others)
}

/// Requests for records of the log, and their answers.
fn read_samples() -> Vec<Message<'static>> {
    vec![
        Message::Unfollow,
        Message::AskSource { forwards_at: None },
        Message::AskSource { forwards_at: Some("10.0.0.7:7103") },
        Message::Source { forwarder: None },
        Message::Source { forwarder: Some((NodeId(107), "10.0.0.7:7103")) },
        Message::ReadLog {
            token: 1,
            epoch: Epoch(4),
            as_sealed: true,
            from: SeqNum(1),
            max_bytes: 9,
        },
        Message::LogChunk {
            token: 1,
            epoch: Epoch(4),
            first: SeqNum(1),
            end: SeqNum(9),
            records: b"",
        },
    ]
}

/// A message with each request to the state store, and with each answer.
fn state_samples() -> Vec<Message<'static>> {
    let state = |request| Message::State { token: 3, epoch: Epoch(9), request };
    let answer = |reply| Message::StateAnswer { token: 3, reply };
    let object = ObjectKey { table: "app/hotel", key: b"k" };
    let landing = Some(Landing { region: 4, offset: 64, capacity: 4096 });
    let rank = WriteRank { cursor: SeqNum(4), counter: 2, instance: InstanceId(77) };
    vec![
        state(StateRequest::GetCell { object, landing }),
        state(StateRequest::GetRank { object }),
        state(StateRequest::PutCell { object, rank, at: SeqNum(3), value: None }),
        state(StateRequest::PutCell {
            object,
            rank,
            at: SeqNum(3),
            value: Some(ValueSource::Inline(b"v")),
        }),
        state(StateRequest::ForgetCell { object, rank }),
        state(StateRequest::GetValue { object, id: ValueId(5), landing: None }),
        state(StateRequest::PutValue {
            object,
            id: ValueId(5),
            at: SeqNum(7),
            value: ValueSource::Staged { offset: 8, len: 100_000, crc: 0x1234_5678 },
        }),
        state(StateRequest::GetBase { object, min_folded: SeqNum(2), cursor: SeqNum(6), landing }),
        state(StateRequest::GetResult { root: InstanceId(9), min_folded: SeqNum(2), landing }),
        answer(StateReply::TooOld),
        answer(StateReply::StoredBase(SeqNum(4), Stored::Large(ValueId(5)))),
        state(StateRequest::PutBinary {
            hash: [3; 32],
            total: 9,
            offset: 0,
            at: SeqNum(7),
            bytes: b"elf",
        }),
        state(StateRequest::GetBinary { hash: [3; 32], offset: 5 }),
        state(StateRequest::Scan { after: b"", offset: 0 }),
        state(StateRequest::List { after: ObjectKey { table: "t", key: b"k" }, bases: true }),
        state(StateRequest::Scan { after: b"c\0\x01tk", offset: 300_000 }),
        state(StateRequest::Snapshot { from: SeqNum(12) }),
        answer(StateReply::Snapshot(BackupSnapshot {
            epoch: Epoch(4),
            end: SeqNum(12),
            latest: SeqNum(11),
            start: SeqNum(3),
            begins: EpochStart { epoch: Epoch(2), first: SeqNum(1) },
            folded: SeqNum(5),
        })),
        answer(StateReply::Done),
        answer(StateReply::Cell(None)),
        answer(StateReply::Cell(Some(StoredCell { rank, value: None }))),
        answer(StateReply::Value(Some((SeqNum(3), Some(ValueSource::Inline(b"x")))))),
        answer(StateReply::NeedRoom { len: 100 }),
        answer(StateReply::Binary { total: 4, bytes: b"ab" }),
        answer(StateReply::NoBinary),
        answer(StateReply::Rank(None)),
        answer(StateReply::Rank(Some(rank))),
        answer(StateReply::Page { items: vec![], end: true, folded: SeqNum(4) }),
        answer(StateReply::Page {
            items: vec![
                StoredItem { key: b"c1", total: 3, bytes: b"abc" },
                StoredItem { key: b"c2", total: 9, bytes: b"ab" },
            ],
            end: false,
            folded: SeqNum(4),
        }),
        answer(StateReply::Failed("disk full")),
    ]
}

/// The request for many objects at once, and its answer.
fn bases_samples() -> Vec<Message<'static>> {
    let state = |request| Message::State { token: 3, epoch: Epoch(9), request };
    let answer = |reply| Message::StateAnswer { token: 3, reply };
    vec![
        state(StateRequest::GetBases {
            table: "t",
            keys: &[1, 0, 0, 0, 1, 0, 0, 0, 7],
            min_folded: SeqNum(2),
            cursor: SeqNum(6),
        }),
        answer(StateReply::Bases(vec![
            ShortBase::Absent,
            ShortBase::Present(SeqNum(4), Some(b"v")),
        ])),
    ]
}

/// The request for the pieces of a feed.
fn pieces_sample() -> Message<'static> {
    let (from, min_folded) = ((SeqNum(4), 1), SeqNum(3));
    let request = StateRequest::ListPieces { table: "a/t", from, count: 5, min_folded };
    Message::State { token: 1, epoch: Epoch(2), request }
}

/// The request for the keys of suspended roots.
fn range_sample() -> Message<'static> {
    let from = ObjectKey { table: "halfmoon.wait", key: b"d" };
    let request = StateRequest::ListRange { from, end: b"e", min_folded: SeqNum(3) };
    Message::State { token: 1, epoch: Epoch(2), request }
}

/// The messages of a refill, and of a copy.
fn refill_samples() -> Vec<Message<'static>> {
    let compare = |outline| {
        let request = StateRequest::Compare { after: b"c", upto: b"v", outline };
        Message::State { token: 1, epoch: Epoch(2), request }
    };
    let items = vec![StoredItem { key: b"c", total: 9, bytes: b"part" }];
    let reply = StateReply::Missed { items, end: false, latest: SeqNum(5) };
    let missed = Message::StateAnswer { token: 1, reply };
    let troubles = StoreTroubles {
        shortage: Shortage::Severe,
        has_damaged_values: false,
        copy_stands_still: true,
    };
    let store = StoreStatus { bytes: 1 << 40, is_behind: true, bytes_to_copy: 9, troubles };
    let status = Message::Status(NodeStatus { store, ..NodeStatus::default() });
    let request = StateRequest::ScanUnless { after: b"c", count: 3, digest: [7; 32] };
    let unless = Message::State { token: 1, epoch: Epoch(2), request };
    let same = Message::StateAnswer { token: 1, reply: StateReply::Same { folded: SeqNum(5) } };
    let hole = |clue| {
        let reply = StateReply::Hole { first: b"c1", last: b"c2", clue, folded: SeqNum(5) };
        Message::StateAnswer { token: 1, reply }
    };
    let request = StateRequest::ListResults { after: Some(InstanceId(3)), min_folded: SeqNum(5) };
    vec![
        Message::State { token: 1, epoch: Epoch(2), request },
        hole(Clue::None),
        hole(Clue::Rank(WriteRank::default())),
        hole(Clue::Checksum(7)),
        compare(Outline::Digest(7)),
        compare(Outline::Whole(b"keys")),
        missed,
        status,
        unless,
        same,
    ]
}

#[test]
fn every_message_comes_back_as_it_was() {
    for message in samples() {
        assert_eq!(Message::parse(&message.to_bytes()).unwrap(), message);
    }
}

#[test]
fn a_page_that_is_out_of_order_or_cut_in_the_middle_is_refused() {
    let stored = |key, total, bytes| StoredItem { key, total, bytes };
    // Whether a page with these entries is accepted.
    let parses = |items: &[StoredItem<'static>]| {
        let reply = StateReply::Page { items: items.to_vec(), end: false, folded: SeqNum::ZERO };
        Message::parse(&Message::StateAnswer { token: 1, reply }.to_bytes()).is_ok()
    };

    let (first, second) = (stored(b"c1", 1, b"x"), stored(b"c2", 1, b"y"));
    assert!(parses(&[first, second]) && parses(&[first, stored(b"c2", 2, b"y")]));
    assert!(!parses(&[second, first]) && !parses(&[first, first]));
    assert!(!parses(&[stored(b"c1", 2, b"x"), second]), "only the last value of a page may be cut");
    assert!(!parses(&[stored(b"c1", 1, b"xy")]), "an entry has more bytes than its value");

    let long = u32::try_from(limits::STORED_VALUE_MAX_BYTES).unwrap();
    assert!(parses(&[stored(b"c1", long, b"x")]) && !parses(&[stored(b"c1", long + 1, b"x")]));
}

#[test]
fn the_epoch_of_an_encoded_append_can_be_changed() {
    for message in samples() {
        if let Message::Append { append, .. } = message {
            let mut kept = Vec::new();
            encode_append(&mut kept, Epoch(0), &append.parts());
            let at = APPEND_EPOCH_AT..APPEND_EPOCH_AT + 8;
            kept[at].copy_from_slice(&7u64.to_le_bytes());
            assert_eq!(Message::parse(&kept).unwrap(), Message::Append { epoch: Epoch(7), append });
        }
    }
}

#[test]
fn a_message_may_have_several_appends_and_nothing_else() {
    let sample = samples().into_iter().find(|message| matches!(message, Message::Append { .. }));
    let append = sample.unwrap().to_bytes();
    let parses = |parts: &[&[u8]]| -> Vec<bool> {
        append_views(&parts.concat()).unwrap().map(|parsed| parsed.is_ok()).collect()
    };
    assert_eq!(parses(&[&append, &append, &append]), [true; 3]);

    let mut of_other_kind = append.clone();
    of_other_kind[0] += 1;
    assert_eq!(parses(&[&append, &of_other_kind, &append]), [true, false]);
    assert_eq!(parses(&[&append, &append[..append.len() - 1]]), [true, false]);
}

#[test]
fn an_append_that_is_parsed_in_place_equals_the_one_that_was_sent() {
    for message in samples() {
        let bytes = message.to_bytes();
        let Message::Append { epoch, append } = message else {
            assert!(append_views(&bytes).is_none());
            continue;
        };

        let (view_epoch, view) = append_views(&bytes).unwrap().next().unwrap().unwrap();
        assert_eq!((view_epoch, view.local, view.horizon), (epoch, append.local, append.horizon));
        assert_eq!(view.conditions().collect::<Vec<_>>(), append.conditions);
        assert_eq!(view.tags().collect::<Vec<_>>(), append.tags);
        assert_eq!(view.payload, append.payload);

        for cut in 1..bytes.len() {
            assert!(append_views(&bytes[..cut]).unwrap().next().unwrap().is_err());
        }
    }
}

#[test]
fn an_eviction_with_one_heir_has_the_layout_that_all_versions_can_read() {
    let heir = |engine| (NodeId(engine), Incarnation(3));
    let mut evict = Evict { engine: NodeId(1), incarnation: Incarnation(2), heirs: vec![heir(8)] };
    let bytes = evict.to_bytes();
    let expected = [[1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0], [8, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]];
    assert_eq!(bytes, expected.concat());
    assert_eq!(Evict::parse(&bytes), Ok(evict.clone()));
    assert!(Evict::parse(&bytes[..12]).is_err(), "an eviction without an heir");

    evict.heirs.extend([heir(9), heir(10)]);
    assert_eq!(Evict::parse(&evict.to_bytes()), Ok(evict.clone()));
    let heirs = [3, 4, 5, 6].map(|root| evict.heir_of(InstanceId(root)).unwrap());
    assert_eq!(heirs, [heir(8), heir(9), heir(10), heir(8)]);

    evict.heirs = vec![heir(8); limits::HEIRS_MAX + 1];
    assert!(Evict::parse(&evict.to_bytes()).is_err());
}

#[test]
fn a_hello_of_another_version_is_refused_with_its_version() {
    let hello =
        Hello { cluster: 1, role: Role::Engine, node: NodeId(3), incarnation: Incarnation(4) };
    let mut bytes = hello.to_bytes();
    assert_eq!(Hello::parse(&bytes).unwrap(), hello);
    bytes[4] ^= 0xff;
    let error = Hello::parse(&bytes).unwrap_err();
    assert_matches!(error, DecodeError::Version { ours: HELLO_VERSION, .. }, "{error}");
}

#[test]
fn two_logs_agree_up_to_the_last_position_of_the_same_epoch() {
    let start = |epoch, first| EpochStart { epoch: Epoch(epoch), first: SeqNum(first) };
    let a = [start(1, 1), start(3, 5)];
    // The other log has the epochs `b` and ends at `b_end`. Both logs are equal up to `agreed`.
    let check = |b: &[EpochStart], b_end, agreed| {
        assert_eq!(agreement((&a, SeqNum(8)), (b, SeqNum(b_end))), SeqNum(agreed), "{b:?} {b_end}");
        assert_eq!(agreement((b, SeqNum(b_end)), (&a, SeqNum(8))), SeqNum(agreed), "{b:?} {b_end}");
    };

    check(&[], 0, 0);
    check(&[start(1, 1)], 3, 3);
    check(&[start(1, 1)], 7, 4);
    check(&[start(1, 1), start(2, 5)], 9, 4);
    check(&[start(1, 1), start(2, 4)], 9, 3);
    check(&[start(1, 1), start(3, 5)], 6, 6);
    check(&[start(1, 1), start(3, 5), start(4, 8)], 9, 7);
    check(&[start(2, 1)], 9, 0);

    // The other log was trimmed.
    check(&[start(3, 5)], 7, 7);
    check(&[start(3, 5), start(4, 7)], 9, 6);
    check(&[start(3, 6)], 9, 0);
    check(&[start(4, 20)], 30, 0);
}

#[test]
fn messages_survive_fuzzing() {
    let hello =
        Hello { cluster: 1, role: Role::Engine, node: NodeId(3), incarnation: Incarnation(4) };
    let encoded = samples().into_iter().map(|message| message.to_bytes()).chain([hello.to_bytes()]);

    Fuzzer::new("messages", encoded.map(|bytes| vec![bytes]).collect()).run(|case| {
        // A message may have several appends.
        let bytes = case.concat();
        for (_, view) in append_views(&bytes).into_iter().flatten().flatten() {
            assert!(view.conditions().count() <= limits::CONDITIONS_MAX);
            let len = encoded_len(view.tags().count(), view.payload.len());
            assert!(view.tags().count() <= limits::TAGS_MAX && len <= limits::RECORD_MAX_BYTES);
        }

        if let Ok(hello) = Hello::parse(&bytes) {
            assert_eq!(hello.to_bytes(), bytes);
            return true;
        }
        let Ok(message) = Message::parse(&bytes) else { return false };
        assert_eq!(Message::parse(&message.to_bytes()).as_ref(), Ok(&message));

        // Receivers compare the logs that these messages describe with their own.
        if let Message::Welcome { history, tail: end, .. } | Message::Sealed { history, end, .. } =
            &message
        {
            let own = [EpochStart { epoch: Epoch(1), first: SeqNum(1) }];
            assert!(agreement((&own, SeqNum(8)), (history, *end)) <= SeqNum(8).min(*end));
        }
        true
    });
}
