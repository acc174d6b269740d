//! The messages between nodes.
//!
//! | message | from → to | when |
//! |---|---|---|
//! | [`Message::Append`] | engine → sequencer | the engine has a record to append |
//! | [`Message::Report`] | engine → sequencer | the engine renews its lease |
//! | [`Message::Leave`] | engine → sequencer | the engine stops |
//! | [`Message::Follow`] | engine, storage, standby → sequencer; engine → engine | a node wants the records of the log |
//! | [`Message::AskSource`], [`Message::Source`] | engine ⇄ sequencer | an engine may get the records from another one |
//! | [`Message::Unfollow`] | engine → sequencer | the engine gets the records from another one |
//! | [`Message::AskTail`], [`Message::Tail`] | engine ⇄ sequencer | the engine needs the end of the log |
//! | [`Message::Refused`] | sequencer → engine | an append was not ordered |
//! | [`Message::Welcome`] | sequencer → all | a lane is new, or an epoch begins |
//! | [`Message::Stream`] | sequencer → all; engine → engine | there are new records |
//! | [`Message::Heartbeat`] | sequencer → standby, storage | regularly, as long as the sequencer works |
//! | [`Message::AskContact`], [`Message::Contact`] | standby ⇄ storage | the standby misses the active sequencer |
//! | [`Message::Health`] | engine ⇄ sequencer ⇄ storage | nodes find out who can work, and compare their clocks and settings |
//! | [`Message::Seal`], [`Message::Sealed`] | sequencer ⇄ storage | an epoch begins |
//! | [`Message::Durable`] | storage → sequencer | the node has flushed records |
//! | [`Message::Folded`], [`Message::Progress`] | storage ⇄ sequencer | garbage is collected |
//! | [`Message::Confirm`], [`Message::Confirmed`] | sequencer ⇄ storage | the sequencer asks if its epoch is over |
//! | [`Message::WatermarkHere`] | engine → storage | an epoch begins |
//! | [`Message::ReadLog`], [`Message::LogChunk`] | any ⇄ storage | a node needs older records |
//! | [`Message::Staging`] | storage → engine | a lane is new |
//! | [`Message::State`], [`Message::StateAnswer`] | engine ⇄ storage | a function reads or writes state |
//! | the same | storage ⇄ storage | a member copies the state |
//! | [`Message::AskStatus`], [`Message::Status`] | any ⇄ storage | a peer asks for the node's status |
//! | [`Message::AskPace`], [`Message::Pace`] | any ⇄ storage, sequencer | a peer measures the way to the node |

use crate::health::Health;
use crate::limits::{HISTORY_MAX, MESSAGE_MAX_BYTES};
use crate::{
    Append, AppendParts, AppendView, DecodeError, Epoch, LocalId, NodeId, Reader, Refusal, SeqNum,
    StateReply, StateRequest, Writer,
};

/// The place where an epoch begins in the log.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct EpochStart {
    /// The epoch.
    pub epoch: Epoch,
    /// The position of its opening record.
    pub first: SeqNum,
}

/// The longest name of a transport, in bytes.
const TRANSPORT_NAME_MAX: usize = 16;

/// The longest address of a node, in bytes.
const ADDRESS_MAX: usize = 128;

/// The status of a storage node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct NodeStatus {
    /// The highest epoch that the node has promised ([`Message::Seal`]). 0: there is none.
    pub promised: Epoch,
    /// The last position in the node's log, flushed or not.
    pub end: SeqNum,
    /// The epoch of the node's watermark. 0: there is none.
    pub epoch: Epoch,
    /// The node's watermark in that epoch.
    pub durable: SeqNum,
    /// Bytes of state that the node has copied from its peers since it was started.
    pub copied_bytes: u64,
    /// The node's log begins after this position. Everything up to here is folded into the state store.
    pub start: SeqNum,
    /// Everything up to this position is folded into the node's state store.
    pub folded: SeqNum,
    /// More about the state store.
    pub store: StoreStatus,
}

