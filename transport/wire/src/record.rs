//! The records of the log. They have the same bytes in messages and on disk:
//!
//! ```text
//!  0        4        8        16       24       32            40       48       56       60
//!  | len u32| crc u32| seq    | epoch  | time   | incarnation | local  | horizon| engine | payload len
//!  64       66         68       72
//!  | kind   | tag count| pad    | (tag, place) × count | payload | zeros up to 8 |
//! ```
//!
//! `crc` is CRC32C over the whole record with the field itself left out.

use bytemuck::{Pod, Zeroable};

use crate::limits::{HEIRS_MAX, RECORD_MAX_BYTES, TAGS_MAX};
use crate::{
    Crc32c, DecodeError, Epoch, Incarnation, InstanceId, LocalId, NodeId, Origin, Reader,
    Retention, SeqNum, Tag, Writer,
};

/// Bytes of a record before its tags.
pub const RECORD_HEADER_BYTES: usize = size_of::<Header>();

/// What errors call a record.
const WHAT: &str = "record";

/// The kind of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum RecordKind {
    /// An engine has appended the record. The payload is described in [`crate::payload`].
    Data = 0,
    /// The opening record of an epoch. The payload is an [`Open`].
    Open = 1,
    /// An engine incarnation is evicted. The payload is an [`Evict`].
    Evict = 2,
    /// The safe point moves. The payload is a [`SafePoint`].
    SafePoint = 3,
}

/// A tag of a record, and the record's place in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Pod, Zeroable)]
#[repr(C)]
pub struct TagPlace {
    tag: u64,
    place: u64,
}

/// The bytes of a record before its tags.
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct Header {
    len: u32,
    crc: u32,
    seq: u64,
    epoch: u64,
    time_ns: u64,
    incarnation: u64,
    local: u64,
    horizon: u64,
    engine: u32,
    payload_len: u32,
    kind: u16,
    tag_count: u16,
    pad: u32,
}

/// The parts of a record, from which it is encoded.
#[derive(Clone, Copy, Debug)]
pub struct NewRecord<'a> {
    /// The record's position.
    pub seq: SeqNum,
    /// The epoch in which the record was ordered. It does not change if a later epoch takes the record over.
    pub epoch: Epoch,
    /// The time of the sequencer's clock when the record was ordered, in ns since 1970. A later record has an
    /// earlier time only if a wrong clock was corrected in between.
    pub time_ns: u64,
    /// The engine that appended the record, and its number for the append.
    pub origin: Origin,
    /// The initial cursor of the root that the record belongs to.
    pub horizon: SeqNum,
    /// The kind of the record.
    pub kind: RecordKind,
    /// The record's tags, and its place in each.
    pub tags: &'a [TagPlace],
    /// The payload. The log does not look into it.
    pub payload: &'a [u8],
}

/// A record in borrowed bytes. It is complete, and its checksum was right.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    header: Header,
    kind: RecordKind,
    bytes: &'a [u8],
}

/// Iterates over records that lie back to back.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    verifies_checksums: bool,
}

/// The payload of an epoch's opening record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Open {
    /// The storage nodes that hold the log from here on.
    pub members: Vec<NodeId>,
}

/// The payload of the record that evicts an engine incarnation. No later record in the log is from that
/// incarnation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Evict {
    /// The engine.
    pub engine: NodeId,
    /// The evicted incarnation. Every earlier one is evicted as well.
    pub incarnation: Incarnation,
    /// The heirs: the engines that own the unfinished roots from here on, with their incarnations. There is
    /// at least one, and at most [`HEIRS_MAX`].
    pub heirs: Vec<(NodeId, Incarnation)>,
}

/// The payload of the record that moves the safe point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SafePoint {
    /// The new safe point: no unfinished root began before this position.
    pub safe_point: SeqNum,
    /// The log is trimmed up to this position once this record is committed. A quorum has folded the log up
    /// to there into its state stores.
    pub start: SeqNum,
    /// How long the results are kept that are folded up to the safe point. `None`: each member follows its
    /// own setting.
    pub retention: Option<Retention>,
}

/// Bytes of a record with this many tags, and a payload of this length.
#[must_use]
pub const fn encoded_len(tags: usize, payload: usize) -> usize {
    (RECORD_HEADER_BYTES + tags * size_of::<TagPlace>() + payload).next_multiple_of(8)
}

/// The checksum of a record's bytes. It leaves out the field that holds the checksum.
fn checksum(bytes: &[u8]) -> u32 {
    let (head, tail) = (bytes.get(..4).unwrap_or(&[]), bytes.get(8..).unwrap_or(&[]));
    Crc32c::default().add(head).add(tail).value()
}

