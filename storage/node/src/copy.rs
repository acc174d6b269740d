//! A copy of the state from other storage nodes (its *sources*), for a new member, or for one that has lost
//! some of the state. This module decides which node is asked for what, and merges the answers. The I/O is in
//! `role/copying.rs`.
//!
//! - C1. The possible sources are the other members, and the nodes that were replaced when this one became a
//!   member. Each key is taken from `sources_needed` of them. That number is high enough to include one node
//!   of every quorum. So the copy misses no write that was acknowledged before this node was a member.
//!   Replaced nodes are asked only if a member fails.
//! - C2. A source is asked in an epoch in which this node is a member. The request makes the source promise
//!   that epoch, and the source answers only once it has. From then on, it accepts no writes that are meant
//!   for the earlier set of members.
//! - C3. The pages of the sources are merged in the order of keys. At any time, all keys up to one point are
//!   merged. If a source fails, it or another node is asked again from that point on.
//! - C4. Merged values are written like any other write, and lose to newer values on this node.
//! - C5. A member that has lost some of the state does not copy from replaced nodes, because they lack the
//!   writes that were acknowledged after they left. Its sources are the other members, and the readable part
//!   of its own old store. The old store is used only if another member fails as a source, for example
//!   because that member is damaged, too.
//! - C6. The sources go on folding the log while they are copied, each at its own pace. For each key, this
//!   node gets the value of the source that has folded furthest. Keys are copied at different times, so they
//!   are folded up to different positions. This node goes on folding from the lowest of these positions. The
//!   log still has all records after it, because at least one source has folded everything that was trimmed.
//! - C7. A *bookmark* has the point of C3 and the position of C6. It is written after the values up to that
//!   point, and is void if the store has lost any write. After a crash, the copy goes on from there, as if
//!   all sources had failed. But if the log then lacks records after the position, the copy begins anew.
//! - C8. The first source sends its pages. Each other one gets a digest of these entries, and sends its own
//!   page only if that does not begin with them. Either way, the copy learns exactly what the source has.
//! - C9. A source names the *holes* in its state, and goes on after them. It still counts for a damaged value
//!   if another source or this node has the same one, or a newer one. What follows from the log may come from
//!   the other sources alone, and C6 then counts only them. Any other hole may hide an acknowledged write. So
//!   its source fails there, and another node is asked.
//! - C10. The old store may be freed to make room, but only while enough other members answer.
//! - C11. If no source can send a damaged stored value, it is left out once nothing names it: no base and no
//!   result of a source, and no record that this source has not folded.

pub(crate) mod feed;
mod garbage;
mod holes;
pub(crate) mod mend;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_meta::cluster;
use halfmoon_transport::LaneId;
use halfmoon_wire::limits::SCAN_PAGE_BYTES;
use halfmoon_wire::{
    Epoch, Hello, Message, NodeId, Reader, Role, SeqNum, StateReply, StateRequest, Writer, broken,
};

use crate::limits::{COPY_AHEAD_BYTES, COPY_RETRY_MAX, COPY_RETRY_MIN, COPY_TIMEOUT};
use crate::patience::Patience;
use crate::state::{Hole, PageDigest, Pair, Put};
use feed::Feed;
pub use feed::PageError;
use garbage::Inquiry;

/// The state of a copy.
#[derive(Debug)]
pub(crate) struct StateCopy {
    /// The number of this node.
    own_node: NodeId,
    /// Nodes that are no longer members, but still have their state.
    replaced: Vec<NodeId>,
    /// Whether this node's own old store is a source, too.
    has_own_store: bool,
    /// The latest epoch in which this node is a member; 0 until its first welcome as a member.
    epoch: Epoch,
    /// How many nodes each key is taken from.
    sources_needed: usize,
    /// What the metadata store has said about that number. It is higher than usual after the removal of a
    /// member.
    sources_min: usize,
    /// A limit for that number. Only a mend has one.
    sources_max: usize,
    sources: Vec<Source>,
    /// Nodes that are asked if a source fails, in this order.
    fallback_nodes: VecDeque<NodeId>,
    /// All keys up to this one are merged.
    merged_upto: Arc<[u8]>,
    /// Every merged key includes the effects of the log at least up to here (C6).
    folded: SeqNum,
    /// The bytes of the merged keys and values.
    merged_bytes: u64,
    /// The position in the bookmark from which this copy has gone on (C7).
    resumed_at: Option<SeqNum>,
    /// This node's log begins after this position.
    log_start: SeqNum,
    /// The hole at which the copy stands, and how often it has met one since it last got on (C9).
    obstacle: Option<(Hole, usize)>,
    /// What this node has at the last such hole.
    own_value: Option<Pair>,
    /// Whether this node's log is searched for the copy (C11).
    has_log: bool,
    /// Finds out whether the hole at which the copy stands is garbage.
    inquiry: Option<Inquiry>,
    /// Lanes that are no longer needed.
    unused_lanes: Vec<LaneId>,
    /// The token of the last request.
    last_token: u64,
}

