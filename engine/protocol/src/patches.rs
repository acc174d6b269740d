//! Changes of large values in transactions. Their commits have a [`Patch`] in place of a new stored value.
//!
//! - P1. A record's patch has all changes since its *stored patch*, and that has all changes since the stored
//!   value. So a reader needs one record or base, and at most two stored values. No reader walks a chain, and
//!   the last write still wins in a fold.
//! - P2. Only a transaction that has read an object patches it, and a range counts as a read. So the versions
//!   that name one stored value follow each other without a gap. Once another version follows, no record can
//!   name the value again, and storage nodes may delete it. The same holds for a stored patch.
//! - P3. A patch names its stored value and its stored patch, as the records that have stored them did.
//! - P4. If a record's patch is far longer than its own change, it becomes part of a new stored patch. If
//!   that outgrows its limit, the whole value is stored anew.
//! - P5. Only [`load`] makes a value of a record's patch. It fails unless the stored value has the digest
//!   that the patch was made for.
//! - P6. Attempts need not agree on what is patched. Before all nodes know patches, a change is a whole write
//!   with the same result.
//! - P7. Only a value with a [patchable id](ids::patchable) is patched. No other put has such an id. Two
//!   attempts may write different bytes in one step, such as the keys of a map in another order, and a patch
//!   for one of these values would ruin the other. Earlier releases could give both the same id. So each of
//!   their values is stored anew at its first change.

use halfmoon_wire::ValueId;
use halfmoon_wire::patch::{self, Basis, Patch, Patched};

use crate::ops::{Base, Value};
use crate::payload::Stored;
use crate::transaction::{self, Buffered, Frame, Whole};
use crate::{
    Attempt, Fault, Object, Ops, ProtocolResult, Refused, Stop, TableSpec, external, halfmoon_read,
    ids, step_log,
};

/// A patch in a record is at most one part in so many of its value (P4).
const VALUE_PART: usize = 4;
/// The same for a stored patch.
const VALUE_PART_IF_STORED: usize = 2;
/// A record may repeat earlier changes until its patch has this many bytes, or [`REPEATS_MAX`] times those of
/// its own change. Fewer would cost more puts, for each of which a commit waits.
const REPEATED_BYTES: usize = 1280;
const REPEATS_MAX: usize = 8;

