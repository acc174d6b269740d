//! The request of an engine to append a record, and the sequencer's refusal.

use crate::limits::{CONDITIONS_MAX, RECORD_MAX_BYTES, TAGS_MAX};
use crate::{DecodeError, LocalId, Reader, RecordKind, SeqNum, Tag, Writer};

/// A condition of an append. The append is ordered only if all of its conditions hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The tag has this length: the place of its last record, plus one. The length is 0 if the tag has no
    /// record, or if all of them are trimmed.
    Length {
        /// The tag.
        tag: Tag,
        /// The expected length.
        length: u64,
    },
    /// The tag has no record after this position.
    NothingAfter {
        /// The tag.
        tag: Tag,
        /// The position up to which the engine has seen the tag.
        after: SeqNum,
    },
    /// The record's timestamp is not earlier than a time.
    NotBefore {
        /// The time, in ns since 1970.
        time_ns: u64,
    },
    /// The last record of the tag is an earlier append of the same incarnation. The sequencer may refuse this
    /// if that record is not a recent one.
    LastIs {
        /// The tag.
        tag: Tag,
        /// The engine's number for that append.
        local: LocalId,
    },
}

/// The reason why the sequencer has not ordered an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// A condition does not hold because of another record, the *winner*.
    ///
    /// The sequencer answers at once. The engine tells a function of the winner only once that record is
    /// committed.
    Conflict {
        /// The index of the condition in the append's list.
        condition: u16,
        /// The position of the winner. For [`Condition::Length`], this is the record that has taken the
        /// tag's place number `length`. For [`Condition::NothingAfter`], it is the last record of the tag.
        /// So it is for [`Condition::LastIs`], if that record is after the append's horizon.
        ///
        /// 0: there is no winner, because the tag is shorter than expected. For example, an Init is still
        /// missing. If the record itself was to join this tag, the refusal is [`Refusal::Gap`] instead.
        /// [`Condition::NotBefore`] has no winner either.
        winner: SeqNum,
    },
    /// The tag is shorter than expected, and the record was to join it. That would leave a gap in the tag.
    /// This is a mistake of the engine. No failure of a node causes it.
    Gap {
        /// The index of the condition in the append's list.
        condition: u16,
        /// The tag's length.
        length: u64,
    },
    /// The root's initial cursor, or the position of a condition, is below the safe point.
    RootGone {
        /// The safe point.
        safe_point: SeqNum,
    },
    /// The engine's incarnation was evicted. Nothing that it appends is ordered any more.
    Evicted,
    /// The request breaks a limit, or does not parse.
    Invalid,
    /// The sequencer has no room now. The engine sends the append again.
    Overloaded,
}

/// A request to append.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append<'a> {
    /// The engine's number for this append.
    pub local: LocalId,
    /// The kind of the record. Engines may only append [`RecordKind::Data`].
    pub kind: RecordKind,
    /// The initial cursor of the root that the record belongs to. If it is below the safe point, the append
    /// is refused. `SeqNum::MAX`: the record belongs to no root.
    pub horizon: SeqNum,
    /// The conditions, which are judged in this order. All of them must hold.
    pub conditions: Vec<Condition>,
    /// The tags that the record gets.
    pub tags: Vec<Tag>,
    /// The payload. The log does not look into it.
    pub payload: &'a [u8],
}

/// An [`Append`] with borrowed lists. An engine encodes its appends from this form.
#[derive(Clone, Copy, Debug)]
pub struct AppendParts<'a> {
    /// The engine's number for this append.
    pub local: LocalId,
    /// The kind of the record.
    pub kind: RecordKind,
    /// The initial cursor of the root.
    pub horizon: SeqNum,
    /// The conditions, which are judged in this order.
    pub conditions: &'a [Condition],
    /// The tags that the record gets.
    pub tags: &'a [Tag],
    /// The payload. The log does not look into it.
    pub payload: &'a [u8],
}

/// An [`Append`] with lists that are still encoded. The sequencer judges an append in this form,
/// so it need not allocate memory for the lists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AppendView<'a> {
    /// The engine's number for this append.
    pub local: LocalId,
    /// The kind of the record.
    pub kind: RecordKind,
    /// The initial cursor of the root.
    pub horizon: SeqNum,
    conditions: &'a [u8],
    tags: &'a [u8],
    /// The payload. The log does not look into it.
    pub payload: &'a [u8],
}

/// Bytes of an encoded condition: its kind, its tag, and a length or a position.
const CONDITION_BYTES: usize = 1 + TAG_BYTES + 8;
/// Bytes of an encoded tag.
const TAG_BYTES: usize = 8;
/// The first byte of a [`Condition::Length`].
const LENGTH: u8 = 0;
/// The first byte of a [`Condition::NothingAfter`].
const NOTHING_AFTER: u8 = 1;
/// The first byte of a [`Condition::NotBefore`]. Its tag is 0.
const NOT_BEFORE: u8 = 2;
/// The first byte of a [`Condition::LastIs`].
const LAST_IS: u8 = 3;

impl Condition {
    /// The tag that the condition is about, if there is one.
    #[must_use]
    pub const fn tag(&self) -> Option<Tag> {
        match self {
            Self::Length { tag, .. }
            | Self::NothingAfter { tag, .. }
            | Self::LastIs { tag, .. } => Some(*tag),
            Self::NotBefore { .. } => None,
        }
    }
}

