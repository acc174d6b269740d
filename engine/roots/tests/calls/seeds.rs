//! What a root gets from its seed: its random numbers, and the time at which it began.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use halfmoon::{App, Error};
use halfmoon_client::testing::ENGINE;
use halfmoon_roots::TAIL_LEASE_NS;
use halfmoon_wire::Incarnation;

use super::{Gate, TestEngine, keyed, returned, unkeyed};

/// What the attempts of functions have noted.
type Notes = Arc<Mutex<Vec<(&'static str, String)>>>;

/// The function `f` notes a UUID and the time. So do a function that it calls, and one that it spawns. Then
/// `f` waits at the gate. Its first attempt on each engine asks for another one.
fn noting(notes: &Notes, gate: &Gate) -> App {
    let noter = |name| {
        let notes = Arc::clone(notes);
        move |ctx: &mut halfmoon::Ctx, _: &[u8]| {
            let note = format!("{} at {}", ctx.uuid()?, ctx.now_ns()?);
            notes.lock().unwrap().push((name, note));
            Ok(Vec::new())
        }
    };

    let (note, gate) = (noter("f"), gate.clone());
    let app = App::new().function("called", noter("called")).function("spawned", noter("spawned"));
    app.function("f", move |ctx, input| {
        note(ctx, input)?;
        ctx.call("called", input)?;
        ctx.spawn("spawned", input)?;
        if ctx.attempt() == 1 {
            return Err(Error::retry("once more"));
        }
        gate.pass();
        Ok(Vec::new())
    })
}

/// The different UUIDs among the notes.
fn uuids(notes: &Notes) -> BTreeSet<String> {
    notes.lock().unwrap().iter().map(|(_, note)| note[..36].to_owned()).collect()
}

impl TestEngine {
    /// Waits until the engine has asked for the end of the log once more.
    pub(super) fn renew_lease(&mut self) {
        let until_ns = self.world.now_ns + TAIL_LEASE_NS;
        self.until("the time", |engine| engine.world.now_ns >= until_ns);
    }

    /// An engine in a cluster in which some node is too old for seeds.
    pub(super) fn beside_old_node(app: App) -> Self {
        let engine = Self::new(app);
        engine.world.log.borrow_mut().has_old_node = true;
        engine.replaced_by((ENGINE, Incarnation(2)))
    }
}

#[test]
fn a_later_call_with_the_same_key_has_other_random_numbers() {
    let notes = Notes::default();
    let mut engine = TestEngine::new(noting(&notes, &Gate::new_open()));
    for calls in 1..=2 {
        engine.result("f", "nightly", b"");
        engine.trim();
        engine.forget_results();
        assert_eq!(uuids(&notes).len(), 3 * calls, "{notes:?}");
    }
}

#[test]
fn an_heir_gets_the_same_numbers_and_times_whether_the_root_has_a_seed_or_not() {
    for has_seed in [true, false] {
        let (notes, gate) = (Notes::default(), Gate::default());
        let app = noting(&notes, &gate);
        let mut engine =
            if has_seed { TestEngine::new(app) } else { TestEngine::beside_old_node(app) };
        let _answer = engine.invoke(keyed("f", "key", b""));
        engine.until_at_gate(&gate, 1);
        engine.until("the spawned root", |engine| engine.inner.unfinished_of_cluster() == 1);

        engine.world.log.borrow_mut().has_old_node = false;
        engine.world.log.borrow_mut().clock_ns = 1 << 60;
        let mut heir = engine.replaced_by((ENGINE, Incarnation(3)));
        heir.world.log.borrow_mut().evict((ENGINE, Incarnation(2)), (ENGINE, Incarnation(3)));
        heir.until_at_gate(&gate, 2);
        gate.open();
        heir.until("the end", |heir| heir.inner.unfinished_of_cluster() == 0);

        let different: BTreeSet<_> = notes.lock().unwrap().iter().cloned().collect();
        assert_eq!(different.len(), 3, "{different:?}");
        assert_eq!(uuids(&notes).contains(UUID_OF_0_2_0), !has_seed, "{different:?}");
    }
}

/// The first UUID that release 0.2.0 gives to the function `f` under the key `key`.
const UUID_OF_0_2_0: &str = "d9da7e57-66f6-4258-a24a-5eb08093e423";

#[test]
fn a_call_on_an_idle_log_begins_at_the_time_of_the_sequencer_and_appends_nothing_for_that() {
    const CLOCK_NS: u64 = 1_800_000_000_000_000_000;
    let app = App::new().function("f", |ctx, _| Ok(ctx.now_ns()?.to_le_bytes().to_vec()));
    let mut engine = TestEngine::new(app);
    let end = engine.end_of_log();
    engine.world.log.borrow_mut().clock_ns = CLOCK_NS;
    engine.renew_lease();

    let outcome = engine.call(unkeyed("f", b""));
    let now_ns = u64::from_le_bytes(returned(&outcome).unwrap().try_into().unwrap());
    let clock_ns = engine.world.log.borrow().clock_ns;
    assert!((CLOCK_NS.max(clock_ns - TAIL_LEASE_NS)..=clock_ns).contains(&now_ns), "{now_ns}");
    assert_eq!(engine.end_of_log(), end);
}
