//! What the parts of a simulated cluster share: the time, which machines want to be woken, and how far
//! storage nodes have folded the log.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;

use halfmoon_wire::{Epoch, NodeId, SeqNum};

thread_local! {
    /// The time of the run on this thread, for its log lines.
    static NOW: Cell<u64> = const { Cell::new(0) };
}

/// The virtual time of the run on this thread, in ns.
#[must_use]
pub fn now_ns() -> u64 {
    NOW.get()
}

/// The time, the machines that want to be woken, and what storage nodes have folded.
#[derive(Debug, Default)]
pub struct Shared {
    /// The lowest number of members in the run.
    members: usize,
    now: Cell<u64>,
    wakes: RefCell<Vec<Wake>>,
    folded: RefCell<BTreeMap<NodeId, SeqNum>>,
    /// The address of the sequencer that has opened each epoch.
    openers: RefCell<BTreeMap<Epoch, SocketAddr>>,
    /// When the sequencer of each epoch has ordered the log up to a position.
    ordered_at: RefCell<BTreeMap<(Epoch, SeqNum), u64>>,
}

/// A machine that wants to be woken.
#[derive(Clone, Copy, Debug)]
pub struct Wake {
    /// The time at which the machine has something to do, in ns.
    pub at: u64,
    /// The machine's number.
    pub machine: usize,
}

impl Shared {
    /// Begins a run with this many members.
    #[must_use]
    pub fn with_members(members: usize) -> Self {
        Self { members, ..Self::default() }
    }

    /// The true time, in ns.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.now.get()
    }

    /// Sets the time.
    pub fn set_now(&self, now: u64) {
        self.now.set(now);
        NOW.set(now);
    }

    /// Notes that a machine has something to do at this time.
    pub fn wake(&self, at: u64, machine: usize) {
        self.wakes.borrow_mut().push(Wake { at, machine });
    }

    /// Takes one of the machines that want to be woken.
    #[must_use]
    pub fn next_wake(&self) -> Option<Wake> {
        self.wakes.borrow_mut().pop()
    }

    /// Notes that a storage node has folded the log up to here, durably.
    pub fn note_folded(&self, node: NodeId, upto: SeqNum) {
        let mut folded = self.folded.borrow_mut();
        let known = folded.entry(node).or_default();
        *known = upto.max(*known);
    }

    /// Notes that the sequencer at this address has opened an epoch. Returns the one that was the first.
    pub fn note_opened(&self, epoch: Epoch, address: SocketAddr) -> SocketAddr {
        *self.openers.borrow_mut().entry(epoch).or_insert(address)
    }

    /// Notes that the sequencer of an epoch has ordered the log up to here by now.
    pub fn note_ordered(&self, epoch: Epoch, upto: SeqNum) {
        self.ordered_at.borrow_mut().entry((epoch, upto)).or_insert(self.now());
    }

    /// The true time at which a record was ordered, in ns.
    #[must_use]
    pub fn ordered_at(&self, epoch: Epoch, seq: SeqNum) -> Option<u64> {
        let ordered_at = self.ordered_at.borrow();
        ordered_at.range((epoch, seq)..=(epoch, SeqNum::MAX)).next().map(|(_, at)| *at)
    }

    /// The position up to which enough storage nodes for a quorum have folded the log. The log may begin
    /// there.
    #[must_use]
    pub fn folded_by_quorum(&self) -> SeqNum {
        let mut folded: Vec<SeqNum> = self.folded.borrow().values().copied().collect();
        folded.sort_unstable();
        folded.into_iter().nth_back(self.members / 2).unwrap_or(SeqNum::ZERO)
    }
}
