//! What may keep the function of a root from running, once an attempt has started. Nothing here waits, or
//! knows the engine.

use halfmoon_wire::wait::line::Line;

/// What is known of an attempt before its function runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    /// Whether the root has yet to be admitted to its line.
    pub(super) is_waiter: bool,
    /// The time of a delayed start, in ns since 1970.
    pub(super) start_ns: Option<u64>,
    /// Whether the root can leave without a loss, and the engine or the log has no room for it.
    pub(super) lacks_room: bool,
    /// The root's line, if its admission has counted for an earlier attempt.
    pub(super) repeats_in: Option<Line>,
}

/// The first thing that an attempt has to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Gate {
    /// The root is suspended until its admission.
    Admission,
    /// The root is suspended until this time, in ns since 1970.
    Start(u64),
    /// The root is suspended until its function has room.
    Room,
    /// The function runs once the rate of this line allows it.
    Rate(Line),
    /// The function runs.
    Open,
}

impl Arrival {
    /// The rate comes last, so that no attempt takes a time which it does not use.
    pub(super) const fn gate(self) -> Gate {
        match self {
            Self { is_waiter: true, .. } => Gate::Admission,
            Self { start_ns: Some(at_ns), .. } => Gate::Start(at_ns),
            Self { lacks_room: true, .. } => Gate::Room,
            Self { repeats_in: Some(line), .. } => Gate::Rate(line),
            Self { .. } => Gate::Open,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_lets_a_root_begin_before_its_admission_or_its_time() {
        for bits in 0..16 {
            let [is_waiter, is_delayed, lacks_room, repeats] =
                [1, 2, 4, 8].map(|bit| bits & bit > 0);
            let (start_ns, repeats_in) =
                (is_delayed.then_some(7), repeats.then(|| Line::new(1, b"")));
            let gate = Arrival { is_waiter, start_ns, lacks_room, repeats_in }.gate();

            // A root that waits for room may be woken at once.
            assert_eq!(matches!(gate, Gate::Admission | Gate::Start(7)), is_waiter || is_delayed);
            assert_eq!(matches!(gate, Gate::Rate(_)), bits == 8);
            assert_eq!(gate == Gate::Open, bits == 0);
        }
    }
}
