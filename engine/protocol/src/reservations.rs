//! Reservations decide which transaction commits next on an object that several want to change.
//!
//! A transaction does not lock what it reads. Its commit fails if anything that it has read has changed, and
//! then its body runs again. This could go on for ever on an object that many transactions change. So a
//! transaction reserves its objects after a conflict, and the others let it commit first.
//!
//! - Q1. An object without conflicts has no queue, and costs nothing.
//! - Q2. A transaction reserves all of its objects at once, and has none reserved while it waits. The one
//!   that has waited longest goes first. So no two transactions wait for each other, and each one gets its
//!   reservation.
//! - Q3. A reservation ends when its transaction does, or after some time. So a transaction that hangs does
//!   not stop the others. The time is longer for a body that takes longer.
//! - Q4. Reservations are in the memory of one engine. If a transaction with a reservation loses a conflict
//!   to another engine, it appends a *claim* to the log. The other engines then let this transaction commit
//!   first, until they see the next step of its instance.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use halfmoon_wire::{DecodeError, NodeId, Reader, RecordKind, RecordRef, Tag, Writer, tag};

use crate::{TXN_READS_MAX, TXN_WRITES_MAX};

/// The shortest time for which a reservation lasts, in ns. This is many times as long as a commit takes on a
/// busy machine. If a transaction hangs, the others wait for at least this long.
pub const RESERVATION_MIN_NS: u64 = 250_000_000;
/// The most transactions and writes of one engine that have a reservation or wait for one. Further ones go on
/// without a reservation. This is far more than an engine has workers.
pub const TICKETS_MAX: usize = 16 * 1024;
/// The most claims of other engines that are in force at once. This is enough, because few transactions of an
/// engine have a reservation.
pub const CLAIMS_MAX: usize = 1024;
/// The longest time for which a claim is in force, in ns. Claims must expire, because the engine that made
/// one may be gone.
pub const CLAIM_MAX_NS: u64 = 60_000_000_000;
/// The most objects of one reservation: as many as a transaction can read and write.
pub const RESERVATION_OBJECTS_MAX: usize = TXN_READS_MAX + TXN_WRITES_MAX;
/// After this many lost conflicts, a transaction with a reservation claims its objects. With two engines,
/// three of four transactions need no claim.
const LOSSES_MAX: u32 = 2;
/// If a body takes longer than this, in ns, its transaction claims the objects after the first lost conflict.
/// Running the body again would cost far more than the claim.
const SLOW_NS: u64 = 50_000_000;
/// The shortest pause, in ns, between two checks of a waiting transaction for expired reservations.
const CHECK_EVERY_MIN_NS: u64 = 1_000_000;
/// The [`Arrival`] numbers below this are for claims of other engines. So claims go before this engine's own
/// transactions.
const FIRST_OWN_ARRIVAL: u64 = 1 << 32;

/// The reservation of one transaction. At first, it has no objects.
pub trait Reservation {
    /// Notes that a run of the body begins.
    fn begin_run(&mut self);

    /// Whether others have reserved the object, or wait for it. False if this transaction has reserved it.
    fn is_contended(&self, object: Tag) -> bool;

    /// Reserves all of these objects, and waits until they are free. The reservation lasts until this value
    /// is dropped, or its time is over.
    fn reserve(&mut self, objects: BTreeSet<Tag>) -> impl Future<Output = ()>;

    /// Reserves an object for a write outside of transactions. Several such writes may reserve it at the same
    /// time.
    fn reserve_shared(&mut self, object: Tag) -> impl Future<Output = ()>;

    /// Notes that the commit was refused because of a conflict.
    fn lose(&mut self);
}

/// What a [`FairReservation`] needs of its engine: a clock, and a way to append claims. The engine does the
/// I/O for this pure code.
pub trait ReservationIo {
    /// A guard that lives while a transaction waits. The engine does not count that time against the
    /// function's time limit.
    type Pause;

    /// The time since some fixed moment, in ns.
    fn now_ns(&self) -> u64;

    /// Sleeps until the time `at_ns`.
    fn sleep_until(&self, at_ns: u64) -> impl Future<Output = ()>;

    /// Notes that a transaction begins to wait. The wait ends when the guard is dropped.
    fn pause(&self) -> Self::Pause;

