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
//! - Q4. Reservations are in the memory of one engine. Engines that want the same objects take *turns*. An
//!   engine asks for one by a *claim* in the log: if a transaction has lost to another engine in spite of its
//!   reservation, or if one waits behind another claim. The claims of an object come in their order in the
//!   log.
//! - Q5. A turn serves the transactions that wait when it begins, its *members*. A record right behind their
//!   last commit ends it. A transaction that needs an object of another claim is no member. Its own claim
//!   names that, too.
//! - Q6. A turn of another engine ends if that has not committed for some time. So a dead engine costs one
//!   pause.
//! - Q7. A member that has lost in a turn keeps its next reservation, and so the turn, until it has
//!   committed.

mod claims;
mod fair;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::task::{Poll, Waker};

use halfmoon_wire::{DecodeError, Evict, Incarnation, NodeId, RecordKind, RecordRef, Tag, tag};

use crate::{Object, TXN_READS_MAX, TXN_WRITES_MAX};
pub(crate) use claims::check_claim;
pub use claims::{CLAIM_MAX_NS, CLAIMS_MAX, ClaimRecord};
use claims::{Claim, Claims};
pub use fair::{FairReservation, Place, ReservationIo};

/// The shortest time for which a reservation lasts, in ns. This is many times as long as a commit takes on a
/// busy machine. If a transaction hangs, the others wait for at least this long.
pub const RESERVATION_MIN_NS: u64 = 250_000_000;
/// The most transactions and writes of one engine that have a reservation or wait for one. Further ones go on
/// without a reservation. This is far more than an engine has workers.
pub const TICKETS_MAX: usize = 16 * 1024;
/// The most objects of one reservation: as many as a transaction can read and write.
pub const RESERVATION_OBJECTS_MAX: usize = TXN_READS_MAX + TXN_WRITES_MAX;

/// The reservation of one transaction. At first, it has no objects.
pub trait Reservation {
    /// Why a wait was broken off.
    type Error;

    /// Notes that a run of the body begins.
    fn begin_run(&mut self);

    /// Whether others have reserved or claimed the object, or wait for it. False if this transaction has
    /// reserved it.
    fn is_contended(&self, object: Tag) -> bool;

    /// Whether the transaction has reserved any objects.
    fn is_held(&self) -> bool;

    /// Whether another transaction gets one of them if the reservation is [handed on](Self::hand_on).
    fn is_awaited(&self) -> bool;

    /// Reserves all of these objects, and waits until they are free. The reservation lasts until this value
    /// is dropped, or its time is over.
    fn reserve<'a>(
        &mut self,
        objects: impl Iterator<Item = &'a Object> + Clone,
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// Reserves an object for a write outside of transactions. Several such writes may reserve it at the same
    /// time.
    fn reserve_shared(&mut self, object: &Object) -> impl Future<Output = Result<(), Self::Error>>;

    /// Lets the next transaction have the objects, because it can follow the commit of this one.
    fn hand_on(&mut self);

    /// Notes that a run is lost. Returns whether the objects have to be reserved again before the next one.
    fn lose(&mut self) -> bool;

    /// Ends the reservation of a transaction that is over. One that is only dropped keeps its place for the
    /// next attempt.
    fn finish(self);
}

/// The number of a transaction in the order of arrival. The lowest goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Arrival(u64);

/// What a transaction wants to reserve.
#[derive(Clone, Debug)]
struct Request {
    objects: BTreeSet<Tag>,
    /// Whether others with a shared reservation may have the objects at the same time.
    is_shared: bool,
    /// How long the reservation lasts once it is granted.
    duration_ns: u64,
    /// Whether the transaction wants a turn for all of its objects, even if no other engine has claimed one.
    needs_turn: bool,
}

/// A request that waits, or that was granted.
#[derive(Clone, Debug)]
struct Ticket {
    request: Request,
    state: State,
    /// The turn of which the transaction is a member.
    turn: Option<Tag>,
    waker: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The transaction waits for a turn of this engine, or for the end of those of others.
    BehindClaim,
    /// It waits for other transactions of this engine.
    Queued,
    Granted {
        until_ns: u64,
    },
}

/// The transactions that have reserved one object or wait for it.
#[derive(Clone, Default, Debug)]
struct Queue {
    /// How many transactions have reserved the object. There is more than one only if they share it.
    holders: usize,
    /// Whether those transactions share the object.
    is_shared: bool,
    queued: BTreeSet<Arrival>,
    behind_claim: BTreeSet<Arrival>,
}

