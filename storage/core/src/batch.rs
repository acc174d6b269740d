//! The format of a batch, the unit of a write. After a crash, a batch counts only if all of it is on the
//! disk.
//!
//! Each batch has a checksum (CRC), which also covers the checksum of the batch before it. So the checksums
//! prove that a batch is whole, and that it follows the one before. `docs/formats/segment.md` shows the
//! bytes.

use bytemuck::{Pod, Zeroable};
use halfmoon_wire::{Crc32c, Epoch, SeqNum, broken};

use crate::limits::BLOCK_BYTES;

/// Bytes of a batch before its body.
pub const BATCH_HEADER_BYTES: usize = size_of::<Header>();

/// The id of a log. The id is chosen at random when a node's directory is created. The log and the state log
/// of a node have different ids, so that a file of one is never mistaken for a file of the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogId(pub u64);

/// The number of a segment in its log. Numbers ascend from 1. A later segment may reuse the file of an old
/// one, but never its number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SegmentId(pub u64);

/// The kind of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum BatchKind {
    /// The first batch of a segment. Its body is a [`LogSummary`](crate::LogSummary) of everything before.
    Start = 1,
    /// The first batch that the node writes each time it is started. Further on in the segment, the disk may
    /// still have batches that the node wrote earlier. They do not belong to the log.
    Open = 2,
    /// Records, from `first` to `last`.
    Records = 3,
    /// The log is cut: it now ends at `last`, and the records after that are void.
    Cut = 4,
    /// A promise: the node accepts nothing of an epoch before `epoch`.
    Promise = 5,
    /// The log is trimmed: records up to `last` are no longer needed. Segments that have only such records
    /// may be deleted.
    Trim = 6,
    /// An empty batch. It says that the batches before it are durable.
    Mark = 7,
    /// The log begins again: all records before this batch are void, and the next one has the position after
    /// `last`. The node does not need the record at `last` itself. That record belongs to `epoch`, which
    /// begins at `first`.
    Begin = 8,
}

/// The fields of a batch that its writer chooses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchInfo {
    /// The kind of the batch.
    pub kind: BatchKind,
    /// The epoch whose sequencer has sent the records. In a [`BatchKind::Promise`], it is the promised epoch.
    /// In a [`BatchKind::Begin`], it is the epoch of the record at `last`.
    pub epoch: Epoch,
    /// The first position, or 0 if there is none. In a [`BatchKind::Begin`], it is the first position of
    /// `epoch`.
    pub first: SeqNum,
    /// The last position.
    pub last: SeqNum,
}

/// The place of a batch in its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    /// The log.
    pub log: LogId,
    /// The segment.
    pub segment: SegmentId,
    /// The number of the batch, counted from 1 over all segments.
    pub number: u64,
    /// How often the node had been started when it wrote the batch. The first start is 1.
    pub life: u64,
    /// The batches up to this number were durable when this one was given its place on disk.
    pub durable: u64,
    /// The checksum of the batch before; 0 if there is none.
    pub previous: u32,
}

/// A whole batch, whose checksum is right. The reader still has to check whether it follows the batch before.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// The place of the batch.
    pub place: Place,
    /// The fields of the batch.
    pub info: BatchInfo,
    /// The checksum, which is `previous` in the next batch.
    pub crc: u32,
    /// The body.
    pub body: &'a [u8],
}

/// The header of a batch as it is on disk.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct Header {
    magic: u32,
    crc: u32,
    version: u16,
    kind: u16,
    body_len: u32,
    log: u64,
    segment: u64,
    number: u64,
    life: u64,
    durable: u64,
    epoch: u64,
    first: u64,
    last: u64,
    previous: u32,
    pad: u32,
}

const MAGIC: u32 = 0x4253_4d48; // "HMSB"
const VERSION: u16 = 1;

/// The highest number of a segment, a batch, a start of the node, or a record. No log gets this far, so code
/// may count on from any number that it has read.
const NUMBER_MAX: u64 = u64::MAX / 2;

/// The size on disk of a batch with a body of `body_len` bytes.
#[must_use]
pub const fn batch_bytes(body_len: usize) -> usize {
    (BATCH_HEADER_BYTES + body_len).next_multiple_of(BLOCK_BYTES)
}

/// Writes a batch to the front of `out`, padding included, and returns its checksum. `parts` are its body.
///
/// # Panics
/// If `out` is shorter than [`batch_bytes`], or the body is over the limit. The caller has checked both.
pub(crate) fn encode<'a>(
    place: &Place,
    info: &BatchInfo,
    parts: impl IntoIterator<Item = &'a [u8]>,
    out: &mut [u8],
) -> u32 {
    let (head, rest) = out.split_at_mut(BATCH_HEADER_BYTES);
    let mut len = 0;
    for part in parts {
        rest[len..len + part.len()].copy_from_slice(part);
        len += part.len();
    }
    let (body, padding) = rest[..batch_bytes(len) - BATCH_HEADER_BYTES].split_at_mut(len);
    padding.fill(0);

    let mut header = Header {
        magic: MAGIC,
        crc: 0,
        version: VERSION,
        kind: info.kind as u16,
        body_len: u32::try_from(body.len()).expect("a body is at most BATCH_BODY_MAX_BYTES"),
        log: place.log.0,
        segment: place.segment.0,
        number: place.number,
        life: place.life,
        durable: place.durable,
        epoch: info.epoch.0,
        first: info.first.0,
        last: info.last.0,
        previous: place.previous,
        pad: 0,
    };

    header.crc = checksum(bytemuck::bytes_of(&header), body);
    head.copy_from_slice(bytemuck::bytes_of(&header));
    header.crc
}

