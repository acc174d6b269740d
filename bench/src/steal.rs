//! *Steal time*: the time for which a virtual machine wanted a processor, but its host ran something else.
//! Nodes wait for each other, so a little steal time lowers the figures of a benchmark a lot.

use std::sync::LazyLock;
use std::time::Duration;

use procfs::{CurrentSI as _, KernelStats};

/// A benchmark warns if steal time is at least this share of all processor time, in percent.
const WARN_FROM_PERCENT: u64 = 2;

/// The length of so many ticks of the clock in which Linux reports processor time.
pub(crate) fn time_of(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1000 / procfs::ticks_per_second())
}

/// The time when this process has begun to measure.
static BEGAN: LazyLock<Option<ProcessorTime>> = LazyLock::new(ProcessorTime::now);

/// Notes that this process begins to measure.
pub(crate) fn watch() {
    LazyLock::force(&BEGAN);
}

/// A warning for the user, if much time was stolen since [`watch`].
pub(crate) fn warning() -> Option<String> {
    (*BEGAN)?.warning_until(ProcessorTime::now()?)
}

/// The time of all processors since the machine has started, in ticks of the kernel's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcessorTime {
    total: u64,
    /// The time in which processors had nothing to do, or waited for a disk.
    idle: u64,
    stolen: u64,
}

impl ProcessorTime {
    /// Asks the kernel. `None` if it does not say.
    #[must_use]
    pub fn now() -> Option<Self> {
        let time = KernelStats::current().ok()?.total;
        let (idle, stolen) = (time.idle + time.iowait?, time.steal?);
        let busy = time.user + time.nice + time.system + time.irq? + time.softirq?;
        Some(Self { total: busy + idle + stolen, idle, stolen })
    }

    /// The time for which all processors together have worked between this moment and `later`.
    pub(crate) fn busy_until(self, later: Self) -> Duration {
        let busy = |time: Self| time.total - time.idle - time.stolen;
        time_of(busy(later).saturating_sub(busy(self)))
    }

    /// A warning for the user, if much time was stolen between this moment and `later`.
    #[must_use]
    pub fn warning_until(self, later: Self) -> Option<String> {
        let stolen = later.stolen.checked_sub(self.stolen)?;
        let percent = (100 * stolen).checked_div(later.total.checked_sub(self.total)?)?;
        (percent >= WARN_FROM_PERCENT).then(|| {
            format!(
                "the host of this virtual machine took {percent} % of its processor time (steal time), so \
                 these figures are worse than those of a quiet machine"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(idle: u64, stolen: u64) -> ProcessorTime {
        ProcessorTime { total: 800 + idle + stolen, idle, stolen }
    }

    #[test]
    fn only_time_that_was_stolen_during_the_benchmark_leads_to_a_warning() {
        let start = time(0, 5000);
        assert_eq!(start.warning_until(start), None);
        assert_eq!(start.warning_until(time(990, 5010)), None);

        let warning = start.warning_until(time(880, 5120)).unwrap();
        assert!(warning.contains(" 12 % "), "{warning}");
    }

    #[test]
    fn time_that_was_idle_or_stolen_is_not_busy() {
        let later = ProcessorTime { total: 803 + 90 + 50, idle: 90, stolen: 50 };
        assert_eq!(time(0, 0).busy_until(later), Duration::from_millis(30));
    }
}
