//! Floods of some functions, in a seeded order, beside a function that has nothing to do with them.

use halfmoon_host::ids::RandomSource;

use super::*;
use crate::testing::name;

fn queued(id: u128) -> Queued {
    Queued { root: InstanceId(id), must_load: false }
}

/// Lets this many roots of a function arrive in one of the ways in which an engine gets roots.
fn flood(admission: &mut Admission, function: &FunctionName, way: u128, count: usize) {
    for root in (0..count as u128).map(queued) {
        match way {
            0 if admission.admit(function, 0, None).is_ok() => admission.take(Kind::Seat, function),
            1 => admission.queue(function.clone(), root),
            2 if admission.wakes(function) > 0 => admission.queue(function.clone(), root),
            // A root that rests for long gets a bed in any case.
            3 => (0..16).for_each(|_| admission.take(Kind::Bed, function)),
            _ => {}
        }
    }

    while let Some(next) = admission.next_queued(function) {
        admission
            .take(if matches!(next, Next::Run(_)) { Kind::Seat } else { Kind::Exit }, function);
        admission.unqueue(function, next);
    }
}

#[test]
fn no_function_keeps_another_one_out() {
    let (flooded, healthy) = (["a", "b", "c"].map(name), name("healthy"));
    for seed in 0..4 {
        let (random, mut admission) =
            (RandomSource::seeded([seed; 32]), Admission::new(AWAKE_MAX, Budget::new(1 << 30)));
        for _ in 0..24 {
            let [which, way, count] = [3, 4, 2 * SEATS as u128].map(|end| random.draw() % end);
            admission.is_pressed = count % 2 == 0;
            flood(&mut admission, &flooded[which as usize], way, count as usize);

            assert_eq!(admission.admit(&healthy, 0, None), Ok(()), "seed {seed}");
            assert_eq!(admission.wakes(&healthy), AWAKE_MAX, "seed {seed}");
            admission.queue(healthy.clone(), queued(1));
            assert_eq!(admission.next_queued(&healthy), Some(Next::Run(queued(1))));
            admission.unqueue(&healthy, Next::Run(queued(1)));
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    let test = no_function_keeps_another_one_out;
    broken::assert_found(&[("NoOwnBeds", test), ("QueuedTakesAnySeat", test)]);
}
