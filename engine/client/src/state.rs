//! The handle to the state store. It reads from the *members*, the storage nodes that hold the log and the
//! state, and writes to them. These are the rules:
//!
//! - A write is complete once a quorum has it. A node that already has a newer value counts towards this
//!   quorum, too.
//! - A cell is read from one node, and its place in the order of writes (its *rank*) from the rest of a
//!   quorum. If the ranks differ, the newest cell is written back to a quorum before it is returned.
//!   Otherwise, a later reader could get an older one.
//! - A stored value never changes, so it is read from any one node that has it. But it counts as absent only
//!   if the nodes of a quorum say that they lack it.
//! - All answers that make a quorum must come from the members of one epoch.
//! - A base is read from any one node that has folded the log up to the start of the reader's index.

mod quorum;

use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::limits::{BINARY_PIECE_BYTES, KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES};
use halfmoon_wire::{
    Epoch, InstanceId, NodeId, ObjectKey, SeqNum, StateRequest, ValueId, WriteRank, broken,
};
use thiserror::Error;

use crate::core::{Backoff, Core, Ended, bump};
use crate::requests::{Bytes, ReadCell, ReadValue, Reply};
use crate::value::{Base, BaseAnswer, Cell, LentMemory, NewValue, Value};
pub use quorum::INLINE_PUT_BYTES;
use quorum::{EpochNodes, NodeReply, Put, PutKind, quorum_of};

/// How long a node may take to list objects, in ns. This is longer than for other reads, because the node
/// reads a page of the table.
const LIST_TIMEOUT_NS: u64 = 2_000_000_000;

/// A handle to the state store, for tasks of one thread. Its clones belong to the same client.
///
/// Some reads take `lent`: memory of the caller into which a node can write a large value ([`LentMemory`]).
#[derive(Clone)]
pub struct State(pub(crate) Rc<Core>);

/// The objects of a table that [`State::objects`] lists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListedKeys {
    /// The objects that have a base.
    Bases,
    /// The objects that have a cell.
    Cells,
}

/// A part of a list of objects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPage {
    /// The keys, in order.
    pub keys: Vec<Vec<u8>>,
    /// Whether there are no more keys after these.
    pub is_last: bool,
}

/// The reason why the state store did not do what was asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum StateError {
    /// No quorum had answered a write by the deadline, or a node has refused the write as too old. The write
    /// may have taken effect.
    #[error("it is not known whether the write took effect: no quorum answered in time")]
    Unknown,
    /// Not enough nodes had answered a read by the deadline.
    #[error("not enough storage nodes answered in time")]
    Unavailable,
    /// The value is longer than the memory that was lent for it. The caller has to read again, with more
    /// memory.
    #[error("the value has {len} bytes, more than was lent")]
    NeedRoom {
        /// The length of the value in bytes.
        len: u32,
    },
    /// A name, key or value is over its limit. Nothing was done.
    #[error("{what} of {len} bytes is over the limit of {limit}")]
    TooLarge {
        /// The name of the limit.
        what: &'static str,
        /// The length that is over the limit.
        len: usize,
        /// The limit.
        limit: usize,
    },
    /// The value's range does not lie within its memory. Nothing was done.
    #[error("the value does not lie within the memory that it was said to be in")]
    OutOfBounds,
    /// The value was changed while it was put. Some nodes may have the old bytes, and none has the new ones.
    /// The value cannot be put any more.
    #[error("the value was changed by its owner while it was written")]
    Changed,
    /// A binary has no bytes. Nothing was done.
    #[error("a binary without bytes cannot be put")]
    Empty,
    /// The client has ended. A write that was under way may have taken effect.
    #[error("the engine has stopped")]
    Closed,
}

