//! Tells an engine, without a question to a storage node, that nothing is kept of a root. That is so for
//! nearly each call with a new idempotency key. A wrong "nothing" would make a call twice.
//!
//! - N1. The filter gets the root of each Init that asks to keep its result, before any task learns of that
//!   record. If the engine skips records, the filter forgets everything.
//! - N2. Each *shard* has a range of ids. It is *renewed* from lists of the state store, and from the roots
//!   after some position. Each list comes from a node that has folded the log up to there.
//! - N3. A new shard answers only once all of its range is listed. Until then, the old one does.
//! - N4. No root is taken out. A shard is renewed when its roots have doubled, and so loses the results that
//!   have expired. No rule here depends on a clock.

mod bloom;
#[cfg(test)]
pub(crate) mod model;

use std::collections::VecDeque;
use std::rc::Rc;

use halfmoon_wire::{InstanceId, SeqNum, broken};

use super::Base;
use bloom::Bloom;

/// There is one shard for this many bytes, within the limits below.
const SHARD_BYTES: usize = 64 << 10;
const SHARDS_MIN: usize = 2;
const SHARDS_MAX: usize = 256;
/// How long the state store may take for one list, in ns.
const LIST_WITHIN_NS: u64 = 10_000_000_000;
/// The pause after a list is this many times as long as the list took. So storage nodes hardly notice.
const REST_FACTOR: u64 = 4;
/// The longest pause between two looks whether the filter needs a list, in ns.
const LOOK_EVERY_NS: u64 = 250_000_000;

/// The roots of which the state store may keep something.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct KeptFilter {
    /// Their number is a power of two. `None`: the shard is not listed yet.
    shards: Vec<Option<Bloom>>,
    shard_bytes_max: usize,
    renewal: Option<Renewal>,
    /// All roots after `recent_after`, each with its position. The index has far more for each.
    recent: VecDeque<(SeqNum, InstanceId)>,
    recent_after: SeqNum,
    /// The last record that the filter has seen.
    applied: SeqNum,
}

/// The shard that is being renewed.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Renewal {
    shard: usize,
    roots: Bloom,
    wanted: WantedList,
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
        let shards = (max_bytes / SHARD_BYTES).next_power_of_two().clamp(SHARDS_MIN, SHARDS_MAX);
        let shard_bytes_max = max_bytes / (shards + 1);
        Self {
            shards: vec![Some(Bloom::new(shard_bytes_max).shrunk()); shards],
            shard_bytes_max,
            renewal: None,
            recent: VecDeque::new(),
            recent_after: SeqNum::ZERO,
            applied: SeqNum::ZERO,
        }
    }

    /// Whether it is certain that nothing is kept of a root, as of the position `applied`.
    pub(crate) fn excludes(&self, root: InstanceId, applied: SeqNum) -> bool {
        let shard = self.shards[self.shard_of(root)].as_ref();
        self.applied == applied && shard.is_some_and(|roots| !roots.may_have(root))
    }

    /// Notes that a record is being applied.
    pub(crate) fn note_record(&mut self, seq: SeqNum) {
        if seq != self.applied.next() && !broken!(FilterIgnoresGap) {
            self.shards.fill(None); // N1
            (self.renewal, self.recent, self.recent_after) = (None, VecDeque::new(), seq.prev());
        }
        self.applied = seq;
    }

    /// Notes that this record asks to keep the result of a root.
    pub(crate) fn note_kept(&mut self, root: InstanceId) {
        let shard = self.shard_of(root);
        self.recent.push_back((self.applied, root));
        if let Some(roots) = self.shards[shard].as_mut().filter(|_| !broken!(FilterMissesInit)) {
            roots.add(root);
        }
        if let Some(renewal) = self.renewal.as_mut().filter(|it| it.shard == shard)
            && !broken!(RenewalMissesInit)
        {
            renewal.roots.add(root);
        }
    }

    /// Notes that the log begins after this position. So lists can have the roots up to there.
    fn note_start(&mut self, start: SeqNum) {
        self.recent_after = self.recent_after.max(start.min(self.applied));
        self.recent.drain(..self.recent.partition_point(|(seq, _)| *seq <= self.recent_after));
        self.recent.shrink_to(4 * self.recent.len());
    }

    /// The next list, if the state store can have it. Begins to renew a shard if one needs that.
    fn wanted_list(&mut self, start: SeqNum) -> Option<WantedList> {
        if self.renewal.is_none() && self.recent_after <= start {
            let excess =
                |shard: &usize| self.shards[*shard].as_ref().map_or(usize::MAX, Bloom::excess);
            let worst = (0..self.shards.len()).max_by_key(excess).filter(|shard| excess(shard) > 0);
            self.renew(worst?);
        }
        self.renewal.as_ref().map(|renewal| renewal.wanted)
    }

    fn renew(&mut self, shard: usize) {
        let mut roots = Bloom::new(self.shard_bytes_max);
        let recent =
            self.recent.iter().map(|(_, root)| *root).filter(|_| !broken!(FilterForgetsRecent));
        recent.filter(|root| self.shard_of(*root) == shard).for_each(|root| roots.add(root));

        let after = ((shard as u128) << self.bits_in_shard()).checked_sub(1).map(InstanceId);
        let min_folded =
            if broken!(FilterFromLaggingNode) { SeqNum::ZERO } else { self.recent_after };
        self.renewal = Some(Renewal { shard, roots, wanted: WantedList { after, min_folded } });
    }

    fn add_list(&mut self, asked: WantedList, roots: &[InstanceId], is_last: bool) {
        let is_asked = |it: &mut Renewal| it.wanted == asked || broken!(FilterTakesOldList);
        let Some(mut renewal) = self.renewal.take_if(is_asked) else { return };
        let own = roots.partition_point(|root| self.shard_of(*root) <= renewal.shard);
        roots[..own].iter().for_each(|root| renewal.roots.add(*root));

        if is_last || own < roots.len() || broken!(FilterAnswersEarly) {
            self.shards[renewal.shard] = Some(renewal.roots.shrunk()); // N3
        } else {
            renewal.wanted.after = roots.last().copied().or(asked.after);
            self.renewal = Some(renewal);
        }
    }

    fn is_complete(&self) -> bool {
        self.shards.iter().all(Option::is_some)
    }

    const fn shard_of(&self, root: InstanceId) -> usize {
        (root.0 >> self.bits_in_shard()) as usize
    }

    const fn bits_in_shard(&self) -> u32 {
        u128::BITS - self.shards.len().trailing_zeros()
    }
}

/// Gets the lists that the filter needs, for as long as the engine lives.
pub(crate) async fn fill(base: Rc<Base>) {
    loop {
        let (start, began_ns, mut pause_ns) = (base.log.start(), base.now_ns(), LOOK_EVERY_NS);
        base.kept_filter.borrow_mut().note_start(start);
        let wanted = base.kept_filter.borrow_mut().wanted_list(start);

        if let Some(wanted @ WantedList { after, min_folded }) = wanted
            && let Ok((roots, is_last)) =
                base.state.kept_roots(after, min_folded, began_ns + LIST_WITHIN_NS).await
        {
            let mut filter = base.kept_filter.borrow_mut();
            let was_complete = filter.is_complete();
            filter.add_list(wanted, &roots, is_last);
            if !was_complete && filter.is_complete() {
                tracing::info!("this engine has read the idempotency keys of all kept results");
            }
            pause_ns = REST_FACTOR * (base.now_ns() - began_ns);
        }
        base.executor.sleep(pause_ns).await;
    }
}
