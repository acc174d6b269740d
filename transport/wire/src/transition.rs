//! Changes of how a table is logged, and the payload of their records.
//!
//! A *change* is one record, whose payload is a [`Transition`]. A *switch* takes a table from one protocol to
//! the other, in several changes. A change may begin a new [`Phase`] of its table.
//!
//! The record of a change has two tags: the tag of all deployments, and the tag of the changes of its table.
//! The record repeats what nodes still need of the table's earlier changes. So only the last record has to be
//! kept.

use crate::limits::{KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES};
use crate::{DecodeError, Incarnation, NodeId, Reader, SeqNum, Writer};

/// The first byte of a change's payload. A deployment begins with another byte.
const CHANGE: u8 = 1;
/// The most phases that a change names. If it names this many, the next switch waits until invocations from
/// earlier phases have ended.
pub const PHASES_MAX: usize = 64;
/// The most switches that a change lists. These are the latest ones.
pub const SWITCHES_MAX: usize = 8;
/// The longest reason for a switch, in bytes.
pub const REASON_MAX_BYTES: usize = 512;

/// How a table is logged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Phase {
    /// By `halfmoon-read`.
    Read = 0,
    /// By `halfmoon-write`.
    Write = 1,
    /// On the way from `halfmoon-read` to `halfmoon-write`.
    ToWrite = 2,
    /// On the way from `halfmoon-write` to `halfmoon-read`.
    ToRead = 3,
}

/// The way in which a table's protocol is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[repr(u8)]
pub enum LoggingPolicy {
    /// The table's declaration decides. If it names no protocol, the engines choose one.
    #[default]
    Declared = 0,
    /// The engines choose the protocol with which functions are faster.
    Auto = 1,
    /// An operator has chosen `halfmoon-read`.
    Read = 2,
    /// An operator has chosen `halfmoon-write`.
    Write = 3,
    /// The engines choose the protocol that leaves fewer bytes in the log.
    Space = 4,
}

/// The payload of a record that changes how a table is logged.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Transition {
    /// Full name of the table.
    pub table: String,
    /// The way in which the table's protocol is chosen.
    pub policy: LoggingPolicy,
    /// The phases that unfinished invocations may still be in, each with the position where it began.
    pub phases: Vec<(SeqNum, Phase)>,
    /// The phase that begins with this record, if any.
    pub begins: Option<Phase>,
    /// The engine that made this change, with its incarnation. During a switch, that engine carries out the
    /// switch.
    pub switcher: (NodeId, Incarnation),
    /// How often another engine has taken this switch over.
    pub takeovers: u32,
    /// The latest switches, the oldest first.
    pub switches: Vec<Switch>,
    /// How far the work of the last phase has come. The default is not encoded.
    pub progress: Progress,
}

/// How far an engine has gone through the objects of a table. During a switch, it converts them. After a
/// switch, it empties the place that the table does not use any more.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Progress {
    /// The number of objects so far.
    pub objects: u64,
    /// Where the engine goes on.
    pub reached: Reached,
}

/// The objects that are done. Those that records of the log write come first, and then those in the state
/// store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reached {
    /// The objects of the records up to this position.
    Record(SeqNum),
    /// The objects in the state store up to this key, too.
    Key(Vec<u8>),
    /// All objects.
    End,
}

impl Default for Reached {
    fn default() -> Self {
        Self::Record(SeqNum::ZERO)
    }
}

/// A switch of a table to another protocol, as it is shown to operators.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Switch {
    /// Whether the table goes to `halfmoon-write`. Otherwise it goes to `halfmoon-read`.
    pub to_write: bool,
    /// When the switch began, in ns since 1970.
    pub began_ns: u64,
    /// When the switch ended, in ns since 1970.
    pub ended_ns: Option<u64>,
    /// Whether the switch was abandoned before its end.
    pub is_given_up: bool,
    /// The reason for the switch.
    pub why: String,
}

impl Phase {
    /// Whether the table is on its way from one protocol to the other.
    #[must_use]
    pub const fn is_switching(self) -> bool {
        matches!(self, Self::ToWrite | Self::ToRead)
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Read,
            1 => Self::Write,
            2 => Self::ToWrite,
            3 => Self::ToRead,
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl Progress {
    fn encode(&self, out: &mut Writer<'_>) {
        out.u64(self.objects);
        match &self.reached {
            Reached::Record(seq) => out.u8(0).seq(*seq),
            Reached::Key(key) => out.u8(1).bytes(key),
            Reached::End => out.u8(2),
        };
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let objects = reader.u64()?;
        let reached = match reader.u8()? {
            0 => Reached::Record(reader.seq()?),
            1 => Reached::Key(reader.bytes(KEY_MAX_BYTES)?.to_vec()),
            2 => Reached::End,
            other => return Err(reader.invalid_value(u64::from(other))),
        };
        Ok(Self { objects, reached })
    }
}

impl Transition {
    /// The payload.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        let mut out = Writer(&mut payload);
        let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);

        out.u8(CHANGE).text(&self.table).u8(self.policy as u8).u32(count(self.phases.len()));
        for (seq, phase) in &self.phases {
            out.seq(*seq).u8(*phase as u8);
        }
        out.option(self.begins, |out, phase| {
            out.u8(phase as u8);
        });

        let (engine, incarnation) = self.switcher;
        out.node(engine).u64(incarnation.0).u32(self.takeovers).u32(count(self.switches.len()));
        for Switch { to_write, began_ns, ended_ns, is_given_up, why } in &self.switches {
            out.u8(u8::from(*to_write)).u64(*began_ns).option(*ended_ns, |out, ended_ns| {
                out.u64(ended_ns);
            });
            out.u8(u8::from(*is_given_up)).text(why);
        }

        if self.progress != Progress::default() {
            self.progress.encode(&mut out);
        }
        payload
    }