/// How a commit writes a change.
pub(crate) enum Change {
    /// Its record has this patch.
    InRecord(Patched),
    /// This patch is stored, and the record names it. It has all changes of this stored value.
    Stored { id: ValueId, digest: u64, patch: Patch },
}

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
        transaction::wait_if_due(self, Some(&object)).await?;
        let Some(open) = &self.transaction else { return Err(Refused::NoTransaction.into()) };

        let large_len = match open.frame.write_of(&object) {
            Some(written) => written.and_then(|it| it.len_if_large(&self.ops)),
            None => self.read_len_if_large(&object).await?,
        };
        let Some(len) = large_len else {
            // The function does not get this value, so that is no read of its own (CW1).
            let old = external::from_log(table, transaction::read(self, &object).await?);
            let mut value = old.map(|old| old.to_vec()).unwrap_or_default();
            patch::write_at(&mut value, offset, bytes)?;
            return self.write(table, key, Some(self.ops.value(value))).await;
        };

        let patch = Patch::of_range(len, offset, bytes)?;
        transaction::admit_write(self, (table, &object), patch.value_len(), true)?;
        transaction::change(self, &object, patch).await
    }

    /// Reads no more than the length of a large value, for the open transaction.
    async fn read_len_if_large(&mut self, object: &Object) -> ProtocolResult<Option<usize>, O> {
        let Some(open) = &self.transaction else { return Err(Refused::NoTransaction.into()) };
        let len = if self.is_before_checkpoint() {
            self.len_before_checkpoint(object)
        } else {
            match self.stored_form(&open.frame, object).await? {
                Some(Stored::Patched(patched)) => Some(patched.patch.value_len()),
                Some(large @ Stored::Large(_)) => {
                    Some(self.load(object, &large).await?.len_bytes())
                }
                Some(Stored::Inline(_)) | None => None,
            }
        };
        let Some(len) = len else { return Ok(None) };

        if !broken!(RangeIsNoRead) {
            transaction::note_read(self, object, None)?; // P2
        }
        if !broken!(RangeNotInHistory) {
            self.note_len(object.clone(), len);
        }
        Ok(Some(len))
    }

    /// How a large value that a transaction writes differs from the one that it has read. `None`: the value
    /// has to be written whole.
    pub(crate) async fn difference(
        &self,
        frame: &Frame<O::Value>,
        object: &Object,
        value: &O::Value,
    ) -> ProtocolResult<Option<Patch>, O> {
        if !frame.has_read(object) && !broken!(BlindWritePatched) {
            return Ok(None); // P2
        }
        let Some(form) = self.stored_form(frame, object).await? else { return Ok(None) };
        let Some(id) = form.id() else { return Ok(None) };

        let (stored, len) = (self.load(object, &Stored::Large(id)).await?, value.len_bytes());
        // A value that has shrunk must not keep a much longer one on the disks.
        if stored.len_bytes() > 2 * len {
            return Ok(None);
        }
        // This way, the value that was read is not built.
        let Some(all) = value.patch_from(&stored, len / VALUE_PART) else { return Ok(None) };
        Ok(stored.patched(&[all]).patch_from(&self.load(object, &form).await?, usize::MAX))
    }

    /// How a transaction finds an object, if a patch may follow that (P6, P7).
    async fn stored_form(
        &self,
        frame: &Frame<O::Value>,
        object: &Object,
    ) -> ProtocolResult<Option<Stored>, O> {
        if self.is_before_checkpoint() {
            return Ok(None);
        }
        let at = frame.reads_log_at();
        let written = match frame.pending_write(object) {
            Some(pending) => Some(pending.cloned()),
            None => halfmoon_read::last_record(&self.ops, object, at).await?.map(|(_, it)| it),
        };
        let stored = match written {
            Some(stored) => stored,
            None => match self.ops.base(object, at).await.map_err(Stop::Ops)? {
                Base::Stored(_, stored) => Some(stored),
                Base::Value(_) | Base::TooOld => None,
            },
        };
        let may_be_patched = |id| ids::is_patchable(id) || broken!(OldValuePatched);
        Ok(stored.filter(|stored| stored.id().is_some_and(may_be_patched)))
    }

    /// How the changes of an object go into a record that has room for `inline_max` bytes of them (P4).
    /// `None`: the value has to be written whole.
    pub(crate) async fn plan_change(
        &self,
        frame: &Frame<O::Value>,
        (object, written): (&Object, &Buffered<O::Value>),
        inline_max: usize,
    ) -> ProtocolResult<Option<Change>, O> {
        let Some(change) = written.changes.merged() else { return Ok(None) };
        let form = match written.whole {
            Whole::Read => self.stored_form(frame, object).await?,
            Whole::Stored { id, .. } => Some(Stored::Large(id)),
            Whole::Held(_) => None,
        };
        let (id, basis, patch) = match form {
            Some(Stored::Patched(last)) if broken!(PatchNotCumulative) => {
                (last.id, last.basis, change.clone())
            }
            Some(Stored::Patched(last)) => (last.id, last.basis, last.patch.then(&change)),
            Some(Stored::Large(id)) => (id, None, change.clone()),
            Some(Stored::Inline(_)) | None => return Ok(None),
        };

        let (len, bytes) = (patch.value_len(), patch.as_bytes().len());
        let fits_record = bytes <= inline_max.min(len / VALUE_PART);
        let basis = match basis {
            Some(basis) => basis,
            None => {
                let digest = self.load(object, &Stored::Large(id)).await?.digest();
                Basis { digest, stored_patch: None }
            }
        };
        let repeated_max = REPEATED_BYTES.max(REPEATS_MAX * change.as_bytes().len());
        if fits_record && bytes <= repeated_max {
            return Ok(Some(Change::InRecord(Patched { id, basis: Some(basis), patch })));
        }

        let patch = match basis.stored_patch.filter(|_| !broken!(StoredPatchNotCumulative)) {
            Some(earlier) => load_patch(&self.ops, object, earlier).await?.then(&patch),
            None => patch,
        };
        // At this length, the stored patches have cost as much as the whole value would.
        let even_bytes = (2 * len * bytes).isqrt();
        let is_cheaper = patch.as_bytes().len() <= even_bytes.min(len / VALUE_PART_IF_STORED);
        Ok(is_cheaper.then_some(Change::Stored { id, digest: basis.digest, patch }))
    }
}

impl Change {
    /// What the record has. A stored patch gets the id `patch_id`, and is durable when this returns.
    pub(crate) async fn store<O: Ops>(
        self,
        ops: &O,
        object: &Object,
        patch_id: impl FnOnce() -> ValueId,
    ) -> ProtocolResult<Stored, O> {
        Ok(Stored::Patched(Box::new(match self {
            Self::InRecord(patched) => patched,
            Self::Stored { id, digest, patch } => {
                let patch_id = patch_id();
                ops.put_patch(object, patch_id, &patch).await.map_err(Stop::Ops)?;
                let basis = Some(Basis { digest, stored_patch: Some(patch_id) });
                Patched { id, basis, patch: Patch::empty(patch.value_len()) }
            }
        })))
    }
}

/// The value that a record's patch makes (P5).
pub(crate) async fn load<O: Ops>(
    ops: &O,
    object: &Object,
    patched: &Patched,
) -> ProtocolResult<O::Value, O> {
    let mut patches = Vec::with_capacity(2);
    if let Some(id) = patched.stored_patch().filter(|_| !broken!(StoredPatchUnread)) {
        patches.push(load_patch(ops, object, id).await?);
    }
    patches.push(patched.patch.clone());

    let stored = step_log::load(ops, object, &Stored::Large(patched.id)).await?;
    let next_len = |len, patch: &Patch| patch.fits(len).then(|| patch.value_len());
    let fits = patches.iter().try_fold(stored.len_bytes(), next_len).is_some();
    let is_other = |basis: Basis| basis.digest != stored.digest();
    if !fits || patched.basis.is_some_and(is_other) && !halfmoon_wire::broken!(DigestUnchecked) {
        return Err(Fault::UnfitPatch { table: (*object.table).into() }.into());
    }
    Ok(stored.patched(&patches))
}

async fn load_patch<O: Ops>(ops: &O, object: &Object, id: ValueId) -> ProtocolResult<Patch, O> {
    ops.get_patch(object, id).await.map_err(Stop::Ops)?.ok_or(Stop::SnapshotTooOld)
}
