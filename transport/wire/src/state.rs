//! Requests to the state store of a storage node, and its answers. The requests come from engines, from
//! backups, and from members that copy the state.

use crate::limits::{
    BINARY_PIECE_BYTES, KEY_MAX_BYTES, MESSAGE_MAX_BYTES, SCAN_ITEMS_MAX, SCAN_PAGE_BYTES,
    STORED_KEY_MAX_BYTES, STORED_VALUE_MAX_BYTES, TABLE_NAME_MAX_BYTES,
};
use crate::payload::Stored;
use crate::scan;
use crate::{
    DecodeError, Epoch, EpochStart, InstanceId, Reader, SeqNum, ValueId, WriteRank, Writer,
};

/// An object: a key of a table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ObjectKey<'a> {
    /// The full name of the table, which begins with its namespace.
    pub table: &'a str,
    /// The key.
    pub key: &'a [u8],
}

/// A value in a message, or the place where it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueSource<'a> {
    /// The value is in the message.
    Inline(&'a [u8]),
    /// The value is large, so the sender has written it directly into the receiver's memory, before the
    /// message. In a request, that memory is the region of [`Message::Staging`](crate::Message::Staging). In
    /// an answer, it is the [`Landing`].
    Staged {
        /// The offset of the first byte.
        offset: u64,
        /// The length of the value.
        len: u32,
        /// In a request, the CRC32C of the value. The node refuses the value if this does not match. In an
        /// answer, 0.
        crc: u32,
    },
}

/// Memory of the node that asks. If the answer has a large value, that is written directly into this memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Landing {
    /// The region.
    pub region: u32,
    /// The offset of the landing in the region.
    pub offset: u64,
    /// The most bytes that the value may have.
    pub capacity: u32,
}