/// The status of a storage node's state store.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StoreStatus {
    /// Bytes of the store's files.
    pub bytes: u64,
    /// Whether the store has fallen behind its writes.
    pub is_behind: bool,
    /// About how many bytes the node still has to copy; 0 if it does not copy, or does not know.
    pub bytes_to_copy: u64,
    /// What keeps the node from working.
    pub troubles: StoreTroubles,
}

/// What keeps a storage node from working. The default is a node without troubles.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StoreTroubles {
    /// How much room the node's disk lacks.
    pub shortage: Shortage,
    /// Some values do not read back, and are not repaired yet.
    pub has_damaged_values: bool,
    /// The node copies the state, and makes no progress.
    pub copy_stands_still: bool,
}

/// How much is used of the *margin*: the room that a storage node keeps on its disk for making room.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Shortage {
    /// The whole margin is free.
    #[default]
    None,
    /// Some of it is used.
    Mild,
    /// Most of it is used.
    Severe,
    /// Deletions need all that is left.
    Dire,
}

impl Shortage {
    /// All degrees, in their order.
    pub const ALL: [Self; 4] = [Self::None, Self::Mild, Self::Severe, Self::Dire];
}

impl StoreStatus {
    fn encode(&self, out: &mut Writer<'_>) {
        let StoreTroubles { shortage, has_damaged_values, copy_stands_still } = self.troubles;
        let flags = u8::from(self.is_behind)
            | (u8::from(has_damaged_values) << 1)
            | (u8::from(copy_stands_still) << 2)
            | ((shortage as u8) << 3);
        out.u64(self.bytes).u8(flags).u64(self.bytes_to_copy);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (bytes, flags, bytes_to_copy) = (reader.u64()?, reader.u8()?, reader.u64()?);
        let unknown = DecodeError::Value { what: "the status of a store", value: flags.into() };
        let shortage = *Shortage::ALL.get(usize::from(flags >> 3)).ok_or(unknown)?;
        let [is_behind, has_damaged_values, copy_stands_still] =
            [1, 2, 4].map(|bit| flags & bit != 0);
        let troubles = StoreTroubles { shortage, has_damaged_values, copy_stands_still };
        Ok(Self { bytes, is_behind, bytes_to_copy, troubles })
    }
}

impl NodeStatus {
    fn encode(&self, out: &mut Writer<'_>) {
        out.u8(STATUS).epoch(self.promised).seq(self.end).epoch(self.epoch).seq(self.durable);
        out.u64(self.copied_bytes).seq(self.start).seq(self.folded);
        self.store.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            promised: reader.epoch()?,
            end: reader.seq()?,
            epoch: reader.epoch()?,
            durable: reader.seq()?,
            copied_bytes: reader.u64()?,
            start: reader.seq()?,
            folded: reader.seq()?,
            store: StoreStatus::decode(reader)?,
        })
    }
}