/// A node from which the state is copied.
#[derive(Debug)]
struct Source {
    node: NodeId,
    stage: Stage,
    /// When to continue, or to give up on the source.
    due: Instant,
    /// How long to wait after the next failure.
    retry_after: Duration,
    patience: Patience,
    /// Whether the source has answered since it last failed or refused.
    is_answering: bool,
    /// What the source has sent.
    feed: Feed,
    /// Whether the source confirms entries (C8). The own store and the snapshots of a backup do not.
    can_confirm: bool,
    /// The entries that the last request has asked the source to confirm.
    offered: Vec<Pair>,
}

/// The stage that the copy has reached with one source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The source has failed, or was not asked yet.
    Waiting,
    /// The source's address is being looked up.
    LookingUp,
    /// A lane to the source is coming up.
    Dialling(LaneId),
    /// The source can be asked for the next page.
    Ready(Route),
    /// The source was asked for a page.
    Asked { route: Route, token: u64 },
}

/// How a source is asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Route {
    Lane(LaneId),
    /// The source is this node's own old store.
    OwnStore,
}

/// What the role has to do for a copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CopyStep {
    /// Look up the address of this node.
    LookUp(NodeId),
    /// Send a message.
    Send { lane: LaneId, message: Vec<u8> },
    /// Read the first page after this key from the old store. The answer goes to [`StateCopy::add_own_page`].
    ReadOwn { token: u64, after: Arc<[u8]> },
    /// Close this lane, which is no longer needed.
    Close(LaneId),
}

impl StateCopy {
    /// Creates the copy for a new member. Besides members, the copy may ask the `replaced` nodes.
    pub(crate) fn new(own_node: NodeId, replaced: Vec<NodeId>) -> Self {
        Self {
            own_node,
            replaced,
            has_own_store: false,
            epoch: Epoch(0),
            sources_needed: 0,
            sources_min: 0,
            sources_max: usize::MAX,
            sources: Vec::new(),
            fallback_nodes: VecDeque::new(),
            merged_upto: Arc::from([]),
            folded: SeqNum::MAX,
            merged_bytes: 0,
            resumed_at: None,
            log_start: SeqNum::ZERO,
            obstacle: None,
            own_value: None,
            has_log: false,
            inquiry: None,
            unused_lanes: Vec::new(),
            last_token: 0,
        }
    }

    /// Creates the copy for a member that has lost some of the state (C5).
    pub(crate) fn repair(own_node: NodeId) -> Self {
        Self::new(own_node, Vec::new())
    }

    /// Makes the readable part of this node's own old store a source, too.
    pub(crate) fn with_own_store(self) -> Self {
        Self { has_own_store: true, ..self }
    }

    /// Whether the copy gets on without the old store (C10). If that is a source, another member is tried.
    pub(crate) fn try_without_own_store(&mut self, now: Instant) -> bool {
        let is_own = |source: &Source| source.node == self.own_node && source.is_answering;
        if let Some(index) = self.sources.iter().position(is_own) {
            self.fail(index, now);
        }
        let do_all_answer =
            self.has_enough_sources() && self.sources.iter().all(|it| it.is_answering);
        (do_all_answer && self.obstacle.is_none()) || broken!(NeededOldStoreFreed)
    }