impl<'a> Batch<'a> {
    /// Parses the batch at the front of `bytes`. `None` if there is no whole batch of this log and segment.
    #[must_use]
    pub fn parse(log: LogId, segment: SegmentId, bytes: &'a [u8]) -> Option<Self> {
        let head = bytes.get(..BATCH_HEADER_BYTES)?;
        let header: Header = bytemuck::pod_read_unaligned(head);
        let is_ours = header.magic == MAGIC
            && header.version == VERSION
            && header.log == log.0
            && header.segment == segment.0;
        let last_record = if header.kind == BatchKind::Records as u16 { header.last } else { 0 };
        let highest = header.segment.max(header.number).max(header.life).max(last_record);
        if !is_ours || highest > NUMBER_MAX {
            return None;
        }

        let body_end = BATCH_HEADER_BYTES.checked_add(header.body_len as usize)?;
        let body = bytes.get(BATCH_HEADER_BYTES..body_end)?;
        if checksum(head, body) != header.crc && !broken!(TornBatchAccepted) {
            return None;
        }

        Some(Self {
            place: Place {
                log,
                segment,
                number: header.number,
                life: header.life,
                durable: header.durable,
                previous: header.previous,
            },
            info: BatchInfo {
                kind: BatchKind::parse(header.kind)?,
                epoch: Epoch(header.epoch),
                first: SeqNum(header.first),
                last: SeqNum(header.last),
            },
            crc: header.crc,
            body,
        })
    }

    /// The size of the batch on disk.
    #[must_use]
    pub const fn disk_bytes(&self) -> usize {
        batch_bytes(self.body.len())
    }
}

impl BatchInfo {
    /// If this batch removes records from the end of the log, returns the last position that stays. It is 0
    /// if none stays.
    pub(crate) const fn last_kept(&self) -> Option<SeqNum> {
        match self.kind {
            BatchKind::Cut => Some(self.last),
            BatchKind::Begin => Some(SeqNum::ZERO),
            BatchKind::Start
            | BatchKind::Open
            | BatchKind::Records
            | BatchKind::Promise
            | BatchKind::Trim
            | BatchKind::Mark => None,
        }
    }
}

impl BatchKind {
    const fn parse(kind: u16) -> Option<Self> {
        Some(match kind {
            1 => Self::Start,
            2 => Self::Open,
            3 => Self::Records,
            4 => Self::Cut,
            5 => Self::Promise,
            6 => Self::Trim,
            7 => Self::Mark,
            8 => Self::Begin,
            _ => return None,
        })
    }
}

/// Computes the checksum of the body and of the header, without the header's `crc` field.
fn checksum(header: &[u8], body: &[u8]) -> u32 {
    const CRC_START: usize = std::mem::offset_of!(Header, crc);
    const CRC_END: usize = CRC_START + size_of::<u32>();
    Crc32c::default().add(&header[..CRC_START]).add(&header[CRC_END..]).add(body).value()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: LogId = LogId(5);
    const SEGMENT: SegmentId = SegmentId(1);
    const PLACE: Place =
        Place { log: LOG, segment: SEGMENT, number: 3, life: 2, durable: 1, previous: 77 };
    const INFO: BatchInfo =
        BatchInfo { kind: BatchKind::Records, epoch: Epoch(4), first: SeqNum(9), last: SeqNum(12) };
    /// The body is longer than a block.
    const BODY: [u8; 5000] = [7; 5000];

    fn encoded_batch() -> Vec<u8> {
        let mut out = vec![0xff; batch_bytes(BODY.len())];
        encode(&PLACE, &INFO, [&BODY[..]], &mut out);
        out
    }

    #[test]
    fn an_encoded_batch_is_parsed_unchanged() {
        let bytes = encoded_batch();
        let batch = Batch::parse(LOG, SEGMENT, &bytes).unwrap();
        assert_eq!(batch.place, PLACE);
        assert_eq!(batch.info, INFO);
        assert_eq!(batch.body, &BODY);
        assert_eq!(batch.disk_bytes(), 2 * BLOCK_BYTES);
    }

    #[test]
    fn a_batch_is_valid_only_in_its_own_log_and_segment() {
        let bytes = encoded_batch();
        assert!(Batch::parse(LogId(6), SEGMENT, &bytes).is_none());
        assert!(Batch::parse(LOG, SegmentId(2), &bytes).is_none());
    }

    #[test]
    fn a_batch_with_a_flipped_bit_is_not_valid() {
        let good = encoded_batch();
        let header_bits = 0..BATCH_HEADER_BYTES * 8;
        let some_body_bits = (header_bits.end..header_bits.end + BODY.len() * 8).step_by(97);
        for bit in header_bits.chain(some_body_bits) {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Batch::parse(LOG, SEGMENT, &bytes).is_none(), "bit {bit}");
        }
    }

    #[test]
    fn a_batch_that_lacks_its_end_is_not_valid() {
        let bytes = encoded_batch();
        for len in 0..BATCH_HEADER_BYTES + BODY.len() {
            assert!(Batch::parse(LOG, SEGMENT, &bytes[..len]).is_none(), "{len} bytes");
        }
    }
}
