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
//! - Q4. Reservations are in the memory of one engine. Engines that want the same objects get *grants*. An
//!   engine asks for one by a *claim* in the log: if a transaction has lost to another engine in spite of its
//!   reservation, or if one waits behind another claim. The claims of an object come in their order in the
//!   log.
//! - Q5. A grant serves the transactions that wait when it begins, its *participants*. A record right behind
//!   their last commit ends it. A transaction that needs an object of another claim is no participant. Its
//!   own claim names that, too.
//! - Q6. A grant of another engine ends if that has not committed for some time. So a dead engine costs one
//!   pause.
//! - Q7. A participant that has lost in a grant keeps its next reservation, and so the grant, until it has
//!   committed.
//! - Q8. Each object of a reservation or a claim has an [`Access`]. Only those whose accesses clash wait for
//!   each other. So a setting that all transactions read ties none of them together.

mod access;
mod claims;
mod fair;
mod meetings;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::task::{Poll, Waker};

use halfmoon_wire::{DecodeError, Evict, Incarnation, NodeId, RecordKind, RecordRef, Tag, tag};
use rustc_hash::FxHashMap;

use crate::{Object, TXN_READS_MAX, TXN_WRITES_MAX, narrow};
pub use access::Access;
use access::Objects;
pub(crate) use claims::check_claim;
pub use claims::{CLAIM_MAX_NS, CLAIMS_MAX, ClaimRecord};
use claims::{Claim, Claims};
pub use fair::{FairReservation, Line, Place, ReservationIo};
use meetings::Meetings;

/// The shortest time for which a reservation lasts, in ns. This is many times as long as a commit takes on a
/// busy machine. If a transaction hangs, the others wait for at least this long.
pub const RESERVATION_MIN_NS: u64 = 250_000_000;
/// The most transactions and writes of one engine that have a reservation or wait for one. Further ones go on
/// without a reservation. This is far more than an engine has workers.
pub const TICKETS_MAX: usize = 16 * 1024;
/// The most objects of one reservation: as many as a transaction can read and write, with their markers.
pub const RESERVATION_OBJECTS_MAX: usize = TXN_READS_MAX + 2 * TXN_WRITES_MAX;
/// The same for a transaction within the [`narrow`] limits.
pub const NARROW_OBJECTS_MAX: usize = narrow::READS_MAX + narrow::WRITES_MAX;

/// The pace of an object is known after so many transactions. It is about their mean.
const PACE_SAMPLES: u32 = 4;

/// The objects that a transaction is going to reserve.
pub(crate) type Wanted = Vec<(Object, Access)>;

/// The reservation of one transaction. At first, it has no objects.
pub trait Reservation {
    /// Why a wait was broken off.
    type Error;

    /// Notes that a run of the body begins.
    fn begin_run(&mut self);

    /// Whether others have reserved or claimed the object, or wait for it, in a way that clashes with this
    /// access. False if this transaction has reserved it so.
    fn is_contended(&self, object: Tag, access: Access) -> bool;

    /// Whether the transaction has reserved any objects.
    fn is_held(&self) -> bool;

    /// Whether another transaction gets one of them if the reservation is [handed on](Self::hand_on).
    fn is_awaited(&self) -> bool;

