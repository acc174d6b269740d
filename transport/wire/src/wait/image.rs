//! The *image* of a suspended root: all that is needed to go on with it once its records are trimmed.

use super::line::Ticket;
use super::{CONDITIONS_MAX, Due, Queue, State, Timer};
use crate::limits::{PIECES_MAX, VALUE_MAX_BYTES};
use crate::payload::{Init, Launch, Object, put_object, take_object};
use crate::{DecodeError, NodeId, Reader, RunId, SeqNum, Writer};

/// The most positions of deployments that an image names.
const NEEDS_MAX: usize = 8;

/// The image of a suspended root.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Image {
    /// The root's Init. It has the whole input, however long that is.
    pub init: Init,
    /// The run that has ended with the suspension.
    pub run: RunId,
    /// The engine that has suspended the root.
    pub engine: NodeId,
    /// The root sees functions and tables as they were declared at this position, unless `chosen_version` is
    /// set.
    pub declared_at: SeqNum,
    /// The position at which an operator has chosen the version that was deployed there.
    pub chosen_version: Option<SeqNum>,
    /// The positions of the deployments whose binaries the root may run.
    pub needs: Vec<SeqNum>,
    /// The latest time that the function may have been told, in ns since 1970.
    pub now_ns: u64,
    /// What the root waits for.
    pub rest: Rest,
    /// What the next run gets.
    pub carried: Carried,
}

/// What a suspended root waits for. Times are those of the sequencer's clock, in ns since 1970.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Rest {
    /// The function waits until one of these objects changes, or until the deadline.
    Waiting {
        /// The watched objects.
        objects: Vec<Object>,
        /// The deadline, if there is one.
        deadline_ns: Option<u64>,
    },
    /// An attempt has failed.
    Retrying {
        /// The time of the next attempt.
        at_ns: u64,
    },
    /// Too many attempts have failed. A person has to resume or cancel the root.
    Parked,
    /// The root has held the log for too long, and its journals may lack something that it has done. So it
    /// cannot go on. A person has to cancel it.
    SetAside,
    /// The function has not begun, because the root's start is delayed.
    Delayed {
        /// The time of the start.
        at_ns: u64,
    },
    /// The root waits for admission, behind many others of its function.
    Queued {
        /// The time at which the root was suspended.
        since_ns: u64,
    },
    /// The root has ended. This is only in the image of a [failure](super::failure).
    Failed,
    /// The function has not begun, because the root waits for admission in a [line](super::line).
    InLine {
        /// The time at which the root has entered the line.
        since_ns: u64,
    },
}

/// What a root carries from one run to the next, besides the history of a checkpoint.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Carried {
    /// The journals that the root had when it was last suspended, encoded. Empty if it never was. Of long
    /// journals, this is only the beginning.
    pub journals: Vec<u8>,
    /// The [digests](super::digest) of the [pieces](super::piece) that have the rest of long journals.
    pub pieces: Vec<u128>,
    /// What the root had done by then, for people. No replay reads it. Since the same version.
    pub trail: Vec<u8>,
    /// How far a request to cancel the root at a wait has come.
    pub cancellation: Cancellation,
    /// The attempts that had failed when the root was last suspended.
    pub failures: Failures,
    /// The timer of the wait at which the root was last suspended, until that wait has an outcome.
    pub timer: Option<Timer>,
}

/// How far a request to cancel a root at a wait has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
#[repr(u8)]
pub enum Cancellation {
    /// There is no request.
    #[default]
    None = 0,
    /// The function is told at its next wait.
    Asked = 1,
    /// The function was told. It is not told again.
    Told = 2,
}

/// The attempts of a root that have failed.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Failures {
    /// The number of all attempts.
    pub attempts: u32,
    /// The number of failures that count towards the function's limits.
    pub count: u32,
    /// The time of the first of these, by the sequencer's clock, in ns since 1970.
    pub first_ns: u64,
    /// Why the last attempt has failed.
    pub error: String,
    /// From this time on, by the same clock, the next attempt may have only undo calls left to make. Only a
    /// root in a queue has it.
    pub undo_ns: Option<u64>,
}

impl Image {
    /// The key that says when to wake the root.
    #[must_use]
    pub fn due(&self) -> Due {
        let (state, at_ns) = match self.rest {
            Rest::Waiting { deadline_ns, .. } => (State::Waiting, deadline_ns),
            Rest::Retrying { at_ns } => (State::Retrying, Some(at_ns)),
            Rest::Parked | Rest::SetAside => (State::Parked, None),
            Rest::Delayed { at_ns } | Rest::Queued { since_ns: at_ns } => {
                (State::Waiting, Some(at_ns))
            }
            Rest::Failed => (State::Failed, None),
            Rest::InLine { since_ns } => (State::InLine, Some(since_ns)),
        };
        // A later failure under the same idempotency key has the same key here.
        let engine = if state == State::Failed { NodeId(0) } else { self.engine };
        let queue = Queue::of(state, &self.init.function);
        Due { queue, at_ns: at_ns.unwrap_or(u64::MAX), root: self.init.root, engine }
    }

    /// The objects that the root watches.
    #[must_use]
    pub fn watched(&self) -> &[Object] {
        if let Rest::Waiting { objects, .. } = &self.rest { objects } else { &[] }
    }

