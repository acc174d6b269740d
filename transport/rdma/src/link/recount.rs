//! A link keeps sums of its queues, so that a write does not have to walk them. Tests compute them anew.

use super::{Item, Link};
use crate::control::ControlKind;
use crate::verbs::{CONTROL_DEPTH, SEND_DEPTH};

impl Link {
    /// Checks each counter against what it counts.
    pub(crate) fn assert_counters(&self) {
        let (mut bytes, mut unstaged, mut answers, mut tokens) = (0, 0, 0, 0);
        for item in &self.queue {
            bytes += item.cost();
            match item {
                Item::Control(kind) => {
                    answers += usize::from(matches!(kind, ControlKind::Left { .. }))
                }
                Item::Write(write) => {
                    unstaged += usize::from(write.data.is_unstaged());
                    tokens += u64::from(write.token.is_some());
                }
            }
        }
        assert_eq!(self.queued_bytes, bytes, "queued_bytes");
        assert_eq!(self.unstaged, unstaged, "unstaged");
        assert_eq!(self.queued_answers, answers, "queued_answers");

        let requests = self.batches.iter().chain([&self.unreported]).map(|batch| batch.requests);
        assert_eq!(self.unfinished_requests, requests.sum(), "unfinished_requests");
        assert!(self.unfinished_requests <= SEND_DEPTH);

        let counts = &self.counts;
        assert_eq!(self.tokens.len() as u64, tokens + counts.signalled - counts.placed, "tokens");
        assert!(counts.controls_sent.wrapping_sub(counts.controls_returned) <= CONTROL_DEPTH);
    }
}
