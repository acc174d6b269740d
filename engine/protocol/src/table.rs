//! Tables: what each one promises, and by which protocol it is logged.
//!
//! A *change* is one record that says how a table is logged ([`Transition`]). It may begin a new phase of the
//! table. A *switch* takes a table from one protocol to the other, in several changes.

use std::collections::BTreeMap;

use halfmoon_wire::SeqNum;
use halfmoon_wire::transition::{LoggingPolicy, Phase, Transition};

/// How reads and writes of a table are logged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum Protocol {
    /// The system chooses. A table begins with `halfmoon-read`.
    Auto,
    /// Reads append nothing, a write is one record.
    #[default]
    HalfmoonRead,
    /// Writes append nothing, a read is one record.
    HalfmoonWrite,
    /// Everything is logged, as in the system Boki.
    Boki,
    /// Nothing is logged and nothing is promised.
    Unlogged,
}

/// In which order other instances may see the log-free operations of one instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum Order {
    /// Sequential consistency: all operations seem to take effect one after another, and those of one
    /// instance keep their order. This costs fences.
    #[default]
    Sequential,
    /// Operations on one object are in order, but those on different objects may not be. Others see a
    /// log-free write at the latest when the instance makes its next step, or ends. A function can make a
    /// step by calling `fence()`.
    Relaxed,
}

/// A table as it is declared.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct TableSpec {
    /// The table's full name, which begins with its namespace.
    pub name: String,
    /// How the table is logged.
    pub protocol: Protocol,
    /// Which order the table promises.
    pub order: Order,
    /// Whether transactions use the table. Its protocol is then always `halfmoon-read`.
    pub transactional: bool,
    /// Whether a write of an object that its instance has read counts only if nobody else has written the
    /// object since. That holds while the table [is in the log](Self::is_in_log).
    pub checks_writes: bool,
    /// Whether functions can wait on the table's objects. Such a table is transactional.
    pub watched: bool,
    /// Whether the table has a [feed](halfmoon_wire::feed). Such a table is transactional.
    pub has_feed: bool,
    /// Whether the table's objects are in a store outside the cluster. Such a table is never switched.
    pub is_external: bool,
    /// Whether the system chooses the protocol that leaves fewer bytes in the log, rather than the faster
    /// one.
    pub prefers_space: bool,
    /// How far the table's switch has come, for a root that began during a switch. `None` for all other
    /// roots. While the switch is under way, `protocol` is the table's old protocol. Once the switch is over,
    /// `protocol` is the one that the table has now.
    pub switching: Option<Switching>,
}

/// The progress of a table's switch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Switching {
    /// The switch is under way. It has begun at this position.
    Since(SeqNum),
    /// The switch is over.
    Over,
}

/// The last change of each table that was ever changed, by the table's name.
///
/// All of this comes from records of the log. So engines that have applied the same records agree on it.
#[derive(Debug, Default)]
pub struct Transitions(BTreeMap<String, (SeqNum, Transition)>);

impl TableSpec {
    /// Whether the log alone has the table's objects.
    #[must_use]
    pub fn is_in_log(&self) -> bool {
        self.effective() == Protocol::HalfmoonRead && self.switching.is_none()
    }

    /// Whether the table's writes go to the log, and [from there](crate::external) to a store.
    #[must_use]
    pub fn is_exported(&self) -> bool {
        self.is_external && self.is_in_log()
    }

    /// A table of this protocol, sequential, not used by transactions.
    #[must_use]
    pub fn new(name: &str, protocol: Protocol) -> Self {
        Self {
            name: name.to_owned(),
            protocol,
            order: Order::Sequential,
            transactional: false,
            checks_writes: false,
            watched: false,
            has_feed: false,
            is_external: false,
            prefers_space: false,
            switching: None,
        }
    }

    /// The protocol that is in force. It is never [`Protocol::Auto`].
    #[must_use]
    pub const fn effective(&self) -> Protocol {
        match (self.protocol, self.transactional) {
            (Protocol::Auto, _) | (_, true) => Protocol::HalfmoonRead,
            (chosen, false) => chosen,
        }
    }
}