/// A message between two nodes.
#[derive(Clone, PartialEq, Debug)]
pub enum Message<'a> {
    /// Asks for a record to be appended. Only the sequencer of this epoch orders it. Several of these may
    /// travel as one message, which only [`append_views`] parses.
    Append {
        /// The epoch that the engine is in.
        epoch: Epoch,
        /// The record.
        append: Append<'a>,
    },
    /// Renews the engine's lease.
    Report {
        /// The engine has applied the log up to here.
        applied: SeqNum,
        /// The least position that the engine still needs: the least horizon of its unfinished roots,
        /// deployments and conversions of tables. If it has none, this is `applied`. The roots include those
        /// that the engine has inherited by an Evict record up to `applied`.
        least_horizon: SeqNum,
        /// All appends of the engine up to this id are answered, so it never sends them again. The sequencer
        /// can forget them. 0: there are none.
        answered: LocalId,
    },
    /// The engine stops, and appends nothing more. Its lease ends now, so that others take over its
    /// unfinished roots at once.
    Leave,
    /// Asks for the records of the log from a position on, and for all that follow.
    Follow {
        /// The position of the first record.
        from: SeqNum,
    },
    /// Takes back `Follow`.
    Unfollow,
    /// An engine that follows the sequencer asks whether it is to follow another engine instead.
    AskSource {
        /// The address at which other engines can follow this one. `None`: it does not forward records.
        forwards_at: Option<&'a str>,
    },
    /// Tells an engine that has sent `AskSource` whom to follow, whenever that changes.
    Source {
        /// The engine to follow, and its address. `None`: the sequencer itself.
        forwarder: Option<(NodeId, &'a str)>,
    },
    /// Asks for the end of the log.
    AskTail {
        /// A number that the answer repeats.
        token: u64,
    },
    /// The answer to `AskTail`. The sequencer answers only once a quorum of storage nodes has confirmed that
    /// its epoch is not over. Confirmations from before the question do not count.
    Tail {
        /// The token of the question.
        token: u64,
        /// The last position that was ordered when the question came.
        seq: SeqNum,
        /// The time of the sequencer's clock, in ns since 1970. Every sequencer tells it.
        time_ns: Option<u64>,
        /// How much later the true time may be, in ns, because the clocks of the members differ. 0 without
        /// such a doubt.
        doubt_ns: u64,
    },
    /// An append was not ordered.
    Refused {
        /// The epoch whose sequencer has refused the append. Once this epoch is over, the refusal does not
        /// count any more.
        epoch: Epoch,
        /// The engine's number for the append.
        local: LocalId,
        /// The reason.
        refusal: Refusal,
    },
    /// What the sequencer knows of the log. A storage node compares its own log with this, cuts off what
    /// differs, and answers with `Follow`.
    Welcome {
        /// The epoch.
        epoch: Epoch,
        /// The log begins after this position. Everything up to here is folded into the state store.
        start: SeqNum,
        /// Where each epoch in the log begins, in ascending order. The last one is this epoch. If the log was
        /// trimmed, the first one is the epoch of the record at `start`.
        history: Vec<EpochStart>,
        /// The oldest record that the sequencer can send. Older ones are read from storage nodes.
        window_start: SeqNum,
        /// The last position in the log.
        tail: SeqNum,
        /// The storage nodes that hold the log.
        members: Vec<NodeId>,
        /// How long an engine's lease lasts after a `Report`, in ms.
        lease_ms: u32,
        /// The most places that the log may have in all tags together. A record takes one place in each of
        /// its tags. An append that would exceed this limit is refused, until the log is trimmed.
        places_max: u64,
    },
    /// Records of the log, without gaps.
    Stream {
        /// The epoch of the sequencer. The records may be from earlier epochs.
        epoch: Epoch,
        /// The position of the first record.
        first: SeqNum,
        /// The records, one after another ([`crate::Records`]).
        records: &'a [u8],
    },
    /// Tells a standby that the sequencer works. The loop that orders appends sends this message itself, so
    /// heartbeats stop when the loop hangs. Storage nodes get heartbeats, too.
    Heartbeat {
        /// The epoch.
        epoch: Epoch,
        /// The last position that the sequencer knows to be committed. 0: there is none yet.
        committed: SeqNum,
    },
    /// Asks a storage node how long it has not heard the active sequencer.
    AskContact,
    /// The answer to `AskContact`. It promises nothing.
    Contact {
        /// The highest epoch that the node knows.
        epoch: Epoch,
        /// How long the sequencer of that epoch has been silent, in ns. [`u64::MAX`]: its lane is down.
        silence_ns: u64,
    },
    /// Says or asks who can work.
    Health(Health),
    /// Asks a storage node to promise an epoch. After that promise, the node accepts nothing of earlier
    /// epochs.
    Seal {
        /// The epoch.
        epoch: Epoch,
    },
    /// The answer to `Seal`, with what the node's log had at that moment.
    Sealed {
        /// The highest epoch that the node has durably promised. If it is higher than the one in the
        /// question, the node refuses.
        promised: Epoch,
        /// Where each epoch in the node's log begins.
        history: Vec<EpochStart>,
        /// The last position in the node's log. 0: the log is empty.
        end: SeqNum,
    },
    /// A watermark: the node has durably stored the log of this epoch.
    Durable {
        /// The epoch.
        epoch: Epoch,
        /// The last position that is stored.
        seq: SeqNum,
    },
    /// The node has durably folded the log up to here into its state store.
    Folded {
        /// The epoch that the node is in.
        epoch: Epoch,
        /// The last folded position. 0: the node is still copying the state.
        seq: SeqNum,
    },
    /// What storage nodes need to know for garbage collection.
    Progress {
        /// The sequencer's epoch.
        epoch: Epoch,
        /// The log is committed up to here. Nodes use the safe points in the log up to here.
        committed: SeqNum,
        /// Every member has folded the log up to here. 0: a member is still copying the state, or does not
        /// answer.
        folded_by_all: SeqNum,
    },
    /// Asks whether the node has promised a higher epoch than the sequencer's. Once a quorum has, the
    /// sequencer's epoch is over.
    Confirm {
        /// The sequencer's epoch.
        epoch: Epoch,
        /// A number that the answer repeats.
        token: u64,
    },
    /// The answer to `Confirm`: the node has promised no higher epoch. If it has, it does not answer.
    Confirmed {
        /// The epoch of the question.
        epoch: Epoch,
        /// The token of the question.
        token: u64,
    },
    /// Tells a storage node where to write its watermarks of an epoch.
    WatermarkHere {
        /// The epoch.
        epoch: Epoch,
        /// The region of the engine's memory. The watermark is its first word.
        region: u32,
    },
    /// Asks a storage node for records of the log.
    ReadLog {
        /// A number that the answer repeats.
        token: u64,
        /// The epoch that the node must be in.
        epoch: Epoch,
        /// `true` asks for the log that the node had when it promised the epoch. Only the sequencer of a new
        /// epoch asks for this. With `false`, the node must first have cut off what differs from the epoch's
        /// log.
        as_sealed: bool,
        /// The position of the first record. If it is 0 or trimmed, the answer begins where the log does.
        from: SeqNum,
        /// The answer has about this many bytes of records at most.
        max_bytes: u32,
    },
    /// The answer to `ReadLog`. It has no records if `from` is beyond the end, or if the node is in another
    /// epoch.
    LogChunk {
        /// The token of the question.
        token: u64,
        /// The epoch that the node is in.
        epoch: Epoch,
        /// The position of the first record.
        first: SeqNum,
        /// The last durable position of the node's log in that epoch.
        end: SeqNum,
        /// The records, one after another.
        records: &'a [u8],
    },
    /// Tells an engine where it may write the large values of its requests.
    Staging {
        /// The region of the node's memory.
        region: u32,
        /// Bytes of the region.
        len: u64,
    },
    /// A request to the state store.
    State {
        /// A number that the answer repeats.
        token: u64,
        /// The epoch of the node that asks. A node that has promised a later one refuses the request, because
        /// the cluster may have other members by then.
        epoch: Epoch,
        /// The request.
        request: StateRequest<'a>,
    },
    /// An answer of the state store.
    StateAnswer {
        /// The token of the request.
        token: u64,
        /// The answer.
        reply: StateReply<'a>,
    },
    /// Asks a storage node for its status.
    AskStatus,
    /// The status of a storage node. This is for information only: it promises nothing. Engines get it
    /// unasked when [`StoreStatus::is_behind`] or [`StoreStatus::troubles`] changes.
    Status(NodeStatus),
    /// Asks a storage node or a sequencer for its pace. The node answers at once, so the asker can time a
    /// round trip.
    AskPace,
    /// How fast records reach the disk of a storage node. A sequencer has neither figure.
    Pace {
        /// The median time of the latest writes to the log, with their flushes. 0: there has been none.
        flush_ns: u64,
        /// The name of the transport on which the node gets records. It is empty if there is none.
        transport: &'a str,
    },
}

