//! The reservation of one transaction on its engine.

use std::cell::RefCell;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use halfmoon_wire::Tag;

use super::{
    Access, Arrival, ClaimRecord, Objects, RESERVATION_MIN_NS, RESERVATION_OBJECTS_MAX, Request,
    Reservation, Reservations,
};
use crate::Object;

/// After this many runs that it has lost to other engines in spite of a reservation, a transaction asks for a
/// grant. With two engines, three of four transactions need none.
const LOSSES_MAX: u32 = 2;
/// It asks after the first one if others wait behind it, or if its body takes longer than this, in ns.
/// Running the body again would cost far more than the claim.
const SLOW_NS: u64 = 50_000_000;
/// The shortest pause, in ns, between two checks of a waiting transaction for expired reservations.
const CHECK_EVERY_MIN_NS: u64 = 1_000_000;

/// What a [`FairReservation`] needs of its engine. The engine does the I/O for this pure code.
pub trait ReservationIo {
    /// A guard that lives while a transaction waits. The engine does not count that time against the
    /// function's time limit.
    type Pause;
    /// Why the engine does not let a transaction wait.
    type Error;

    /// The time since some fixed moment, in ns.
    fn now_ns(&self) -> u64;

    /// Sleeps until the time `at_ns`.
    fn sleep_until(&self, at_ns: u64) -> impl Future<Output = ()>;

    /// Notes that a transaction begins to wait, mostly for this object. The wait ends when the guard is
    /// dropped. `line` is set if the transaction has just come to its end.
    fn pause(&self, object: &Object, line: Option<Line>) -> Self::Pause;

    /// Says whether a transaction may go on waiting. Its body takes `run_ns`.
    fn check_pause(&self, pause: &Self::Pause, run_ns: u64) -> Result<(), Self::Error>;

    /// Appends a record. If that fails, transactions go on without it after some time.
    fn post(&self, record: ClaimRecord);

    /// Keeps the place of a transaction whose attempt is over.
    fn keep_place(&self, place: Place);

    /// Takes the place that an earlier attempt of this instance has had.
    fn take_place(&self, steps: Tag) -> Option<Place>;
}

/// The transactions of this engine that wait for an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Line {
    /// Their number.
    pub waiting: usize,
    /// How long each of the last ones has taken, in ns.
    pub each_ns: u64,
}

/// The place of a transaction among those that wait.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// The tag of the steps of its instance.
    pub steps: Tag,
    arrival: Arrival,
    /// How long its longest run has taken.
    longest_ns: u64,
}

/// The reservation of one transaction on its engine.
pub struct FairReservation<S: ReservationIo> {
    io: S,
    /// All reservations of the engine.
    all: Rc<RefCell<Reservations>>,
    /// The tag of the steps of the transaction's instance.
    steps: Tag,
    /// Set once the transaction has made a request.
    place: Option<Place>,
    /// Whether a further attempt should get that place.
    is_unfinished: bool,
    run: Run,
    /// How many runs were lost to other engines in spite of a reservation, since the last grant.
    losses: u32,
    /// Whether one was lost in a grant (Q7).
    has_lost_in_grant: bool,
}

/// A run of the body.
#[derive(Clone, Copy, Default)]
struct Run {
    /// When it began. Each wait moves this time forward, so waits do not count towards the run.
    begun_ns: u64,
    /// Set if it began with a reservation: whether that was in a grant, and the records of other engines
    /// until then.
    reserved: Option<(bool, u64)>,
}

impl<S: ReservationIo> FairReservation<S> {
    /// Makes a reservation without objects, for the instance whose steps have the tag `steps`.
    pub fn new(io: S, all: Rc<RefCell<Reservations>>, steps: Tag) -> Self {
        let run = Run::default();
        Self {
            io,
            all,
            steps,
            place: None,
            is_unfinished: false,
            run,
            losses: 0,
            has_lost_in_grant: false,
        }
    }

    fn arrival(&self) -> Option<Arrival> {
        self.place.map(|place| place.arrival)
    }

    /// Changes the reservations of the engine, and appends the records that this calls for.
    fn change<T>(&self, change: impl FnOnce(&mut Reservations, u64) -> T) -> T {
        let result = change(&mut self.all.borrow_mut(), self.io.now_ns());
        let records = self.all.borrow_mut().take_records();
        records.into_iter().for_each(|record| self.io.post(record));
        result
    }

