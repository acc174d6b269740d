//! Tells the cost of a turn from that of a record. A nearly idle node wakes up for every few updates. A busy
//! one shares each turn, with its system calls, among many.

use serde::Serialize;

/// The updates in one turn of a thread that is busy all the time. Such a turn takes about a millisecond.
pub(super) const UPDATES_OF_BUSY_TURN: f64 = 100.0;

/// What a thread has spent on each update under one load.
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub struct Spent {
    /// The processor time, in ns.
    pub ns: f64,
    /// How often it was woken.
    pub turns: f64,
}

/// The costs of a thread that handles every update.
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub struct Split {
    /// The time of a turn, in ns.
    pub turn_ns: f64,
    /// The time for the records of an update, in ns.
    pub records_ns: f64,
    /// A third load, to which the two were not fitted.
    pub check: Spent,
}

impl Split {
    /// Fits the costs to a light and a heavy load. If these tell nothing apart, turns count as free.
    pub(super) fn fitted([light, check, heavy]: [Spent; 3]) -> Self {
        let turn_ns = (light.ns - heavy.ns) / (light.turns - heavy.turns);
        let is_clear =
            light.turns > heavy.turns && turn_ns > 0.0 && turn_ns * heavy.turns < heavy.ns;
        let turn_ns = if is_clear { turn_ns } else { 0.0 };
        Self { turn_ns, records_ns: heavy.ns - turn_ns * heavy.turns, check }
    }

    /// The time of an update that has this share of a turn.
    pub(super) fn ns_with(self, turns: f64) -> f64 {
        self.records_ns + turns * self.turn_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_loads_give_both_costs_and_noise_gives_no_negative_one() {
        let costs = |light_ns| {
            let loads = [(light_ns, 1.25), (1e9, 0.5), (9000.0, 0.25)];
            let split = Split::fitted(loads.map(|(ns, turns)| Spent { ns, turns }));
            (split.turn_ns, split.records_ns)
        };
        assert_eq!(costs(29_000.0), (20_000.0, 4000.0));
        assert_eq!([costs(8000.0), costs(99_000.0)], [(0.0, 9000.0); 2]);
    }
}
