//! Writes to single nodes, and how their answers make a quorum.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

use halfmoon_transport::RemoteSpan;
use halfmoon_transport::memory::check_bounds;
use halfmoon_wire::{
    Epoch, Message, NodeId, ObjectKey, SeqNum, StateRequest, ValueId, ValueSource, WriteRank,
    broken,
};

use super::pace::Asked;
use super::{State, StateError, check_value};
use crate::core::{Backoff, bump};
use crate::requests::{Hold, Peer, Reply};
use crate::value::NewValue;

/// The longest value that travels inside the message of a put, in bytes. A longer one is written to the node
/// before the message, straight from its own memory.
const INLINE_PUT_BYTES: u32 = 8 * 1024;

/// How often a write that waits checks whether the members have changed, in ns.
const CHECK_MEMBERS_NS: u64 = 1_000_000_000;

/// The most tombstones that are being deleted at once. Beyond that, tombstones stay.
const TOMBSTONE_DELETIONS_MAX: usize = 1024;

/// How long the deletion of a tombstone may take, in ns. If a member is away for longer, the tombstone stays.
const FORGET_TIMEOUT_NS: u64 = 60_000_000_000;

/// A write of a value, or the deletion of one.
pub(super) struct Put<'a> {
    pub(super) object: ObjectKey<'a>,
    pub(super) kind: PutKind,
    pub(super) value: Option<NewValue>,
}

/// What a write stores.
#[derive(Clone, Copy)]
pub(super) enum PutKind {
    /// A cell. `at` is the position that was applied before its value was made or read.
    Cell { rank: WriteRank, at: SeqNum },
    /// Nothing. The write tells a node that every member has this tombstone, so the node may delete it.
    Forget { rank: WriteRank },
    /// A stored value. `at` is the position that was applied when the put began.
    Value { id: ValueId, at: SeqNum },
}

/// Whether a write could be sent.
enum Sent {
    /// The write is sent. The future yields its answer.
    Yes(Asked),
    /// There is no lane, or no room in the node's staging region now.
    NotNow,
}

impl Put<'_> {
    fn request<'b>(&'b self, value: Option<ValueSource<'b>>) -> StateRequest<'b> {
        match self.kind {
            PutKind::Cell { rank, at } => {
                StateRequest::PutCell { object: self.object, rank, at, value }
            }
            PutKind::Forget { rank } => StateRequest::ForgetCell { object: self.object, rank },
            PutKind::Value { id, at } => {
                let value = value.unwrap_or(ValueSource::Inline(b""));
                StateRequest::PutValue { object: self.object, id, at, value }
            }
        }
    }
}

impl State {
    /// Puts a value on a quorum of nodes.
    pub(super) async fn put(&self, put: &Put<'_>) -> Result<(), StateError> {
        check_value(put.value.as_ref())?;
        if let Some(NewValue::Memory { memory, offset, len, .. }) = &put.value {
            check_bounds(memory.words(), *offset, *len as usize)
                .map_err(|_| StateError::OutOfBounds)?;
        }

        // Only a value that is sent through the staging region needs a checksum.
        let staged = put.value.as_ref().filter(|value| value.len() > INLINE_PUT_BYTES);
        let crc = staged.map_or(0, NewValue::crc);
        self.on_quorum(|node| self.put_on(node, put, crc)).await
    }

    /// Deletes the tombstone of a cell, in the background. First, every member gets the tombstone. Then every
    /// member is told that all have it, so that each may delete it. If a member is away for long, the
    /// tombstone stays.
    pub(super) fn forget_later(&self, object: ObjectKey<'_>, rank: WriteRank) {
        let deletions = self.0.tombstone_deletions.get();
        if deletions >= TOMBSTONE_DELETIONS_MAX {
            return;
        }

        let (state, table, key) = (self.clone(), object.table.to_owned(), object.key.to_vec());
        let forget = async move {
            let object = ObjectKey { table: &table, key: &key };
            let until_ns = state.0.executor.now_ns().saturating_add(FORGET_TIMEOUT_NS);
            let all = |members: usize| {
                if broken!(TombstoneOnQuorum) { quorum_of(members) } else { members }
            };

            for kind in [PutKind::Cell { rank, at: SeqNum::MAX }, PutKind::Forget { rank }] {
                let put = Put { object, kind, value: None };
                let put_on_all = state.on_members(all, |node| state.put_on(node, &put, 0));
                let result = state.0.executor.timeout_at(until_ns, put_on_all).await;
                if !matches!(result, Ok(Ok(()))) {
                    break;
                }
            }
            state.0.tombstone_deletions.set(state.0.tombstone_deletions.get() - 1);
        };

        if self.0.executor.spawn(forget).is_ok() {
            self.0.tombstone_deletions.set(deletions + 1);
        }
    }

