//! Unique random numbers, and fingerprints of inputs.

use std::sync::atomic::{AtomicU64, Ordering};

/// A source of random 128-bit numbers. Each is a hash of a counter with a secret seed, so no number is drawn
/// twice.
#[derive(Debug)]
pub struct RandomSource {
    seed: [u8; 32],
    next: AtomicU64,
}

impl RandomSource {
    /// Makes a source from a seed. No other source may have the same seed.
    #[must_use]
    pub fn seeded(seed: [u8; 32]) -> Self {
        Self { seed, next: AtomicU64::new(0) }
    }

    /// The next number.
    pub fn draw(&self) -> u128 {
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        first_128_bits(&blake3::keyed_hash(&self.seed, &index.to_le_bytes()))
    }
}

/// 128 bits of a cryptographic hash. Inputs are compared by it.
#[must_use]
pub fn fingerprint(bytes: &[u8]) -> u128 {
    first_128_bits(&blake3::hash(bytes))
}

fn first_128_bits(hash: &blake3::Hash) -> u128 {
    u128::from_be_bytes(*hash.as_bytes().first_chunk().expect("32 bytes have 16"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_is_drawn_twice() {
        let random = RandomSource::seeded([7; 32]);
        let drawn: std::collections::BTreeSet<u128> = (0..1000).map(|_| random.draw()).collect();
        assert_eq!(drawn.len(), 1000);
    }
}
