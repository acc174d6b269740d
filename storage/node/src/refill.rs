//! A *refill*: a member gets the writes to the state that it has missed. The log does not have them, so the
//! member compares its state with that of other members. This module decides when it does so, and what it
//! asks of which member. The I/O is in `role/refilling.rs`.
//!
//! The member reads its *outline* page by page (`state/selection.rs`), and sends the digest of each page. If
//! the peer's digest differs, the member sends the page itself, and gets the entries that it has missed.
//!
//! - R1. A write that was acknowledged without this member is on a quorum of the others. The member compares
//!   with enough of them to include one of that quorum. Reads never depend on a refill, because they ask a
//!   quorum. A refill only restores the number of copies.
//! - R2. A missed entry is written like the write of an engine. It loses to a newer value. It counts for
//!   backups and for garbage collection as if its writer had known as much of the log as any writer of the
//!   peer.
//! - R3. The peer reads its answer after all writes that it had accepted before the request. So if it sends a
//!   value that is older than a tombstone, it got the tombstone after the request, and this member learned
//!   after the request that all members have it. The member deletes no such tombstone before the answer is
//!   written, or given up.
//! - R4. An even number of members may be what is left after a removal, and the cluster then waits for their
//!   refills. So each of these members refills in every epoch, and tells the metadata store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_fold::Key;
use halfmoon_meta::cluster;
use halfmoon_transport::LaneId;
use halfmoon_wire::{
    Epoch, Hello, Message, NodeId, Outline, Role, SeqNum, StateReply, StateRequest, StoredItem,
    broken,
};

use crate::copy::PageError;
use crate::copy::feed::Feed;
use crate::limits::{
    COPY_RETRY_MIN, COPY_TIMEOUT, REFILL_AFTER, REFILL_AFTER_PAUSE, REFILL_EVERY,
    REFILL_REST_FACTOR, REFILL_RETRY_MAX,
};
use crate::patience::Patience;
use crate::state::selection::{LAST_KEY, digest, encode_outline, is_outlined};
use crate::state::{Page, Pair, Put};

/// The first token of a refill's requests. A copy of the state counts its tokens from 1.
const FIRST_TOKEN: u64 = 1 << 63;

/// The refills of one member.
#[derive(Debug)]
pub(crate) struct Refill {
    own_node: NodeId,
    /// The epoch that the node follows; 0 before its first welcome.
    epoch: Epoch,
    /// The other members of that epoch. There are none if this node is no member.
    others: Vec<NodeId>,
    /// When the next refill begins, unless one is under way then.
    next_at: Instant,
    /// No refill begins before this time.
    rests_until: Instant,
    pass: Option<Pass>,
    /// The epoch in which the last refill began, if that has ended and is to be reported (R4).
    ended: Option<Epoch>,
    /// Lanes that are no longer needed.
    unused_lanes: Vec<LaneId>,
    last_token: u64,
}

/// One refill.
#[derive(Debug)]
struct Pass {
    began_in: Epoch,
    /// The peers with which not all keys are compared yet. The first one is being asked.
    peers: Vec<Peer>,
    /// With how many of them all keys still have to be compared (R1).
    needed: usize,
    /// The lane to the first peer.
    lane: Option<LaneId>,
    stage: Stage,
    /// When to continue, or to give up on the peer.
    due: Instant,
    patience: Patience,
    /// How long to wait after the next failure.
    retry_after: Duration,
    /// When the node began to read the current page of its outline.
    page_began: Instant,
    /// How long all pages have taken so far.
    busy_for: Duration,
    /// The bytes that were received.
    missed_bytes: usize,
}

/// Another member, and how far the state is compared with it.
#[derive(Debug)]
struct Peer {
    node: NodeId,
    compared_upto: Key,
}

/// The stage that a refill has reached with the first peer.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a node has one refill")]
enum Stage {
    /// The peer has failed, or was not asked yet.
    Waiting,
    /// The peer's address is being looked up.
    LookingUp,
    /// A lane to the peer is coming up.
    Dialling,
    /// The next page of the own outline can be read.
    Ready,
    /// That page is being read.
    Outlining,
    /// The peer is asked about the keys of that page.
    Comparing(Range),
}

