//! Tests two troubles that are harmless alone, and stop an engine together.

use halfmoon_wire::Epoch;
use halfmoon_wire::broken::assert_found;

use super::*;

const SEQUENCER: NodeId = NodeId(11);

/// What lasts while an engine applies a record for each check. Members are numbered from 1 to 3.
#[derive(Default)]
struct Troubles {
    silent: Option<u32>,
    late_store: Option<u32>,
    lost_by_sequencer: Option<u32>,
    sequencer_stays_at: Option<SeqNum>,
}

fn findings(troubles: &Troubles) -> Findings {
    let (watch, members) = watch(troubles);
    watch.findings(&members)
}

fn watch(troubles: &Troubles) -> (Watch, [Member; 3]) {
    let (mut watch, mut members) = (Watch::default(), [1, 2, 3].map(NodeId).map(Member::new));
    for seq in (1..10).map(SeqNum) {
        let standing = Standing {
            epoch: Epoch(1),
            tail: Some(seq),
            committed: troubles.sequencer_stays_at.unwrap_or(seq.prev()),
            lost: troubles.lost_by_sequencer.map(NodeId).into_iter().collect(),
            awaited: Vec::new(),
            is_slow: false,
            must_stand_aside: false,
            problems: Vec::new(),
        };
        watch.note_standing(SEQUENCER, standing);
        for member in members.iter_mut().filter(|it| Some(it.node.0) != troubles.silent) {
            member.watch.note_status(NodeStatus { durable: seq, ..NodeStatus::default() });
            member.watch.is_store_late = Some(member.node.0) == troubles.late_store;
        }
        watch.count(&mut members, seq, SeqNum(1));
    }
    (watch, members)
}

#[test]
fn a_late_store_blocks_only_the_engine_that_alone_misses_another_member() {
    for (silent, late_store, lost_by_sequencer, blockage) in [
        (Some(1), None, None, None),
        (None, Some(2), None, None),
        (Some(1), Some(2), Some(1), None),
        (Some(1), Some(2), None, Some(Blockage::NoQuorum)),
    ] {
        let troubles = Troubles { silent, late_store, lost_by_sequencer, ..Troubles::default() };
        assert_eq!(findings(&troubles).blockage, blockage);
    }
}

#[test]
fn a_sequencer_that_misses_a_member_has_to_go_only_if_it_learns_of_no_commit() {
    let mut troubles = Troubles { lost_by_sequencer: Some(1), ..Troubles::default() };
    assert_eq!(findings(&troubles).blockage, None);

    troubles.sequencer_stays_at = Some(SeqNum(1));
    let found = findings(&troubles);
    assert_eq!(found.blockage, Some(Blockage::SequencerCutOff(SEQUENCER)));
    assert!(found.needs_other_sequencer);
}

#[test]
fn an_engine_that_works_asks_the_standbys_only_for_a_member_that_the_sequencer_alone_has_lost() {
    for (silent, lost_by_sequencer, fitness, told) in [
        (None, None, Fitness::Fit, Fitness::Fit),
        (Some(1), Some(1), Fitness::Fit, Fitness::Fit),
        (None, Some(1), Fitness::Unfit, Fitness::Unfit),
        (None, Some(1), Fitness::Fit, Fitness::Stranded),
    ] {
        let (watch, _) = watch(&Troubles { silent, lost_by_sequencer, ..Troubles::default() });
        assert_eq!(watch.for_standbys(fitness), told);
    }
}

#[test]
fn each_planted_bug_is_found() {
    let engine: fn() = a_late_store_blocks_only_the_engine_that_alone_misses_another_member;
    let sequencer: fn() = a_sequencer_that_misses_a_member_has_to_go_only_if_it_learns_of_no_commit;
    let standbys =
        an_engine_that_works_asks_the_standbys_only_for_a_member_that_the_sequencer_alone_has_lost;
    assert_found(&[
        ("CutEngineKeepsCalls", engine),
        ("DeafSequencerStays", sequencer),
        ("LostMemberUntold", standbys),
    ]);
}
