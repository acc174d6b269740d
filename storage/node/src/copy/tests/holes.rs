//! Tests copies and mends whose sources cannot read all that they have.

use halfmoon_fold::{Base, BaseValue, Key};
use halfmoon_wire::broken::assert_found;

use super::*;
use crate::copy::mend::Mend;

/// Each of three nodes lacks a cell, or has an old or a new one, which may be damaged. The third node was
/// replaced, and is gone in half of the cases.
#[test]
fn a_copy_never_gets_an_older_cell_than_a_quorum_had_and_ends_if_the_newest_is_intact_anywhere() {
    const STATES: [(u64, bool); 5] = [(0, false), (1, false), (1, true), (2, false), (2, true)];
    for case in 0..500 {
        let states = [1, 5, 25].map(|digit| STATES[case / digit % 5]);
        let mut fixture = Fixture::with_replaced(&[1, 2], &[3][..case / 125 % 2]);
        for (source, (cursor, is_damaged)) in fixture.sources.values_mut().zip(states) {
            source.can_confirm = case < 250;
            [0, 2].into_iter().for_each(|key| source.put_cell(key, 1));
            if cursor > 0 {
                source.put_cell(1, cursor);
            }
            if is_damaged {
                source.damage(&cell_key(1));
            }
        }

        let there = &states[..fixture.sources.len()];
        let newest = there.iter().max().unwrap().0;
        if !fixture.ends_within(40) {
            assert!(
                !there.contains(&(newest, false)) && fixture.copy.obstacle().is_some(),
                "{there:?}"
            );
            // A new write is the way out.
            for source in fixture.sources.values_mut() {
                source.put_cell(1, 3);
                source.holes.clear();
            }
            fixture.finish();
        }
        let copied = fixture.merged.remove(&cell_key(1)).map_or(0, |cell| u64::from(cell[0]));
        assert!(states.iter().filter(|(cursor, _)| *cursor > copied).count() < 2, "{states:?}");
        assert!(fixture.merged.into_keys().eq([0, 2].map(cell_key)));
    }
}

#[test]
fn sources_fill_the_holes_of_each_other() {
    let mut fixture = Fixture::new(&[1, 2]);
    for (index, source) in fixture.sources.values_mut().enumerate() {
        source.can_confirm = true;
        (0..9).for_each(|key| source.put_value(key));
        source.stored.clone().keys().skip(index).step_by(2).for_each(|key| source.damage(key));
    }
    fixture.finish();
    assert!(fixture.merged == fixture.sources[&NodeId(1)].stored && fixture.closed.is_empty());
}

#[test]
fn a_write_that_the_new_member_has_got_fills_a_hole_unless_it_is_older() {
    for (own_cursor, ends) in [(1, false), (2, true), (3, true)] {
        let (mut fixture, mut own) = (Fixture::new(&[1, 2]), TestSource::default());
        fixture.source(1).put_cell(1, 2);
        fixture.source(1).damage(&cell_key(1));
        assert!(!fixture.ends_within(40));

        own.put_cell(1, own_cursor);
        let (key, value) = own.stored.pop_first().unwrap();
        fixture.copy.note_own_value((key.into(), value.into()));
        assert_eq!(fixture.ends_within(40), ends);
    }
}

#[test]
fn bases_come_from_one_source_if_the_log_has_all_that_it_has_not_folded_but_cells_do_not() {
    for (start, end, log_start, ends) in
        [(b"b", b"c", 10, true), (b"b", b"c", 11, false), (b"c", b"d", 0, false)]
    {
        let mut fixture = Fixture::new(&[1, 2]);
        for (source, folded) in fixture.sources.values_mut().zip([20, 10]) {
            let base = Base { seq: SeqNum(folded), value: BaseValue::Deleted };
            source
                .stored
                .insert(key::base(ObjectKey { table: "t", key: b"k" }).to_vec(), base.encode());
            source.put_cell(u8::try_from(folded).unwrap(), 1);
            (source.folded, source.can_confirm) = (folded, true);
        }
        fixture.source(1).holes.push(Hole::of_range(start, end));
        fixture.copy.note_log_start(SeqNum(log_start), fixture.now);

        assert_eq!(fixture.ends_within(40), ends);
        assert!(!ends || (fixture.merged.len(), fixture.copy.folded()) == (3, SeqNum(10)));
    }
}

#[test]
fn the_old_store_is_spared_only_while_the_other_members_answer() {
    let mut fixture = Fixture::new(&[1, 2]);
    fixture.copy = StateCopy::repair(OWN).with_own_store();
    fixture.copy.enter_epoch(Epoch(2), &[NodeId(1), NodeId(2), OWN], fixture.now);
    fixture.sources.insert(OWN, TestSource::default());

    fixture.carry_out_steps();
    fixture.answer(1);
    while fixture.refuse(2) {
        assert!(!fixture.copy.try_without_own_store(fixture.now));
        fixture.carry_out_steps();
    }
    // The old store is a source now. It gives way to the member, which is back.
    assert!(!fixture.copy.try_without_own_store(fixture.now));
    fixture.carry_out_steps();
    fixture.answer(2);
    assert!(fixture.copy.try_without_own_store(fixture.now));
}

#[test]
fn a_mend_asks_each_member_and_is_in_vain_only_if_none_may_have_the_value() {
    for is_damaged_elsewhere in [false, true] {
        let mut fixture = Fixture::new(&[1, 2]);
        fixture.source(1).put_cell(1, 9);
        fixture.source(2).put_cell(2, 9);
        if is_damaged_elsewhere {
            fixture.source(2).put_cell(0, 9);
            fixture.source(2).damage(&cell_key(0));
        }
        let mut damaged: Vec<Key> = (0..3).map(|key| cell_key(key).into()).collect();
        let mut mend = Mend::new(OWN, damaged[0].clone());
        mend.copy.enter_epoch(Epoch(2), &[NodeId(1), NodeId(2), OWN], fixture.now);

        for _ in 0..100 {
            std::mem::swap(&mut mend.copy, &mut fixture.copy);
            fixture.carry_out_steps();
            [1, 2].into_iter().for_each(|node| fixture.answer(node));
            std::mem::swap(&mut mend.copy, &mut fixture.copy);
            let next = |after: &[u8]| damaged.iter().find(|key| ***key > *after).cloned();
            if let Some((key, value)) = mend.next_offer(next, fixture.now) {
                damaged.retain(|it| *it != key || value.is_empty());
            }
        }
        assert_eq!(damaged, [cell_key(0).into()]);
        assert_eq!(mend.is_in_vain(), !is_damaged_elsewhere);
    }
}

#[test]
fn each_planted_bug_is_found() {
    let cells =
        a_copy_never_gets_an_older_cell_than_a_quorum_had_and_ends_if_the_newest_is_intact_anywhere;
    let bases =
        bases_come_from_one_source_if_the_log_has_all_that_it_has_not_folded_but_cells_do_not;
    assert_found(&[
        (
            "OwnValueFillsNoHole",
            a_write_that_the_new_member_has_got_fills_a_hole_unless_it_is_older,
        ),
        ("OlderValueFillsHole", cells),
        ("HoleInWritesPassed", cells),
        ("HoleCountsAsFolded", bases),
        ("NeededOldStoreFreed", the_old_store_is_spared_only_while_the_other_members_answer),
    ]);
}
