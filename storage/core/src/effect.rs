//! What a [`Replica`](crate::Replica) gets from sequencers, peers and readers, and what it asks the shell to
//! do. The shell is the code around this package, which does the I/O.

use halfmoon_wire::{Epoch, EpochStart, SeqNum};

use crate::summary::FollowError;

/// Something that the shell has to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Answer a request to promise an epoch.
    Sealed {
        /// The sender of the request, by the number that the shell has given it.
        asker: u64,
        /// The highest epoch that the node has promised. If it is not the requested one, the request was
        /// refused.
        promised: Epoch,
        /// The starts of the epochs in the log.
        history: Vec<EpochStart>,
        /// The last durable position of the log.
        end: SeqNum,
    },
    /// Publish a watermark: up to this position, the log is durable here, and equals the log of the epoch.
    Watermark {
        /// The epoch.
        epoch: Epoch,
        /// The position.
        seq: SeqNum,
    },
    /// Ask the sequencer of this epoch for its stream.
    Follow {
        /// The epoch.
        epoch: Epoch,
        /// The first position that is needed.
        from: SeqNum,
    },
    /// Send `ReadLog` to another storage node, for records that the sequencer no longer has in memory.
    Fetch {
        /// The epoch that the other node has to follow.
        epoch: Epoch,
        /// The first position that is needed.
        from: SeqNum,
    },
    /// Note that the log now begins after this position. This node lacked records up to there, and could not
    /// get them from other nodes. So it has to copy the state, unless its own state already includes these
    /// records.
    BeganAnew {
        /// The position.
        start: SeqNum,
    },
}

/// A sequencer's message that its epoch is open, with a description of its log.
#[derive(Clone, Copy, Debug)]
pub struct WelcomeInfo<'a> {
    /// The epoch.
    pub epoch: Epoch,
    /// The log begins after this position.
    pub start: SeqNum,
    /// The number of storage nodes that have the log, besides this one.
    pub peers: usize,
    /// The starts of the epochs in the log. The sequencer's own epoch is the last one. If the log was
    /// trimmed, the first one is the epoch of the record at `start`.
    pub history: &'a [EpochStart],
    /// The oldest position that the sequencer can send. Older records have to come from other storage nodes.
    pub window_start: SeqNum,
    /// The last position that the sequencer has ordered.
    pub tail: SeqNum,
    /// The node has folded its log up to here, or is doing so. So these records are committed. `None` if the
    /// node copies the state. The sequencer does not send this: the node adds it.
    pub folded: Option<SeqNum>,
}

/// What has happened to records that a sequencer or another storage node has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamOutcome {
    /// The records were accepted, or were here already.
    Accepted,
    /// The records were ignored, because they are of another epoch, or are not the next ones.
    Ignored,
    /// The records begin after the one that this node needs next, because the sender has trimmed that one.
    NextIsTrimmed,
    /// The records were refused, because there is no room. The node asks for them again when there is.
    Full,
}

/// The sender has broken the protocol, so its lane has to be closed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The records do not follow the last one in the log.
    #[error(transparent)]
    Follow(#[from] FollowError),
    /// The records contradict the starts of epochs in the sequencer's welcome.
    #[error("records up to {last} contradict the announced history of epoch {epoch}")]
    History {
        /// The sequencer's epoch.
        epoch: Epoch,
        /// The last position of the records.
        last: SeqNum,
    },
    /// The history in a welcome does not end with the welcome's epoch, or does not reach back to the start of
    /// the log.
    #[error("the history in the welcome to epoch {epoch} does not fit that epoch or its log")]
    Welcome {
        /// The epoch.
        epoch: Epoch,
    },
    /// The sequencer's log differs from this one in a part that this node has trimmed.
    #[error("the log of epoch {epoch} differs after position {agreed}, in a part trimmed here")]
    Trimmed {
        /// The sequencer's epoch.
        epoch: Epoch,
        /// The last position that is the same in both.
        agreed: SeqNum,
    },
    /// The sequencer's log lacks records that this node knows to be committed.
    #[error(
        "the log of epoch {epoch} differs after position {agreed}, but {committed} is committed"
    )]
    Committed {
        /// The sequencer's epoch.
        epoch: Epoch,
        /// The last position that is the same in both.
        agreed: SeqNum,
        /// The last position that this node knows to be committed.
        committed: SeqNum,
    },
    /// A record is longer than a batch in this node's segments.
    #[error("a record of {len} bytes does not fit this node's segments")]
    Long {
        /// The size of the record in bytes.
        len: usize,
    },
}

/// The state in which a reader needs a node's log to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogState {
    /// The log as it was when the node promised the reader's epoch. The sequencer that begins the epoch reads
    /// the log in this state.
    Sealed,
    /// The log after the node has compared it with that of the reader's epoch, and has cut what differs. The
    /// epoch is open by then. All other readers read the log in this state.
    Following,
}

/// The answer to a read of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadAnswer {
    /// The first position in the answer. It is higher than the requested one if the log begins later.
    pub first: SeqNum,
    /// The last durable position of the log.
    pub end: SeqNum,
    /// Where the records are.
    pub plan: ReadPlan,
}

/// Where the records for a read are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadPlan {
    /// The read is refused, because the log is not in the wanted state for the reader's epoch.
    Refused,
    /// The records were copied from memory, or there are none at that position yet.
    Ready,
    /// The records have to be read from disk, where [`crate::Log::find`] says.
    Disk,
}