impl State {
    /// The cell of an object. `None` if there is none.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn get_cell(
        &self,
        table: &str,
        key: &[u8],
        lent: Option<LentMemory>,
        deadline_ns: u64,
    ) -> Result<Option<Cell>, StateError> {
        let object = object(table, key)?;
        self.read_until(deadline_ns, self.settled_cell(object, lent.as_ref())).await
    }

    /// Writes a cell. `rank` is the place of this write in the order of writes. Without a value, the cell is
    /// deleted. If the cell has a newer value already, this changes nothing, and is a success.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unavailable`.
    pub async fn put_cell(
        &self,
        table: &str,
        key: &[u8],
        rank: WriteRank,
        value: Option<NewValue>,
        deadline_ns: u64,
    ) -> Result<(), StateError> {
        let object = object(table, key)?;
        let kind = PutKind::Cell { rank, at: self.0.applied() };
        let put = Put { object, kind, value };
        self.write_until(deadline_ns, self.put(&put)).await?;
        if put.value.is_none() {
            self.forget_later(object, rank);
        }
        Ok(())
    }

    /// A stored value. `None` if a quorum of nodes lacks it.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn get_value(
        &self,
        table: &str,
        key: &[u8],
        id: ValueId,
        lent: Option<LentMemory>,
        deadline_ns: u64,
    ) -> Result<Option<Value>, StateError> {
        let object = object(table, key)?;
        let landing = lent.as_ref().map(LentMemory::landing);
        let read = async {
            let request = StateRequest::GetValue { object, id, landing };
            let found = self.any_value(&request, lent.as_ref()).await?;
            Ok(found.and_then(|found| found.value).map(to_value))
        };
        self.read_until(deadline_ns, read).await
    }

    /// Puts a stored value. An id names one value for ever. The request names the position up to which this
    /// client has applied the log. Nodes keep the value at least until the safe point has passed that
    /// position.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unavailable`.
    pub async fn put_value(
        &self,
        table: &str,
        key: &[u8],
        id: ValueId,
        value: NewValue,
        deadline_ns: u64,
    ) -> Result<(), StateError> {
        let kind = PutKind::Value { id, at: self.0.applied() };
        let put = Put { object: object(table, key)?, kind, value: Some(value) };
        self.write_until(deadline_ns, self.put(&put)).await
    }

    /// The base of an object: its value where the log begins. The reader's index begins after `min_folded`
    /// ([`crate::Log::index_start`]), and the answer comes from a node that has folded the log that far.
    ///
    /// The reader wants the object as it was at `cursor`. The base is that value if no record between
    /// `min_folded` and `cursor` has written the object. If the node has folded beyond `cursor`, and may no
    /// longer have that value, the answer is [`BaseAnswer::TooOld`].
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn base(
        &self,
        table: &str,
        key: &[u8],
        min_folded: SeqNum,
        cursor: SeqNum,
        lent: Option<LentMemory>,
        deadline_ns: u64,
    ) -> Result<BaseAnswer, StateError> {
        let object = object(table, key)?;
        let landing = lent.as_ref().map(LentMemory::landing);
        let request = StateRequest::GetBase { object, min_folded, cursor, landing };
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other reply fits this request")]
        let read = self.one_answer(&request, lent.as_ref(), |reply| match reply {
            Reply::Value(None) => Some(BaseAnswer::Absent),
            Reply::Value(Some(ReadValue { seq, value })) => {
                Some(BaseAnswer::Present(Base { seq, value: value.map(to_value) }))
            }
            Reply::TooOld => Some(BaseAnswer::TooOld),
            _ => None,
        });

        self.read_until(deadline_ns, read).await
    }

    /// Lists the keys of a table's objects after the key `after`, in order. The list has every object whose
    /// write was acknowledged before the call.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn objects(
        &self,
        table: &str,
        after: &[u8],
        listed: ListedKeys,
        deadline_ns: u64,
    ) -> Result<KeyPage, StateError> {
        let bases = listed == ListedKeys::Bases;
        let request = StateRequest::List { after: object(table, after)?, bases };
        self.read_until(deadline_ns, self.list_by_quorum(&request)).await
    }

    /// What is kept of a root whose records are trimmed: an encoded
    /// [`KeptRoot`](halfmoon_wire::payload::KeptRoot). `None` if there was no such root, or if its result is
    /// no longer kept. The answer comes from a node that has folded the log at least up to `min_folded`,
    /// where the reader's index begins.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn kept_root(
        &self,
        root: InstanceId,
        min_folded: SeqNum,
        deadline_ns: u64,
    ) -> Result<Option<Vec<u8>>, StateError> {
        let request = StateRequest::GetResult { root, min_folded, landing: None };
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other reply fits this request")]
        let read = self.one_answer(&request, None, |reply| match reply {
            Reply::Value(None | Some(ReadValue { value: None, .. })) => Some(None),
            Reply::Value(Some(ReadValue { value: Some(Bytes::Here(bytes)), .. })) => {
                Some(Some(bytes))
            }
            _ => None,
        });
        self.read_until(deadline_ns, read).await
    }

    /// Puts a function's binary on a quorum of nodes, under its BLAKE3 hash. `at` is the horizon of the
    /// record that deploys the binary. The nodes keep the binary at least until the safe point has passed
    /// `at`.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unavailable`.
    pub async fn put_binary(
        &self,
        hash: [u8; 32],
        bytes: &[u8],
        at: SeqNum,
        deadline_ns: u64,
    ) -> Result<(), StateError> {
        if bytes.is_empty() {
            return Err(StateError::Empty);
        }
        let put_on_node =
            move |node: NodeId| async move { self.put_binary_on(node, hash, bytes, at).await };
        self.write_until(deadline_ns, self.on_quorum(put_on_node)).await
    }

    /// A function's binary, from any node that has all of it. `None` if a quorum of nodes lacks it. The
    /// caller has to check the hash.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn get_binary(
        &self,
        hash: [u8; 32],
        deadline_ns: u64,
    ) -> Result<Option<Vec<u8>>, StateError> {
        self.read_until(deadline_ns, self.binary(hash)).await
    }

    /// Ends a read that takes too long.
    async fn read_until<T>(
        &self,
        deadline_ns: u64,
        read: impl Future<Output = Result<T, StateError>>,
    ) -> Result<T, StateError> {
        let result = self.0.executor.timeout_at(deadline_ns, read).await;
        result.unwrap_or(Err(StateError::Unavailable))
    }

    /// Ends a write that takes too long. Whether it takes effect is then unknown.
    async fn write_until(
        &self,
        deadline_ns: u64,
        write: impl Future<Output = Result<(), StateError>>,
    ) -> Result<(), StateError> {
        let result = self.0.executor.timeout_at(deadline_ns, write).await;
        result.unwrap_or(Err(StateError::Unknown))
    }

    /// Merges the lists of a quorum of nodes. An acknowledged write is on a quorum, so at least one of these
    /// nodes has it.
    async fn list_by_quorum(&self, request: &StateRequest<'_>) -> Result<KeyPage, StateError> {
        let mut backoff = Backoff::new();
        loop {
            let nodes = self.nodes_to_ask().await?;
            let epoch = self.0.epoch();
            let quorum = quorum_of(nodes.len());

            let mut pages = Vec::new();
            for node in nodes {
                let reply = self.ask_node_within(node, request, None, LIST_TIMEOUT_NS).await?;
                if let NodeReply::Reply(Reply::Keys(page)) = reply {
                    pages.push(page);
                }
                if pages.len() == quorum && self.0.epoch() == epoch {
                    return Ok(merged(pages));
                }
            }

            bump(&self.0.counts.state_retries);
            self.0.executor.sleep(backoff.next_ns(&self.0)).await;
        }
    }

    /// Reads a cell from a quorum, and returns the newest one. If the nodes differ, the newest cell is first
    /// written back to a quorum.
    async fn settled_cell(
        &self,
        object: ObjectKey<'_>,
        lent: Option<&LentMemory>,
    ) -> Result<Option<Cell>, StateError> {
        let mut backoff = Backoff::new();
        loop {
            let applied = self.0.applied();
            let Some(CellOnQuorum { cell, other_rank }) = self.cell_on_quorum(object, lent).await?
            else {
                continue;
            };

            let rank = cell.as_ref().map(|cell| cell.rank);
            // The node to fetch a newer cell from. `None`: `cell` is the newer one.
            let newer_on = match other_rank {
                Some(other) if other.rank > rank => Some(other.node),
                Some(other) if other.rank < rank => None,
                // All nodes of the quorum have the same cell.
                Some(_) | None => return Ok(cell.map(to_cell)),
            };

            bump(&self.0.counts.write_backs);
            let newer = match newer_on {
                None => cell,
                Some(node) => {
                    let request = get_cell(object, lent);
                    match self.ask_node(node, &request, lent).await? {
                        NodeReply::Reply(Reply::Cell(cell)) => cell,
                        // The node cannot be asked any more, so the whole read starts over.
                        NodeReply::Reply(_) | NodeReply::Failed => continue,
                    }
                }
            };

            let Some(newer) = newer else { continue };
            if self.write_back(object, &newer, applied, lent).await? {
                return Ok(Some(to_cell(newer)));
            }
            self.0.executor.sleep(backoff.next_ns(&self.0)).await;
        }
    }

    /// Reads a cell from one node, and its rank from the rest of a quorum, all at once. Returns `None` if
    /// another epoch has begun meanwhile.
    async fn cell_on_quorum(
        &self,
        object: ObjectKey<'_>,
        lent: Option<&LentMemory>,
    ) -> Result<Option<CellOnQuorum>, StateError> {
        let nodes = self.nodes_to_ask().await?;
        let epoch = self.0.epoch();
        if quorum_of(nodes.len()) > 2 && !broken!(CellFromOne) {
            // The box keeps the future small for the usual three members.
            let nodes = EpochNodes { epoch, nodes: &nodes };
            return Box::pin(self.cell_on_large_quorum(nodes, object, lent)).await;
        }

        let request = get_cell(object, lent);
        let cell =
            self.first_answer(EpochNodes { epoch, nodes: &nodes }, &request, lent, |reply| {
                if let Reply::Cell(cell) = reply { Some(cell) } else { None }
            });

        let rank = self.rank_on_one(EpochNodes { epoch, nodes: &nodes }, object);
        let (Some((first, cell)), other_rank) = quorum::both(cell, rank).await? else {
            return Ok(None);
        };

        if nodes.len() == 1 || broken!(CellFromOne) {
            return Ok(Some(CellOnQuorum { cell, other_rank: None }));
        }
        if other_rank.as_ref().is_some_and(|other| other.node != first) {
            return Ok(Some(CellOnQuorum { cell, other_rank }));
        }

        // Both answers came from one node, so another one has to be asked.
        let others: Vec<_> = nodes.iter().copied().filter(|node| *node != first).collect();
        let other_rank = self.rank_on_one(EpochNodes { epoch, nodes: &others }, object).await?;
        Ok(other_rank.map(|other| CellOnQuorum { cell, other_rank: Some(other) }))
    }

    /// Like [`cell_on_quorum`](Self::cell_on_quorum), for a quorum of more than two nodes. Such a read needs
    /// lists of requests and answers. The function is separate, so that smaller clusters do not pay for them.
    async fn cell_on_large_quorum(
        &self,
        members: EpochNodes<'_>,
        object: ObjectKey<'_>,
        lent: Option<&LentMemory>,
    ) -> Result<Option<CellOnQuorum>, StateError> {
        let request = get_cell(object, lent);
        let cell = self.first_answer(members, &request, lent, |reply| {
            if let Reply::Cell(cell) = reply { Some(cell) } else { None }
        });

        // The first node is asked last for the rank, because the cell itself is probably read from there.
        let EpochNodes { epoch, nodes } = members;
        let mut others = nodes.to_vec();
        others.rotate_left(1);
        let needed = quorum_of(nodes.len()) - 1;
        let ranks = self.ranks_on(EpochNodes { epoch, nodes: &others }, object, needed);
        let (Some((first, cell)), Some(mut ranks)) = quorum::both(cell, ranks).await? else {
            return Ok(None);
        };

        // If one node has sent both the cell and a rank, another one has to be asked.
        ranks.retain(|other| other.node != first);
        if ranks.len() < needed {
            others.retain(|node| *node != first && ranks.iter().all(|other| other.node != *node));
            let last = self.rank_on_one(EpochNodes { epoch, nodes: &others }, object).await?;
            let Some(last) = last else { return Ok(None) };
            ranks.push(last);
        }

        let rank = cell.as_ref().map(|cell| cell.rank);
        let differing = ranks.into_iter().filter(|other| other.rank != rank);
        Ok(Some(CellOnQuorum { cell, other_rank: differing.max_by_key(|other| other.rank) }))
    }

    /// The ranks of a cell on `needed` of these nodes. Each round asks one node for each missing rank, all at
    /// once. Returns `None` if another epoch has begun.
    async fn ranks_on(
        &self,
        EpochNodes { epoch, nodes }: EpochNodes<'_>,
        object: ObjectKey<'_>,
        needed: usize,
    ) -> Result<Option<Vec<RankOnNode>>, StateError> {
        let request = StateRequest::GetRank { object };
        let mut ranks = Vec::new();
        let (mut unasked, mut failed) = (nodes.to_vec(), Vec::new());
        let mut backoff = Backoff::new();

        while ranks.len() < needed {
            if unasked.is_empty() {
                self.0.executor.sleep(backoff.next_ns(&self.0)).await;
                unasked.append(&mut failed);
            }
            if self.0.epoch() != epoch {
                return Ok(None);
            }

            let at_once = unasked.len().min(needed - ranks.len());
            let asked: Vec<NodeId> = unasked.drain(..at_once).collect();
            let reads = asked.iter().map(|node| self.ask_node(*node, &request, None));
            let replies = quorum::all(reads).await?;
            for (node, reply) in asked.into_iter().zip(replies) {
                if let NodeReply::Reply(Reply::Rank(rank)) = reply {
                    ranks.push(RankOnNode { node, rank });
                } else {
                    bump(&self.0.counts.state_retries);
                    failed.push(node);
                }
            }
        }

        Ok(Some(ranks))
    }

    /// The rank of a cell, from one of these nodes. The first node is asked last, because the cell itself is
    /// probably read from there. Returns `None` if another epoch has begun.
    async fn rank_on_one(
        &self,
        nodes: EpochNodes<'_>,
        object: ObjectKey<'_>,
    ) -> Result<Option<RankOnNode>, StateError> {
        let mut in_order = nodes.nodes.to_vec();
        if in_order.len() > 1 {
            in_order.rotate_left(1);
        }

        let nodes = EpochNodes { epoch: nodes.epoch, nodes: &in_order };
        let request = StateRequest::GetRank { object };
        let answer = self
            .first_answer(nodes, &request, None, |reply| {
                if let Reply::Rank(rank) = reply { Some(rank) } else { None }
            })
            .await?;
        Ok(answer.map(|(node, rank)| RankOnNode { node, rank }))
    }

    /// Makes sure that a quorum has a cell that was just read, by writing it again. `applied` is the position
    /// up to which this client had applied the log before the read. Returns `false` if a node refuses this
    /// position as too old. The cell then has to be read again.
    async fn write_back(
        &self,
        object: ObjectKey<'_>,
        cell: &ReadCell,
        applied: SeqNum,
        lent: Option<&LentMemory>,
    ) -> Result<bool, StateError> {
        if broken!(CellNotWrittenBack) {
            return Ok(true);
        }

        let value = match &cell.value {
            Some(bytes) => Some(copy_to_put(bytes, lent)?),
            None => None,
        };
        let rank = cell.rank;
        let put = Put { object, kind: PutKind::Cell { rank, at: applied }, value };
        match self.put(&put).await {
            Ok(()) => {}
            // This put has no deadline, so `Unknown` means that a node has refused it as too old.
            Err(StateError::Unknown) => return Ok(false),
            Err(error) => return Err(error),
        }

        if put.value.is_none() {
            self.forget_later(object, rank);
        }
        Ok(true)
    }

    /// The answer of any one node. `pick` returns `None` for a reply that is no answer to the request.
    async fn one_answer<T>(
        &self,
        request: &StateRequest<'_>,
        lent: Option<&LentMemory>,
        pick: impl Fn(Reply) -> Option<T>,
    ) -> Result<T, StateError> {
        loop {
            let nodes = self.nodes_to_ask().await?;
            let nodes = EpochNodes { epoch: self.0.epoch(), nodes: &nodes };
            if let Some((_, answer)) = self.first_answer(nodes, request, lent, &pick).await? {
                return Ok(answer);
            }
        }
    }

    /// A stored value, from any node that has it.
    async fn any_value(
        &self,
        request: &StateRequest<'_>,
        lent: Option<&LentMemory>,
    ) -> Result<Option<ReadValue>, StateError> {
        let mut lacking = LackingNodes::new();
        loop {
            let mut nodes = self.nodes_to_ask().await?;
            let epoch = self.0.epoch();
            lacking.reset_if_new_epoch(epoch);
            nodes.retain(|node| !lacking.nodes.contains(node));

            let answer = self
                .first_answer(EpochNodes { epoch, nodes: &nodes }, request, lent, |reply| {
                    if let Reply::Value(found) = reply { Some(found) } else { None }
                })
                .await?;
            let Some((node, found)) = answer else { continue };
            if found.is_some() {
                return Ok(found);
            }

            lacking.nodes.push(node);
            if lacking.are_enough(self.0.storage_nodes().len()) {
                return Ok(None);
            }
        }
    }

    /// Puts a binary on one node, piece by piece.
    async fn put_binary_on(
        &self,
        node: NodeId,
        hash: [u8; 32],
        bytes: &[u8],
        at: SeqNum,
    ) -> Result<(), StateError> {
        let total = bytes.len() as u64;
        let mut offset = 0;
        for piece in bytes.chunks(BINARY_PIECE_BYTES) {
            let request = StateRequest::PutBinary { hash, total, offset, at, bytes: piece };
            self.until_done(node, &request).await?;
            offset += piece.len() as u64;
        }
        Ok(())
    }

    /// Reads a binary piece by piece. A binary never changes, so the pieces can come from several nodes. If a
    /// node does not answer, the next node goes on from there.
    ///
    /// Before a node sends the first piece, it reads the whole binary, and checks its hash. That may take
    /// longer than the time that nodes get at first. So nodes get more time after each round in which none
    /// has answered.
    async fn binary(&self, hash: [u8; 32]) -> Result<Option<Vec<u8>>, StateError> {
        let mut whole = Vec::new();
        let mut lacking = LackingNodes::new();
        let mut last_sender = None;
        let mut timeout_ns = quorum::READ_TIMEOUT_NS;
        let mut backoff = Backoff::new();

        loop {
            let mut nodes = self.nodes_to_ask().await?;
            lacking.reset_if_new_epoch(self.0.epoch());
            nodes.retain(|node| !lacking.nodes.contains(node));
            // The node that sent the last piece is asked first, because it has already read the binary.
            nodes.sort_by_key(|node| last_sender != Some(*node));

            let mut has_answer = false;
            for node in nodes {
                match self.piece(node, hash, &mut whole, timeout_ns).await? {
                    Piece::Last => return Ok(Some(whole)),
                    Piece::More => last_sender = Some(node),
                    Piece::Absent => lacking.nodes.push(node),
                    Piece::Failed => {
                        bump(&self.0.counts.state_retries);
                        continue;
                    }
                }
                has_answer = true;
                break;
            }

            if lacking.are_enough(self.0.storage_nodes().len()) {
                return Ok(None);
            }
            if has_answer {
                backoff = Backoff::new();
            } else {
                last_sender = None;
                timeout_ns = (timeout_ns * 2).min(quorum::BINARY_TIMEOUT_MAX_NS);
                self.0.executor.sleep(backoff.next_ns(&self.0)).await;
            }
        }
    }

    /// Asks a node for the piece that follows `whole`, and adds it there.
    async fn piece(
        &self,
        node: NodeId,
        hash: [u8; 32],
        whole: &mut Vec<u8>,
        timeout_ns: u64,
    ) -> Result<Piece, StateError> {
        let request = StateRequest::GetBinary { hash, offset: whole.len() as u64 };
        let reply = self.ask_node_within(node, &request, None, timeout_ns).await?;
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other reply fits this request")]
        Ok(match reply {
            NodeReply::Reply(Reply::Binary { total, bytes }) if !bytes.is_empty() => {
                whole.extend_from_slice(&bytes);
                if whole.len() as u64 >= total { Piece::Last } else { Piece::More }
            }
            NodeReply::Reply(Reply::NoBinary) => Piece::Absent,
            _ => Piece::Failed,
        })
    }
}

