//! Tests of the payloads of all records that engines append.

use halfmoon_fuzz::{Case, Fuzzer, repair_record};

use super::{
    Begun, Body, End, Entry, Followed, Init, Intent, KeptRoot, Kind, Launch, Lineage, Mode, Object,
    Point, Provenance, Seed, Status, Stored, Trace, Waited, Woken, intent, kind,
};
use crate::loads::{self, Load};
use crate::patch::Patched;
use crate::registry::{self, Deployment};
use crate::transition::{Phase, Progress, Reached, Switch, Transition};
use crate::wait::line::{Line, Queuing, Ticket};
use crate::{
    Epoch, Evict, FunctionName, Incarnation, InstanceId, NewRecord, NodeId, Open, Origin,
    RecordKind, RecordRef, Records, RunId, SafePoint, SeqNum, Tag, TagPlace, ValueId,
};

const TICKET: Ticket =
    Ticket { line: Line { queue: 17, key: 18 }, number: Some(SeqNum(19)), is_admitted: true };

fn object() -> Object {
    Object { table: "shop/hotels".into(), key: [0, 1, 2].into() }
}

/// An Init of this root. Root 1 has all optional fields, and other roots have none of them.
fn init(root: u128) -> Init {
    Init {
        root: InstanceId(root),
        cursor: (root == 1).then_some(SeqNum(7)),
        function: FunctionName::recorded("shop/reserve"),
        version: [3; 32],
        input: Stored::Inline(vec![1, 2, 3]),
        fingerprint: 99,
        mode: Mode::Boki,
        read_only: true,
        keeps_result: root == 1,
        trace: (root == 1).then_some(Trace { id: 11, span: 12 }),
        seed: (root == 1).then_some(Seed {
            secret: 13,
            began_ns: 14,
            has_key: true,
            is_compared: false,
        }),
        launch: Launch::Plain,
        provenance: match root {
            1 => Provenance { key: b"k1".to_vec(), caller: "token ci".to_owned(), at_ns: 15 },
            _ => Provenance::default(),
        },
        lineage: match root {
            1 => Lineage {
                first_run: Some(RunId(16)),
                declared_at: Some(SeqNum(3)),
                spawns_at: Some(SeqNum(4)),
                caused_at: Some(SeqNum(2)),
                round: 3,
                kept_for: Some(super::KeptFor { time_s: 6, is_minimum: true }),
                terms: super::Terms {
                    role: super::Role::Undo,
                    max_attempts: 2,
                    retry_for_ms: 3,
                    timeout_ms: 4,
                    inputs_accepted_at: SeqNum(5),
                },
            },
            _ => Lineage::default(),
        },
        queuing: (root == 1).then(|| {
            let above = vec![(Line::new(20, b"above"), FunctionName::recorded("shop/buy"))];
            Box::new(Queuing { ticket: Some(TICKET), key: b"key".to_vec(), above })
        }),
    }
}

/// A commit that has followed others, with a patch of each format.
fn following_commit() -> Body {
    let patch = || crate::patch::Patch::empty(9);
    let writes = [None, Some(crate::patch::Basis { digest: 1, stored_patch: Some(ValueId(2)) })]
        .map(|basis| Patched { id: ValueId(5), basis, patch: patch() })
        .map(|patched| (object(), Some(Stored::Patched(Box::new(patched)))));
    let followed = Some(Followed { earliest_now_ns: 7 });
    Body::Commit { transaction: 3, cursor: SeqNum(9), followed, writes: writes.into() }
}