/// The keys that are being compared.
#[derive(Debug)]
struct Range {
    /// This node's outline of the keys that are left.
    outline: Vec<Pair>,
    /// The last key of the range.
    upto: Key,
    /// What the peer has sent. `None` until the digests have turned out to differ.
    feed: Option<Feed>,
    /// The token of the request that is not answered yet.
    token: Option<u64>,
    /// The round of garbage collection that was open at the last [`StateRequest::Compare`] (R3).
    tombstone_round: u64,
    /// The position in the peer's last [`StateReply::Missed`] (R2).
    latest: SeqNum,
}

/// What the role has to do for a refill.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RefillStep {
    /// Look up the address of this node.
    LookUp(NodeId),
    /// Read the own outline after this key. The page goes to [`Refill::add_outline`].
    ReadOutline(Key),
    /// Send a message.
    Send { lane: LaneId, message: Vec<u8> },
    /// Close this lane, which is no longer needed.
    Close(LaneId),
}

/// Entries that this node has missed.
#[derive(Debug, Default)]
pub(crate) struct Missed {
    pub(crate) puts: Vec<Put>,
    /// Their writers knew the log at most up to here.
    pub(crate) latest: SeqNum,
    /// The bytes that have arrived. They include the first parts of a long value, which is not in `puts` yet.
    pub(crate) bytes: usize,
}

impl Refill {
    /// Creates the refills of a node that has just started, and so may have missed writes.
    pub(crate) fn new(own_node: NodeId, now: Instant) -> Self {
        Self {
            own_node,
            epoch: Epoch(0),
            others: Vec::new(),
            next_at: now + REFILL_AFTER,
            rests_until: now,
            pass: None,
            ended: None,
            unused_lanes: Vec::new(),
            last_token: FIRST_TOKEN,
        }
    }

    /// Notes that the node may have missed writes.
    pub(crate) fn request(&mut self, now: Instant) {
        self.next_at = self.next_at.min(now + REFILL_AFTER);
    }

    /// Notes the time since the node's last turn.
    pub(crate) fn note_pause(&mut self, pause: Duration, now: Instant) {
        if pause >= REFILL_AFTER_PAUSE {
            self.request(now);
        }
    }

    /// Notes that the node follows an epoch with these members. If they have changed, a refill that is under
    /// way begins again.
    pub(crate) fn enter_epoch(&mut self, epoch: Epoch, members: &[NodeId], now: Instant) {
        // Each member begins with the one after it, so that no member is asked by all others.
        let own_index = members.iter().position(|member| *member == self.own_node);
        let others = own_index.map(|index| [&members[index + 1..], &members[..index]].concat());
        let others = others.unwrap_or_default();

        if epoch != self.epoch && members.len().is_multiple_of(2) {
            self.request(now);
        }
        self.epoch = epoch;
        if self.others != others
            && let Some(pass) = self.pass.take()
        {
            self.unused_lanes.extend(pass.lane);
            self.request(now);
        }
        self.others = others;
    }

    /// Takes the epoch in which a refill began that has ended, if the cluster may wait for it (R4). The
    /// caller has written all that the refill has brought.
    pub(crate) const fn take_ended(&mut self) -> Option<Epoch> {
        self.ended.take()
    }

    /// Whether the tombstones of this round of garbage collection have to stay for now (R3).
    pub(crate) fn holds_back(&self, round: u64) -> bool {
        let Some(Pass { stage: Stage::Comparing(range), .. }) = &self.pass else { return false };
        let is_on_its_way = range.token.is_some() || range.has_partial();
        is_on_its_way && range.tombstone_round <= round && !broken!(TombstoneDeletedDuringRefill)
    }

    /// Whether a refill is about to begin, or is under way and has not failed at its last step.
    pub(crate) fn is_getting_on(&self, now: Instant) -> bool {
        let is_requested = self.next_at <= now + REFILL_AFTER;
        self.pass.as_ref().map_or(is_requested, |pass| pass.retry_after == COPY_RETRY_MIN)
    }

    /// Whether the refill waits for the address of a node.
    pub(crate) fn wants_address(&self, node: NodeId) -> bool {
        let is_wanted = |pass: &Pass| matches!(pass.stage, Stage::LookingUp);
        self.pass.as_ref().is_some_and(|pass| is_wanted(pass) && pass.peers[0].node == node)
    }

    /// Notes that the peer was dialled. `lane` is `None` if dialling has failed.
    pub(crate) fn dialled(&mut self, lane: Option<LaneId>, now: Instant) {
        let Some(pass) = &mut self.pass else { return };
        (pass.lane, pass.stage) = (lane, Stage::Dialling);
        if lane.is_none() {
            self.fail(now);
        }
    }

