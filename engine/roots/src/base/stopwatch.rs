//! Divides the time of a client's call among its [stages](Stage). A moment counts once, however many callees
//! wait in it. The clock is the executor's: it moves once in each turn, and costs nothing to read.

use std::cell::Cell;

use halfmoon_client::Executor;
use halfmoon_host::stages::{Stage, Stages};

const STAGES: usize = Stage::ALL.len();

/// The times of one tree, in ns.
#[derive(Default)]
pub(crate) struct Stopwatch {
    /// `None` unless exactly one request waits for the tree.
    began_ns: Cell<Option<u64>>,
    /// The time is divided up to this moment.
    counted_ns: Cell<u64>,
    spent_ns: [Cell<u64>; STAGES],
    /// The number of laps in each stage.
    laps: [Cell<u32>; STAGES],
    /// The number of appends in the background.
    posted: Cell<u32>,
    /// Since when the tree waits for those.
    hurried_ns: Cell<Option<u64>>,
    /// Up to this moment, the sequencer has got its share of appends.
    ordered_ns: Cell<u64>,
    /// The time of functions that counts for no stage.
    idle_ns: Cell<u64>,
}

/// The tree waits for something, until this is dropped.
pub(crate) struct Lap<'a> {
    stopwatch: &'a Stopwatch,
    executor: &'a Executor,
    count: &'a Cell<u32>,
}

impl Stopwatch {
    pub(crate) fn start(&self, now_ns: u64) {
        self.began_ns.set(Some(now_ns));
    }

    /// Gives up, because a second request waits for the tree. It has not waited from the beginning.
    pub(crate) fn cancel(&self) {
        self.began_ns.take();
    }

    pub(crate) fn lap<'a>(&'a self, executor: &'a Executor, stage: Stage) -> Lap<'a> {
        self.begin(executor, &self.laps[stage as usize])
    }

    /// The lap of an append in the background. It counts only from [`Self::hurry`] on.
    pub(crate) fn lap_of_posted<'a>(&'a self, executor: &'a Executor) -> Lap<'a> {
        self.begin(executor, &self.posted)
    }

    /// Notes that the tree waits for its append in the background.
    pub(crate) fn hurry(&self, now_ns: u64) {
        self.count_until(now_ns);
        self.hurried_ns.update(|since_ns| since_ns.or(Some(now_ns)));
    }

    /// Since when the tree has waited for that append, which has just been answered.
    pub(crate) fn take_hurried_ns(&self) -> Option<u64> {
        self.hurried_ns.take()
    }

    /// Gives the sequencer its share of an append whose lap has ended: the time until the record came back.
    pub(crate) fn note_ordered(&self, sent_ns: u64, arrived_ns: u64) {
        let from_ns = sent_ns.max(self.ordered_ns.get());
        self.ordered_ns.update(|ns| ns.max(arrived_ns));

        let flush_ns = &self.spent_ns[Stage::Flush as usize];
        let share_ns = arrived_ns.saturating_sub(from_ns).min(flush_ns.get());
        flush_ns.update(|ns| ns - share_ns);
        self.spent_ns[Stage::Sequencer as usize].update(|ns| ns + share_ns);
    }

    /// Begins or ends a lap whose guard cannot borrow the stopwatch.
    pub(crate) fn count_lap(&self, now_ns: u64, stage: Stage, laps: i32) {
        self.count_until(now_ns);
        self.laps[stage as usize].update(|count| count.saturating_add_signed(laps));
    }

    /// Notes that a function has only waited for the rate of its queue, for this long.
    pub(crate) fn note_idle(&self, idle_ns: u64) {
        self.idle_ns.update(|ns| ns + idle_ns);
    }

    /// For how long functions have run until the last lap began or ended, in ns.
    pub(crate) const fn function_ns(&self) -> u64 {
        self.spent_ns[Stage::Function as usize].get()
    }

    /// The times until now.
    pub(crate) fn read(&self, now_ns: u64) -> Option<Stages> {
        let us = |ns: u64| u32::try_from(ns / 1000).unwrap_or(u32::MAX);
        let mut stages = Stages::default();
        stages.total_us = us(now_ns - self.began_ns.get()?);

        self.count_until(now_ns);
        for stage in Stage::ALL {
            stages[stage] = us(self.spent_ns[stage as usize].get());
        }
        stages[Stage::Function] = stages[Stage::Function].saturating_sub(us(self.idle_ns.get()));
        Some(stages)
    }

    fn begin<'a>(&'a self, executor: &'a Executor, count: &'a Cell<u32>) -> Lap<'a> {
        self.count_until(executor.now_ns());
        count.update(|count| count + 1);
        Lap { stopwatch: self, executor, count }
    }

    fn count_until(&self, now_ns: u64) {
        let passed_ns = now_ns - self.counted_ns.replace(now_ns);
        let stage = match self.posted.get() > 0 && self.hurried_ns.get().is_some() {
            true => Some(Stage::Flush as usize),
            false => self.laps.iter().rposition(|laps| laps.get() > 0),
        };
        if let Some(stage) = stage {
            self.spent_ns[stage].update(|ns| ns + passed_ns);
        }
    }
}

impl Drop for Lap<'_> {
    fn drop(&mut self) {
        self.stopwatch.count_until(self.executor.now_ns());
        self.count.update(|count| count - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_moment_counts_once_for_what_the_tree_waits_for() {
        let (stopwatch, executor) = (Stopwatch::default(), Executor::new(0));
        let at = |us: u64| executor.set_now(us * 1000);
        let lap = |stage| stopwatch.lap(&executor, stage);
        stopwatch.start(0);

        // A root waits for the worker of a callee. Its Init is in the background, until it is needed.
        let (function, posted, worker) =
            (lap(Stage::Function), stopwatch.lap_of_posted(&executor), lap(Stage::Worker));
        at(3);
        drop(worker);
        at(10);
        stopwatch.hurry(10_000);
        at(100);
        drop(posted);

        // Two appends overlap each other, and a read.
        let (read, first) = (lap(Stage::Read), lap(Stage::Flush));
        at(110);
        let second = lap(Stage::Flush);
        at(200);
        drop((first, second));
        stopwatch.note_ordered(100_000, 120_000);
        stopwatch.note_ordered(110_000, 130_000);
        at(205);
        drop((read, function));

        stopwatch.note_idle(1000);
        let stages = stopwatch.read(300_000).unwrap();
        assert_eq!(Stage::ALL.map(|stage| stages[stage]), [0, 3, 6, 0, 5, 30, 160]);
        assert_eq!(stages.total_us, 300);
    }
}
