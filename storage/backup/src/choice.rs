//! Chooses the newest of the backups in one place.
//!
//! People rename and copy backups, and keep other things beside them. So the manifests decide, not the names
//! of the directories. A name counts only if a manifest cannot be read: the choice then fails, unless the
//! name shows that the backup is an older one. An older backup is never taken in silence.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::limits::{MANIFESTS_AT_ONCE, PASSED_OVER_MAX};
use crate::manifest::{self, Manifest};
use crate::{Backup, BackupError, Target, time};

/// The directory that only root may read, at the top of many disks.
const LOST_AND_FOUND: &str = "lost+found";

/// The subdirectories of a place.
#[derive(Default)]
pub(crate) struct Contents {
    /// The backups that have a manifest.
    pub(crate) whole: Vec<Backup>,
    /// The other subdirectories. Each has the error with which its manifest was read, or `None` if it has no
    /// manifest.
    pub(crate) others: Vec<(Target, Option<BackupError>)>,
}

impl Target {
    /// Finds the newest complete backup in this directory. If the directory is itself a backup, returns that
    /// one.
    ///
    /// # Errors
    /// [`BackupError::SeveralClusters`] if the backups are not all of one cluster, and those of
    /// [`Self::newest_of_any_cluster`].
    pub fn newest(&self) -> Result<Backup, BackupError> {
        match self.choose()? {
            (newest, None) => Ok(newest),
            (_, Some(several_clusters)) => Err(several_clusters),
        }
    }

    /// Like [`Self::newest`], but only warns if the backups are of several clusters.
    ///
    /// # Errors
    /// [`BackupError::NoBackup`] if there is no complete backup. [`BackupError::Undecided`] if one whose
    /// manifest cannot be read may be the newest. Other errors if the place cannot be read.
    pub fn newest_of_any_cluster(&self) -> Result<Backup, BackupError> {
        let (newest, several_clusters) = self.choose()?;
        if let Some(several_clusters) = several_clusters {
            self.warn(&several_clusters.to_string());
        }
        Ok(newest)
    }

    /// Returns the newest backup, and [`BackupError::SeveralClusters`] if there are backups of others.
    fn choose(&self) -> Result<(Backup, Option<BackupError>), BackupError> {
        if let Some(manifest) = self.manifest()? {
            let backup = Backup { manifest, target: self.clone() };
            return self.check_nothing_newer_inside(&backup).map(|()| (backup, None));
        }

        let Contents { whole, others } = self.contents()?;
        let several_clusters = self.several_clusters(&whole);
        let newest = newest_of(whole);
        self.pass_over(others, newest.as_ref())?;

        let newest = newest.ok_or_else(|| BackupError::NoBackup { place: self.described("") })?;
        Ok((newest, several_clusters))
    }

    /// Reads the manifest that is directly in this directory, if there is one.
    fn manifest(&self) -> Result<Option<Manifest>, BackupError> {
        let Some(bytes) = self.read(manifest::NAME)? else { return Ok(None) };
        Manifest::parse(&bytes, &self.described(manifest::NAME)).map(Some)
    }

    /// Reads the manifests of all subdirectories.
    pub(crate) fn contents(&self) -> Result<Contents, BackupError> {
        let mut contents = Contents::default();
        for directories in self.subdirectories()?.chunks(MANIFESTS_AT_ONCE) {
            for (target, manifest) in directories.iter().cloned().zip(manifests(directories)) {
                match manifest {
                    Ok(Some(manifest)) => contents.whole.push(Backup { manifest, target }),
                    Ok(None) => contents.others.push((target, None)),
                    Err(error @ BackupError::Unreachable { .. }) => return Err(error),
                    Err(error) => contents.others.push((target, Some(error))),
                }
            }
        }
        Ok(contents)
    }

    /// Fails if this directory, which has the files of `own`, also has a directory with a newer backup. The
    /// user may mean either.
    fn check_nothing_newer_inside(&self, own: &Backup) -> Result<(), BackupError> {
        // Whoever names one backup needs no right to list directories.
        let inside = self.contents().ok().and_then(|contents| newest_of(contents.whole));
        match inside.filter(|inside| age(inside) > age(own)) {
            Some(newer) => Err(BackupError::Nested { place: own.place(), newer: newer.place() }),
            None => Ok(()),
        }
    }

