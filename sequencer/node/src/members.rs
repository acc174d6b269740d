//! Metrics of the members of the log and of the clocks of all nodes, as the active sequencer sees them, and
//! of the problems that the metadata store has or shows.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError, TryLockError};

use halfmoon_order::comparison::NodeReport;
use halfmoon_transport::metrics::describe;
use halfmoon_wire::{NodeId, Role, SeqNum};

/// A storage node that is a member of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    /// The node's number.
    pub node: NodeId,
    /// The last position that the node has reported as durable in this epoch.
    pub durable: SeqNum,
    /// Whether the node is connected and follows this epoch.
    pub is_connected: bool,
}

/// The members that the sequencer's main thread has noted last, for other threads to read.
#[derive(Default, Debug)]
pub struct MembersGauge {
    members: Mutex<Vec<Member>>,
    /// How far the clock of each node is ahead, in ns.
    clocks: Mutex<Vec<(Role, NodeId, i64)>>,
    problems: AtomicUsize,
}

impl MembersGauge {
    /// Notes the members. If another thread is reading them at the moment, this does nothing, because the
    /// main thread must not wait.
    pub(crate) fn note(&self, members: impl Iterator<Item = Member>) {
        replace_if_free(&self.members, members);
    }

    /// Notes the clocks in the same way.
    pub(crate) fn note_clocks(&self, reports: &[NodeReport]) {
        replace_if_free(
            &self.clocks,
            reports.iter().map(|it| (it.role, it.node, it.clock_ahead_ns)),
        );
    }

    pub(crate) fn note_problems(&self, count: usize) {
        self.problems.store(count, Ordering::Relaxed);
    }

    /// The members in the text format of Prometheus. Only the active sequencer has any.
    #[must_use]
    pub fn to_prometheus(&self) -> String {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut text = String::new();
        let mut print = |name: &str, help: &str, value: fn(&Member) -> u64| {
            describe(&mut text, name, "gauge", help);
            for member in &members {
                // Writing to a string cannot fail.
                writeln!(text, "{name}{{node=\"{}\"}} {}", member.node, value(member)).ok();
            }
        };
        print(
            "halfmoon_sequencer_member_connected",
            "1 if this member of the log is connected to the active sequencer, and follows it.",
            |member| u64::from(member.is_connected),
        );
        print(
            "halfmoon_sequencer_member_durable_seq",
            "The last position that is durable on this member, as it has told the active sequencer.",
            |member| member.durable.0,
        );

        let name = "halfmoon_sequencer_clock_offset_seconds";
        let help = "How far the clock of this node is ahead of the cluster's time; negative if it is behind.";
        describe(&mut text, name, "gauge", help);
        let clocks = self.clocks.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for (role, node, ahead_ns) in clocks {
            let (role, seconds) = (role.name(), ahead_ns as f64 / 1e9);
            writeln!(text, "{name}{{node_role=\"{role}\",node=\"{node}\"}} {seconds:.3}").ok();
        }

        let name = "halfmoon_sequencer_metadata_problems";
        let help =
            "Problems that the metadata store has or shows, such as a lost cluster or an old disk.";
        describe(&mut text, name, "gauge", help);
        writeln!(text, "{name} {}", self.problems.load(Ordering::Relaxed)).ok();
        text
    }
}

fn replace_if_free<T>(known: &Mutex<Vec<T>>, new: impl Iterator<Item = T>) {
    let mut known = match known.try_lock() {
        Ok(known) => known,
        Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
        Err(TryLockError::WouldBlock) => return,
    };
    known.clear();
    known.extend(new);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metrics_list_each_member_as_long_as_the_sequencer_is_active() {
        let gauge = MembersGauge::default();
        let member = |node, durable, is_connected| Member {
            node: NodeId(node),
            durable: SeqNum(durable),
            is_connected,
        };

        let metrics = || -> Vec<String> {
            let text = gauge.to_prometheus();
            text.lines().filter(|line| line.contains("{node=")).map(str::to_owned).collect()
        };

        gauge.note([member(1, 7, true), member(4, 5, false)].into_iter());
        let expected = [
            "halfmoon_sequencer_member_connected{node=\"1\"} 1",
            "halfmoon_sequencer_member_connected{node=\"4\"} 0",
            "halfmoon_sequencer_member_durable_seq{node=\"1\"} 7",
            "halfmoon_sequencer_member_durable_seq{node=\"4\"} 5",
        ];
        assert_eq!(metrics(), expected);

        gauge.note(std::iter::empty());
        assert!(metrics().is_empty(), "a standby has no members");

        let (role, node, settings) = (Role::Engine, NodeId(21), Vec::new());
        gauge.note_clocks(&[NodeReport { role, node, clock_ahead_ns: -1_500_000_000, settings }]);
        let line = "_clock_offset_seconds{node_role=\"engine\",node=\"21\"} -1.500\n";
        assert!(gauge.to_prometheus().contains(line));
    }
}