impl<'a> Append<'a> {
    /// The parts of this append.
    #[must_use]
    pub fn parts(&self) -> AppendParts<'_> {
        AppendParts {
            local: self.local,
            kind: self.kind,
            horizon: self.horizon,
            conditions: &self.conditions,
            tags: &self.tags,
            payload: self.payload,
        }
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        self.parts().encode(out);
    }

    /// Takes an append from the front of `reader`.
    pub fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        AppendView::decode(reader).map(Self::from)
    }
}

impl<'a> From<AppendView<'a>> for Append<'a> {
    fn from(view: AppendView<'a>) -> Self {
        Self {
            local: view.local,
            kind: view.kind,
            horizon: view.horizon,
            conditions: view.conditions().collect(),
            tags: view.tags().collect(),
            payload: view.payload,
        }
    }
}

impl<'a> AppendView<'a> {
    /// Takes an append from the front of `reader`, and checks all of it.
    pub fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let local = LocalId(reader.u64()?);
        let kind = RecordKind::try_from(reader.u16()?)?;
        let horizon = reader.seq()?;
        let conditions = take_list(reader, CONDITIONS_MAX, CONDITION_BYTES)?;
        if let Some(bad) = conditions.iter().step_by(CONDITION_BYTES).find(|kind| **kind > LAST_IS)
        {
            return Err(reader.invalid_value(u64::from(*bad)));
        }

        let tags = take_list(reader, TAGS_MAX, TAG_BYTES)?;
        let payload = reader.bytes(RECORD_MAX_BYTES)?;
        let view = Self { local, kind, horizon, conditions, tags, payload };

        let len = crate::encoded_len(view.tags().len(), payload.len());
        if len > RECORD_MAX_BYTES {
            return Err(DecodeError::Limit {
                what: "record",
                value: len as u64,
                limit: RECORD_MAX_BYTES as u64,
            });
        }
        Ok(view)
    }

    /// The conditions, in the order in which they are judged.
    pub fn conditions(&self) -> impl ExactSizeIterator<Item = Condition> + use<'a> {
        self.conditions.as_chunks::<CONDITION_BYTES>().0.iter().map(|entry| {
            let (tag, value) = (Tag(word(entry, 1)), word(entry, 1 + TAG_BYTES));
            match entry.first() {
                Some(&LENGTH) => Condition::Length { tag, length: value },
                Some(&NOT_BEFORE) => Condition::NotBefore { time_ns: value },
                Some(&LAST_IS) => Condition::LastIs { tag, local: LocalId(value) },
                _ => Condition::NothingAfter { tag, after: SeqNum(value) },
            }
        })
    }

    /// The tags that the record gets.
    pub fn tags(&self) -> impl ExactSizeIterator<Item = Tag> + use<'a> {
        self.tags.as_chunks::<TAG_BYTES>().0.iter().map(|entry| Tag(word(entry, 0)))
    }
}

impl AppendParts<'_> {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        out.u64(self.local.0).u16(self.kind as u16).seq(self.horizon);
        out.u16(u16::try_from(self.conditions.len()).unwrap_or(u16::MAX));
        for condition in self.conditions {
            match *condition {
                Condition::Length { tag, length } => out.u8(LENGTH).tag(tag).u64(length),
                Condition::NothingAfter { tag, after } => out.u8(NOTHING_AFTER).tag(tag).seq(after),
                Condition::NotBefore { time_ns } => out.u8(NOT_BEFORE).tag(Tag(0)).u64(time_ns),
                Condition::LastIs { tag, local } => out.u8(LAST_IS).tag(tag).u64(local.0),
            };
        }
        out.u16(u16::try_from(self.tags.len()).unwrap_or(u16::MAX));
        for tag in self.tags {
            out.tag(*tag);
        }
        out.bytes(self.payload);
    }
}

impl Refusal {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        match *self {
            Self::Conflict { condition, winner } => out.u8(0).u16(condition).seq(winner),
            Self::Gap { condition, length } => out.u8(1).u16(condition).u64(length),
            Self::RootGone { safe_point } => out.u8(2).seq(safe_point),
            Self::Evicted => out.u8(3),
            Self::Invalid => out.u8(4),
            Self::Overloaded => out.u8(5),
        };
    }

    /// Takes a refusal from the front of `reader`.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Conflict { condition: reader.u16()?, winner: reader.seq()? },
            1 => Self::Gap { condition: reader.u16()?, length: reader.u64()? },
            2 => Self::RootGone { safe_point: reader.seq()? },
            3 => Self::Evicted,
            4 => Self::Invalid,
            5 => Self::Overloaded,
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

/// Takes a count (u16, at most `limit`), and the bytes of that many entries.
fn take_list<'a>(
    reader: &mut Reader<'a>,
    limit: usize,
    entry_bytes: usize,
) -> Result<&'a [u8], DecodeError> {
    let count = usize::from(reader.u16()?);
    if count > limit {
        return Err(DecodeError::Limit { what: "list", value: count as u64, limit: limit as u64 });
    }
    reader.raw(count * entry_bytes)
}

/// The little-endian word at the offset `at`. The result is 0 if the bytes are too short, which never happens
/// in a list that was checked.
fn word(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u64::from_le_bytes(*word))
}
