//! Requests to peers, until they are answered. Appends are not among them.

use std::any::Any;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use halfmoon_wire::payload::Stored;
use halfmoon_wire::{Epoch, NodeId, SeqNum, WriteRank};

use crate::staging::Room;

/// The most requests without an answer.
pub(crate) const REQUESTS_MAX: usize = 64 * 1024;

/// The node that gets a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Peer {
    Sequencer,
    Storage(NodeId),
}

/// An answer, copied out of its message.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Reply {
    Tail(SeqNum),
    Log {
        epoch: Epoch,
        first: SeqNum,
        records: Vec<u8>,
    },
    /// A write is done.
    Done,
    Cell(Option<ReadCell>),
    /// The rank of a cell's last write; `None` if there is no cell.
    Rank(Option<WriteRank>),
    /// A stored value, a base, or what is kept of a root.
    Value(Option<ReadValue>),
    /// The position of a base, and the stored value that it names.
    StoredBase(SeqNum, Stored),
    Bases(Vec<halfmoon_wire::ShortBase<Vec<u8>>>),
    /// The value is longer than the landing. It has this many bytes.
    NeedRoom(u32),
    /// A piece of a binary that has `total` bytes.
    Binary {
        total: u64,
        bytes: Vec<u8>,
    },
    /// A page of keys, each with its value. The node had folded the log up to `folded`.
    Keys {
        items: Vec<(Vec<u8>, Vec<u8>)>,
        is_last: bool,
        folded: SeqNum,
    },
    /// The node does not have the binary.
    NoBinary,
    /// The request is based on a position of the log that is too old for the node.
    TooOld,
    /// The node could not serve the request.
    Failed,
}

/// A cell in an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReadCell {
    pub(crate) rank: WriteRank,
    /// `None` if the cell is deleted.
    pub(crate) value: Option<Bytes>,
}

/// A value in an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReadValue {
    /// For a base, the position of the record that wrote it; otherwise 0.
    pub(crate) seq: SeqNum,
    /// `None` if the object was deleted at that position.
    pub(crate) value: Option<Bytes>,
}

/// The bytes of a value in an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Bytes {
    /// The bytes came in the answer itself.
    Here(Vec<u8>),
    /// The number of bytes in the landing that the request has named.
    Landed(u32),
}

/// The lane went down before the answer came. Whether the peer has carried out the request is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LaneLost;

/// What a request needs until the peer has answered.
#[derive(Clone, Default)]
pub(crate) struct Hold {
    /// Keeps the memory alive that the peer writes to, or from which the request is still being sent.
    pub(crate) memory: Option<Rc<dyn Any>>,
    /// Room in the peer's staging region.
    pub(crate) room: Option<Room>,
    /// The length of the landing that was lent, in bytes.
    pub(crate) landing_bytes: u32,
}

/// Requests by token. The token of a request is the index of its slot, with the slot's generation in the
/// upper half. The generation grows with each request in the slot. So no token is used twice, and a late
/// answer cannot be taken for that of another request.
#[derive(Default)]
pub(crate) struct Requests {
    slots: Vec<Slot>,
    /// The indices of free slots.
    free: Vec<u32>,
    /// The number of requests.
    len: usize,
}

#[derive(Default)]
struct Slot {
    generation: u32,
    request: Option<Request>,
}

impl Slot {
    fn token(&self, index: usize) -> u64 {
        u64::from(self.generation) << 32 | index as u64
    }
}

struct Request {
    peer: Peer,
    hold: Hold,
    /// Whether no task waits for the answer any more. The request is then kept because the peer may still use
    /// the memory or room in `hold`.
    is_abandoned: bool,
    waker: Option<Waker>,
    reply: Option<Result<Reply, LaneLost>>,
}

impl Requests {
    /// Registers a request, and returns its token. Returns `None` if there are too many requests.
    pub(crate) fn open(&mut self, peer: Peer, hold: Hold) -> Option<u64> {
        if self.len >= REQUESTS_MAX {
            return None;
        }

        let index = match self.free.pop() {
            Some(index) => index,
            None => {
                self.slots.push(Slot::default());
                u32::try_from(self.slots.len() - 1).ok()?
            }
        };

        self.len += 1;
        let slot = &mut self.slots[index as usize];
        slot.request = Some(Request { peer, hold, is_abandoned: false, waker: None, reply: None });
        Some(slot.token(index as usize))
    }