/// The last position up to which two logs are equal. Each log is given as a pair: where its epochs begin, and
/// its last position.
///
/// An epoch has one sequencer. That sequencer goes on from the log that it finds, and changes none of its
/// records. So if two logs have the same epoch at a position, they are equal up to there. A trimmed log lacks
/// its first epochs. If one log ends before the other begins, nothing is known, and the answer is 0.
#[must_use]
pub fn agreement(a: (&[EpochStart], SeqNum), b: (&[EpochStart], SeqNum)) -> SeqNum {
    let ((a_epochs, a_end), (b_epochs, b_end)) = (a, b);

    // Only epochs that both histories can have are compared.
    let oldest = |epochs: &[EpochStart]| epochs.first().map_or(Epoch(0), |start| start.epoch);
    let first_common = oldest(a_epochs).max(oldest(b_epochs));
    let is_before = |start: &EpochStart| start.epoch < first_common;
    let a_epochs = &a_epochs[a_epochs.partition_point(is_before)..];
    let b_epochs = &b_epochs[b_epochs.partition_point(is_before)..];

    let mut agreed = SeqNum::ZERO;
    for (index, start) in a_epochs.iter().enumerate() {
        if b_epochs.get(index) != Some(start) {
            break;
        }

        // The end of this epoch in a log: before its next epoch, or at the end of the log.
        let end_of_epoch = |epochs: &[EpochStart], end: SeqNum| {
            epochs.get(index + 1).map_or(end, |next| next.first.prev()).min(end)
        };
        let (in_a, in_b) = (end_of_epoch(a_epochs, a_end), end_of_epoch(b_epochs, b_end));
        agreed = agreed.max(in_a.min(in_b));
        if in_a != in_b {
            break;
        }
    }
    agreed
}