    /// Appends a claim to the log, under [`halfmoon_wire::tag::claims`]. Returns when this engine has applied
    /// the claim, or could not append it.
    fn claim(&self, claim: Vec<u8>) -> impl Future<Output = ()>;
}

/// The number of a transaction in the order of arrival. The lowest goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Arrival(u64);

/// What a transaction wants to reserve.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The tag of the steps of the transaction's instance.
    pub(crate) steps: Tag,
    pub(crate) objects: BTreeSet<Tag>,
    /// Whether others with a shared reservation may have the objects at the same time.
    pub(crate) is_shared: bool,
    /// How long the reservation lasts once it is granted.
    pub(crate) duration_ns: u64,
}

/// A request that waits, or that was granted.
#[derive(Clone, Debug)]
struct Ticket {
    request: Request,
    /// When the reservation ends. `None`: the transaction still waits for it.
    until_ns: Option<u64>,
    waker: Option<Waker>,
}

/// The transactions that have reserved one object or wait for it.
#[derive(Clone, Default, Debug)]
struct Queue {
    /// How many transactions have reserved the object. There is more than one only if they share it.
    holders: usize,
    /// Whether those transactions share the object.
    is_shared: bool,
    waiting: BTreeSet<Arrival>,
}

/// All reservations of one engine.
#[derive(Clone, Debug)]
pub struct Reservations {
    tickets: BTreeMap<Arrival, Ticket>,
    queues: BTreeMap<Tag, Queue>,
    /// The granted reservations, by the time when they end.
    ends: BTreeSet<(u64, Arrival)>,
    /// The last number that a transaction of this engine got.
    last_arrival: u64,
    /// The last number that a claim of another engine got.
    last_claim: u64,
}

impl Default for Reservations {
    fn default() -> Self {
        Self {
            tickets: BTreeMap::new(),
            queues: BTreeMap::new(),
            ends: BTreeSet::new(),
            last_arrival: FIRST_OWN_ARRIVAL,
            last_claim: 0,
        }
    }
}

impl Reservations {
    pub(crate) const fn next_arrival(&mut self) -> Arrival {
        self.last_arrival += 1;
        Arrival(self.last_arrival)
    }

