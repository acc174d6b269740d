//! *Lines*. A line is a queue with one key. Its *entrants* are the roots that have entered it, and have not
//! ended. An entrant is a *holder* once it is admitted, and a *waiter* before that.

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{LINE, LINE_MARKER, PACE, STANDING, object};
use crate::limits::{KEY_MAX_BYTES, QUEUES_ABOVE_MAX};
use crate::payload::{FUNCTION_NAME_MAX_BYTES, Object};
use crate::{DecodeError, FunctionName, InstanceId, Reader, SeqNum, Tag, Writer, tag};

/// The markers of a line from so many positions in a row have one key.
const POSITIONS_OF_BATCH: u64 = 4096;

/// A queue with one key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Line {
    /// A hash of the queue's full name.
    pub queue: u64,
    /// A hash of the key.
    pub key: u128,
}

/// The place of a root in a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// The line.
    pub line: Line,
    /// The position at which the root has entered the line. `None`: it enters with this Init.
    pub number: Option<SeqNum>,
    /// Whether the root is a holder.
    pub is_admitted: bool,
}

/// What an Init says about queues.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Queuing {
    /// The root's own place, if its function is in a queue.
    pub ticket: Option<Ticket>,
    /// The key of that line, for people.
    pub key: Vec<u8>,
    /// If the root is a child: the lines that its ancestors hold, each with the ancestor's function.
    pub above: Vec<(Line, FunctionName)>,
}

/// An entrant of a line. Holders sort first, and then the waiters in the order of their entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entrant {
    /// Whether the root waits for admission.
    pub is_waiter: bool,
    /// The position at which it has entered.
    pub number: SeqNum,
    /// The root.
    pub root: InstanceId,
}

/// The key that stands for an entrant of a line while it is suspended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Standing {
    /// The line.
    pub line: Line,
    /// The entrant.
    pub entrant: Entrant,
}

/// The key that says that an engine has to look at a line, because a waiter may be admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LineMarker {
    /// When to look, by the sequencer's clock, in ns since 1970. 0: at once.
    pub at_ns: u64,
    /// Sorts the markers without a time by their age, so that busy lines keep no other one waiting.
    batch: u64,
    /// The line.
    pub line: Line,
}

impl Line {
    /// The line of the queue with this [hash](Self::hash_of_queue), for this key.
    #[must_use]
    pub fn new(queue: u64, key: &[u8]) -> Self {
        Self { queue, key: xxh3_128(key) }
    }

    /// The hash of a queue of a namespace.
    #[must_use]
    pub fn hash_of_queue(namespace: &str, queue: &str) -> u64 {
        xxh3_64([namespace, "/", queue].concat().as_bytes())
    }

    /// The tag of the records by which roots enter the line.
    #[must_use]
    pub fn tag(self) -> Tag {
        tag::line(&self.prefix(LINE))
    }

    /// The object that exists while an entrant is suspended, and a little longer.
    #[must_use]
    pub fn object(self) -> Object {
        object(self.prefix(LINE))
    }

    /// The line whose [object](Self::object) has this key. `None`: the key is of another kind.
    #[must_use]
    pub fn of_object(key: &[u8]) -> Option<Self> {
        Some(Self::split(key.strip_prefix(&[LINE])?)?.0)
    }

    /// The object whose value is the time of the line's last start, while that still limits the next one.
    #[must_use]
    pub fn pace(self) -> Object {
        object(self.prefix(PACE))
    }

    /// The bytes with which the keys of all suspended entrants begin.
    #[must_use]
    pub fn standings(self) -> Vec<u8> {
        self.prefix(STANDING)
    }

    fn prefix(self, kind: u8) -> Vec<u8> {
        [&[kind][..], &self.queue.to_be_bytes(), &self.key.to_be_bytes()].concat()
    }

    fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (queue, rest) = bytes.split_first_chunk()?;
        let (key, rest) = rest.split_first_chunk()?;
        Some((Self { queue: u64::from_be_bytes(*queue), key: u128::from_be_bytes(*key) }, rest))
    }

    fn encode(self, out: &mut Writer<'_>) {
        out.u64(self.queue).u128(self.key);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { queue: reader.u64()?, key: reader.u128()? })
    }
}

impl Ticket {
    /// The ticket with which a root enters a line as a waiter.
    #[must_use]
    pub const fn new(line: Line) -> Self {
        Self { line, number: None, is_admitted: false }
    }

    /// The standing of the root with this ticket, whose Init is at the position `init`.
    #[must_use]
    pub fn standing(self, root: InstanceId, init: SeqNum) -> Standing {
        let (is_waiter, number) = (!self.is_admitted, self.number.unwrap_or(init));
        Standing { line: self.line, entrant: Entrant { is_waiter, number, root } }
    }
}

impl Queuing {
    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        out.option(self.ticket, |out, Ticket { line, number, is_admitted }| {
            line.encode(out);
            out.u8(u8::from(is_admitted)).option(number, |out, number| {
                out.seq(number);
            });
        });
        out.bytes(&self.key).u32(u32::try_from(self.above.len()).unwrap_or(u32::MAX));
        for (line, function) in &self.above {
            line.encode(out);
            out.text(function);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let ticket = reader.option(|reader| {
            let (line, is_admitted) = (Line::decode(reader)?, reader.flag()?);
            Ok(Ticket { line, is_admitted, number: reader.option(Reader::seq)? })
        })?;
        let key = reader.copied(KEY_MAX_BYTES)?;

        let mut above = Vec::new();
        for _ in 0..reader.count(QUEUES_ABOVE_MAX)? {
            let line = Line::decode(reader)?;
            above
                .push((line, reader.copied_text(FUNCTION_NAME_MAX_BYTES, FunctionName::recorded)?));
        }
        Ok(Self { ticket, key, above })
    }
}

impl Standing {
    /// The key.
    #[must_use]
    pub fn key(self) -> Vec<u8> {
        let Entrant { is_waiter, number, root } = self.entrant;
        let (number, root) = (number.0.to_be_bytes(), root.0.to_be_bytes());
        [&self.line.standings()[..], &[u8::from(is_waiter)], &number, &root].concat()
    }

    /// Parses a key. `None`: it is of another kind.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<Self> {
        let (line, rest) = Line::split(key.strip_prefix(&[STANDING])?)?;
        let (is_waiter, rest) = rest.split_first()?;
        let (number, root) = rest.split_first_chunk()?;
        let entrant = Entrant {
            is_waiter: *is_waiter != 0,
            number: SeqNum(u64::from_be_bytes(*number)),
            root: InstanceId(u128::from_be_bytes(root.try_into().ok()?)),
        };
        Some(Self { line, entrant })
    }
}

impl LineMarker {
    /// The marker that is due at once, from an engine that has applied the log up to `at`.
    #[must_use]
    pub const fn at_once(line: Line, at: SeqNum) -> Self {
        Self { at_ns: 0, batch: at.0 / POSITIONS_OF_BATCH, line }
    }

    /// The marker that is due at a time.
    #[must_use]
    pub const fn timer(line: Line, at_ns: u64) -> Self {
        Self { at_ns, batch: 0, line }
    }

    /// The object, which has no value.
    #[must_use]
    pub fn object(self) -> Object {
        let (at, batch) = (self.at_ns.to_be_bytes(), self.batch.to_be_bytes());
        object([&[LINE_MARKER][..], &at, &batch, &self.line.prefix(LINE)[1..]].concat())
    }

    /// Parses a key. `None`: it is of another kind.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<Self> {
        let (at, rest) = key.strip_prefix(&[LINE_MARKER])?.split_first_chunk()?;
        let (batch, rest) = rest.split_first_chunk()?;
        let (at_ns, batch) = (u64::from_be_bytes(*at), u64::from_be_bytes(*batch));
        Some(Self { at_ns, batch, line: Line::split(rest)?.0 })
    }
}