    /// Notes that the old store is gone. [`Self::try_without_own_store`] must just have allowed that.
    pub(crate) fn forget_own_store(&mut self) {
        self.has_own_store = false;
        self.fallback_nodes.retain(|node| *node != self.own_node);
    }

    /// Takes each key from at least this many sources, if there are that many other members.
    pub(crate) fn with_sources(self, sources_min: usize) -> Self {
        Self { sources_min, ..self }
    }

    /// Lets a new copy go on from a [`Self::bookmark`], unless that is empty (C7).
    pub(crate) fn with_bookmark(self, bookmark: &[u8]) -> Self {
        let mut reader = Reader::new(bookmark, "bookmark");
        let (Ok(folded), Ok(merged_bytes)) = (reader.seq(), reader.u64()) else { return self };
        let folded = if broken!(BookmarkForgetsFolded) { self.folded } else { folded };
        let merged_upto = reader.take_rest().into();
        Self { merged_upto, folded, merged_bytes, resumed_at: Some(folded), ..self }
    }

    /// Says how far the copy is: `folded u64 | merged bytes u64 | last merged key`.
    pub(crate) fn bookmark(&self) -> Vec<u8> {
        let mut bookmark = Vec::new();
        Writer(&mut bookmark).seq(self.folded).u64(self.merged_bytes).raw(&self.merged_upto);
        bookmark
    }

    /// Whether the copy has gone on from a bookmark.
    pub(crate) const fn is_resumed(&self) -> bool {
        self.resumed_at.is_some()
    }

    /// The bytes that are merged, with those before the bookmark.
    pub(crate) const fn merged_bytes(&self) -> u64 {
        self.merged_bytes
    }

    /// The bytes of the next value that have arrived from all sources. None count at a hole.
    pub(crate) fn bytes_of_next(&self) -> usize {
        let sources = self.sources.iter().filter(|_| self.obstacle.is_none());
        sources.map(|source| source.feed.bytes_of_next()).sum()
    }

    /// Notes that this node's log begins after `start`. Returns whether the copy begins anew for that (C7).
    pub(crate) fn note_log_start(&mut self, start: SeqNum, now: Instant) -> bool {
        self.log_start = start;
        if self.resumed_at.take_if(|folded| *folded < start).is_none() {
            return false;
        }
        (self.merged_upto, self.folded, self.merged_bytes) = (Arc::from([]), SeqNum::MAX, 0);
        self.rewind(now);
        true
    }

    /// Drops what is not merged yet, so that all sources are asked for it again.
    fn rewind(&mut self, now: Instant) {
        for source in &mut self.sources {
            source.feed = Feed::after(self.merged_upto.clone());
            if let Stage::Asked { .. } = source.stage {
                self.unused_lanes.extend(source.lane());
                (source.stage, source.due) = (Stage::Waiting, now);
            }
        }
    }

    /// Creates a copy that merges the snapshots which these nodes keep for a backup. None of the nodes is
    /// still copying the state itself.
    pub(crate) fn of_snapshots(
        mut nodes: Vec<NodeId>,
        sources_needed: usize,
        now: Instant,
    ) -> Self {
        let no_node = NodeId(u32::MAX);
        let mut copy = Self::new(no_node, Vec::new());
        copy.sources_needed = sources_needed;
        copy.fallback_nodes = nodes.split_off(sources_needed.min(nodes.len())).into();
        for node in nodes {
            copy.sources.push(Source::new(node, copy.merged_upto.clone(), now));
        }
        copy
    }