/// A request to the state store. A write may arrive several times, and writes may arrive in any order: the
/// result is the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StateRequest<'a> {
    /// Reads the cell of an object.
    GetCell {
        /// The object.
        object: ObjectKey<'a>,
        /// Where a large value goes.
        landing: Option<Landing>,
    },
    /// Reads the rank of a cell without its value. An engine reads the whole cell from one node, and only the
    /// rank from another one. The answer is [`StateReply::Rank`].
    GetRank {
        /// The object.
        object: ObjectKey<'a>,
    },
    /// Writes a cell, if `rank` is higher than the cell's. Without a value, this leaves a tombstone.
    PutCell {
        /// The object.
        object: ObjectKey<'a>,
        /// The rank of the write.
        rank: WriteRank,
        /// The writer had applied the log up to here when it got the value. If the node has folded the log up
        /// to here, the root that writes has ended, so the node refuses the write. [`SeqNum::MAX`] is no
        /// position: the writer repeats a tombstone that a quorum has, and that is never too late.
        at: SeqNum,
        /// The value.
        value: Option<ValueSource<'a>>,
    },
    /// Tells the node that every member has this tombstone of a cell, or a newer write. The node deletes the
    /// tombstone once no older write can come.
    ForgetCell {
        /// The object.
        object: ObjectKey<'a>,
        /// The rank of the tombstone.
        rank: WriteRank,
    },
    /// Reads a stored value.
    GetValue {
        /// The object.
        object: ObjectKey<'a>,
        /// The id of the stored value.
        id: ValueId,
        /// Where a large value goes.
        landing: Option<Landing>,
    },
    /// Writes a stored value.
    PutValue {
        /// The object.
        object: ObjectKey<'a>,
        /// The id of the stored value.
        id: ValueId,
        /// The writer has applied the log up to here, and may name the value in a later record. So the node
        /// keeps the value at least until the safe point has passed this position.
        at: SeqNum,
        /// The value.
        value: ValueSource<'a>,
    },
    /// Reads the base of an object: its value where the log begins.
    GetBase {
        /// The object.
        object: ObjectKey<'a>,
        /// The reader's index begins after this position. Only a node that has folded the log up to here
        /// answers.
        min_folded: SeqNum,
        /// The reader wants the object as it was at this position. If the node has folded more of the log,
        /// and the object may have had another value here, the answer is [`StateReply::TooOld`].
        cursor: SeqNum,
        /// Where a large value goes.
        landing: Option<Landing>,
    },
    /// Reads the bases of many objects, as [`Self::GetBase`] does.
    GetBases {
        /// The full name of their table.
        table: &'a str,
        /// Their [encoded](crate::many::encode_keys) keys.
        keys: &'a [u8],
        /// See [`Self::GetBase`].
        min_folded: SeqNum,
        /// See [`Self::GetBase`].
        cursor: SeqNum,
    },
    /// Asks how a root has ended, once its records are trimmed. The answer is a [`StateReply::Value`] with
    /// the bytes of a [`payload::KeptRoot`](crate::payload::KeptRoot).
    GetResult {
        /// The root.
        root: InstanceId,
        /// The reader's index begins after this position. Only a node that has folded the log up to here
        /// answers.
        min_folded: SeqNum,
        /// Where a large answer goes.
        landing: Option<Landing>,
    },
    /// Stores a piece of a function's binary.
    PutBinary {
        /// The BLAKE3 hash of the whole binary.
        hash: [u8; 32],
        /// Bytes of the whole binary.
        total: u64,
        /// The offset of the piece.
        offset: u64,
        /// The writer may later append a deployment of the binary, whose horizon is this position. So the
        /// node keeps the binary at least until the safe point has passed this position.
        at: SeqNum,
        /// The piece.
        bytes: &'a [u8],
    },
    /// Reads a piece of a function's binary.
    GetBinary {
        /// The BLAKE3 hash of the whole binary.
        hash: [u8; 32],
        /// The offset of the piece.
        offset: u64,
    },
    /// Reads a page of everything that is stored, in the order of keys. Members that copy the state ask for
    /// one page after another. A node answers only if it has all of the state. Before it answers, it durably
    /// promises the epoch of the node that asks. The answer is [`StateReply::Page`].
    Scan {
        /// The page begins after this stored key. Empty: it begins with the first one.
        after: &'a [u8],
        /// The previous page may have ended in the middle of a value. Then this page begins at this offset in
        /// the value.
        offset: u32,
    },
    /// Like a [`Self::Scan`] without an offset, from a member that has got entries from another node. If the
    /// page begins with just these, the answer is [`StateReply::Same`].
    ScanUnless {
        /// The page begins after this stored key.
        after: &'a [u8],
        /// The number of entries.
        count: u32,
        /// The BLAKE3 hash of their keys and values, each with its length (u32) before it.
        digest: [u8; 32],
    },
    /// Lists the objects of a table in the order of keys: either those with a cell, or those with a base. The
    /// answer is a [`StateReply::Page`] with the objects' keys, and without values.
    List {
        /// The table, and the key after which the list begins.
        after: ObjectKey<'a>,
        /// Whether the list has the objects with a base. Otherwise, it has those with a cell.
        bases: bool,
    },
    /// Lists the objects in a range of keys that have a base. The answer is a [`StateReply::Page`] with the
    /// objects' keys. The item of an object has one byte if the object exists, and none if it was deleted.
    ListRange {
        /// The table, and the first key of the range.
        from: ObjectKey<'a>,
        /// The range ends before this key.
        end: &'a [u8],
        /// The node answers only if it has folded the log up to here.
        min_folded: SeqNum,
    },
    /// Lists the objects in a range of keys that have a cell. The answer is like that to
    /// [`ListRange`](Self::ListRange), and has every write that the node has accepted before.
    ListCells {
        /// The table, and the first key of the range.
        from: ObjectKey<'a>,
        /// The range ends before this key.
        end: &'a [u8],
    },
    /// Reads pieces of the [feed](crate::feed) of a table, in their order. The answer is a
    /// [`StateReply::Page`] with their keys and values. It has all pieces only up to its `folded`.
    ListPieces {
        /// The full name of the table.
        table: &'a str,
        /// The position and the number of the first piece.
        from: (SeqNum, u8),
        /// The most pieces.
        count: u32,
        /// The node answers only if it has folded the log up to here.
        min_folded: SeqNum,
    },
    /// Lists the roots of which a result is kept, in the order of their ids. The answer is a
    /// [`StateReply::Page`] whose keys are these ids, in big-endian.
    ListResults {
        /// The list begins after this root. `None`: it begins with the first one.
        after: Option<InstanceId>,
        /// The node answers only if it has folded the log up to here.
        min_folded: SeqNum,
    },
    /// Asks the node to keep a *snapshot* of its state: a copy as of one moment. The node takes the snapshot
    /// once its log has reached `from`, or a little later if the log does not grow. After that, a
    /// [`Self::Scan`] on this lane reads the snapshot. Only backups ask for this. The answer is
    /// [`StateReply::Snapshot`].
    Snapshot {
        /// The position that the node's log should have reached when the snapshot is taken.
        from: SeqNum,
    },
    /// Asks for the cells, stored values and binaries in a range of keys that a member has missed. The answer
    /// is [`StateReply::Missed`].
    Compare {
        /// The range begins after this stored key.
        after: &'a [u8],
        /// The last stored key of the range.
        upto: &'a [u8],
        /// What the member has in the range.
        outline: Outline<'a>,
    },
}

