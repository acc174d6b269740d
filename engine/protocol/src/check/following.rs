//! Programs whose commits [follow](crate::following) each other, and the judge of what their bodies see.
//!
//! Some attempts run on *the engine*. They share one list of pending commits, and their index shows the whole
//! log. Their commits reach the log in any order, as they do if the sequencer puts one off. Each other
//! attempt is alone on an engine.

use super::program::Op::{Delete, Fence, Read, Transaction, Write};
use super::program::TransactionBody::{
    self, CopyTo, Increment, IncrementAmongMany, Mark, ReadBoth, Stamp, TakeSeat, ThroughCallee,
    Transfer, WriteSkew,
};
use super::program::{Observed, Op, RootSpec, Scenario, root_id};
use super::scenarios::{A, S, U, case, root};
use super::stage::When::{self, AtOnce, AtTail};

/// The values of `S` and `U`.
type State = [u32; 2];

/// What a transaction makes of a state. `None`: the judge does not know this body.
#[expect(clippy::wildcard_enum_match_arm, reason = "these scenarios have no other operations")]
fn after(op: Op, [s, u]: State) -> Option<State> {
    Some(match op {
        Transaction(Increment(S) | IncrementAmongMany(S)) => [s + 1, u],
        Transaction(Transfer) => [s + 1, u + 1],
        Transaction(CopyTo(S, U)) => [s, s + 5],
        Transaction(WriteSkew(S, U, S)) if s + u == 0 => [1, u],
        Transaction(WriteSkew(S, U, U)) if s + u == 0 => [s, 1],
        Transaction(TakeSeat(S)) if s == 0 => [1, u],
        Transaction(WriteSkew(..) | TakeSeat(_) | ReadBoth(..)) => [s, u],
        Write(S, value) => [value, u],
        _ => return None,
    })
}

/// Whether some of these operations, in some order, lead to a state that has what a body has read.
fn is_reached(state: State, ops: &[Op], read: &[Observed]) -> bool {
    let has = |one: &Observed| one.is_write || state[usize::from(one.object == U)] == one.value;
    read.iter().all(has)
        || (0..ops.len()).any(|index| {
            let rest = [&ops[..index], &ops[index + 1..]].concat();
            after(ops[index], state).is_none_or(|next| is_reached(next, &rest, read))
        })
}

/// Whether a run of a body has seen a state of some serial order, even if that run is lost.
pub(super) fn is_serial(scenario: &Scenario, observed: &[Observed]) -> bool {
    let first_ops: Vec<_> =
        scenario.roots.iter().map(|it| scenario.functions[usize::from(it.function)][0]).collect();
    is_reached([0, 0], &first_ops, observed)
}

/// A program with a root for each function. `on_engine` has the numbers of attempts, counted over all roots.
fn following(
    name: &'static str,
    roots: &[(&[Op], &[When])],
    on_engine: &'static [usize],
) -> Scenario {
    let functions: Vec<_> = roots.iter().map(|(ops, _)| *ops).collect();
    let specs: Vec<RootSpec> =
        (0..).zip(roots).map(|(index, (_, when))| root(index, when.len() > 1, when)).collect();
    Scenario { on_engine, has_reservations: true, ..case(name, &functions, &specs) }
}

/// The same for roots with one attempt, which is one transaction.
fn simple(name: &'static str, bodies: &[TransactionBody], on_engine: &'static [usize]) -> Scenario {
    let functions: Vec<_> = bodies.iter().map(|body| [Transaction(*body)]).collect();
    following(
        name,
        &Vec::from_iter(functions.iter().map(|ops| (&ops[..], &[AtOnce][..]))),
        on_engine,
    )
}

/// A body reads one object before it waits for the other one (T10).
fn moving() -> Scenario {
    Scenario { uncontended: Some(S), ..simple("following: a run moves", &[Transfer; 3], &[0, 1]) }
}

