//! How many files the embedded database keeps open. A terabyte has 16,000 files, and many systems allow a
//! process only 1,024 unless it asks for more.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::limits::{OPEN_FILES_WANTED, STORE_OPEN_FILES_SHARE};

/// Raises the limit of this process, as far as the system allows. Returns the share of the database.
pub(crate) fn claim_for_store() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(u64::MAX).min(OPEN_FILES_WANTED);
    let mut allowed = current.unwrap_or(u64::MAX).min(wanted);
    if allowed < wanted {
        match setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }) {
            Ok(()) => allowed = wanted,
            Err(error) => tracing::debug!(%error, "cannot raise the limit of open files"),
        }
    }
    usize::try_from(allowed / STORE_OPEN_FILES_SHARE).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_raised_and_most_of_it_is_left_to_segments_and_lanes() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        let most = maximum.unwrap_or(u64::MAX).min(OPEN_FILES_WANTED);
        setrlimit(Resource::Nofile, Rlimit { current: Some(most - 1), maximum }).unwrap();

        assert_eq!(claim_for_store() as u64, most / STORE_OPEN_FILES_SHARE);
        assert_eq!(getrlimit(Resource::Nofile).current, Some(most));
    }
}
