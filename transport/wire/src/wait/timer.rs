//! The timer of a wait for a length of time, such as a sleep.

use crate::limits::CLOCK_WRONG_NS;
use crate::{DecodeError, Reader, Writer};

/// A monotonic clock gains at most one part in this many.
const DRIFT_PARTS: u64 = 1000;

/// A root is woken this much after its timer should have run out, in ns, so that the engine has seen that.
const MARGIN_NS: u64 = 5_000_000;

/// Lets a wait keep its length if the time of the log steps. The wait is over at `until_ns`, or once engines
/// have counted `left_ns` down by their monotonic clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timer {
    /// The deadline that the function has named, in ns since 1970. The timer holds for no other one.
    pub named_ns: u64,
    /// That deadline, plus the doubt that the time was in when the wait began.
    pub until_ns: u64,
    /// At most this much of the wait is left, in ns.
    pub left_ns: u64,
}

impl Timer {
    /// The length of the encoding.
    pub(super) const BYTES: usize = 24;

    /// The timer after the root was suspended for this long by some monotonic clock.
    #[must_use]
    pub const fn after(self, slept_ns: u64) -> Self {
        Self { left_ns: self.left_ns.saturating_sub(slept_ns - slept_ns / DRIFT_PARTS), ..self }
    }

    /// When the timer runs out, if the log has the time `now_ns`. `None`: that is not clearly before
    /// `until_ns`, so the time of the log alone ends the wait.
    #[must_use]
    pub fn runs_out_ns(self, now_ns: u64) -> Option<u64> {
        let slack_ns = self.left_ns / (DRIFT_PARTS - 1) + MARGIN_NS;
        let at_ns = now_ns.saturating_add(self.left_ns).saturating_add(slack_ns);
        (self.until_ns.saturating_sub(at_ns) > CLOCK_WRONG_NS).then_some(at_ns)
    }

    pub(super) fn encode(self, out: &mut Writer<'_>) {
        out.u64(self.named_ns).u64(self.until_ns).u64(self.left_ns);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { named_ns: reader.u64()?, until_ns: reader.u64()?, left_ns: reader.u64()? })
    }
}