impl TagPlace {
    /// Says that a record has this place in `tag`.
    #[must_use]
    pub const fn new(tag: Tag, place: u64) -> Self {
        Self { tag: tag.0, place }
    }

    /// The tag.
    #[must_use]
    pub const fn tag(&self) -> Tag {
        Tag(self.tag)
    }

    /// The record's place in the tag, from 0.
    #[must_use]
    pub const fn place(&self) -> u64 {
        self.place
    }
}

impl NewRecord<'_> {
    /// Appends the record's bytes to `out`.
    ///
    /// The caller makes sure that the record keeps to [`RECORD_MAX_BYTES`] and [`TAGS_MAX`]. `Append::decode`
    /// checks both.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        let len = encoded_len(self.tags.len(), self.payload.len());
        let header = Header {
            len: u32::try_from(len).expect("a record is at most RECORD_MAX_BYTES"),
            crc: 0,
            seq: self.seq.0,
            epoch: self.epoch.0,
            time_ns: self.time_ns,
            incarnation: self.origin.incarnation.0,
            local: self.origin.local.0,
            horizon: self.horizon.0,
            engine: self.origin.engine.0,
            payload_len: u32::try_from(self.payload.len()).expect("shorter than the record"),
            kind: self.kind as u16,
            tag_count: u16::try_from(self.tags.len()).expect("at most TAGS_MAX"),
            pad: 0,
        };

        out.reserve(len);
        out.extend_from_slice(bytemuck::bytes_of(&header));
        out.extend_from_slice(bytemuck::cast_slice(self.tags));
        out.extend_from_slice(self.payload);
        out.resize(start + len, 0);

        let crc = checksum(&out[start..]);
        out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    }
}

impl<'a> RecordRef<'a> {
    /// Takes a record from the front of `bytes`, and checks it.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let (header, bytes) = Self::split_off(bytes)?;
        if checksum(bytes) != header.crc {
            return Err(DecodeError::Checksum { what: WHAT });
        }
        Ok(Self { header, kind: RecordKind::try_from(header.kind)?, bytes })
    }

    /// Like [`Self::parse`], but does not compute the checksum. This is for records that were parsed before,
    /// and have stayed in the memory of this process since.
    pub fn parse_again(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let (header, bytes) = Self::split_off(bytes)?;
        Ok(Self { header, kind: RecordKind::try_from(header.kind)?, bytes })
    }

    /// Returns the header and the bytes of the record at the front of `bytes`, if its lengths are right.
    fn split_off(bytes: &'a [u8]) -> Result<(Header, &'a [u8]), DecodeError> {
        let head = bytes.get(..RECORD_HEADER_BYTES).ok_or(DecodeError::Truncated {
            what: WHAT,
            need: RECORD_HEADER_BYTES - bytes.len().min(RECORD_HEADER_BYTES),
        })?;

        let header: Header = bytemuck::pod_read_unaligned(head);
        let len = header.len as usize;
        if len > RECORD_MAX_BYTES || usize::from(header.tag_count) > TAGS_MAX {
            let value = u64::from(header.len);
            return Err(DecodeError::Limit { what: WHAT, value, limit: RECORD_MAX_BYTES as u64 });
        }
        if len != encoded_len(usize::from(header.tag_count), header.payload_len as usize) {
            return Err(DecodeError::Value { what: WHAT, value: u64::from(header.len) });
        }

        let bytes = bytes
            .get(..len)
            .ok_or(DecodeError::Truncated { what: WHAT, need: len - bytes.len().min(len) })?;
        Ok((header, bytes))
    }

    /// The record's own bytes.
    #[must_use]
    pub const fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// The record's position.
    #[must_use]
    pub const fn seq(&self) -> SeqNum {
        SeqNum(self.header.seq)
    }

    /// The epoch that ordered the record.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        Epoch(self.header.epoch)
    }

    /// The time at which the record was ordered, in ns since 1970.
    #[must_use]
    pub const fn time_ns(&self) -> u64 {
        self.header.time_ns
    }

    /// The engine that appended the record, and its number for the append.
    #[must_use]
    pub const fn origin(&self) -> Origin {
        Origin {
            engine: NodeId(self.header.engine),
            incarnation: Incarnation(self.header.incarnation),
            local: LocalId(self.header.local),
        }
    }

    /// The initial cursor of the root that the record belongs to.
    #[must_use]
    pub const fn horizon(&self) -> SeqNum {
        SeqNum(self.header.horizon)
    }

    /// The record's kind.
    #[must_use]
    pub const fn kind(&self) -> RecordKind {
        self.kind
    }

    /// The record's tags, and its place in each.
    pub fn tags(
        &self,
    ) -> impl ExactSizeIterator<Item = TagPlace> + DoubleEndedIterator + Clone + use<'a> {
        let end = RECORD_HEADER_BYTES + usize::from(self.header.tag_count) * size_of::<TagPlace>();
        let (tags, _) =
            self.bytes[RECORD_HEADER_BYTES..end].as_chunks::<{ size_of::<TagPlace>() }>();
        tags.iter().map(|tag| bytemuck::pod_read_unaligned(tag))
    }

    /// Tells whether the record has a tag. The tags of writes are in their order, so each search goes on
    /// where the last one has ended.
    pub fn tag_finder(&self) -> impl FnMut(Tag) -> bool + use<'a> {
        let (all, mut later) = (self.tags(), self.tags());
        move |tag| {
            later.any(|found| found.tag() == tag) || {
                later = all.clone();
                later.any(|found| found.tag() == tag)
            }
        }
    }

    /// The payload.
    #[must_use]
    pub fn payload(&self) -> &'a [u8] {
        let start =
            RECORD_HEADER_BYTES + usize::from(self.header.tag_count) * size_of::<TagPlace>();
        &self.bytes[start..start + self.header.payload_len as usize]
    }
}

