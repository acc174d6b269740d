//! How the [starts](super::starts) of a tree reach another version if no Suspend carries them: by the choice
//! of that version (J9).
//!
//! ```text
//! in a choice:  began u64 | accepts inputs u8 | (slot u128 | count u32 | starts) …
//! ```

use halfmoon_wire::{DecodeError, Reader, SeqNum, Writer, broken};

use super::{Journals, Slot, Start, Way};

/// How far the present attempt of a tree may go.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Extent {
    #[default]
    Whole,
    /// Each function stops at its next call or spawn, because another version is chosen (J9).
    UntilStart,
}

impl Journals {
    /// The starts for a choice of the version. `None`: an heir needs to know nothing.
    pub(crate) fn hand_over(&self, accepts_inputs: bool) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.seq(self.began).u8(accepts_inputs.into());
        for (caller, starts) in self.starts.all() {
            let mut starts = starts.to_vec();
            for (number, start) in (0..).zip(starts.iter_mut().filter(|it| it.way == Way::Callee)) {
                if self.running == 0 && self.has_only_looked(caller.callee(number)) {
                    start.release();
                }
            }
            Start::encode_all(&starts, out.u128(caller.number()));
        }
        let is_needed = accepts_inputs || self.starts.all().next().is_some();
        (is_needed && !broken!(ChoiceWithoutStarts)).then_some(bytes)
    }

    /// Takes over the starts of the choice at this position, unless they are from before the last Wake.
    pub(crate) fn take_over(&mut self, chosen_at: SeqNum, bytes: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(bytes, "starts of a root");
        if reader.seq()? != self.began {
            return Ok(());
        }
        if reader.flag()? {
            self.accept_inputs_at(chosen_at);
        }
        while !reader.rest().is_empty() {
            self.starts.decode(Slot(reader.u128()?), &mut reader)?;
        }
        (self.handed_over_at, self.starts.are_inherited) = (chosen_at, true);
        Ok(())
    }

    /// Whether the root was woken with calls or spawns that have no start.
    pub(crate) fn lack_starts(&self) -> bool {
        !self.starts.are_full()
            && self.all_woken().any(|(slot, it)| it.starts().len() > self.starts.of(slot).len())
    }

    /// Adds those starts, each with an unknown input (J10).
    pub(crate) fn add_unknown_starts(&mut self) {
        let woken =
            Vec::from_iter(self.all_woken().map(|(slot, journal)| (slot, journal.starts())));
        for (slot, starts) in woken {
            for (number, unknown) in starts.into_iter().enumerate() {
                self.starts.add(slot, number, unknown);
            }
        }
    }
}
