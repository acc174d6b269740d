//! The messages by which nodes find out who can work. They promise nothing, and only decide whether an
//! eviction or a takeover helps.
//!
//! Nodes also compare their clocks and their settings by
//! these messages.

use crate::message::{put_members, take_members};
use crate::{DecodeError, Epoch, NodeId, Reader, SeqNum, Writer};

/// How often these messages are repeated, in ns.
pub const CHECK_EVERY_NS: u64 = 1_000_000_000;

/// Such a message counts for this long, in ns. So one that is late changes nothing.
pub const COUNTS_FOR_NS: u64 = 3 * CHECK_EVERY_NS;

/// The most settings that a node tells.
const SETTINGS_MAX: usize = 32;

/// The most problems that a sequencer tells. Each has at most [`TEXT_MAX_BYTES`].
pub const PROBLEMS_MAX: usize = 16;

/// The longest name or value of a setting, and the longest problem, in bytes.
pub const TEXT_MAX_BYTES: usize = 1024;

/// A message about the health of nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Health {
    /// The answer of the sequencer that holds an epoch.
    Standing(Box<Standing>),
    /// A standby asks a storage node whether the active sequencer is deserted.
    AskDeserted,
    /// The sequencer of this epoch has no engine that works. It tells the storage nodes, and they tell the
    /// standbys that ask. Epoch 0: no sequencer has said so lately.
    Deserted(Epoch),
    /// The sequencer that holds an epoch asks a member or a standby for its clock and its settings.
    Probe(Probe),
    /// The answer to `Probe`. A member answers only if it has promised no higher epoch.
    ProbeAnswer(Box<ProbeAnswer>),
    /// Takes the place of `Fitness`, and also has the engine's clock and settings.
    EngineCheck(Box<EngineCheck>),
}

/// A question for the clock and the settings of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    /// The sequencer's epoch.
    pub epoch: Epoch,
    /// The time of the sequencer's monotonic clock, in ns. The answer repeats it.
    pub asked_ns: u64,
    /// The time of the log, in ns since 1970. `None`: the sequencer does not know it yet.
    pub log_time_ns: Option<u64>,
}

/// What a member or a standby says about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProbeAnswer {
    /// The epoch of the question.
    pub epoch: Epoch,
    /// The time in the question.
    pub asked_ns: u64,
    /// The time of the node's clock, in ns since 1970.
    pub clock_ns: u64,
    /// The last time of the log that the member was told, plus the time that has passed since.
    pub log_time_ns: Option<u64>,
    /// How long the member is set to keep results, in ns. A standby has no such setting.
    pub keep_results_ns: Option<u64>,
    /// The settings that all nodes of its role should have in common.
    pub settings: Vec<Setting>,
}

/// What an engine says about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EngineCheck {
    /// Whether the engine can work.
    pub fitness: Fitness,
    /// How far its clock is at least ahead of the time of the log, in ns. A negative number: it is behind.
    pub clock_ahead_ns: i64,
    /// The settings that all engines should have in common.
    pub settings: Vec<Setting>,
}

/// A setting of a node, as an operator writes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Setting {
    /// The name.
    pub name: String,
    /// The value.
    pub value: String,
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
    /// The clocks and settings that differ from the others, in words.
    pub problems: Vec<String>,
}

impl Setting {
    /// A setting with this name and value.
    #[must_use]
    pub fn new(name: &str, value: impl std::fmt::Display) -> Self {
        Self { name: name.to_owned(), value: value.to_string() }
    }

    fn encode_all(settings: &[Self], out: &mut Writer<'_>) {
        out.u32(u32::try_from(settings.len()).unwrap_or(u32::MAX));
        for Self { name, value } in settings {
            out.text(name).text(value);
        }
    }

