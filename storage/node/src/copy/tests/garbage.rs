//! Tests copies that meet a stored value which is damaged on one source, and missing on the other.

use halfmoon_fold::{Base, BaseValue};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Body, Entry, Object, Stored};
use halfmoon_wire::{InstanceId, NewRecord, Origin, RecordKind, RunId};

use super::*;

const OBJECT: ObjectKey<'_> = ObjectKey { table: "t", key: &[1] };

/// The record of a write to the object. Its value is stored under this id.
fn record(seq: u64, id: u128) -> Vec<u8> {
    let object = Object { table: OBJECT.table.into(), key: OBJECT.key.into() };
    let body = Body::Write { object, value: Some(Stored::Large(ValueId(id))) };
    let entry =
        Entry { instance: InstanceId(1), run: RunId(1), init: None, argument_hash: None, body };
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(seq),
        epoch: Epoch(1),
        time_ns: seq,
        origin: Origin::default(),
        horizon: SeqNum::ZERO,
        kind: RecordKind::Data,
        tags: &[],
        payload: &entry.encode(),
    }
    .encode(&mut bytes);
    bytes
}

/// Three records write the object, and one of them may name the damaged value. The sources have folded any
/// number of them, and this node's log begins anywhere.
#[test]
fn a_damaged_value_is_left_out_only_if_nothing_names_it_and_always_if_a_source_has_deleted_it() {
    for case in 0..256 {
        let [named_at, of_holder, of_other, log_start] = [0, 2, 4, 6].map(|at| case >> at & 3_u64);
        if log_start > of_holder.max(of_other) {
            continue;
        }
        let id_at = |seq: u64| if seq == named_at { 1 } else { 10 + u128::from(seq) };
        let mut fixture = Fixture::new(&[1, 2]);
        fixture.copy.has_log = true;
        fixture.copy.note_log_start(SeqNum(log_start), fixture.now);
        for (source, folded) in fixture.sources.values_mut().zip([of_holder, of_other]) {
            (source.folded, source.can_confirm) = (folded, true);
            [0, 2].into_iter().for_each(|key| source.put_value(key));
            if folded > 0 {
                let base =
                    Base { seq: SeqNum(folded), value: BaseValue::Large(ValueId(id_at(folded))) };
                source.stored.insert(key::base(OBJECT).to_vec(), base.encode());
            }
        }
        fixture.source(1).put_value(1);
        fixture.source(1).damage(&key::value(OBJECT, ValueId(1)));

        let has_ended = (0..40).any(|_| {
            if let Some(from) = fixture.copy.next_to_search() {
                let seqs = from.0.max(log_start + 1)..=3;
                let records = Vec::from_iter(seqs.flat_map(|seq| record(seq, id_at(seq))));
                fixture.copy.search(&records);
                if fixture.copy.next_to_search() == Some(SeqNum(4)) {
                    fixture.copy.end_search(fixture.now);
                }
            }
            fixture.ends_within(1)
        });

        // A reader may need the value until a later write is folded.
        let is_garbage_at = |folded| named_at == 0 || named_at < folded;
        assert!(!has_ended || is_garbage_at(of_holder.max(of_other)), "case {case}");
        assert!(has_ended || !is_garbage_at(of_other), "case {case}");
        let values = fixture.merged.keys().filter(|key| key::Kind::Value.matches(key));
        assert_eq!(values.count(), if has_ended { 2 } else { 1 }, "case {case}");
    }
}

#[test]
fn each_planted_bug_is_found() {
    let test =
        a_damaged_value_is_left_out_only_if_nothing_names_it_and_always_if_a_source_has_deleted_it;
    assert_found(&[
        ("GarbageStopsCopy", test),
        ("ValueOfBaseLeftOut", test),
        ("ValueOfRecordLeftOut", test),
    ]);
}