    /// Notes that a lane is up.
    pub(crate) fn lane_up(&mut self, lane: LaneId, hello: &Hello, now: Instant) {
        let Some(pass) = self.pass.as_mut().filter(|pass| pass.lane == Some(lane)) else { return };
        if (hello.node, hello.role) != (pass.peers[0].node, Role::Storage) {
            return self.fail(now);
        }
        (pass.stage, pass.due) = (Stage::Ready, now);
    }

    pub(crate) fn lane_down(&mut self, lane: LaneId, now: Instant) {
        let pass = self.pass.as_mut();
        if pass.and_then(|pass| pass.lane.take_if(|own| *own == lane)).is_some() {
            self.fail(now);
        }
    }

    /// Returns the next step that is due. The caller calls this until there is none. `tombstone_round` is the
    /// round of garbage collection to which the next deletable tombstone belongs.
    pub(crate) fn next_step(&mut self, tombstone_round: u64, now: Instant) -> Option<RefillStep> {
        if let Some(lane) = self.unused_lanes.pop() {
            return Some(RefillStep::Close(lane));
        }
        if self.pass.is_none() && now >= self.next_at && now >= self.rests_until {
            self.begin_pass(now);
        }

        let pass = self.pass.as_mut().filter(|pass| now >= pass.due)?;
        let Peer { node, compared_upto } = &pass.peers[0];
        let step = match &mut pass.stage {
            Stage::Waiting => {
                pass.stage = Stage::LookingUp;
                RefillStep::LookUp(*node)
            }
            Stage::Ready => {
                (pass.stage, pass.page_began) = (Stage::Outlining, now);
                RefillStep::ReadOutline(compared_upto.clone())
            }
            Stage::Comparing(range) if range.token.is_none() => {
                self.last_token += 1;
                range.token = Some(self.last_token);
                if !range.has_partial() {
                    range.tombstone_round = tombstone_round;
                }
                let message = range.request(compared_upto, self.last_token, self.epoch);
                RefillStep::Send { lane: pass.lane?, message }
            }
            Stage::LookingUp | Stage::Dialling | Stage::Outlining | Stage::Comparing(_) => {
                pass.patience.timed_out();
                self.fail(now);
                return None;
            }
        };
        pass.due = pass.patience.begin(now);
        Some(step)
    }

    /// Passes in the page of a [`RefillStep::ReadOutline`].
    pub(crate) fn add_outline(&mut self, page: Page, now: Instant) {
        let pass = self.pass.as_mut().filter(|pass| matches!(pass.stage, Stage::Outlining));
        let Some(pass) = pass else { return };

        let last = page.items.last().filter(|_| !page.end);
        let upto = last.map_or_else(|| Arc::from(LAST_KEY), |(key, _)| key.clone());
        let (outline, latest) = (page.items, SeqNum::ZERO);
        let range = Range { outline, upto, feed: None, token: None, tombstone_round: 0, latest };
        (pass.stage, pass.due) = (Stage::Comparing(range), now);
    }

    /// Passes in the answer of a peer to the request with this token. The caller has to write the returned
    /// entries at once (R3).
    pub(crate) fn add_answer(
        &mut self,
        lane: LaneId,
        token: u64,
        reply: &StateReply<'_>,
        now: Instant,
    ) -> Result<Missed, PageError> {
        let pass = self.pass.as_mut().filter(|pass| pass.lane == Some(lane));
        let Some(pass) = pass else { return Ok(Missed::default()) };
        let Stage::Comparing(range) = &mut pass.stage else { return Ok(Missed::default()) };
        if range.token.take_if(|asked| *asked == token).is_none() {
            return Ok(Missed::default());
        }

        let (items, end) = if let StateReply::Missed { items, end, latest } = reply {
            range.latest = *latest;
            (items, *end)
        } else if let StateReply::Page { items, .. } = reply
            && range.has_partial()
        {
            (items, false)
        } else {
            tracing::debug!(node = %pass.peers[0].node, ?reply, "a peer cannot compare its state");
            self.fail(now);
            return Ok(Missed::default());
        };

        let missed = match range.add_items(items, end, &mut pass.peers[0].compared_upto) {
            Ok(missed) => missed,
            Err(error) => {
                self.fail(now);
                return Err(error);
            }
        };
        pass.patience.answered(now);
        pass.missed_bytes += missed.bytes;
        (pass.due, pass.retry_after) = (now, COPY_RETRY_MIN);
        if end {
            self.finish_range(now);
        }
        Ok(missed)
    }