    fn decode_all(reader: &mut Reader<'_>) -> Result<Vec<Self>, DecodeError> {
        (0..reader.count(SETTINGS_MAX)?)
            .map(|_| Ok(Self::new(reader.text(TEXT_MAX_BYTES)?, reader.text(TEXT_MAX_BYTES)?)))
            .collect()
    }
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

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let number = reader.u8()?;
        let fitness = Self::ALL.get(usize::from(number));
        fitness.copied().ok_or_else(|| reader.invalid_value(number.into()))
    }
}

const STANDING_WITH_PROBLEMS: u8 = 4;

impl Health {
    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        match self {
            Self::Standing(standing) => {
                let kind = if standing.problems.is_empty() { 1 } else { STANDING_WITH_PROBLEMS };
                out.u8(kind).epoch(standing.epoch).option(standing.tail, |out, tail| {
                    out.seq(tail);
                });
                put_members(out.seq(standing.committed), &standing.lost);
                put_members(out, &standing.awaited);
                out.u8(standing.is_slow.into()).u8(standing.must_stand_aside.into());
                if kind == STANDING_WITH_PROBLEMS {
                    out.u32(u32::try_from(standing.problems.len()).unwrap_or(u32::MAX));
                    for problem in &standing.problems {
                        out.text(problem);
                    }
                }
            }
            Self::AskDeserted => drop(out.u8(2)),
            Self::Deserted(epoch) => drop(out.u8(3).epoch(*epoch)),
            Self::Probe(Probe { epoch, asked_ns, log_time_ns }) => {
                put_ns(out.u8(5).epoch(*epoch).u64(*asked_ns), *log_time_ns);
            }
            Self::ProbeAnswer(answer) => {
                out.u8(6).epoch(answer.epoch).u64(answer.asked_ns).u64(answer.clock_ns);
                put_ns(out, answer.log_time_ns);
                put_ns(out, answer.keep_results_ns);
                Setting::encode_all(&answer.settings, out);
            }
            Self::EngineCheck(check) => {
                out.u8(7).u8(check.fitness as u8).u64(check.clock_ahead_ns.cast_unsigned());
                Setting::encode_all(&check.settings, out);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            kind @ (1 | STANDING_WITH_PROBLEMS) => Self::Standing(Box::new(Standing {
                epoch: reader.epoch()?,
                tail: reader.option(Reader::seq)?,
                committed: reader.seq()?,
                lost: take_members(reader)?,
                awaited: take_members(reader)?,
                is_slow: reader.flag()?,
                must_stand_aside: reader.flag()?,
                problems: if kind == 1 { Vec::new() } else { take_problems(reader)? },
            })),
            2 => Self::AskDeserted,
            3 => Self::Deserted(reader.epoch()?),
            5 => Self::Probe(Probe {
                epoch: reader.epoch()?,
                asked_ns: reader.u64()?,
                log_time_ns: reader.option(Reader::u64)?,
            }),
            6 => Self::ProbeAnswer(Box::new(ProbeAnswer {
                epoch: reader.epoch()?,
                asked_ns: reader.u64()?,
                clock_ns: reader.u64()?,
                log_time_ns: reader.option(Reader::u64)?,
                keep_results_ns: reader.option(Reader::u64)?,
                settings: Setting::decode_all(reader)?,
            })),
            7 => Self::EngineCheck(Box::new(EngineCheck {
                fitness: Fitness::decode(reader)?,
                clock_ahead_ns: reader.u64()?.cast_signed(),
                settings: Setting::decode_all(reader)?,
            })),
            kind => return Err(reader.invalid_value(kind.into())),
        })
    }
}

fn put_ns(out: &mut Writer<'_>, time_ns: Option<u64>) {
    out.option(time_ns, |out, time_ns| {
        out.u64(time_ns);
    });
}

fn take_problems(reader: &mut Reader<'_>) -> Result<Vec<String>, DecodeError> {
    match reader.count(PROBLEMS_MAX)? {
        0 => Err(reader.invalid_value(0)),
        count => (0..count).map(|_| Ok(reader.text(TEXT_MAX_BYTES)?.to_owned())).collect(),
    }
}
