//! The requests of peers to the state store. Requests for writes are checked here, and turned into [`Put`]s.
//!
//! A small value comes in the message. For a large one, the peer first writes the bytes into the *staging
//! region* of its lane, which is memory of this node.

use std::sync::Arc;

use halfmoon_fold::key;
use halfmoon_transport::{LaneId, Memory as _, memory};
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::{Epoch, StateRequest, ValueSource};

use crate::lanes::{Lanes, RequestId};
use crate::limits::BINARY_MAX_BYTES;
use crate::state::entry::{Put, cell_head, piece_key};

/// A request of a peer for the state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerRequest<'a> {
    pub(crate) id: RequestId,
    /// The epoch that the peer is in.
    pub(crate) epoch: Epoch,
    pub(crate) content: StateRequest<'a>,
}

/// An error in a request. All of them except [`Self::Changed`] close the lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RequestError {
    /// The value is too long.
    #[error("a value of {0} bytes is over the limit of {VALUE_MAX_BYTES}")]
    TooLong(usize),
    /// The value should be in the lane's staging region, but lies outside of it.
    #[error("a staged value lies outside the lane's staging region")]
    OutsideStaging,
    /// The value in the staging region does not have the checksum that the request names. The peer may have
    /// broken no rule: the value was damaged on its way, or the peer has changed it since.
    #[error("a staged value is not the one that was announced")]
    Changed,
    /// The piece of a binary is empty, or lies outside of the binary, or the binary is too long.
    #[error("a piece of a binary does not lie within it")]
    BadPiece,
}

/// Returns the write that a request asks for. `tombstone_round` is the round of garbage collection to which a
/// deletable tombstone belongs.
pub(super) fn parse_put(
    lane: LaneId,
    request: &StateRequest<'_>,
    lanes: &Lanes,
    tombstone_round: u64,
) -> Result<Put, RequestError> {
    let (key, value) = match *request {
        StateRequest::PutCell { object, rank, value, .. } => {
            let head = cell_head(rank, value.is_some());
            let stored = match value {
                Some(value) => take_value(&head, lane, value, lanes)?,
                None => head.into(),
            };
            (key::cell(object), stored)
        }
        StateRequest::ForgetCell { object, rank } => {
            let tombstone = cell_head(rank, false);
            let reminder = key::tombstone_reminder(tombstone_round, &key::cell(object), &tombstone);
            (reminder, Arc::from([]))
        }
        StateRequest::PutValue { object, id, value, .. } => {
            (key::value(object, id), take_value(&[], lane, value, lanes)?)
        }
        StateRequest::PutBinary { hash, total, offset, bytes, .. } => {
            let end = offset.checked_add(bytes.len() as u64).ok_or(RequestError::BadPiece)?;
            if bytes.is_empty() || end > total || total > BINARY_MAX_BYTES {
                return Err(RequestError::BadPiece);
            }
            let stored = [&total.to_le_bytes()[..], bytes].concat();
            (piece_key(&hash, offset), Arc::from(stored))
        }
        StateRequest::GetCell { .. }
        | StateRequest::GetRank { .. }
        | StateRequest::GetValue { .. }
        | StateRequest::GetBase { .. }
        | StateRequest::GetBases { .. }
        | StateRequest::GetResult { .. }
        | StateRequest::GetBinary { .. }
        | StateRequest::Scan { .. }
        | StateRequest::ScanUnless { .. }
        | StateRequest::List { .. }
        | StateRequest::ListRange { .. }
        | StateRequest::ListPieces { .. }
        | StateRequest::ListCells { .. }
        | StateRequest::ListResults { .. }
        | StateRequest::Compare { .. }
        | StateRequest::Snapshot { .. } => unreachable!("this function is only called for writes"),
    };
    Ok(Put::new(key, value))
}

/// Copies a value behind its head. Its bytes are in the message, or in the lane's staging region. The state
/// log, the overlay, the cache and the database's thread all share this copy.
fn take_value(
    head: &[u8],
    lane: LaneId,
    value: ValueSource<'_>,
    lanes: &Lanes,
) -> Result<Arc<[u8]>, RequestError> {
    if value.len() > VALUE_MAX_BYTES {
        return Err(RequestError::TooLong(value.len()));
    }

    let mut stored: Arc<[u8]> = std::iter::repeat_n(0, head.len() + value.len()).collect();
    let (own_head, copy) = Arc::make_mut(&mut stored).split_at_mut(head.len());
    own_head.copy_from_slice(head);
    match value {
        ValueSource::Inline(bytes) => copy.copy_from_slice(bytes),
        ValueSource::Staged { offset, crc, .. } => {
            let staging = lanes.get(lane).and_then(|lane| lane.staging.as_deref());
            let words = staging.ok_or(RequestError::OutsideStaging)?.words();
            memory::copy_out(words, offset, copy).map_err(|_| RequestError::OutsideStaging)?;
            // The peer can change the region at any time. So the copy is checked, and not the region.
            if halfmoon_wire::crc32c(copy) != crc {
                return Err(RequestError::Changed);
            }
        }
    }

    Ok(stored)
}
