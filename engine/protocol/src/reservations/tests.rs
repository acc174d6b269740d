use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Context;

use halfmoon_wire::{Epoch, LocalId, NewRecord, Origin, SeqNum, TagPlace};

use super::*;

const STEPS: Tag = Tag(100);

/// An engine whose time stands still unless a test moves it.
#[derive(Clone)]
struct StillEngine {
    node: NodeId,
    all: Rc<RefCell<Reservations>>,
    now_ns: Rc<Cell<u64>>,
    /// The records that it has posted.
    records: Rc<RefCell<Vec<ClaimRecord>>>,
    place: Rc<Cell<Option<Place>>>,
}

type Transaction = FairReservation<StillEngine>;

impl ReservationIo for StillEngine {
    type Pause = ();
    type Error = ();

    fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    fn sleep_until(&self, at_ns: u64) -> impl Future<Output = ()> {
        std::future::poll_fn(
            move |_| if self.now_ns() >= at_ns { Poll::Ready(()) } else { Poll::Pending },
        )
    }

    fn pause(&self, _: &Object, _: Option<Line>) {}

    fn check_pause(&self, (): &(), _: u64) -> Result<(), ()> {
        Ok(())
    }

    fn post(&self, record: ClaimRecord) {
        self.records.borrow_mut().push(record);
    }

    fn keep_place(&self, place: Place) {
        self.place.set(Some(place));
    }

    fn take_place(&self, steps: Tag) -> Option<Place> {
        self.place.take().filter(|place| place.steps == steps)
    }
}

impl StillEngine {
    fn new(node: u32) -> Self {
        let (node, (now_ns, records, place)) = (NodeId(node), Default::default());
        Self {
            node,
            all: Rc::new(Reservations::new(node, Incarnation(1)).into()),
            now_ns,
            records,
            place,
        }
    }

    fn transaction(&self) -> Transaction {
        FairReservation::new(self.clone(), Rc::clone(&self.all), STEPS)
    }

    /// Applies a record of the engine `from`.
    fn apply(&self, from: u32, tags: &[Tag], payload: &[u8]) -> Result<(), DecodeError> {
        let origin =
            Origin { engine: NodeId(from), incarnation: Incarnation(1), local: LocalId(1) };
        let tags = &Vec::from_iter(tags.iter().map(|tag| TagPlace::new(*tag, 0)));
        let (seq, epoch, kind, mut bytes) = (SeqNum(1), Epoch(1), RecordKind::Data, Vec::new());
        NewRecord { seq, epoch, time_ns: 0, origin, horizon: seq, kind, tags, payload }
            .encode(&mut bytes);
        let applied = self.all.borrow_mut().apply(RecordRef::parse(&bytes)?, self.now_ns());
        self.records.borrow_mut().extend(self.all.borrow_mut().take_records());
        applied
    }

    /// A transaction that has lost twice to another engine, and waits for a grant.
    fn loser(&self) -> Transaction {
        let mut loser = self.transaction();
        while reserve(&mut loser, b"a") {
            loser.begin_run();
            self.apply(9, &[object(b'a').tag()], b"").unwrap();
            assert!(loser.lose());
        }
        loser
    }
}

/// Lets all engines apply what they have posted.
fn exchange(engines: &[&StillEngine]) {
    while let Some(from) = engines.iter().find(|engine| !engine.records.borrow().is_empty()) {
        for ClaimRecord { tags, payload } in from.records.take() {
            engines.iter().for_each(|engine| engine.apply(from.node.0, &tags, &payload).unwrap());
        }
    }
}

fn object(key: u8) -> Object {
    Object { table: "t".into(), key: [key].into() }
}

