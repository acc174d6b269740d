//! Work requests for a queue pair, and how they end.

use rdma_sys::{ibv_wc, ibv_wc_status};

use crate::verbs::Registration;

/// A work request: something that a queue pair has to do.
pub(crate) struct WorkRequest<'a> {
    /// The id of the request, which comes back in [`Finished`].
    pub(crate) id: u64,
    /// Whether the adapter reports the end of the request.
    pub(crate) is_reported: bool,
    pub(crate) operation: Operation<'a>,
}

/// What a queue pair can do.
pub(crate) enum Operation<'a> {
    /// Writes bytes of registered memory to an address of the peer.
    Write { from: &'a Registration, offset: usize, len: usize, address: u64, rkey: u32 },
    /// Sends the note that is at an offset in registered memory.
    Note { from: &'a Registration, offset: usize },
}

/// A work request that has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Finished {
    pub(crate) id: u64,
    /// For a receive, the number of bytes that have arrived.
    pub(crate) len: u32,
    /// `None`: the request succeeded.
    pub(crate) failure: Option<Failure>,
}

/// Why a work request has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Failure {
    /// The peer's adapter refused access to its memory.
    Refused,
    /// The peer does not answer.
    Silent,
    /// The adapter has discarded the request, because an earlier one has failed.
    Flushed,
    /// The queue in which the adapter reports ended requests cannot be read.
    UnreadableQueue,
    /// Another failure, with the number that libibverbs gives it.
    Other(u32),
}

impl Finished {
    /// What is reported in place of the requests in a queue that cannot be read.
    pub(crate) const UNREADABLE_QUEUE: Self =
        Self { id: 0, len: 0, failure: Some(Failure::UnreadableQueue) };

    /// The request that an entry of a completion queue is about.
    pub(crate) fn of(entry: &ibv_wc) -> Self {
        let failure = match entry.status {
            ibv_wc_status::IBV_WC_SUCCESS => None,
            ibv_wc_status::IBV_WC_REM_ACCESS_ERR => Some(Failure::Refused),
            ibv_wc_status::IBV_WC_RETRY_EXC_ERR => Some(Failure::Silent),
            ibv_wc_status::IBV_WC_WR_FLUSH_ERR => Some(Failure::Flushed),
            other => Some(Failure::Other(other)),
        };
        Self { id: entry.wr_id, len: entry.byte_len, failure }
    }
}
