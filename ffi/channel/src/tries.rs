//! The limits of one side effect, and when it is given up. A cluster and the engine for tests both decide
//! by this.

use crate::ErrorKind;
use crate::limits::TEXT_MAX_BYTES;

/// The most characters of a side effect's name that its error has.
const NAME_MAX_CHARS: usize = 64;

/// What the error of a side effect that is [`given_up`] says between its name and its last error.
pub const BEFORE_LAST_ERROR: &str = " is given up, and may have happened: ";

/// The limits of one side effect. 0 stands for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StepLimits {
    /// How often the side effect may be sent.
    pub max_attempts: u32,
    /// For how long after its first try it may be sent again, in ms.
    pub retry_for_ms: u64,
    /// How long one try may take, in ms.
    pub timeout_ms: u64,
}

/// The tries of a side effect so far. Only those count that its limits need.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Tries {
    /// Their number.
    pub count: u32,
    /// The time of the first one, in ns since 1970.
    pub first_ns: u64,
}

impl StepLimits {
    /// No limits.
    pub const NONE: Self = Self { max_attempts: 0, retry_for_ms: 0, timeout_ms: 0 };

    /// These limits, or `inherited` if there are none.
    #[must_use]
    pub fn or(self, inherited: Self) -> Self {
        if self == Self::NONE { inherited } else { self }
    }

    /// How long one try may take, in ms, in a function that has this timeout.
    #[must_use]
    pub const fn timeout_ms_or(self, of_function_ms: u64) -> u64 {
        if self.timeout_ms > 0 { self.timeout_ms } else { of_function_ms }
    }

    /// Whether the side effect is given up at some point. Otherwise, the limits of its function apply.
    #[must_use]
    pub const fn can_give_up(self) -> bool {
        self.max_attempts > 0 || self.retry_for_ms > 0
    }

    /// Whether the next try has to be counted before it is made.
    #[must_use]
    pub const fn counts_next(self, tries: Tries) -> bool {
        self.max_attempts > 0 || self.retry_for_ms > 0 && tries.count == 0
    }

    /// The time from which on no further try begins, in ns since 1970.
    #[must_use]
    pub const fn end_ns(self, tries: Tries) -> u64 {
        if self.max_attempts > 0 && tries.count >= self.max_attempts {
            0
        } else if self.retry_for_ms > 0 && tries.count > 0 {
            tries.first_ns.saturating_add(self.retry_for_ms.saturating_mul(1_000_000))
        } else {
            u64::MAX
        }
    }
}

impl Tries {
    /// Counts a try that begins at this time.
    pub const fn note(&mut self, at_ns: u64) {
        if self.count == 0 {
            self.first_ns = at_ns;
        }
        self.count = self.count.saturating_add(1);
    }
}

/// The error of a side effect that has reached a limit. `last_error` is that of its last try, if it is known.
#[must_use]
pub fn given_up(name: Option<&[u8]>, last_error: Option<&str>) -> String {
    let name = String::from_utf8_lossy(name.unwrap_or(b"a side effect"));
    // A qualified name has its most useful part at the end.
    let name: String =
        name.chars().skip(name.chars().count().saturating_sub(NAME_MAX_CHARS)).collect();
    let beginning = name + BEFORE_LAST_ERROR;

    // A traceback has its cause at the end.
    let error = last_error.unwrap_or("its last try has had no result");
    let room = TEXT_MAX_BYTES - ErrorKind::SUFFIX_MAX_BYTES - beginning.len();
    let end = &error[error.ceil_char_boundary(error.len().saturating_sub(room))..];
    ErrorKind::InDoubt.mark_text(&(beginning + end))
}

/// The error of a side effect or a wait whose call is cancelled.
#[must_use]
pub fn cancelled(may_be_sent: bool) -> String {
    let kind = if may_be_sent { ErrorKind::CancelledInDoubt } else { ErrorKind::Plain };
    kind.mark_text("the call is cancelled")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_step_ends_at_whichever_limit_comes_first() {
        let limits = StepLimits { max_attempts: 2, retry_for_ms: 5, timeout_ms: 0 };
        let mut tries = Tries::default();
        assert_eq!(limits.end_ns(tries), u64::MAX);
        tries.note(1);
        assert_eq!(limits.end_ns(tries), 5_000_001);
        tries.note(2);
        assert_eq!(limits.end_ns(tries), 0);

        let by_time = StepLimits { max_attempts: 0, ..limits };
        assert_eq!(by_time.end_ns(tries), 5_000_001);
        assert!(by_time.counts_next(Tries::default()) && !by_time.counts_next(tries));
    }

    #[test]
    fn the_error_fits_into_an_answer_and_keeps_the_end_of_its_cause() {
        let cause = format!("{}: refused", "é".repeat(TEXT_MAX_BYTES));
        let error = given_up(Some("ü".repeat(500).as_bytes()), Some(&cause));
        assert!(error.len() <= TEXT_MAX_BYTES);
        assert_matches!(
            ErrorKind::split_text(&error),
            (it, ErrorKind::InDoubt) if it.ends_with("refused")
        );
    }
}