fn put_tail(out: &mut Writer<'_>, token: u64, seq: SeqNum, time_ns: Option<u64>, doubt_ns: u64) {
    match (time_ns, doubt_ns) {
        (None, _) => out.u8(4).u64(token).seq(seq),
        (Some(time_ns), 0) => out.u8(TAIL_WITH_TIME).u64(token).seq(seq).u64(time_ns),
        (Some(time_ns), _) => {
            out.u8(TAIL_WITH_DOUBT).u64(token).seq(seq).u64(time_ns).u64(doubt_ns)
        }
    };
}

fn take_tail<'a>(kind: u8, reader: &mut Reader<'_>) -> Result<Message<'a>, DecodeError> {
    let (token, seq) = (reader.u64()?, reader.seq()?);
    let time_ns = (kind != 4).then(|| reader.u64()).transpose()?;
    match (kind == TAIL_WITH_DOUBT).then(|| reader.u64()).transpose()? {
        Some(0) => Err(reader.invalid_value(0)),
        doubt_ns => Ok(Message::Tail { token, seq, time_ns, doubt_ns: doubt_ns.unwrap_or(0) }),
    }
}

pub(crate) fn put_members(out: &mut Writer<'_>, members: &[NodeId]) {
    out.u32(u32::try_from(members.len()).unwrap_or(u32::MAX));
    for member in members {
        out.node(*member);
    }
}

pub(crate) fn take_members(reader: &mut Reader<'_>) -> Result<Vec<NodeId>, DecodeError> {
    let count = reader.count(MESSAGE_MAX_BYTES / 4)?;
    (0..count).map(|_| reader.node()).collect()
}

fn put_history(out: &mut Writer<'_>, history: &[EpochStart]) {
    out.u32(u32::try_from(history.len()).unwrap_or(u32::MAX));
    for start in history {
        out.epoch(start.epoch).seq(start.first);
    }
}

fn take_history(reader: &mut Reader<'_>) -> Result<Vec<EpochStart>, DecodeError> {
    let count = reader.count(HISTORY_MAX)?;
    let mut history: Vec<EpochStart> = Vec::with_capacity(count);

    for _ in 0..count {
        let start = EpochStart { epoch: reader.epoch()?, first: reader.seq()? };
        let ascends =
            history.last().is_none_or(|last| last.epoch < start.epoch && last.first < start.first);
        if !ascends {
            return Err(DecodeError::Value { what: "epoch history", value: start.epoch.0 });
        }
        history.push(start);
    }
    Ok(history)
}

