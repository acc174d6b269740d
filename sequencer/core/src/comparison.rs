//! Compares the clocks and the settings of all nodes, and says in words which of them differ.

use std::collections::BTreeMap;

use halfmoon_wire::health::{PROBLEMS_MAX, Setting, TEXT_MAX_BYTES};
use halfmoon_wire::limits::CLOCK_TOLERANCE_NS;
use halfmoon_wire::{NodeId, Role, broken};

use crate::clock::{Agreement, Disagreement};

/// A difference is named once this many comparisons in a row have found it. Clocks that are all set at once
/// are not read at once.
const COMPARISONS_MIN: u32 = 3;

const NO_AGREEMENT: &str = "no quorum of storage nodes agrees on the time, so the cluster's time runs on \
                            without their clocks";

/// What is known of the clock and the settings of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeReport {
    /// The node's role.
    pub role: Role,
    /// The node's number.
    pub node: NodeId,
    /// How far its clock is at least ahead of the time of the log, in ns. A negative number: it is behind.
    pub clock_ahead_ns: i64,
    /// The settings that all nodes of its role should have in common.
    pub settings: Vec<Setting>,
}

/// What differs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Subject {
    Agreement,
    Setting(Role, String),
    Clock(Role, NodeId),
}

/// The differences that the last comparisons have found.
#[derive(Debug, Default)]
pub struct Comparison {
    /// How many comparisons in a row have found each.
    streaks: BTreeMap<Subject, u32>,
}

impl Comparison {
    /// Compares the nodes. Returns a sentence for each difference that lasts, as far as a message has room.
    pub fn compare(&mut self, reports: &[NodeReport], agreement: Agreement) -> Vec<String> {
        let mut found = settings_that_differ(reports);
        if agreement == Agreement::Missing {
            found.insert(Subject::Agreement, NO_AGREEMENT.to_owned());
        }
        for NodeReport { role, node, clock_ahead_ns, .. } in reports {
            if clock_ahead_ns.unsigned_abs() > CLOCK_TOLERANCE_NS && !broken!(OddClockUnnamed) {
                let (name, by) = (name_of(*role), duration(clock_ahead_ns.unsigned_abs()));
                let side = if *clock_ahead_ns > 0 { "ahead of" } else { "behind" };
                let text = format!("the clock of {name} {node} is {by} {side} the cluster's time");
                found.insert(Subject::Clock(*role, *node), text);
            }
        }

        self.streaks.retain(|subject, _| found.contains_key(subject));
        let lasting = found.into_iter().filter_map(|(subject, mut text)| {
            let streak = self.streaks.entry(subject).or_default();
            *streak = streak.saturating_add(1);
            while text.len() > TEXT_MAX_BYTES {
                text.pop();
            }
            (*streak >= COMPARISONS_MIN).then_some(text)
        });
        let mut problems: Vec<String> = lasting.collect();
        problems.truncate(PROBLEMS_MAX);
        problems
    }
}

/// Says why calls wait, and what ends that.
#[must_use]
pub fn describe_wait(disagreement: &Disagreement) -> String {
    let Disagreement { earliest, latest, apart_ns, missing } = *disagreement;
    let [earliest, latest] = [earliest, latest].map(|member| {
        member.map_or_else(|| "the sequencer".to_owned(), |node| format!("storage node {node}"))
    });
    let or_else = missing.map(|node| format!(", or start storage node {node}")).unwrap_or_default();
    format!(
        "calls wait until the time is known: the clock of {earliest} is {} behind that of {latest}. \
         Set the wrong clock{or_else}",
        duration(apart_ns)
    )
}