fn is_ready<F: Future>(future: Pin<&mut F>) -> bool {
    future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

/// Asks for the objects with these keys. Those with a capital letter are only read. Returns whether they are
/// reserved at once. Otherwise, the request stays.
fn reserve(transaction: &mut Transaction, keys: &[u8]) -> bool {
    let access = |key: &u8| if key.is_ascii_uppercase() { Access::Read } else { Access::Change };
    let objects = Vec::from_iter(keys.iter().map(|key| object(key.to_ascii_lowercase())));
    is_ready(pin!(transaction.reserve(objects.iter().zip(keys.iter().map(access)))))
}

#[test]
fn reservations_keep_their_rules_in_every_order_of_events() {
    assert_eq!(model::explore(), None);
}

#[test]
fn the_next_transaction_gets_the_objects_when_the_one_before_hands_them_on() {
    let engine = StillEngine::new(1);
    let (mut first, mut second) = (engine.transaction(), engine.transaction());
    assert!(reserve(&mut first, b"ab") && !first.is_awaited());
    assert!(
        second.is_contended(object(b'b').tag(), Access::Change)
            && !first.is_contended(object(b'b').tag(), Access::Change)
    );

    assert!(!reserve(&mut second, b"b") && first.is_awaited());
    first.hand_on();
    assert!(second.is_held() && !first.is_held());
}

#[test]
fn a_slow_body_is_given_the_time_that_it_has_needed() {
    let engine = StillEngine::new(1);
    let (mut slow, mut next) = (engine.transaction(), engine.transaction());
    slow.begin_run();
    engine.now_ns.set(10 * RESERVATION_MIN_NS);
    assert!(reserve(&mut slow, b"a"));

    let objects = [object(b'a')];
    let mut wait = pin!(next.reserve(objects.iter().map(|it| (it, Access::Change))));
    engine.now_ns.set(20 * RESERVATION_MIN_NS);
    assert!(!is_ready(wait.as_mut()), "the slow body may take as long again");
    engine.now_ns.set(40 * RESERVATION_MIN_NS);
    assert!(is_ready(wait.as_mut()), "the slow body hangs, so its reservation is over");
}

#[test]
fn a_new_attempt_keeps_the_place_of_its_transaction() {
    let engine = StillEngine::new(1);
    let [mut holder, mut early, mut late, mut again] = [(); 4].map(|()| engine.transaction());
    assert!(reserve(&mut holder, b"a") && !reserve(&mut early, b"a") && !reserve(&mut late, b"a"));
    drop(early);
    assert!(!reserve(&mut again, b"a"));
    holder.finish();
    assert!(again.is_held());
}

#[test]
fn engines_get_grants_and_a_grant_serves_those_who_wait_when_it_begins() {
    let (one, other) = (StillEngine::new(1), StillEngine::new(2));
    let (mut loser, mut in_time, mut late) = (one.loser(), one.transaction(), one.transaction());
    assert!(!reserve(&mut in_time, b"ab"));
    exchange(&[&one, &other]);

    let mut elsewhere = other.transaction();
    assert!(
        elsewhere.is_contended(object(b'a').tag(), Access::Change)
            && !reserve(&mut elsewhere, b"a")
    );
    exchange(&[&one, &other]);
    assert!(!reserve(&mut late, b"a"));
    for next in [&mut loser, &mut in_time, &mut elsewhere, &mut late] {
        assert!(next.is_held());
        assert_eq!(one.all.borrow().ends.len() + other.all.borrow().ends.len(), 1);
        next.hand_on();
        exchange(&[&one, &other]);
    }
    assert!(!elsewhere.is_contended(object(b'a').tag(), Access::Change), "no claim is left");
    assert!(one.apply(2, &[tag::claims()], b"nonsense").is_err());
}

#[test]
fn a_participant_that_has_lost_keeps_its_grant_until_it_has_committed() {
    let engine = StillEngine::new(1);
    let mut loser = engine.loser();
    exchange(&[&engine]);
    loser.begin_run();
    engine.apply(9, &[object(b'a').tag()], b"").unwrap();
    assert!(loser.lose() && reserve(&mut loser, b"a"));

    loser.hand_on();
    assert!(loser.is_held() && engine.records.borrow().is_empty());
    loser.finish();
    assert_eq!(engine.records.borrow().len(), 1);
}

#[test]
fn the_grant_of_another_engine_lasts_while_that_commits() {
    let (dying, other) = (StillEngine::new(1), StillEngine::new(2));
    let (_loser, mut waiting) = (dying.loser(), other.transaction());
    exchange(&[&dying, &other]);
    for _ in 0..10 {
        other.now_ns.update(|ns| ns + RESERVATION_MIN_NS / 2);
        other.apply(1, &[object(b'a').tag()], b"").unwrap();
        waiting.begin_run();
        assert!(!reserve(&mut waiting, b"a"));
        exchange(&[&other]);
    }
    other.now_ns.update(|ns| ns + RESERVATION_MIN_NS);
    waiting.begin_run();
    assert!(reserve(&mut waiting, b"a"));
}

#[test]
fn readers_share_an_object_and_a_writer_is_not_overtaken() {
    let engine = StillEngine::new(1);
    let [mut hot, mut next, mut quiet, mut writer, mut late] =
        [(); 5].map(|()| engine.transaction());
    assert!(reserve(&mut hot, b"Ta") && !reserve(&mut next, b"Ta"));
    assert!(!quiet.is_contended(object(b't').tag(), Access::Read) && reserve(&mut quiet, b"Tb"));

    assert!(!reserve(&mut writer, b"t") && !reserve(&mut late, b"Tc"));
    [hot, quiet].into_iter().for_each(Transaction::finish);
    assert!(next.is_held() && !writer.is_held());
    next.finish();
    assert!(writer.is_held() && !late.is_held());
    writer.finish();
    assert!(late.is_held());
}

#[test]
fn a_reader_that_comes_to_write_waits_for_the_other_readers() {
    let engine = StillEngine::new(1);
    let [mut one, mut other] = [(); 2].map(|()| engine.transaction());
    assert!(reserve(&mut one, b"A") && reserve(&mut other, b"A"));
    assert!(!reserve(&mut other, b"a") && reserve(&mut one, b"A") && !other.is_held());
    one.finish();
    assert!(other.is_held());
}

#[test]
fn a_grant_holds_up_no_reader_of_what_it_only_reads() {
    let (one, other) = (StillEngine::new(1), StillEngine::new(2));
    let mut loser = one.loser();
    assert!(!reserve(&mut loser, b"Ta"));
    exchange(&[&one, &other]);
    assert!(loser.is_held() && reserve(&mut other.transaction(), b"Tb"));
}

#[test]
fn each_claim_parses_however_many_objects_the_runs_have_had() {
    let (engine, key) = (StillEngine::new(1), |number: usize| number.to_le_bytes().to_vec());
    let many =
        (0..2 * RESERVATION_OBJECTS_MAX).map(|it| Object { key: key(it).into(), ..object(0) });
    let (many, mut loser) = (Vec::from_iter(many), engine.transaction());
    while is_ready(pin!(loser.reserve(many.iter().map(|it| (it, Access::Change))))) {
        loser.begin_run();
        engine.apply(9, &[many[0].tag()], b"").unwrap();
        assert!(loser.lose());
    }
    exchange(&[&engine]);
    assert!(loser.is_held());
}

#[test]
fn the_pace_of_a_line_is_known_after_a_few_transactions_and_one_pause_hardly_changes_it() {
    let engine = StillEngine::new(1);
    let mut all = Vec::from_iter((0..9).map(|_| engine.transaction()));
    all.iter_mut().for_each(|it| _ = reserve(it, b"a"));
    let lines = [10, 10, 10, 10, 10, 100_000].map(|took_ns| {
        engine.now_ns.update(|ns| ns + took_ns);
        all.remove(0).finish();
        engine.all.borrow().line(object(b'a').tag(), Access::Change)
    });
    assert_eq!(lines[3..5], [None, Some(Line { waiting: 3, each_ns: 10 })]);
    assert_eq!(lines[5], Some(Line { waiting: 2, each_ns: 13 }));
}

#[test]
fn each_planted_bug_is_found() {
    halfmoon_wire::broken::assert_found(&[
        ("AttemptLosesPlace", a_new_attempt_keeps_the_place_of_its_transaction),
        ("ReadersClash", readers_share_an_object_and_a_writer_is_not_overtaken),
        ("ClaimTooLong", each_claim_parses_however_many_objects_the_runs_have_had),
    ]);
}
