//! The thread that looks after kept segments. It takes them over from the state log, empties those that are
//! mostly garbage, and gives empty ones back to the log's pool.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use fjall::PersistMode;
use halfmoon_fold::Key;
use halfmoon_log::SegmentId;
use halfmoon_wire::broken;

use super::super::Reports;
use super::super::parts::Parts;
use super::super::size::SizeGauge;
use super::super::writers::WriteTask;
use super::{LargeValues, Pointer, index};
use crate::error::room;
use crate::limits::{KEPT_FREED_MAX, KEPT_LOOK_EVERY, KEPT_MOVED_BYTES};
use crate::segment_dir::{ReadFrom, SegmentDir};
use crate::{KeyValueEvent, NodeError, Put};

/// The id of no read. Those of the main thread begin with 1.
const NO_READ: u64 = 0;

/// A large value that goes into the database, if its key still has this pointer (K5).
#[derive(Clone)]
pub(crate) struct Move {
    pub(crate) from: Pointer,
    pub(crate) put: Put,
}

pub(crate) struct Keeper {
    parts: Parts,
    large: Arc<LargeValues>,
    dir: SegmentDir,
    size: SizeGauge,
    /// The segment that is being emptied, with the keys that are still to move.
    emptying: Option<(SegmentId, Vec<Key>)>,
}

impl Keeper {
    /// Takes over the segments that were kept before this start.
    pub(in super::super) fn new(
        parts: Parts,
        dir: SegmentDir,
        size: SizeGauge,
    ) -> Result<Self, NodeError> {
        let large = parts.large().clone();
        for segment in dir.list_kept()? {
            large.ledger().keep(segment, dir.kept_bytes(segment)?);
        }
        Ok(Self { parts, large, dir, size, emptying: None })
    }

    /// Runs until the sender of `dropped` is dropped.
    pub(in super::super) fn run(
        mut self,
        dropped: &Receiver<SegmentId>,
        writes: &Sender<WriteTask>,
        reports: &Reports,
    ) -> Result<(), NodeError> {
        let report = |damage: Option<NodeError>| {
            if damage.is_some() {
                reports.send(Ok(KeyValueEvent::Unreadable { id: NO_READ, hole: None, damage }));
            }
        };
        let mut pause = Duration::ZERO;
        loop {
            match dropped.recv_timeout(pause) {
                Ok(segment) => self.keep(segment)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            self.free_unneeded()?;
            report(self.miscount());

            pause = KEPT_LOOK_EVERY;
            match self.next_moves() {
                Ok(moves) if moves.is_empty() => {}
                Ok(moves) => {
                    // If the writing thread has failed, it has said why.
                    let (done, moved) = channel();
                    writes.send(WriteTask::Move(moves, done)).ok();
                    pause = moved.recv().map_or(pause, |()| Duration::ZERO);
                }
                Err(error) => report(self.parts.damage_of(error)?),
            }
        }
    }

    /// The damage, if a segment is miscounted (K6).
    pub(super) fn miscount(&self) -> Option<NodeError> {
        let segment = self.large.ledger().first_miscounted()?;
        Some(self.parts.miscounted(segment))
    }

    pub(super) fn keep(&self, segment: SegmentId) -> Result<(), NodeError> {
        self.dir.keep(segment)?;
        let file_bytes = self.dir.kept_bytes(segment)?;
        self.large.ledger().keep(segment, file_bytes);
        Ok(())
    }

    pub(super) fn free_unneeded(&self) -> Result<(), NodeError> {
        let unneeded = self.large.ledger().unneeded();
        if !unneeded.is_empty() && !broken!(SegmentFreedBeforeFlush) {
            for part in &self.parts.all {
                part.database.persist(PersistMode::SyncData).map_err(part.failed())?;
            }
        }
        for segment in unneeded.into_iter().take(KEPT_FREED_MAX) {
            let is_unlisted = match self.keys_in(segment) {
                Ok(keys) => keys.is_empty(),
                Err(error) => self.parts.damage_of(error).map(|_| false)?,
            };
            if !is_unlisted {
                self.large.ledger().note_miscount(segment);
                continue;
            }
            // The disk may have lost the whole file.
            if self.dir.current_path(segment).exists() {
                self.dir.recycle(segment)?;
            }
            self.large.ledger().note_freed(segment);
        }
        self.size.set_bytes(self.large.ledger().kept_bytes());
        Ok(())
    }

    /// Reads the values that move next. Only this thread frees segments, so it needs no pin.
    pub(super) fn next_moves(&mut self) -> fjall::Result<Vec<Move>> {
        let (segment, keys) = match self.emptying.take() {
            Some((segment, keys)) => (segment, Ok(keys)),
            None => match self.segment_to_empty() {
                Some(segment) => (segment, self.keys_in(segment)),
                None => return Ok(Vec::new()),
            },
        };
        let moves = keys.and_then(|keys| self.read_some(segment, keys));
        moves.inspect_err(|_| self.large.ledger().note_damage(segment))
    }

    fn segment_to_empty(&self) -> Option<SegmentId> {
        let shared = &self.parts.first().room;
        let (segment, bytes) = self.large.ledger().to_empty(shared.is_short())?;
        // The values go to the journal, and to a file of long values. A full disk would stop the database.
        let needed = 2 * bytes + shared.floor_bytes() + shared.claimed.load(Ordering::Relaxed);
        room(&self.parts.first().store).is_none_or(|room| room >= needed).then_some(segment)
    }

    fn keys_in(&self, segment: SegmentId) -> fjall::Result<Vec<Key>> {
        let mut keys = Vec::new();
        for keyspace in self.parts.keyspaces() {
            keys.extend(index::keys_in(keyspace, segment)?.iter().map(|key| Key::from(&**key)));
        }
        Ok(keys)
    }

    fn read_some(&mut self, segment: SegmentId, mut keys: Vec<Key>) -> fjall::Result<Vec<Move>> {
        let leads_here = |from: &Pointer| from.runs().any(|run| run[0].extent.segment == segment);
        let (mut moves, mut bytes) = (Vec::new(), 0);
        while bytes < KEPT_MOVED_BYTES
            && let Some(key) = keys.pop()
        {
            if let Some(from) =
                self.large.pointer(self.parts.keyspace(&key), &key)?.filter(leads_here)
            {
                bytes += from.value_len();
                let value = self.large.follow(&from, ReadFrom::Disk);
                let value = value.map_err(|error| self.large.flaws.note_unfollowed(&key, error))?;
                moves.push(Move { from, put: Put::new(key, value) });
            }
        }
        self.emptying = (!keys.is_empty()).then_some((segment, keys));
        Ok(moves)
    }
}
