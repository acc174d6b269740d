use halfmoon_wire::SeqNum;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::health::Fitness::{Fit, Stuck, Unfit};

use super::*;
use crate::Leases;

/// What has happened to the engines, each with the second at which it has.
#[derive(Default, PartialEq, Debug)]
struct Outcome {
    /// Each evicted engine, with its heirs.
    evictions: Vec<(u64, u32, Vec<u32>)>,
    stood_aside: Vec<(u64, u32)>,
}

/// Lets the engines 0 to 2 report for a minute. `tells` gets an engine and the second. An engine that is
/// evicted begins a new incarnation.
fn run(tells: impl Fn(u32, u64) -> Fitness) -> Outcome {
    let (mut leases, mut outcome) = (Leases::new(2 * CHECK_EVERY_NS, 0), Outcome::default());
    for (second, number) in (0..60).flat_map(|second| (0..3).map(move |number| (second, number))) {
        let lives = outcome.evictions.iter().filter(|(_, evicted, _)| *evicted == number).count();
        let (engine, incarnation) = (NodeId(number), Incarnation(lives as u64 + 1));
        let now_ns = second * CHECK_EVERY_NS;

        leases.note_connected(now_ns, engine, incarnation, SeqNum::ZERO).unwrap();
        if leases.note_fitness(now_ns, engine, incarnation, tells(number, second)) {
            outcome.stood_aside.push((second, number));
        }
        leases.note_report(now_ns, engine, incarnation, SeqNum(1), SeqNum(1)).unwrap();
        while let Some(evict) = leases.next_eviction(now_ns) {
            leases.note_evicted(&evict, SeqNum(1));
            let heirs = evict.heirs.iter().map(|(heir, _)| heir.0).collect();
            outcome.evictions.push((second, evict.engine.0, heirs));
        }
    }
    outcome
}

#[test]
fn a_stuck_engine_hands_its_roots_to_fit_ones_and_gets_more_time_each_time() {
    let outcome = run(|engine, _| [Stuck, Unfit, Fit][engine as usize]);
    assert_eq!(outcome.evictions, [6, 18, 40].map(|second| (second, 0, vec![2])));
}

#[test]
fn an_unfit_engine_stands_aside_until_it_is_fit_again() {
    let outcome =
        run(|engine, second| if engine == 1 && (10..30).contains(&second) { Unfit } else { Fit });
    let stood_aside = (12..30).map(|second| (second, 1)).collect();
    assert_eq!(outcome, Outcome { evictions: Vec::new(), stood_aside });
}

#[test]
fn a_shared_trouble_changes_nothing_whoever_notices_it_or_its_end_first() {
    for delays in 0..64_u64 {
        let lasts =
            |engine: u32| 10 + ((delays >> engine) & 1)..40 + ((delays >> (3 + engine)) & 1);
        let outcome =
            run(|engine, second| if lasts(engine).contains(&second) { Stuck } else { Fit });
        assert_eq!(outcome, Outcome::default(), "{delays:06b}");
    }
}

#[test]
fn each_planted_bug_is_found() {
    let alone: fn() = a_stuck_engine_hands_its_roots_to_fit_ones_and_gets_more_time_each_time;
    let shared: fn() = a_shared_trouble_changes_nothing_whoever_notices_it_or_its_end_first;
    assert_found(&[
        ("SlowEngineAlwaysEvicted", alone),
        ("UnfitEngineInherits", alone),
        ("SharedTroubleEvicts", shared),
    ]);
}