/// A node's answer to a request for a piece of a binary.
enum Piece {
    /// The node has sent a piece, and more pieces follow.
    More,
    /// The node has sent the last piece.
    Last,
    /// The node does not have the binary.
    Absent,
    /// The node did not answer, or gave another answer.
    Failed,
}

/// A cell as one node has it, compared with the rest of a quorum.
struct CellOnQuorum {
    cell: Option<ReadCell>,
    /// The rank to compare the cell with. In a quorum of two, this is the rank on the other node. In a larger
    /// quorum, it is the highest rank that differs from the cell's. `None`: no rank in a larger quorum
    /// differs, or there is no other node.
    other_rank: Option<RankOnNode>,
}

/// The rank of a cell, as this node has it.
struct RankOnNode {
    node: NodeId,
    rank: Option<WriteRank>,
}

/// The nodes that have answered that they lack a stored value or a binary.
struct LackingNodes {
    /// The epoch in which these nodes are members.
    epoch: Epoch,
    nodes: Vec<NodeId>,
}

impl LackingNodes {
    const fn new() -> Self {
        Self { epoch: Epoch(0), nodes: Vec::new() }
    }

    /// Forgets all nodes if another epoch has begun.
    fn reset_if_new_epoch(&mut self, epoch: Epoch) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.nodes.clear();
        }
    }

    /// Whether these nodes are enough to conclude that the value or binary does not exist.
    fn are_enough(&self, members: usize) -> bool {
        self.nodes.len() >= quorum_of(members)
    }
}

