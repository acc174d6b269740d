//! What the plan of a schedule remembers, whatever happens to clocks, to its expression and to the cluster.
//!
//! ```text
//! past:  secret u128 | count u32 | (first u64 | last u64) ...
//! ```

use halfmoon_wire::{DecodeError, Reader, Writer};

/// The most spans. A clock that was far ahead for a while makes two: one of true times, and one of wrong
/// ones. The others keep that gap open if outages have left longer ones.
const SPANS_MAX: usize = 8;

/// The past of a schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Past {
    /// Random bits. The id and the seed of each run follow from them and from its time. So a restored cluster
    /// that has the run again gives it the same names.
    pub(super) secret: u128,
    /// The first and the last time of some spans, in their order. Each time that has run is in one of them.
    spans: Vec<(u64, u64)>,
}

impl Past {
    pub(super) const fn new(secret: u128) -> Self {
        Self { secret, spans: Vec::new() }
    }

    /// If a time may have run: the last time of its span.
    pub(super) fn covers(&self, at_ns: u64) -> Option<u64> {
        let span = self.spans.iter().find(|(first, last)| (*first..=*last).contains(&at_ns));
        span.map(|(_, last)| *last)
    }

    /// Notes that a time has run. Beyond the limit, the two closest spans become one.
    pub(super) fn note(&mut self, at_ns: u64) {
        if self.covers(at_ns).is_some() {
            return;
        }
        let spans = &mut self.spans;
        spans.insert(spans.partition_point(|(first, _)| *first < at_ns), (at_ns, at_ns));

        let gap_before = |index: &usize| spans[*index].0 - spans[index - 1].1;
        if let Some(index) =
            (1..spans.len()).min_by_key(gap_before).filter(|_| spans.len() > SPANS_MAX)
        {
            spans[index - 1].1 = spans.remove(index).1;
        }
    }

    pub(super) fn encode(&self, out: &mut Writer<'_>) {
        out.u128(self.secret).u32(self.spans.len() as u32);
        for (first, last) in &self.spans {
            out.u64(*first).u64(*last);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut past = Self::new(reader.u128()?);
        for _ in 0..reader.count(SPANS_MAX)? {
            let (first, last) = (reader.u64()?, reader.u64()?);
            if first > last || past.spans.last().is_some_and(|before| before.1 >= first) {
                return Err(reader.invalid_value(first));
            }
            past.spans.push((first, last));
        }
        Ok(past)
    }
}
