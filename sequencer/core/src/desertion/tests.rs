//! Tests single rules, and then all of them in each cluster of three sequencers and three members.

use halfmoon_wire::broken::assert_found;

use super::*;

#[test]
fn takeovers_that_do_not_help_become_rare_until_an_engine_works() {
    let (mut desertion, mut deposed_at) = (Desertion::default(), Vec::new());
    for second in 0..110 {
        let epoch = Epoch(deposed_at.len() as u64 + 1);
        let condition = Condition { has_working_engine: second == 100, ..Condition::default() };
        if desertion.check(second * CHECK_EVERY_NS, epoch, condition) {
            deposed_at.push(second);
        }
    }
    assert_eq!(deposed_at, [5, 16, 37, 78, 105]);
}

/// A long call holds the log all the time.
#[test]
fn a_log_that_is_not_trimmed_counts_only_while_a_member_is_lost() {
    let (mut desertion, mut deposed_at) = (Desertion::default(), Vec::new());
    for second in 0..115 {
        let epoch = Epoch(deposed_at.len() as u64 + 1);
        let condition = Condition {
            has_working_engine: true,
            has_lost_member: !(40..100).contains(&second),
            untrimmed_after: Some(SeqNum(7)),
        };
        if desertion.check(second * CHECK_EVERY_NS, epoch, condition) {
            deposed_at.push(second);
        }
    }
    assert_eq!(deposed_at, [10, 31, 109]);
}

#[test]
fn a_standby_needs_recent_answers_of_a_quorum_of_which_one_says_deserted() {
    let is_granted = |answers: &[(u64, u32, u64)]| {
        let (mut petition, mut now_ns) = (Petition::default(), 0);
        for (second, node, epoch) in answers {
            now_ns = second * CHECK_EVERY_NS;
            petition.note_answer(now_ns, NodeId(*node), Epoch(*epoch));
        }
        petition.is_granted(now_ns, Epoch(7), 3, &Desertion::default())
    };
    assert!(is_granted(&[(0, 1, 7), (1, 2, 0)]));
    assert!(is_granted(&[(0, 1, 7), (0, 2, 0), (0, 3, 0)]));
    assert!(!is_granted(&[(0, 1, 7), (0, 2, 0)]));
    assert!(!is_granted(&[(0, 1, 7), (1, 1, 7)]));
    assert!(!is_granted(&[(0, 1, 7), (9, 2, 7)]));
    assert!(!is_granted(&[(0, 1, 6), (0, 2, 0), (0, 3, 0)]));
}

/// A cluster whose engine reaches all nodes, and appends all the time.
#[derive(Debug)]
struct Cluster {
    /// For each sequencer, the members that it reaches, as bits.
    links: [u8; 3],
    /// The members whose state stores work, as bits.
    folding: u8,
}

impl Cluster {
    const fn trims(&self, sequencer: usize) -> bool {
        (self.links[sequencer] & self.folding).count_ones() >= 2
    }

    /// Returns the active sequencers of this time. In a race, the standby with the lower number wins.
    fn run(&self, seconds: u64) -> Vec<usize> {
        let mut sequencers = <[(Desertion, Petition); 3]>::default();
        let (mut actives, mut start) = (vec![0], 0);
        for now_ns in (0..seconds).map(|second| second * CHECK_EVERY_NS) {
            let (epoch, active) = (Epoch(actives.len() as u64), actives[actives.len() - 1]);
            start += u64::from(self.trims(active));
            let condition = Condition {
                has_working_engine: true,
                has_lost_member: self.links[active] != 0b111,
                untrimmed_after: Some(SeqNum(start)),
            };
            let is_deserted = sequencers[active].0.check(now_ns, epoch, condition);
            let told = if is_deserted { self.links[active] } else { 0 };

            let mut standbys = (0..3).filter(|it| *it != active && condition.has_lost_member);
            actives.extend(standbys.find(|standby| {
                let (own, petition) = &mut sequencers[*standby];
                (0..3).filter(|member| self.links[*standby] >> member & 1 == 1).any(|member| {
                    let answer = if told >> member & 1 == 1 { epoch } else { Epoch(0) };
                    petition.note_answer(now_ns, NodeId(member), answer);
                    petition.is_granted(now_ns, epoch, 3, own)
                })
            }));
        }
        actives
    }
}

#[test]
fn the_log_is_soon_trimmed_if_any_sequencer_can_do_that_and_takeovers_are_rare_otherwise() {
    for case in 0..1_u16 << 12 {
        let [first, second, third, folding] = [0, 3, 6, 9].map(|at| (case >> at & 0b111) as u8);
        // Without a quorum, the first sequencer gives way (T3).
        if first.count_ones() < 2 {
            continue;
        }
        let cluster = Cluster { links: [first, second, third], folding };
        let actives = cluster.run(200);
        let (last, earlier) = actives.split_last().unwrap();
        assert!(!earlier.iter().any(|it| cluster.trims(*it)), "{cluster:?}: {actives:?}");

        let reaches_all = |sequencer: &usize| cluster.links[*sequencer] == 0b111;
        let (can_trim, is_easy) =
            ((0..3).any(|it| cluster.trims(it)), (0..3).any(|it| reaches_all(&it)));
        let takeovers_max = if is_easy {
            1
        } else if can_trim {
            2
        } else {
            8
        };
        assert!(earlier.len() <= takeovers_max, "{cluster:?}: {actives:?}");
        assert_eq!(cluster.trims(*last), can_trim, "{cluster:?}: {actives:?}");
    }
}

#[test]
fn each_planted_bug_is_found() {
    let model =
        the_log_is_soon_trimmed_if_any_sequencer_can_do_that_and_takeovers_are_rare_otherwise;
    assert_found(&[
        ("LongCallDeposes", a_log_that_is_not_trimmed_counts_only_while_a_member_is_lost),
        ("StrandedEngineDeposes", model),
        ("UntrimmingSequencerStays", model),
        ("UselessTakeoversGoOn", model),
        ("WorseStandbyGoesFirst", model),
        ("DesertedStandbyGoesFirst", model),
    ]);
}
