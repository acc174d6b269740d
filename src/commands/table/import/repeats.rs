//! Finds the rows of a file that replace earlier ones, because they have the same key.

use std::collections::HashSet;
use std::hash::BuildHasher as _;

use crate::commands::table::objects::one_line;

/// The most keys that are remembered. Their hashes take 150 MB.
const KEYS_MAX: usize = 10_000_000;
/// The most repeated keys that a message names.
const NAMED_MAX: usize = 5;

#[derive(Default)]
pub(super) struct Repeats {
    hashes: HashSet<u64>,
    /// The rows whose key an earlier row has.
    pub(super) count: u64,
    /// The first of these keys, each with the line that repeats it.
    named: Vec<(Vec<u8>, u64)>,
}

impl Repeats {
    pub(super) fn add(&mut self, key: &[u8], line: u64) {
        let hash = self.hashes.hasher().hash_one(key);
        if self.hashes.contains(&hash) {
            self.count += 1;
            if self.named.len() < NAMED_MAX && self.named.iter().all(|(named, _)| named != key) {
                self.named.push((key.to_vec(), line));
            }
        } else if self.hashes.len() < KEYS_MAX {
            self.hashes.insert(hash);
        }
    }

    /// What a person has to know.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let named = |(key, line): &(Vec<u8>, u64)| format!("\"{}\" on line {line}", one_line(key));
        let named = self.named.iter().map(named).collect::<Vec<_>>().join(", ");
        let repeated = match self.count {
            0 => None,
            1 => Some(format!("1 row has replaced an earlier one with its key: {named}")),
            count => Some(format!(
                "{count} rows have replaced earlier ones with their keys, such as {named}"
            )),
        };
        let unchecked = (self.hashes.len() == KEYS_MAX)
            .then(|| format!("only repeats of the first {KEYS_MAX} keys are counted"));
        repeated.into_iter().chain(unchecked)
    }
}