/// Appends the encoding of a [`Message::Append`] to `out`. The epoch is at [`APPEND_EPOCH_AT`], so an engine
/// can change it when it sends the message again in another epoch.
pub fn encode_append(out: &mut Vec<u8>, epoch: Epoch, append: &AppendParts<'_>) {
    append.encode(Writer(out).u8(APPEND).epoch(epoch));
}

/// The offset of the epoch in an encoded [`Message::Append`]. It has eight bytes, little-endian.
pub const APPEND_EPOCH_AT: usize = 1;

/// The appends of one message, each with its epoch. They are parsed without allocating memory.
///
/// A message may consist of several
/// [`Message::Append`], back to back. The iterator ends after its first error.
#[derive(Clone, Debug)]
pub struct AppendViews<'a>(Option<Reader<'a>>);

/// The appends of a message. `None`: the message is of another kind.
#[must_use]
pub fn append_views(bytes: &[u8]) -> Option<AppendViews<'_>> {
    (bytes.first() == Some(&APPEND)).then(|| AppendViews(Some(Reader::new(bytes, "message"))))
}

impl<'a> Iterator for AppendViews<'a> {
    type Item = Result<(Epoch, AppendView<'a>), DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut reader = self.0.take()?;
        let parsed = take_append(&mut reader);
        if parsed.is_ok() && !reader.rest().is_empty() {
            self.0 = Some(reader);
        }
        Some(parsed)
    }
}

/// Takes a [`Message::Append`] from the front of `reader`.
fn take_append<'a>(reader: &mut Reader<'a>) -> Result<(Epoch, AppendView<'a>), DecodeError> {
    match reader.u8()? {
        APPEND => Ok((reader.epoch()?, AppendView::decode(reader)?)),
        kind => Err(reader.invalid_value(kind.into())),
    }
}

// The first byte of a message says which kind it is. The kinds below have names, because several functions
// need them.
const APPEND: u8 = 0;
const WELCOME: u8 = 6;
const STREAM: u8 = 7;
const SEALED: u8 = 9;
const READ_LOG: u8 = 12;
const LOG_CHUNK: u8 = 13;
const TAIL_WITH_TIME: u8 = 29;
const STATUS: u8 = 32;
const UNFOLLOW: u8 = 44;
const ASK_SOURCE: u8 = 45;
const SOURCE: u8 = 46;
const TAIL_WITH_DOUBT: u8 = 47;

