//! The requests for the state that wait for their answers, and how a value is sent in an answer.

use std::sync::Arc;

use halfmoon_fold::Base;
use halfmoon_transport::{RegionId, RemoteSpan};
use halfmoon_wire::limits::{MESSAGE_MAX_BYTES, SHORT_MAX_BYTES};
use halfmoon_wire::{Landing, SeqNum, StateReply, StoredCell, ValueSource, WriteRank};

use crate::lanes::{Lanes, RequestId};
use crate::limits::MESSAGE_HEAD_BYTES;
use crate::state::comparing::Comparison;
use crate::state::entry::{CELL_HEAD_BYTES, parse_cell};
use crate::state::{PageDigest, Selection};

/// The answer to a read of a large value while many others wait to be sent.
pub(super) const LANE_BUSY: StateReply<'static> =
    StateReply::Failed("busy: too many values wait to be sent");

/// A request that waits for its answer.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) id: RequestId,
    pub(super) wanted: Wanted,
}

/// What a request waits for.
#[derive(Clone, Debug)]
pub(super) enum Wanted {
    /// The flush of the request's write.
    Durable,
    /// The value of a key. If it does not fit into a message, it is written to `landing` in the peer's
    /// memory.
    Value { form: ValueForm, key: Arc<[u8]>, landing: Option<Landing> },
    /// The bases with these keys, for a reader with this cursor.
    Bases { keys: Arc<[Arc<[u8]>]>, cursor: SeqNum },
    /// The piece of a binary that begins at an offset.
    Binary { hash: [u8; 32], offset: u64 },
    /// The first page of the state after this key, unless it begins with the entries that the peer knows.
    Page { after: Arc<[u8]>, known: Option<Box<PageDigest>> },
    /// The keys of a table's objects.
    ObjectKeys(WantedKeys),
    /// What another member has missed in a range of keys.
    Missed(Box<Comparison>),
}

/// The keys of objects that a request asks for.
#[derive(Clone, Debug)]
pub(super) struct WantedKeys {
    /// The keys of the state store that the answer has.
    pub(super) selection: Selection,
    /// The length of the prefix that all keys of the table share in the state store.
    pub(super) prefix: usize,
    /// The last entry that the state log had accepted before the request. The answer waits until the database
    /// has it.
    pub(super) needed: u64,
}

/// The kind of value that a read asks for. The kind decides the form of the answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ValueForm {
    /// A cell, which is sent with its value.
    Cell,
    /// A cell, of which only the rank is sent.
    WriteRank,
    /// A stored value.
    Value,
    /// The base of an object, for a reader with this cursor.
    Base { cursor: SeqNum },
    /// The result of a root.
    Result,
}

impl Pending {
    pub(super) fn answer(&self, reply: StateReply<'_>, lanes: &mut Lanes) {
        lanes.answer(self.id, reply);
    }

    /// Answers with a stored value, or that there is none.
    pub(super) fn answer_value(
        &self,
        form: ValueForm,
        stored: Option<Arc<[u8]>>,
        landing: Option<Landing>,
        lanes: &mut Lanes,
    ) {
        let Some(stored) = stored else { return self.answer(absent_reply(form), lanes) };
        let Some(Parsed { head, value_at }) = parse(form, &stored) else {
            tracing::error!(?form, "a stored value does not parse");
            return self.answer(StateReply::Failed("a stored value does not parse"), lanes);
        };

        let Some(value_at) = value_at else {
            return self.answer(head.with_value(None), lanes);
        };
        if let Some(value) = self.place(&stored, value_at, landing, lanes) {
            self.answer(head.with_value(Some(value)), lanes);
        }
    }

    /// Decides how a value is sent: in the message, or written to the peer's memory before it. If the peer's
    /// landing is missing or too small, this tells the peer how much room is needed, and returns `None`. It
    /// also returns `None` if it has told the peer to ask again, because the lane is busy.
    fn place<'a>(
        &self,
        stored: &'a Arc<[u8]>,
        value_at: usize,
        landing: Option<Landing>,
        lanes: &mut Lanes,
    ) -> Option<ValueSource<'a>> {
        let value = stored.get(value_at..).unwrap_or_default();
        let len = u32::try_from(value.len()).unwrap_or(u32::MAX);
        if value.len() > SHORT_MAX_BYTES && lanes.is_busy(self.id.lane) {
            self.answer(LANE_BUSY, lanes);
            return None;
        }

        let inline_max = match landing {
            Some(_) => SHORT_MAX_BYTES,
            None => MESSAGE_MAX_BYTES - MESSAGE_HEAD_BYTES,
        };
        if value.len() <= inline_max {
            return Some(ValueSource::Inline(value));
        }

        let Some(landing) = landing.filter(|landing| landing.capacity >= len) else {
            self.answer(StateReply::NeedRoom { len }, lanes);
            return None;
        };
        let target = RemoteSpan { region: RegionId(landing.region), offset: landing.offset };
        lanes.write_value(self.id.lane, target, stored.clone(), value_at);
        // The offset counts from the start of the landing. Answers have no checksum.
        Some(ValueSource::Staged { offset: 0, len, crc: 0 })
    }
}

/// The answer if there is no value.
fn absent_reply(form: ValueForm) -> StateReply<'static> {
    match form {
        ValueForm::Cell => StateReply::Cell(None),
        ValueForm::WriteRank => StateReply::Rank(None),
        ValueForm::Value | ValueForm::Base { .. } | ValueForm::Result => StateReply::Value(None),
    }
}

/// A stored value, after parsing.
struct Parsed {
    head: Head,
    /// The offset of the value to send, within the stored bytes. `None` if no value is sent.
    value_at: Option<usize>,
}

/// What is sent besides the value.
enum Head {
    Cell(WriteRank),
    WriteRank(WriteRank),
    /// For a base or its value, the position of the base. For everything else, 0.
    Position(SeqNum),
}

/// Splits stored bytes into their head and their value. `None` if they do not parse.
fn parse(form: ValueForm, stored: &[u8]) -> Option<Parsed> {
    Some(match form {
        ValueForm::Cell => {
            let (rank, has_value) = parse_cell(stored)?;
            Parsed { head: Head::Cell(rank), value_at: has_value.then_some(CELL_HEAD_BYTES) }
        }
        ValueForm::WriteRank => {
            let (rank, _) = parse_cell(stored)?;
            Parsed { head: Head::WriteRank(rank), value_at: None }
        }
        ValueForm::Value | ValueForm::Result => {
            Parsed { head: Head::Position(SeqNum::ZERO), value_at: Some(0) }
        }
        ValueForm::Base { .. } => {
            let base = Base::parse(stored).ok()?;
            Parsed { head: Head::Position(base.seq), value_at: Some(Base::HEAD_BYTES) }
        }
    })
}

impl Head {
    /// The answer with this head.
    fn with_value(self, value: Option<ValueSource<'_>>) -> StateReply<'_> {
        match self {
            Self::Cell(rank) => StateReply::Cell(Some(StoredCell { rank, value })),
            Self::WriteRank(rank) => StateReply::Rank(Some(rank)),
            Self::Position(seq) => StateReply::Value(Some((seq, value))),
        }
    }
}