/// What a member has in a range of keys: each stored key, and the rank of each cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outline<'a> {
    /// The XXH3 hash of the outline. The answer only says whether the two nodes have the same.
    Digest(u128),
    /// Each key, followed by the beginning of its value. Both have their length (u32) before them.
    Whole(&'a [u8]),
}

/// A snapshot of the state that a node keeps for a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackupSnapshot {
    /// The epoch that the node was in.
    pub epoch: Epoch,
    /// The end of the node's log when it took the snapshot. The snapshot has every write that the node had
    /// accepted by then, and no later one.
    pub end: SeqNum,
    /// No node that made a write in the snapshot had seen the log beyond this position.
    pub latest: SeqNum,
    /// The node's log began after this position.
    pub start: SeqNum,
    /// The first epoch of the node's log, with the position where it begins. This is the epoch of the record
    /// at `start`.
    pub begins: EpochStart,
    /// The log was folded into the snapshot up to here.
    pub folded: SeqNum,
}

/// A cell as it is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredCell<'a> {
    /// The rank of the write that wrote the cell.
    pub rank: WriteRank,
    /// The value. `None`: the cell is a tombstone.
    pub value: Option<ValueSource<'a>>,
}

/// An entry of a page: a key and its value, both in the form in which the node stores them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredItem<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Bytes of the whole value.
    pub total: u32,
    /// The value, or a piece of it.
    pub bytes: &'a [u8],
}

/// What a node still knows of a value that does not read back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Clue {
    /// Nothing.
    None,
    /// The rank of the cell.
    Rank(WriteRank),
    /// The XXH3 hash of the stored key, followed by the value.
    Checksum(u128),
}