    /// Reserves all of these objects, and waits until they are free. The reservation lasts until this value
    /// is dropped, or its time is over. Of more than [`RESERVATION_OBJECTS_MAX`] objects, the first ones
    /// count.
    fn reserve<'a>(
        &mut self,
        objects: impl Iterator<Item = (&'a Object, Access)> + Clone,
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// Notes that a wide run has lost for an object of a table. `place` stands for its function and that
    /// table.
    fn note_meeting(&self, place: Tag);

    /// Whether that has happened lately.
    fn has_met(&self, place: Tag) -> bool;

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
    objects: Objects,
    /// How long the reservation lasts once it is held.
    duration_ns: u64,
    /// Whether the transaction wants a grant for all of its objects, even if no other engine has claimed one.
    needs_grant: bool,
}

/// A request that waits, or that is held.
#[derive(Clone, Debug)]
struct Ticket {
    request: Request,
    state: State,
    /// The grant of which the transaction is a participant.
    grant: Option<Tag>,
    waker: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The transaction waits for a grant of this engine, or for the end of those of others.
    BehindClaim,
    /// It waits for other transactions of this engine.
    Queued,
    Held {
        until_ns: u64,
    },
}

/// The transactions that have reserved one object or wait for it, by their accesses.
#[derive(Clone, Default, Debug)]
struct Queue {
    holders: [usize; Access::ALL.len()],
    queued: [BTreeSet<Arrival>; Access::ALL.len()],
    behind_claim: [BTreeSet<Arrival>; Access::ALL.len()],
    pace: Pace,
}

/// How quickly an object passes from one transaction that changes it to the next, while others wait.
#[derive(Clone, Copy, Default, Debug)]
struct Pace {
    /// When it has last passed, in ns.
    passed_ns: Option<u64>,
    each_ns: u64,
    samples: u32,
}

/// All reservations of one engine.
#[derive(Clone, Debug)]
pub struct Reservations {
    tickets: BTreeMap<Arrival, Ticket>,
    queues: FxHashMap<Tag, Queue>,
    /// The held reservations, by the time when they end.
    ends: BTreeSet<(u64, Arrival)>,
    claims: Claims,
    /// The last number that a transaction got.
    last_arrival: u64,
    /// The number of records that other engines have appended.
    foreign_records: u64,
    meetings: Meetings,
}

impl Queue {
    fn waiting(&self) -> impl Iterator<Item = Arrival> {
        self.queued.iter().chain(&self.behind_claim).flatten().copied()
    }

    fn waiting_len(&self) -> usize {
        self.queued.iter().chain(&self.behind_claim).map(BTreeSet::len).sum()
    }

    /// The number of those that wait, and clash with this access.
    fn rivals(&self, access: Access) -> usize {
        let waiting = |it: usize| self.queued[it].len() + self.behind_claim[it].len();
        access.clashing().map(|it| waiting(it as usize)).sum()
    }

    fn is_held_against(&self, access: Access) -> bool {
        access.clashing().any(|it| self.holders[it as usize] > 0)
    }

    /// The oldest of those that are queued, and clash with this access.
    fn first_rival(&self, access: Access) -> Option<Arrival> {
        access.clashing().filter_map(|it| self.queued[it as usize].first().copied()).min()
    }

    /// Whether a transaction that is queued here has nobody before it.
    fn is_next(&self, arrival: Arrival, access: Access) -> bool {
        self.first_rival(access).is_none_or(|first| arrival <= first)
    }