    /// The number of transactions that wait.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.tickets.len() - self.ends.len()
    }

    /// Whether any transaction has reserved this object or waits for it. False if the transaction with the
    /// number `arrival` holds the object itself.
    fn is_contended(&self, object: Tag, arrival: Option<Arrival>) -> bool {
        self.queues.contains_key(&object)
            && !arrival.is_some_and(|arrival| self.holds(arrival, object))
    }

    /// Whether the transaction with this number has reserved this object.
    fn holds(&self, arrival: Arrival, object: Tag) -> bool {
        let ticket = self.tickets.get(&arrival).filter(|ticket| ticket.until_ns.is_some());
        ticket.is_some_and(|ticket| ticket.request.objects.contains(&object))
    }

    /// Requests a reservation. If the transaction has one already, and the additional objects are free, it
    /// gets them at once. Otherwise it gives up what it has, and waits for all of its objects.
    pub(crate) fn request(&mut self, arrival: Arrival, mut request: Request, now_ns: u64) {
        self.expire(now_ns);
        let missing = request.objects.iter().filter(|object| !self.holds(arrival, **object));
        let missing: BTreeSet<Tag> = missing.copied().collect();
        if missing.is_empty() || self.extend(arrival, &missing) {
            return;
        }

        if let Some(mut held) = self.give_up(arrival, now_ns) {
            held.objects.extend(&request.objects);
            if held.objects.len() <= RESERVATION_OBJECTS_MAX {
                request.objects = held.objects;
            }
        }

        assert_rule!(!self.tickets.contains_key(&arrival), "Q2: who waits has nothing reserved");
        if self.tickets.len() < TICKETS_MAX {
            self.enqueue(arrival, request, now_ns);
        }
    }

    /// Adds objects to a granted reservation, if they are free. Returns whether they were added.
    fn extend(&mut self, arrival: Arrival, objects: &BTreeSet<Tag>) -> bool {
        let Some(ticket) = self.tickets.get_mut(&arrival) else { return false };
        let fits = ticket.request.objects.len() + objects.len() <= RESERVATION_OBJECTS_MAX;
        let are_free = objects.iter().all(|object| !self.queues.contains_key(object));
        if ticket.until_ns.is_none() || !fits || !are_free {
            return false;
        }
        ticket.request.objects.extend(objects);
        let held = || Queue { holders: 1, is_shared: false, waiting: BTreeSet::new() };
        self.queues.extend(objects.iter().map(|object| (*object, held())));
        true
    }

    /// Puts a request into the queues of all of its objects.
    fn enqueue(&mut self, arrival: Arrival, request: Request, now_ns: u64) {
        let objects = request.objects.clone();
        for object in &objects {
            self.queues.entry(*object).or_default().waiting.insert(arrival);
        }
        self.tickets.insert(arrival, Ticket { request, until_ns: None, waker: None });
        self.grant_next(&objects, now_ns);
    }

    /// Ends a reservation, or the wait for one. The next transactions get their reservations.
    pub(crate) fn give_up(&mut self, arrival: Arrival, now_ns: u64) -> Option<Request> {
        let ticket = self.tickets.remove(&arrival)?;
        if let Some(until_ns) = ticket.until_ns {
            let had_end = self.ends.remove(&(until_ns, arrival));
            assert_rule!(had_end, "Q3: each reservation has an end");
        }

        for object in &ticket.request.objects {
            let Some(queue) = self.queues.get_mut(object) else { continue };
            match ticket.until_ns {
                Some(_) => queue.holders -= 1,
                None => drop(queue.waiting.remove(&arrival)),
            }
            if queue.holders == 0 && queue.waiting.is_empty() {
                self.queues.remove(object);
            }
        }

        let is_tidy = !self.tickets.is_empty() || self.queues.is_empty();
        assert_rule!(is_tidy, "Q1: an object without conflicts has no queue");

        if !broken!(ReservationNotHandedOn) {
            self.grant_next(&ticket.request.objects, now_ns);
        }

        Some(ticket.request)
    }

    /// Grants the reservations of these objects that can be granted now.
    fn grant_next(&mut self, objects: &BTreeSet<Tag>, now_ns: u64) {
        for object in objects {
            while let Some(first) = self.first(*object)
                && self.is_free_for(first)
            {
                self.grant(first, now_ns);
            }
        }
    }

    /// The transaction that is next on an object.
    fn first(&self, object: Tag) -> Option<Arrival> {
        self.queues.get(&object)?.waiting.first().copied()
    }

    /// Whether a transaction is next on all of its objects, and none of them is reserved.
    fn is_free_for(&self, arrival: Arrival) -> bool {
        let Some(ticket) = self.tickets.get(&arrival) else { return false };
        ticket.request.objects.iter().all(|object| {
            let Some(queue) = self.queues.get(object) else { return false };
            let is_next = queue.waiting.first() == Some(&arrival);
            let is_free = queue.holders == 0 || queue.is_shared && ticket.request.is_shared;
            is_next && (is_free || broken!(ReservationsOverlap))
        })
    }

    /// Grants a reservation, and wakes its transaction.
    fn grant(&mut self, arrival: Arrival, now_ns: u64) {
        let Some(ticket) = self.tickets.get_mut(&arrival) else { return };
        for object in &ticket.request.objects {
            if let Some(queue) = self.queues.get_mut(object) {
                assert_rule!(queue.waiting.first() == Some(&arrival), "Q2: the oldest goes first");
                let is_free = queue.holders == 0 || queue.is_shared && ticket.request.is_shared;
                assert_rule!(is_free, "Q2: an object is reserved once, or shared");
                queue.waiting.remove(&arrival);
                queue.holders += 1;
                queue.is_shared = ticket.request.is_shared;
            }
        }

        let until_ns = now_ns.saturating_add(ticket.request.duration_ns);
        ticket.until_ns = Some(until_ns);
        self.ends.insert((until_ns, arrival));
        if let Some(waker) = ticket.waker.take() {
            waker.wake();
        }
    }

    /// Ends the reservations whose time is over.
    fn expire(&mut self, now_ns: u64) {
        while let Some((until_ns, arrival)) = self.ends.first().copied()
            && until_ns <= now_ns
            && !broken!(ReservationWithoutEnd)
        {
            self.give_up(arrival, now_ns);
        }
    }

    /// Polls the wait of a transaction. If it is pending, `waker` is woken when the reservation is granted.
    fn poll(&mut self, arrival: Arrival, now_ns: u64, waker: &Waker) -> Poll<()> {
        self.expire(now_ns);
        match self.tickets.get_mut(&arrival) {
            Some(ticket) if ticket.until_ns.is_none() => {
                ticket.waker = Some(waker.clone());
                Poll::Pending
            }
            Some(_) | None => Poll::Ready(()),
        }
    }

    /// When the next reservation ends.
    fn next_end_ns(&self) -> Option<u64> {
        self.ends.first().map(|(until_ns, _)| *until_ns)
    }

    /// Handles an applied record of the log: another engine's claim, or a step that ends one.
    ///
    /// # Errors
    /// The record is a claim that does not parse.
    pub fn apply(
        &mut self,
        me: NodeId,
        record: RecordRef<'_>,
        now_ns: u64,
    ) -> Result<(), DecodeError> {
        if record.origin().engine == me || record.kind() != RecordKind::Data {
            return Ok(());
        }
        for stream in record.tags().map(|place| place.tag()) {
            if stream == tag::claims() {
                self.add_claim(record.payload(), now_ns)?;
            } else if self.has_claims() {
                self.end_claims(stream, now_ns);
            }
        }
        Ok(())
    }

    /// Puts a claim of another engine into the queues of its objects.
    fn add_claim(&mut self, claim: &[u8], now_ns: u64) -> Result<(), DecodeError> {
        let mut request = decode(claim)?;
        request.duration_ns = request.duration_ns.min(CLAIM_MAX_NS);
        self.expire(now_ns);
        if self.claims().count() < CLAIMS_MAX && !broken!(ClaimIgnored) {
            self.last_claim = (self.last_claim + 1) % FIRST_OWN_ARRIVAL;
            self.enqueue(Arrival(self.last_claim), request, now_ns);
        }
        Ok(())
    }

    /// Ends the claims of an instance on another engine, because the instance has made a step. That step is
    /// the commit for which it has claimed the objects. Or it is the instance's Finish, if there was no
    /// commit.
    fn end_claims(&mut self, steps: Tag, now_ns: u64) {
        let ended = self.claims().filter(|(_, claim)| claim.request.steps == steps);
        let ended: Vec<Arrival> = ended.map(|(arrival, _)| *arrival).collect();
        for arrival in ended {
            self.give_up(arrival, now_ns);
        }
    }

    /// Whether any claims of other engines are in force.
    fn has_claims(&self) -> bool {
        self.claims().next().is_some()
    }

    fn claims(&self) -> impl Iterator<Item = (&Arrival, &Ticket)> {
        self.tickets.range(..Arrival(FIRST_OWN_ARRIVAL))
    }
}

