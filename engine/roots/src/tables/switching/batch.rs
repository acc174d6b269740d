//! Converts objects of a table, or empties their unused place, many at a time.
//!
//! The objects of a *batch* are worked on at once. So their requests share messages and flushes. The length
//! of a value is only known once it is read. So the size of a batch follows from the values of the last one.

use std::collections::VecDeque;
use std::rc::Rc;

use halfmoon_protocol::switching::{Converted, convert, empty};
use halfmoon_protocol::{Object, Stop};
use halfmoon_wire::limits::VALUE_MAX_BYTES;

use super::is_outage;
use super::keys::Key;
use super::table_state::PhaseSince;
use crate::base::Base;
use crate::base::ops::{EngineOps, Halt, OpsError};
use crate::base::tree::Tree;

/// The most objects of a batch. A storage node sends values of up to 512 KiB without asking for room, so this
/// also limits the memory that such values take.
pub(super) const OBJECTS_MAX: usize = 128;
/// The objects of the first batch.
const OBJECTS_FIRST: usize = 8;
/// The bytes of values that a batch should have. Functions wait behind them, on the lanes and for the disks.
const BYTES_WANTED: usize = 4 << 20;
/// The most bytes of values that need room, in a batch of several objects. Objects beyond that wait for the
/// next batch.
const ROOM_BYTES: usize = VALUE_MAX_BYTES;
/// The most batches in a row in which no object gets done. That happens if functions change the objects all
/// the time, or if the state store does not answer.
pub(super) const TRIES_MAX: u32 = 64;

/// The batches of one table, in one phase.
pub(super) struct Batches<'a> {
    base: &'a Rc<Base>,
    table: &'a str,
    phase: PhaseSince,
    /// The number of objects in the next batch.
    size: usize,
}

/// What has become of the objects of a batch.
#[derive(Default)]
struct Tally {
    done: usize,
    /// The length of the values of the objects that are done.
    bytes: usize,
    /// Whether an object has found no room, or has got no answer in time.
    was_too_large: bool,
    /// Whether the table has left its phase.
    is_over: bool,
}

impl<'a> Batches<'a> {
    pub(super) const fn new(base: &'a Rc<Base>, table: &'a str, phase: PhaseSince) -> Self {
        Self { base, table, phase, size: OBJECTS_FIRST }
    }

    /// The number of objects in the next batch.
    pub(super) const fn size(&self) -> usize {
        self.size
    }

    /// Works on these objects until all are done. Returns false if some are not: the table has left its
    /// phase, the engine stops, or [`TRIES_MAX`] is reached.
    pub(super) async fn complete(&mut self, keys: Vec<Key>) -> Result<bool, Halt> {
        let (mut left, mut tries) = (VecDeque::from(keys), 0);
        while !left.is_empty() {
            let tally = self.run(&mut left).await?;
            self.size = tally.next_size(self.size);
            tries = if tally.done > 0 { 0 } else { tries + 1 };
            if tally.is_over || tries == TRIES_MAX || self.base.is_draining() {
                return Ok(false);
            }
            if tries > 0 {
                self.base.executor.sleep(self.base.backoff_ns(tries.min(6))).await;
            }
        }
        Ok(true)
    }

    /// Runs one batch with the first objects of `left`. Those that are not done are put back.
    async fn run(&self, left: &mut VecDeque<Key>) -> Result<Tally, Halt> {
        // Storage nodes refuse writes of cells from before the safe point. So the safe point must not pass
        // this batch.
        let _held = self.base.hold(self.base.log.applied());

        let size = self.size.min(left.len());
        let tree = Rc::new(Tree::default());
        tree.batch_room.set(Some(if size == 1 { usize::MAX } else { ROOM_BYTES }));
        let ops = EngineOps::new(Rc::clone(self.base), tree);

        let mut tasks = Vec::with_capacity(size);
        for key in left.drain(..size) {
            let object = Object { table: self.table.into(), key: key[..].into() };
            let task = work_on(Rc::clone(self.base), ops.clone(), object, self.phase);
            tasks.push((key, self.base.executor.spawn(task)));
        }

        let (mut tally, mut failure) = (Tally::default(), None);
        for (key, task) in tasks {
            // Without room for its task, an object waits for the next batch.
            let result = match task {
                Ok(task) => task.await.unwrap_or(Ok(Converted::Again)),
                Err(_) => Ok(Converted::Again),
            };
            match result {
                Ok(Converted::Yes { bytes }) => {
                    tally.done += 1;
                    tally.bytes += bytes;
                    continue;
                }
                Ok(Converted::Again) => {}
                Ok(Converted::Over) => tally.is_over = true,
                Err(Stop::Ops(OpsError::ArenaFull)) => tally.was_too_large = true,
                Err(stop) if is_outage(&stop) => tally.was_too_large = true,
                Err(stop) => failure = Some(stop),
            }
            left.push_back(key);
        }
        failure.map_or(Ok(tally), Err)
    }
}

/// Converts an object if its table is being switched. Otherwise, empties its unused place.
async fn work_on(
    base: Rc<Base>,
    ops: EngineOps,
    object: Object,
    PhaseSince { phase, since }: PhaseSince,
) -> Result<Converted, Halt> {
    let is_open =
        || base.registry.borrow().transitions().phase(&object.table) == Some((since, phase));
    if phase.is_switching() {
        convert(&ops, &object, (since, phase), is_open).await
    } else {
        empty(&ops, &object, phase, is_open).await
    }
}

impl Tally {
    /// The size of the next batch, after one for which `size` was planned.
    fn next_size(&self, size: usize) -> usize {
        let most = if self.was_too_large { size / 2 } else { size * 2 };
        let fitting = (BYTES_WANTED * self.done).checked_div(self.bytes).unwrap_or(usize::MAX);
        most.min(fitting).clamp(1, OBJECTS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_bounded_in_objects_and_in_bytes() {
        let size_after_a_while = |value_bytes: usize| {
            (0..10).fold(OBJECTS_FIRST, |size, _| {
                Tally { done: size, bytes: size * value_bytes, ..Tally::default() }.next_size(size)
            })
        };
        let sizes = [0, 100, 1 << 20, VALUE_MAX_BYTES].map(size_after_a_while);
        assert_eq!(sizes, [OBJECTS_MAX, OBJECTS_MAX, 4, 1]);
    }

    #[test]
    fn batches_that_get_no_room_or_no_answers_shrink_to_one_object() {
        let failed = Tally { was_too_large: true, ..Tally::default() };
        assert_eq!([OBJECTS_MAX, 2, 1].map(|size| failed.next_size(size)), [OBJECTS_MAX / 2, 1, 1]);
    }
}
