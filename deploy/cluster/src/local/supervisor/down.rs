//! The file that says which nodes are down. `halfmoon status` reads it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use halfmoon_wire::NodeId;
use serde::{Deserialize, Serialize};

use super::Kind;
use crate::private;

/// The name of the file in the data directory.
const FILE: &str = "down.json";
/// The size of the file. All of it is written at the start, and then overwritten. So an update needs no new
/// space, and works even when the disk is full.
const FILE_BYTES: usize = 16 << 10;
/// The longest reason in the file, in characters. The reasons of all nodes have to fit.
const WHY_MAX: usize = 400;

/// A node that does not run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DownNode {
    /// The node's role.
    pub role: String,
    /// The node's number.
    pub node: u32,
    /// Why the node does not run.
    pub why: String,
}

/// The content of the file, as JSON.
#[derive(Serialize, Deserialize)]
struct Content {
    /// The process that wrote the file. If it has ended, the file is out of date.
    process: u32,
    down: Vec<DownNode>,
}

/// Writes the file that says which nodes are down.
pub(super) struct DownFile {
    file: Option<File>,
    /// What was written last.
    written: Option<Vec<DownNode>>,
}

impl DownFile {
    /// Creates the file, which says that no node is down.
    pub(super) fn start(directory: &Path) -> Self {
        let file = private::file().open(directory.join(FILE)).ok();
        let mut down_file = Self { file, written: None };
        down_file.write(Vec::new());
        down_file
    }

    /// Writes which nodes are down, if that has changed. If the file has no room for all, the last ones are
    /// left out.
    pub(super) fn write(&mut self, mut down: Vec<DownNode>) {
        if self.written.as_ref() == Some(&down) {
            return;
        }

        self.written = Some(down.clone());
        let process = std::process::id();
        let mut bytes = loop {
            match serde_json::to_vec(&Content { process, down: down.clone() }) {
                Ok(bytes) if bytes.len() <= FILE_BYTES => break bytes,
                _ if down.pop().is_some() => {}
                _ => return,
            }
        };

        bytes.resize(FILE_BYTES, b' ');
        if let Some(file) = &self.file
            && let Err(error) = file.write_all_at(&bytes, 0)
        {
            tracing::debug!(%error, "the file that says which nodes are down cannot be written");
        }
    }
}

impl DownNode {
    pub(super) fn new(kind: Kind, node: NodeId, why: &str) -> Self {
        let why = why.chars().take(WHY_MAX).collect();
        Self { role: kind.name().to_owned(), node: node.0, why }
    }
}

/// Reads which nodes of a cluster on this machine are down, and why. Empty if no supervisor runs.
pub fn down_nodes(directory: &Path) -> Vec<DownNode> {
    let Ok(bytes) = std::fs::read(directory.join(FILE)) else { return Vec::new() };
    match serde_json::from_slice::<Content>(&bytes) {
        Ok(Content { process, down }) if is_running(process) => down,
        Ok(_) | Err(_) => Vec::new(),
    }
}

fn is_running(process: u32) -> bool {
    Path::new("/proc").join(process.to_string()).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_says_which_nodes_are_down_and_leaves_out_those_that_do_not_fit() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(down_nodes(directory.path()), []);
        let mut down_file = DownFile::start(directory.path());
        assert_eq!(down_nodes(directory.path()), []);

        let full = DownNode::new(Kind::Storage, NodeId(1), "the disk is full");
        down_file.write(vec![full.clone()]);
        assert_eq!(down_nodes(directory.path()), [full]);

        let long = DownNode::new(Kind::Engine, NodeId(21), &"ä\"".repeat(WHY_MAX));
        down_file.write(vec![long.clone(); 100]);
        let found = down_nodes(directory.path());
        assert!(!found.is_empty() && found.iter().all(|one| *one == long));

        down_file.write(Vec::new());
        assert_eq!(down_nodes(directory.path()), []);
    }
}
