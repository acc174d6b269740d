//! The room that merges need on the disk.
//!
//! A merge frees its old files only at its end. It *claims* the most that it may write. But after a large
//! deletion it writes far less, and only the merge itself finds that out. So a merge whose claim does not fit
//! can be *tried*: like any other, it is ended before the disk is full (`unfinished.rs`).

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use fjall::Keyspace;
use halfmoon_wire::broken;

use super::embedded::MergedBy;
use super::hidden::{self, table_bytes};
use crate::limits::{
    MARGIN_UNMERGED_SHARE, STORE_MERGED_MAX_BYTES, STORE_REWRITTEN_SHARE, STORE_STALE_SHARE,
};

/// What all parts and threads of a store know about the room on its disk.
#[derive(Default)]
pub(super) struct SharedRoom {
    /// The bytes that the merges under way may need.
    pub(super) claimed: AtomicU64,
    margin_bytes: AtomicU64,
    is_short: AtomicBool,
    was_short: AtomicBool,
}

impl SharedRoom {
    pub(super) fn set_margin(&self, bytes: u64, is_short: bool) {
        self.margin_bytes.store(bytes, Ordering::Relaxed);
        self.is_short.store(is_short, Ordering::Relaxed);
        self.was_short.fetch_or(is_short, Ordering::Relaxed);
    }

    /// Whether the node has lacked room at any time since the store was opened.
    pub(super) fn was_short(&self) -> bool {
        self.was_short.load(Ordering::Relaxed)
    }

    /// Whether the node lacks room, so that even a little garbage is worth freeing.
    pub(super) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// The free bytes that merges and moves leave to writes.
    pub(super) fn floor_bytes(&self) -> u64 {
        self.margin_bytes.load(Ordering::Relaxed) / MARGIN_UNMERGED_SHARE
    }
}

fn share(bytes: u64, share: f32) -> u64 {
    (bytes as f64 * f64::from(share)) as u64
}

/// The bytes that the largest merge of a keyspace will write, whatever is deleted before.
pub(super) fn largest_merge(keyspace: &Keyspace, merged_by: MergedBy) -> u64 {
    let tables = table_bytes(keyspace);
    if merged_by == MergedBy::Database && tables > STORE_MERGED_MAX_BYTES {
        return STORE_MERGED_MAX_BYTES;
    }
    let long = hidden::long_bytes(keyspace);
    tables + share(long, (1.0 - STORE_STALE_SHARE) * STORE_REWRITTEN_SHARE)
}

/// The bytes of long values that a merge of these levels may write again now.
pub(super) fn rewritten_bytes(
    keyspace: &Keyspace,
    levels: RangeInclusive<u8>,
) -> fjall::Result<u64> {
    let stale = keyspace.fragmented_blob_bytes();
    if stale == 0 || broken!(LongValuesUnclaimed) {
        return Ok(0);
    }
    let named = hidden::long_bytes_named_in(keyspace, levels)?;
    let in_stale_files = share(stale, (1.0 - STORE_STALE_SHARE) / STORE_STALE_SHARE);
    Ok(share(named.min(in_stale_files), STORE_REWRITTEN_SHARE))
}
