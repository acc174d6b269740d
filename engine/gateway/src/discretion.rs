//! Withholds what a caller may not learn of a call that it may see.
//!
//! The text of a failed attempt is not meant for callers, and may quote anything that its function has read.
//! It needs the right to read that, `read` or `deploy`: in the call's namespace, and in each of its
//! [sources]. So do the keys that a call waits for, and the steps of callees in other namespaces. A text is
//! shown or replaced as a whole.

use halfmoon_api::history::Step;
use halfmoon_api::invocations::{ListedInvocation, State};
use halfmoon_roots::command::{Ended, Invoked, Retry, RootStatus, Trouble};
use halfmoon_roots::sources;

use super::access::Caller;
use super::tokens::Right;

const FAILED: &str =
    "an attempt has failed; its error needs the right `deploy` where it has failed";
const IN_DOUBT: &str =
    "a side effect is given up, and may have happened; its last error needs the right `deploy`";
const WAITS: &str = "waits; a token with the right `deploy` sees for what";
/// What stands for the subject of a step.
pub(super) const OF_OTHER_NAMESPACE: &str = "(in another namespace)";

/// All methods are about calls of a namespace in which the caller's rights count.
impl Caller {
    pub(super) fn withhold_in_outcome(&self, outcome: &mut Invoked) {
        match outcome {
            Invoked::Retrying(Retry { error, .. })
            | Invoked::Parked { error }
            | Invoked::GaveUp { error } => self.withhold(error, FAILED),
            Invoked::Ended { ended, .. } => self.withhold_in_end(ended),
            Invoked::Unknown(similar) => similar.retain(|name| self.may_see(name)),
            Invoked::Accepted
            | Invoked::Running
            | Invoked::Unsure(_)
            | Invoked::KeyReused
            | Invoked::KnownAs(_)
            | Invoked::BeyondTail { .. }
            | Invoked::CannotDelay
            | Invoked::Private
            | Invoked::WithoutKey(_)
            | Invoked::Overloaded(_)
            | Invoked::Unavailable(_) => {}
        }
    }

    pub(super) fn withhold_in_status(&self, status: &mut RootStatus) {
        match status {
            RootStatus::Retrying(Retry { error, .. }) | RootStatus::Parked { error, .. } => {
                self.withhold(error, FAILED);
            }
            RootStatus::Running { trouble: Some(Trouble { in_full, .. }), .. } => {
                in_full.take_if(|text| !self.may_read(text));
            }
            RootStatus::Waiting { what, .. } => self.withhold(what, WAITS),
            RootStatus::Ended { ended, .. } => self.withhold_in_end(ended),
            RootStatus::Running { trouble: None, .. }
            | RootStatus::Unknown
            | RootStatus::Elsewhere { .. }
            | RootStatus::Unavailable(_) => {}
        }
    }

    pub(super) fn withhold_in_row(&self, row: &mut ListedInvocation) {
        let Some(error) = &mut row.error else { return };
        if row.state == State::Running {
            self.withhold(error, "is held up in another namespace");
        } else if row.given_up || matches!(row.state, State::Retrying | State::Parked) {
            self.withhold(error, FAILED);
        }
    }

    pub(super) fn withhold_in_step(&self, step: &mut Step) {
        if !step.namespaces.iter().all(|namespace| self.check_namespace(namespace).is_ok()) {
            (step.detail, step.result, step.error) = (OF_OTHER_NAMESPACE.to_owned(), None, None);
        }
    }

    /// A function's own error is for its caller, unless it only passes on the text of a failed try.
    fn withhold_in_end(&self, ended: &mut Ended) {
        if let Some(error) = ended.with_failed_try() {
            self.withhold(error, IN_DOUBT);
        }
    }

    fn withhold(&self, text: &mut String, instead: &str) {
        if !self.may_read(text) {
            instead.clone_into(text);
        }
    }

    fn may_read(&self, text: &str) -> bool {
        self.check_read_or(Right::Deploy).is_ok()
            && sources::split(text).0.iter().all(|source| self.check_namespace(source).is_ok())
    }
}