    /// All objects of the root in the wait table, except the image itself. Each is named once.
    #[must_use]
    pub fn other_objects(&self) -> Vec<Object> {
        let root = self.init.root;
        let mut keys = vec![self.due().key()];
        keys.extend(self.needs.iter().map(|deployed| super::need(*deployed, root)));
        keys.extend(self.watched().iter().map(|watched| super::watch(watched, root)));
        if let Some(ticket @ Ticket { number: Some(number), .. }) = self.init.ticket() {
            keys.push(ticket.standing(root, number).key());
        }

        keys.sort_unstable();
        keys.dedup();
        keys.into_iter().map(super::object).collect()
    }

    /// The encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);

        self.init.encode(&mut out);
        out.u128(self.run.0).node(self.engine).seq(self.declared_at);
        out.option(self.chosen_version, |out, chosen| {
            out.seq(chosen);
        });
        out.u32(count(&self.needs));
        for deployed in &self.needs {
            out.seq(*deployed);
        }
        self.rest.encode(out.u64(self.now_ns));
        self.carried.encode(&mut out);
        bytes
    }

    /// Parses an encoding.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "image of a root");
        let image = Self {
            init: Init::decode(&mut reader)?,
            run: reader.run()?,
            engine: reader.node()?,
            declared_at: reader.seq()?,
            chosen_version: reader.option(Reader::seq)?,
            needs: (0..reader.count(NEEDS_MAX)?).map(|_| reader.seq()).collect::<Result<_, _>>()?,
            now_ns: reader.u64()?,
            rest: Rest::decode(&mut reader)?,
            carried: Carried::decode(&mut reader)?,
        };
        reader.finish()?;
        Ok(image)
    }
}

impl Rest {
    /// Whether the root with this Init runs what is deployed when it is woken, because its function has not
    /// begun. A child is a part of its parent's call, so its admission changes nothing.
    #[must_use]
    pub const fn takes_new_version(&self, init: &Init) -> bool {
        let is_child = matches!(init.launch, Launch::ChildOf(_));
        matches!(self, Self::Delayed { .. }) || matches!(self, Self::InLine { .. }) && !is_child
    }

    fn encode(&self, out: &mut Writer<'_>) {
        match self {
            Self::Waiting { objects, deadline_ns } => {
                out.u8(0).u32(count(objects));
                objects.iter().for_each(|object| put_object(out, object));
                out.option(*deadline_ns, |out, deadline_ns| {
                    out.u64(deadline_ns);
                });
            }
            Self::Retrying { at_ns } => drop(out.u8(1).u64(*at_ns)),
            Self::Parked => drop(out.u8(2)),
            Self::SetAside => drop(out.u8(3)),
            Self::Delayed { at_ns } => drop(out.u8(4).u64(*at_ns)),
            Self::Queued { since_ns } => drop(out.u8(5).u64(*since_ns)),
            Self::Failed => drop(out.u8(6)),
            Self::InLine { since_ns } => drop(out.u8(7).u64(*since_ns)),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => {
                let objects = (0..reader.count(CONDITIONS_MAX)?).map(|_| take_object(reader));
                let objects = objects.collect::<Result<_, _>>()?;
                Self::Waiting { objects, deadline_ns: reader.option(Reader::u64)? }
            }
            1 => Self::Retrying { at_ns: reader.u64()? },
            2 => Self::Parked,
            3 => Self::SetAside,
            4 => Self::Delayed { at_ns: reader.u64()? },
            5 => Self::Queued { since_ns: reader.u64()? },
            6 => Self::Failed,
            7 => Self::InLine { since_ns: reader.u64()? },
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl Carried {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        let Failures { attempts, count, first_ns, error, undo_ns } = &self.failures;
        out.bytes(&self.journals).u8(self.cancellation as u8);
        out.u32(*attempts).u32(*count).u64(*first_ns).text(error);

        // Without this part, earlier releases can read the encoding.
        let has_times = undo_ns.is_some() || self.timer.is_some();
        if !self.pieces.is_empty() || !self.trail.is_empty() || has_times {
            out.bytes(&self.trail).u32(self::count(&self.pieces));
            for digest in &self.pieces {
                out.u128(*digest);
            }
            if let Some(undo_ns) = undo_ns {
                out.u64(*undo_ns);
            }
            if let Some(timer) = self.timer {
                timer.encode(out);
            }
        }
    }

    /// Parses the rest of `reader`.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut carried = Self {
            journals: reader.bytes(VALUE_MAX_BYTES)?.to_vec(),
            cancellation: match reader.u8()? {
                0 => Cancellation::None,
                1 => Cancellation::Asked,
                2 => Cancellation::Told,
                other => return Err(reader.invalid_value(u64::from(other))),
            },
            failures: Failures {
                attempts: reader.u32()?,
                count: reader.u32()?,
                first_ns: reader.u64()?,
                error: reader.text(VALUE_MAX_BYTES)?.to_owned(),
                undo_ns: None,
            },
            ..Self::default()
        };

        if !reader.rest().is_empty() {
            carried.trail = reader.bytes(VALUE_MAX_BYTES)?.to_vec();
            let digests = (0..reader.count(PIECES_MAX)?).map(|_| reader.u128());
            carried.pieces = digests.collect::<Result<_, _>>()?;
            if reader.rest().is_empty() && carried.pieces.is_empty() && carried.trail.is_empty() {
                return Err(reader.invalid_value(0));
            }
            if ![0, Timer::BYTES].contains(&reader.rest().len()) {
                carried.failures.undo_ns = Some(reader.u64()?);
            }
            if !reader.rest().is_empty() {
                carried.timer = Some(Timer::decode(reader)?);
            }
        }
        Ok(carried)
    }
}

fn count<T>(items: &[T]) -> u32 {
    u32::try_from(items.len()).unwrap_or(u32::MAX)
}