/// An answer of the state store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StateReply<'a> {
    /// The write is durable on this node, or a newer one is.
    Done,
    /// The cell. `None`: this node has no such cell.
    Cell(Option<StoredCell<'a>>),
    /// The rank of the cell, which may be a tombstone. `None`: this node has no such cell.
    Rank(Option<WriteRank>),
    /// A stored value or a base. `None`: this node does not have it.
    ///
    /// For a base, the position is that of the object's last write before the log begins. A base without a
    /// value says that the object was deleted. For a stored value, the position is 0.
    Value(Option<(SeqNum, Option<ValueSource<'a>>)>),
    /// The position of a base, and the stored value that it names, perhaps with a patch. The engine may have
    /// that value already.
    StoredBase(SeqNum, Stored),
    /// The bases of the first keys of a [`StateRequest::GetBases`].
    Bases(Vec<ShortBase<&'a [u8]>>),
    /// The value is longer than the landing. The node that asks has to ask again, with a landing of `len`
    /// bytes.
    NeedRoom {
        /// Bytes of the value.
        len: u32,
    },
    /// A piece of a binary.
    Binary {
        /// Bytes of the whole binary.
        total: u64,
        /// The piece. Empty: the offset is at the end.
        bytes: &'a [u8],
    },
    /// The binary is not on this node, or not all of it.
    NoBinary,
    /// A page of what is stored.
    Page {
        /// The entries, in the order of keys. If the last value is not complete, the next page goes on with
        /// it.
        items: Vec<StoredItem<'a>>,
        /// Whether this is the last page.
        end: bool,
        /// When the node read the page, it had folded the log at least up to here.
        folded: SeqNum,
    },
    /// The node's next entries are those that a [`StateRequest::ScanUnless`] describes.
    Same {
        /// When the node read them, it had folded the log at least up to here.
        folded: SeqNum,
    },
    /// The page would begin with entries that do not read back. The scan can go on after them.
    Hole {
        /// The first stored key that they may have.
        first: &'a [u8],
        /// The last one. If both are equal, the node has this key, and only its value is damaged.
        last: &'a [u8],
        /// What the node knows of that value.
        clue: Clue,
        /// When the node tried to read them, it had folded the log at least up to here.
        folded: SeqNum,
    },
    /// The first entries in the range of a [`StateRequest::Compare`] that the member lacks, or has in an
    /// older version. If the last value is not complete, a [`StateRequest::Scan`] gets the rest of it.
    Missed {
        /// The entries, in the order of keys. The answer to a digest has none.
        items: Vec<StoredItem<'a>>,
        /// Whether the member lacks nothing else in the range.
        end: bool,
        /// No node that wrote one of the entries had seen the log beyond this position.
        latest: SeqNum,
    },
    /// The node has taken a snapshot of its state, and keeps it as long as this lane exists.
    Snapshot(BackupSnapshot),
    /// The node no longer has the object as it was at the cursor. If the request was the write of a cell, the
    /// node refuses it, because the root that writes has ended.
    TooOld,
    /// The node cannot carry out the request now, for this reason. If it was a write, it may have taken
    /// effect.
    Failed(&'a str),
}

/// One of many bases in an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShortBase<V> {
    /// The object has none.
    Absent,
    /// Its position, and its value. `None`: the object is deleted.
    Present(SeqNum, Option<V>),
    /// It takes a request of its own.
    Other,
}

impl<'a> ShortBase<&'a [u8]> {
    /// The same with a copy of the value.
    #[must_use]
    pub fn copied(self) -> ShortBase<Vec<u8>> {
        match self {
            Self::Absent => ShortBase::Absent,
            Self::Present(seq, value) => ShortBase::Present(seq, value.map(<[u8]>::to_vec)),
            Self::Other => ShortBase::Other,
        }
    }

    fn encode(self, out: &mut Writer<'_>) {
        match self {
            Self::Absent => out.u8(0),
            Self::Present(seq, value) => {
                out.u8(1).seq(seq).option(value, |out, it| _ = out.bytes(it))
            }
            Self::Other => out.u8(2),
        };
    }

    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Absent,
            1 => Self::Present(reader.seq()?, reader.option(|it| it.bytes(MESSAGE_MAX_BYTES))?),
            2 => Self::Other,
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl<'a> ObjectKey<'a> {
    fn encode(&self, out: &mut Writer<'_>) {
        out.text(self.table).bytes(self.key);
    }

    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(Self { table: reader.text(TABLE_NAME_MAX_BYTES)?, key: reader.bytes(KEY_MAX_BYTES)? })
    }
}

impl<'a> ValueSource<'a> {
    /// Bytes of the value.
    #[must_use]
    pub const fn len(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Staged { len, .. } => *len as usize,
        }
    }

    /// Whether the value has no bytes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn encode(&self, out: &mut Writer<'_>) {
        match *self {
            Self::Inline(bytes) => out.u8(0).bytes(bytes),
            Self::Staged { offset, len, crc } => out.u8(1).u64(offset).u32(len).u32(crc),
        };
    }

    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Inline(reader.bytes(MESSAGE_MAX_BYTES)?),
            1 => Self::Staged { offset: reader.u64()?, len: reader.u32()?, crc: reader.u32()? },
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl BackupSnapshot {
    fn encode(&self, out: &mut Writer<'_>) {
        out.epoch(self.epoch).seq(self.end).seq(self.latest).seq(self.start);
        out.epoch(self.begins.epoch).seq(self.begins.first).seq(self.folded);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            epoch: reader.epoch()?,
            end: reader.seq()?,
            latest: reader.seq()?,
            start: reader.seq()?,
            begins: EpochStart { epoch: reader.epoch()?, first: reader.seq()? },
            folded: reader.seq()?,
        })
    }
}

