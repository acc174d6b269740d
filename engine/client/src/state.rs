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
//! - A deadline is extended while members answer slowly. So an operation that has failed at its deadline has
//!   enough time when it is repeated.

mod pace;
mod quorum;
mod read;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::try_join;
use halfmoon_wire::feed::Piece;
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::limits::{BINARY_PIECE_BYTES, KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES};
use halfmoon_wire::{
    InstanceId, NodeId, ObjectKey, SeqNum, ShortBase, StateRequest, ValueId, WriteRank, broken,
    many,
};
use thiserror::Error;

use crate::core::{Backoff, Core, Ended, bump};
use crate::requests::{Bytes, ReadCell, ReadValue, Reply};
use crate::value::{Base, BaseAnswer, Cell, LentMemory, NewValue, Value};
pub(crate) use pace::Pace;
use quorum::{Put, PutKind, quorum_of};
use read::Read;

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

/// The objects in the first part of a range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangePage {
    /// The keys, in order. There may be none, although the range goes on.
    pub keys: Vec<Vec<u8>>,
    /// The part ends before this key.
    pub end: Vec<u8>,
}

/// The cells in the first part of a range of keys, as a quorum of nodes has them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CellsPage {
    /// The keys for which some node has a value, each with whether all nodes of the quorum have one.
    pub keys: BTreeMap<Vec<u8>, bool>,
    /// The part ends before this key.
    pub end: Vec<u8>,
}

