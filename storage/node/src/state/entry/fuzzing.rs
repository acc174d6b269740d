//! Fuzzes the entries of the state store. Each piece of a case is a write.

use std::collections::BTreeMap;
use std::convert::Infallible;

use halfmoon_fold::{BaseValue, Delete, Key, StoreContents, Sweep, Task};
use halfmoon_fuzz::{Case, Fuzzer};
use halfmoon_wire::SeqNum;
use halfmoon_wire::payload::{End, Init, Mode, Point, Status, Stored};
use halfmoon_wire::registry::{self, Deployment, Part};

use super::*;

const OBJECT: ObjectKey<'_> = ObjectKey { table: "t", key: b"k" };
const HASH: [u8; 32] = [0xaa; 32];

/// A state store in memory.
#[derive(Default)]
struct Store(BTreeMap<Key, Arc<[u8]>>);

impl StoreContents for Store {
    type Value = Arc<[u8]>;
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Arc<[u8]>>, Infallible> {
        Ok(self.0.get(key).cloned())
    }

    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> Result<Vec<Key>, Infallible> {
        let found = self.0.keys().filter(|key| (from..upto).contains(&&***key));
        Ok(found.take(max).cloned().collect())
    }
}

fn kept_root() -> Vec<u8> {
    let init = Init {
        root: InstanceId(1),
        cursor: Some(SeqNum(2)),
        function: halfmoon_wire::FunctionName::recorded("f"),
        version: HASH,
        input: Stored::Inline(b"in".to_vec()),
        fingerprint: 3,
        mode: Mode::Halfmoon,
        read_only: false,
        keeps_result: true,
        trace: None,
        seed: None,
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Default::default(),
        queuing: None,
    };
    let (result, point) = (Stored::Large(ValueId(4)), Point::default());
    let end = Some(End { status: Status::Returned, result, point, kept_until_ns: 5, trail: None });
    KeptRoot { init, end }.encode()
}

/// Entries of all kinds. Each case has those that garbage collection looks at together.
fn samples() -> Vec<Case> {
    let write = |key: &[u8], value: &[u8]| {
        let mut bytes = Vec::new();
        Writer(&mut bytes).u8(PutRule::of(key) as u8).bytes(key).raw(value);
        bytes
    };
    let reminder = |kind, about: &[u8]| write(&key::reminder(kind, 5, about), b"");
    let base = |object, value| write(&key::base(object), &Base { seq: SeqNum(5), value }.encode());

    let (cell, value) = (key::cell(OBJECT), key::value(OBJECT, ValueId(4)));
    let (result, tombstone) = (key::result(InstanceId(1)), cell_head(WriteRank::default(), false));
    let mut deployments = Vec::new();
    registry::add(&mut deployments, SeqNum(1), &[b'a'; 64]);
    registry::add(
        &mut deployments,
        SeqNum(2),
        &Deployment { unused: vec![HASH], text: b"" }.encode(),
    );

    vec![
        vec![
            write(&cell, &[&cell_head(WriteRank::default(), true)[..], b"value"].concat()),
            write(&cell, &tombstone),
            write(&key::tombstone_reminder(5, &cell, &tombstone), b""),
        ],
        vec![
            base(OBJECT, BaseValue::Deleted),
            reminder(Kind::DeletionReminder, &key::base(OBJECT)),
        ],
        vec![
            base(OBJECT, BaseValue::Large(ValueId(4))),
            write(&value, b"large"),
            reminder(Kind::UnnamedReminder, &value),
        ],
        vec![write(&result, &kept_root()), reminder(Kind::ExpiryReminder, &result)],
        vec![
            base(Part::new(0).object(), BaseValue::Inline(&deployments)),
            write(&piece_key(&HASH, 0), b"\x03\0\0\0\0\0\0\0elf"),
            reminder(Kind::UnnamedReminder, &key::binary(&HASH)),
            reminder(Kind::NeedReminder, &HASH),
        ],
    ]
}

/// Checks that a write is read back from its entries of the state log, and that a changed entry does no harm.
fn through_the_state_log(put: &Put, noise: &[u8]) {
    let (mut body, mut count) = (Vec::new(), 0);
    split(put, 64, |head, value| {
        body.extend([head, &value].concat());
        count += 1;
    });
    let mut puts = Vec::new();
    PutAssembler::default().add(1, &body, &mut puts).unwrap();
    assert_eq!(puts, [Put { last_entry: count, ..put.clone() }]);

    // The changed bytes of the case choose the first number of the batch, and one of its bytes.
    let number = parse_u64(noise).unwrap_or(u64::MAX) / 2;
    let at = usize::try_from(number % body.len() as u64).unwrap();
    body[at] = noise.last().copied().unwrap_or(0);
    for bytes in [&body[..], noise] {
        PutAssembler::default().add(number, bytes, &mut puts);
    }
}

#[test]
fn state_entries_survive_fuzzing() {
    Fuzzer { cases: 5000, ..Fuzzer::new("state entries", samples()) }.run(|case| {
        let (mut store, mut are_known) = (Store::default(), true);
        for (write, other) in case.iter().zip(case.iter().rev()) {
            let Some(put) = Put::parse(write, 0) else { return false };
            through_the_state_log(&put, other.get(other.len() / 2..).unwrap_or_default());
            are_known &= StateEntry::parse(&put.key, &put.value).is_some();

            assert!(put.rule == PutRule::Always || !put.beats(&put.value));
            if store.0.get(&put.key).is_none_or(|current| put.beats(current)) {
                store.0.insert(put.key, put.value);
            }
        }

        let (due, folded) = (|| 0..u64::MAX, SeqNum(9));
        let delete = Delete {
            deletions: due(),
            expiries: due(),
            unnamed: due(),
            needs: 0..1,
            tombstones: due(),
            folded,
            ..Delete::default()
        };
        let sweep = Sweep { after: Arc::from([]), count: 4, folded };
        for task in [Task::Delete(delete), Task::Sweep(sweep)] {
            let Ok(_) = task.run(&store);
        }
        are_known
    });
}
