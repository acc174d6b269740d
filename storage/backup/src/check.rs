//! Checks whether a backup can be restored, by reading all of it.

use halfmoon_wire::{Records, SeqNum};

use crate::{Backup, BackupError, parts};

/// Reads all files of a backup, and compares them with what was written. `progress` is called with the number
/// of bytes that were read so far.
///
/// # Errors
/// [`BackupError::Damaged`] names the first file that differs from what was written.
pub fn check(backup: &Backup, mut progress: impl FnMut(u64)) -> Result<(), BackupError> {
    let Backup { manifest, target } = backup;
    let mut bytes = 0;
    let mut position = SeqNum(manifest.start);
    for part in &manifest.log {
        let content = parts::read(target, part)?;
        for record in Records::new(&content) {
            position = position.next();
            if !record.is_ok_and(|record| record.seq() == position) {
                return Err(parts::not_parsed(target, part));
            }
        }
        bytes += part.bytes;
        progress(bytes);
    }

    if position != manifest.cut() {
        let place = target.described(crate::manifest::NAME);
        let why = format!("its log ends at {position}, and not at {}", manifest.cut());
        return Err(BackupError::Damaged { place, why });
    }

    for part in &manifest.state {
        let content = parts::read(target, part)?;
        let mut rest = &content[..];
        while !rest.is_empty() {
            parts::take_entry(&mut rest).ok_or_else(|| parts::not_parsed(target, part))?;
        }
        bytes += part.bytes;
        progress(bytes);
    }

    Ok(())
}
