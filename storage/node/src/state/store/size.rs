//! Tells the main thread the size of the embedded database. That thread must not ask the database, which
//! locks its list of files while it flushes the list.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::embedded::Embedded;
use super::hidden::{buffered_bytes, unmerged_buffers};
use super::journals;
use super::room::largest_merge;
use crate::StoreSize;

/// The size that was measured last. Clones are handles to the same figures.
#[derive(Clone, Default)]
pub(super) struct SizeGauge {
    bytes: Arc<AtomicU64>,
    unmerged_buffers: Arc<AtomicU64>,
    buffered_bytes: Arc<AtomicU64>,
    journal_bytes: Arc<AtomicU64>,
    merge_bytes: Arc<AtomicU64>,
}

impl SizeGauge {
    pub(super) fn measure(
        &self,
        Embedded { cells, values, database, merged_by, path, .. }: &Embedded,
    ) {
        let unmerged = unmerged_buffers(cells).max(unmerged_buffers(values));
        self.bytes.store(cells.disk_space() + values.disk_space(), Ordering::Relaxed);
        self.unmerged_buffers.store(unmerged as u64, Ordering::Relaxed);
        self.buffered_bytes.store(buffered_bytes(database), Ordering::Relaxed);
        self.journal_bytes.store(journals::bytes_on_disk(path), Ordering::Relaxed);
        let merge_bytes = largest_merge(cells, *merged_by).max(largest_merge(values, *merged_by));
        self.merge_bytes.store(merge_bytes, Ordering::Relaxed);
    }

    /// Sets the size of files that belong to no part.
    pub(super) fn set_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> StoreSize {
        StoreSize {
            bytes: self.bytes.load(Ordering::Relaxed),
            unmerged_buffers: self.unmerged_buffers.load(Ordering::Relaxed),
            buffered_bytes: self.buffered_bytes.load(Ordering::Relaxed),
            journal_bytes: self.journal_bytes.load(Ordering::Relaxed),
            merge_bytes: self.merge_bytes.load(Ordering::Relaxed),
            claimed_bytes: 0,
        }
    }
}
