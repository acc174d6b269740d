//! Ids and positions. Each kind has a type of its own, so that they cannot be mixed up.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

/// Writes all 32 digits of an id. Each answer has one, and `{:032x}` takes three times as long.
fn write_hex(id: u128, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let digit = |number: u8| b"0123456789abcdef"[usize::from(number)];
    let pairs = id.to_be_bytes().map(|byte| [digit(byte >> 4), digit(byte & 15)]);
    f.write_str(str::from_utf8(pairs.as_flattened()).map_err(|_| fmt::Error)?)
}

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u128);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:032x})"), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write_hex(self.0, f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                u128::from_str_radix(text, 16).map($name)
            }
        }
    };
}

number! {
    /// A position in a log. Positions have no gaps: the first record is 1, and 0 means "nothing yet".
    SeqNum(u64)
}
number! {
    /// The time in which one sequencer orders the log. The sequencer takes the epoch by compare-and-set in
    /// the metadata store. 0 is before the first epoch.
    Epoch(u64)
}
number! {
    /// A name that records of one kind share, such as all writes of one object: a 64-bit hash (see
    /// [`crate::tag`]).
    Tag(u64)
}
number! {
    /// The number of a node. No two nodes of a cluster have the same one, even if their roles differ.
    NodeId(u32)
}
number! {
    /// One life of a node: its process, from start to end. An engine that was evicted begins another one in
    /// the same process. Each has a higher number than the one before.
    Incarnation(u64)
}
number! {
    /// The number of an append among those of one engine incarnation, from 1.
    LocalId(u64)
}

id128! {
    /// The id of an instance: one call of a function, however often it is attempted.
    InstanceId
}
id128! {
    /// The id of a run: all attempts of a root that have the same cursor, function, function version and
    /// input.
    RunId
}
id128! {
    /// The id of a stored value: a large value in the state store, which never changes.
    ValueId
}

impl SeqNum {
    /// The position before the first record.
    pub const ZERO: Self = Self(0);
    /// The highest position, for "no bound".
    pub const MAX: Self = Self(u64::MAX);

    /// The position after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The position before this one. For 0, the result is 0.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Epoch {
    /// The epoch after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Where a record comes from: the engine that has appended it, and the engine's number for the append. If the
/// engine sends the append again, the origin is the same. So the sequencer recognises duplicates by their
/// origin.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Origin {
    /// The engine; 0 for records that the sequencer itself makes.
    pub engine: NodeId,
    /// The engine's incarnation.
    pub incarnation: Incarnation,
    /// The engine's number for this append.
    pub local: LocalId,
}

/// The rank of a write among all writes to its cell. The cell keeps the value with the highest rank. For a
/// log-free write, the rank follows from the log alone, so it is the same in every attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct WriteRank {
    /// The cursor of the instance that writes.
    pub cursor: SeqNum,
    /// The number of log-free writes that the instance has made since its cursor moved.
    pub counter: u32,
    /// The instance that writes. Parallel callees may have the same cursor and the same counter.
    pub instance: InstanceId,
}