/// Bodies of all kinds.
fn bodies() -> Vec<Body> {
    let small = || Stored::Inline(b"small".to_vec());
    let large = || Stored::Large(ValueId(5));
    let point = Point { cursor: SeqNum(4), counter: 2 };
    let writes = vec![(object(), Some(small())), (object(), None), (object(), Some(large()))];
    let finish =
        |status, result, writes, trail| Body::Finish { status, result, point, writes, trail };
    vec![
        Body::Init,
        Body::Write { object: object(), value: Some(large()) },
        Body::Write { object: object(), value: None },
        Body::Read { object: object(), value: Some(small()) },
        Body::WriteIntent { object: object() },
        Body::WriteDone { object: object() },
        Body::Batch { writes: writes.clone() },
        Body::Commit { transaction: 3, cursor: SeqNum(9), followed: None, writes: writes.clone() },
        following_commit(),
        Body::TooManyConflicts { transaction: 4 },
        Body::Conflict { object: object(), transaction: Some(4) },
        Body::Reread { cursor_moves: 4 },
        Body::SideEffect { name: None, result: large() },
        Body::SideEffect { name: Some(b"mail".to_vec()), result: small() },
        Body::Fence,
        Body::Select { call: 1 },
        Body::Detached(init(2).into()),
        Body::CallIntent { call: 1 },
        Body::CallDone { call: 1, status: Status::Failed, result: small(), point },
        Body::Begin,
        finish(Status::Cancelled, large(), Vec::new(), None),
        Body::Cancel,
        Body::Resume { current: true, starts: None },
        Body::Resume { current: false, starts: Some(Stored::Inline(vec![7])) },
        Body::Checkpoint {
            began: SeqNum(3),
            resume_seq: Some(SeqNum(4)),
            history: large(),
            woken: None,
        },
        Body::Marker { call: 3 },
        Body::Import { object: object(), value: Some(large()) },
        Body::Waited(Waited::Changed(15)),
        Body::Waited(Waited::TimedOut),
        Body::Waited(Waited::Cancelled),
        Body::Waited(Waited::TooLong),
        Body::Suspend { writes: writes.clone() },
        Body::Checkpoint {
            began: SeqNum(3),
            resume_seq: None,
            history: small(),
            woken: Some(Woken { declared_at: SeqNum(2), writes: writes.clone() }),
        },
        Body::Ask,
        Body::Change { writes: writes.clone() },
        Body::Rival,
        Body::Try { at_ns: 5 },
        Body::KeyTaken { is_same: true },
        finish(Status::Failed, small(), Vec::new(), Some(large())),
        Body::GivenUp(super::GivenUp { is_cancelled: true, error: "away".to_owned() }),
        Body::Page { asked: 6, page: large() },
        Body::Detached(Init { launch: Launch::Delayed(7), ..init(2) }.into()),
        Body::Start {
            init: Box::new(Init { launch: Launch::ChildOf(InstanceId(1)), ..init(2) }),
            writes: writes.clone(),
        },
        finish(Status::Failed, small(), writes, None),
    ]
}

/// A record with each body, once without an Init and once with one.
fn entries() -> impl Iterator<Item = Entry> {
    let entry = |init, body| Entry {
        instance: InstanceId(1),
        run: RunId(2),
        init,
        argument_hash: None,
        body,
    };
    let plain = bodies().into_iter().map(move |body| entry(None, body));
    plain.chain(bodies().into_iter().map(move |body| entry(Some(init(1)), body)))
}

#[test]
fn an_entry_is_decoded_as_it_was_encoded() {
    for entry in entries() {
        assert_eq!(Entry::decode(&entry.encode()), Ok(entry.clone()), "{entry:?}");
    }
}

#[test]
fn a_kept_root_is_decoded_as_it_was_encoded_and_names_its_stored_values() {
    let point = Point { cursor: SeqNum(4), counter: 2 };
    let result = Stored::Large(ValueId(9));
    let end = End { status: Status::Failed, result, point, kept_until_ns: 77, trail: None };
    for kept in [KeptRoot { init: init(1), end: None }, KeptRoot { init: init(2), end: Some(end) }]
    {
        let whole = kept.encode();
        assert_eq!(KeptRoot::decode(&whole), Ok(kept.clone()));
        for len in 0..whole.len() {
            assert!(KeptRoot::decode(&whole[..len]).is_err(), "{kept:?} cut to {len}");
        }

        let mut named = Vec::new();
        kept.stored_values(|value| named.push(value.id));
        assert_eq!(named, kept.end.map_or(vec![], |_| vec![ValueId(9)]));
    }
}