/// All reservations of one engine.
#[derive(Clone, Debug)]
pub struct Reservations {
    tickets: BTreeMap<Arrival, Ticket>,
    queues: BTreeMap<Tag, Queue>,
    /// The granted reservations, by the time when they end.
    ends: BTreeSet<(u64, Arrival)>,
    claims: Claims,
    /// The last number that a transaction got.
    last_arrival: u64,
    /// The number of records that other engines have appended.
    foreign_records: u64,
}

impl Queue {
    fn waiting(&self) -> impl Iterator<Item = Arrival> {
        self.queued.iter().chain(&self.behind_claim).copied()
    }

    fn waiting_len(&self) -> usize {
        self.queued.len() + self.behind_claim.len()
    }
}

impl Reservations {
    /// The reservations of this incarnation of an engine.
    #[must_use]
    pub fn new(engine: NodeId, incarnation: Incarnation) -> Self {
        let (tickets, queues, ends) = Default::default();
        let claims = Claims::new(engine, incarnation);
        Self { tickets, queues, ends, claims, last_arrival: 0, foreign_records: 0 }
    }

    const fn next_arrival(&mut self) -> Arrival {
        self.last_arrival += 1;
        Arrival(self.last_arrival)
    }

    /// Takes the records that the engine has to append now.
    pub fn take_records(&mut self) -> Vec<ClaimRecord> {
        self.claims.take_records()
    }

    /// The ticket of a transaction, if it has its reservation.
    fn granted(&self, arrival: Option<Arrival>) -> Option<&Ticket> {
        self.tickets.get(&arrival?).filter(|ticket| matches!(ticket.state, State::Granted { .. }))
    }

    /// Whether any transaction has reserved or claimed this object, or waits for it. False if the transaction
    /// with the number `arrival` holds the object itself.
    fn is_contended(&self, object: Tag, arrival: Option<Arrival>) -> bool {
        (self.queues.contains_key(&object) || self.claims.has(object))
            && !self.granted(arrival).is_some_and(|ticket| ticket.request.objects.contains(&object))
    }

    /// Requests a reservation. If the transaction has one already, and the additional objects are free, it
    /// gets them at once. Otherwise it gives up what it has, and waits for all of its objects.
    fn request(&mut self, arrival: Arrival, mut request: Request, now_ns: u64) {
        self.expire(now_ns);
        if self.extend(arrival, &request) {
            return;
        }

        let earlier = self.remove(arrival);
        if let Some(Ticket { request: held, .. }) = &earlier
            && held.objects.union(&request.objects).count() <= RESERVATION_OBJECTS_MAX
        {
            request.objects.extend(&held.objects);
        }
        let stays = |turn: &mut Tag| !request.needs_turn && self.claims.serves(*turn, &request);
        let mut left_turn = earlier.as_ref().and_then(|ticket| ticket.turn);
        let (turn, mut objects) = (left_turn.take_if(stays), request.objects.clone());

        assert_rule!(!self.tickets.contains_key(&arrival), "Q2: who waits has nothing reserved");
        if self.tickets.len() < TICKETS_MAX {
            self.tickets
                .insert(arrival, Ticket { request, state: State::Queued, turn, waker: None });
            self.enqueue(arrival, now_ns);
        }
        objects.extend(earlier.into_iter().flat_map(|ticket| ticket.request.objects));
        self.leave(left_turn, &objects, now_ns);
    }

    /// Lets a granted reservation serve a further request, if its additional objects are free. Returns
    /// whether it does.
    fn extend(&mut self, arrival: Arrival, request: &Request) -> bool {
        let Some(ticket) = self.granted(Some(arrival)) else { return false };
        let may_go_on = match ticket.turn {
            Some(turn) => self.claims.serves(turn, request),
            None => !self.claims.hold_up(request),
        };
        let missing: Vec<Tag> =
            request.objects.difference(&ticket.request.objects).copied().collect();
        let fits = ticket.request.objects.len() + missing.len() <= RESERVATION_OBJECTS_MAX;
        if request.needs_turn
            || !may_go_on
            || !fits
            || missing.iter().any(|it| self.queues.contains_key(it))
        {
            return false;
        }

        self.queues.extend(
            missing.iter().map(|object| (*object, Queue { holders: 1, ..Queue::default() })),
        );
        self.tickets.entry(arrival).and_modify(|ticket| ticket.request.objects.extend(missing));
        true
    }

