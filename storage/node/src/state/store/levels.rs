//! Decides which table files of a keyspace are merged next. This does no I/O.
//!
//! The files lie in seven *levels*. Level 0 has the written buffers. Each other one is sorted, and is older
//! than those above it. A read takes the first value that it finds on its way down.
//!
//! - L1. A step takes a whole level, and passes only empty ones. So no value gets below an older one.
//! - L2. Steps run at the same time only if they touch and pass different levels.
//! - L3. Levels sink as far as they can. So there are empty ones above a long merge, and writes go on.
//!
//! The database makes one kind of step by itself: it moves level 0 into the next level with files, if no
//! keys overlap and neither is being merged. That keeps L1, and so keys that come in order are written once.

use std::ops::{Range, RangeInclusive};

use halfmoon_wire::broken;

/// The lowest level. Only a merge into it removes deleted keys.
pub(super) const LAST: u8 = 6;

/// Level 0 is merged once it has this many files.
const BUFFERS_MERGED: usize = 4;
/// Large folds end their buffers early. Files with these bytes on average wait until they are twice as many.
/// Each further file costs a read one filter, but each further merge writes all keys again.
const FOLD_FILE_BYTES: Range<u64> = 256 << 10..4 << 20;

/// A level is merged into the next one, unless that is more than this many times as large. A higher number
/// means more writes, and fewer levels for reads to pass.
const GROWTH: u64 = 3;

/// The table files of a keyspace.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Levels {
    pub(super) bytes: [u64; LAST as usize + 1],
    /// The number of files in level 0.
    pub(super) buffers: usize,
}

/// A change of the levels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Writes the files of two levels anew, into the lower one. They may be the same level.
    Merge { from: u8, into: u8 },
    /// Moves the files of a level into an empty one, without writing them.
    Move { from: u8, into: u8 },
    /// Merges a few files, which the database chooses. Such steps write more in all, but need little room.
    Small,
}

impl Step {
    /// The levels that the step touches or passes.
    pub(super) const fn levels(self) -> RangeInclusive<u8> {
        match self {
            Self::Merge { from, into } | Self::Move { from, into } => from..=into,
            Self::Small => 0..=LAST,
        }
    }
}

impl Levels {
    pub(super) fn bytes_in(&self, levels: RangeInclusive<u8>) -> u64 {
        levels.map(|level| self.of(level)).sum()
    }

    pub(super) const fn of(&self, level: u8) -> u64 {
        self.bytes[level as usize]
    }

    /// The step that takes a level further down, if one is possible beside those `under_way`.
    pub(super) fn step_from(&self, from: u8, under_way: &[Step]) -> Option<Step> {
        let is_busy = |level| under_way.iter().any(|step| step.levels().contains(&level));
        // A merge of an empty last level still deletes files of long values.
        if (self.of(from) == 0 && from < LAST) || is_busy(from) {
            return None;
        }
        let is_free = |level| self.of(level) == 0 && (!is_busy(level) || broken!(MergePassesMerge));
        let free = (from + 1..=LAST).take_while(|level| is_free(*level)).last();
        let next = Some(LAST.min(free.unwrap_or(from) + 1)).filter(|next| !is_busy(*next));

        let into = match free {
            Some(into) if from > 0 => return Some(Step::Move { from, into }),
            // Writes soon wait for a merge of level 0. So it avoids large levels.
            Some(free) => next.filter(|next| self.is_near(from, *next)).unwrap_or(free),
            None => next?,
        };
        Some(Step::Merge { from, into })
    }

    /// Whether it is time for a step of [`Self::step_from`].
    pub(super) fn is_due(&self, step: Step) -> bool {
        match step {
            Step::Merge { from: 0, .. } => {
                let are_of_folds =
                    FOLD_FILE_BYTES.contains(&(self.of(0) / self.buffers.max(1) as u64));
                self.buffers >= BUFFERS_MERGED << u8::from(are_of_folds)
            }
            Step::Merge { from, into } => from < into && self.is_near(from, into),
            Step::Move { .. } | Step::Small => true,
        }
    }

    const fn is_near(&self, upper: u8, lower: u8) -> bool {
        self.of(lower) <= GROWTH * self.of(upper)
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::broken;

    use super::*;

    /// Levels that have the numbers of their buffers in place of keys.
    #[derive(Default)]
    struct Model {
        levels: [Vec<u64>; LAST as usize + 1],
        /// The steps under way, each with the time of its end, and the last buffer that it takes.
        under_way: Vec<(Step, u64, u64)>,
        written: u64,
    }

    impl Model {
        /// Adds a buffer. In the time until the next one, each merge writes `speed` buffers.
        fn add(&mut self, now: u64, speed: u64) {
            self.levels[0].push(now);
            for (step, _, last) in self.under_way.extract_if(.., |(_, end, _)| *end <= now) {
                let (from, into) = step.levels().into_inner();
                let taken = self.levels[usize::from(from)].extract_if(.., |it| *it <= last);
                let taken: Vec<_> = taken.collect();
                self.levels[usize::from(into)].extend(taken);
            }

            let bytes = self.levels.each_ref().map(|level| level.len() as u64);
            let levels = Levels { bytes, buffers: self.levels[0].len() };
            for from in (0..=LAST).rev() {
                let steps: Vec<_> = self.under_way.iter().map(|(step, ..)| *step).collect();
                let Some(step) = levels.step_from(from, &steps).filter(|it| levels.is_due(*it))
                else {
                    continue;
                };
                let is_merge = matches!(step, Step::Merge { .. });
                let bytes = if is_merge { levels.bytes_in(step.levels()) } else { 0 };
                self.written += bytes;
                self.under_way.push((step, now + bytes / speed, now));
            }
        }
    }

    #[test]
    fn long_merges_keep_the_order_hold_up_no_buffer_and_write_each_byte_a_few_times() {
        const BUFFERS: u64 = 2048;
        for speed in [8, 15, 100] {
            let mut model = Model::default();
            for now in 0..BUFFERS {
                model.add(now, speed);
                assert!(model.levels[0].len() <= crate::limits::STORE_UNMERGED_MAX);
            }
            assert!(model.levels.iter().rev().flatten().copied().eq(0..BUFFERS), "L1");
            assert!(model.written <= 11 * BUFFERS, "{} at {speed}", model.written);
        }
    }

    /// Whether no two steps share a level, whichever levels have files when each of them begins.
    fn are_steps_apart() -> bool {
        let steps = |under_way: Vec<Step>| {
            (0..128_u64).flat_map(|bits| (0..=LAST).map(move |from| (bits, from))).filter_map(
                move |(bits, from)| {
                    let bytes = std::array::from_fn(|level| bits >> level & 1);
                    Levels { bytes, buffers: 1 }.step_from(from, &under_way)
                },
            )
        };
        steps(Vec::new()).all(|first| {
            steps(vec![first]).flat_map(Step::levels).all(|level| !first.levels().contains(&level))
        })
    }

    #[test]
    fn steps_at_the_same_time_share_no_level() {
        assert!(are_steps_apart());
        broken::set(Some("MergePassesMerge"));
        assert!(!are_steps_apart());
        broken::set(None);
    }
}
