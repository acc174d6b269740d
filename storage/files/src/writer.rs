//! Writes to files while the caller prepares the next bytes.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;

use crate::Files;
use crate::ring::Pending;

/// The most writes that one writer has under way. Each keeps its bytes in memory.
pub(crate) const BEHIND_MAX: usize = 8;

/// Writes to files. The writes end in any order, so they must not overlap. A writer that is dropped waits for
/// them.
pub struct Writer {
    files: Files,
    /// The writes that are under way, each with its offset.
    behind: VecDeque<(u64, Pending<()>)>,
}

/// A write that has failed.
#[derive(Debug)]
pub struct WriteError {
    /// Where the write began.
    pub offset: u64,
    /// What the system said.
    pub source: io::Error,
}

impl Writer {
    /// A writer without writes.
    #[must_use]
    pub const fn new(files: Files) -> Self {
        Self { files, behind: VecDeque::new() }
    }

    /// Begins a write. Call [`Self::wait`] before you flush the file.
    ///
    /// # Errors
    /// This write has failed, or an earlier one.
    pub fn write(&mut self, file: &File, offset: u64, bytes: Bytes) -> Result<(), WriteError> {
        let failed = |source| WriteError { offset, source };
        let Some(ring) = self.files.0 else {
            return file.write_all_at(&bytes, offset).map_err(failed);
        };

        self.wait_for_all_but(BEHIND_MAX - 1)?;
        let file = file.try_clone().map_err(failed)?;
        self.behind.push_back((offset, ring.write(file, offset, bytes)));
        Ok(())
    }

    /// Waits until all writes have ended. This does not make them durable.
    ///
    /// # Errors
    /// The first write that has failed.
    pub fn wait(&mut self) -> Result<(), WriteError> {
        self.wait_for_all_but(0)
    }

    fn wait_for_all_but(&mut self, count: usize) -> Result<(), WriteError> {
        while self.behind.len() > count
            && let Some((offset, pending)) = self.behind.pop_front()
        {
            pending.wait().map_err(|source| WriteError { offset, source })?;
        }
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The caller may be about to unlock the files, or to write them anew.
        while self.wait().is_err() {}
    }
}
