//! Waits between two loads until the machine is quiet.
//!
//! Each system works on after its load has ended: it folds its log, or merges its files. That work would take
//! processor time from the next load, which is that of another system.

use std::time::Duration;

use crate::steal::ProcessorTime;

/// How often the processors' time is read.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The machine is quiet if it has used at most this much processor time since the last look.
const QUIET_BUSY_MAX: Duration = Duration::from_millis(60);
/// The machine has to be quiet at this many looks in a row. That is longer than the time between two folds.
const QUIET_LOOKS: u32 = 6;
/// The most looks of one wait: 15 s.
const LOOKS_MAX: u32 = 60;

/// What the report says if a wait was in vain.
pub(super) const NOT_QUIET: &str = "The machine did not become quiet between two loads. From then on, the \
    loads followed each other at once, so one system may have slowed the next one down.";

/// Waits until the machine is quiet. Returns `false` if that takes too long, or if the kernel does not say.
pub(super) fn wait() -> bool {
    becomes_quiet(std::iter::from_fn(|| {
        let before = ProcessorTime::now()?;
        std::thread::sleep(LOOK_EVERY);
        Some(before.busy_until(ProcessorTime::now()?))
    }))
}

/// Takes looks until the machine is quiet. Each has the processor time that was used since the one before.
fn becomes_quiet(looks: impl Iterator<Item = Duration>) -> bool {
    let mut in_a_row = 0;
    looks.take(LOOKS_MAX as usize).any(|busy| {
        in_a_row = if busy <= QUIET_BUSY_MAX { in_a_row + 1 } else { 0 };
        in_a_row == QUIET_LOOKS
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_between_two_folds_does_not_end_the_wait() {
        let second = [LOOK_EVERY, Duration::ZERO, Duration::ZERO, Duration::ZERO, Duration::ZERO];
        let mut looks = second.repeat(3).into_iter().chain([QUIET_BUSY_MAX; 10]);
        assert!(becomes_quiet(&mut looks));
        assert_eq!(looks.count(), 8);
    }

    #[test]
    fn the_wait_ends_on_a_machine_that_is_always_busy() {
        assert!(!becomes_quiet(std::iter::repeat(LOOK_EVERY)));
    }
}