/// Merges pages of several nodes. A page is *unfinished* if its node has more keys, which are still unknown.
/// So the merged page ends where the first unfinished page ends, in the order of keys.
fn merged(pages: Vec<KeyPage>) -> KeyPage {
    let unfinished = pages.iter().filter(|page| !page.is_last);
    let end = unfinished.filter_map(|page| page.keys.last()).min().cloned();
    let is_last = end.is_none();

    let mut keys: BTreeSet<Vec<u8>> = pages.into_iter().flat_map(|page| page.keys).collect();
    if let Some(end) = end {
        keys.retain(|key| *key <= end);
    }
    KeyPage { keys: keys.into_iter().collect(), is_last }
}

fn get_cell<'a>(object: ObjectKey<'a>, lent: Option<&LentMemory>) -> StateRequest<'a> {
    StateRequest::GetCell { object, landing: lent.map(LentMemory::landing) }
}

/// Checks the lengths of a table's name and a key, and returns them in the form that requests use.
fn object<'a>(table: &'a str, key: &'a [u8]) -> Result<ObjectKey<'a>, StateError> {
    check_len("table name", table.len(), TABLE_NAME_MAX_BYTES)?;
    check_len("key", key.len(), KEY_MAX_BYTES)?;
    Ok(ObjectKey { table, key })
}