    /// Notes that this node is in an epoch with these members. The sources are chosen among them and the
    /// replaced nodes.
    pub(crate) fn enter_epoch(&mut self, epoch: Epoch, members: &[NodeId], now: Instant) {
        if epoch <= self.epoch || !members.contains(&self.own_node) {
            return;
        }

        self.epoch = epoch;
        let usual = cluster::blocking_set_size(members.len());
        let needed = usual.max(self.sources_min.min(members.len() - 1)).min(self.sources_max);
        self.sources_needed = if broken!(CopiedFromOne) { 1 } else { needed };
        let replaced = if broken!(ReplacedForgotten) { &[] } else { &self.replaced[..] };
        let candidates: Vec<_> = members.iter().chain(replaced).copied().collect();

        // Keep the sources that are still candidates.
        for source in std::mem::take(&mut self.sources) {
            if candidates.contains(&source.node) && self.sources.len() < self.sources_needed {
                self.sources.push(source);
            } else {
                self.unused_lanes.extend(source.lane());
            }
        }

        // Fill up with other candidates, members first.
        let known: Vec<_> = self.sources.iter().map(|source| source.node).collect();
        let is_new = |node: &NodeId| *node != self.own_node && !known.contains(node);
        self.fallback_nodes = candidates.into_iter().filter(is_new).collect();
        if self.has_own_store && !known.contains(&self.own_node) {
            self.fallback_nodes.push_back(self.own_node);
        }
        while self.sources.len() < self.sources_needed
            && let Some(node) = self.fallback_nodes.pop_front()
        {
            self.sources.push(Source::new(node, self.merged_upto.clone(), now));
        }

        // A source that could not answer before may be able to in this epoch. So its backoff ends.
        for source in &mut self.sources {
            source.retry_after = COPY_RETRY_MIN;
            if matches!(source.stage, Stage::Waiting | Stage::Ready(_)) {
                source.due = now;
            }
        }
    }

    /// Whether this copy waits for the address of a node.
    pub(crate) fn wants_address(&self, node: NodeId) -> bool {
        self.sources.iter().any(|source| source.node == node && source.stage == Stage::LookingUp)
    }

    /// Notes that a source was dialled. `lane` is `None` if dialling has failed.
    pub(crate) fn dialled(&mut self, node: NodeId, lane: Option<LaneId>, now: Instant) {
        let Some(index) = self.sources.iter().position(|source| source.node == node) else {
            return;
        };
        match lane {
            Some(lane) => self.sources[index].stage = Stage::Dialling(lane),
            None => self.fail(index, now),
        }
    }

    /// Notes that a lane is up. Returns `false` if the peer is not the node that was dialled. Such a peer is
    /// refused, because two sources might otherwise be the same node.
    pub(crate) fn lane_up(
        &mut self,
        lane: LaneId,
        hello: &Hello,
        can_confirm: bool,
        now: Instant,
    ) -> bool {
        let is_dialled_on_lane = |source: &Source| source.stage == Stage::Dialling(lane);
        let Some(index) = self.sources.iter().position(is_dialled_on_lane) else { return true };
        let source = &mut self.sources[index];
        if (hello.node, hello.role) != (source.node, Role::Storage) {
            self.fail(index, now);
            return false;
        }

        source.stage = Stage::Ready(Route::Lane(lane));
        source.can_confirm = can_confirm;
        source.due = now;
        true
    }

    pub(crate) fn lane_down(&mut self, lane: LaneId, now: Instant) {
        if let Some(index) = self.sources.iter().position(|source| source.lane() == Some(lane)) {
            // The source forgets its lane first, so that `fail` does not ask to close it.
            self.sources[index].stage = Stage::Waiting;
            self.fail(index, now);
        }
    }

    /// Returns the next step that is due. The caller calls this until there is none.
    pub(crate) fn next_step(&mut self, now: Instant) -> Option<CopyStep> {
        self.avoid_holes(now);
        let step = (0..self.sources.len()).find_map(|index| {
            self.next_question(index, now).or_else(|| self.next_step_with(index, now))
        });
        step.or_else(|| self.unused_lanes.pop().map(CopyStep::Close))
    }

    /// Passes in the answer of a peer to the request with this token. Returns the number of bytes in it.
    pub(crate) fn add_page(
        &mut self,
        lane: LaneId,
        token: u64,
        reply: &StateReply<'_>,
        now: Instant,
    ) -> Result<usize, PageError> {
        self.add_page_from(Route::Lane(lane), token, reply, now)
    }

    /// Passes in a page of this node's own old store. Returns the number of bytes in it.
    pub(crate) fn add_own_page(
        &mut self,
        token: u64,
        reply: &StateReply<'_>,
        now: Instant,
    ) -> Result<usize, PageError> {
        self.add_page_from(Route::OwnStore, token, reply, now)
    }

