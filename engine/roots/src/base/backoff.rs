//! The pauses between tries.

/// The first pause after a failure, in ns. It doubles with each failure.
const PAUSE_FIRST_NS: u64 = 5_000_000;
/// The longest pause after trouble that is not a function's fault, in ns.
const BACKOFF_MAX_NS: u64 = 5_000_000_000;

/// The pause after the log, the state store or the workers could not serve this many times in a row, in ns.
pub(crate) fn backoff_ns(outages: u32, random: u128) -> u64 {
    pause_ns(outages, BACKOFF_MAX_NS, random)
}

/// The pause after this many failures in a row, in ns.
pub(crate) fn pause_ns(failures: u32, max_ns: u64, random: u128) -> u64 {
    let factor = 1_u64 << failures.saturating_sub(1).min(32);
    let pause_ns = PAUSE_FIRST_NS.saturating_mul(factor).min(max_ns);
    // The pause is between half of `pause_ns` and all of it. The jitter keeps tasks that have collided once
    // from colliding again.
    let jitter_ns = random % u128::from(pause_ns / 2 + 1);
    pause_ns / 2 + u64::try_from(jitter_ns).unwrap_or(0)
}
