//! Checks whether a backup can be restored, by reading all of it.

use halfmoon_wire::limits::{STORED_KEY_MAX_BYTES, STORED_VALUE_MAX_BYTES};
use halfmoon_wire::{Epoch, Records, SeqNum};

use crate::parts::{self, Entry};
use crate::{Backup, BackupError};

/// A piece of a backup that has passed its checks.
pub(crate) enum Content<'a> {
    /// Records, which follow those before.
    Records(&'a [u8]),
    /// An entry of the state store.
    Entry(Entry<'a>),
}

/// Reads all files of a backup, and compares them with what was written. `progress` is called with the number
/// of bytes that were read so far.
///
/// # Errors
/// [`BackupError::Damaged`] names the first file that differs from what was written.
pub fn check(backup: &Backup, progress: impl FnMut(u64)) -> Result<(), BackupError> {
    read_checked(backup, progress, |_| Ok(()))
}

/// Does what [`check`] does, and calls `visit` with all of the backup: first the log, and then the state.
pub(crate) fn read_checked(
    Backup { manifest, target }: &Backup,
    mut progress: impl FnMut(u64),
    mut visit: impl FnMut(Content<'_>) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let mut bytes = 0;
    let mut position = SeqNum(manifest.start);
    let mut epoch = Epoch(if manifest.start == 0 { 0 } else { manifest.start_epoch[0] });
    parts::read_each(target, &manifest.log, |part, content| {
        for record in Records::new(content) {
            position = position.next();
            let next = record.ok().filter(|next| next.seq() == position && next.epoch() >= epoch);
            epoch = next.ok_or_else(|| parts::not_parsed(target, part))?.epoch();
        }
        bytes += part.bytes;
        progress(bytes);
        visit(Content::Records(content))
    })?;

    if position != manifest.cut() {
        let place = target.described(crate::manifest::NAME);
        let why = format!("its log ends at {position}, and not at {}", manifest.cut());
        return Err(BackupError::Damaged { place, why });
    }

    parts::read_each(target, &manifest.state, |part, mut rest| {
        bytes += part.bytes;
        progress(bytes);
        while !rest.is_empty() {
            let entry = parts::take_entry(&mut rest).filter(fits_state_store);
            visit(Content::Entry(entry.ok_or_else(|| parts::not_parsed(target, part))?))?;
        }
        Ok(())
    })
}

/// Whether a storage node can have sent this entry. The embedded database panics at some others.
fn fits_state_store(Entry { key, value }: &Entry<'_>) -> bool {
    (1..=STORED_KEY_MAX_BYTES).contains(&key.len()) && value.len() <= STORED_VALUE_MAX_BYTES
}
