//! The transport between endpoints of one process.
//!
//! A [`LocalNet`] joins any number of endpoints, on one thread or many. Each endpoint has an inbox. A posted
//! write is put there as a *parcel*, and the receiver applies it to its regions in its own `poll`. So a
//! region is written by the thread that exposed it, as over TCP, and that thread never sees a part of a
//! write.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::contract::{
    Access, DialError, DownReason, ExposeError, LaneId, ListenError, MAX_GREETING_BYTES,
    MAX_WRITE_BYTES, Occurrence, PostError, RegionId, RemoteSpan, Source, Token, Transport, Wake,
};
use crate::lanes::{LaneMap, MAX_LANES};
use crate::memory::{self, Memory};
use crate::regions::{Regions, Target};

/// The limit of bytes under way on a lane, in one direction. Above it, the lane takes no more writes.
pub const QUEUE_BYTES: usize = 8 << 20;

/// Each write counts as this many bytes more than it has, so that the number of writes is limited, too.
const WRITE_OVERHEAD_BYTES: usize = 64;

/// The network within one process.
#[derive(Clone, Default)]
pub struct LocalNet {
    addresses: Arc<Mutex<AddressBook>>,
}

/// The endpoints that listen, by address.
#[derive(Default)]
struct AddressBook {
    listening: BTreeMap<String, Arc<Inbox>>,
    /// How many addresses were generated.
    generated: u64,
}

/// One endpoint's transport.
pub struct LocalTransport {
    net: LocalNet,
    inbox: Arc<Inbox>,
    addresses: Vec<String>,
    lanes: LaneMap<Lane>,
    regions: Regions,
    occurrences: Vec<Occurrence>,
}

/// What has arrived at an endpoint and was not polled yet; `None` if the endpoint is gone.
struct Inbox {
    parcels: Mutex<Option<VecDeque<Parcel>>>,
    waker: Arc<dyn Wake>,
}

/// What travels between two endpoints. `lane` is the receiver's id of the lane, and `sender_lane` the
/// sender's.
enum Parcel {
    /// The sender dials.
    Dial {
        from: Arc<Inbox>,
        sender_lane: LaneId,
        in_flight: InFlight,
    },
    /// The answer to `Dial`.
    Accepted {
        lane: LaneId,
        from: Arc<Inbox>,
        sender_lane: LaneId,
    },
    Greeting {
        lane: LaneId,
        bytes: Vec<u8>,
    },
    /// A write. With `has_token`, the sender wants to know when the write is applied.
    Write {
        lane: LaneId,
        to: RemoteSpan,
        bytes: Vec<u8>,
        has_token: bool,
    },
    /// The sender has applied the receiver's next write with a token.
    Applied {
        lane: LaneId,
    },
    /// The sender has no such lane any more.
    Gone {
        lane: LaneId,
    },
}

/// The bytes that are under way on a lane, in both directions. Both ends share these counters.
#[derive(Clone, Default)]
struct InFlight {
    sent: Arc<AtomicUsize>,
    received: Arc<AtomicUsize>,
}

struct Lane {
    /// The inbox of the peer.
    inbox: Arc<Inbox>,
    /// The peer's id of the lane. `None` until the peer has answered.
    peer_lane: Option<LaneId>,
    /// This side's greeting, while it waits for the peer to accept the lane.
    greeting: Option<Vec<u8>>,
    /// Whether the peer has greeted.
    up: bool,
    /// What was posted and not handed over yet.
    posted: Vec<Parcel>,
    /// The tokens of writes that have not completed, in order.
    tokens: VecDeque<Token>,
    in_flight: InFlight,
}

impl LocalNet {
    /// A net without addresses.
    pub fn new() -> Self {
        Self::default()
    }