/// Pieces of a feed that follow each other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PiecePage {
    /// The pieces.
    pub pieces: Vec<Piece>,
    /// Whether the node has no later ones.
    pub is_last: bool,
    /// The node had folded the log up to here. Of later commits, it may have had any pieces, or none.
    pub folded: SeqNum,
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

    /// The number of deleted cells whose tombstones this client is still telling all members of. There is a
    /// limit, beyond which tombstones stay.
    #[must_use]
    pub fn tombstones_under_way(&self) -> usize {
        self.0.tombstone_deletions.get()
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
            let found = self.any_value(request, lent.as_ref()).await?;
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
        let read = self.one_answer(request, lent.as_ref(), |reply| match reply {
            Reply::Value(None) => Some(BaseAnswer::Absent),
            Reply::Value(Some(ReadValue { seq, value })) => {
                Some(BaseAnswer::Present(Base { seq, value: value.map(to_value) }))
            }
            Reply::StoredBase(seq, stored) => Some(BaseAnswer::Stored(seq, stored)),
            Reply::TooOld => Some(BaseAnswer::TooOld),
            _ => None,
        });

        self.read_until(deadline_ns, read).await
    }

    /// The bases of the first of at most [`many::KEYS_MAX`] objects, as [`Self::base`] finds them.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn bases(
        &self,
        table: &str,
        keys: &[&[u8]],
        min_folded: SeqNum,
        cursor: SeqNum,
        deadline_ns: u64,
    ) -> Result<Vec<ShortBase<Vec<u8>>>, StateError> {
        keys.iter().try_for_each(|key| object(table, key).map(drop))?;
        let keys = &many::encode_keys(keys);
        let request = StateRequest::GetBases { table, keys, min_folded, cursor };
        let pick = |reply| if let Reply::Bases(bases) = reply { Some(bases) } else { None };
        self.read_until(deadline_ns, self.one_answer(request, None, pick)).await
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
        let pick = |reply| {
            let Reply::Keys { items, is_last, .. } = reply else { return None };
            Some(KeyPage { keys: items.into_iter().map(|(key, _)| key).collect(), is_last })
        };
        self.read_until(deadline_ns, self.list_by_quorum(request, pick)).await.map(merged)
    }

    /// Lists the first objects in a range of keys whose bases say that they exist. The answer comes from a
    /// node that has folded the log at least up to `min_folded`.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn bases_in(
        &self,
        table: &str,
        range: Range<&[u8]>,
        min_folded: SeqNum,
        deadline_ns: u64,
    ) -> Result<RangePage, StateError> {
        let (from, end) = (object(table, range.start)?, range.end);
        let request = StateRequest::ListRange { from, end, min_folded };
        self.read_until(deadline_ns, self.one_answer(request, None, |reply| range_page(reply, end)))
            .await
    }

    /// Reads at most `count` pieces of a table's feed, from the one with this position and number on. The
    /// answer comes from a node that has folded the log at least up to `min_folded`.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn pieces(
        &self,
        table: &str,
        from: (SeqNum, u8),
        count: u32,
        min_folded: SeqNum,
        deadline_ns: u64,
    ) -> Result<PiecePage, StateError> {
        let table = object(table, &[])?.table;
        let pick = |reply| {
            let Reply::Keys { items, is_last, folded } = reply else { return None };
            let pieces = items.iter().map(|(key, value)| Piece::decode(key, value).ok());
            let page = PiecePage { pieces: pieces.collect::<Option<_>>()?, is_last, folded };
            (folded >= min_folded).then_some(page)
        };
        let request = StateRequest::ListPieces { table, from, count, min_folded };
        self.read_until(deadline_ns, self.one_answer(request, None, pick)).await
    }

    /// Lists the first objects in a range of keys that have a value in their cell. The list shows every write
    /// that was acknowledged before the call.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn cells_in(
        &self,
        table: &str,
        range: Range<&[u8]>,
        deadline_ns: u64,
    ) -> Result<CellsPage, StateError> {
        let request = StateRequest::ListCells { from: object(table, range.start)?, end: range.end };
        let pages = self.list_by_quorum(request, |reply| range_page(reply, range.end));
        let pages = self.read_until(deadline_ns, pages).await?;

        let end = pages.iter().map(|page| &page.end[..]).min().unwrap_or(range.end).to_vec();
        let is_on_all = |key| pages.iter().all(|page| page.keys.binary_search(key).is_ok());
        let keys = pages.iter().flat_map(|page| &page.keys).filter(|key| **key < end);
        let keys = keys.map(|key| (key.clone(), is_on_all(key) || broken!(ScanTrustsOneNode)));
        Ok(CellsPage { keys: keys.collect(), end })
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
        let read = self.one_answer(request, None, |reply| match reply {
            Reply::Value(None | Some(ReadValue { value: None, .. })) => Some(None),
            Reply::Value(Some(ReadValue { value: Some(Bytes::Here(bytes)), .. })) => {
                Some(Some(bytes))
            }
            _ => None,
        });
        self.read_until(deadline_ns, read).await
    }

    /// Lists the first roots after `after` of which a result is kept, and says whether they are the last.
    /// The answer comes from a node that has folded the log at least up to `min_folded`.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn kept_roots(
        &self,
        after: Option<InstanceId>,
        min_folded: SeqNum,
        deadline_ns: u64,
    ) -> Result<(Vec<InstanceId>, bool), StateError> {
        let read =
            self.one_answer(StateRequest::ListResults { after, min_folded }, None, |reply| {
                let Reply::Keys { items, is_last, .. } = reply else { return None };
                let id = |key: Vec<u8>| Some(InstanceId(u128::from_be_bytes(key.try_into().ok()?)));
                Some((items.into_iter().map(|(key, _)| id(key)).collect::<Option<_>>()?, is_last))
            });
        self.read_until(deadline_ns, read).await
    }

    /// Puts a function's binary on a quorum of nodes, under its BLAKE3 hash. `at` is the horizon of the
    /// record that deploys the binary. The nodes keep the binary at least until the safe point has passed
    /// `at`. Each piece that a node takes moves the deadline on.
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
        let deadline = Deadline::new(self.0.executor.now_ns(), deadline_ns);
        let put = self.on_quorum(|node| self.put_binary_on(node, hash, bytes, at, &deadline));
        self.until(&deadline, put).await.unwrap_or(Err(StateError::Unknown))
    }

    /// A function's binary, from any node that has all of it. `None` if a quorum of nodes lacks it. The
    /// caller has to check the hash. Each piece that arrives moves the deadline on.
    ///
    /// # Errors
    /// See [`StateError`]; never `Unknown`.
    pub async fn get_binary(
        &self,
        hash: [u8; 32],
        deadline_ns: u64,
    ) -> Result<Option<Vec<u8>>, StateError> {
        let deadline = Deadline::new(self.0.executor.now_ns(), deadline_ns);
        let binary = self.until(&deadline, self.binary(hash, &deadline)).await;
        binary.unwrap_or(Err(StateError::Unavailable))
    }

    /// Ends a read that takes too long.
    async fn read_until<T>(
        &self,
        deadline_ns: u64,
        read: impl Future<Output = Result<T, StateError>>,
    ) -> Result<T, StateError> {
        let deadline = Deadline::new(self.0.executor.now_ns(), deadline_ns);
        self.until(&deadline, read).await.unwrap_or(Err(StateError::Unavailable))
    }

    /// Ends a write that takes too long. Whether it takes effect is then unknown.
    async fn write_until(
        &self,
        deadline_ns: u64,
        write: impl Future<Output = Result<(), StateError>>,
    ) -> Result<(), StateError> {
        let deadline = Deadline::new(self.0.executor.now_ns(), deadline_ns);
        self.until(&deadline, write).await.unwrap_or(Err(StateError::Unknown))
    }

    /// Returns the result of an operation. `None` once the deadline has passed, and the extra time that slow
    /// members get.
    async fn until<T>(&self, deadline: &Deadline, operation: impl Future<Output = T>) -> Option<T> {
        let executor = &self.0.executor;
        let mut operation = pin!(operation);
        let mut until_ns = deadline.at_ns.get();
        loop {
            if let Ok(result) = executor.timeout_at(until_ns, &mut operation).await {
                return Some(result);
            }

            let (outboxes, now_ns) = (self.0.outboxes.borrow(), executor.now_ns());
            let extra_ns = outboxes.members.iter().map(|member| member.pace.extra_ns(now_ns)).max();
            until_ns = deadline.at_ns.get().saturating_add(extra_ns.unwrap_or(0));
            if until_ns <= now_ns {
                return None;
            }
        }
    }

    /// The lists of a quorum of nodes. An acknowledged write is on a quorum, so at least one of these nodes
    /// has it.
    async fn list_by_quorum<T>(
        &self,
        request: StateRequest<'_>,
        pick: impl Fn(Reply) -> Option<T> + Copy,
    ) -> Result<Vec<T>, StateError> {
        loop {
            let nodes = self.nodes_to_ask().await?;
            let quorum = quorum_of(nodes.len());
            let (mut read, mut pages) = (self.read(nodes, request, None), Vec::new());
            while let Some((_, page)) = read.next(quorum - pages.len(), pick).await? {
                pages.push(page);
                if pages.len() == quorum {
                    return Ok(pages);
                }
            }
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
            let newest_rank = other_rank.as_ref().and_then(|other| other.rank);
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
                    // Another node that has the newer cell may answer in the place of this one.
                    let mut nodes = self.nodes_to_ask().await?;
                    nodes.sort_by_key(|other| *other != node);
                    let mut read = self.read(nodes, get_cell(object, lent), lent);
                    let found = read.next(1, pick_cell).await?.and_then(|(_, cell)| cell);
                    found.filter(|found| Some(found.rank) >= newest_rank)
                }
            };

            // Without the newer cell, the whole read starts over.
            if let Some(newer) = newer
                && self.write_back(object, &newer, applied, lent).await?
            {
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
        let needed = if broken!(CellFromOne) { 0 } else { quorum_of(nodes.len()) - 1 };

        // The first node is asked last for the rank, because the cell itself is probably read from there.
        let others = nodes.iter().skip(1).chain(nodes.first()).copied();
        let mut rank_read = self.read(others, StateRequest::GetRank { object }, None);
        let mut cell_read = self.read(nodes, get_cell(object, lent), lent);
        let mut ranks = Vec::with_capacity(needed);
        let (cell, has_ranks) =
            (cell_read.next(1, pick_cell), add_ranks(&mut rank_read, &mut ranks, needed));
        let (Some((first, cell)), true) = try_join(cell, has_ranks).await? else {
            return Ok(None);
        };

        // If one node has sent both the cell and a rank, another one has to be asked.
        ranks.retain(|other| other.node != first);
        rank_read.leave_out(first);
        if !add_ranks(&mut rank_read, &mut ranks, needed).await? {
            return Ok(None);
        }

        let rank = cell.as_ref().map(|cell| cell.rank);
        let differing = ranks.into_iter().filter(|other| other.rank != rank);
        Ok(Some(CellOnQuorum { cell, other_rank: differing.max_by_key(|other| other.rank) }))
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
        request: StateRequest<'_>,
        lent: Option<&LentMemory>,
        pick: impl Fn(Reply) -> Option<T>,
    ) -> Result<T, StateError> {
        loop {
            let mut read = self.read(self.nodes_to_ask().await?, request, lent);
            if let Some((_, answer)) = read.next(1, &pick).await? {
                return Ok(answer);
            }
        }
    }

    /// A stored value, from any node that has it.
    async fn any_value(
        &self,
        request: StateRequest<'_>,
        lent: Option<&LentMemory>,
    ) -> Result<Option<ReadValue>, StateError> {
        let pick = |reply| if let Reply::Value(found) = reply { Some(found) } else { None };
        let found = self.present_on_any(None, request, lent, pick).await?;
        Ok(found.map(|(_, value)| value))
    }

    /// The answer of any node that has what is asked for, and that node. `None` if a quorum lacks it. `first`
    /// is asked first. `pick` returns `Some(None)` for a reply that says that the node lacks it.
    async fn present_on_any<T>(
        &self,
        first: Option<NodeId>,
        request: StateRequest<'_>,
        lent: Option<&LentMemory>,
        pick: impl Fn(Reply) -> Option<Option<T>>,
    ) -> Result<Option<(NodeId, T)>, StateError> {
        loop {
            let mut nodes = self.nodes_to_ask().await?;
            nodes.sort_by_key(|node| first != Some(*node));
            let quorum = quorum_of(nodes.len());

            let (mut read, mut lacking) = (self.read(nodes, request, lent), 0);
            while let Some((node, answer)) = read.next(1, &pick).await? {
                if let Some(found) = answer {
                    return Ok(Some((node, found)));
                }
                lacking += 1;
                if lacking == quorum {
                    return Ok(None);
                }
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
        deadline: &Deadline,
    ) -> Result<(), StateError> {
        let total = bytes.len() as u64;
        let mut offset = 0;
        for piece in bytes.chunks(BINARY_PIECE_BYTES) {
            let request = StateRequest::PutBinary { hash, total, offset, at, bytes: piece };
            self.until_done(node, &request).await?;
            offset += piece.len() as u64;
            deadline.renew(self.0.executor.now_ns());
        }
        Ok(())
    }

    /// Reads a binary piece by piece. A binary never changes, so the pieces can come from several nodes.
    async fn binary(
        &self,
        hash: [u8; 32],
        deadline: &Deadline,
    ) -> Result<Option<Vec<u8>>, StateError> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other reply fits this request")]
        let pick = |reply| match reply {
            Reply::Binary { total, bytes } if !bytes.is_empty() => Some(Some((total, bytes))),
            Reply::NoBinary => Some(None),
            _ => None,
        };

        // The node that sent the last piece is asked first, because it has already checked the whole binary.
        let (mut whole, mut last_sender) = (Vec::new(), None);
        loop {
            let request = StateRequest::GetBinary { hash, offset: whole.len() as u64 };
            let piece = self.present_on_any(last_sender, request, None, pick).await?;
            let Some((node, (total, bytes))) = piece else { return Ok(None) };

            whole.extend_from_slice(&bytes);
            if whole.len() as u64 >= total {
                return Ok(Some(whole));
            }
            last_sender = Some(node);
            deadline.renew(self.0.executor.now_ns());
        }
    }
}