/// The payload of a claim.
fn encode(request: &Request) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = Writer(&mut bytes);
    out.tag(request.steps)
        .u64(request.duration_ns)
        .u32(u32::try_from(request.objects.len()).unwrap_or(u32::MAX));
    for object in &request.objects {
        out.tag(*object);
    }
    bytes
}

/// Parses the payload of a claim.
fn decode(claim: &[u8]) -> Result<Request, DecodeError> {
    let mut reader = Reader::new(claim, "claim");
    let (steps, duration_ns) = (reader.tag()?, reader.u64()?);
    let count = reader.count(RESERVATION_OBJECTS_MAX)?;
    let objects = (0..count).map(|_| reader.tag()).collect::<Result<_, _>>()?;
    reader.finish()?;
    Ok(Request { steps, objects, is_shared: false, duration_ns })
}

/// Checks that a claim parses.
///
/// # Errors
/// The claim does not parse.
pub(crate) fn check_claim(claim: &[u8]) -> Result<(), DecodeError> {
    decode(claim).map(drop)
}

/// The reservation of one transaction on its engine.
pub struct FairReservation<S: ReservationIo> {
    io: S,
    /// All reservations of the engine.
    all: Rc<RefCell<Reservations>>,
    /// The tag of the steps of the transaction's instance.
    steps: Tag,
    /// The number of the transaction, once it has made a request.
    arrival: Option<Arrival>,
    /// When the run of the body began. Each wait moves this time forward, so waits do not count towards the
    /// run.
    begun_ns: u64,
    /// How long the longest run so far has taken.
    longest_ns: u64,
    /// How many commits were refused in spite of a reservation, since the last claim.
    losses: u32,
}

