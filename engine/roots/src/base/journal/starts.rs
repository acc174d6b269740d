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

/// The version of a start that has had no effect, and so binds no version.
const RELEASED: u64 = 0;
/// The version of a start whose input is not known (J10).
const UNKNOWN: u64 = u64::MAX;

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
    /// The beginning of the caller's version.
    version: u64,
}

/// How a start differs from the one that an earlier attempt has made at its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Difference {
    /// One is a spawn, and the other a call.
    Way,
    Function,
    Input,
    /// The same version has made another start.
    Own,
    /// The earlier input is not known.
    Unknown,
}

/// The starts of each instance, in order. Those of a callee stay when it ends, because it may run again.
#[derive(Default, Debug)]
pub(super) struct Starts {
    by_caller: BTreeMap<Slot, Vec<Start>>,
    count: usize,
    /// Whether they have come from a choice of the version (J9).
    pub(super) are_inherited: bool,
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
    /// `input` is a hash of the input and the key.
    pub(crate) fn new(way: Way, function: &str, input: u64, version: Version) -> Self {
        Self { way, function: hash(Some(function.as_bytes())), input, version: version.short() }
    }

    /// A start of which a journal tells only the way, and the hash of the function's name.
    pub(super) const fn unknown(way: Way, function: u64) -> Self {
        Self { way, function, input: 0, version: UNKNOWN }
    }

    /// Whether the version that has made this start asks for another one in its place.
    pub(super) fn is_contradicted_by(self, now: Self) -> bool {
        self.way != Way::Refused
            && self.version == now.version
            && self.difference(now).is_some()
            && !broken!(OwnInputsPass)
    }

    /// Whether another version has made this start, and `version` has to repeat it exactly.
    pub(super) fn binds(self, version: Version) -> bool {
        self.way != Way::Refused
            && ![RELEASED, version.short()].contains(&self.version)
            && !broken!(InputsNotCompared)
    }

    /// How `now` differs from this start.
    pub(super) fn difference(self, now: Self) -> Option<Difference> {
        if (self.way == Way::Spawned) != (now.way == Way::Spawned) {
            Some(Difference::Way)
        } else if self.function != now.function {
            Some(Difference::Function)
        } else if self.version == UNKNOWN {
            (!broken!(UnknownInputPasses)).then_some(Difference::Unknown)
        } else {
            (self.input != now.input).then_some(Difference::Input)
        }
    }

    /// Lets a version pass with any input. The recorded input stays, so the earlier version still passes.
    pub(super) fn accept(&mut self, version: Version) {
        self.version = version.short();
    }

    /// Lets any version make another start in this one's place.
    pub(super) const fn release(&mut self) {
        self.version = RELEASED;
    }

    pub(super) fn encode_all(starts: &[Self], out: &mut Writer<'_>) {
        out.u32(u32::try_from(starts.len()).unwrap_or(u32::MAX));
        for Self { way, function, input, version } in starts {
            out.u8(*way as u8).u64(*function).u64(*input).u64(*version);
        }
    }
}

impl Starts {
    pub(super) fn of(&self, caller: Slot) -> &[Start] {
        self.by_caller.get(&caller).map_or(&[], Vec::as_slice)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (Slot, &[Start])> {
        self.by_caller.iter().map(|(caller, starts)| (*caller, &starts[..]))
    }

    pub(super) const fn are_full(&self) -> bool {
        self.count >= STARTS_MAX
    }

    pub(super) fn find(&mut self, caller: Slot, number: usize) -> Option<&mut Start> {
        self.by_caller.get_mut(&caller)?.get_mut(number)
    }

    /// Notes the start with this number, unless an earlier attempt has made it.
    pub(super) fn note(&mut self, caller: Slot, number: usize, start: Start) {
        if let Some(earlier) = self.find(caller, number) {
            if earlier.way == Way::Refused || [RELEASED, UNKNOWN].contains(&earlier.version) {
                *earlier = start;
            }
        } else {
            self.add(caller, number, start);
        }
    }

    /// Forgets the starts of an instance from this number on. Returns how many callees they had.
    pub(super) fn truncate(&mut self, caller: Slot, count: usize) -> u32 {
        let Some(starts) = self.by_caller.get_mut(&caller).filter(|it| it.len() > count) else {
            return 0;
        };
        self.count -= starts.len() - count;
        starts.drain(count..).map(|start| u32::from(start.way == Way::Callee)).sum()
    }

    /// Forgets all starts of an instance, and those of its callees.
    pub(super) fn remove_tree(&mut self, caller: Slot) {
        (0..self.truncate(caller, 0)).for_each(|number| self.remove_tree(caller.callee(number)));
    }

    /// Adds a start, if it is the next one of its caller.
    pub(super) fn add(&mut self, caller: Slot, number: usize, start: Start) {
        if !self.are_full() && number == self.of(caller).len() {
            self.by_caller.entry(caller).or_default().push(start);
            self.count += 1;
        }
    }

    /// Parses the starts of one instance. They replace those with the same numbers.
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
            let start = Start { way, function, input, version };
            match self.find(caller, number) {
                Some(earlier) => *earlier = start,
                None => self.add(caller, number, start),
            }
        }
        Ok(())
    }
}