impl<'a> Records<'a> {
    /// Iterates over the records in `bytes`.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, verifies_checksums: true }
    }

    /// Iterates over records that were parsed before, as [`RecordRef::parse_again`] does.
    #[must_use]
    pub const fn again(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, verifies_checksums: false }
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<RecordRef<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }

        let record = if self.verifies_checksums {
            RecordRef::parse(self.rest)
        } else {
            RecordRef::parse_again(self.rest)
        };
        self.rest = match &record {
            Ok(record) => &self.rest[record.bytes.len()..],
            Err(_) => &[],
        };
        Some(record)
    }
}

impl TryFrom<u16> for RecordKind {
    type Error = DecodeError;

    fn try_from(value: u16) -> Result<Self, DecodeError> {
        Ok(match value {
            0 => Self::Data,
            1 => Self::Open,
            2 => Self::Evict,
            3 => Self::SafePoint,
            other => {
                return Err(DecodeError::Value { what: "record kind", value: u64::from(other) });
            }
        })
    }
}

impl Open {
    /// The payload's bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.u16(u16::try_from(self.members.len()).unwrap_or(u16::MAX));
        for member in &self.members {
            out.node(*member);
        }
        bytes
    }

    /// Parses a payload.
    pub fn parse(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "opening record");
        let count = reader.u16()?;
        let members = (0..count).map(|_| reader.node()).collect::<Result<_, _>>()?;
        reader.finish()?;
        Ok(Self { members })
    }
}

impl Evict {
    /// The heir that owns `root` from here on, if the evicted engine had this root. All nodes compute the
    /// same heir.
    #[must_use]
    pub fn heir_of(&self, root: InstanceId) -> Option<(NodeId, Incarnation)> {
        // The ids of roots are hashes or random numbers, so all heirs get about the same number of roots.
        let index = root.0.checked_rem(self.heirs.len() as u128)?;
        self.heirs.get(usize::try_from(index).ok()?).copied()
    }

    /// The payload's bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.node(self.engine).u64(self.incarnation.0);
        for (heir, incarnation) in &self.heirs {
            out.node(*heir).u64(incarnation.0);
        }
        bytes
    }

    /// Parses a payload.
    pub fn parse(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "evict record");
        let (engine, incarnation) = (reader.node()?, Incarnation(reader.u64()?));
        let mut heirs = vec![(reader.node()?, Incarnation(reader.u64()?))];
        while !reader.rest().is_empty() && heirs.len() < HEIRS_MAX {
            heirs.push((reader.node()?, Incarnation(reader.u64()?)));
        }
        reader.finish()?;
        Ok(Self { engine, incarnation, heirs })
    }
}

impl SafePoint {
    /// A safe point without a retention.
    #[must_use]
    pub const fn new(safe_point: SeqNum, start: SeqNum) -> Self {
        Self { safe_point, start, retention: None }
    }

    /// The payload's bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.seq(self.safe_point).seq(self.start);
        if let Some(retention) = self.retention {
            retention.encode(&mut out);
        }
        bytes
    }

    /// Parses a payload. Release 0.1.0 trims nothing, and writes no start.
    pub fn parse(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "safe point record");
        let safe_point = reader.seq()?;
        let start = if reader.rest().is_empty() { SeqNum::ZERO } else { reader.seq()? };
        let has_retention = !reader.rest().is_empty();
        let retention = has_retention.then(|| Retention::decode(&mut reader)).transpose()?;
        reader.finish()?;
        Ok(Self { safe_point, start, retention })
    }
}