impl StoredItem<'_> {
    /// Whether all of the value is here.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.bytes.len() == self.total as usize
    }
}

impl Landing {
    fn encode(self, out: &mut Writer<'_>) {
        out.u32(self.region).u64(self.offset).u32(self.capacity);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { region: reader.u32()?, offset: reader.u64()?, capacity: reader.u32()? })
    }
}

fn put_landing(out: &mut Writer<'_>, landing: Option<Landing>) {
    out.option(landing, |out, landing| landing.encode(out));
}

impl<'a> Outline<'a> {
    fn encode(self, out: &mut Writer<'_>) {
        match self {
            Self::Digest(digest) => out.u8(0).u128(digest),
            Self::Whole(bytes) => out.u8(1).bytes(bytes),
        };
    }

    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Digest(reader.u128()?),
            1 => Self::Whole(reader.bytes(MESSAGE_MAX_BYTES)?),
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl Clue {
    fn encode(self, out: &mut Writer<'_>) {
        match self {
            Self::None => out.u8(0),
            Self::Rank(rank) => out.u8(1).rank(rank),
            Self::Checksum(checksum) => out.u8(2).u128(checksum),
        };
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::None,
            1 => Self::Rank(reader.rank()?),
            2 => Self::Checksum(reader.u128()?),
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

fn put_page(out: &mut Writer<'_>, items: &[StoredItem<'_>]) {
    out.u32(u32::try_from(items.len()).unwrap_or(u32::MAX));
    for StoredItem { key, total, bytes } in items {
        out.bytes(key).u32(*total).bytes(bytes);
    }
}

fn take_page<'a>(reader: &mut Reader<'a>) -> Result<Vec<StoredItem<'a>>, DecodeError> {
    let count = reader.count(SCAN_ITEMS_MAX)?;
    let mut items: Vec<StoredItem<'a>> = Vec::with_capacity(count);
    for _ in 0..count {
        let (key, total) = (reader.bytes(STORED_KEY_MAX_BYTES)?, reader.u32()?);
        let bytes = reader.bytes(SCAN_PAGE_BYTES.min(total as usize))?;
        let ascends = items.last().is_none_or(|last| last.key < key && last.is_whole());
        if !ascends || total as usize > STORED_VALUE_MAX_BYTES {
            return Err(reader.invalid_value(u64::from(total)));
        }
        items.push(StoredItem { key, total, bytes });
    }
    Ok(items)
}

/// Takes the BLAKE3 hash of a binary.
pub(crate) fn take_hash(reader: &mut Reader<'_>) -> Result<[u8; 32], DecodeError> {
    let mut hash = [0; 32];
    hash.copy_from_slice(reader.raw(32)?);
    Ok(hash)
}

