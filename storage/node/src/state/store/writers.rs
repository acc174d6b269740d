//! The threads that write to the parts of a store. That of the first part also divides each task, and joins
//! the results (P1 in `parts.rs`). So a store with one part hands nothing on.

use std::sync::mpsc::{Receiver, RecvError, Sender, SyncSender, channel};

use halfmoon_fold::{DecodedSlice, Feeds, Key, Partition, Slice, Task, TaskResult};
use halfmoon_wire::SeqNum;

use super::Reports;
use super::buffers::Buffers;
use super::embedded::{Embedded, MergedBy, PartTask};
use super::large::Move;
use super::merge::{self, GarbageCounter};
use super::parts::Parts;
use super::{emptied, merging};
use crate::{KeyValueEvent, NodeError, Pair, Put, Synced};

/// A task for the writing threads. [`KeyValue`](crate::KeyValue) describes them.
pub(super) enum WriteTask {
    Apply(Vec<Put>),
    /// The sender gets a message when the values have moved.
    Move(Vec<Move>, Sender<()>),
    Mend(Pair),
    RunTask(Task),
    Persist {
        last_entry: u64,
    },
    SetBookmark(Vec<u8>),
    KeepSnapshot,
    DropSnapshot,
}

type Written = Result<KeyValueEvent, NodeError>;

/// Writes to one part.
pub(super) struct PartWriter {
    pub(super) embedded: Embedded,
    pub(super) garbage: GarbageCounter,
    pub(super) buffers: Buffers,
    /// Tells the thread that passes over deleted keys where to begin.
    pub(super) passes: SyncSender<Key>,
    /// Asks for a new filter of the bases.
    pub(super) filters: SyncSender<()>,
    pub(super) reports: Reports,
}

/// What the thread of another part is asked to do.
pub(super) enum Job {
    Decode(Slice, Sender<DecodedSlice>),
    Write(PartTask),
}

/// The way to the thread of another part, and back. At most one job is on it.
pub(super) struct OtherWriter {
    pub(super) jobs: Sender<Job>,
    pub(super) results: Receiver<Written>,
}

/// Writes to all parts.
pub(super) struct Writers {
    pub(super) parts: Parts,
    pub(super) first: PartWriter,
    pub(super) others: Vec<OtherWriter>,
    /// The position up to which the log is folded.
    pub(super) folded: SeqNum,
}

/// Divides items among the parts by their keys.
fn divide<T: Clone>(
    items: Vec<T>,
    partition: Partition,
    key: impl Fn(&T) -> &Key,
) -> impl Iterator<Item = Vec<T>> {
    let mut shares = vec![Vec::new(); partition.parts()];
    for item in items {
        shares[partition.part_of(key(&item))].push(item);
    }
    shares.into_iter()
}

impl PartWriter {
    pub(super) fn run(mut self, jobs: Receiver<Job>, results: &Sender<Written>) {
        for job in jobs {
            match job {
                Job::Decode(slice, decoded) => drop(decoded.send(slice.decode())),
                Job::Write(task) => {
                    results.send(self.write(task)).ok();
                    self.tidy_up();
                }
            }
        }
    }

    fn write(&mut self, task: PartTask) -> Written {
        let caught_up = match self.embedded.merged_by {
            MergedBy::Database => merge::catch_up(&self.embedded),
            MergedBy::Node => merging::wait_for_merges(&self.embedded),
        };
        caught_up.map_err(self.embedded.failed())?;
        let event = self.embedded.write(task, &mut self.garbage)?;
        if let KeyValueEvent::TaskDone { result: TaskResult::Deleted { .. }, changed } = &event {
            emptied::note_deleted(changed, &self.passes);
        }
        Ok(event)
    }

    /// Does what the result of a task need not wait for.
    fn tidy_up(&mut self) {
        if let Err(error) = self.buffers.empty_if_due(&mut self.embedded) {
            self.reports.send(Err(self.embedded.failed()(error)));
        }
        self.garbage.merge_if_worthwhile(&self.embedded);
        if self.embedded.absent.is_due(&self.embedded.values) {
            self.filters.try_send(()).ok();
        }
    }
}