/// The time at which an operation fails, unless members are slow.
struct Deadline {
    at_ns: std::cell::Cell<u64>,
    /// The time that the operation had when it began, in ns.
    within_ns: u64,
}

impl Deadline {
    const fn new(now_ns: u64, at_ns: u64) -> Self {
        Self { at_ns: std::cell::Cell::new(at_ns), within_ns: at_ns.saturating_sub(now_ns) }
    }

    /// Gives the operation all of its time again, because it has made progress.
    fn renew(&self, now_ns: u64) {
        self.at_ns.set(now_ns.saturating_add(self.within_ns));
    }
}

/// A cell as one node has it, compared with the rest of a quorum.
struct CellOnQuorum {
    cell: Option<ReadCell>,
    /// The highest rank in the rest of the quorum that differs from the cell's, if there is one.
    other_rank: Option<RankOnNode>,
}

/// The rank of a cell, as this node has it.
struct RankOnNode {
    node: NodeId,
    rank: Option<WriteRank>,
}

/// Reads ranks of a cell until there are `needed`. Returns `false` if another epoch has begun.
async fn add_ranks(
    read: &mut Read<'_>,
    ranks: &mut Vec<RankOnNode>,
    needed: usize,
) -> Result<bool, StateError> {
    let pick = |reply| if let Reply::Rank(rank) = reply { Some(rank) } else { None };
    while ranks.len() < needed {
        let answer = read.next(needed - ranks.len(), pick).await?;
        let Some((node, rank)) = answer else { return Ok(false) };
        ranks.push(RankOnNode { node, rank });
    }
    Ok(true)
}

/// The cell in a reply, which may say that there is none. `None` for any other reply.
#[expect(clippy::option_option, reason = "a reply without a cell is an answer, too")]
fn pick_cell(reply: Reply) -> Option<Option<ReadCell>> {
    if let Reply::Cell(cell) = reply { Some(cell) } else { None }
}

/// The objects that exist according to a node's list of a range. `end` is the end of the range.
fn range_page(reply: Reply, end: &[u8]) -> Option<RangePage> {
    let Reply::Keys { items, is_last, .. } = reply else { return None };
    let last = items.last().filter(|_| !is_last);
    let end = last.map_or_else(|| end.to_vec(), |(key, _)| [key, &[0][..]].concat());
    let keys = items.into_iter().filter_map(|(key, value)| (!value.is_empty()).then_some(key));
    Some(RangePage { keys: keys.collect(), end })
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