impl<'a> StateRequest<'a> {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        match *self {
            Self::GetCell { object, landing } => {
                object.encode(out.u8(0));
                put_landing(out, landing);
            }
            Self::PutCell { object, rank, at, value } => {
                object.encode(out.u8(1));
                out.rank(rank).seq(at).option(value, |out, value| value.encode(out));
            }
            Self::ForgetCell { object, rank } => {
                object.encode(out.u8(10));
                out.rank(rank);
            }
            Self::GetValue { object, id, landing } => {
                object.encode(out.u8(2));
                out.u128(id.0);
                put_landing(out, landing);
            }
            Self::PutValue { object, id, at, value } => {
                object.encode(out.u8(3));
                out.u128(id.0).seq(at);
                value.encode(out);
            }
            Self::GetBase { object, min_folded, cursor, landing } => {
                object.encode(out.u8(4));
                out.seq(min_folded).seq(cursor);
                put_landing(out, landing);
            }
            Self::GetBases { table, keys, min_folded, cursor } => {
                out.u8(21).text(table).bytes(keys).seq(min_folded).seq(cursor);
            }
            Self::GetResult { root, min_folded, landing } => {
                out.u8(9).u128(root.0).seq(min_folded);
                put_landing(out, landing);
            }
            Self::GetRank { object } => object.encode(out.u8(7)),
            Self::PutBinary { hash, total, offset, at, bytes } => {
                out.u8(5).raw(&hash).u64(total).u64(offset).seq(at).bytes(bytes);
            }
            Self::GetBinary { hash, offset } => _ = out.u8(6).raw(&hash).u64(offset),
            Self::Scan { after, offset } => _ = out.u8(8).bytes(after).u32(offset),
            Self::ScanUnless { after, count, digest } => {
                out.u8(19).bytes(after).u32(count).raw(&digest);
            }
            Self::ListResults { after, min_folded } => {
                out.u8(20).seq(min_folded).option(after, |out, after| {
                    out.u128(after.0);
                });
            }
            Self::Snapshot { from } => drop(out.u8(11).seq(from)),
            Self::Compare { after, upto, outline } => {
                outline.encode(out.u8(16).bytes(after).bytes(upto));
            }
            Self::List { after, bases } => {
                after.encode(out.u8(12));
                out.u8(u8::from(bases));
            }
            Self::ListRange { from, end, min_folded } => {
                from.encode(out.u8(17));
                out.bytes(end).seq(min_folded);
            }
            Self::ListPieces { table, from: (seq, number), count, min_folded } => {
                out.u8(22).text(table).seq(seq).u8(number).u32(count).seq(min_folded);
            }
            Self::ListCells { from, end } => {
                from.encode(out.u8(18));
                out.bytes(end);
            }
        }
    }

    /// Takes a request from the front of `reader`.
    pub fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let kind = reader.u8()?;
        Ok(match kind {
            5 => Self::PutBinary {
                hash: take_hash(reader)?,
                total: reader.u64()?,
                offset: reader.u64()?,
                at: reader.seq()?,
                bytes: reader.bytes(BINARY_PIECE_BYTES)?,
            },
            6 => Self::GetBinary { hash: take_hash(reader)?, offset: reader.u64()? },
            8 => Self::Scan { after: reader.bytes(STORED_KEY_MAX_BYTES)?, offset: reader.u32()? },
            9 => Self::GetResult {
                root: reader.instance()?,
                min_folded: reader.seq()?,
                landing: reader.option(Landing::decode)?,
            },
            19 => Self::ScanUnless {
                after: reader.bytes(STORED_KEY_MAX_BYTES)?,
                count: reader.u32()?,
                digest: take_hash(reader)?,
            },
            20 => Self::ListResults {
                min_folded: reader.seq()?,
                after: reader.option(Reader::instance)?,
            },
            21 => {
                let (table, keys) =
                    (reader.text(TABLE_NAME_MAX_BYTES)?, reader.bytes(MESSAGE_MAX_BYTES)?);
                crate::many::decode_keys(keys)?;
                Self::GetBases { table, keys, min_folded: reader.seq()?, cursor: reader.seq()? }
            }
            22 => Self::ListPieces {
                table: reader.text(TABLE_NAME_MAX_BYTES)?,
                from: (reader.seq()?, reader.u8()?),
                count: reader.u32()?,
                min_folded: reader.seq()?,
            },
            11 => Self::Snapshot { from: reader.seq()? },
            16 => Self::Compare {
                after: reader.bytes(STORED_KEY_MAX_BYTES)?,
                upto: reader.bytes(STORED_KEY_MAX_BYTES)?,
                outline: Outline::decode(reader)?,
            },
            _ => {
                let object = ObjectKey::decode(reader)?;
                Self::decode_about(object, kind, reader)?
            }
        })
    }

    /// Takes the rest of a request that is about an object.
    fn decode_about(
        object: ObjectKey<'a>,
        kind: u8,
        reader: &mut Reader<'a>,
    ) -> Result<Self, DecodeError> {
        Ok(match kind {
            0 => Self::GetCell { object, landing: reader.option(Landing::decode)? },
            1 => Self::PutCell {
                object,
                rank: reader.rank()?,
                at: reader.seq()?,
                value: reader.option(ValueSource::decode)?,
            },
            2 => Self::GetValue {
                object,
                id: reader.value_id()?,
                landing: reader.option(Landing::decode)?,
            },
            3 => Self::PutValue {
                object,
                id: reader.value_id()?,
                at: reader.seq()?,
                value: ValueSource::decode(reader)?,
            },
            4 => Self::GetBase {
                object,
                min_folded: reader.seq()?,
                cursor: reader.seq()?,
                landing: reader.option(Landing::decode)?,
            },
            7 => Self::GetRank { object },
            10 => Self::ForgetCell { object, rank: reader.rank()? },
            12 => Self::List { after: object, bases: reader.flag()? },
            17 => Self::ListRange {
                from: object,
                end: reader.bytes(scan::END_MAX_BYTES)?,
                min_folded: reader.seq()?,
            },
            18 => Self::ListCells { from: object, end: reader.bytes(scan::END_MAX_BYTES)? },
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl<'a> StateReply<'a> {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        match self {
            Self::Done => {
                out.u8(0);
            }
            Self::Cell(cell) => {
                out.u8(1).option(*cell, |out, cell| {
                    out.rank(cell.rank).option(cell.value, |out, value| value.encode(out));
                });
            }
            Self::Value(found) => {
                out.u8(2).option(*found, |out, (seq, value)| {
                    out.seq(seq).option(value, |out, value| value.encode(out));
                });
            }
            Self::StoredBase(seq, stored) => stored.encode(out.u8(19).seq(*seq)),
            Self::Bases(bases) => {
                out.u8(20).u32(u32::try_from(bases.len()).unwrap_or(u32::MAX));
                bases.iter().for_each(|base| base.encode(out));
            }
            Self::NeedRoom { len } => {
                out.u8(3).u32(*len);
            }
            Self::Binary { total, bytes } => {
                out.u8(4).u64(*total).bytes(bytes);
            }
            Self::NoBinary => {
                out.u8(5);
            }
            Self::Failed(why) => {
                out.u8(6).text(why);
            }
            Self::Rank(rank) => {
                out.u8(7).option(*rank, |out, rank| {
                    out.rank(rank);
                });
            }
            Self::TooOld => {
                out.u8(9);
            }
            Self::Same { folded } => {
                out.u8(17).seq(*folded);
            }
            Self::Hole { first, last, clue, folded } => {
                clue.encode(out.u8(18).seq(*folded).bytes(first).bytes(last));
            }
            Self::Snapshot(snapshot) => snapshot.encode(out.u8(10)),
            Self::Page { items, end, folded } => {
                put_page(out.u8(8).u8(u8::from(*end)).seq(*folded), items);
            }
            Self::Missed { items, end, latest } => {
                put_page(out.u8(16).u8(u8::from(*end)).seq(*latest), items);
            }
        }
    }

    /// Takes an answer from the front of `reader`.
    pub fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Done,
            1 => Self::Cell(reader.option(|reader| {
                let rank = reader.rank()?;
                Ok(StoredCell { rank, value: reader.option(ValueSource::decode)? })
            })?),
            2 => Self::Value(
                reader.option(|reader| Ok((reader.seq()?, reader.option(ValueSource::decode)?)))?,
            ),
            3 => Self::NeedRoom { len: reader.u32()? },
            4 => Self::Binary { total: reader.u64()?, bytes: reader.bytes(BINARY_PIECE_BYTES)? },
            5 => Self::NoBinary,
            6 => Self::Failed(reader.text(MESSAGE_MAX_BYTES)?),
            7 => Self::Rank(reader.option(Reader::rank)?),
            8 => {
                Self::Page { end: reader.flag()?, folded: reader.seq()?, items: take_page(reader)? }
            }
            9 => Self::TooOld,
            19 => Self::StoredBase(reader.seq()?, Stored::decode(reader)?),
            20 => {
                let bases =
                    (0..reader.count(crate::many::KEYS_MAX)?).map(|_| ShortBase::decode(reader));
                Self::Bases(bases.collect::<Result<_, _>>()?)
            }
            17 => Self::Same { folded: reader.seq()? },
            18 => Self::Hole {
                folded: reader.seq()?,
                first: reader.bytes(STORED_KEY_MAX_BYTES)?,
                last: reader.bytes(STORED_KEY_MAX_BYTES)?,
                clue: Clue::decode(reader)?,
            },
            16 => Self::Missed {
                end: reader.flag()?,
                latest: reader.seq()?,
                items: take_page(reader)?,
            },
            10 => Self::Snapshot(BackupSnapshot::decode(reader)?),
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}