    /// The error that lists the newest backup of each cluster, if there are several clusters.
    fn several_clusters(&self, backups: &[Backup]) -> Option<BackupError> {
        let mut by_age: Vec<&Backup> = backups.iter().collect();
        by_age.sort_by_key(|backup| age(backup));
        let newest: BTreeMap<&str, &Backup> =
            by_age.into_iter().map(|backup| (backup.manifest.cluster.as_str(), backup)).collect();
        if newest.len() < 2 {
            return None;
        }

        let describe = |(cluster, backup): (&str, &Backup)| {
            format!("{} (cluster {cluster}, {})", backup.place(), time::utc(backup.manifest.cut_ns))
        };
        let newest = newest.into_iter().map(describe).collect::<Vec<_>>().join(", ");
        Some(BackupError::SeveralClusters { place: self.described(""), newest })
    }

    /// Warns of the directories that are not used. Fails if one of them may be a complete backup that is
    /// newer than the chosen one.
    fn pass_over(
        &self,
        others: Vec<(Self, Option<BackupError>)>,
        chosen: Option<&Backup>,
    ) -> Result<(), BackupError> {
        // In an idle cluster, the last record may be much older than the backup.
        let chosen_at = chosen.map(|backup| {
            let began = Some(backup.target.name()).filter(|name| time::is_name(name));
            time::name(backup.manifest.cut_ns).max(began.unwrap_or_default())
        });

        let mut warnings = Vec::new();
        for (directory, error) in others.into_iter().rev() {
            let (name, place) = (directory.name(), directory.described(""));
            let is_time = time::is_name(&name);
            let is_older = is_time && chosen_at.as_ref().is_some_and(|chosen| name < *chosen);
            let Some(error) = error else {
                if is_time && !is_older {
                    warnings.push(format!("{place} is passed over: it is not whole"));
                }
                continue;
            };

            // Other programs and users have directories that may not be read.
            let is_foreign = !is_time && matches!(error, BackupError::Forbidden { .. });
            if !is_older && !is_foreign {
                return Err(BackupError::Undecided { why: error.to_string() });
            }
            if name != LOST_AND_FOUND {
                warnings.push(format!("{place} is passed over: {error}"));
            }
        }

        warnings.iter().take(PASSED_OVER_MAX).for_each(|warning| self.warn(warning));
        if warnings.len() > PASSED_OVER_MAX {
            self.warn(&format!("{} more are passed over", warnings.len() - PASSED_OVER_MAX));
        }
        Ok(())
    }
}

/// Reads the manifests of these directories, all at once.
fn manifests(directories: &[Target]) -> Vec<Result<Option<Manifest>, BackupError>> {
    std::thread::scope(|scope| {
        let readers: Vec<_> =
            directories.iter().map(|directory| scope.spawn(|| directory.manifest())).collect();
        let results = readers.into_iter().map(std::thread::ScopedJoinHandle::join);
        results.map(|read| read.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// The key by which newer backups come later. The time in a log never goes back, even if clocks do. It may
/// stand still, and then the position decides.
pub(crate) const fn age(backup: &Backup) -> (u64, u64) {
    (backup.manifest.cut_ns, backup.manifest.cut)
}

/// Returns the newest of these backups.
fn newest_of(mut backups: Vec<Backup>) -> Option<Backup> {
    let newest = backups.iter().map(age).max()?;
    backups.retain(|backup| age(backup) == newest);
    if backups.len() == 1 {
        return backups.pop();
    }

    // These are copies, or backups of an idle cluster. A program that copies may begin with the manifest, so
    // a copy may lack files. Among the complete ones, an original comes first.
    backups.into_iter().max_by_key(|backup| {
        let name = backup.target.name();
        (has_all_files(backup), time::is_name(&name), name)
    })
}

/// Whether each file of a backup is there, with its length.
fn has_all_files(Backup { manifest, target }: &Backup) -> bool {
    let mut parts = manifest.log.iter().chain(&manifest.state);
    parts.all(|part| target.len(&part.name) == Some(part.bytes))
}