/// First runs that wait at their reads, and move (T11).
pub(super) fn wide_scenarios() -> Vec<Scenario> {
    let (once, twice): (&[When], &[When]) = (&[AtOnce], &[AtOnce, AtOnce]);
    let heir: &[When] = &[AtOnce, When::Init(root_id(0))];
    let (add, transfer): (&[Op], &[Op]) = (&[Transaction(Increment(S))], &[Transaction(Transfer)]);
    let (seat, stamp): (Op, &[Op]) = (Transaction(TakeSeat(S)), &[Transaction(Stamp)]);
    let cancelled = |scenario| Scenario { cancel: Some(0), ..scenario };
    let all = [
        simple("wide: transfers", &[Transfer; 3], &[0, 1]),
        simple("wide: write skew", &[S, S, U].map(|it| WriteSkew(S, U, it)), &[0, 1]),
        cancelled(simple("wide: a cancel", &[Transfer, ReadBoth(S, U)], &[0, 1])),
        following("wide: a rival", &[(add, twice), (add, once)], &[0, 2]),
        // One attempt finds the seat taken where the root has begun, and the other one finds it free.
        following(
            "wide: a rival has nothing to write",
            &[(&[Fence, seat], heir), (&[Write(S, 5), Delete(S)], once)],
            &[0],
        ),
        following("wide: times", &[(stamp, heir), (stamp, once)], &[0, 2]),
        following(
            "wide: a checkpoint",
            &[(&[transfer[0], Write(A, 1), Read(S)], heir), (add, once), (&[Write(U, 7)], once)],
            &[0, 2],
        )
        .checkpoints(1, 1)
        .interrupted(2),
    ];
    all.into_iter().map(|scenario| Scenario { is_wide: true, ..scenario }).collect()
}

pub(super) fn scenarios() -> Vec<Scenario> {
    let (once, twice): (&[When], &[When]) = (&[AtOnce], &[AtOnce, AtOnce]);
    let (add, heir): (&[Op], &[When]) =
        (&[Transaction(Increment(S))], &[AtOnce, When::Init(root_id(0))]);
    let cancelled = |scenario| Scenario { cancel: Some(0), ..scenario };
    let mut callee = following(
        "following: through a callee",
        &[(&[Transaction(ThroughCallee(U, 2))], once), (add, once)],
        &[0, 1],
    );
    callee.functions.push(vec![Read(S), Write(S, 1)]);
    let book: &[Op] = &[Write(S, 1), Transaction(Mark(S, 9)), Transaction(Mark(S, 8))];
    let marks = [7, 6].map(|index| [Transaction(Mark(S, index))]);
    vec![
        simple("following: transfers", &[Transfer; 3], &[0, 1, 2]),
        simple("following: write skew", &[S, S, U].map(|it| WriteSkew(S, U, it)), &[0, 1]),
        simple(
            "following: another engine",
            &[Increment(S), IncrementAmongMany(S), Increment(S)],
            &[0, 1],
        ),
        cancelled(simple(
            "following: a cancel",
            &[Increment(S), CopyTo(S, U), Transfer],
            &[0, 1, 2],
        ))
        .interrupted(5),
        cancelled(simple("following: nothing to write", &[TakeSeat(S); 2], &[0, 1])),
        Scenario {
            roots: vec![root(0, false, once), root(1, false, &[AtTail])],
            ..cancelled(simple("following: a reader", &[Transfer, ReadBoth(S, U)], &[0, 1]))
        },
        following(
            "following: a plain write",
            &[(add, once), (add, once), (&[Write(S, 7)], once)],
            &[0, 1, 2],
        ),
        following("following: a rival", &[(add, twice), (add, once)], &[0, 2]),
        following(
            "following: rivals on one engine",
            &[(add, twice), (&[Transaction(Transfer)], once)],
            &[0, 1, 2],
        ),
        following("following: large values", &[(add, twice), (add, once)], &[0, 1, 2])
            .large()
            .interrupted(3),
        following(
            "following: times",
            &[(&[Transaction(Stamp)], heir), (&[Transaction(Stamp)], once)],
            &[0, 2],
        ),
        following(
            "following: a checkpoint",
            &[(&[add[0], Write(A, 1), Read(S)], heir), (add, once)],
            &[0, 2],
        )
        .checkpoints(1, 1)
        .interrupted(3),
        following(
            "following: patches",
            &[
                (&book[..1], once),
                (&book[1..], &[When::AtTailAfter(0)]),
                (&marks.concat(), &[When::AtTailAfter(0)]),
            ],
            &[0, 1, 2],
        )
        .with_books(),
        callee,
        moving(),
    ]
}
