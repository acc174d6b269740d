//! Measures the *own time* of a process: the time in which it computes, or sleeps of its own choice. The time
//! in which it waits for a processor or a disk is the machine's.
//!
//! The limits for the start of a program are in own time. Otherwise an overloaded machine would kill its
//! workers again and again while they start, and each start would add to its load.

use std::time::{Duration, Instant};

use rustix::process::Pid;

use crate::process_stat::{Stat, State};

/// The most time that one look at a process counts for. If looks are further apart, this thread was held up,
/// and probably the process, too.
const STEP_MAX: Duration = Duration::from_millis(500);

/// The own time of one process.
pub(crate) struct OwnTime {
    pid: Pid,
    total: Duration,
    looked_at: Instant,
    /// The processor time of the process at the last look.
    processor_time: Duration,
}

impl OwnTime {
    /// Begins to measure a process that has just started.
    pub(crate) const fn new(pid: Pid, now: Instant) -> Self {
        Self { pid, total: Duration::ZERO, looked_at: now, processor_time: Duration::ZERO }
    }

    /// Looks at the process, and returns its own time so far. Call this several times a second.
    pub(crate) fn measure(&mut self, now: Instant) -> Duration {
        let step = now.saturating_duration_since(self.looked_at).min(STEP_MAX);
        let processor_time = Stat::of(self.pid).map_or(Duration::ZERO, |stat| stat.processor_time);
        let computed = processor_time.saturating_sub(self.processor_time);
        (self.looked_at, self.processor_time) = (now, processor_time);

        let needs_machine = Stat::of_threads(self.pid).any(|it| it.state == State::NeedsMachine);
        self.total += if needs_machine { computed.min(step) } else { step };
        self.total
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rustix::process::{Signal, WaitOptions};

    use super::*;

    #[test]
    fn time_counts_only_while_a_process_sleeps_or_computes() {
        for script in ["exec sleep 1000", "while :; do :; done"] {
            let mut child = Command::new("sh").args(["-c", script]).spawn().unwrap();
            let (pid, mut now) = (Pid::from_child(&child), Instant::now());
            let mut own_time = OwnTime::new(pid, now);
            let mut after_a_step = || {
                now += STEP_MAX;
                own_time.measure(now)
            };
            while after_a_step() < Duration::from_millis(30) {}

            // A stopped process stands for one that gets no processor.
            rustix::process::kill_process(pid, Signal::STOP).unwrap();
            rustix::process::waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
            let times = [after_a_step(), after_a_step()];
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(times[0], times[1], "{script}");
        }
    }
}