    /// Puts a transaction that waits into the queues of all of its objects: behind the claims, unless those
    /// let it go on. Claims what it needs (Q4).
    fn enqueue(&mut self, arrival: Arrival, now_ns: u64) {
        let Some(ticket) = self.tickets.get_mut(&arrival) else { return };
        let request = &mut ticket.request;
        let is_behind =
            ticket.turn.is_none() && (request.needs_turn || self.claims.hold_up(request));
        if is_behind && !self.claims.claim_for(request, now_ns) {
            request.needs_turn = false;
        }

        let is_behind = is_behind && self.claims.hold_up(request);
        ticket.state = if is_behind { State::BehindClaim } else { State::Queued };
        for object in &request.objects {
            let Queue { queued, behind_claim, .. } = self.queues.entry(*object).or_default();
            let (to, from) =
                if is_behind { (behind_claim, queued) } else { (queued, behind_claim) };
            from.remove(&arrival);
            to.insert(arrival);
        }
    }

    /// Ends a reservation, or the wait for one. The next transactions get their reservations.
    fn give_up(&mut self, arrival: Arrival, now_ns: u64) {
        let Some(ticket) = self.remove(arrival) else { return };
        let is_tidy = !self.tickets.is_empty() || self.queues.is_empty();
        assert_rule!(is_tidy, "Q1: an object without conflicts has no queue");
        if !broken!(ReservationNotHandedOn) {
            self.leave(ticket.turn, &ticket.request.objects, now_ns);
        }
    }

    /// Takes a transaction out of the queues. It stays a member of its turn.
    fn remove(&mut self, arrival: Arrival) -> Option<Ticket> {
        let ticket = self.tickets.remove(&arrival)?;
        if let State::Granted { until_ns } = ticket.state {
            let had_end = self.ends.remove(&(until_ns, arrival));
            assert_rule!(had_end, "Q3: each reservation has an end");
        }

        for object in &ticket.request.objects {
            let Some(queue) = self.queues.get_mut(object) else { continue };
            match ticket.state {
                State::Granted { .. } => queue.holders -= 1,
                State::Queued => drop(queue.queued.remove(&arrival)),
                State::BehindClaim => drop(queue.behind_claim.remove(&arrival)),
            }
            if queue.holders == 0 && queue.waiting_len() == 0 {
                self.queues.remove(object);
            }
        }
        Some(ticket)
    }

    /// Goes on after a transaction has left its objects, and perhaps a turn.
    fn leave(&mut self, turn: Option<Tag>, objects: &BTreeSet<Tag>, now_ns: u64) {
        if let Some(turn) = turn {
            self.claims.leave(turn);
        }
        self.follow_claims(now_ns);
        self.grant_next(objects, now_ns);
    }

    /// Begins the turns that are next, and lets those that wait for an object follow the changes of its
    /// claims.
    fn follow_claims(&mut self, now_ns: u64) {
        let mut to_grant = BTreeSet::new();
        while let Some(object) = self.claims.next_changed() {
            if let Some((turn, objects)) = self.claims.begin_next(object, now_ns) {
                self.begin_turn(turn, &objects);
            }
            let waiting: Vec<_> =
                self.queues.get(&object).into_iter().flat_map(Queue::waiting).collect();
            for arrival in waiting {
                self.enqueue(arrival, now_ns);
                to_grant
                    .extend(self.tickets.get(&arrival).iter().flat_map(|it| &it.request.objects));
            }
        }
        self.grant_next(&to_grant, now_ns);
    }

    /// Finds the members of a turn of this engine (Q5).
    fn begin_turn(&mut self, turn: Tag, objects: &BTreeSet<Tag>) {
        let mut members = 0;
        for arrival in objects.iter().filter_map(|it| self.queues.get(it)).flat_map(Queue::waiting)
        {
            if let Some(ticket) = self.tickets.get_mut(&arrival)
                && ticket.turn.is_none()
                && self.claims.serves(turn, &ticket.request)
            {
                (ticket.turn, ticket.request.needs_turn) = (Some(turn), false);
                members += 1;
            }
        }
        self.claims.set_members(turn, members);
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
        self.queues.get(&object)?.queued.first().copied()
    }

