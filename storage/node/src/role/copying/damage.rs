//! Has damaged values mended (`copy/mend.rs`), makes room for a repair, and finds out what operators have to
//! be told.

use std::time::Instant;

use halfmoon_fold::Key;
use halfmoon_log::LogState;
use halfmoon_wire::Shortage;

use super::{Copying, Core, Stage};
use crate::NodeError;
use crate::copy::mend::Mend;
use crate::disk::Disk;
use crate::limits::{
    COPY_STILL_AFTER, COPY_TURN_BYTES, DAMAGE_WATCH_EVERY, GARBAGE_LEFT_OUT_AFTER,
    MEND_GIVEN_UP_AFTER, OLD_STORE_REMOVED_AFTER,
};
use crate::reads::{OwnAnswer, ReadRequest, Requester};
use crate::state::hole::describe;

/// What the node has found at its last look.
#[derive(Default)]
pub(super) struct Watch {
    next_at: Option<Instant>,
    has_flaws: bool,
    /// How far the copy has got, and when it got there.
    progress: Option<(Progress, Instant)>,
    stands_still: bool,
    old_store: OldStore,
    /// When the copy has first wanted the log searched.
    first_search_at: Option<Instant>,
    /// Whether records are being read for that.
    is_reading: bool,
}

/// How much is left of a store that was set aside.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum OldStore {
    #[default]
    Whole,
    /// Its segments were still being freed at this time.
    WithoutSegments(Instant),
    Removed,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// A number that changes with each step that lasts.
    done: u64,
    /// What has arrived for the next step. That begins anew whenever a source fails.
    next_bytes: usize,
}

impl Copying {
    /// Whether the store in use is known to have damage.
    pub(in super::super) const fn has_damaged_values(&self) -> bool {
        self.watch.has_flaws || matches!(self.damage, Some(NodeError::StateDamaged { .. }))
    }

    /// Whether the node needs a copy of the state, and that does not get on, or cannot begin.
    pub(in super::super) const fn stands_still(&self) -> bool {
        self.watch.stands_still
    }
}

impl<D: Disk> Core<D> {
    pub(super) fn watch_damage(&mut self) -> Result<(), NodeError> {
        if self.copying.watch.next_at.is_some_and(|at| self.now < at) {
            return Ok(());
        }
        self.copying.watch.next_at = Some(self.now + DAMAGE_WATCH_EVERY);

        let first = self.state.next_damaged(&[]);
        self.copying.watch.has_flaws = first.is_some();
        self.steer_mend(first);
        self.fill_hole();
        self.watch_progress();
        self.free_old_store()
    }

    /// Begins a mend, ends it, or gives it up for a copy. `first` is the first damaged key.
    fn steer_mend(&mut self, first: Option<Key>) {
        let (node, now) = (self.config.node, self.now);
        match (&self.copying.stage, first) {
            (Stage::Complete, Some(key)) => {
                tracing::warn!(%node, damage = describe(&key),
                    "a value does not read back: other members answer for it until it is copied from them");
                let mut mend = Box::new(Mend::new(node, key));
                if let Some(epoch) = self.replica.epoch() {
                    mend.copy.enter_epoch(epoch, &self.members, now);
                }
                self.copying.stage = Stage::Mend(mend);
            }
            (Stage::Mend(_), None) => {
                tracing::info!(%node, "the damaged values are mended: this node has all of the state");
                self.end_mend();
            }
            (Stage::Mend(mend), Some(key)) => {
                let is_over =
                    mend.in_vain_since(&key).is_some_and(|at| now >= at + MEND_GIVEN_UP_AFTER);
                if is_over && !self.refill.is_getting_on(now) {
                    let what = format!("{} cannot be mended", describe(&key));
                    let path = self.config.data_dir.join("store");
                    self.note_damage(NodeError::StateDamaged { path, what });
                }
            }
            _ => {}
        }
    }

    /// Offers the store the next value that another member has sent.
    pub(super) fn mend_next(&mut self) {
        let Stage::Mend(mend) = &mut self.copying.stage else { return };
        if !self.state.can_mend() {
            return;
        }
        let was_in_vain = mend.is_in_vain();
        if let Some(offered) = mend.next_offer(|after| self.state.next_damaged(after), self.now) {
            self.state.mend(offered);
        }
        if mend.is_in_vain() && !was_in_vain {
            // This node may have missed the write that replaces the damaged value.
            self.refill.request(self.now);
        }
    }

    pub(super) fn end_mend(&mut self) {
        if let Stage::Mend(mend) = &self.copying.stage {
            self.closing.extend(mend.copy.lanes());
            self.copying.stage = Stage::Complete;
        }
    }

    /// Shows the copy what this node has where a source has a hole (C9).
    fn fill_hole(&mut self) {
        if let Stage::Copy(copy) = &mut self.copying.stage
            && let Some(key) = copy.obstacle().and_then(|(hole, _)| hole.key())
            && let Some(own) = self.state.read_own_value(key)
        {
            copy.note_own_value(own);
        }
    }

