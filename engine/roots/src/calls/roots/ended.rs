//! The latest roots that have ended here, with their results. The log has nothing of a root without effects,
//! so only its engine can say how it has ended.
//!
//! A root with an idempotency key is remembered only if the log has nothing of it. Otherwise, the log and the
//! state store have its end for exactly as long as the key is valid, and a copy would outlive them.

use std::collections::{BTreeSet, VecDeque};

use halfmoon_wire::{FunctionName, InstanceId, SeqNum};

use crate::base::Ended;

/// The most ended roots that an engine remembers.
const ENDED_MAX: usize = 1024;
/// Results and errors longer than this are not remembered. The log has them, unless nothing is logged of the
/// root.
const ENDED_MAX_BYTES: usize = 16 * 1024;

/// A root that has ended here.
pub(crate) struct EndedRoot {
    pub(crate) id: InstanceId,
    pub(crate) function: Option<FunctionName>,
    pub(crate) ended: Ended,
    /// The root's cursor at its end.
    pub(crate) cursor: SeqNum,
    /// Whether a later call may have the same id, because the id comes from an idempotency key.
    pub(crate) has_key: bool,
}

/// The latest roots that have ended here.
#[derive(Default)]
pub(crate) struct EndedRoots {
    /// The roots, the oldest first.
    latest: VecDeque<EndedRoot>,
    /// The ids of those with a key.
    with_key: BTreeSet<InstanceId>,
}

impl EndedRoots {
    /// Remembers how a root has ended.
    pub(crate) fn note(&mut self, root: EndedRoot) {
        self.forget_call_with_key(root.id);
        let bytes = match &root.ended {
            Ended::Returned(result) => result.len(),
            Ended::Failed(error) | Ended::InDoubt(error) | Ended::CancelledWith(error) => {
                error.len()
            }
            Ended::Cancelled => 0,
        };
        if bytes > ENDED_MAX_BYTES {
            return;
        }

        if root.has_key {
            self.with_key.insert(root.id);
        }
        self.latest.push_back(root);
        if self.latest.len() > ENDED_MAX
            && let Some(oldest) = self.latest.pop_front()
        {
            self.with_key.remove(&oldest.id);
        }
    }

    /// Forgets a root with a key, because a later call has its id now.
    pub(crate) fn forget_call_with_key(&mut self, id: InstanceId) {
        if self.with_key.remove(&id) {
            self.latest.retain(|root| root.id != id);
        }
    }

    /// Looks up a root.
    pub(crate) fn find(&self, id: InstanceId) -> Option<&EndedRoot> {
        self.latest.iter().rev().find(|root| root.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_error_is_not_kept_in_memory_and_neither_is_the_earlier_call_with_its_key() {
        let (mut roots, id) = (EndedRoots::default(), InstanceId(1));
        for (length, is_kept) in [(1024, true), (1024 * 1024, false)] {
            let ended = Ended::Failed("e".repeat(length));
            roots.note(EndedRoot {
                id,
                function: None,
                ended,
                cursor: SeqNum::ZERO,
                has_key: true,
            });
            assert_eq!(roots.find(id).is_some(), is_kept, "{length} bytes");
        }
    }
}