    /// Calls `write` for every member, and ends when a quorum has the write. The other members still carry
    /// out what they were sent by then. If another epoch begins meanwhile, its members all get the write
    /// anew. One that has had it may have lost its disk since, and copied the state from two that lacked it.
    pub(super) async fn on_quorum<F: Future<Output = Result<(), StateError>>>(
        &self,
        write: impl Fn(NodeId) -> F,
    ) -> Result<(), StateError> {
        self.on_members(quorum_of, write).await
    }

    /// Like [`on_quorum`](Self::on_quorum), but `needed` says how many members must have the write. It gets
    /// the number of all members.
    async fn on_members<F: Future<Output = Result<(), StateError>>>(
        &self,
        needed: impl Fn(usize) -> usize,
        write: impl Fn(NodeId) -> F,
    ) -> Result<(), StateError> {
        self.known_nodes().await?;
        let mut epoch = self.0.epoch();
        let mut done: Vec<NodeId> = Vec::new();
        let mut running: Vec<(NodeId, Pin<Box<F>>)> = Vec::new();

        poll_fn(|context| {
            if epoch != self.0.epoch() && !broken!(EarlierEpochCounts) {
                epoch = self.0.epoch();
                done.clear();
                running.clear();
            }

            // Begins the writes to new members, and ends those to members that have left.
            let members = self.0.storage_nodes();
            running.retain(|(node, _)| members.contains(node));
            for node in &members {
                if !done.contains(node) && !running.iter().any(|(other, _)| other == node) {
                    running.push((*node, Box::pin(write(*node))));
                }
            }

            let mut failed = None;
            running.retain_mut(|(node, write)| match write.as_mut().poll(context) {
                Poll::Pending => true,
                Poll::Ready(Ok(())) => {
                    done.push(*node);
                    false
                }
                Poll::Ready(Err(error)) => {
                    failed = Some(error);
                    false
                }
            });

            let count = members.iter().filter(|node| done.contains(node)).count();
            if count >= needed(members.len()) || (broken!(PutOnOne) && count > 0) {
                return Poll::Ready(Ok(()));
            }
            match failed {
                Some(error) => Poll::Ready(Err(error)),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Sends a write to a node until it is done there. The write must not need the staging region.
    pub(super) async fn until_done(
        &self,
        node: NodeId,
        request: &StateRequest<'_>,
    ) -> Result<(), StateError> {
        self.repeat(node, || {
            Ok(self.ask(node, Hold::default(), None, request).map_or(Sent::NotNow, Sent::Yes))
        })
        .await
    }

    /// Puts a value on one node. `crc` is the checksum of a value that is sent through the staging region;
    /// otherwise, it is 0.
    async fn put_on(&self, node: NodeId, put: &Put<'_>, crc: u32) -> Result<(), StateError> {
        let was_sent = Cell::new(false);
        self.repeat(node, || {
            // The node may have refused an earlier try, because the bytes did not match the checksum. If they
            // were damaged on the way, they are sent again. If the value itself has changed, the write fails.
            if was_sent.replace(false)
                && let Some(value) = &put.value
            {
                value.check_unchanged()?;
            }

            let sent = self.send_put(node, put, crc)?;
            was_sent.set(matches!(sent, Sent::Yes(_)));
            Ok(sent)
        })
        .await
    }

    /// Sends a write until it is done. After a failure or a lost lane, the write is sent again. That does no
    /// harm, because writes are idempotent. A node that is only slow does not get the write a second time.
    async fn repeat(
        &self,
        node: NodeId,
        send: impl Fn() -> Result<Sent, StateError>,
    ) -> Result<(), StateError> {
        let executor = &self.0.executor;
        let mut backoff = Backoff::new();
        loop {
            if let Some(ended) = self.0.ended.get() {
                return Err(ended.into());
            }

            let changes_seen = self.0.outboxes.borrow().change_count();
            match send()? {
                Sent::Yes(mut asked) => {
                    // Each timeout polls the caller, which then sees whether the members have changed.
                    let answer = loop {
                        let until_ns = executor.now_ns().saturating_add(CHECK_MEMBERS_NS);
                        if let Ok(answer) = executor.timeout_at(until_ns, &mut asked).await {
                            break answer;
                        }
                    };
                    match answer {
                        Ok(Reply::Done) => return Ok(()),
                        // The write comes too late for this node. Other nodes may have taken it.
                        Ok(Reply::TooOld) => return Err(StateError::Unknown),
                        Ok(_) | Err(_) => {
                            bump(&self.0.counts.state_retries);
                            tracing::debug!(%node, "a write was not done and is sent again");
                            executor.sleep(backoff.next_ns(&self.0)).await;
                        }
                    }
                }
                Sent::NotNow => self.0.outboxes_changed_or(changes_seen, &mut backoff).await,
            }
        }
    }

    /// Sends a put, with its value in the message if the value is short enough.
    fn send_put(&self, node: NodeId, put: &Put<'_>, crc: u32) -> Result<Sent, StateError> {
        let answer = match &put.value {
            None => self.ask(node, Hold::default(), None, &put.request(None)),
            Some(value) if value.len() <= INLINE_PUT_BYTES => {
                let bytes = value.copy()?;
                let source = Some(ValueSource::Inline(&bytes));
                self.ask(node, Hold::default(), None, &put.request(source))
            }
            Some(value) => return Ok(self.send_staged(node, put, value, crc)),
        };
        Ok(answer.map_or(Sent::NotNow, Sent::Yes))
    }

    /// Writes a long value into the node's staging region, and then sends the put.
    fn send_staged(&self, node: NodeId, put: &Put<'_>, value: &NewValue, crc: u32) -> Sent {
        let len = value.len();
        let room_in_region = {
            let mut outboxes = self.0.outboxes.borrow_mut();
            let staging = outboxes.member(node).and_then(|member| member.staging.as_mut());
            let Some(staging) = staging else { return Sent::NotNow };
            if !staging.fits(len) {
                // The value never fits there. Other nodes may have more room.
                tracing::warn!(%node, len, "the node's staging region is too small for a value");
                return Sent::NotNow;
            }
            staging.take(len).map(|room| (room, staging.region))
        };

        let Some((room, region)) = room_in_region else { return Sent::NotNow };
        let memory = match value {
            NewValue::Bytes(_) | NewValue::Shared(_) => None,
            NewValue::Memory { hold, .. } => Some(hold.clone()),
        };

        let hold = Hold { memory, room: Some(room), landing_bytes: 0 };
        let to = RemoteSpan { region, offset: room.offset };
        let source = ValueSource::Staged { offset: room.offset, len, crc };
        let answer = self.ask(node, hold, Some((to, value.clone())), &put.request(Some(source)));
        if answer.is_none()
            && let Some(member) = self.0.outboxes.borrow_mut().member(node)
            && let Some(staging) = member.staging.as_mut()
        {
            // Nothing was sent, so the room is free again.
            staging.give_back(room);
        }

        answer.map_or(Sent::NotNow, Sent::Yes)
    }

    /// Sends a request to a node, with a value for its staging region if there is one. Returns `None` if the
    /// node cannot be asked now.
    pub(super) fn ask(
        &self,
        node: NodeId,
        hold: Hold,
        value: Option<(RemoteSpan, NewValue)>,
        request: &StateRequest<'_>,
    ) -> Option<Asked> {
        let epoch = self.0.epoch();
        if epoch == Epoch(0) {
            // The members are not known yet.
            return None;
        }

        bump(&self.0.counts.state_calls);
        let answer = self.0.ask(Peer::Storage(node), hold, value, |token, out| {
            Message::State { token, epoch, request: *request }.encode(out);
        })?;
        Some(Asked::new(&self.0, node, answer))
    }

    /// The members. Waits until they are known.
    pub(super) async fn known_nodes(&self) -> Result<Vec<NodeId>, StateError> {
        loop {
            if let Some(ended) = self.0.ended.get() {
                return Err(ended.into());
            }

            let changes_seen = self.0.outboxes.borrow().change_count();
            let nodes = self.0.storage_nodes();
            if !nodes.is_empty() {
                return Ok(nodes);
            }

            self.0.outboxes_changed(changes_seen).await;
        }
    }
}

/// The number of nodes in a quorum: more than half of the members.
pub(super) const fn quorum_of(members: usize) -> usize {
    members / 2 + 1
}
