//! Compares the answers that clients have got with the effects in the tables.

/// Whether each call has taken effect exactly once. The worst verdict is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Exact,
    /// Calls have failed. One without an answer may have had its effect, so the counts prove nothing.
    Unknown,
    /// An effect is lost or doubled.
    Wrong,
}

impl Verdict {
    /// Judges calls that make one effect each.
    pub(super) const fn of(succeeded: u64, failed: u64, effects: u64) -> Self {
        if effects < succeeded || effects > succeeded + failed {
            Self::Wrong
        } else if failed > 0 {
            Self::Unknown
        } else {
            Self::Exact
        }
    }

    /// `None`: it is not known.
    pub(super) const fn is_exact(self) -> Option<bool> {
        match self {
            Self::Exact => Some(true),
            Self::Unknown => None,
            Self::Wrong => Some(false),
        }
    }

    pub(super) const fn text(self) -> &'static str {
        match self {
            Self::Exact => "every call happened exactly once",
            Self::Unknown => {
                "calls have failed or had no answer in time, so the effects cannot be checked; try fewer \
                 --clients"
            }
            Self::Wrong => "NOT every call happened exactly once",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{self, Exact, Unknown, Wrong};

    #[test]
    fn only_effects_that_no_call_explains_are_called_wrong() {
        let of_ten = |failed| [9, 10, 11, 12, 13].map(|effects| Verdict::of(10, failed, effects));
        assert_eq!(of_ten(0), [Wrong, Exact, Wrong, Wrong, Wrong]);
        assert_eq!(of_ten(2), [Wrong, Unknown, Unknown, Unknown, Wrong]);
    }

    #[test]
    fn a_failed_call_hides_no_wrong_effect_of_another_load() {
        assert_eq!([Exact, Wrong, Unknown].into_iter().max(), Some(Wrong));
        assert_eq!([Unknown, Exact].into_iter().max(), Some(Unknown));
    }
}