impl<S: ReservationIo> FairReservation<S> {
    /// Makes a reservation without objects, for the instance whose steps have the tag `steps`.
    pub const fn new(io: S, all: Rc<RefCell<Reservations>>, steps: Tag) -> Self {
        Self { io, all, steps, arrival: None, begun_ns: 0, longest_ns: 0, losses: 0 }
    }

    /// Reserves these objects, and waits until they are free.
    async fn wait(&mut self, objects: BTreeSet<Tag>, is_shared: bool) {
        let since_ns = self.io.now_ns();
        self.longest_ns = self.longest_ns.max(since_ns.saturating_sub(self.begun_ns));
        let duration_ns = RESERVATION_MIN_NS.saturating_add(self.longest_ns.saturating_mul(2));
        let arrival = {
            let mut all = self.all.borrow_mut();
            let arrival = *self.arrival.get_or_insert_with(|| all.next_arrival());
            let request = Request { steps: self.steps, objects, is_shared, duration_ns };
            all.request(arrival, request, since_ns);
            arrival
        };

        let pause = self.io.pause();
        self.wait_until_granted(arrival).await;
        drop(pause);
        self.begun_ns += self.io.now_ns().saturating_sub(since_ns);
    }

    /// Waits until this transaction has its reservation. A holder may hang, so this also wakes up when the
    /// next reservation expires.
    async fn wait_until_granted(&self, arrival: Arrival) {
        loop {
            let now_ns = self.io.now_ns();
            let next_end_ns = self.all.borrow().next_end_ns();
            let wake_ns = next_end_ns.unwrap_or(now_ns + RESERVATION_MIN_NS);
            let mut sleep = pin!(self.io.sleep_until(wake_ns.max(now_ns + CHECK_EVERY_MIN_NS)));
            let is_granted = std::future::poll_fn(|context| {
                let now_ns = self.io.now_ns();
                if self.all.borrow_mut().poll(arrival, now_ns, context.waker()).is_ready() {
                    return Poll::Ready(true);
                }
                sleep.as_mut().poll(context).map(|()| false)
            });

            if is_granted.await {
                return;
            }
        }
    }

    /// Claims the reserved objects, so that the transactions of other engines let this one commit first.
    async fn claim(&mut self) {
        let claim = self.arrival.and_then(|arrival| {
            let all = self.all.borrow();
            all.tickets.get(&arrival).map(|ticket| encode(&ticket.request))
        });
        if let Some(claim) = claim {
            let pause = self.io.pause();
            self.io.claim(claim).await;
            drop(pause);
        }
    }
}

impl<S: ReservationIo> Reservation for FairReservation<S> {
    fn begin_run(&mut self) {
        self.begun_ns = self.io.now_ns();
    }

    fn is_contended(&self, object: Tag) -> bool {
        self.all.borrow().is_contended(object, self.arrival)
    }

    async fn reserve(&mut self, objects: BTreeSet<Tag>) {
        let is_shared = false;
        self.wait(objects, is_shared).await;
        let losses_max = if self.longest_ns >= SLOW_NS { 1 } else { LOSSES_MAX };
        if self.losses >= losses_max {
            self.losses = 0;
            self.claim().await;
        }
    }

    async fn reserve_shared(&mut self, object: Tag) {
        self.begun_ns = self.io.now_ns();
        let is_shared = true;
        self.wait(BTreeSet::from([object]), is_shared).await;
    }

    fn lose(&mut self) {
        let all = self.all.borrow();
        let had_reserved = self.arrival.is_some_and(|arrival| all.tickets.contains_key(&arrival));
        self.losses += u32::from(had_reserved);
    }
}

impl<S: ReservationIo> Drop for FairReservation<S> {
    fn drop(&mut self) {
        if let Some(arrival) = self.arrival {
            self.all.borrow_mut().give_up(arrival, self.io.now_ns());
        }
    }
}

#[cfg(any(test, feature = "mutants"))]
pub(crate) mod model;
#[cfg(test)]
mod tests;