    /// Shows the copy the records that may name a stored value which no source can send (C11).
    pub(super) fn search_log(&mut self) {
        let Copying { stage: Stage::Copy(copy), watch, .. } = &mut self.copying else { return };
        let Some((from, (epoch, end))) = copy.next_to_search().zip(self.replica.watermark()) else {
            return;
        };
        if from <= end && !std::mem::replace(&mut watch.is_reading, true) {
            let (requester, log_state) = (Requester::Copy, LogState::Following);
            let max_bytes = u32::try_from(COPY_TURN_BYTES).unwrap_or(u32::MAX);
            let request = ReadRequest { requester, epoch, log_state, from, max_bytes };
            self.reads.ask(request, &self.replica, &mut self.lanes, &self.metrics);
        }
        let answer = self.reads.take_copy_answer();
        watch.is_reading &= answer.is_none();
        if let Some(OwnAnswer::Records(records)) = answer {
            copy.search(&records);
        }

        let has_waited =
            self.now >= *watch.first_search_at.get_or_insert(self.now) + GARBAGE_LEFT_OUT_AFTER;
        let has_caught_up = self.collecting.tail().is_some_and(|tail| end >= tail);
        if has_waited && has_caught_up && copy.next_to_search().is_some_and(|next| next > end) {
            copy.end_search(self.now);
        }
    }

    fn watch_progress(&mut self) {
        let Copying { stage, watch, folded, last_entry, .. } = &mut self.copying;
        let (log_end, is_flushing) =
            (self.replica.log().durable().end, matches!(stage, Stage::Flush));
        let (progress, obstacle) = match stage {
            Stage::Copy(copy) if !copy.is_over() => {
                let (done, next_bytes) = (copy.merged_bytes(), copy.bytes_of_next());
                (Some(Progress { done, next_bytes }), copy.obstacle())
            }
            // All values are here, and the log has to catch up with them.
            Stage::Copy(_) => (Some(Progress { done: log_end.0, next_bytes: 0 }), None),
            // Both logs grow with each call. Only what the copy needs of them counts.
            Stage::Flush => {
                let done = log_end.min(*folded).0 + self.state.durable().min(*last_entry);
                (Some(Progress { done, next_bytes: 0 }), None)
            }
            Stage::Probe(_) | Stage::GiveUp | Stage::ProbeAgain(_) => {
                (Some(Progress::default()), None)
            }
            Stage::Unknown
            | Stage::Record
            | Stage::RecordAgain(_)
            | Stage::Complete
            | Stage::Mend(_) => (None, None),
        };
        let is_further = |(new, (old, _)): (Progress, (Progress, Instant))| {
            new.done != old.done || new.next_bytes > old.next_bytes
        };
        if progress.zip(watch.progress).is_none_or(is_further) {
            watch.progress = progress.map(|progress| (progress, self.now));
        }

        let stands_still = watch.progress.is_some_and(|(_, at)| self.now >= at + COPY_STILL_AFTER);
        if stands_still && !watch.stands_still {
            let why = match obstacle {
                Some((hole, _)) => {
                    format!("{hole} does not read back on a source, and no other node stands in")
                }
                None if !self.state.has_room_to_copy() => {
                    "the state store takes no writes".to_owned()
                }
                None if is_flushing => "it is not flushed".to_owned(),
                None => "too few other members can send it".to_owned(),
            };
            tracing::warn!(node = %self.config.node, "the copy of the state stands still: {why}");
        }
        watch.stands_still = stands_still;
    }

    /// Frees the store that was set aside, if the disk lacks room (C10). Its segments go first: without them,
    /// it still knows its keys and ranks, and so counts as a source.
    fn free_old_store(&mut self) -> Result<(), NodeError> {
        let Copying { stage: Stage::Copy(copy), lost_state: Some(lost), watch, .. } =
            &mut self.copying
        else {
            return Ok(());
        };
        let is_in_the_way =
            self.troubles.shortage > Shortage::None && watch.old_store != OldStore::Removed;
        if !is_in_the_way || !copy.try_without_own_store(self.now) {
            return Ok(());
        }

        if watch.old_store == OldStore::Whole {
            tracing::warn!(node = %self.config.node, "the copy of the state takes the room of the old store");
        }
        let is_freeing = lost.old_database.as_mut().is_some_and(|old| old.release_segments());
        let (OldStore::WithoutSegments(since), false) = (watch.old_store, is_freeing) else {
            watch.old_store = OldStore::WithoutSegments(self.now);
            return Ok(());
        };
        if self.now < since + OLD_STORE_REMOVED_AFTER {
            return Ok(());
        }
        copy.forget_own_store();
        (lost.old_database, watch.old_store) = (None, OldStore::Removed);
        self.helper.remove_old_store()
    }
}