#[test]
fn a_record_that_is_truncated_or_has_an_extra_byte_is_refused() {
    for entry in entries() {
        let whole = entry.encode();
        for len in 0..whole.len() {
            assert!(Entry::decode(&whole[..len]).is_err(), "{entry:?} cut to {len}");
        }
        let mut longer = whole;
        longer.push(0);
        assert!(Entry::decode(&longer).is_err(), "{entry:?} with a byte too many");
    }
}

#[test]
fn a_flipped_byte_is_an_error_or_another_record_but_never_a_panic() {
    for entry in entries() {
        let whole = entry.encode();
        for at in 0..whole.len() {
            for flip in [1, 0x80, 0xff] {
                let mut bytes = whole.clone();
                bytes[at] ^= flip;
                if let Ok(other) = Entry::decode(&bytes) {
                    assert_ne!(other, entry);
                }
            }
        }
    }
}

#[test]
fn records_with_the_tag_intent_say_which_roots_begin_and_end() {
    let entry = |init, body| Entry {
        instance: InstanceId(1),
        run: RunId(2),
        init,
        argument_hash: None,
        body,
    };
    let begun = |root| Begun { root: InstanceId(root), ticket: (root == 1).then_some(TICKET) };
    let inits = |roots: [Option<u128>; 2]| Intent::Inits(roots.map(|root| root.map(begun)));
    let read = |entry: Entry| intent(&entry.encode()).unwrap();
    assert_eq!(read(entry(Some(init(1)), Body::Init)), inits([Some(1), None]));
    assert_eq!(read(entry(None, Body::Detached(init(2).into()))), inits([None, Some(2)]));
    assert_eq!(
        read(entry(Some(init(1)), Body::Detached(init(2).into()))),
        inits([Some(1), Some(2)])
    );

    let point = Point::default();
    let result = Stored::Inline(vec![]);
    let finish =
        Body::Finish { status: Status::Returned, result, point, writes: Vec::new(), trail: None };
    assert_eq!(read(entry(None, finish)), Intent::Finish(InstanceId(1)));

    let history = Stored::Inline(vec![]);
    let checkpoint = Body::Checkpoint { began: SeqNum(3), resume_seq: None, history, woken: None };
    let expected =
        Intent::Checkpoint { root: InstanceId(1), began: SeqNum(3), ticket: Some(TICKET) };
    assert_eq!(read(entry(Some(init(1)), checkpoint)), expected);
    assert!(intent(b"nonsense").is_err());
}

#[test]
fn the_kind_of_a_record_follows_from_its_body() {
    let kind_of = |body| {
        kind(
            &Entry {
                instance: InstanceId(1),
                run: RunId(2),
                init: None,
                argument_hash: None,
                body,
            }
            .encode(),
        )
    };
    assert_eq!(kind_of(Body::Fence), Some(Kind::Fence));
    assert_eq!(kind_of(Body::Init), Some(Kind::Init));
    assert_eq!(kind_of(Body::Begin), Some(Kind::Step));
    assert_eq!(kind(b"nonsense"), None);
}

/// A payload of each kind that is not an [`Entry`].
fn other_payloads() -> Vec<Vec<u8>> {
    let engine = (NodeId(4), Incarnation(5));
    let why = "more writes".to_owned();
    let switch = Switch { to_write: true, began_ns: 7, ended_ns: Some(8), is_given_up: false, why };
    let transition = Transition {
        table: "hotels".to_owned(),
        phases: vec![(SeqNum(3), Phase::ToWrite)],
        begins: Some(Phase::Write),
        switches: vec![switch],
        progress: Progress { objects: 9, reached: Reached::Key(b"k".to_vec()) },
        ..Transition::default()
    };
    let deployment = Deployment { unused: vec![[1; 32]], text: &[b'a'; 64] }.encode();
    let mut folded = Vec::new();
    registry::add(&mut folded, SeqNum(1), &deployment);
    registry::add(&mut folded, SeqNum(2), &transition.encode());

    let (result, point) = (Stored::Large(ValueId(9)), Point::default());
    let end = Some(End { status: Status::Failed, result, point, kept_until_ns: 77, trail: None });
    vec![
        Open { members: vec![NodeId(1), NodeId(2)] }.to_bytes(),
        Evict { engine: NodeId(1), incarnation: Incarnation(2), heirs: vec![engine; 2] }.to_bytes(),
        SafePoint::new(SeqNum(9), SeqNum(3)).to_bytes(),
        SafePoint {
            retention: Some(crate::Retention::new(7)),
            ..SafePoint::new(SeqNum(9), SeqNum(3))
        }
        .to_bytes(),
        loads::encode(&[("hotels".to_owned(), Load { first_writes: 1, ..Load::default() })]),
        KeptRoot { init: init(1), end }.encode(),
        transition.encode(),
        deployment,
        folded,
    ]
}

