use std::cell::Cell;
use std::future::ready;
use std::pin::Pin;
use std::task::Context;

use super::*;

const A: Tag = Tag(1);
const B: Tag = Tag(2);
const STEPS: Tag = Tag(100);

/// An engine whose time stands still unless a test moves it, and the claims that it has made.
#[derive(Clone, Default)]
struct StillEngine {
    now_ns: Rc<Cell<u64>>,
    claims: Rc<RefCell<Vec<Vec<u8>>>>,
}

/// A future that is ready once the engine's time has reached `at_ns`.
struct Until {
    engine: StillEngine,
    at_ns: u64,
}

impl Future for Until {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if self.engine.now_ns.get() >= self.at_ns { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl ReservationIo for StillEngine {
    type Pause = ();

    fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    fn sleep_until(&self, at_ns: u64) -> impl Future<Output = ()> {
        Until { engine: self.clone(), at_ns }
    }

    fn pause(&self) {}

    fn claim(&self, claim: Vec<u8>) -> impl Future<Output = ()> {
        self.claims.borrow_mut().push(claim);
        ready(())
    }
}

/// Polls a future once.
fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Tries to reserve these objects.
fn reserve(reservation: &mut FairReservation<StillEngine>, objects: &[Tag]) -> Poll<()> {
    poll(pin!(reservation.reserve(objects.iter().copied().collect())))
}

#[test]
fn reservations_keep_their_rules_in_every_order_of_events() {
    assert_eq!(model::explore(), None);
}

#[test]
fn the_next_transaction_gets_the_objects_when_the_one_before_is_dropped() {
    let (engine, all) = (StillEngine::default(), Rc::<RefCell<Reservations>>::default());
    let reservation = || FairReservation::new(engine.clone(), Rc::clone(&all), STEPS);
    let (mut first, mut second) = (reservation(), reservation());

    assert!(reserve(&mut first, &[A, B]).is_ready());
    assert!(second.is_contended(B) && !first.is_contended(B));

    let mut wait = pin!(second.reserve(BTreeSet::from([B])));
    assert!(poll(wait.as_mut()).is_pending());
    drop(first);
    assert!(poll(wait.as_mut()).is_ready());
}

#[test]
fn a_slow_body_is_given_the_time_that_it_has_needed() {
    let (engine, all) = (StillEngine::default(), Rc::<RefCell<Reservations>>::default());
    let reservation = || FairReservation::new(engine.clone(), Rc::clone(&all), STEPS);
    let (mut slow, mut next) = (reservation(), reservation());

    slow.begin_run();
    engine.now_ns.set(10 * RESERVATION_MIN_NS);
    assert!(reserve(&mut slow, &[A]).is_ready());

    let mut wait = pin!(next.reserve(BTreeSet::from([A])));
    engine.now_ns.set(20 * RESERVATION_MIN_NS);
    assert!(poll(wait.as_mut()).is_pending(), "the slow body may take as long again");
    engine.now_ns.set(40 * RESERVATION_MIN_NS);
    assert!(poll(wait.as_mut()).is_ready(), "the slow body hangs, so its reservation is over");
}

#[test]
fn a_transaction_that_loses_to_another_engine_makes_that_engine_wait() {
    let (engine, all) = (StillEngine::default(), Rc::<RefCell<Reservations>>::default());
    let mut reservation = FairReservation::new(engine.clone(), all, STEPS);
    assert!(reserve(&mut reservation, &[A]).is_ready());
    for _ in 0..LOSSES_MAX {
        assert!(engine.claims.borrow().is_empty());
        reservation.lose();
        assert!(reserve(&mut reservation, &[A]).is_ready());
    }

    let claim = engine.claims.borrow_mut().pop().expect("the transaction has made a claim");
    let on_other_engine = Rc::<RefCell<Reservations>>::default();
    on_other_engine.borrow_mut().add_claim(&claim, 0).expect("the claim parses");
    let mut other =
        FairReservation::new(StillEngine::default(), Rc::clone(&on_other_engine), Tag(101));
    let mut wait = pin!(other.reserve(BTreeSet::from([A])));
    assert!(poll(wait.as_mut()).is_pending());

    on_other_engine.borrow_mut().end_claims(STEPS, 0);
    assert!(poll(wait.as_mut()).is_ready());
    assert!(!on_other_engine.borrow().has_claims());
}

#[test]
fn a_claim_that_does_not_parse_changes_nothing() {
    let mut all = Reservations::default();
    assert!(all.add_claim(b"nonsense", 0).is_err());
    assert!(!all.has_claims());
}
