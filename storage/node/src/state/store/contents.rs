//! Reads a whole store while its node does not run.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use fjall::{Keyspace, KvPair};
use halfmoon_fold::key::Kind;
use halfmoon_fold::{Key, Partition};
use halfmoon_log::SegmentId;

use super::embedded::{Caches, Embedded, winners};
use super::parts::Parts;
use crate::state::entry::Put;
use crate::{NodeError, Pair, open_files};

/// The writes in the state log. The database may lack them.
#[derive(Clone, Copy)]
pub(crate) struct LoggedWrites<'a> {
    pub(crate) puts: &'a [Put],
    /// The last entry that the state log has trimmed. The database must have it, and all before.
    pub(crate) trimmed: u64,
}

/// All keys with their values, as the node would see them after its next start. Nothing is written.
pub(crate) struct AllPairs {
    /// The pairs of each keyspace that are not taken yet.
    keyspaces: Vec<Peekable<Pairs>>,
    writes: BTreeMap<Key, Put>,
    /// The key that was taken last.
    last_key: Key,
    /// The bytes in each segment to which the pointers up to that key lead.
    pointed: BTreeMap<SegmentId, u64>,
    parts: Parts,
}

type Pairs = Box<dyn Iterator<Item = fjall::Result<KvPair>>>;

impl AllPairs {
    pub(crate) fn open(
        path: &Path,
        parts: Option<Partition>,
        logged: LoggedWrites<'_>,
    ) -> Result<Self, NodeError> {
        // Neighbouring keys have their long values in different files. A process reads up to seven stores.
        let caches = Caches { open_files: open_files::claim_for_store() / 2, ..Caches::SMALL };
        let parts = Parts::open(path, parts, caches)?;
        let found = parts.synced().entries;
        if found < logged.trimmed {
            return Err(NodeError::StoreBehind { found, expected: logged.trimmed });
        }

        let of_part =
            |part: &Embedded| [&part.cells, &part.values].map(|it| pairs(part, it).peekable());
        let writes = winners(logged.puts).into_values().map(|put| (put.key.clone(), put.clone()));
        Ok(Self {
            keyspaces: parts.all.iter().flat_map(of_part).collect(),
            writes: writes.collect(),
            last_key: Key::default(),
            pointed: BTreeMap::new(),
            parts,
        })
    }

    /// The bytes of the store's files.
    pub(crate) fn bytes(&self) -> u64 {
        self.parts.files().bytes()
    }

    /// Whether the store has this key, wherever it is in the order.
    pub(crate) fn contains(&self, key: &[u8]) -> Result<bool, NodeError> {
        let is_stored = self.parts.keyspace(key).contains_key(key);
        Ok(is_stored.map_err(self.parts.first().failed())? || self.writes.contains_key(key))
    }

    /// Takes the next key in ascending order, with its value. After the last one, this fails if the store has
    /// miscounted a segment.
    pub(crate) fn take(&mut self) -> Result<Option<Pair>, NodeError> {
        let later = (Bound::Excluded(&*self.last_key), Bound::Unbounded);
        let put = self.writes.range::<[u8], _>(later).next().map(|(_, put)| put);

        // An error has no key, and so comes first.
        let heads = self.keyspaces.iter_mut().filter_map(|pairs| {
            let key = pairs.peek()?.as_ref().ok().map(|(key, _)| key.clone());
            Some((key, pairs))
        });
        let first = heads.min_by(|(a, _), (b, _)| a.cmp(b));
        let due = first.filter(|(key, _)| put.is_none_or(|put| key.as_deref() <= Some(&*put.key)));
        let stored = due.and_then(|(_, pairs)| pairs.next()).transpose();
        let stored = stored.map_err(self.parts.first().failed())?;
        if let Some((key, stored)) = &stored
            && let Ok(Some(pointer)) = self.parts.large().new_pointer((key, Some(stored)))
        {
            for (segment, bytes) in pointer.bytes_by_segment() {
                *self.pointed.entry(segment).or_default() += u64::from(bytes);
            }
        }

        let takes_effect = |put: &&Put| {
            stored.as_ref().is_none_or(|(key, value)| **key == *put.key && put.beats(value))
        };
        let (key, value) = match (put.filter(takes_effect), stored) {
            (Some(put), _) => (put.key.clone(), put.value.clone()),
            (None, Some((key, stored))) => {
                let value = self.parts.large().value(&key, &stored);
                ((*key).into(), value.map_err(|error| self.parts.failed_read(error.into()))?)
            }
            (None, None) => {
                let wrong = self.parts.large().first_miscounted(&self.pointed);
                return wrong.map_or(Ok(None), |segment| Err(self.parts.miscounted(segment)));
            }
        };
        self.last_key = key.clone();
        Ok(Some((key, value)))
    }
}

fn pairs(part: &Embedded, keyspace: &Keyspace) -> Pairs {
    let results = part.results.clone();
    let shown = move |pair: fjall::Guard| {
        let (key, stored) = pair.into_inner()?;
        Ok(results.shown(&key, Some(stored))?.map(|value| (key, value)))
    };
    // The store's own keys sort before the state.
    Box::new(keyspace.range([Kind::Base as u8]..).map(shown).filter_map(Result::transpose))
}

/// Lists the damaged files of the store at `path`. `progress` gets the bytes that were read, and those of all
/// files.
pub(crate) fn damaged_files(
    path: &Path,
    parts: Option<Partition>,
    mut progress: impl FnMut(u64, u64),
) -> Result<Vec<PathBuf>, NodeError> {
    let files = Parts::open(path, parts, Caches::SMALL)?.files();
    let (mut done, total) = (0, files.bytes());
    let damaged = files.damaged(|bytes| {
        done += bytes as u64;
        progress(done, total);
    });
    damaged.collect::<Result<_, _>>().map_err(NodeError::directory("read", path))
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::{SeqNum, WriteRank};

    use super::*;
    use crate::state::entry::cell_head;

    #[test]
    fn both_keyspaces_and_the_state_log_are_merged_in_the_order_of_keys() {
        let value = |at| cell_head(WriteRank { cursor: SeqNum(at), ..WriteRank::default() }, false);
        let dir = tempfile::tempdir().unwrap();
        let embedded = Parts::open(dir.path(), None, Caches::SMALL).unwrap();
        for key in ["b1", "c1", "c3", "v1"] {
            embedded.keyspace(key.as_bytes()).insert(key, value(5)).unwrap();
        }
        drop(embedded);

        let puts = [("v2", 1), ("c1", 4), ("c2", 2), ("c2", 1), ("c3", 6)].map(|(key, at)| {
            let key = Key::from(key.as_bytes());
            Put::new(key, value(at).into())
        });
        let logged = LoggedWrites { puts: &puts, trimmed: 0 };
        let mut contents = AllPairs::open(dir.path(), None, logged).unwrap();
        for (key, at) in [("b1", 5), ("c1", 5), ("c2", 2), ("c3", 6), ("v1", 5), ("v2", 1)] {
            assert_eq!(contents.take().unwrap(), Some((key.as_bytes().into(), value(at).into())));
        }
        assert_eq!(contents.take().unwrap(), None);
        assert_eq!(
            [b"v1", b"v2", b"v3"].map(|key| contents.contains(key).unwrap()),
            [true, true, false]
        );
    }
}
