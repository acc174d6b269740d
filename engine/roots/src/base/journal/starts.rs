//! The *starts* of a tree: the calls and spawns of each instance, outside of transactions (J8).
//!
//! A replay finds the result of a call by its number. If a mended function makes its calls in another order,
//! each would get another one's result. Then one payment is made twice, and another never. The log has no
//! record of a callee's start, so the engine remembers each, and a Suspend carries them with the journals.
//!
//! ```text
//! start:  way u8 | hash of the function's name u64 | hash of the input and the key u64 | version u64
//! ```

use std::collections::BTreeMap;

use halfmoon_registry::manifest::Version;
use halfmoon_wire::limits::STARTS_MAX;
use halfmoon_wire::{DecodeError, Reader, Writer, broken};

use super::{Kind, Recorded, Slot, hash};

/// The way in which a function was started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Way {
    Callee,
    Child,
    Spawned,
    /// The function was not started.
    Refused,
}

/// A call or a spawn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Start {
    pub(super) way: Way,
    pub(super) function: u64,
    input: u64,
    /// The beginning of the caller's version. That one's replays are not compared.
    version: u64,
}

/// How a start differs from the one that another version has made at its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Difference {
    /// One is a spawn, and the other a call.
    Way,
    Function,
    Input,
}

/// The starts of each instance, in order. Those of a callee stay when it ends, because it may run again.
#[derive(Default, Debug)]
pub(super) struct Starts {
    by_caller: BTreeMap<Slot, Vec<Start>>,
    count: usize,
}

impl Way {
    /// The way of a call or a spawn that has this answer.
    pub(super) const fn of(asked: Kind, answer: Option<Recorded<'_>>) -> Self {
        match (asked, answer) {
            (_, Some(Recorded::Begun)) => Self::Callee,
            (Kind::Spawn, Some(Recorded::Instance(_))) => Self::Spawned,
            (_, Some(Recorded::Instance(_))) => Self::Child,
            _ => Self::Refused,
        }
    }
}

impl Start {
    /// The start that this version of a function asks for. A call counts as a callee until it is answered.
    pub(crate) fn new(
        way: Way,
        function: &str,
        input: &[u8],
        key: Option<&[u8]>,
        version: Version,
    ) -> Self {
        let input = hash(Some(input)) ^ hash(key).rotate_left(1);
        Self { way, function: hash(Some(function.as_bytes())), input, version: short(version) }
    }

    /// Whether a version has to repeat this start exactly.
    pub(super) fn binds(self, version: Version) -> bool {
        self.way != Way::Refused && self.version != short(version) && !broken!(InputsNotCompared)
    }

    /// How `now` differs from this start.
    pub(super) fn difference(self, now: Self) -> Option<Difference> {
        if (self.way == Way::Spawned) != (now.way == Way::Spawned) {
            Some(Difference::Way)
        } else if self.function != now.function {
            Some(Difference::Function)
        } else {
            (self.input != now.input).then_some(Difference::Input)
        }
    }

    /// Lets a version pass with any input. The recorded input stays, so the earlier version still passes.
    pub(super) fn accept(&mut self, version: Version) {
        self.version = short(version);
    }
}

fn short(version: Version) -> u64 {
    version.0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

impl Starts {
    pub(super) fn of(&self, caller: Slot) -> &[Start] {
        self.by_caller.get(&caller).map_or(&[], Vec::as_slice)
    }

    pub(super) fn find(&mut self, caller: Slot, number: usize) -> Option<&mut Start> {
        self.by_caller.get_mut(&caller)?.get_mut(number)
    }

    /// Notes the start with this number, unless an earlier attempt has made it.
    pub(super) fn note(&mut self, caller: Slot, number: usize, start: Start) {
        if let Some(earlier) = self.find(caller, number) {
            if earlier.way == Way::Refused {
                *earlier = start;
            }
        } else if self.count < STARTS_MAX && number == self.of(caller).len() {
            self.by_caller.entry(caller).or_default().push(start);
            self.count += 1;
        }
    }

    pub(super) fn encode(&self, caller: Slot, out: &mut Writer<'_>) {
        out.u32(u32::try_from(self.of(caller).len()).unwrap_or(u32::MAX));
        for Start { way, function, input, version } in self.of(caller) {
            out.u8(*way as u8).u64(*function).u64(*input).u64(*version);
        }
    }

    /// Parses the starts of one instance, and adds them.
    pub(super) fn decode(
        &mut self,
        caller: Slot,
        reader: &mut Reader<'_>,
    ) -> Result<(), DecodeError> {
        for number in 0..reader.count(STARTS_MAX)? {
            let way = match reader.u8()? {
                0 => Way::Callee,
                1 => Way::Child,
                2 => Way::Spawned,
                3 => Way::Refused,
                other => return Err(reader.invalid_value(other.into())),
            };
            let (function, input, version) = (reader.u64()?, reader.u64()?, reader.u64()?);
            self.note(caller, number, Start { way, function, input, version });
        }
        Ok(())
    }
}
