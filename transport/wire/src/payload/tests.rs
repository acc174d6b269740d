//! Tests of the payloads of all records that engines append.

use super::{
    Body, End, Entry, Init, Intent, KeptRoot, Kind, Mode, Object, Point, Seed, Status, Stored,
    Trace, intent, kind,
};
use crate::{InstanceId, RunId, SeqNum, ValueId};

fn object() -> Object {
    Object { table: "shop/hotels".to_owned(), key: vec![0, 1, 2] }
}

/// An Init of this root. Root 1 has all optional fields, and other roots have none of them.
fn init(root: u128) -> Init {
    Init {
        root: InstanceId(root),
        cursor: (root == 1).then_some(SeqNum(7)),
        function: "shop/reserve".to_owned(),
        version: [3; 32],
        input: Stored::Inline(vec![1, 2, 3]),
        fingerprint: 99,
        mode: Mode::Boki,
        read_only: true,
        keeps_result: root == 1,
        trace: (root == 1).then_some(Trace { id: 11, span: 12 }),
        seed: (root == 1).then_some(Seed { secret: 13, began_ns: 14, has_key: true }),
    }
}

/// Bodies of all kinds.
fn bodies() -> Vec<Body> {
    let small = || Stored::Inline(b"small".to_vec());
    let large = || Stored::Large(ValueId(5));
    let point = Point { cursor: SeqNum(4), counter: 2 };
    let writes = vec![(object(), Some(small())), (object(), None), (object(), Some(large()))];
    vec![
        Body::Init,
        Body::Write { object: object(), value: Some(large()) },
        Body::Write { object: object(), value: None },
        Body::Read { object: object(), value: Some(small()) },
        Body::WriteIntent { object: object() },
        Body::WriteDone { object: object() },
        Body::Commit { transaction: 3, cursor: SeqNum(9), writes },
        Body::TooManyConflicts { transaction: 4 },
        Body::SideEffect { name: None, result: large() },
        Body::SideEffect { name: Some(b"mail".to_vec()), result: small() },
        Body::Fence,
        Body::Select { call: 1 },
        Body::Detached(init(2)),
        Body::CallIntent { call: 1 },
        Body::CallDone { call: 1, status: Status::Failed, result: small(), point },
        Body::Begin,
        Body::Finish { status: Status::Cancelled, result: large(), point },
        Body::Cancel,
        Body::Resume { current: true },
        Body::Checkpoint { began: SeqNum(3), resume_seq: Some(SeqNum(4)), history: large() },
        Body::Marker { call: 3 },
        Body::Import { object: object(), value: Some(large()) },
    ]
}

/// A record with each body, once without an Init and once with one.
fn entries() -> impl Iterator<Item = Entry> {
    let entry = |init, body| Entry { instance: InstanceId(1), run: RunId(2), init, body };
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
    let end = End { status: Status::Failed, result, point, kept_until_ns: 77 };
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
    let entry = |init, body| Entry { instance: InstanceId(1), run: RunId(2), init, body };
    let inits = |roots: &[u128]| Intent::Inits(roots.iter().copied().map(InstanceId).collect());
    let read = |entry: Entry| intent(&entry.encode()).unwrap();
    assert_eq!(read(entry(Some(init(1)), Body::Init)), inits(&[1]));
    assert_eq!(read(entry(None, Body::Detached(init(2)))), inits(&[2]));
    assert_eq!(read(entry(Some(init(1)), Body::Detached(init(2)))), inits(&[1, 2]));

    let point = Point::default();
    let result = Stored::Inline(vec![]);
    let finish = Body::Finish { status: Status::Returned, result, point };
    assert_eq!(read(entry(None, finish)), Intent::Finish(InstanceId(1)));

    let history = Stored::Inline(vec![]);
    let checkpoint = Body::Checkpoint { began: SeqNum(3), resume_seq: None, history };
    let expected = Intent::Checkpoint { root: InstanceId(1), began: SeqNum(3) };
    assert_eq!(read(entry(Some(init(1)), checkpoint)), expected);
    assert!(intent(b"nonsense").is_err());
}

#[test]
fn the_kind_of_a_record_follows_from_its_body() {
    let kind_of =
        |body| kind(&Entry { instance: InstanceId(1), run: RunId(2), init: None, body }.encode());
    assert_eq!(kind_of(Body::Fence), Some(Kind::Fence));
    assert_eq!(kind_of(Body::Init), Some(Kind::Init));
    assert_eq!(kind_of(Body::Begin), Some(Kind::Step));
    assert_eq!(kind(b"nonsense"), None);
}