fn settings_that_differ(reports: &[NodeReport]) -> BTreeMap<Subject, String> {
    let mut settings: BTreeMap<(Role, &str), BTreeMap<&str, Vec<NodeId>>> = BTreeMap::new();
    for NodeReport { role, node, settings: own, .. } in reports {
        for Setting { name, value } in own {
            settings.entry((*role, name)).or_default().entry(value).or_default().push(*node);
        }
    }

    settings.retain(|_, values| values.len() > 1 && !broken!(OddSettingUnnamed));
    let describe = |((role, name), values): ((Role, &str), BTreeMap<&str, Vec<NodeId>>)| {
        let values = values.into_iter().map(|(value, mut nodes)| {
            nodes.sort_unstable();
            let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
            format!("{value} on {}", nodes.join(" and "))
        });
        let values = values.collect::<Vec<_>>().join(", ");
        let text = format!("{}s differ in {name}: it is {values}", name_of(role));
        (Subject::Setting(role, name.to_owned()), text)
    };
    settings.into_iter().map(describe).collect()
}

const fn name_of(role: Role) -> &'static str {
    if matches!(role, Role::Storage) { "storage node" } else { role.name() }
}

/// A duration in its largest unit that it has twice. It is rounded, so that its words seldom change.
fn duration(ns: u64) -> String {
    let seconds = ns.saturating_add(500_000_000) / 1_000_000_000;
    let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
    let (unit, name) = units.into_iter().find(|(unit, _)| seconds >= 2 * unit).unwrap_or((1, "s"));
    format!("{} {name}", (seconds + unit / 2) / unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    fn report(role: Role, node: u32, clock_ahead_ns: i64, value: u32) -> NodeReport {
        let settings = vec![Setting::new("keep", value)];
        NodeReport { role, node: NodeId(node), clock_ahead_ns, settings }
    }

    #[test]
    fn a_clock_or_a_setting_is_named_once_it_has_differed_for_a_while() {
        let reports = [
            report(Role::Storage, 3, 0, 60),
            report(Role::Storage, 2, -3 * SECOND, 10),
            report(Role::Storage, 1, SECOND / 3, 60),
            report(Role::Engine, 21, 2 * 86_400 * SECOND - 1000, 7),
        ];
        let mut comparison = Comparison::default();
        let mut compare = |reports| comparison.compare(reports, Agreement::Found);
        for reports in [&reports[..], &reports, &[], &reports, &reports] {
            assert_eq!(compare(reports), [""; 0]);
        }

        let expected = [
            "storage nodes differ in keep: it is 10 on 2, 60 on 1 and 3",
            "the clock of storage node 2 is 3 s behind the cluster's time",
            "the clock of engine 21 is 2 days ahead of the cluster's time",
        ];
        assert_eq!(compare(&reports), expected);
        assert_eq!(compare(&reports[..1]), [""; 0]);
    }

    #[test]
    fn the_problems_of_a_large_cluster_fit_into_a_message() {
        let reports = Vec::from_iter((0..999).map(|node| report(Role::Engine, node, SECOND, node)));
        let mut comparison = Comparison::default();
        let all = (0..COMPARISONS_MIN).map(|_| comparison.compare(&reports, Agreement::Missing));
        let problems = all.collect::<Vec<_>>().pop().unwrap();
        assert_eq!((problems.len(), &problems[0][..]), (PROBLEMS_MAX, NO_AGREEMENT));
        assert_eq!(problems[1].len(), TEXT_MAX_BYTES);
    }

    #[test]
    fn a_wait_names_both_clocks_and_the_member_that_can_end_it() {
        let [earliest, latest, missing] = [3, 1, 2].map(|node| Some(NodeId(node)));
        let apart_ns = 3 * 86_400 * SECOND.cast_unsigned();
        assert_eq!(
            describe_wait(&Disagreement { earliest, latest, apart_ns, missing }),
            "calls wait until the time is known: the clock of storage node 3 is 3 days behind that of \
             storage node 1. Set the wrong clock, or start storage node 2"
        );
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test = a_clock_or_a_setting_is_named_once_it_has_differed_for_a_while;
        broken::assert_found(&[("OddClockUnnamed", test), ("OddSettingUnnamed", test)]);
    }
}
