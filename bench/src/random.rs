//! Numbers that look random, and are the same in every process.

/// What a generator adds to its seed for each number.
pub const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Turns a seed into a number that looks random. Consecutive seeds have very different results (SplitMix64).
#[must_use]
pub const fn random_from(seed: u64) -> u64 {
    let number = seed.wrapping_add(STEP);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Uses a random number to choose a number below `limit`.
pub(crate) fn pick(random: u64, limit: u32) -> u32 {
    u32::try_from(random % u64::from(limit)).unwrap_or(0)
}