impl<'a> Message<'a> {
    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut out = Writer(out);
        match self {
            Self::Append { epoch, append } => append.encode(out.u8(APPEND).epoch(*epoch)),
            Self::Report { applied, least_horizon, answered } => {
                out.u8(1).seq(*applied).seq(*least_horizon).u64(answered.0);
            }
            Self::Leave => drop(out.u8(22)),
            Self::Follow { from } => {
                out.u8(2).seq(*from);
            }
            Self::AskTail { token } => {
                out.u8(3).u64(*token);
            }
            Self::Tail { token, seq, time_ns, doubt_ns } => {
                put_tail(&mut out, *token, *seq, *time_ns, *doubt_ns);
            }
            Self::Refused { epoch, local, refusal } => {
                refusal.encode(out.u8(5).epoch(*epoch).u64(local.0));
            }
            Self::Seal { epoch } => {
                out.u8(8).epoch(*epoch);
            }
            Self::Durable { epoch, seq } => {
                out.u8(10).epoch(*epoch).seq(*seq);
            }
            Self::Folded { epoch, seq } => {
                out.u8(20).epoch(*epoch).seq(*seq);
            }
            Self::Progress { epoch, committed, folded_by_all } => {
                out.u8(21).epoch(*epoch).seq(*committed).seq(*folded_by_all);
            }
            Self::Confirm { epoch, token } => {
                out.u8(17).epoch(*epoch).u64(*token);
            }
            Self::Confirmed { epoch, token } => {
                out.u8(18).epoch(*epoch).u64(*token);
            }
            Self::Heartbeat { epoch, committed } => {
                out.u8(19).epoch(*epoch).seq(*committed);
            }
            Self::Health(health) => health.encode(out.u8(50)),
            Self::AskContact => drop(out.u8(40)),
            Self::Contact { epoch, silence_ns } => {
                out.u8(41).epoch(*epoch).u64(*silence_ns);
            }
            Self::WatermarkHere { epoch, region } => {
                out.u8(11).epoch(*epoch).u32(*region);
            }
            Self::Staging { region, len } => {
                out.u8(14).u32(*region).u64(*len);
            }
            Self::State { token, epoch, request } => {
                request.encode(out.u8(15).u64(*token).epoch(*epoch));
            }
            Self::StateAnswer { token, reply } => reply.encode(out.u8(16).u64(*token)),
            Self::AskStatus => drop(out.u8(30)),
            Self::Status(status) => status.encode(&mut out),
            Self::AskPace => drop(out.u8(42)),
            Self::Pace { flush_ns, transport } => drop(out.u8(43).u64(*flush_ns).text(transport)),
            Self::Welcome { .. }
            | Self::Stream { .. }
            | Self::Unfollow
            | Self::AskSource { .. }
            | Self::Source { .. }
            | Self::Sealed { .. }
            | Self::ReadLog { .. }
            | Self::LogChunk { .. } => self.encode_log(&mut out),
        }
    }

    /// Appends the encoding of a message that carries records or a history, or asks for records.
    #[expect(clippy::wildcard_enum_match_arm, reason = "`encode` has the others")]
    fn encode_log(&self, out: &mut Writer<'_>) {
        match self {
            Self::Welcome {
                epoch,
                start,
                history,
                window_start,
                tail,
                members,
                lease_ms,
                places_max,
            } => {
                put_history(out.u8(WELCOME).epoch(*epoch).seq(*start), history);
                out.seq(*window_start).seq(*tail);
                put_members(out, members);
                out.u32(*lease_ms).u64(*places_max);
            }
            Self::Stream { epoch, first, records } => {
                out.u8(STREAM).epoch(*epoch).seq(*first).raw(records);
            }
            Self::Unfollow => drop(out.u8(UNFOLLOW)),
            Self::AskSource { forwards_at } => {
                out.u8(ASK_SOURCE).option(*forwards_at, |out, address| {
                    out.text(address);
                });
            }
            Self::Source { forwarder } => {
                out.u8(SOURCE).option(*forwarder, |out, (node, address)| {
                    out.node(node).text(address);
                });
            }
            Self::Sealed { promised, history, end } => {
                put_history(out.u8(SEALED).epoch(*promised), history);
                out.seq(*end);
            }
            Self::ReadLog { token, epoch, as_sealed, from, max_bytes } => {
                out.u8(READ_LOG)
                    .u64(*token)
                    .epoch(*epoch)
                    .u8(u8::from(*as_sealed))
                    .seq(*from)
                    .u32(*max_bytes);
            }
            Self::LogChunk { token, epoch, first, end, records } => {
                out.u8(LOG_CHUNK).u64(*token).epoch(*epoch).seq(*first).seq(*end).raw(records);
            }
            _ => {}
        }
    }

    /// The message's bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // Most messages are no longer than this.
        let mut bytes = Vec::with_capacity(128);
        self.encode(&mut bytes);
        bytes
    }

    /// Parses one whole message.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "message");
        let kind = reader.u8()?;
        let message = match kind {
            APPEND => Self::Append { epoch: reader.epoch()?, append: Append::decode(&mut reader)? },
            1 => Self::Report {
                applied: reader.seq()?,
                least_horizon: reader.seq()?,
                answered: LocalId(reader.u64()?),
            },
            2 => Self::Follow { from: reader.seq()? },
            3 => Self::AskTail { token: reader.u64()? },
            4 | TAIL_WITH_TIME | TAIL_WITH_DOUBT => take_tail(kind, &mut reader)?,
            5 => Self::Refused {
                epoch: reader.epoch()?,
                local: LocalId(reader.u64()?),
                refusal: Refusal::decode(&mut reader)?,
            },
            8 => Self::Seal { epoch: reader.epoch()? },
            10 => Self::Durable { epoch: reader.epoch()?, seq: reader.seq()? },
            11 => Self::WatermarkHere { epoch: reader.epoch()?, region: reader.u32()? },
            14 => Self::Staging { region: reader.u32()?, len: reader.u64()? },
            15 => {
                let (token, epoch) = (reader.u64()?, reader.epoch()?);
                Self::State { token, epoch, request: StateRequest::decode(&mut reader)? }
            }
            16 => {
                Self::StateAnswer { token: reader.u64()?, reply: StateReply::decode(&mut reader)? }
            }
            17 => Self::Confirm { epoch: reader.epoch()?, token: reader.u64()? },
            19 => Self::Heartbeat { epoch: reader.epoch()?, committed: reader.seq()? },
            18 => Self::Confirmed { epoch: reader.epoch()?, token: reader.u64()? },
            20 => Self::Folded { epoch: reader.epoch()?, seq: reader.seq()? },
            21 => Self::Progress {
                epoch: reader.epoch()?,
                committed: reader.seq()?,
                folded_by_all: reader.seq()?,
            },
            22 => Self::Leave,
            30 => Self::AskStatus,
            STATUS => Self::Status(NodeStatus::decode(&mut reader)?),
            40 => Self::AskContact,
            41 => Self::Contact { epoch: reader.epoch()?, silence_ns: reader.u64()? },
            42 => Self::AskPace,
            43 => {
                Self::Pace { flush_ns: reader.u64()?, transport: reader.text(TRANSPORT_NAME_MAX)? }
            }
            50 => Self::Health(Health::decode(&mut reader)?),
            WELCOME | STREAM | UNFOLLOW | ASK_SOURCE | SOURCE | SEALED | READ_LOG | LOG_CHUNK => {
                Self::parse_log(kind, &mut reader)?
            }
            other => {
                return Err(DecodeError::Value { what: "message kind", value: u64::from(other) });
            }
        };

        reader.finish()?;
        Ok(message)
    }

    /// Parses a message that `encode_log` writes.
    fn parse_log(kind: u8, reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match kind {
            WELCOME => Self::Welcome {
                epoch: reader.epoch()?,
                start: reader.seq()?,
                history: take_history(reader)?,
                window_start: reader.seq()?,
                tail: reader.seq()?,
                members: take_members(reader)?,
                lease_ms: reader.u32()?,
                places_max: reader.u64()?,
            },
            STREAM => Self::Stream {
                epoch: reader.epoch()?,
                first: reader.seq()?,
                records: reader.take_rest(),
            },
            UNFOLLOW => Self::Unfollow,
            ASK_SOURCE => {
                Self::AskSource { forwards_at: reader.option(|reader| reader.text(ADDRESS_MAX))? }
            }
            SOURCE => Self::Source {
                forwarder: reader
                    .option(|reader| Ok((reader.node()?, reader.text(ADDRESS_MAX)?)))?,
            },
            SEALED => Self::Sealed {
                promised: reader.epoch()?,
                history: take_history(reader)?,
                end: reader.seq()?,
            },
            READ_LOG => Self::ReadLog {
                token: reader.u64()?,
                epoch: reader.epoch()?,
                as_sealed: reader.flag()?,
                from: reader.seq()?,
                max_bytes: reader.u32()?,
            },
            _ => Self::LogChunk {
                token: reader.u64()?,
                epoch: reader.epoch()?,
                first: reader.seq()?,
                end: reader.seq()?,
                records: reader.take_rest(),
            },
        })
    }
}
