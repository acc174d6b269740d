//! Reads a whole store while its node does not run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use fjall::Keyspace;
use halfmoon_fold::key::Kind;

use super::embedded::{Embedded, winners};
use crate::NodeError;
use crate::state::entry::Put;

/// The writes in the state log. The database may lack them.
#[derive(Clone, Copy)]
pub(crate) struct LoggedWrites<'a> {
    pub(crate) puts: &'a [Put],
    /// The last entry that the state log has trimmed. The database must have it, and all before.
    pub(crate) trimmed: u64,
}

/// Calls `visit` with every key and its value, as the node would see them after its next start. Cells come
/// first. Apart from that, keys ascend.
pub(crate) fn visit_contents(
    path: &Path,
    logged: LoggedWrites<'_>,
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<(), NodeError> {
    let embedded = Embedded::open(path)?;
    let found = embedded.synced.entries;
    if found < logged.trimmed {
        return Err(NodeError::StoreBehind { found, expected: logged.trimmed });
    }

    let (cells, others): (Vec<_>, Vec<_>) =
        logged.puts.iter().partition(|put| Kind::Cell.matches(&put.key));
    for (keyspace, puts) in [(&embedded.cells, cells), (&embedded.values, others)] {
        visit_merged(keyspace, winners(puts), &mut visit).map_err(embedded.failed())?;
    }
    Ok(())
}

/// Lists the damaged files of the store at `path`.
pub(crate) fn damaged_files(path: &Path) -> Result<Vec<PathBuf>, NodeError> {
    let files = Embedded::open(path)?.files();
    files.damaged(|_| {}).collect::<Result<_, _>>().map_err(NodeError::directory("read", path))
}

/// Calls `visit` with the contents that a keyspace would have after these writes. Nothing is written.
fn visit_merged(
    keyspace: &Keyspace,
    mut writes: BTreeMap<&[u8], &Put>,
    visit: &mut impl FnMut(&[u8], &[u8]),
) -> fjall::Result<()> {
    for pair in keyspace.iter() {
        let (key, value) = pair.into_inner()?;
        // First visit the new keys that sort before this one.
        while let Some(next) = writes.first_entry().filter(|next| **next.key() < *key) {
            let (new_key, put) = next.remove_entry();
            visit(new_key, &put.value);
        }
        match writes.remove(&*key) {
            Some(put) if put.beats(&value) => visit(&key, &put.value),
            Some(_) | None => visit(&key, &value),
        }
    }

    for (key, put) in writes {
        visit(key, &put.value);
    }
    Ok(())
}
