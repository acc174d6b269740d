//! Tells the main thread the size of the embedded database. That thread must not ask the database, which
//! locks its list of files while it flushes the list.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::embedded::Embedded;
use super::hidden::unmerged_buffers;
use crate::StoreSize;

/// The size that was measured last. Clones are handles to the same figures.
#[derive(Clone, Default)]
pub(super) struct SizeGauge {
    bytes: Arc<AtomicU64>,
    unmerged_buffers: Arc<AtomicU64>,
}

impl SizeGauge {
    pub(super) fn measure(&self, Embedded { cells, values, .. }: &Embedded) {
        let unmerged = unmerged_buffers(cells).max(unmerged_buffers(values));
        self.bytes.store(cells.disk_space() + values.disk_space(), Ordering::Relaxed);
        self.unmerged_buffers.store(unmerged as u64, Ordering::Relaxed);
    }

    /// Sets the size of files that belong to no part.
    pub(super) fn set_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> StoreSize {
        StoreSize {
            bytes: self.bytes.load(Ordering::Relaxed),
            unmerged_buffers: self.unmerged_buffers.load(Ordering::Relaxed),
        }
    }
}
