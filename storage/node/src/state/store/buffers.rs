//! Decides when the writes that the embedded database holds in memory go to the disk.
//!
//! By itself, the database would flush tens of MiB of its journal at once, and a flush of the log would wait
//! behind them. And it would write its buffers to table files at the same size on each member, and so at the
//! same time.

use std::sync::mpsc::SyncSender;

use fjall::{AbstractTree as _, PersistMode};

use super::embedded::Embedded;
use crate::limits::{STORE_BUFFER_BYTES, STORE_JOURNAL_PIECE_BYTES};
use crate::stagger::Stagger;

/// Watches the journal and the write buffers, on the writing thread.
pub(super) struct Buffers {
    /// The size at which this node has a write buffer written to a table file.
    full_bytes: u64,
    /// Tells the thread that sends files to the disk that a new one begins.
    new_files: SyncSender<()>,
}

impl Buffers {
    pub(super) fn new(stagger: Stagger, new_files: SyncSender<()>) -> Self {
        Self { full_bytes: stagger.below(STORE_BUFFER_BYTES), new_files }
    }

    /// Flushes the journal if it has gained enough, and has full buffers written in the background.
    pub(super) fn empty_if_due(&self, embedded: &mut Embedded) -> fjall::Result<()> {
        if embedded.unflushed_bytes >= STORE_JOURNAL_PIECE_BYTES {
            embedded.database.persist(PersistMode::SyncData)?;
            embedded.unflushed_bytes = 0;
        }

        for keyspace in [&embedded.cells, &embedded.values] {
            // The database stops all writes once four buffers wait, so none is added while one does.
            let tree = &keyspace.tree;
            if tree.active_memtable().size() >= self.full_bytes && tree.sealed_memtable_count() == 0
            {
                keyspace.rotate_memtable()?;
                // If the thread has not taken the last message yet, it needs no second one.
                self.new_files.try_send(()).ok();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;

    use halfmoon_wire::NodeId;

    use super::super::embedded::WriteTask;
    use super::super::merge::GarbageCounter;
    use super::*;
    use crate::{Put, PutRule};

    const VALUE_BYTES: u64 = 256 << 10;

    /// Writes values until the node has a buffer written. Returns their bytes.
    fn bytes_until_table_file(node: u32) -> u64 {
        let (dir, stagger) = (tempfile::tempdir().unwrap(), Stagger::of(NodeId(node)));
        let mut embedded = Embedded::open(dir.path()).unwrap();
        let (sender, new_files) = sync_channel(1);
        let buffers = Buffers::new(stagger, sender);
        let mut garbage = GarbageCounter::new(sync_channel(1).0, stagger);
        let value: Arc<[u8]> = vec![7; usize::try_from(VALUE_BYTES).unwrap()].into();

        let mut bytes = 0;
        while new_files.try_recv().is_err() {
            assert!(bytes < STORE_BUFFER_BYTES, "the database would write the buffer by itself");
            bytes += VALUE_BYTES;
            let key = format!("v{bytes}").into_bytes().into();
            let put = Put { rule: PutRule::Always, key, value: value.clone(), last_entry: 0 };
            embedded.write(WriteTask::Apply(vec![put]), &mut garbage).unwrap();
            assert!(embedded.unflushed_bytes >= VALUE_BYTES);
            buffers.empty_if_due(&mut embedded).unwrap();
            assert!(embedded.unflushed_bytes < STORE_JOURNAL_PIECE_BYTES);
        }
        assert_eq!(embedded.values.tree.active_memtable().size(), 0);
        bytes
    }

    #[test]
    fn members_write_their_buffers_at_different_sizes_and_flush_their_journals_in_pieces() {
        assert!(bytes_until_table_file(1).abs_diff(bytes_until_table_file(2)) >= 1 << 20);
    }
}