    /// A transport for one endpoint. It uses the waker when something arrives.
    pub fn transport(&self, waker: Arc<dyn Wake>) -> LocalTransport {
        let inbox = Arc::new(Inbox { parcels: Mutex::new(Some(VecDeque::new())), waker });
        LocalTransport {
            net: self.clone(),
            inbox,
            addresses: Vec::new(),
            lanes: LaneMap::new(),
            regions: Regions::new(),
            occurrences: Vec::new(),
        }
    }

    fn addresses(&self) -> MutexGuard<'_, AddressBook> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inbox {
    fn parcels(&self) -> MutexGuard<'_, Option<VecDeque<Parcel>>> {
        self.parcels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands parcels over. Returns `false` if the endpoint is gone.
    fn put(&self, parcels: impl IntoIterator<Item = Parcel>) -> bool {
        match &mut *self.parcels() {
            Some(waiting) => waiting.extend(parcels),
            None => return false,
        }
        self.waker.wake();
        true
    }
}

impl InFlight {
    /// Returns these counters from the peer's view.
    fn for_peer(&self) -> Self {
        Self { sent: Arc::clone(&self.received), received: Arc::clone(&self.sent) }
    }
}

impl Lane {
    fn new(inbox: Arc<Inbox>, peer_lane: Option<LaneId>, in_flight: InFlight) -> Self {
        let (greeting, posted, tokens) = (None, Vec::new(), VecDeque::new());
        Self { inbox, peer_lane, greeting, up: false, posted, tokens, in_flight }
    }

    /// The peer's id of the lane, if the lane carries writes.
    fn peer_lane_if_up(&self) -> Option<LaneId> {
        self.peer_lane.filter(|_| self.up)
    }
}

impl LocalTransport {
    fn handle_parcel(&mut self, parcel: Parcel) {
        match parcel {
            Parcel::Dial { from, sender_lane, in_flight } => {
                match self.lanes.add(Lane::new(Arc::clone(&from), Some(sender_lane), in_flight)) {
                    Some(lane) => {
                        let own_inbox = Arc::clone(&self.inbox);
                        from.put([Parcel::Accepted {
                            lane: sender_lane,
                            from: own_inbox,
                            sender_lane: lane,
                        }]);
                        self.occurrences.push(Occurrence::Incoming { lane });
                    }
                    None => _ = from.put([Parcel::Gone { lane: sender_lane }]),
                }
            }
            Parcel::Accepted { lane, from, sender_lane } => match self.lanes.get_mut(lane) {
                Some(state) => {
                    state.peer_lane = Some(sender_lane);
                    if let Some(bytes) = state.greeting.take() {
                        state.posted.push(Parcel::Greeting { lane: sender_lane, bytes });
                    }
                }
                // The lane was closed in the meantime.
                None => _ = from.put([Parcel::Gone { lane: sender_lane }]),
            },
            Parcel::Greeting { lane, bytes } => self.handle_greeting(lane, bytes),
            Parcel::Write { lane, to, bytes, has_token } => {
                self.apply(lane, to, &bytes, has_token);
            }
            Parcel::Applied { lane } => {
                let state = self.lanes.get_mut(lane);
                if let Some(token) = state.and_then(|state| state.tokens.pop_front()) {
                    self.occurrences.push(Occurrence::Completed { lane, token });
                }
            }
            Parcel::Gone { lane } => self.down(lane, DownReason::PeerClosed),
        }
    }

    fn handle_greeting(&mut self, lane: LaneId, greeting: Vec<u8>) {
        let Some(state) = self.lanes.get_mut(lane).filter(|state| !state.up) else { return };
        if greeting.len() > MAX_GREETING_BYTES {
            return self.down(lane, DownReason::NotHalfmoon);
        }
        state.up = true;
        self.occurrences.push(Occurrence::Greeted { lane, greeting });
    }

