//! Crashes an attempt after each of its operations. Then another root reads and writes, and a second attempt
//! runs to its end. Further tests count what every operation appends.

use std::rc::Rc;

use super::explore::{Explorer, make_stage};
use super::program::Op::{
    Call, CallBoth, CallReadOnly, Fence, Read, SideEffect, Transaction, Write,
};
use super::program::TransactionBody::{CopyTo, Increment, ReadBoth};
use super::program::{Op, Scenario};
use super::scenarios::{A, B, P, Q, S, U, X, Z, case, root};
use super::stage::{Stage, When};
use super::world::Counts;

/// Makes up to `limit` moves, but only of the strands for which `may_run` is true. Returns the number of
/// moves.
fn run(stage: &Stage, limit: usize, may_run: impl Fn(usize) -> bool) -> usize {
    for made in 0..limit {
        let next = stage.moves().into_iter().find(|chosen| chosen.strand().is_some_and(&may_run));
        let Some(next) = next else { return made };
        stage.make_move(next);
    }
    limit
}

/// Crashes the first attempt of a root after each of its operations. Then the other root runs, and then the
/// second attempt.
///
/// Strands 0 and 1 are the two attempts, and strand 2 is the other root. The strands of callees come after
/// them.
fn crash_everywhere(program: &Scenario) {
    let mut program = program.clone();
    program.roots.truncate(2);
    program.roots[0].attempts = vec![When::AtTail, When::AtTail];
    program.roots[1].attempts = vec![When::AtTail];
    let scenario = Rc::new(program);
    let mut crashes = 0;

    // The appends that the attempt has sent in the background are either lost or delivered.
    for (limit, are_delivered) in (0..100).flat_map(|limit| [(limit, false), (limit, true)]) {
        let stage = make_stage(&scenario);
        let mut explorer = Explorer::new(&scenario);

        let made = run(&stage, limit, |strand| strand == 0 || strand > 2);
        let count = stage.strands();
        for strand in (0..count).filter(|strand| *strand == 0 || *strand > 2) {
            stage.crash(strand, are_delivered);
        }

        run(&stage, usize::MAX, |strand| strand == 2);
        run(&stage, usize::MAX, |strand| strand != 2);

        let verdict = explorer.check(&stage, true);
        assert_eq!(verdict, Ok(()), "{}, crash after {made} operations", scenario.name);
        // The attempt has ended before it could crash, so there are no later crashes.
        if made < limit {
            break;
        }
        crashes += 1;
    }

    assert!((4..200).contains(&crashes), "{} was crashed {crashes} times", scenario.name);
}

/// Programs of two roots, which run the functions 0 and 1. `scenarios.rs` says which protocol each object
/// has.
fn programs() -> Vec<Scenario> {
    let attempts = [root(0, true, &[]), root(1, false, &[])];
    let program = |name, functions: &[&[Op]]| case(name, functions, &attempts);
    vec![
        program(
            "read",
            &[
                &[Read(A), Write(B, 1), Read(B), Write(A, 2), Read(A)],
                &[Read(B), Write(A, 3), Read(A)],
            ],
        ),
        program(
            "read, large",
            &[&[Read(A), Write(B, 1), Read(B), Write(A, 2)], &[Read(B), Write(A, 3)]],
        )
        .large(),
        program(
            "write",
            &[&[Write(X, 1), Write(X, 2), Read(X), Write(Z, 3)], &[Read(X), Write(X, 4), Read(Z)]],
        ),
        program(
            "mixed",
            &[&[Write(X, 1), Read(A), Write(A, 2), Read(X)], &[Read(X), Write(A, 4), Write(X, 5)]],
        ),
        program(
            "calls",
            &[
                &[Read(A), Call(2), Read(B)],
                &[Read(B), Write(A, 3)],
                &[Write(B, 1), Read(A), Write(X, 2)],
            ],
        )
        .with_finish(),
        program(
            "parallel",
            &[
                &[CallBoth(2, 3), Read(B)],
                &[Read(B), Write(A, 3)],
                &[Write(B, 1)],
                &[Read(A), Write(X, 2)],
            ],
        )
        .with_finish(),
        program(
            "boki",
            &[
                &[Read(P), Write(P, 1), Call(2), Read(P)],
                &[Read(P), Write(P, 3)],
                &[Write(Q, 1), Read(P)],
            ],
        )
        .boki(),
        program(
            "transaction",
            &[
                &[Transaction(Increment(S)), Transaction(CopyTo(S, U)), Read(U)],
                &[Read(S), Transaction(Increment(S))],
            ],
        ),
        program(
            "side effect",
            &[&[SideEffect, Write(A, 1), SideEffect, Write(X, 2)], &[Read(A), Read(X)]],
        ),
    ]
}

#[test]
fn a_crash_after_any_operation_changes_no_result() {
    for program in programs() {
        crash_everywhere(&program);
    }
}

#[test]
fn two_crashes_change_no_result() {
    for mut program in programs() {
        program.roots[0].keyed = true;
        // The first attempt crashes, then the second one. The other root runs with the third one.
        for first in 0..40 {
            let scenario = Rc::new({
                let mut program = program.clone();
                program.roots[0].attempts = vec![When::AtTail; 3];
                program.roots[1].attempts = vec![When::AtTail];
                program
            });

            // The first attempt is strand 0, and its callees come after all attempts.
            let stage = make_stage(&scenario);
            let attempts = stage.strands();
            let made = run(&stage, first, |strand| strand == 0 || strand >= attempts);
            let after_first = stage.strands();
            for strand in (0..after_first).filter(|strand| *strand == 0 || *strand >= attempts) {
                stage.crash(strand, false);
            }

            // The second attempt is strand 1, and its callees come after those of the first one.
            run(&stage, first / 2, |strand| strand == 1 || strand >= after_first);
            let after_second = stage.strands();
            for strand in (0..after_second).filter(|strand| *strand == 1 || *strand >= after_first)
            {
                stage.crash(strand, true);
            }

            run(&stage, usize::MAX, |_| true);
            let verdict = Explorer::new(&scenario).check(&stage, true);
            assert_eq!(verdict, Ok(()), "{}, crashes after {made}", scenario.name);
        }
    }
}

