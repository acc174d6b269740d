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
        /// The highest epoch that was promised. If it is not the requested one, the request was refused.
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
    /// Ask a peer for records from before the sequencer's window, with `ReadLog`.
    Fetch {
        /// The epoch that the peer's log must be of.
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
}

/// What has happened to records that a sequencer or another storage node has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamOutcome {
    /// The records were accepted, or were here already.
    Accepted,
    /// The records were ignored, because they are of another epoch, or are not the next ones.
    Ignored,
    /// The records begin too late, because the other node has trimmed the next record.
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
    /// The history in a welcome does not end with its own epoch.
    #[error("a welcome to epoch {epoch} whose history does not end with it")]
    Welcome {
        /// The epoch.
        epoch: Epoch,
    },
    /// The sequencer's log differs from this one in a part that this node has trimmed.
    #[error("the log of epoch {epoch} differs from position {agreed} on, which was trimmed here")]
    Trimmed {
        /// The sequencer's epoch.
        epoch: Epoch,
        /// The last position that is the same in both.
        agreed: SeqNum,
    },
    /// A record is longer than a batch in this node's segments.
    #[error("a record of {len} bytes does not fit this node's segments")]
    Long {
        /// The size of the record in bytes.
        len: usize,
    },
}

/// The state of a node's log that a reader wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogState {
    /// The log as it was when the node promised the reader's epoch. This is for the sequencer that begins the
    /// epoch.
    Sealed,
    /// The log as far as it equals that of the reader's epoch, which is open. This is for all others.
    Compared,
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
    /// There is no answer, because the log is not of the reader's epoch.
    Refused,
    /// The records were copied from memory, or there are none at that position yet.
    Ready,
    /// The records have to be read from disk, where [`crate::Log::find`] says.
    Disk,
}