impl Transitions {
    /// Applies the change at `seq`. Changes come in ascending order.
    pub fn apply(&mut self, seq: SeqNum, mut change: Transition) {
        if let Some(phase) = change.begins.take() {
            change.phases.push((seq, phase));
        }
        self.0.insert(change.table.clone(), (seq, change));
    }

    /// The last change of a table, with its position. If this change has begun a phase, that phase is the
    /// last of its `phases`.
    #[must_use]
    pub fn of(&self, table: &str) -> Option<(SeqNum, &Transition)> {
        self.0.get(table).map(|(seq, change)| (*seq, change))
    }

    /// The last change of each table, with its position.
    pub fn all(&self) -> impl Iterator<Item = (SeqNum, &Transition)> {
        self.0.values().map(|(seq, change)| (*seq, change))
    }

    /// The phase that a table is in now, and the position at which it has begun. `None`: the table was never
    /// changed.
    #[must_use]
    pub fn phase(&self, table: &str) -> Option<(SeqNum, Phase)> {
        self.0.get(table).and_then(|(_, change)| change.phases.last()).copied()
    }

    /// What an operator has decided about the protocol of a table.
    #[must_use]
    pub fn policy(&self, table: &str) -> LoggingPolicy {
        self.0.get(table).map_or(LoggingPolicy::Declared, |(_, change)| change.policy)
    }

    /// How a root that began at `began` uses the table (rule X1 in `switching.rs`).
    #[must_use]
    pub fn spec(&self, declared: TableSpec, began: SeqNum) -> TableSpec {
        let Some((_, change)) = self.0.get(&declared.name) else { return declared };
        // An operator who sets a protocol names one.
        let is_as_declared = change.policy == LoggingPolicy::Declared || declared.transactional;
        let declared =
            TableSpec { checks_writes: declared.checks_writes && is_as_declared, ..declared };
        let at_begin = change.phases.iter().rev().find(|(since, _)| *since <= began);
        let (Some((_, at_begin)), Some((since, now))) = (at_begin, change.phases.last()) else {
            return declared;
        };

        let (phase, switching) = match (at_begin.is_switching(), now.is_switching()) {
            (false, _) => (at_begin, None),
            (true, true) => (now, Some(Switching::Since(*since))),
            (true, false) => (now, Some(Switching::Over)),
        };
        let protocol = match phase {
            Phase::Read | Phase::ToWrite => Protocol::HalfmoonRead,
            Phase::Write | Phase::ToRead => Protocol::HalfmoonWrite,
        };
        TableSpec { protocol, switching, ..declared }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_uses_a_table_as_it_was_logged_when_the_root_began() {
        let mut all = Transitions::default();
        let declared = TableSpec::new("t", Protocol::Auto);
        // Begins a phase of the table. Returns how four roots use the table. They began at the positions 4,
        // 5, 9 and 12.
        let mut change = |seq, phase| {
            let phases = all.of("t").map_or(Vec::new(), |(_, last)| last.phases.clone());
            let (table, begins) = ("t".to_owned(), Some(phase));
            let change = Transition { table, phases, begins, ..Transition::default() };
            all.apply(SeqNum(seq), change);
            [4, 5, 9, 12].map(|began| {
                let spec = all.spec(declared.clone(), SeqNum(began));
                (spec.effective(), spec.switching)
            })
        };
        let (read, write) = (Protocol::HalfmoonRead, Protocol::HalfmoonWrite);
        let (only_read, only_write) = ((read, None), (write, None));

        let to_write = (read, Some(Switching::Since(SeqNum(5))));
        assert_eq!(change(5, Phase::ToWrite), [only_read, to_write, to_write, to_write]);

        let over = (write, Some(Switching::Over));
        assert_eq!(change(9, Phase::Write), [only_read, over, only_write, only_write]);

        let to_read = (write, Some(Switching::Since(SeqNum(12))));
        assert_eq!(change(12, Phase::ToRead), [only_read, to_read, only_write, to_read]);
    }
}
