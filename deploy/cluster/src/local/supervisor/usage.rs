//! Measures how much memory and disk space the nodes use.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use serde::Serialize;

use super::{Shared, Supervisor};

/// How much memory and disk space a node uses.
#[derive(Clone, Debug, Serialize)]
pub struct Usage {
    /// The node's role.
    pub role: &'static str,
    /// The node's number.
    pub node: u32,
    /// The process id. It changes when the node is started again.
    pub process: u32,
    /// The bytes of memory that are resident.
    pub memory_bytes: u64,
    /// The bytes that the node's files take on the disk.
    pub disk_bytes: u64,
}

/// The size of a block in which the system counts a file's space.
const BLOCK_BYTES: u64 = 512;

impl Supervisor {
    /// Returns a function that measures all running nodes.
    pub fn usage(&self) -> Arc<dyn Fn() -> Vec<Usage> + Send + Sync> {
        let shared = Arc::clone(&self.shared);
        Arc::new(move || shared.usage())
    }
}

impl Shared {
    fn usage(&self) -> Vec<Usage> {
        // Measuring takes a while. So the list is copied first, and the lock is not held meanwhile.
        let processes: Vec<_> = self
            .lock()
            .by_id
            .values()
            .filter_map(|node| Some((node.kind, node.id, node.child.as_ref()?.id())))
            .collect();

        let mut usage = Vec::new();
        for (kind, id, process) in processes {
            usage.push(Usage {
                role: kind.name(),
                node: id.0,
                process,
                memory_bytes: resident_bytes(process),
                disk_bytes: disk_bytes(&self.layout.node(kind.name(), id)),
            });
        }
        usage
    }
}

/// The resident memory of a process, or 0 if the process has ended.
fn resident_bytes(process: u32) -> u64 {
    let status = procfs::process::Process::new(process.cast_signed()).and_then(|it| it.status());
    status.ok().and_then(|status| status.vmrss).unwrap_or(0) << 10
}

/// The space of all files in a directory. Files that are removed meanwhile count as nothing.
fn disk_bytes(directory: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(directory) else { return 0 };
    let mut total = 0;
    for entry in entries.flatten() {
        total += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
            Ok(metadata) => metadata.blocks() * BLOCK_BYTES,
            Err(_) => 0,
        };
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_below_a_directory_count_for_it() {
        let root = tempfile::tempdir().unwrap();
        let below = root.path().join("below");
        std::fs::create_dir(&below).unwrap();
        let empty = disk_bytes(root.path());
        std::fs::write(root.path().join("a"), vec![1; 100_000]).unwrap();
        std::fs::write(below.join("b"), vec![2; 200_000]).unwrap();
        let full = disk_bytes(root.path()) - empty;
        assert!((300_000..400_000).contains(&full), "{full}");
    }

    #[test]
    fn a_running_process_has_memory_and_one_that_has_ended_has_none() {
        assert!(resident_bytes(std::process::id()) > 100_000);
        assert_eq!(resident_bytes(u32::MAX), 0);
    }
}
