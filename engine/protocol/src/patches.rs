//! Changes of large values in transactions. Their commits have a [`Patch`] in place of a new stored value.
//!
//! - P1. A patch has all changes since its stored value. So a reader needs one record or base, and one stored
//!   value. No reader walks a chain, and the last write still wins in a fold.
//! - P2. Only a transaction that has read an object patches it, and a range counts as a read. So the versions
//!   that name one stored value follow each other without a gap. Once another version follows, no record can
//!   name the value again, and storage nodes may delete it.
//! - P3. A patch names its stored value, as the record that has stored it did.
//! - P4. If a patch outgrows its limit, the whole value is stored anew.
//! - P5. Only `load` in `step_log.rs` makes a value of a patch. All else gets whole values from there.
//! - P6. Attempts need not agree on what is patched. Before all nodes know patches, and while a checkpoint is
//!   replayed, a change is a whole write with the same result.
//! - P7. Only a value with a [patchable id](ids::patchable) is patched. No other put has such an id. Two
//!   attempts may write different bytes in one step, such as the keys of a map in another order, and a patch
//!   for one of these values would ruin the other. Earlier releases could give both the same id. So each of
//!   their values is stored anew at its first change.

use halfmoon_wire::patch::{self, Patch, Patched};
use halfmoon_wire::{SeqNum, ValueId};

use crate::ops::{Base, Value};
use crate::payload::Stored;
use crate::step_log::{load, store};
use crate::transaction::{self, Buffered};
use crate::{
    Attempt, INLINE_MAX_BYTES, Object, Ops, ProtocolResult, Refused, Stop, TableSpec,
    halfmoon_read, ids, watch,
};

/// A patch in a record is at most one part in so many of its value (P4).
const VALUE_PART: usize = 4;

/// The longest patch that a transaction keeps until its commit. Each further range copies it.
const HELD_MAX_BYTES: usize = 8 * INLINE_MAX_BYTES;

impl<O: Ops> Attempt<O> {
    /// Writes a range of an object in a transaction. The value may grow by that. An object that does not
    /// exist counts as empty.
    pub async fn write_at(
        &mut self,
        table: &TableSpec,
        key: &[u8],
        offset: usize,
        bytes: &[u8],
    ) -> ProtocolResult<(), O> {
        let object = self.object(table, key)?;
        self.check_may_have_effects()?;
        let Some(open) = &self.transaction else { return Err(Refused::NoTransaction.into()) };

        let present = match open.frame.writes.get(&object) {
            _ if !open.frame.may_hold(HELD_MAX_BYTES) || bytes.len() > HELD_MAX_BYTES => None,
            Some(Some(Buffered::Patched(patched))) => Some(patched.clone()),
            Some(_) => None,
            None => self.read_patched(&object).await?,
        };
        if let Some(Patched { id, patch }) = present {
            let patch =
                if broken!(PatchNotCumulative) { Patch::empty(patch.value_len()) } else { patch };
            let patch = patch.with_range(offset, bytes)?;
            if patch.as_bytes().len() <= HELD_MAX_BYTES {
                if table.watched {
                    watch::write_mark(self, &object).await?;
                }
                return Ok(transaction::write_patched(self, object, Patched { id, patch })?);
            }
        }

        let mut value = self.read(table, key).await?.map(|old| old.to_vec()).unwrap_or_default();
        patch::write_at(&mut value, offset, bytes)?;
        self.write(table, key, Some(self.ops.value(value))).await
    }

    /// Reads an object for the open transaction, if its value can be patched.
    async fn read_patched(&mut self, object: &Object) -> ProtocolResult<Option<Patched>, O> {
        let cursor = self.reads_at();
        let patched = match self.stored_form(object, cursor).await? {
            Some(Stored::Patched(patched)) => *patched,
            Some(Stored::Large(id)) => {
                let len = self.load(object, &Stored::Large(id)).await?.len_bytes();
                Patched { id, patch: Patch::empty(len) }
            }
            Some(Stored::Inline(_)) | None => return Ok(None),
        };
        if !broken!(RangeIsNoRead) {
            transaction::note_read(self, object.clone())?; // P2
        }
        if !broken!(RangeNotInHistory) {
            self.note_read(object.clone(), cursor); // P6
        }
        Ok(Some(patched))
    }

    /// A large value that the open transaction writes, as a patch. `None`: it has to be written whole.
    pub(crate) async fn as_patch(
        &self,
        object: &Object,
        value: &O::Value,
    ) -> ProtocolResult<Option<Patched>, O> {
        let is_read = self.transaction.as_ref().is_some_and(|it| it.frame.reads.contains(object));
        if !is_read && !broken!(BlindWritePatched) {
            return Ok(None); // P2
        }
        let form = self.stored_form(object, self.reads_at()).await?;
        let Some(id) = form.and_then(|form| form.id()) else { return Ok(None) };

        let (stored, len) = (self.load(object, &Stored::Large(id)).await?, value.len_bytes());
        // A value that has shrunk must not keep a much longer one on the disks.
        if stored.len_bytes() > 2 * len {
            return Ok(None);
        }
        let patch = value.patch_from(&stored, max_bytes(self.ops.inline_max_bytes(), len));
        Ok(patch.map(|patch| Patched { id, patch }))
    }

    /// What the last record or the base of an object says at `cursor`, if a patch may follow that (P6, P7).
    async fn stored_form(
        &self,
        object: &Object,
        cursor: SeqNum,
    ) -> ProtocolResult<Option<Stored>, O> {
        if self.is_before_checkpoint() || !self.ops.has_patches() {
            return Ok(None);
        }
        let stored = match halfmoon_read::last_record(&self.ops, object, cursor).await? {
            Some((_, stored)) => stored,
            None => match self.ops.base(object, cursor).await.map_err(Stop::Ops)? {
                Base::Stored(_, stored) => Some(stored),
                Base::Value(_) | Base::TooOld => None,
            },
        };
        let may_be_patched = |id| ids::is_patchable(id) || broken!(OldValuePatched);
        Ok(stored.filter(|stored| stored.id().is_some_and(may_be_patched)))
    }
}

/// Prepares a patch for a record. If it is too long, the whole value is stored under `id` instead (P4).
pub(crate) async fn prepare<O: Ops>(
    ops: &O,
    inline_max: usize,
    object: &Object,
    id: ValueId,
    patched: &Patched,
) -> ProtocolResult<Stored, O> {
    let stored = Stored::Patched(Box::new(patched.clone()));
    if stored.inline_bytes() <= max_bytes(inline_max, patched.patch.value_len()) {
        return Ok(stored);
    }
    // The record has no room for the value either, however short that is.
    let value = ops.value(load(ops, object, &stored).await?.to_vec());
    store(ops, 0, object, id_of_write(ops, id), &value).await
}

/// The id under which a write stores its value, if each attempt of its step has the id `of_step` for that
/// (P7).
pub(crate) fn id_of_write<O: Ops>(ops: &O, of_step: ValueId) -> ValueId {
    if ops.has_patches() { ids::patchable(of_step, ops.nonce()) } else { of_step }
}

/// The longest patch of a value of `len` bytes in a record that has room for `inline_max` bytes of it (P4).
fn max_bytes(inline_max: usize, len: usize) -> usize {
    inline_max.min(len / VALUE_PART)
}