    /// Handles a source's answer, which is a page, a confirmation, a hole or a refusal. Ignores it if no
    /// source has this request open.
    fn add_page_from(
        &mut self,
        route: Route,
        token: u64,
        reply: &StateReply<'_>,
        now: Instant,
    ) -> Result<usize, PageError> {
        let asked = Stage::Asked { route, token };
        let Some(index) = self.sources.iter().position(|source| source.stage == asked) else {
            return Ok(0);
        };
        let is_of_inquiry = self.take_answer(token, reply);
        let source = &mut self.sources[index];
        source.stage = Stage::Ready(route);
        if is_of_inquiry {
            source.due = now;
            return Ok(0);
        }

        let offered = std::mem::take(&mut source.offered);
        let result = if let StateReply::Page { items, end, folded } = reply {
            source.feed.add_page(items, *end, *folded)
        } else if let StateReply::Same { folded } = reply {
            source.feed.add_confirmed(offered, *folded).map(|()| 0)
        } else if let StateReply::Hole { first, last, clue, folded } = *reply {
            source
                .feed
                .add_hole(Hole { first: first.into(), last: last.into(), clue }, folded)
                .map(|()| 0)
        } else {
            tracing::debug!(node = %source.node, ?reply, "a peer cannot send its state now");
            source.feed.forget_partial();
            // The source is up, and may soon be able to answer, while other nodes may be gone for good. So it
            // is asked again a few times before another node takes its place.
            if self.fallback_nodes.is_empty() || source.retry_after < COPY_RETRY_MAX {
                source.wait(now);
            } else {
                self.fail(index, now);
            }
            return Ok(0);
        };

        if result.is_ok() {
            source.patience.answered(now);
            (source.due, source.is_answering) = (now, true);
            if self.obstacle.is_none() {
                source.retry_after = COPY_RETRY_MIN;
            }
        } else {
            self.fail(index, now);
        }
        result
    }

    /// Returns the next key that all sources have reached, with the newest of their values.
    pub(crate) fn next(&mut self) -> Option<Put> {
        loop {
            let key = self.next_key()?.clone();
            self.folded = self.folded.min(self.folded_at(&key)?);
            self.obstacle = None;
            let put = self.merge(key);
            self.end_inquiry(put.is_none());
            // The end of a hole need not be a key that any source has.
            if put.is_some() {
                return put;
            }
        }
    }

    /// Takes the values of the next key, and returns the newest one.
    fn merge(&mut self, key: Arc<[u8]>) -> Option<Put> {
        let mut newest: Option<Put> = None;
        for source in &mut self.sources {
            let Some(value) = source.feed.take_value(&key) else { continue };
            let put = Put::new(key.clone(), value);
            if newest.as_ref().is_none_or(|newest| put.beats(&newest.value)) {
                newest = Some(put);
            }
        }

        self.merged_bytes += newest.as_ref().map_or(0, |put| key.len() + put.value.len()) as u64;
        self.merged_upto = key;
        newest
    }

    /// The position up to which the log is folded into the merged state. Each key is folded as far as its
    /// most advanced source, and the key that is folded least decides (C6).
    pub(crate) fn folded(&self) -> SeqNum {
        let most = self.sources.iter().map(|source| source.feed.folded()).max();
        self.folded.min(most.unwrap_or_default())
    }

    /// Whether there is a next key that all sources have reached, and that no hole holds up.
    pub(crate) fn has_next(&self) -> bool {
        self.next_key().is_some_and(|key| self.folded_at(key).is_some())
    }

    /// The lowest key that a source has, once each has said what it has next.
    fn next_key(&self) -> Option<&Arc<[u8]>> {
        let is_ready = |source: &Source| source.feed.next_key().is_some() || source.feed.is_over();
        let are_ready = self.has_enough_sources() && self.sources.iter().all(is_ready);
        self.sources.iter().filter_map(|source| source.feed.next_key()).min().filter(|_| are_ready)
    }

    /// Whether everything that the sources have is merged.
    pub(crate) fn is_over(&self) -> bool {
        self.has_enough_sources() && self.sources.iter().all(|source| source.feed.is_over())
    }