fn check_len(what: &'static str, len: usize, limit: usize) -> Result<(), StateError> {
    if len > limit { Err(StateError::TooLarge { what, len, limit }) } else { Ok(()) }
}

/// Refuses a value that is longer than [`VALUE_MAX_BYTES`].
fn check_value(value: Option<&NewValue>) -> Result<(), StateError> {
    value.map_or(Ok(()), |value| check_len("value", value.len() as usize, VALUE_MAX_BYTES))
}

fn to_value(bytes: Bytes) -> Value {
    match bytes {
        Bytes::Here(bytes) => Value::Bytes(bytes),
        Bytes::Landed(len) => Value::Landed { len },
    }
}

fn to_cell(cell: ReadCell) -> Cell {
    Cell { rank: cell.rank, value: cell.value.map(to_value) }
}

/// Copies a value that was read, so that it can be put again. A value in lent memory must be copied, too,
/// because a worker could change that memory. Then the nodes would get different bytes.
fn copy_to_put(bytes: &Bytes, lent: Option<&LentMemory>) -> Result<NewValue, StateError> {
    match (bytes, lent) {
        (Bytes::Here(bytes), _) => Ok(NewValue::Bytes(bytes.as_slice().into())),
        (Bytes::Landed(len), Some(lent)) => Ok(NewValue::Bytes(lent.copy(*len)?.into())),
        (Bytes::Landed(_), None) => Err(StateError::OutOfBounds),
    }
}

impl From<Ended> for StateError {
    fn from(_: Ended) -> Self {
        Self::Closed
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("nodes", &self.0.storage_nodes()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::{KeyPage, merged};

    /// A page in which each letter is a key.
    fn page(letters: &str, is_last: bool) -> KeyPage {
        KeyPage { keys: letters.bytes().map(|letter| vec![letter]).collect(), is_last }
    }

    #[test]
    fn pages_of_several_nodes_are_merged_as_far_as_all_of_them_reach() {
        assert_eq!(merged(vec![page("ac", false), page("bde", false)]), page("abc", false));
        assert_eq!(merged(vec![page("ac", true), page("bde", false)]), page("abcde", false));
        assert_eq!(merged(vec![page("ac", true), page("", true)]), page("ac", true));
    }
}