    /// Whether the payload of a record with the tag of deployments is a change, and not a deployment.
    #[must_use]
    pub fn is_transition(payload: &[u8]) -> bool {
        payload.first() == Some(&CHANGE)
    }

    /// The table that a payload changes, if it is a change.
    #[must_use]
    pub fn table_of(payload: &[u8]) -> Option<&str> {
        let payload = payload.strip_prefix(&[CHANGE])?;
        Reader::new(payload, "change of a table").text(TABLE_NAME_MAX_BYTES).ok()
    }

    /// Parses a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(payload, "change of a table");
        let change = reader.u8()?;
        if change != CHANGE {
            return Err(reader.invalid_value(u64::from(change)));
        }

        let table = reader.text(TABLE_NAME_MAX_BYTES)?.to_owned();
        let policy = match reader.u8()? {
            0 => LoggingPolicy::Declared,
            1 => LoggingPolicy::Auto,
            2 => LoggingPolicy::Read,
            3 => LoggingPolicy::Write,
            4 => LoggingPolicy::Space,
            other => return Err(reader.invalid_value(u64::from(other))),
        };

        let count = reader.count(PHASES_MAX)?;
        let phases = (0..count).map(|_| Ok((reader.seq()?, Phase::decode(&mut reader)?)));
        let phases = phases.collect::<Result<_, DecodeError>>()?;
        let begins = reader.option(Phase::decode)?;
        let switcher = (reader.node()?, Incarnation(reader.u64()?));
        let takeovers = reader.u32()?;

        let mut switches = Vec::new();
        for _ in 0..reader.count(SWITCHES_MAX)? {
            switches.push(Switch {
                to_write: reader.flag()?,
                began_ns: reader.u64()?,
                ended_ns: reader.option(Reader::u64)?,
                is_given_up: reader.flag()?,
                why: reader.text(REASON_MAX_BYTES)?.to_owned(),
            });
        }

        let has_progress = !reader.rest().is_empty();
        let progress =
            if has_progress { Progress::decode(&mut reader)? } else { Progress::default() };

        reader.finish()?;
        Ok(Self { table, policy, phases, begins, switcher, takeovers, switches, progress })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Deployment;

    #[test]
    fn a_change_is_parsed_as_it_was_encoded_and_a_truncated_one_is_refused() {
        let switch = |ended_ns| Switch {
            to_write: true,
            began_ns: 7,
            ended_ns,
            is_given_up: ended_ns.is_some(),
            why: "more writes than reads".to_owned(),
        };
        let change = Transition {
            table: "shop/hotels".to_owned(),
            policy: LoggingPolicy::Auto,
            phases: vec![(SeqNum(3), Phase::ToWrite), (SeqNum(9), Phase::Write)],
            begins: Some(Phase::ToRead),
            switcher: (NodeId(4), Incarnation(5)),
            takeovers: 1,
            switches: vec![switch(Some(8)), switch(None)],
            progress: Progress::default(),
        };

        let payload = change.encode();
        assert_eq!(Transition::parse(&payload), Ok(change.clone()));
        assert!((0..payload.len()).all(|len| Transition::parse(&payload[..len]).is_err()));
        assert_eq!(Transition::table_of(&payload), Some("shop/hotels"));

        for reached in [Reached::Record(SeqNum(4)), Reached::Key(b"k".to_vec()), Reached::End] {
            let change =
                Transition { progress: Progress { objects: 9, reached }, ..change.clone() };
            let longer = change.encode();
            assert!(
                longer.starts_with(&payload),
                "without progress, earlier releases parse a change"
            );
            assert_eq!(Transition::parse(&longer), Ok(change));
            let mut truncated = payload.len() + 1..longer.len();
            assert!(truncated.all(|len| Transition::parse(&longer[..len]).is_err()));
        }

        let deployments = [&b"{}"[..], &Deployment { unused: vec![[1; 32]], text: b"" }.encode()];
        for deployment in deployments {
            assert!(
                !Transition::is_transition(deployment)
                    && Transition::table_of(deployment).is_none()
            );
        }
    }
}
