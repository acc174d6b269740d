//! Deletes old backups.
//!
//! Only what [`save`](crate::save::save) has written is deleted: its files, in directories that still have
//! their first names. So a person keeps a backup by renaming it.

use crate::choice::{Contents, age};
use crate::limits::INTERRUPTED_KEPT;
use crate::{Backup, BackupError, Target, manifest, time};

impl Target {
    /// Deletes backups of the cluster of `new`, until `keep` are left with that one. Also deletes backups
    /// that were interrupted long before it. Returns the addresses of all of these.
    ///
    /// # Errors
    /// If the target cannot be read, or a file cannot be deleted.
    pub fn prune(&self, new: &Backup, keep: usize) -> Result<Vec<String>, BackupError> {
        let Contents { mut whole, others } = self.contents()?;
        whole.retain(|backup| {
            let name = backup.target.name();
            let is_earlier = time::is_name(&name) && name != new.target.name();
            is_earlier && backup.manifest.cluster == new.manifest.cluster
        });
        whole.sort_by_cached_key(|backup| (age(backup), backup.target.name()));
        whole.truncate(whole.len().saturating_sub(keep.saturating_sub(1)));

        // A directory without a manifest may be a backup that is still being made.
        let kept_ns = u64::try_from(INTERRUPTED_KEPT.as_nanos()).unwrap_or(u64::MAX);
        let long_before = time::name(new.manifest.cut_ns.saturating_sub(kept_ns));
        let interrupted = others.into_iter().filter_map(|(directory, error)| {
            let name = directory.name();
            (error.is_none() && time::is_name(&name) && name < long_before).then_some(directory)
        });

        let mut deleted = Vec::new();
        for directory in whole.into_iter().map(|backup| backup.target).chain(interrupted) {
            if directory.delete_backup()? {
                deleted.push(directory.described(""));
            }
        }
        Ok(deleted)
    }

    /// Deletes the files of the backup in this directory. Returns whether there were any.
    fn delete_backup(&self) -> Result<bool, BackupError> {
        let mut names = self.files()?;
        names.retain(|name| is_of_backup(name));
        // The manifest goes first, so that what is left is never taken for a whole backup.
        names.sort_by_key(|name| name != manifest::NAME);
        for name in &names {
            self.delete(name)?;
        }

        self.delete_if_empty();
        Ok(!names.is_empty())
    }
}

/// Whether a backup has files of this name, perhaps while they are written.
fn is_of_backup(name: &str) -> bool {
    let name = name.strip_prefix('.').and_then(|name| name.strip_suffix(".new")).unwrap_or(name);
    let number = name.strip_prefix("log-").or_else(|| name.strip_prefix("state-"));
    name == manifest::NAME || number.is_some_and(|number| number.parse::<u64>().is_ok())
}
