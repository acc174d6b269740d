//! Rule P12, for functions whose invocations do not all fit into the memory at once.

use std::time::Duration;

use halfmoon_wire::{FunctionName, broken};

use super::Pool;

/// The kills within this time have one cause. A curb is eased at most this often.
const SETTLES_IN: Duration = Duration::from_secs(10);
/// This long after the last kill, a curb ends as soon as it holds nothing back.
const CURBED_FOR: Duration = Duration::from_mins(1);

/// How many invocations of a function may run at once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Curb {
    max: usize,
    changed_at: Duration,
    killed_at: Duration,
}

impl Pool {
    /// Halves the invocations of a function that run at once, because the kernel has killed some of them.
    /// Call this before [`Self::exited`]. Returns whether that may help.
    pub fn curb(&mut self, function: &FunctionName) -> bool {
        let (running, now) = (self.running.of(function), self.now);
        if running <= 1 {
            return false;
        }
        let new = Curb { max: usize::MAX, changed_at: now, killed_at: now };
        let curb = self.curbs.entry(function.clone()).or_insert(new);
        curb.killed_at = now;
        if running / 2 < curb.max {
            (curb.max, curb.changed_at) = (running / 2, now);
        }
        // No curb holds back a function that calls itself.
        curb.max > 1 || now < curb.changed_at + SETTLES_IN
    }

    /// The functions that are curbed, each with the most invocations that may run.
    pub fn curbs(&self) -> impl Iterator<Item = (&FunctionName, usize)> {
        self.curbs.iter().map(|(function, curb)| (function, curb.max))
    }

    /// Whether a curb keeps further invocations of a function from running.
    #[inline]
    pub(super) fn is_curbed(&self, function: &FunctionName) -> bool {
        let is_reached = |curb: &Curb| self.running.of(function) >= curb.max;
        self.curbs.get(function).is_some_and(is_reached) && !broken!(KilledCrowdReturns)
    }

    /// Lets more invocations of a function run, because one has ended.
    #[inline]
    pub(super) fn ease_curb(&mut self, function: &FunctionName) {
        if let Some(curb) = self.curbs.get_mut(function)
            && self.now >= curb.changed_at.max(curb.killed_at) + SETTLES_IN
        {
            (curb.max, curb.changed_at) = (curb.max + curb.max.div_ceil(2), self.now);
        }
    }

    #[cold]
    pub(super) fn end_old_curbs(&mut self) {
        self.curbs.retain(|function, curb| {
            self.now < curb.killed_at + CURBED_FOR || self.running.of(function) >= curb.max
        });
    }
}
