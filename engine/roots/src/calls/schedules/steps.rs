//! Notices that the cluster's time has stepped forward by much.
//!
//! Machines that were suspended look just like clocks that are wrong. With wrong clocks, a schedule would run
//! times that are still to come, and no time runs twice. So missed times wait for a correction first.

/// A step counts from this length on, in ns. After a shorter one, no time runs earlier than this.
const STEP_MIN_NS: u64 = 3600 * 1_000_000_000;
/// How long missed times wait after a step, in ns.
const WAIT_NS: u64 = 600 * 1_000_000_000;

/// What an engine has seen of the cluster's time, beside its own monotonic clock.
#[derive(Default)]
pub(super) struct Steps {
    /// The cluster's time minus that clock at the last look, in ns.
    lead_ns: Option<i128>,
    /// Until this time of that clock, missed times wait.
    wait_until_ns: u64,
}

impl Steps {
    pub(super) fn look(&mut self, cluster_ns: u64, own_ns: u64) {
        let lead_ns = i128::from(cluster_ns) - i128::from(own_ns);
        let step_ns = lead_ns - self.lead_ns.replace(lead_ns).unwrap_or(lead_ns);
        if step_ns.unsigned_abs() >= STEP_MIN_NS.into() {
            self.wait_until_ns = if step_ns > 0 { own_ns + WAIT_NS } else { 0 };
        }
    }

    pub(super) const fn is_recent(&self, own_ns: u64) -> bool {
        own_ns < self.wait_until_ns
    }
}
