//! Fuzzes decoders, in the tests of their own packages.
//!
//! A test names valid samples. Each *case* is a sample with a few random changes, whose checksums are then
//! made right again. A case that the decoder accepts may become a sample itself. The test fails if a case
//! panics, hangs, or takes too much memory.
//!
//! The cases follow from `PROPTEST_RNG_SEED`. `HALFMOON_FUZZ_SECONDS` lets each test go on for that long.

#![forbid(unsafe_code)]

mod mutate;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use fastrand::Rng;
use halfmoon_wire::{Crc32c, RECORD_HEADER_BYTES, encoded_len};

/// A case that takes this long hangs. No case takes a second, even on a busy machine with a slow disk.
const HANG: Duration = Duration::from_mins(2);

/// The most accepted cases that are kept as further samples.
const LEARNED_MAX: usize = 256;

/// What a decoder may allocate for each byte of a case. A short field may become a large structure.
const BYTES_PER_BYTE_MAX: usize = 32;

/// The bytes of a case, in *pieces*: messages, records, batches or files. A change stays within one piece, or
/// moves whole pieces. There is at least one.
pub type Case = Vec<Vec<u8>>;

/// How a decoder is fuzzed.
pub struct Fuzzer {
    /// The name in the report.
    pub name: &'static str,
    /// The valid cases.
    pub samples: Vec<Case>,
    /// The number of cases in a short run.
    pub cases: u64,
    /// Makes the checksums and lengths of a case right again. Some cases are left without that.
    pub repair: fn(&mut Case),
    /// The most bytes that a case may have allocated at once, besides those in proportion to its length.
    pub memory_max: usize,
}

impl Fuzzer {
    /// A fuzzer for a quick decoder without checksums.
    #[must_use]
    pub fn new(name: &'static str, samples: Vec<Case>) -> Self {
        Self { name, samples, cases: 20_000, repair: |_| {}, memory_max: 1 << 20 }
    }

    /// Calls `decode` with each case. It returns whether the decoder has accepted the case.
    ///
    /// # Panics
    /// If a case panics or takes too much memory, or if a sample is refused. Also if all changed cases get
    /// the same answer, because then little was tested. If a case hangs, the process is aborted.
    pub fn run(&self, mut decode: impl FnMut(&Case) -> bool) {
        for sample in &self.samples {
            let mut sample = sample.clone();
            (self.repair)(&mut sample);
            assert!(decode(&sample), "a sample is refused:\n{}", in_hex(&sample));
        }

        let (seed, done) = (variable("PROPTEST_RNG_SEED").unwrap_or(1), &AtomicU64::new(0));
        let accepted = std::thread::scope(|scope| {
            let (_running, ended) = channel();
            scope.spawn(move || watch(self.name, seed, done, &ended));
            self.try_cases(seed, done, &mut decode)
        });

        let (name, done) = (self.name, done.load(Ordering::Relaxed));
        eprintln!("{name}: {done} cases from seed {seed}, {accepted} accepted");
        assert!(accepted > 0 && accepted < done, "all cases have got the same answer");
    }

    /// Tries cases, and counts them in `done`. Returns how many were accepted.
    fn try_cases(&self, seed: u64, done: &AtomicU64, decode: &mut dyn FnMut(&Case) -> bool) -> u64 {
        let time = Duration::from_secs(variable("HALFMOON_FUZZ_SECONDS").unwrap_or(0));
        let (began, mut random) = (Instant::now(), Rng::with_seed(seed));
        let (mut pool, mut accepted) = (self.samples.clone(), 0);

        while done.load(Ordering::Relaxed) < self.cases || began.elapsed() < time {
            let from = if random.bool() { &pool } else { &self.samples };
            let mut case = mutate::draw(from, &mut random);
            if random.u8(..16) > 0 {
                (self.repair)(&mut case);
            }

            let tried = catch_unwind(AssertUnwindSafe(|| self.try_case(&case, decode)));
            let number = done.fetch_add(1, Ordering::Relaxed);
            let is_accepted = tried.unwrap_or_else(|panic| {
                eprintln!(
                    "{}: case {number} from seed {seed} fails:\n{}",
                    self.name,
                    in_hex(&case)
                );
                resume_unwind(panic)
            });

            if is_accepted {
                accepted += 1;
                if pool.len() == self.samples.len() + LEARNED_MAX {
                    pool.swap_remove(random.usize(self.samples.len()..pool.len()));
                }
                pool.push(case);
            }
        }
        accepted
    }

    fn try_case(&self, case: &Case, decode: &mut dyn FnMut(&Case) -> bool) -> bool {
        let mut is_accepted = false;
        let used = allocation_counter::measure(|| is_accepted = decode(case)).bytes_max;
        let len: usize = case.iter().map(Vec::len).sum();
        let allowed = self.memory_max + BYTES_PER_BYTE_MAX * len;
        assert!(used <= allowed as u64, "{used} bytes were allocated for a case of {len}");
        is_accepted
    }
}

/// Aborts the process if no case ends for a long time. Returns once the sender of `ended` is dropped.
fn watch(name: &str, seed: u64, done: &AtomicU64, ended: &Receiver<()>) {
    let mut before = 0;
    while ended.recv_timeout(HANG) == Err(RecvTimeoutError::Timeout) {
        let now = done.load(Ordering::Relaxed);
        if now == before {
            eprintln!("{name}: case {now} from seed {seed} hangs");
            std::process::abort();
        }
        before = now;
    }
}

/// The number in an environment variable, if that is set.
fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.trim().parse().unwrap_or_else(|_| panic!("{name} is {text:?}, and not a number")))
}

/// The bytes of a case, with a line for each piece.
fn in_hex(case: &Case) -> String {
    case.iter().map(|piece| hex::encode(piece) + "\n").collect()
}

/// Makes the checksum of each record in these bytes right, as far as their lengths lead.
pub fn repair_checksums_of_records(mut bytes: &mut [u8]) {
    while let Some(len) = bytes.first_chunk().map(|len| u32::from_le_bytes(*len) as usize)
        && len >= RECORD_HEADER_BYTES
        && let Some(record) = bytes.split_off_mut(..len)
    {
        let crc = Crc32c::default().add(&record[..4]).add(&record[8..]).value();
        record[4..8].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Makes the lengths and the checksum of one record right. Its payload is all that follows its tags.
pub fn repair_record(record: &mut Vec<u8>) {
    let Some(header) = record.first_chunk::<RECORD_HEADER_BYTES>() else { return };
    let tags = usize::from(u16::from_le_bytes([header[66], header[67]]));
    let said = u32::from_le_bytes([header[60], header[61], header[62], header[63]]) as usize;
    if encoded_len(tags, said) != record.len() {
        let Some(payload) = record.len().checked_sub(encoded_len(tags, 0)) else { return };
        record[60..64].copy_from_slice(&(payload as u32).to_le_bytes());
        record.resize(encoded_len(tags, payload), 0);
    }

    let len = record.len() as u32;
    record[..4].copy_from_slice(&len.to_le_bytes());
    repair_checksums_of_records(record);
}

#[cfg(test)]
mod tests;