    /// Whether a transaction is next on all of its objects, and none of them is reserved.
    fn is_free_for(&self, arrival: Arrival) -> bool {
        let Some(ticket) = self.tickets.get(&arrival) else { return false };
        ticket.request.objects.iter().all(|object| {
            let Some(queue) = self.queues.get(object) else { return false };
            let is_next = queue.queued.first() == Some(&arrival);
            let is_free = queue.holders == 0 || queue.is_shared && ticket.request.is_shared;
            is_next && (is_free || broken!(ReservationsOverlap))
        })
    }

    /// Grants a reservation, and wakes its transaction.
    fn grant(&mut self, arrival: Arrival, now_ns: u64) {
        let Some(ticket) = self.tickets.get_mut(&arrival) else { return };
        for object in &ticket.request.objects {
            if let Some(queue) = self.queues.get_mut(object) {
                assert_rule!(queue.queued.first() == Some(&arrival), "Q2: the oldest goes first");
                let is_free = queue.holders == 0 || queue.is_shared && ticket.request.is_shared;
                assert_rule!(is_free, "Q2: an object is reserved once, or shared");
                queue.queued.remove(&arrival);
                queue.holders += 1;
                queue.is_shared = ticket.request.is_shared;
            }
        }

        let until_ns = now_ns.saturating_add(ticket.request.duration_ns);
        ticket.state = State::Granted { until_ns };
        self.ends.insert((until_ns, arrival));
        if let Some(waker) = ticket.waker.take() {
            waker.wake();
        }
    }

    /// Ends the reservations and the claims whose time is over.
    fn expire(&mut self, now_ns: u64) {
        while let Some((until_ns, arrival)) = self.ends.first().copied()
            && until_ns <= now_ns
            && !broken!(ReservationWithoutEnd)
        {
            self.give_up(arrival, now_ns);
        }
        self.claims.expire(now_ns);
        self.follow_claims(now_ns);
    }

    /// Polls the wait of a transaction. If it is pending, `waker` is woken when the reservation is granted.
    fn poll(&mut self, arrival: Arrival, now_ns: u64, waker: &Waker) -> Poll<()> {
        self.expire(now_ns);
        match self.tickets.get_mut(&arrival) {
            Some(ticket) if matches!(ticket.state, State::Queued | State::BehindClaim) => {
                ticket.waker = Some(waker.clone());
                Poll::Pending
            }
            Some(_) | None => Poll::Ready(()),
        }
    }

    /// When the next reservation or claim ends.
    fn next_end_ns(&self) -> Option<u64> {
        self.ends
            .first()
            .map(|(until_ns, _)| *until_ns)
            .into_iter()
            .chain(self.claims.next_end_ns())
            .min()
    }

    /// How much an object is wanted.
    fn demand(&self, object: Tag) -> (usize, bool, usize) {
        let queue = self.queues.get(&object);
        let (waiting, holders) = queue.map_or((0, 0), |it| (it.waiting_len(), it.holders));
        (waiting, self.claims.has(object), holders)
    }

    /// Handles an applied record of the log: a claim, or a record that ends one or shows that its engine gets
    /// on.
    ///
    /// # Errors
    /// The record is a claim or an eviction that does not parse.
    pub fn apply(&mut self, record: RecordRef<'_>, now_ns: u64) -> Result<(), DecodeError> {
        let (origin, mut tags) = (record.origin(), record.tags().map(|place| place.tag()));
        let engine = (origin.engine, origin.incarnation);
        match record.kind() {
            RecordKind::Data if tags.next() == Some(tag::claims()) => {
                self.claims.add(engine, Claim::decode(record.payload())?);
            }
            RecordKind::Data if self.claims.is_own(engine) => return Ok(()),
            RecordKind::Data => {
                self.foreign_records += 1;
                record
                    .tags()
                    .for_each(|place| self.claims.note_record(engine, place.tag(), now_ns));
            }
            RecordKind::Evict => self.claims.evict(&Evict::parse(record.payload())?),
            RecordKind::Open | RecordKind::SafePoint => {}
        }
        self.follow_claims(now_ns);
        Ok(())
    }
}

#[cfg(any(test, feature = "mutants"))]
pub(crate) mod model;
#[cfg(test)]
mod tests;