    /// All lanes of the copy. They are no longer needed once it is over.
    pub(crate) fn lanes(&self) -> impl Iterator<Item = LaneId> + '_ {
        self.sources.iter().filter_map(Source::lane).chain(self.unused_lanes.iter().copied())
    }

    fn has_enough_sources(&self) -> bool {
        self.sources_needed > 0 && self.sources.len() == self.sources_needed
    }

    /// Returns the next step with one source, if it is due.
    fn next_step_with(&mut self, index: usize, now: Instant) -> Option<CopyStep> {
        let (source, earlier) = self.sources[..=index].split_last_mut()?;
        if now < source.due {
            return None;
        }
        if source.stage == Stage::Waiting && source.node == self.own_node {
            source.stage = Stage::Ready(Route::OwnStore);
            source.can_confirm = false;
        }

        match source.stage {
            Stage::Waiting => {
                source.stage = Stage::LookingUp;
                source.due = source.patience.begin(now);
                Some(CopyStep::LookUp(source.node))
            }
            Stage::Ready(route) => {
                let request = source.next_request(earlier.first())?;
                self.last_token += 1;
                let (token, epoch) = (self.last_token, self.epoch);
                let step = match route {
                    Route::OwnStore => {
                        CopyStep::ReadOwn { token, after: source.feed.last_key().clone() }
                    }
                    Route::Lane(lane) => {
                        let message = Message::State { token, epoch, request }.to_bytes();
                        CopyStep::Send { lane, message }
                    }
                };
                source.stage = Stage::Asked { route, token };
                source.due = source.patience.begin(now);
                Some(step)
            }
            Stage::LookingUp | Stage::Dialling(_) | Stage::Asked { .. } => {
                tracing::warn!(node = %source.node, "a peer does not answer requests for state");
                source.patience.timed_out();
                self.fail(index, now);
                None
            }
        }
    }

    /// Gives up a source. Another node takes its place, or the same one is asked again after a while.
    fn fail(&mut self, index: usize, now: Instant) {
        let source = &mut self.sources[index];
        self.unused_lanes.extend(source.lane());
        source.stage = Stage::Waiting;
        source.wait(now);
        source.feed = Feed::after(self.merged_upto.clone());
        self.fallback_nodes.push_back(source.node);
        source.node = self.fallback_nodes.pop_front().unwrap_or(source.node);
    }
}

impl Source {
    /// Creates a source that is asked for the keys after `after`.
    fn new(node: NodeId, after: Arc<[u8]>, now: Instant) -> Self {
        let (feed, patience) = (Feed::after(after), Patience::new(COPY_TIMEOUT, now));
        Self {
            node,
            stage: Stage::Waiting,
            due: now,
            retry_after: COPY_RETRY_MIN,
            patience,
            feed,
            is_answering: false,
            can_confirm: false,
            offered: Vec::new(),
        }
    }

    /// Returns the next request, if one is due. `first` is the first source, unless that is this one (C8).
    fn next_request(&mut self, first: Option<&Self>) -> Option<StateRequest<'_>> {
        let enough_bytes = if self.can_confirm { COPY_AHEAD_BYTES } else { SCAN_PAGE_BYTES };
        let (scan, after) = (self.feed.next_request_below(enough_bytes)?, self.feed.last_key());
        self.offered = match first.filter(|_| self.can_confirm && !self.feed.has_partial()) {
            Some(first) => first.feed.page_after(after)?,
            None => Vec::new(),
        };
        if self.offered.is_empty() {
            return Some(scan);
        }
        let PageDigest { count, digest } = PageDigest::of(&self.offered);
        Some(StateRequest::ScanUnless { after, count, digest })
    }

    /// Delays the next step with this source, with exponential backoff.
    fn wait(&mut self, now: Instant) {
        self.is_answering = false;
        self.due = now + self.retry_after;
        self.retry_after = (2 * self.retry_after).min(COPY_RETRY_MAX);
    }

    fn lane(&self) -> Option<LaneId> {
        match self.stage {
            Stage::Dialling(lane)
            | Stage::Ready(Route::Lane(lane))
            | Stage::Asked { route: Route::Lane(lane), .. } => Some(lane),
            Stage::Ready(Route::OwnStore)
            | Stage::Asked { route: Route::OwnStore, .. }
            | Stage::Waiting
            | Stage::LookingUp => None,
        }
    }
}

#[cfg(test)]
mod tests;