    /// Takes a peer's answer to a request. It is ignored if the request went to another peer. Returns the
    /// room in the peer's staging region that is free now.
    pub(crate) fn answer(&mut self, peer: Peer, token: u64, reply: Reply) -> Option<Room> {
        let request = self
            .request_mut(token)
            .filter(|request| request.peer == peer && request.reply.is_none())?;
        let room = request.hold.room.take();
        if request.is_abandoned {
            self.remove(token);
            return room;
        }

        request.hold.memory = None;
        request.reply = Some(Ok(checked(reply, request.hold.landing_bytes)));
        if let Some(waker) = request.waker.take() {
            waker.wake();
        }

        room
    }

    /// Ends all requests to a peer whose lane is down. The peer neither answers nor writes any more.
    pub(crate) fn end_all_to(&mut self, peer: Peer) {
        for index in 0..self.slots.len() {
            let slot = &mut self.slots[index];
            let token = slot.token(index);
            let Some(request) = slot.request.as_mut().filter(|request| request.peer == peer) else {
                continue;
            };

            request.hold = Hold::default();
            if request.is_abandoned {
                self.remove(token);
            } else if request.reply.is_none() {
                request.reply = Some(Err(LaneLost));
                if let Some(waker) = request.waker.take() {
                    waker.wake();
                }
            }
        }
    }

    /// Returns the answer, once. The request is over then.
    pub(crate) fn poll(
        &mut self,
        token: u64,
        context: &Context<'_>,
    ) -> Poll<Result<Reply, LaneLost>> {
        let Some(request) = self.request_mut(token) else { return Poll::Ready(Err(LaneLost)) };
        match request.reply.take() {
            Some(reply) => {
                self.remove(token);
                Poll::Ready(reply)
            }
            None => {
                request.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Notes that no task waits for the answer any more. The request keeps its memory and its room until the
    /// answer comes.
    pub(crate) fn abandon(&mut self, token: u64) {
        let Some(request) = self.request_mut(token) else { return };
        if request.reply.is_none() && (request.hold.memory.is_some() || request.hold.room.is_some())
        {
            request.is_abandoned = true;
            request.waker = None;
        } else {
            self.remove(token);
        }
    }

    /// Whether a request has neither an answer, nor lost its lane.
    pub(crate) fn is_open(&self, token: u64) -> bool {
        let request = self.index(token).and_then(|index| self.slots[index].request.as_ref());
        request.is_some_and(|request| request.reply.is_none())
    }

    fn index(&self, token: u64) -> Option<usize> {
        let index = usize::try_from(token & u64::from(u32::MAX)).ok()?;
        let slot = self.slots.get(index)?;
        (u64::from(slot.generation) == token >> 32 && slot.request.is_some()).then_some(index)
    }

    fn request_mut(&mut self, token: u64) -> Option<&mut Request> {
        let index = self.index(token)?;
        self.slots[index].request.as_mut()
    }

    fn remove(&mut self, token: u64) {
        let Some(index) = self.index(token) else { return };
        let slot = &mut self.slots[index];
        slot.request = None;
        self.len -= 1;
        // A slot whose generations are used up is not used again.
        if slot.generation < u32::MAX {
            slot.generation += 1;
            self.free.extend(u32::try_from(index));
        }
    }
}

/// Turns an answer into a failure if it claims that more bytes have landed than the landing has room for.
fn checked(reply: Reply, landing_bytes: u32) -> Reply {
    let (Reply::Cell(Some(ReadCell { value: Some(bytes), .. }))
    | Reply::Value(Some(ReadValue { value: Some(bytes), .. }))) = &reply
    else {
        return reply;
    };
    match bytes {
        Bytes::Landed(len) if *len > landing_bytes || landing_bytes == 0 => Reply::Failed,
        Bytes::Landed(_) | Bytes::Here(_) => reply,
    }
}