    /// Applies a write of the peer. If the write has a token, the peer is told.
    fn apply(&mut self, lane: LaneId, to: RemoteSpan, bytes: &[u8], has_token: bool) {
        let Some(state) = self.lanes.get_mut(lane) else { return };
        state.in_flight.received.fetch_sub(bytes.len() + WRITE_OVERHEAD_BYTES, Ordering::AcqRel);
        match self.regions.target(lane, to, bytes.len()) {
            Target::Memory(memory) => {
                if memory::copy_in(memory.words(), to.offset, bytes).is_err() {
                    return self.down(lane, DownReason::OutOfBounds);
                }
            }
            Target::Withdrawn => {}
            Target::Forbidden => return self.down(lane, DownReason::OutOfBounds),
        }

        if let Some(peer_lane) = state.peer_lane.filter(|_| has_token) {
            state.posted.push(Parcel::Applied { lane: peer_lane });
        }
    }

    /// Ends a lane. The peer still gets what was posted, and then a `Gone`.
    fn down(&mut self, lane: LaneId, reason: DownReason) {
        let Some(gone) = self.lanes.remove(lane) else { return };
        let last = gone.peer_lane.map(|lane| Parcel::Gone { lane });
        // If the peer is gone as well, nothing is lost.
        gone.inbox.put(gone.posted.into_iter().chain(last));
        self.regions.withdraw_lane(lane);
        self.occurrences.push(Occurrence::Down { lane, reason });
    }
}

impl Transport for LocalTransport {
    /// Any name is allowed. A name that ends with `:0` is replaced by a generated name.
    fn listen(&mut self, address: &str) -> Result<String, ListenError> {
        let mut addresses = self.net.addresses();
        let mut name = address.to_owned();
        if address.ends_with(":0") {
            addresses.generated += 1;
            name = format!("local:{}", addresses.generated);
        }

        if addresses.listening.contains_key(&name) {
            return Err(ListenError::InUse { address: name });
        }
        addresses.listening.insert(name.clone(), Arc::clone(&self.inbox));
        self.addresses.push(name.clone());
        Ok(name)
    }

    fn dial(&mut self, address: &str) -> Result<LaneId, DialError> {
        let peer = self.net.addresses().listening.get(address).cloned();

        let in_flight = InFlight::default();
        // If no endpoint listens there, the lane goes down at once. Until then, this endpoint's own inbox
        // stands in for the peer's.
        let inbox = peer.clone().unwrap_or_else(|| Arc::clone(&self.inbox));
        let lane = self.lanes.add(Lane::new(inbox, None, in_flight.clone()));
        let lane = lane.ok_or(DialError::TooManyLanes { limit: MAX_LANES })?;

        let from = Arc::clone(&self.inbox);
        let dial = Parcel::Dial { from, sender_lane: lane, in_flight: in_flight.for_peer() };
        let is_delivered = peer.is_some_and(|peer| peer.put([dial]));
        if !is_delivered {
            self.down(lane, DownReason::Unreachable(io::ErrorKind::ConnectionRefused));
        }
        Ok(lane)
    }

    fn greet(&mut self, lane: LaneId, greeting: &[u8]) {
        let Some(state) = self.lanes.get_mut(lane) else { return };
        let bytes = greeting.to_vec();
        match state.peer_lane {
            Some(peer_lane) => state.posted.push(Parcel::Greeting { lane: peer_lane, bytes }),
            None => state.greeting = Some(bytes),
        }
    }

    fn close(&mut self, lane: LaneId, reason: DownReason) {
        self.down(lane, reason);
    }

    fn expose(&mut self, memory: Arc<dyn Memory>, access: Access) -> Result<RegionId, ExposeError> {
        if let Access::Lane(lane) = access
            && self.lanes.get(lane).is_none()
        {
            return Err(ExposeError::Dead);
        }
        self.regions.expose(memory, access)
    }

    fn withdraw(&mut self, region: RegionId) {
        self.regions.withdraw(region);
    }

