//! The segment files of one log in a node's data directory.
//!
//! A file has its full size before it becomes a segment. The directory has a *pool* of such free files: new
//! ones, which are full of zeros, and those of dropped segments. The state store may *keep* a dropped segment
//! for a while, under another name.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use halfmoon_files::{Files, Reader, Span};
use halfmoon_log::{Batch, Log, LogConfig, Recovered, Run, Scan, SegmentId};
use halfmoon_reactor::AlignedBuffer;
use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate, fcntl_setfl};

use crate::NodeError;
use crate::data_dir::sync_dir;
use crate::error::room;
use crate::host::{Fill, OpenedLog, Segment};
use crate::limits::{FILL_PIECE_BYTES, POOL_MAX};
use crate::locks;
use crate::reread::reread;

/// The segment files of one log.
#[derive(Clone, Debug)]
pub(crate) struct SegmentDir {
    path: PathBuf,
    /// The size of new files; 0 if none are made.
    segment_bytes: u64,
}

/// What it means if a log has no segment at all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EmptyLog {
    /// The log is new.
    IsNew,
    /// The log is damaged, because it had segments once.
    IsDamaged,
}

/// Where a read may take its bytes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadFrom {
    PageCache,
    Disk,
}

impl SegmentDir {
    /// Opens the directory of a log that will be written, and creates it if necessary.
    pub(crate) fn open(path: PathBuf, segment_bytes: u64) -> Result<Self, NodeError> {
        let pool = path.join("pool");
        fs::create_dir_all(&pool).map_err(NodeError::directory("create", &pool))?;
        Ok(Self { path, segment_bytes })
    }

    /// Opens the directory of a log that is only read.
    pub(crate) const fn open_read_only(path: PathBuf) -> Self {
        Self { path, segment_bytes: 0 }
    }

    /// Waits until the writes of processes that are gone have ended. Fails if `stop` is set first.
    pub(crate) fn wait_for_writes(&self, stop: &AtomicBool) -> Result<(), NodeError> {
        for id in self.list()? {
            locks::wait_for_writes(&self.segment_path(id), stop)?;
        }
        Ok(())
    }

