//! Checks whether a backup can be restored, by reading all of it.

use halfmoon_wire::limits::{STORED_KEY_MAX_BYTES, STORED_VALUE_MAX_BYTES};
use halfmoon_wire::{Epoch, Records, SeqNum};

use crate::manifest::Part;
use crate::parts::{self, Entry};
use crate::{Backup, BackupError, Target};

/// A piece of a backup that has passed its checks.
pub(crate) enum Content<'a> {
    /// Records, which follow those before.
    Records(&'a [u8]),
    /// An entry of the state store.
    Entry(Entry<'a>),
    /// The end of a file.
    EndOfPart(&'a Part),
}

/// Reads all files of a backup, and compares them with what was written. `progress` is called with the number
/// of bytes that were read so far.
///
/// # Errors
/// [`BackupError::Damaged`] names the first file that differs from what was written.
pub fn check(backup: &Backup, mut progress: impl FnMut(u64)) -> Result<(), BackupError> {
    let mut bytes = 0;
    let mut visit = |content: Content<'_>| {
        if let Content::EndOfPart(part) = content {
            bytes += part.bytes;
            progress(bytes);
        }
        Ok(())
    };
    read_log(backup, &mut visit)?;
    read_state(&backup.target, &backup.manifest.state, visit)
}

/// Checks the log of a backup, and calls `visit` with it.
pub(crate) fn read_log(
    Backup { manifest, target }: &Backup,
    mut visit: impl FnMut(Content<'_>) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let mut position = SeqNum(manifest.start);
    let mut epoch = Epoch(if manifest.start == 0 { 0 } else { manifest.start_epoch[0] });
    parts::read_each(target, &manifest.log, |part, content| {
        for record in Records::new(content) {
            position = position.next();
            let next = record.ok().filter(|next| next.seq() == position && next.epoch() >= epoch);
            epoch = next.ok_or_else(|| parts::not_parsed(target, part))?.epoch();
        }
        visit(Content::Records(content))?;
        visit(Content::EndOfPart(part))
    })?;

    if position != manifest.cut() {
        let place = target.described(crate::manifest::NAME);
        let why = format!("its log ends at {position}, and not at {}", manifest.cut());
        return Err(BackupError::Damaged { place, why });
    }
    Ok(())
}

/// Checks parts of a backup's state, and calls `visit` with them.
pub(crate) fn read_state(
    target: &Target,
    parts: &[Part],
    mut visit: impl FnMut(Content<'_>) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    parts::read_each(target, parts, |part, mut rest| {
        while !rest.is_empty() {
            let entry = parts::take_entry(&mut rest).filter(fits_state_store);
            visit(Content::Entry(entry.ok_or_else(|| parts::not_parsed(target, part))?))?;
        }
        visit(Content::EndOfPart(part))
    })
}

/// Whether a storage node can have sent this entry. The embedded database panics at some others.
fn fits_state_store(Entry { key, value }: &Entry<'_>) -> bool {
    (1..=STORED_KEY_MAX_BYTES).contains(&key.len()) && value.len() <= STORED_VALUE_MAX_BYTES
}