/// Gives bytes to the decoders of all payloads, and checks that what they accept survives encoding. Returns
/// whether one has accepted them. Nearly all bytes parse as a deployment, so one counts only if it names
/// unused binaries.
fn decode_in_all_ways(bytes: &[u8]) -> bool {
    let entry = Entry::decode(bytes).map(|entry| {
        entry.stored_values(drop);
        assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    });
    std::hint::black_box((intent(bytes).is_ok(), kind(bytes)));

    let evict = Evict::parse(bytes).map(|evict| {
        assert!(evict.heir_of(InstanceId(7)).is_some());
        assert_eq!(evict.to_bytes(), bytes);
    });
    let loads = loads::parse(bytes).map(|loads| {
        std::hint::black_box(loads.iter().fold(Load::default(), |sum, (_, load)| sum.merge(*load)));
        assert_eq!(loads::parse(&loads::encode(&loads)), Ok(loads));
    });
    let deployment = Deployment::parse(bytes).is_ok_and(|deployment| {
        deployment.binaries().for_each(drop);
        assert!(deployment.unused.is_empty() || deployment.encode() == bytes);
        !deployment.unused.is_empty()
    });
    let folded = registry::deployments(bytes).map(|_| {
        let mut value = bytes.to_vec();
        let change = Transition { table: "hotels".to_owned(), ..Transition::default() }.encode();
        registry::add(&mut value, SeqNum(9), &change);
        assert_eq!(registry::deployments(&value).unwrap().last(), Some(&(SeqNum(9), &change[..])));
    });

    let others = [
        Open::parse(bytes).map(|open| assert_eq!(open.to_bytes(), bytes)),
        SafePoint::parse(bytes).map(|it| assert_eq!(SafePoint::parse(&it.to_bytes()), Ok(it))),
        KeptRoot::decode(bytes).map(|it| assert_eq!(KeptRoot::decode(&it.encode()), Ok(it))),
        Transition::parse(bytes).map(|it| assert_eq!(Transition::parse(&it.encode()), Ok(it))),
    ];
    deployment || [entry, evict, loads, folded].iter().chain(&others).any(Result::is_ok)
}

#[test]
fn records_and_payloads_survive_fuzzing() {
    let record = |payload: Vec<u8>| {
        let mut bytes = Vec::new();
        NewRecord {
            seq: SeqNum(7),
            epoch: Epoch(3),
            time_ns: 17,
            origin: Origin::default(),
            horizon: SeqNum(1),
            kind: RecordKind::Data,
            tags: &[TagPlace::new(Tag(1), 2)],
            payload: &payload,
        }
        .encode(&mut bytes);
        vec![bytes]
    };
    let payloads = || entries().map(|entry| entry.encode()).chain(other_payloads());

    // A payload is also changed without a record around it, whose padding would follow its end.
    let samples = payloads().map(record).chain(payloads().map(|payload| vec![Vec::new(), payload]));
    let repair = |case: &mut Case| repair_record(&mut case[0]);
    Fuzzer { repair, ..Fuzzer::new("records and payloads", samples.collect()) }.run(|case| {
        let in_records = Records::new(&case[0]).map(|record| {
            let Ok(record) = record else { return false };
            let again = RecordRef::parse_again(record.bytes()).unwrap();
            assert!(again.tags().eq(record.tags()));
            decode_in_all_ways(record.payload())
        });
        in_records.chain(case[1..].iter().map(|bytes| decode_in_all_ways(bytes))).all(|ok| ok)
    });
}