    fn post_write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), PostError> {
        let state = self.lanes.get_mut(lane).ok_or(PostError::Dead)?;
        let peer_lane = state.peer_lane_if_up().ok_or(PostError::Dead)?;
        if state.in_flight.sent.load(Ordering::Acquire) > QUEUE_BYTES {
            return Err(PostError::Full);
        }

        let len = source.len();
        if len > MAX_WRITE_BYTES {
            return Err(PostError::BadSource);
        }

        let mut bytes = Vec::with_capacity(len);
        match source {
            Source::Bytes { head, parts, tail } => {
                bytes.extend_from_slice(head);
                parts.iter().for_each(|part| bytes.extend_from_slice(part));
                bytes.extend_from_slice(tail);
            }
            Source::Memory { memory, offset, len } => {
                memory::append_out(memory.words(), offset, len, &mut bytes)
                    .map_err(|_| PostError::BadSource)?;
            }
        }

        state.in_flight.sent.fetch_add(len + WRITE_OVERHEAD_BYTES, Ordering::AcqRel);
        let has_token = token.is_some();
        state.tokens.extend(token);
        state.posted.push(Parcel::Write { lane: peer_lane, to, bytes, has_token });
        Ok(())
    }

    fn has_room(&self, lane: LaneId) -> bool {
        self.lanes.get(lane).is_some_and(|state| {
            let sent = state.in_flight.sent.load(Ordering::Acquire);
            state.peer_lane_if_up().is_some() && sent <= QUEUE_BYTES
        })
    }

    fn flush(&mut self) {
        for slot in 0..self.lanes.slots() {
            let Some(lane) = self.lanes.lane_at(slot) else { continue };
            let Some(state) = self.lanes.get_mut(lane) else { continue };
            // An inbox refuses parcels if its endpoint is gone. If the peer's `Gone` arrives later, it finds
            // no lane, and has no effect.
            if !state.posted.is_empty() && !state.inbox.put(state.posted.drain(..)) {
                self.down(lane, DownReason::PeerClosed);
            }
        }
    }

    fn poll(&mut self, occurrences: &mut Vec<Occurrence>) {
        let parcels = self.inbox.parcels().as_mut().map(mem::take);
        for parcel in parcels.into_iter().flatten() {
            self.handle_parcel(parcel);
        }
        occurrences.append(&mut self.occurrences);
    }
}

impl Drop for LocalTransport {
    /// Takes all lanes down, so that the peers learn of the end at once.
    fn drop(&mut self) {
        let mut addresses = self.net.addresses();
        for address in &self.addresses {
            addresses.listening.remove(address);
        }
        drop(addresses);

        let unread = self.inbox.parcels().take();
        for parcel in unread.into_iter().flatten() {
            if let Parcel::Dial { from, sender_lane, .. } = parcel {
                from.put([Parcel::Gone { lane: sender_lane }]);
            }
        }

        let lanes: Vec<LaneId> = self.lanes.lanes().collect();
        for lane in lanes {
            self.down(lane, DownReason::Closed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::conformance::{ADDRESS, Site};

    /// A waker for endpoints on the test's own thread, which never sleeps.
    struct NoWaker;

    impl Wake for NoWaker {
        fn wake(&self) {}
    }

    fn world() -> impl FnMut() -> Site<LocalTransport> {
        let net = LocalNet::new();
        move || {
            let transport = net.transport(Arc::new(NoWaker));
            Site { transport, wait: Box::new(|| {}), address: ADDRESS, carrier: None }
        }
    }

    crate::conformance_tests!(world());

    #[test]
    fn an_address_is_taken_until_its_endpoint_is_dropped() {
        let net = LocalNet::new();
        let mut first = net.transport(Arc::new(NoWaker));
        let mut second = net.transport(Arc::new(NoWaker));
        assert_eq!(first.listen("here").unwrap(), "here");
        assert_matches!(second.listen("here"), Err(ListenError::InUse { .. }));
        drop(first);
        assert!(second.listen("here").is_ok());
        assert_ne!(second.listen("x:0").unwrap(), second.listen("x:0").unwrap());
    }
}