    /// Begins a refill, unless the node does not know the members yet.
    fn begin_pass(&mut self, now: Instant) {
        if self.epoch == Epoch(0) {
            return;
        }
        self.next_at = now + REFILL_EVERY;

        let needed = cluster::refill_sources(self.others.len() + 1);
        let peer = |node: &NodeId| Peer { node: *node, compared_upto: Arc::from([]) };
        self.pass = (needed > 0).then(|| Pass {
            began_in: self.epoch,
            peers: self.others.iter().map(peer).collect(),
            needed,
            lane: None,
            stage: Stage::Waiting,
            due: now,
            patience: Patience::new(COPY_TIMEOUT, now),
            retry_after: COPY_RETRY_MIN,
            page_began: now,
            busy_for: Duration::ZERO,
            missed_bytes: 0,
        });
    }

    /// Goes on with the next range or the next peer, or ends the refill.
    fn finish_range(&mut self, now: Instant) {
        let Some(pass) = &mut self.pass else { return };
        // The pause leaves half of the time to the reads and writes of engines.
        let took = now.saturating_duration_since(pass.page_began);
        pass.busy_for += took;
        (pass.stage, pass.due) = (Stage::Ready, now + took);
        if *pass.peers[0].compared_upto != *LAST_KEY {
            return;
        }

        self.unused_lanes.extend(pass.lane.take());
        pass.peers.remove(0);
        pass.needed -= 1;
        pass.stage = Stage::Waiting;
        if pass.needed > 0 {
            return;
        }

        if pass.missed_bytes > 0 {
            tracing::info!(node = %self.own_node, bytes = pass.missed_bytes,
                "this node has got the writes to the state that it had missed");
        }
        self.rests_until = now + REFILL_REST_FACTOR * pass.busy_for;
        self.ended = (self.others.len() + 1).is_multiple_of(2).then_some(pass.began_in);
        self.pass = None;
    }

    /// Gives up the peer for now. The next one is asked after a while.
    fn fail(&mut self, now: Instant) {
        let Some(pass) = &mut self.pass else { return };
        self.unused_lanes.extend(pass.lane.take());
        pass.peers.rotate_left(1);
        (pass.stage, pass.due) = (Stage::Waiting, now + pass.retry_after);
        pass.retry_after = (2 * pass.retry_after).min(REFILL_RETRY_MAX);
    }
}

impl Range {
    /// Whether only a part of a long value has arrived.
    fn has_partial(&self) -> bool {
        self.feed.as_ref().is_some_and(Feed::has_partial)
    }

    /// Encodes the next request. All keys up to `after` are compared.
    fn request(&self, after: &[u8], token: u64, epoch: Epoch) -> Vec<u8> {
        let encode = |request| Message::State { token, epoch, request }.to_bytes();
        let (upto, whole) = (&*self.upto, encode_outline(&self.outline));
        let outline = match &self.feed {
            None => Outline::Digest(digest(&self.outline)),
            Some(feed) => match feed.next_request().filter(|_| feed.has_partial()) {
                Some(rest_of_value) => return encode(rest_of_value),
                None => Outline::Whole(&whole),
            },
        };
        encode(StateRequest::Compare { after, upto, outline })
    }

    /// Takes the entries of an answer, and moves `compared_upto` on. `end` says whether this node has missed
    /// nothing else in the range.
    fn add_items(
        &mut self,
        items: &[StoredItem<'_>],
        end: bool,
        compared_upto: &mut Key,
    ) -> Result<Missed, PageError> {
        if !items.iter().all(|item| is_outlined(item.key) && *item.key <= *self.upto) {
            return Err(PageError::Order);
        }

        let mut missed = Missed { latest: self.latest, ..Missed::default() };
        if let Some(feed) = &mut self.feed {
            missed.bytes = feed.add_page(items, end, SeqNum::ZERO)?;
            while let Some((key, _)) = feed.front().cloned()
                && let Some(value) = feed.take_value(&key)
            {
                missed.puts.push(Put::new(key, value));
            }
            compared_upto.clone_from(feed.last_key());
            self.outline.retain(|(key, _)| key > compared_upto);
        } else {
            self.feed = Some(Feed::after(compared_upto.clone()));
        }

        if end {
            compared_upto.clone_from(&self.upto);
        }
        Ok(missed)
    }
}
