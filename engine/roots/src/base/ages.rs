//! Says how long ago a record was appended at the least, by the engine's monotonic clock. No step of the
//! log's time changes that. A record from before the engine's start counts from then.

use halfmoon_wire::SeqNum;

/// The most samples that are kept. Those of a century fit, once they are thinned out.
const SAMPLES_MAX: usize = 4096;

/// Records that are applied within this time share a sample, in ns.
const TICK_NS: u64 = 1_000_000;

/// Thinning takes at most one part in this many off an age.
const PRECISION_PARTS: u64 = 64;

/// When the log had reached some of its positions.
#[derive(Default)]
pub(crate) struct Ages {
    /// In the order of both their fields.
    samples: Vec<Sample>,
}

/// The log had reached `seq` by the time `by_ns`.
#[derive(Clone, Copy)]
struct Sample {
    seq: SeqNum,
    by_ns: u64,
}

impl Ages {
    /// Notes that the log has reached a position.
    pub(crate) fn note(&mut self, seq: SeqNum, now_ns: u64) {
        match self.samples.last_mut() {
            Some(last) if last.seq >= seq => {}
            Some(last) if last.by_ns >= now_ns => last.seq = seq,
            Some(_) | None => {
                if self.samples.len() >= SAMPLES_MAX {
                    self.thin_out(now_ns);
                }
                self.samples.push(Sample { seq, by_ns: now_ns + TICK_NS });
            }
        }
    }

    /// The least age of the record at `seq`, in ns.
    pub(crate) fn of(&self, seq: SeqNum, now_ns: u64) -> u64 {
        let sample = self.samples.get(self.samples.partition_point(|sample| sample.seq < seq));
        sample.map_or(0, |sample| now_ns.saturating_sub(sample.by_ns))
    }

    /// Drops each sample whose neighbours are close to each other, for their age.
    fn thin_out(&mut self, now_ns: u64) {
        let mut kept: Vec<Sample> = Vec::with_capacity(SAMPLES_MAX);
        for sample in &self.samples {
            let close_ns = now_ns.saturating_sub(sample.by_ns) / PRECISION_PARTS;
            if kept.iter().nth_back(1).is_some_and(|before| sample.by_ns - before.by_ns <= close_ns)
            {
                kept.pop();
            }
            kept.push(*sample);
        }
        self.samples = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_is_never_too_high_and_only_a_little_too_low() {
        let (mut ages, mut now_ns, mut times) = (Ages::default(), 0, Vec::new());
        // The records come ever faster, which takes the most samples.
        for seq in 1..=20_000_u32 {
            now_ns += 10_f64.powf(14.0 - f64::from(seq) / 2200.0) as u64;
            ages.note(SeqNum(seq.into()), now_ns);
            times.push(now_ns);
            assert!(ages.samples.len() <= SAMPLES_MAX);
        }

        for (seq, at_ns) in (1..).zip(times) {
            let (age_ns, true_ns) = (ages.of(SeqNum(seq), now_ns), now_ns - at_ns);
            assert!(age_ns <= true_ns && age_ns + true_ns / PRECISION_PARTS + TICK_NS >= true_ns);
        }
        assert_eq!(ages.of(SeqNum::MAX, now_ns), 0);
    }
}