    /// Those that are next, and may have waited for somebody with this access.
    fn next_after(&self, access: Access) -> impl Iterator<Item = Arrival> {
        access.clashing().flat_map(move |own| {
            self.queued[own as usize].iter().copied().take_while(move |it| self.is_next(*it, own))
        })
    }
}

impl Pace {
    fn note_passed(&mut self, now_ns: u64, is_awaited: bool) {
        let before = std::mem::replace(&mut self.passed_ns, is_awaited.then_some(now_ns));
        let Some(took_ns) = before.map(|before_ns| now_ns.saturating_sub(before_ns)) else {
            return;
        };
        self.samples = PACE_SAMPLES.min(self.samples + 1);
        // One pause, as for a takeover, says nothing about the next transactions.
        let took_ns = if self.samples > 1 { took_ns.min(2 * self.each_ns + 1) } else { took_ns };
        let samples = u64::from(self.samples);
        self.each_ns = (self.each_ns * (samples - 1) + took_ns).div_ceil(samples);
    }
}

impl Reservations {
    /// The reservations of this incarnation of an engine.
    #[must_use]
    pub fn new(engine: NodeId, incarnation: Incarnation) -> Self {
        let (tickets, queues, ends, meetings) = Default::default();
        let claims = Claims::new(engine, incarnation);
        Self { tickets, queues, ends, claims, last_arrival: 0, foreign_records: 0, meetings }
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
    fn held(&self, arrival: Option<Arrival>) -> Option<&Ticket> {
        self.tickets.get(&arrival?).filter(|ticket| matches!(ticket.state, State::Held { .. }))
    }

    /// Whether another transaction has reserved or claimed this object, or waits for it, and clashes with
    /// this access. False if the transaction with the number `arrival` holds the object so.
    fn is_contended(&self, object: Tag, access: Access, arrival: Option<Arrival>) -> bool {
        let held = self.held(arrival).and_then(|ticket| ticket.request.objects.get(object));
        if held.is_some_and(|held| held.covers(access)) {
            return false;
        }
        self.claims.clash_with(object, access) || self.is_taken(object, access, held)
    }

    /// Whether others of this engine are in the way of an access. The one who asks may hold the object.
    fn is_taken(&self, object: Tag, access: Access, held: Option<Access>) -> bool {
        self.queues.get(&object).is_some_and(|queue| {
            let is_held = |it: Access| queue.holders[it as usize] > usize::from(held == Some(it));
            queue.rivals(access) > 0 || access.clashing().any(is_held)
        })
    }

    /// Whether a holder has to wait for a further access. Those who have come later are not in its way.
    fn is_taken_before(
        &self,
        arrival: Arrival,
        object: Tag,
        access: Access,
        held: Option<Access>,
    ) -> bool {
        self.queues.get(&object).is_some_and(|queue| {
            access.clashing().any(|it| {
                let [queued, behind] =
                    [&queue.queued, &queue.behind_claim].map(|all| all[it as usize].first());
                queue.holders[it as usize] > usize::from(held == Some(it))
                    || queued.into_iter().chain(behind).any(|other| *other < arrival)
            })
        })
    }

    /// Requests a reservation. If the transaction has one already, and the additional objects are free, it
    /// gets them at once. Otherwise it gives up what it has, and waits for all of its objects.
    fn request(&mut self, arrival: Arrival, mut request: Request, now_ns: u64) {
        self.expire(now_ns);
        if self.extend(arrival, &request) {
            return;
        }

        let earlier = self.remove(arrival);
        if let Some(Ticket { request: held, .. }) = &earlier {
            request.objects.add_within(RESERVATION_OBJECTS_MAX, held.objects.iter());
        }
        let stays = |grant: &mut Tag| !request.needs_grant && self.claims.serves(*grant, &request);
        let mut left_grant = earlier.as_ref().and_then(|ticket| ticket.grant);
        let grant = left_grant.take_if(stays);

        assert_rule!(!self.tickets.contains_key(&arrival), "Q2: who waits has nothing reserved");
        if self.tickets.len() < TICKETS_MAX {
            self.tickets
                .insert(arrival, Ticket { request, state: State::Queued, grant, waker: None });
            self.enqueue(arrival, now_ns);
        }
        let left = earlier.map(|ticket| ticket.request.objects).unwrap_or_default();
        self.leave(left_grant, &left, now_ns);
        self.give_if_free(arrival, now_ns);
    }

    /// Lets a held reservation serve a further request, if its additional objects are free. Returns
    /// whether it does.
    fn extend(&mut self, arrival: Arrival, request: &Request) -> bool {
        let Some(ticket) = self.held(Some(arrival)) else { return false };
        let may_go_on = match ticket.grant {
            Some(grant) => self.claims.serves(grant, request),
            None => !self.claims.hold_up(request),
        };
        let held = &ticket.request.objects;
        let missing = Vec::from_iter(request.objects.beyond(held).map(|(object, access)| {
            let held = held.get(object);
            (object, held.map_or(access, |held| held.with(access)), held)
        }));
        let added = missing.iter().filter(|(.., held)| held.is_none()).count();
        if request.needs_grant
            || !may_go_on
            || held.len() + added > RESERVATION_OBJECTS_MAX
            || missing.iter().any(|(object, access, held)| {
                self.is_taken_before(arrival, *object, *access, *held)
            })
        {
            return false;
        }

        for (object, access, held) in &missing {
            let holders = &mut self.queues.entry(*object).or_default().holders;
            held.iter().for_each(|held| holders[*held as usize] -= 1);
            holders[*access as usize] += 1;
        }
        let missing = missing.into_iter().map(|(object, access, _)| (object, access));
        self.tickets
            .entry(arrival)
            .and_modify(|it| it.request.objects.add_within(RESERVATION_OBJECTS_MAX, missing));
        true
    }

    /// Puts a transaction that waits into the queues of all of its objects: behind the claims, unless those
    /// let it go on. Claims what it needs (Q4).
    fn enqueue(&mut self, arrival: Arrival, now_ns: u64) {
        let Some(ticket) = self.tickets.get_mut(&arrival) else { return };
        let request = &mut ticket.request;
        let is_behind =
            ticket.grant.is_none() && (request.needs_grant || self.claims.hold_up(request));
        if is_behind && !self.claims.claim_for(request, now_ns) {
            request.needs_grant = false;
        }

        let is_behind = is_behind && (request.needs_grant || self.claims.hold_up(request));
        ticket.state = if is_behind { State::BehindClaim } else { State::Queued };
        for (object, access) in request.objects.iter() {
            let Queue { queued, behind_claim, .. } = self.queues.entry(object).or_default();
            let (to, from) =
                if is_behind { (behind_claim, queued) } else { (queued, behind_claim) };
            from[access as usize].remove(&arrival);
            to[access as usize].insert(arrival);
        }
    }

    /// Ends a reservation, or the wait for one. The next transactions get their reservations.
    fn give_up(&mut self, arrival: Arrival, now_ns: u64) {
        let Some(ticket) = self.remove(arrival) else { return };
        if matches!(ticket.state, State::Held { .. }) {
            for (object, access) in ticket.request.objects.iter() {
                if let Some(queue) = self.queues.get_mut(&object).filter(|_| access != Access::Read)
                {
                    let is_awaited = queue.waiting_len() > 0;
                    queue.pace.note_passed(now_ns, is_awaited);
                }
            }
        }
        let is_tidy = !self.tickets.is_empty() || self.queues.is_empty();
        assert_rule!(is_tidy, "Q1: an object without conflicts has no queue");
        if !broken!(ReservationNotHandedOn) {
            self.leave(ticket.grant, &ticket.request.objects, now_ns);
        }
    }

    /// Takes a transaction out of the queues. It stays a participant of its grant.
    fn remove(&mut self, arrival: Arrival) -> Option<Ticket> {
        let ticket = self.tickets.remove(&arrival)?;
        if let State::Held { until_ns } = ticket.state {
            let had_end = self.ends.remove(&(until_ns, arrival));
            assert_rule!(had_end, "Q3: each reservation has an end");
        }

        for (object, access) in ticket.request.objects.iter() {
            let Some(queue) = self.queues.get_mut(&object) else { continue };
            match ticket.state {
                State::Held { .. } => queue.holders[access as usize] -= 1,
                State::Queued => drop(queue.queued[access as usize].remove(&arrival)),
                State::BehindClaim => drop(queue.behind_claim[access as usize].remove(&arrival)),
            }
            if !queue.is_held_against(Access::Change) && queue.waiting_len() == 0 {
                self.queues.remove(&object);
            }
        }
        Some(ticket)
    }

    /// Goes on after a transaction has left its objects, and perhaps a grant.
    fn leave(&mut self, grant: Option<Tag>, objects: &Objects, now_ns: u64) {
        if let Some(grant) = grant {
            self.claims.leave(grant);
        }
        self.follow_claims(now_ns);
        self.give_next(objects.iter(), now_ns);
    }

    /// Begins the grants that are next, and lets those that wait for an object follow the changes of its
    /// claims.
    fn follow_claims(&mut self, now_ns: u64) {
        let mut to_give = BTreeSet::new();
        while let Some(changed) = self.claims.take_changed() {
            for (grant, objects) in self.claims.begin_next(&changed, now_ns) {
                self.begin_grant(grant, &objects);
            }
            for arrival in self.waiting_for(changed.into_iter()) {
                let before = self.tickets.get(&arrival).map(|ticket| ticket.state);
                self.enqueue(arrival, now_ns);
                let moved = self.tickets.get(&arrival).filter(|it| Some(it.state) != before);
                to_give.extend(moved.iter().flat_map(|it| it.request.objects.tags()));
            }
        }
        self.give_next(to_give.into_iter().map(|object| (object, Access::Change)), now_ns);
    }

    /// The transactions that wait for any of these objects.
    fn waiting_for(&self, objects: impl Iterator<Item = Tag>) -> BTreeSet<Arrival> {
        let mut waiting = BTreeSet::new();
        waiting.extend(objects.filter_map(|it| self.queues.get(&it)).flat_map(Queue::waiting));
        waiting
    }

    /// Finds the participants of a grant of this engine (Q5).
    fn begin_grant(&mut self, grant: Tag, objects: &Objects) {
        let mut participants = 0;
        for arrival in self.waiting_for(objects.tags()) {
            if let Some(ticket) = self.tickets.get_mut(&arrival)
                && ticket.grant.is_none()
                && (ticket.request.needs_grant || ticket.request.objects.clash_with(objects))
                && self.claims.serves(grant, &ticket.request)
            {
                (ticket.grant, ticket.request.needs_grant) = (Some(grant), false);
                participants += 1;
            }
        }
        self.claims.set_participants(grant, participants);
    }

    /// Gives out what is free now that somebody has left these objects.
    fn give_next(&mut self, left: impl Iterator<Item = (Tag, Access)>, now_ns: u64) {
        let mut next = BTreeSet::new();
        for (object, access) in left {
            next.extend(self.queues.get(&object).into_iter().flat_map(|it| it.next_after(access)));
        }
        next.into_iter().for_each(|arrival| self.give_if_free(arrival, now_ns));
    }

    /// Whether somebody waits for an object that this transaction has reserved.
    fn is_awaited(&self, arrival: Option<Arrival>) -> bool {
        let mut objects = self.held(arrival).into_iter().flat_map(|it| it.request.objects.iter());
        objects.any(|(object, access)| {
            self.queues.get(&object).is_some_and(|queue| queue.first_rival(access).is_some())
        })
    }

    /// Gives out a reservation if it is next on all of its objects, and no holder is in its way. Wakes its
    /// transaction.
    fn give_if_free(&mut self, arrival: Arrival, now_ns: u64) {
        let ticket = self.tickets.get_mut(&arrival);
        let Some(ticket) = ticket.filter(|ticket| ticket.state == State::Queued) else { return };
        let is_free = |(object, access)| {
            self.queues.get(&object).is_some_and(|queue| {
                queue.is_next(arrival, access)
                    && (!queue.is_held_against(access) || broken!(ReservationsOverlap))
            })
        };
        if !ticket.request.objects.iter().all(is_free) {
            return;
        }
        for (object, access) in ticket.request.objects.iter() {
            if let Some(queue) = self.queues.get_mut(&object) {
                let is_free = !queue.is_held_against(access);
                assert_rule!(is_free, "Q2: an object is reserved once, or shared");
                queue.queued[access as usize].remove(&arrival);
                queue.holders[access as usize] += 1;
            }
        }

        let until_ns = now_ns.saturating_add(ticket.request.duration_ns);
        ticket.state = State::Held { until_ns };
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

    /// Polls the wait of a transaction. If it is pending, `waker` is woken when the reservation is held.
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

    /// How much others are in the way of an access.
    fn demand(&self, object: Tag, access: Access) -> (usize, bool, bool) {
        let queue = self.queues.get(&object);
        let (rivals, is_held) =
            queue.map_or((0, false), |it| (it.rivals(access), it.is_held_against(access)));
        (rivals, self.claims.clash_with(object, access), is_held)
    }

    /// The line for an object, once its pace is known.
    fn line(&self, object: Tag, access: Access) -> Option<Line> {
        let queue = self.queues.get(&object).filter(|it| it.pace.samples == PACE_SAMPLES)?;
        Some(Line { waiting: queue.rivals(access), each_ns: queue.pace.each_ns })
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
