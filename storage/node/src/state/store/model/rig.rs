//! A store with all of its threads, beside the segments of a state log.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use halfmoon_fold::{Key, Partition};
use halfmoon_log::{Extent, SegmentId};
use halfmoon_wire::NodeId;
use tempfile::TempDir;

use super::super::parts::Parts;
use super::super::tests::Unheard;
use super::super::{Store, StoreSetup};
use crate::segment_dir::SegmentDir;
use crate::{Hole, KeyValue as _, KeyValueEvent, Pair, Put, RoleConfig};

const SEGMENT_BYTES: u32 = 256 << 10;
const PIECE_BYTES: usize = 20 << 10;

/// How long a test waits for the threads of a store.
pub(crate) const PATIENCE: Duration = Duration::from_mins(2);

pub(crate) struct Rig {
    pub(crate) store: Store,
    pub(crate) segments: SegmentDir,
    /// The segments that the store has taken over since it was opened.
    pub(crate) dropped: Vec<SegmentId>,
    /// Where the next piece goes.
    end: (SegmentId, u32),
    setup: StoreSetup,
    pub(crate) dir: TempDir,
}

impl Rig {
    pub(crate) fn new(parts: Option<Partition>, buffer_bytes_max: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = RoleConfig::new(dir.path().to_owned(), NodeId(1), 1);
        let setup = StoreSetup {
            buffer_bytes_max,
            packs_results: parts.is_some(),
            ..StoreSetup::new(&config, parts, Arc::new(Unheard))
        };
        Self::open(dir, setup, (SegmentId(0), SEGMENT_BYTES))
    }

    fn open(dir: TempDir, setup: StoreSetup, end: (SegmentId, u32)) -> Self {
        let segments = SegmentDir::open(dir.path().join("state"), SEGMENT_BYTES.into()).unwrap();
        let mut store = Store::open(&dir.path().join("store"), &setup).unwrap();
        store.look_after_segments(segments.clone(), None).unwrap();
        Self { store, segments, dropped: Vec::new(), end, setup, dir }
    }

    /// Goes on with what a kill at this moment would leave.
    pub(crate) fn crash(&mut self) {
        *self = Self::open(left_by_kill(self.dir.path()), self.setup.clone(), self.end);
    }

    pub(in super::super) fn parts(&self) -> &Parts {
        self.store.parts.as_ref().unwrap()
    }

    pub(crate) fn next_event(&self) -> KeyValueEvent {
        self.store.events.recv_timeout(PATIENCE).unwrap()
    }

    /// Puts a large value into the state log.
    pub(crate) fn logged(&mut self, put: Put) -> Put {
        let pieces = put.value.chunks(PIECE_BYTES).filter(|_| put.is_large());
        Put { extents: pieces.map(|piece| self.append(piece)).collect(), ..put }
    }

    fn append(&mut self, piece: &[u8]) -> Extent {
        let len = u32::try_from(piece.len()).unwrap();
        if self.end.1 + len > SEGMENT_BYTES {
            self.end = (SegmentId(self.end.0.0 + 1), 0);
            self.segments.prepare(self.end.0, 0).unwrap();
        }
        let (segment, offset) = self.end;
        let file = File::options().write(true).open(self.segments.current_path(segment)).unwrap();
        file.write_all_at(piece, offset.into()).unwrap();
        self.end.1 += len + 5;
        Extent { segment, offset, len }
    }

    pub(crate) fn apply(&mut self, puts: Vec<Put>) {
        self.store.apply(puts);
        let event = self.next_event();
        assert_matches!(event, KeyValueEvent::Applied);
    }

    /// Lets the state log drop all segments but the last one.
    pub(crate) fn drop_segments(&mut self) {
        for id in self.segments.list().unwrap() {
            if id == self.end.0 || self.dropped.contains(&id) {
                continue;
            }
            match self.store.keep_segment(id) {
                true => self.dropped.push(id),
                false => self.segments.recycle(id).unwrap(),
            }
        }
    }

    /// Reads all pages after a key, of the store or of its snapshot.
    pub(crate) fn scan(
        &mut self,
        scan: fn(&mut Store, u64, Key),
        mut after: Key,
    ) -> (Vec<Pair>, Vec<Hole>) {
        let (mut pairs, mut holes) = (Vec::new(), Vec::new());
        loop {
            scan(&mut self.store, 1, after);
            let event = self.next_event();
            if let KeyValueEvent::Unreadable { hole: Some(hole), .. } = event {
                after = hole.last.clone();
                holes.push(hole);
                continue;
            }
            let KeyValueEvent::Page { page, .. } = event else { panic!("{event:?}") };
            pairs.extend(page.items.iter().cloned());
            if page.end {
                return (pairs, holes);
            }
            after = page.items.last().unwrap().0.clone();
        }
    }
}

/// Copies what a killed process would leave in a directory. The threads of the store go on meanwhile, so a
/// copy counts only if no file has changed.
pub(crate) fn left_by_kill(from: &Path) -> TempDir {
    let copy = || {
        let (dir, before) = (tempfile::tempdir()?, list(from)?);
        for path in before.keys() {
            let to = dir.path().join(path.strip_prefix(from).map_err(io::Error::other)?);
            if path.is_dir() { fs::create_dir(to)? } else { copy_file(path, &to)? }
        }
        Ok::<_, io::Error>((list(from)? == before).then_some(dir))
    };
    loop {
        match copy() {
            Ok(Some(dir)) => return dir,
            Ok(None) => {}
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::NotFound, "{error}"),
        }
    }
}

/// All that is below a directory, each with its inode, its length and the time of its last change.
pub(crate) fn list(dir: &Path) -> io::Result<BTreeMap<PathBuf, (u64, u64, i64)>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let found = fs::metadata(&path)?;
        if found.is_dir() {
            all.extend(list(&path)?);
        }
        all.insert(path, (found.ino(), found.len(), found.mtime_nsec()));
    }
    Ok(all)
}

/// Of a journal, only the beginning is in use.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    if from.extension().is_none_or(|extension| extension != "jnl") {
        return fs::copy(from, to).map(drop);
    }
    let (from, mut to, zeros) = (File::open(from)?, File::create(to)?, vec![0; 64 << 10]);
    let (mut piece, mut offset) = (zeros.clone(), 0);
    loop {
        let len = from.read_at(&mut piece, offset)?;
        to.write_all(&piece[..len])?;
        offset += len as u64;
        if piece[..len] == zeros[..len] {
            return Ok(());
        }
    }
}
