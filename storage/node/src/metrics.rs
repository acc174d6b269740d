//! The metrics of a node. Its main thread writes them, and any thread reads them.

use std::sync::atomic::{AtomicU64, Ordering};

halfmoon_transport::define_metrics! {
    "halfmoon_storage_";
    promised: gauge "The highest epoch that this node has promised to follow.";
    durable_seq: gauge "The last position of the log that is durable on this node.";
    log_batches: gauge "The number of the last batch of the log that is durable.";
    state_batches: gauge "The number of the last batch of the state log that is durable.";
    log_writes: counter "Writes to the log's disk.";
    log_write_bytes: counter "Bytes written to the log's disk, with padding.";
    state_writes: counter "Writes to the state log.";
    state_write_bytes: counter "Bytes written to the state log, with padding.";
    log_reads_memory: counter "Reads of the log that were answered from memory.";
    log_reads_disk: counter "Reads of the log that were answered from disk.";
    state_requests: counter "Requests to the state store.";
    state_memory_hits: counter "Reads of the state store that were answered from memory.";
    state_overlay_bytes: gauge "Bytes of accepted writes, flushed or not, that the database lacks so far.";
    state_lag_seconds: gauge "For how long the state store has been at its present write or fold.";
    state_bytes: gauge "Bytes of the state store's files, without its logs and journals.";
    state_unmerged_buffers: gauge "Written buffers that wait for a merge. Above 16, writes wait.";
    log_start: gauge "The log on this node begins after this position.";
    log_segments: gauge "Segment files of the log, with the one that is prepared.";
    log_bytes: gauge "Bytes of the log's segment files.";
    folded: gauge "The log is folded into the state store up to here; 0 while the state is copied.";
    deleted_versions: counter "Stored values that garbage collection has deleted.";
    deleted_binaries: counter "Binaries of functions that garbage collection has deleted.";
    copied_bytes: counter "Bytes of state that this node has copied from its peers as a new member.";
    refilled_bytes: counter "Bytes of state that this node had missed, and has got from other members.";
    state_whole: gauge "1 if this node has all of the state, 0 while it is copied.";
    views: counter "Snapshots of the state that this node has taken for backups.";
    scrubs: counter "How often the logs on the disk were read to look for damage.";
    scrubbed_bytes: counter "Bytes of the logs that were read to look for damage.";
    scrub_left_seconds: gauge "About how long the present check of the state store will still take.";
    direct_io: gauge "1 if all segment files bypass the page cache.";
    io_uring: gauge "1 if the node uses io_uring, 0 if the system refuses it.";
    flush_before_ack: gauge "1 if acknowledgements wait for the flush, 0 with memory-quorum.";
}

/// Adds to a counter. Only one thread writes each counter, so no atomic addition is needed.
pub(crate) fn add(counter: &AtomicU64, count: u64) {
    counter.store(counter.load(Ordering::Relaxed) + count, Ordering::Relaxed);
}

pub(crate) fn set(gauge: &AtomicU64, value: u64) {
    gauge.store(value, Ordering::Relaxed);
}
