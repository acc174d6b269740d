//! A *mend*: a member gets its damaged values from other members, and goes on working meanwhile. It is a copy
//! from one source that leaps from key to key. The I/O is in `role/copying/damage.rs`.
//!
//! - D1. The store takes a value only if it has the checksums of the damaged one. So a mend changes no
//!   contents, any one member will do, and neither snapshots nor garbage collection have to know of it.
//! - D2. Each *round* asks one member for all values that are still damaged. The next round asks another one.
//! - D3. If all other members have something else under a key, or nothing, no mend can help. A member with
//!   damage of its own there does not count: a copy of the whole state would stand still at that key.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use halfmoon_fold::Key;
use halfmoon_wire::NodeId;

use super::feed::Feed;
use super::{Stage, StateCopy};
use crate::limits::{COPY_RETRY_MIN, MEND_RETRY_MAX};
use crate::state::Pair;
use crate::state::hole::just_before;

/// The state of a mend.
#[derive(Debug)]
pub(crate) struct Mend {
    pub(crate) copy: StateCopy,
    step: Step,
    /// The first damaged key, with which each round begins.
    first: Key,
    /// The members that could read what they have under that key (D3).
    answered: BTreeSet<NodeId>,
    /// When a round first found that all have.
    in_vain_since: Option<Instant>,
    /// The pause before the next round.
    pause: Duration,
}

#[derive(Debug)]
enum Step {
    /// The source is asked for this key.
    Ask(Key),
    /// The store was offered what the source has under this key.
    Offer(Key),
}

impl Mend {
    /// Begins with the first damaged key.
    pub(crate) fn new(own_node: NodeId, first: Key) -> Self {
        let merged_upto = just_before(&first);
        Self {
            copy: StateCopy { sources_max: 1, merged_upto, ..StateCopy::repair(own_node) },
            step: Step::Ask(first.clone()),
            first,
            answered: BTreeSet::new(),
            in_vain_since: None,
            pause: COPY_RETRY_MIN,
        }
    }

    /// Whether a value is known that cannot be mended (D3).
    pub(crate) const fn is_in_vain(&self) -> bool {
        self.in_vain_since.is_some()
    }

    /// Since when that is known of this key.
    pub(crate) fn in_vain_since(&self, key: &[u8]) -> Option<Instant> {
        self.in_vain_since.filter(|_| *self.first == *key)
    }

    /// Returns what the store is offered next. The value is empty if the source has none. The store must have
    /// handled the last offer. `next_damaged` returns its first damaged key after another one.
    pub(crate) fn next_offer(
        &mut self,
        next_damaged: impl Fn(&[u8]) -> Option<Key>,
        now: Instant,
    ) -> Option<Pair> {
        let key = match &self.step {
            Step::Ask(key) => key.clone(),
            Step::Offer(last) => {
                match next_damaged(last) {
                    Some(key) => self.ask(key, now),
                    None => self.begin_round(next_damaged(&[])?, now),
                }
                return None;
            }
        };

        let source = self.copy.sources.first_mut()?;
        if source.feed.next_key().is_none() && !source.feed.is_over() {
            return None;
        }
        if key == self.first && source.feed.hole_at(&key).is_none() {
            self.answered.insert(source.node);
        }
        let value = source.feed.take_value(&key).unwrap_or_default();
        // Without this, the copy would read on while the store writes.
        source.feed = Feed::ended();
        if let Stage::Asked { route, .. } = source.stage {
            source.stage = Stage::Ready(route);
        }
        self.step = Step::Offer(key.clone());
        Some((key, value))
    }

    fn ask(&mut self, key: Key, now: Instant) {
        (self.copy.merged_upto, self.copy.obstacle) = (just_before(&key), None);
        self.copy.rewind(now);
        for source in self.copy.sources.iter_mut().filter(|it| matches!(it.stage, Stage::Ready(_)))
        {
            source.due = now;
        }
        self.step = Step::Ask(key);
    }

    fn begin_round(&mut self, first: Key, now: Instant) {
        if first != self.first {
            (self.first, self.pause) = (first.clone(), COPY_RETRY_MIN);
            self.answered.clear();
        }
        let StateCopy { sources, fallback_nodes, .. } = &self.copy;
        let mut others = sources.iter().map(|source| &source.node).chain(fallback_nodes);
        let is_in_vain = !sources.is_empty() && others.all(|node| self.answered.contains(node));
        self.in_vain_since = is_in_vain.then(|| self.in_vain_since.unwrap_or(now));

        self.ask(first, now);
        if !self.copy.sources.is_empty() {
            self.copy.fail(0, now);
            self.copy.sources[0].due = now + self.pause;
        }
        self.pause = (2 * self.pause).min(MEND_RETRY_MAX);
    }
}
