//! Sends the files that the embedded database writes to the disk in small steps.
//!
//! The database writes a file of 64 MiB into the page cache, and then flushes all of it at once. Each flush
//! of the log would wait behind that, for hundreds of ms.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use fjall::{AbstractTree as _, AnyTree, Keyspace};
use rustix::fs::{Advice, fadvise};

/// How often the thread looks for new bytes. The database writes a few MiB in this time.
const LOOK_EVERY: Duration = Duration::from_millis(30);

/// The directories of a keyspace. Each has files that are numbered in the order in which they were begun.
const DIRECTORIES: [&str; 2] = ["tables", "blobs"];

/// How far the newest file of a directory is on its way to the disk.
#[derive(Default, PartialEq, Eq, Debug)]
struct Sent {
    number: u64,
    bytes: u64,
}

/// Runs until the sender of `stop` is dropped.
pub(super) fn run(keyspaces: &[Keyspace], stop: &Receiver<()>) {
    let mut sent: BTreeMap<PathBuf, Sent> = BTreeMap::new();
    while stop.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
        for keyspace in keyspaces.iter().filter(|keyspace| writes_files(keyspace)) {
            for directory in DIRECTORIES.map(|name| keyspace.path().join(name)) {
                // A file may be gone already. The database's own flush reports all errors that matter.
                sent.entry(directory.clone()).or_default().send_rest(&directory).ok();
            }
        }
    }
}

fn writes_files(keyspace: &Keyspace) -> bool {
    let tree = match &keyspace.tree {
        AnyTree::Standard(tree) => tree,
        AnyTree::Blob(tree) => &tree.index,
    };
    tree.sealed_memtable_count() > 0 || tree.is_compacting()
}

impl Sent {
    /// Starts the writing of what the newest file has gained. This does not wait for the disk.
    fn send_rest(&mut self, directory: &Path) -> io::Result<()> {
        let names = fs::read_dir(directory)?.flatten().map(|entry| entry.file_name());
        let numbers = names.filter_map(|name| name.to_str()?.parse::<u64>().ok());
        let Some(number) = numbers.max() else { return Ok(()) };
        if number != self.number {
            *self = Self { number, bytes: 0 };
        }

        let file = File::open(directory.join(number.to_string()))?;
        let len = file.metadata()?.len();
        if let Some(gained) = NonZero::new(len.saturating_sub(self.bytes)) {
            // Linux begins to write the dirty pages of the range, and drops only those that were clean.
            fadvise(&file, self.bytes, Some(gained), Advice::DontNeed)?;
            self.bytes = len;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::embedded::Embedded;
    use super::*;

    #[test]
    fn the_newest_file_of_each_kind_is_found_where_the_database_writes_it() {
        let dir = tempfile::tempdir().unwrap();
        let embedded = Embedded::open(dir.path()).unwrap();
        let mut all = DIRECTORIES.map(|name| (embedded.values.path().join(name), Sent::default()));

        for number in 0..11 {
            embedded.values.insert(format!("b{number}"), vec![7; 1 << 16]).unwrap();
            embedded.flush(&embedded.values, || true).unwrap();
        }
        drop(embedded);

        for (directory, sent) in &mut all {
            sent.send_rest(directory).unwrap();
            let len = fs::metadata(directory.join(sent.number.to_string())).unwrap().len();
            assert!(sent.number >= 10 && sent.bytes == len, "{sent:?}");
        }
    }
}
