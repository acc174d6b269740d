//! The messages by which nodes find out who can work. They promise nothing, and only decide whether an
//! eviction or a takeover helps. Since version [`TROUBLES`](crate::version::TROUBLES).

use crate::message::{put_members, take_members};
use crate::{DecodeError, Epoch, NodeId, Reader, SeqNum, Writer};

/// How often these messages are repeated, in ns.
pub const CHECK_EVERY_NS: u64 = 1_000_000_000;

/// Such a message counts for this long, in ns. So one that is late changes nothing.
pub const COUNTS_FOR_NS: u64 = 3 * CHECK_EVERY_NS;

/// A message about the health of nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Health {
    /// An engine tells each sequencer whether it can work.
    Fitness(Fitness),
    /// The answer of the sequencer that holds an epoch.
    Standing(Box<Standing>),
    /// A standby asks a storage node whether the active sequencer is deserted.
    AskDeserted,
    /// The sequencer of this epoch has no engine that works. It tells the storage nodes, and they tell the
    /// standbys that ask. Epoch 0: no sequencer has said so lately.
    Deserted(Epoch),
}

/// Whether an engine can work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fitness {
    /// The engine starts or stops, and has no trouble.
    Undecided,
    /// The engine commits, and starts functions.
    Fit,
    /// The engine has a trouble, but holds nothing up.
    Unfit,
    /// The engine's trouble holds up its roots, or the trimming of the log.
    Stuck,
    /// The engine is stuck, and could work with another sequencer.
    Stranded,
}

/// What the sequencer that holds an epoch tells an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Standing {
    /// The epoch.
    pub epoch: Epoch,
    /// The last position that is ordered. `None`: the sequencer is still taking over.
    pub tail: Option<SeqNum>,
    /// The last position that the sequencer knows to be committed.
    pub committed: SeqNum,
    /// The members that do not answer the sequencer.
    pub lost: Vec<NodeId>,
    /// The members for whose disks the takeover waits.
    pub awaited: Vec<NodeId>,
    /// Whether the sequencer's process has stood still for much of the last seconds.
    pub is_slow: bool,
    /// Whether the engine has to leave new work to others, because they do not have its trouble.
    pub must_stand_aside: bool,
}

impl Fitness {
    /// All values, in the order of their numbers in a message.
    pub const ALL: [Self; 5] =
        [Self::Undecided, Self::Fit, Self::Unfit, Self::Stuck, Self::Stranded];

    /// Whether the engine has a trouble.
    #[must_use]
    pub const fn has_trouble(self) -> bool {
        !matches!(self, Self::Undecided | Self::Fit)
    }

    /// Whether that trouble holds something up.
    #[must_use]
    pub const fn is_stuck(self) -> bool {
        matches!(self, Self::Stuck | Self::Stranded)
    }
}

impl Health {
    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        match self {
            Self::Fitness(fitness) => drop(out.u8(0).u8(*fitness as u8)),
            Self::Standing(standing) => {
                out.u8(1).epoch(standing.epoch).option(standing.tail, |out, tail| {
                    out.seq(tail);
                });
                put_members(out.seq(standing.committed), &standing.lost);
                put_members(out, &standing.awaited);
                out.u8(standing.is_slow.into()).u8(standing.must_stand_aside.into());
            }
            Self::AskDeserted => drop(out.u8(2)),
            Self::Deserted(epoch) => drop(out.u8(3).epoch(*epoch)),
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => {
                let number = reader.u8()?;
                let fitness = Fitness::ALL.get(usize::from(number));
                Self::Fitness(*fitness.ok_or_else(|| reader.invalid_value(number.into()))?)
            }
            1 => Self::Standing(Box::new(Standing {
                epoch: reader.epoch()?,
                tail: reader.option(Reader::seq)?,
                committed: reader.seq()?,
                lost: take_members(reader)?,
                awaited: take_members(reader)?,
                is_slow: reader.flag()?,
                must_stand_aside: reader.flag()?,
            })),
            2 => Self::AskDeserted,
            3 => Self::Deserted(reader.epoch()?),
            kind => return Err(reader.invalid_value(kind.into())),
        })
    }
}