    /// Reads a log back, and prepares its files for further writes. `visit` is called with its batches in
    /// order. Call [`Self::wait_for_writes`] first.
    pub(crate) fn recover(
        &self,
        config: LogConfig,
        empty_log: EmptyLog,
        visit: impl FnMut(&Batch<'_>),
    ) -> Result<OpenedLog<Arc<File>>, NodeError> {
        let (recovered, ids) = self.scan(Files::PLAIN, config, empty_log, visit)?;
        self.resume(config, recovered, &ids)
    }

    /// Reads a log like [`Self::recover`], but changes nothing. Returns the log, and the ids of all segment
    /// files.
    pub(crate) fn scan(
        &self,
        files: Files,
        config: LogConfig,
        empty_log: EmptyLog,
        mut visit: impl FnMut(&Batch<'_>),
    ) -> Result<(Recovered, Vec<SegmentId>), NodeError> {
        let corrupt = |source| NodeError::Corrupt { path: self.path.clone(), source };
        let ids = self.list()?;
        let mut scan = Scan::new(config);
        let segments = ids.iter().map(|id| {
            let file = File::open(self.segment_path(*id))?;
            // An earlier process may have written data without flushing it. Whatever is read back counts as
            // durable, so it is flushed now.
            file.sync_data()?;
            Span::whole(file)
        });

        let mut reader = Reader::new(files, segments);
        for id in &ids {
            let path = self.segment_path(*id);
            let bytes = reader.read_next().map_err(NodeError::directory("read", &path))?;
            scan.segment(*id, bytes, &mut visit).map_err(corrupt)?;
        }
        drop(reader);

        let recovered = scan.finish().map_err(corrupt)?;
        if recovered.is_empty() && empty_log == EmptyLog::IsDamaged {
            return Err(corrupt(halfmoon_log::CorruptError {
                segment: SegmentId(1),
                offset: 0,
                what: "the directory was in use, and holds no segment".to_owned(),
            }));
        }

        Ok((recovered, ids))
    }

    /// Checks the log on the disk up to the batch with this number, which is durable. Later data may change
    /// while it is read. `pause` is called with the length of each piece, and returns `false` to stop.
    pub(crate) fn scrub(
        &self,
        config: LogConfig,
        durable: u64,
        pause: impl Fn(usize) -> bool,
    ) -> Result<(), NodeError> {
        let corrupt = |source| NodeError::Corrupt { path: self.path.clone(), source };
        let (mut scan, mut bytes) = (Scan::new(config), Vec::new());
        for id in self.list()? {
            let path = self.segment_path(id);
            bytes.clear();
            let collect = |piece: &[u8]| {
                bytes.extend_from_slice(piece);
                pause(piece.len())
            };
            if !reread(&path, collect).map_err(NodeError::directory("read", &path))? {
                return Ok(());
            }
            let result = scan.segment(id, &bytes, |_| {});
            if scan.last_batch() >= durable {
                // All durable batches are intact. An error in `result` could only be about later data.
                return Ok(());
            }
            result.map_err(corrupt)?;
        }

        Err(corrupt(halfmoon_log::CorruptError {
            segment: scan.finish().map_err(corrupt)?.segment(),
            offset: 0,
            what: format!("batch {durable} was flushed, and is not here"),
        }))
    }

    /// Reads the runs of a log from their segments. `visit` is called with each run and its bytes, in order.
    pub(crate) fn read_runs(
        &self,
        files: Files,
        log: &Recovered,
        mut visit: impl FnMut(&Run, &[u8]) -> Result<(), NodeError>,
    ) -> Result<(), NodeError> {
        let spans = log.runs().map(|run| {
            let len = usize::try_from(run.bytes).map_err(io::Error::other)?;
            Ok(Span { file: File::open(self.segment_path(run.segment))?, offset: run.offset, len })
        });

        let mut reader = Reader::new(files, spans);
        for run in log.runs() {
            let path = self.segment_path(run.segment);
            visit(&run, reader.read_next().map_err(NodeError::directory("read", &path))?)?;
        }
        Ok(())
    }

    /// Continues a log that was read back: opens its segments, and recycles the files after its end.
    fn resume(
        &self,
        config: LogConfig,
        recovered: Recovered,
        ids: &[SegmentId],
    ) -> Result<OpenedLog<Arc<File>>, NodeError> {
        let current = recovered.segment();
        let mut segments = Vec::new();
        for id in ids {
            if *id < current {
                segments.push(self.open_segment(*id)?);
            } else if *id > current {
                self.recycle(*id)?;
            }
        }
        segments.push(self.prepare(current, 0)?);
        Ok(OpenedLog { log: Log::resume(config, recovered), segments })
    }

    /// Prepares the file of a segment for writing: the one that exists, a free one, or a new one. A new file
    /// is only made if `room_to_leave` bytes stay free on the disk.
    pub(crate) fn prepare(
        &self,
        id: SegmentId,
        room_to_leave: u64,
    ) -> Result<Segment<Arc<File>>, NodeError> {
        self.prepare_slowly(id, Fill::Zeros, room_to_leave, |_, _| Ok(()))
    }

    /// Like [`Self::prepare`]. While a new file is filled, `pause` is called between the writes, with the
    /// file and its length.
    pub(crate) fn prepare_slowly(
        &self,
        id: SegmentId,
        fill: Fill,
        room_to_leave: u64,
        pause: impl FnMut(&File, u64) -> io::Result<()>,
    ) -> Result<Segment<Arc<File>>, NodeError> {
        let path = self.segment_path(id);
        if !path.exists() {
            let file = match self.free_files()?.pop() {
                Some(free) => free,
                None => self.make_file(id, fill, room_to_leave, pause)?,
            };
            fs::rename(&file, &path)
                .and_then(|()| sync_dir(&self.path))
                .map_err(NodeError::directory("rename", &file))?;
        }

        self.open_segment(id)
    }

    /// Moves a free file of another log into this one's pool, for the segment `id`. Returns `false` if there
    /// is none of the right size.
    pub(crate) fn take_free_file(&self, id: SegmentId, other: &Self) -> bool {
        if other.segment_bytes != self.segment_bytes {
            return false;
        }
        let free = other.free_files().ok().and_then(|mut files| files.pop());
        free.is_some_and(|free| fs::rename(&free, self.free_path(id)).is_ok())
    }

    /// The bytes in the pool: those of the file for the next segment, and those of further ones.
    pub(crate) fn pool_bytes(&self) -> (u64, u64) {
        match self.free_files().map_or(0, |files| files.len() as u64) {
            0 => (fs::metadata(self.new_path()).map_or(0, |file| file.len()), 0),
            count => (self.segment_bytes, (count - 1) * self.segment_bytes),
        }
    }

    /// Deletes the free files, except one for the next segment.
    pub(crate) fn shrink_pool(&self) -> Result<(), NodeError> {
        for path in self.free_files()?.iter().skip(1) {
            fs::remove_file(path).map_err(NodeError::directory("delete", path))?;
        }
        Ok(())
    }

    /// Removes a segment from the log, but keeps its file.
    pub(crate) fn keep(&self, id: SegmentId) -> Result<(), NodeError> {
        let path = self.segment_path(id);
        fs::rename(&path, self.kept_path(id))
            .and_then(|()| sync_dir(&self.path))
            .map_err(NodeError::directory("rename", &path))
    }

    /// The size of a kept segment.
    pub(crate) fn kept_bytes(&self, id: SegmentId) -> Result<u64, NodeError> {
        let path = self.kept_path(id);
        Ok(fs::metadata(&path).map_err(NodeError::directory("read", &path))?.len())
    }

    /// Opens a segment that is in the log or kept, to read whole blocks. The log writes past the page cache,
    /// so only kept segments are ever read through it.
    pub(crate) fn open_to_read(&self, id: SegmentId, source: ReadFrom) -> io::Result<File> {
        // In this order, a file is found even if it is renamed meanwhile.
        let (file, source) = match File::open(self.segment_path(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (File::open(self.kept_path(id))?, source)
            }
            opened => (opened?, ReadFrom::Disk),
        };
        if source == ReadFrom::Disk && fcntl_setfl(&file, OFlags::DIRECT).is_err() {
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        Ok(file)
    }

    /// The file of a segment that is in the log or kept.
    pub(crate) fn current_path(&self, id: SegmentId) -> PathBuf {
        Some(self.segment_path(id))
            .filter(|path| path.exists())
            .unwrap_or_else(|| self.kept_path(id))
    }

    /// Removes a segment that is in the log or kept. Its file goes to the pool, or is deleted if the pool is
    /// full, or has files of another size.
    pub(crate) fn recycle(&self, id: SegmentId) -> Result<(), NodeError> {
        let path = self.current_path(id);
        let has_other_size = fs::metadata(&path).is_ok_and(|file| file.len() != self.segment_bytes);
        let is_useless = has_other_size || self.free_files()?.len() >= POOL_MAX;
        let result =
            if is_useless { fs::remove_file(&path) } else { fs::rename(&path, self.free_path(id)) };
        result.and_then(|()| sync_dir(&self.path)).map_err(NodeError::directory("recycle", &path))
    }

    fn open_segment(&self, id: SegmentId) -> Result<Segment<Arc<File>>, NodeError> {
        let path = self.segment_path(id);
        let (file, direct) = halfmoon_reactor::open_direct(&path, false)
            .map_err(NodeError::directory("open", &path))?;
        locks::lock(&file, &path)?;
        // Recovery and readers leave pages in the cache. A write would have to remove them first, in a
        // thread of the kernel.
        fadvise(&file, 0, None, Advice::DontNeed).ok();
        Ok(Segment { id, file: Arc::new(file), direct })
    }

    /// Makes a new file full of zeros, for the segment `id`. Returns its path.
    fn make_file(
        &self,
        id: SegmentId,
        fill: Fill,
        room_to_leave: u64,
        mut pause: impl FnMut(&File, u64) -> io::Result<()>,
    ) -> Result<PathBuf, NodeError> {
        let needed = self.segment_bytes + room_to_leave;
        if room_to_leave > 0 && room(&self.path).is_some_and(|room| room < needed) {
            return Err(NodeError::Full { path: self.segment_path(id) });
        }

        let path = self.new_path();
        let mut write = || {
            File::create(&path)?;
            // The zeros bypass the page cache. Otherwise, all of them would reach the disk at once, and
            // appends would have to wait.
            let (mut file, _) = halfmoon_reactor::open_direct(&path, false)?;
            // Some file systems cannot reserve room. If the disk is full, the zeros fail as well.
            if fill == Fill::Reserved
                && fallocate(&file, FallocateFlags::empty(), 0, self.segment_bytes).is_ok()
            {
                return file.sync_all();
            }

            let zeros = AlignedBuffer::zeroed(FILL_PIECE_BYTES);
            let mut missing = self.segment_bytes;
            while missing > 0 {
                let len = usize::try_from(missing).unwrap_or(usize::MAX).min(FILL_PIECE_BYTES);
                file.write_all(&zeros.bytes()[..len])?;
                missing -= len as u64;
                if missing > 0 {
                    pause(&file, self.segment_bytes - missing)?;
                }
            }
            file.sync_all()
        };

        write().map_err(|source| {
            // Truncate the file. A partly written one is useless, and its room may be needed.
            File::create(&path).ok();
            NodeError::directory("write", &self.segment_path(id))(source)
        })?;
        Ok(path)
    }

    /// Lists the files of the pool that have the right size.
    fn free_files(&self) -> Result<Vec<PathBuf>, NodeError> {
        let pool = self.path.join("pool");
        let list = || {
            let mut free = Vec::new();
            for entry in fs::read_dir(&pool)? {
                let entry = entry?;
                let is_free = entry.path().extension().is_some_and(|ext| ext == "free");
                // Another thread may have taken the file by now.
                if is_free && entry.metadata().is_ok_and(|file| file.len() == self.segment_bytes) {
                    free.push(entry.path());
                }
            }
            Ok(free)
        };
        list().map_err(NodeError::directory("list", &pool))
    }

    /// Lists the segments, the oldest first.
    pub(crate) fn list(&self) -> Result<Vec<SegmentId>, NodeError> {
        self.list_named(".seg")
    }

    /// Lists the kept segments, the oldest first.
    pub(crate) fn list_kept(&self) -> Result<Vec<SegmentId>, NodeError> {
        self.list_named(".kept")
    }

    fn list_named(&self, suffix: &str) -> Result<Vec<SegmentId>, NodeError> {
        let list = || {
            let mut ids = Vec::new();
            for entry in fs::read_dir(&self.path)? {
                let name = entry?.file_name();
                let digits = name.to_str().and_then(|name| name.strip_suffix(suffix));
                let id = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
                ids.extend(id.map(SegmentId));
            }
            ids.sort_unstable();
            Ok(ids)
        };
        list().map_err(NodeError::directory("list", &self.path))
    }

    fn segment_path(&self, id: SegmentId) -> PathBuf {
        self.path.join(format!("{:016x}.seg", id.0))
    }

    fn kept_path(&self, id: SegmentId) -> PathBuf {
        self.segment_path(id).with_extension("kept")
    }

    fn new_path(&self) -> PathBuf {
        self.path.join("pool").join("new")
    }

    fn free_path(&self, id: SegmentId) -> PathBuf {
        self.path.join("pool").join(format!("{:016x}.free", id.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_segment_of_an_earlier_size_is_deleted_and_does_not_stay_in_the_pool() {
        let (dir, id) = (tempfile::tempdir().unwrap(), SegmentId(1));
        let [before, now] =
            [4096, 8192].map(|size| SegmentDir::open(dir.path().to_owned(), size).unwrap());
        before.prepare(id, 0).unwrap();
        before.keep(id).unwrap();
        now.recycle(id).unwrap();
        assert!(now.list_kept().unwrap().is_empty() && before.free_files().unwrap().is_empty());
    }

    #[test]
    fn a_new_file_is_filled_with_a_pause_between_its_pieces_and_a_free_one_without() {
        const PIECE: u64 = FILL_PIECE_BYTES as u64;
        let dir = tempfile::tempdir().unwrap();
        let segments = SegmentDir::open(dir.path().to_owned(), 3 * PIECE).unwrap();

        for (id, expected) in [(SegmentId(1), &[PIECE, 2 * PIECE][..]), (SegmentId(2), &[])] {
            let mut pauses = Vec::new();
            let note_pause = |_: &File, filled| {
                pauses.push(filled);
                Ok(())
            };
            let segment = segments.prepare_slowly(id, Fill::Zeros, 0, note_pause).unwrap();
            assert_eq!(segment.file.metadata().unwrap().len(), 3 * PIECE);
            assert_eq!(pauses, expected);
            segments.recycle(id).unwrap();
        }
    }
}