impl Writers {
    /// Ends at the first error. Otherwise, a later sync note could count the task that has failed.
    pub(super) fn run(mut self, tasks: Receiver<WriteTask>) {
        for task in tasks {
            match self.write(task) {
                Ok(Some(event)) => self.first.reports.send(Ok(event)),
                Ok(None) => {}
                Err(error) => return self.first.reports.send(Err(error)),
            }
            self.first.tidy_up();
        }
    }

    fn write(&mut self, task: WriteTask) -> Result<Option<KeyValueEvent>, NodeError> {
        let (partition, first) = (self.parts.partition, self.parts.first());
        let shares = match task {
            WriteTask::Apply(puts) => {
                divide(puts, partition, |put| &put.key).map(PartTask::Apply).collect()
            }
            WriteTask::Move(moves, done) => {
                self.write_moves(moves)?;
                done.send(()).ok();
                return Ok(None);
            }
            WriteTask::Mend(offered) => {
                match self.parts.mend(offered) {
                    Ok(Some(moved)) => self.write_moves(vec![moved])?,
                    Ok(None) => {}
                    // The flaw stays, so the node copies the state in the end.
                    Err(error) => tracing::warn!(%error, "a damaged value cannot be mended"),
                }
                return Ok(Some(KeyValueEvent::MendEnded));
            }
            WriteTask::RunTask(task) => {
                let feeds = Feeds::read(&self.parts).map_err(first.failed())?;
                let shares = task.divide_with(partition, feeds, |slices| self.decode(slices));
                shares
                    .map_err(|_| self.thread_ended())?
                    .into_iter()
                    .map(Box::new)
                    .map(PartTask::Run)
                    .collect()
            }
            WriteTask::Persist { last_entry } => {
                let synced = Synced { entries: last_entry, folded: self.folded };
                (0..partition.parts()).map(|_| PartTask::Persist(synced)).collect()
            }
            WriteTask::SetBookmark(bookmark) => {
                return first.set_bookmark(&bookmark).map(|()| None).map_err(first.failed());
            }
            WriteTask::KeepSnapshot => {
                first.snapshot.keep(&self.parts.all);
                return Ok(Some(KeyValueEvent::SnapshotKept { folded: self.folded }));
            }
            WriteTask::DropSnapshot => {
                first.snapshot.drop_snapshot();
                return Ok(None);
            }
        };

        let event = self.write_shares(shares)?;
        if let KeyValueEvent::TaskDone { result: TaskResult::Folded { upto, .. }, .. } = event {
            self.folded = upto;
        }
        Ok(Some(event))
    }

    fn write_moves(&mut self, moves: Vec<Move>) -> Result<(), NodeError> {
        let shares = divide(moves, self.parts.partition, |moved| &moved.put.key);
        self.write_shares(shares.map(PartTask::Move).collect()).map(drop)
    }

    /// Has each thread decode one slice of a fold, all at the same time.
    fn decode(&self, mut slices: Vec<Slice>) -> Result<Vec<DecodedSlice>, RecvError> {
        let last = slices.pop();
        let ask = |(index, slice): (usize, _)| {
            let (sender, decoded) = channel();
            self.others[index].jobs.send(Job::Decode(slice, sender)).ok();
            decoded
        };
        let asked: Vec<_> = slices.into_iter().enumerate().map(ask).collect();
        let last = last.map(Slice::decode);
        asked.iter().map(Receiver::recv).chain(last.map(Ok)).collect()
    }

    fn thread_ended(&self) -> NodeError {
        NodeError::store(&self.first.embedded.store)(fjall::Error::Poisoned)
    }

    /// Has each part write its share, all at the same time.
    fn write_shares(&mut self, mut shares: Vec<PartTask>) -> Written {
        let mut asked = Vec::new();
        for (other, share) in self.others.iter().zip(shares.drain(1..)) {
            if !matches!(&share, PartTask::Apply(puts) if puts.is_empty()) {
                other.jobs.send(Job::Write(share)).ok();
                asked.push(other);
            }
        }

        let mut event = self.first.write(shares.remove(0))?;
        for other in asked {
            if let KeyValueEvent::TaskDone { result: of_other, changed: by_other } =
                other.results.recv().map_err(|_| self.thread_ended())??
                && let KeyValueEvent::TaskDone { result, changed } = &mut event
            {
                result.join(of_other);
                changed.extend(by_other);
            }
        }
        Ok(event)
    }
}
