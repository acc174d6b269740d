//! Long journals. An image has only their beginning, and the rest is in *pieces*: objects of the
//! [wait table](wait).
//!
//! - L1. The Suspend itself writes the pieces that have changed. If records of their own did that, an attempt
//!   whose Suspend loses its place would have overwritten those of the winner.
//! - L2. A Wake and a checkpoint leave the pieces. Each attempt reads them at its initial cursor.
//! - L3. The root's Finish deletes them, however the root ends.
//! - L4. The last piece is short. So a wait seldom stores again what the journals have had before.

use halfmoon_wire::limits::PIECES_MAX;
use halfmoon_wire::wait::{self, Carried, digest};
use halfmoon_wire::{InstanceId, SeqNum, ValueId};

use crate::change::Writes;
use crate::ops::Value as _;
use crate::step_log::store;
use crate::{Attempt, Fault, Object, Ops, ProtocolResult, SHORT_MAX_BYTES, halfmoon_read};

/// The bytes of long journals that stay in the image. They have the length of the root's own journal, so the
/// first piece does not change when that grows.
const BEGINNING_BYTES: usize = 64;
/// The image, and the last piece, have at most one part in so many of a whole piece (L4).
const TAIL_PART: usize = 64;

/// Cuts journals into pieces (L4).
fn cut(journals: &[u8], piece_bytes: usize) -> Vec<&[u8]> {
    let tail_bytes = journals.len() % (piece_bytes / TAIL_PART).max(1);
    let (front, tail) = journals.split_at(journals.len() - tail_bytes);
    if front.len().div_ceil(piece_bytes) < PIECES_MAX {
        return front.chunks(piece_bytes).chain(tail.chunks(piece_bytes)).collect();
    }
    journals.chunks(piece_bytes.max(journals.len().div_ceil(PIECES_MAX))).collect()
}

impl<O: Ops> Attempt<O> {
    /// The encoded journals with which this root was woken (L2).
    pub async fn woken_journals(&self) -> ProtocolResult<Vec<u8>, O> {
        read_journals(&self.ops, self.identity.root, &self.carried, self.identity.horizon).await
    }

    /// Puts journals into what a Suspend carries. If they are long, they are cut into pieces of about
    /// `piece_bytes`. Returns the writes for that (L1). Their values are durable.
    pub(crate) async fn carry_journals(
        &self,
        mut journals: Vec<u8>,
        piece_bytes: usize,
        carried: &mut Carried,
    ) -> ProtocolResult<Writes, O> {
        let short_bytes = piece_bytes / TAIL_PART;
        let is_long = journals.len() > short_bytes.max(BEGINNING_BYTES);
        let rest = if is_long { &journals[BEGINNING_BYTES..] } else { &[] };
        let pieces = cut(rest, piece_bytes).into_iter();
        carried.pieces = pieces.clone().map(|piece| digest(Some(piece))).collect();

        let mut writes = Writes::new();
        for (number, piece) in (0..).zip(pieces) {
            let index = usize::from(number);
            if self.carried.pieces.get(index) != carried.pieces.get(index) {
                let (object, id) =
                    (wait::piece(self.identity.root, number), ValueId(self.ops.nonce()));
                let stored =
                    store(&self.ops, SHORT_MAX_BYTES, &object, id, &self.ops.inline(piece)).await?;
                writes.push((object, Some(stored)));
            }
        }
        writes.extend(self.pieces().skip(carried.pieces.len()).map(|object| (object, None)));

        if is_long {
            journals = journals[..BEGINNING_BYTES].to_vec();
        }
        carried.journals = journals;
        Ok(writes)
    }

    /// The objects of this root's pieces.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Object> + use<O> {
        let root = self.identity.root;
        (0..).take(self.carried.pieces.len()).map(move |number| wait::piece(root, number))
    }
}

/// The encoded journals that a root carries, with its pieces as they are at the position `at`.
pub async fn read_journals<O: Ops>(
    ops: &O,
    root: InstanceId,
    carried: &Carried,
    at: SeqNum,
) -> ProtocolResult<Vec<u8>, O> {
    let mut journals = carried.journals.clone();
    for (number, wanted) in (0..).zip(&carried.pieces) {
        let piece = halfmoon_read::last_written(ops, &wait::piece(root, number), at).await?;
        let piece =
            piece.and_then(|piece| piece.value).map(|piece| piece.to_vec()).unwrap_or_default();
        if digest(Some(&piece)) != *wanted {
            return Err(Fault::SnapshotLost { root }.into());
        }
        journals.extend(piece);
    }
    Ok(journals)
}
