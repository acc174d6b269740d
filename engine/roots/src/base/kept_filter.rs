//! Tells an engine, without a question to a storage node, that nothing is kept of a root. That is so for
//! nearly each call with a new idempotency key. A wrong "nothing" would make a call twice.
//!
//! - N1. The filter begins at a position. It gets the root of each later Init that asks to keep its result,
//!   before any task learns of that record. If the engine skips records, the filter begins anew.
//! - N2. It gets all earlier roots from lists of the state store, in the order of their ids. Each list comes
//!   from a node that has folded the log up to where the filter begins.
//! - N3. It answers only for the ids that are listed so far. The lists end when it is half full. So with more
//!   results than it can hold, it answers for a part of the ids.
//! - N4. No root is taken out. A full filter begins anew, and so loses the results that have expired.

mod bloom;
#[cfg(test)]
pub(crate) mod model;

use std::rc::Rc;

use halfmoon_wire::version::REPAIRS;
use halfmoon_wire::{InstanceId, SeqNum, broken};

use super::Base;
use bloom::Bloom;

/// The most memory of a filter, in bytes. It holds a root in two bytes.
const MAX_BYTES: usize = 64 << 20;
/// How long the state store may take for one list, in ns.
const LIST_WITHIN_NS: u64 = 10_000_000_000;
/// The pause after a list is this many times as long as the list took. So storage nodes hardly notice.
const REST_FACTOR: u64 = 4;
/// The longest pause between two looks whether the filter needs a list, in ns.
const LOOK_EVERY_NS: u64 = 250_000_000;

const LAST_ID: InstanceId = InstanceId(u128::MAX);

/// The roots of which the state store may keep something.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct KeptFilter {
    roots: Bloom,
    /// The filter has seen the records after this position.
    began: SeqNum,
    /// The last of these records.
    applied: SeqNum,
    listed: Listed,
}

/// Which of the earlier roots the filter has.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Listed {
    /// Those up to this id, if any. More are to come.
    SoFar(Option<InstanceId>),
    /// Those up to this id. It never answers for others.
    UpTo(InstanceId),
}

/// The list that a filter needs next.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct WantedList {
    after: Option<InstanceId>,
    min_folded: SeqNum,
}

impl KeptFilter {
    /// The filter of an empty log.
    pub(crate) fn new(max_bytes: usize) -> Self {
        let roots = Bloom::new(max_bytes.min(MAX_BYTES));
        Self { roots, began: SeqNum::ZERO, applied: SeqNum::ZERO, listed: Listed::UpTo(LAST_ID) }
    }

    /// Whether it is certain that nothing is kept of a root, as of the position `applied`.
    pub(crate) fn excludes(&self, root: InstanceId, applied: SeqNum) -> bool {
        let is_listed = match self.listed {
            Listed::SoFar(last) => Some(root) <= last || broken!(FilterAnswersEarly),
            Listed::UpTo(last) => root <= last,
        };
        is_listed && self.applied == applied && !self.roots.may_have(root)
    }

    /// Notes that a record is being applied.
    pub(crate) fn note_record(&mut self, seq: SeqNum) {
        let has_skipped = seq != self.applied.next() && !broken!(FilterIgnoresGap);
        if has_skipped || self.roots.len() >= self.roots.len_max() {
            self.roots.clear();
            (self.began, self.listed) = (seq.prev(), Listed::SoFar(None)); // N1, N4
        }
        self.applied = seq;
    }

    /// Notes that this record asks to keep the result of a root.
    pub(crate) fn note_kept(&mut self, root: InstanceId) {
        let is_beyond = matches!(self.listed, Listed::UpTo(last) if root > last);
        if !is_beyond && !broken!(FilterMissesInit) {
            self.roots.add(root);
        }
    }

    fn wanted_list(&self) -> Option<WantedList> {
        let Listed::SoFar(after) = self.listed else { return None };
        let min_folded = if broken!(FilterFromLaggingNode) { SeqNum::ZERO } else { self.began };
        Some(WantedList { after, min_folded })
    }

    fn add_list(&mut self, asked: WantedList, roots: &[InstanceId], is_last: bool) {
        if self.wanted_list() != Some(asked) && !broken!(FilterTakesOldList) {
            return;
        }
        for root in roots.iter().copied() {
            self.roots.add(root);
            self.listed = Listed::SoFar(Some(root));
            if self.roots.len() >= self.roots.len_max() / 2 {
                self.listed = Listed::UpTo(root); // N3
                return;
            }
        }
        if is_last {
            self.listed = Listed::UpTo(LAST_ID);
        }
    }
}

/// Gets the lists that the filter needs, for as long as the engine lives.
pub(crate) async fn fill(base: Rc<Base>) {
    loop {
        let can_be_listed = |wanted: &WantedList| {
            wanted.min_folded <= base.log.start() && base.log.lane_version() >= REPAIRS
        };
        let wanted = base.kept_filter.borrow().wanted_list().filter(can_be_listed);
        let (began_ns, mut pause_ns) = (base.now_ns(), LOOK_EVERY_NS);

        if let Some(wanted @ WantedList { after, min_folded }) = wanted
            && let Ok((roots, is_last)) =
                base.state.kept_roots(after, min_folded, began_ns + LIST_WITHIN_NS).await
        {
            base.kept_filter.borrow_mut().add_list(wanted, &roots, is_last);
            pause_ns = REST_FACTOR * (base.now_ns() - began_ns);
        }
        base.executor.sleep(pause_ns).await;
    }
}
