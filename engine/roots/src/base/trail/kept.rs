//! A trail as a Suspend or a Finish has it. No replay reads it, because it differs between engines.
//!
//! ```text
//! trail:    round u64 | version? | next of root u32 | is cut u8 | step …
//! step:     kind | detail | time u64 | depth u32 | instance u64 | number u32 | duration u64? | outcome?
//! outcome:  is an error u8 | detail
//! detail:   is cut u8 | bytes
//! ```

use halfmoon_api::history::StepKind;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{DecodeError, Reader, Writer};

use super::{Detail, OUTCOME_MAX_BYTES, Outcome, STEPS_MAX, Step, Trail};
use crate::base::Base;

/// The most bytes of an encoded trail. In a long one, results and errors are cut shorter.
const KEPT_MAX_BYTES: usize = 64 * 1024;
/// The most bytes of a step, apart from its texts. The trail's own fields fit into what this leaves over.
const STEP_BYTES: usize = 64;

impl Trail {
    /// The encoding for a record. It is empty if there are no steps.
    pub(crate) fn keep(&mut self, base: &Base) -> Vec<u8> {
        if self.steps.is_empty() {
            return Vec::new();
        }
        self.is_eventful = true;
        self.encode(self.unix_ns(base, 0), true)
    }

    /// The same for a record that may stay for ever. A value that is deleted must not stay there.
    pub(crate) fn keep_without_reads(&self, base: &Base) -> Vec<u8> {
        self.encode(self.unix_ns(base, 0), false)
    }

    /// The trail with this encoding. Only people read it, so one that does not parse is left out.
    pub(crate) fn from_kept(base: &Base, kept: &[u8]) -> Self {
        let zero_ns = Self::default().unix_ns(base, 0);
        Self::decode(kept, zero_ns).unwrap_or_else(|error| {
            tracing::warn!(%error, "the history of a call is lost");
            Self::default()
        })
    }

    fn encode(&self, zero_ns: u64, with_reads: bool) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.u64(self.round).option(self.version, |out, version| _ = out.raw(&version.0));
        out.u32(self.next_of_root).u8(self.is_cut().into());

        let share_bytes = KEPT_MAX_BYTES / self.steps.len().max(1) - STEP_BYTES;
        for Step { kind, detail, at_ns, depth, instance, number, took_ns, outcome } in self.steps()
        {
            detail.encode(out.text(kind.as_str()), usize::MAX);
            out.u64(zero_ns.wrapping_add(*at_ns)).u32(*depth).u64(*instance).u32(*number);
            out.option(*took_ns, |out, took_ns| _ = out.u64(took_ns));
            let outcome = outcome.as_deref().filter(|_| with_reads || *kind != StepKind::Read);
            out.option(outcome, |out, Outcome { text, is_error }| {
                text.encode(out.u8((*is_error).into()), share_bytes - detail.bytes.len());
            });
        }
        bytes
    }

    fn decode(bytes: &[u8], zero_ns: u64) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "trail of a root");
        let mut trail = Self {
            round: reader.u64()?,
            version: reader
                .option(|reader| reader.raw(32))?
                .and_then(|raw| raw.try_into().ok())
                .map(Version),
            next_of_root: reader.u32()?,
            is_eventful: true,
            zero_ns: zero_ns.into(),
            ..Self::default()
        };

        let is_cut = reader.flag()?;
        while !reader.rest().is_empty() {
            trail.push(Step {
                kind: reader.text(STEP_BYTES)?.into(),
                detail: Detail::decode(&mut reader)?,
                at_ns: reader.u64()?.wrapping_sub(zero_ns),
                depth: reader.u32()?,
                instance: reader.u64()?,
                number: reader.u32()?,
                took_ns: reader.option(Reader::u64)?,
                outcome: reader.option(|reader| {
                    Ok(Box::new(Outcome {
                        is_error: reader.flag()?,
                        text: Detail::decode(reader)?,
                    }))
                })?,
            });
        }

        // The latest steps have gone once around, and so are in order.
        if is_cut && trail.count == STEPS_MAX {
            trail.count += STEPS_MAX / 2;
        }
        Ok(trail)
    }
}

impl Detail {
    fn encode(&self, out: &mut Writer<'_>, max_bytes: usize) {
        let len = self.bytes.len().min(max_bytes);
        out.u8((self.is_cut || len < self.bytes.len()).into()).bytes(&self.bytes[..len]);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { is_cut: reader.flag()?, bytes: reader.bytes(OUTCOME_MAX_BYTES)?.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_trail_fits_and_goes_on_where_it_was_on_an_engine_with_another_clock() {
        let step = |number: u32| Step {
            number,
            took_ns: Some(7),
            outcome: Outcome::result(&[b'r'; 1000]),
            ..Step::of_root(StepKind::Transaction, Detail::of(&[&[b'd'; 1000]]), number.into())
        };
        let mut trail = Trail { version: Some(Version([7; 32])), ..Trail::default() };
        (0..1000).for_each(|number| trail.push(step(number)));
        let bytes = trail.encode(5000, true);
        assert!(bytes.len() <= KEPT_MAX_BYTES, "{}", bytes.len());

        let mut woken = Trail::decode(&bytes, 9000).unwrap();
        assert_eq!(woken.encode(9000, true), bytes);
        woken.push(step(1000));
        assert!(
            woken.is_cut() && woken.steps().map(|step| step.number).eq((0..128).chain(873..=1000))
        );
        assert!(Trail::decode(&bytes[..bytes.len() - 1], 0).is_err());
    }
}
