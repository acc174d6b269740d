//! When an engine exports a table, and how much at once. Nothing here waits, or knows the engine.

use halfmoon_wire::broken;

/// The most rows of a put (X1).
const ROWS_MAX: usize = 4096;
/// A put does not shrink below this many rows. The time of a smaller one hardly depends on its rows.
const ROWS_MIN: usize = 128;
/// For each row that a put may have, it may have this many bytes.
const ROW_BYTES: usize = 1024;
/// A put that takes longer shrinks, in ns. After five times as long, its store would count as away.
const SLOW_NS: u64 = 2_000_000_000;
/// For how many turns the put of another engine is left alone (X3). These 15 s are more than it may take.
const PUT_TURNS: u64 = 30;
/// For how many turns another engine is expected to go on after a put.
const PAUSE_TURNS: u64 = 4;

/// What an engine knows of the exports of one table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// The most rows of the next put.
    pub(super) rows: usize,
    /// The number of the export that has begun last.
    pub(super) begun: u64,
    /// When this engine has first seen that export, in ns. `None`: it is its own.
    others_since_ns: Option<u64>,
}

impl Default for Pace {
    fn default() -> Self {
        Self { rows: ROWS_MAX, begun: 0, others_since_ns: None }
    }
}

impl Pace {
    /// The most bytes of the next put, unless it has only one row.
    pub(super) const fn bytes(&self) -> usize {
        self.rows * ROW_BYTES
    }

    /// Whether this engine may export now. The log shows the numbers of the exports that were last `begun`
    /// and `noted`.
    pub(super) fn may_export(&mut self, begun: u64, noted: u64, now_ns: u64, turn_ns: u64) -> bool {
        if begun != self.begun {
            (self.begun, self.others_since_ns) = (begun, Some(now_ns));
        }
        let turns =
            if begun > noted && !broken!(ExportInterrupts) { PUT_TURNS } else { PAUSE_TURNS };
        self.others_since_ns.is_none_or(|since_ns| now_ns >= since_ns + turns * turn_ns)
    }

    /// Notes that a put of this engine has ended, well or not.
    pub(super) fn note_put(&mut self, number: u64, took_ns: u64) {
        let rows = if took_ns > SLOW_NS { self.rows / 2 } else { self.rows + self.rows / 4 };
        *self = Self { rows: rows.clamp(ROWS_MIN, ROWS_MAX), begun: number, others_since_ns: None };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_puts_shrink_and_quick_ones_grow_again() {
        let mut pace = Pace::default();
        for (took_ns, rows) in [(SLOW_NS + 1, ROWS_MIN), (SLOW_NS, ROWS_MAX)] {
            (1..20).for_each(|number| pace.note_put(number, took_ns));
            assert_eq!(pace.rows, rows);
        }
    }
}