    /// Reserves these objects, and waits until they are free.
    async fn wait<'a>(
        &mut self,
        objects: impl Iterator<Item = (&'a Object, Access)> + Clone,
    ) -> Result<(), S::Error> {
        let (since_ns, steps) = (self.io.now_ns(), self.steps);
        let kept =
            || self.io.take_place(steps).filter(|_| !halfmoon_wire::broken!(AttemptLosesPlace));
        let new = || Place { steps, arrival: self.all.borrow_mut().next_arrival(), longest_ns: 0 };
        let earlier = self.place.or_else(kept);
        let mut place = earlier.unwrap_or_else(new);
        // A plain write has no body, and no further run.
        let is_plain = objects.clone().all(|(_, access)| access == Access::Write);
        if is_plain {
            self.run.begun_ns = since_ns;
        }
        place.longest_ns = place.longest_ns.max(since_ns.saturating_sub(self.run.begun_ns));
        (self.place, self.is_unfinished) = (Some(place), !is_plain);

        let (mut tags, max) = (Objects::default(), RESERVATION_OBJECTS_MAX);
        tags.add_within(max, objects.clone().map(|(object, access)| (object.tag(), access)));
        let mut request = Request {
            objects: tags,
            duration_ns: RESERVATION_MIN_NS.saturating_add(place.longest_ns.saturating_mul(2)),
            needs_grant: false,
        };
        if self.losses > 0 {
            let has_others = request
                .objects
                .iter()
                .any(|(it, access)| self.all.borrow().demand(it, access).0 > 0);
            request.needs_grant =
                self.losses >= LOSSES_MAX || has_others || place.longest_ns >= SLOW_NS;
            self.losses *= u32::from(!request.needs_grant);
        }
        let is_held = self.change(|all, now_ns| {
            all.request(place.arrival, request, now_ns);
            all.poll(place.arrival, now_ns, Waker::noop()).is_ready()
        });

        let demand =
            |(object, access): &(&Object, _)| self.all.borrow().demand(object.tag(), *access);
        if let Some((object, access)) = objects.filter(|_| !is_held).max_by_key(demand) {
            let line = self.all.borrow().line(object.tag(), access).filter(|_| earlier.is_none());
            self.wait_until_held(place, &self.io.pause(object, line)).await?;
            self.run.begun_ns += self.io.now_ns().saturating_sub(since_ns);
        }
        Ok(())
    }

    /// Waits until this transaction has its reservation. A holder may hang, so this also wakes up when the
    /// next reservation expires.
    async fn wait_until_held(&self, place: Place, pause: &S::Pause) -> Result<(), S::Error> {
        loop {
            self.io.check_pause(pause, place.longest_ns)?;
            let (now_ns, next_end_ns) = (self.io.now_ns(), self.all.borrow().next_end_ns());
            let wake_ns = next_end_ns.unwrap_or(u64::MAX);
            let wake_ns = wake_ns.clamp(now_ns + CHECK_EVERY_MIN_NS, now_ns + RESERVATION_MIN_NS);
            let mut sleep = pin!(self.io.sleep_until(wake_ns));
            let is_held = std::future::poll_fn(|context| {
                if self
                    .change(|all, now_ns| all.poll(place.arrival, now_ns, context.waker()))
                    .is_ready()
                {
                    return Poll::Ready(true);
                }
                sleep.as_mut().poll(context).map(|()| false)
            });

            if is_held.await {
                return Ok(());
            }
        }
    }

    fn give_up(&self) {
        if let Some(arrival) = self.arrival() {
            self.change(|all, now_ns| all.give_up(arrival, now_ns));
        }
    }
}

impl<S: ReservationIo> Reservation for FairReservation<S> {
    type Error = S::Error;

    fn begin_run(&mut self) {
        let all = self.all.borrow();
        let reserved = all.held(self.arrival()).map(|it| (it.grant.is_some(), all.foreign_records));
        self.run = Run { begun_ns: self.io.now_ns(), reserved };
    }

    fn is_contended(&self, object: Tag, access: Access) -> bool {
        self.all.borrow().is_contended(object, access, self.arrival())
    }

    fn is_held(&self) -> bool {
        self.all.borrow().held(self.arrival()).is_some()
    }

    fn is_awaited(&self) -> bool {
        !self.has_lost_in_grant && self.all.borrow().is_awaited(self.arrival())
    }

    async fn reserve<'a>(
        &mut self,
        objects: impl Iterator<Item = (&'a Object, Access)> + Clone,
    ) -> Result<(), S::Error> {
        self.wait(objects).await
    }

    fn note_meeting(&self, place: Tag) {
        self.all.borrow_mut().meetings.note(place, self.io.now_ns());
    }

    fn has_met(&self, place: Tag) -> bool {
        self.all.borrow().meetings.is_recent(place, self.io.now_ns())
    }

    fn hand_on(&mut self) {
        if !self.has_lost_in_grant {
            self.give_up();
        }
    }

    fn lose(&mut self) -> bool {
        let (is_held, all) = (self.is_held(), self.all.borrow());
        let Some((was_in_grant, _)) =
            self.run.reserved.filter(|(_, before)| *before < all.foreign_records)
        else {
            return !is_held;
        };
        // A participant may lose to a commit that was under way when its grant began. It then runs once more
        // in that grant.
        let is_in_grant = all.held(self.arrival()).is_some_and(|ticket| ticket.grant.is_some());
        self.losses += u32::from(!is_in_grant || self.has_lost_in_grant);
        self.has_lost_in_grant |= was_in_grant;
        true
    }

    fn finish(mut self) {
        self.is_unfinished = false;
    }
}

impl<S: ReservationIo> Drop for FairReservation<S> {
    fn drop(&mut self) {
        self.give_up();
        if let Some(place) = self.place.filter(|_| self.is_unfinished) {
            self.io.keep_place(place);
        }
    }
}
