//! Decides when the writes that the embedded database holds in memory go to the disk.
//!
//! By itself, the database would flush tens of MiB of its journal at once, and a flush of the log would wait
//! behind them. And it would write its buffers to table files at the same size on each member, and so at the
//! same time.
//!
//! The keys of a fold are in order. In an empty buffer, each goes to the end, which is several times as quick
//! as a place among the keys of earlier folds. So a large fold ends its buffer. Reads gain, too, because a
//! table file has a filter, and a buffer has none.

use std::sync::mpsc::SyncSender;

use fjall::PersistMode;

use super::embedded::{Embedded, MergedBy};
use super::hidden;
use crate::limits::{
    STORE_BUFFER_BYTES, STORE_BUFFER_MAX_BYTES, STORE_BUFFER_SHARE, STORE_FULL_BUFFERS_MAX,
    STORE_JOURNAL_PIECE_BYTES, STORE_RUN_KEYS,
};
use crate::stagger::Stagger;

/// Watches the journal and the write buffers, on the writing thread.
pub(super) struct Buffers {
    /// The size at which this node has a write buffer written to a table file.
    full_bytes: u64,
    /// Tells the thread that sends files to the disk that a new one begins.
    new_files: SyncSender<()>,
}

impl Buffers {
    pub(super) fn new(embedded: &Embedded, stagger: Stagger, new_files: SyncSender<()>) -> Self {
        let share = hidden::cache_bytes(&embedded.database) / STORE_BUFFER_SHARE;
        let bytes = match embedded.merged_by {
            MergedBy::Database => STORE_BUFFER_BYTES,
            MergedBy::Node => share.clamp(STORE_BUFFER_BYTES, STORE_BUFFER_MAX_BYTES),
        };
        Self { full_bytes: stagger.below(bytes), new_files }
    }

    pub(super) fn at_most(self, bytes: u64) -> Self {
        Self { full_bytes: self.full_bytes.min(bytes), ..self }
    }

    /// Flushes the journal if it has gained enough, and has full buffers written in the background. Waits
    /// while too many of them are not written yet.
    pub(super) fn empty_if_due(&self, embedded: &mut Embedded) -> fjall::Result<()> {
        if embedded.unflushed_bytes >= STORE_JOURNAL_PIECE_BYTES {
            embedded.database.persist(PersistMode::SyncData)?;
            embedded.unflushed_bytes = 0;
        }

        let has_run = std::mem::take(&mut embedded.last_task_keys) >= STORE_RUN_KEYS
            && embedded.merged_by == MergedBy::Node;
        if has_run {
            embedded.absent.note_large_fold(&embedded.values);
        }
        for (keyspace, has_run) in [(&embedded.cells, false), (&embedded.values, has_run)] {
            if hidden::current_buffer_bytes(keyspace) < self.full_bytes && !has_run {
                continue;
            }
            while hidden::full_buffers(keyspace) >= STORE_FULL_BUFFERS_MAX {
                embedded.wait_a_moment()?;
            }
            hidden::begin_next_buffer(keyspace)?;
            // If the thread has not taken the last message yet, it needs no second one.
            self.new_files.try_send(()).ok();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;

    use fjall::AbstractTree as _;
    use halfmoon_wire::NodeId;

    use super::super::embedded::PartTask;
    use super::super::merge::GarbageCounter;
    use super::*;
    use crate::Put;

    const VALUE_BYTES: u64 = 256 << 10;

    /// Writes values until the node has a buffer written. Returns their bytes.
    fn bytes_until_table_file(node: u32) -> u64 {
        let (dir, stagger) = (tempfile::tempdir().unwrap(), Stagger::of(NodeId(node)));
        let mut embedded = Embedded::open(dir.path()).unwrap();
        let (sender, new_files) = sync_channel(1);
        let buffers = Buffers::new(&embedded, stagger, sender);
        let mut garbage = GarbageCounter::new(sync_channel(1).0, stagger);
        let value: Arc<[u8]> = vec![7; usize::try_from(VALUE_BYTES).unwrap()].into();

        let mut bytes = 0;
        while new_files.try_recv().is_err() {
            assert!(bytes < STORE_BUFFER_BYTES, "the database would write the buffer by itself");
            bytes += VALUE_BYTES;
            let key = format!("v{bytes}").into_bytes().into();
            let put = Put::new(key, value.clone());
            embedded.write(PartTask::Apply(vec![put]), &mut garbage).unwrap();
            assert!(embedded.unflushed_bytes >= VALUE_BYTES);
            buffers.empty_if_due(&mut embedded).unwrap();
            assert!(embedded.unflushed_bytes < STORE_JOURNAL_PIECE_BYTES);
        }
        assert_eq!(embedded.values.tree.active_memtable().size(), 0);
        bytes
    }

    #[test]
    fn a_buffer_does_not_grow_while_the_database_writes_no_table() {
        let dir = tempfile::tempdir().unwrap();
        let mut embedded = Embedded::open(dir.path()).unwrap();
        let buffers = Buffers { full_bytes: 1, new_files: sync_channel(1).0 };
        let values = embedded.values.clone();

        let mut held = Some(values.tree.get_flush_lock());
        for number in 1..=2 * STORE_FULL_BUFFERS_MAX {
            values.insert(format!("b{number}"), "value").unwrap();
            buffers.empty_if_due(&mut embedded).unwrap();
            assert_eq!(values.tree.active_memtable().size(), 0);
            assert!(values.tree.sealed_memtable_count() <= STORE_FULL_BUFFERS_MAX);
            drop(held.take_if(|_| number == STORE_FULL_BUFFERS_MAX));
        }
    }

    #[test]
    fn members_write_their_buffers_at_different_sizes_and_flush_their_journals_in_pieces() {
        assert!(bytes_until_table_file(1).abs_diff(bytes_until_table_file(2)) >= 1 << 20);
    }
}