/// Runs the first of these functions, and counts the records that it and its callees append. `keyed` says
/// whether the root has an idempotency key. `change` adjusts the scenario before it runs.
fn appended(functions: &[&[Op]], keyed: bool, change: fn(Scenario) -> Scenario) -> Counts {
    let program = case("alone", functions, &[root(0, keyed, &[When::AtTail])]);
    let scenario = Rc::new(change(program.with_finish()));
    let stage = make_stage(&scenario);
    run(&stage, usize::MAX, |_| true);
    let verdict = Explorer::new(&scenario).check(&stage, true);
    assert_eq!(verdict, Ok(()));
    stage.0.borrow().world.counts
}

/// Counts the records that a function appends under Halfmoon's own protocols. The function may call function
/// 1, which reads `A`, and function 2, which writes `B`.
fn appended_by(ops: &[Op]) -> Counts {
    appended(&[ops, &[Read(A)], &[Write(B, 1)]], false, |program| program)
}

/// No record of any kind.
const NONE: Counts = Counts { init: 0, steps: 0, fences: 0, finish: 0, checkpoints: 0 };

#[test]
fn a_read_only_workflow_under_halfmoon_read_appends_nothing() {
    assert_eq!(
        appended_by(&[Read(A), Read(B), CallReadOnly(1), Read(A), Transaction(ReadBoth(S, U))]),
        NONE
    );
}

#[test]
fn halfmoon_read_appends_once_per_write_and_never_per_read() {
    let counts = Counts { steps: 1, finish: 1, ..NONE };
    assert_eq!(
        appended_by(&[Read(A), Write(A, 1), Read(A), Read(B)]),
        counts,
        "the first step has the Init"
    );
    assert_eq!(
        appended_by(&[Write(A, 1), Write(B, 1), Write(A, 2)]),
        Counts { steps: 3, ..counts }
    );
}

#[test]
fn halfmoon_write_appends_once_per_read_and_never_per_write() {
    let counts = Counts { init: 1, finish: 1, ..NONE };
    assert_eq!(
        appended_by(&[Write(X, 1), Write(X, 2), Write(X, 3)]),
        counts,
        "the writes wait for an Init"
    );
    assert_eq!(
        appended_by(&[Read(X), Write(X, 1), Read(X)]),
        Counts { init: 0, steps: 2, ..counts }
    );
}

#[test]
fn sequential_order_costs_a_fence_per_further_object_and_relaxed_order_costs_none() {
    let ops: &[Op] = &[Write(X, 1), Write(Z, 2), Read(A)];
    let counts = Counts { init: 1, fences: 2, finish: 1, ..NONE };
    assert_eq!(appended_by(ops), counts);
    assert_eq!(appended(&[ops], false, Scenario::relaxed), Counts { fences: 0, ..counts });
    assert_eq!(appended_by(&[Write(X, 1), Fence, Read(A)]), Counts { fences: 1, ..counts });
}

#[test]
fn a_call_appends_nothing_on_the_reply_path() {
    // The Init, the Finish of the root and that of its callee are appended in the background.
    assert_eq!(appended_by(&[Call(2)]), Counts { init: 1, steps: 1, finish: 2, ..NONE });
    assert_eq!(appended_by(&[Write(A, 1), Call(2)]), Counts { steps: 2, finish: 2, ..NONE });
    assert_eq!(appended_by(&[Write(A, 1), Call(1)]), Counts { steps: 1, finish: 1, ..NONE });
}

#[test]
fn a_log_free_root_with_a_key_appends_init_and_finish() {
    let counts = appended(&[&[Read(A)]], true, |program| program);
    assert_eq!(counts, Counts { init: 1, finish: 1, ..NONE });
}

#[test]
fn a_transaction_appends_once_however_many_objects() {
    assert_eq!(appended_by(&[Transaction(CopyTo(S, U))]), Counts { steps: 1, finish: 1, ..NONE });
}

#[test]
fn boki_appends_per_read_write_and_call_as_published() {
    let boki = |functions: &[&[Op]]| appended(functions, false, Scenario::boki);
    let root_alone = Counts { init: 1, finish: 1, ..NONE };
    assert_eq!(boki(&[&[]]), root_alone);
    assert_eq!(boki(&[&[Read(P)]]), Counts { steps: 1, ..root_alone });
    assert_eq!(boki(&[&[Write(P, 1)]]), Counts { steps: 2, ..root_alone });
    // The caller logs a step before the call and one after it, the callee its start and its finish.
    assert_eq!(boki(&[&[Call(1)], &[]]), Counts { steps: 3, finish: 2, ..root_alone });
}

#[test]
fn unlogged_appends_nothing() {
    let unlogged = |program: Scenario| {
        let mut program = Scenario { mode: crate::Mode::Unlogged, ..program };
        program.tables.iter_mut().for_each(|table| {
            table.protocol = crate::Protocol::Unlogged;
            table.transactional = false;
        });
        program
    };
    let ops: &[Op] = &[Read(A), Write(A, 1), Call(1), SideEffect, Fence, Read(A)];
    assert_eq!(appended(&[ops, &[Write(B, 1)]], true, unlogged), NONE);
}
