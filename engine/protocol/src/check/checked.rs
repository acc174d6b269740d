//! Programs whose writes are [checked](crate::checked), and programs whose roots begin
//! [unconfirmed](crate::fresh).

use super::program::Op::{
    Call, CallAndWrite, CallBoth, CallReadOnly, Delete, Fence, Now, Read, ReadMany, SideEffect,
    Transaction, Write,
};
use super::program::TransactionBody::{Increment, Overwrite, ReadBoth, TakeSeat};
use super::program::{Op, RootSpec, Scenario, root_id};
use super::scenarios::{A, B, S, U, X, at_tail, case, lagging, rivals, root};
use super::stage::When;
use crate::batch::Batching::{Off, Writes, WritesAndReads};

const DEPOSIT: &[Op] = &[Read(A), Write(A, 1)];
/// Writes an object, whatever it was.
const STRANGER: &[Op] = &[Write(A, 3)];

fn checked(name: &'static str, functions: &[&[Op]], roots: &[RootSpec]) -> Scenario {
    let mut scenario = case(name, functions, roots);
    scenario.tables.iter_mut().for_each(|table| table.checks_writes = table.is_in_log());
    Scenario { checks_writes: true, ..scenario }
}

/// The first function, which another engine takes over, beside the second one.
fn taken_over(name: &'static str, functions: &[&[Op]]) -> Scenario {
    checked(name, functions, &[root(0, false, &[When::AtOnce, When::Init(root_id(0))]), lagging(1)])
}

/// The first function, which begins unconfirmed once the second one has answered.
fn fresh(name: &'static str, keyed: bool, functions: &[&[Op]]) -> Scenario {
    let roots = [at_tail(1), root(0, keyed, &[When::After(0)])];
    Scenario { begins_unconfirmed: true, ..checked(name, functions, &roots) }
}

pub(super) fn scenarios() -> Vec<Scenario> {
    [plain(), with_callees(), with_more(), fresh_roots()].concat()
}

fn plain() -> Vec<Scenario> {
    let (two, three) = ([rivals(0), lagging(1)], [lagging(0), lagging(1), lagging(2)]);
    let later: &[Op] = &[Write(B, 1), ReadMany(A), Now, Write(A, 1), Read(A)];
    vec![
        checked("checked: two deposits", &[DEPOSIT, &[Read(A), Write(A, 2)]], &two).with_finish(),
        checked("checked: three deposits", &[DEPOSIT; 3], &three),
        checked("checked: large values", &[DEPOSIT, STRANGER], &two).large(),
        taken_over("checked: after a step", &[later, STRANGER]),
        taken_over("checked: two writes", &[&[Read(A), Write(A, 1), Write(A, 2)], STRANGER]),
        taken_over(
            "checked: an effect in between",
            &[&[Read(A), Write(B, 1), Write(A, 1)], STRANGER],
        ),
        taken_over(
            "checked: a read after the refusal",
            &[&[Read(A), Fence, Write(A, 1), Read(A), Write(A, 2)], STRANGER],
        ),
        taken_over(
            "checked: a log-free write in between",
            &[&[Read(A), Write(X, 1), Delete(A)], STRANGER],
        ),
        taken_over(
            "checked: a transaction writes what was read",
            &[
                &[Read(S), Transaction(Overwrite(S, 5)), Fence, Transaction(Overwrite(S, 6))],
                &[Write(S, 3)],
            ],
        ),
        taken_over(
            "checked: a write of what a transaction has read",
            &[
                &[Transaction(ReadBoth(U, S)), Write(S, 1), Transaction(Increment(U)), Write(U, 1)],
                &[Write(S, 3), Write(U, 7)],
            ],
        ),
    ]
}

fn with_callees() -> Vec<Scenario> {
    let (read, write): (&[Op], &[Op]) = (&[Read(A)], &[Write(A, 1)]);
    vec![
        taken_over("checked: a callee deposits", &[&[Call(2)], STRANGER, DEPOSIT]),
        taken_over("checked: a callee reads", &[&[Call(2), Write(A, 1)], STRANGER, read]),
        checked(
            "checked: rivals, and a callee reads",
            &[&[CallReadOnly(2), Write(A, 1)], STRANGER, read],
            &[rivals(0), lagging(1)],
        ),
        taken_over("checked: a callee writes", &[&[Read(A), Call(2)], STRANGER, write]),
        taken_over(
            "checked: a callee that has finished",
            &[&[Read(A), Call(2), Write(A, 2)], &[Write(B, 3)], write],
        )
        .with_finish(),
        taken_over(
            "checked: after a callee with an effect",
            &[
                &[Read(B), Call(2), Read(A), Write(A, 1)],
                &[Write(B, 3), Write(A, 3)],
                &[Write(U, 1)],
            ],
        ),
        taken_over(
            "checked: beside a callee",
            &[&[Read(A), CallAndWrite(2, A)], STRANGER, &[Write(B, 1)]],
        ),
        checked("checked: parallel callees", &[&[CallBoth(1, 2)], DEPOSIT, DEPOSIT], &[rivals(0)])
            .interrupted(4),
    ]
}

fn with_more() -> Vec<Scenario> {
    let two = [rivals(0), lagging(1)];
    let batch: &[Op] = &[Read(A), Write(A, 1), Read(B), Write(B, 1)];
    let ahead: &[Op] = &[Write(B, 1), Read(A), Write(A, 1)];
    let hot = [[Read(S), Write(S, 1)], [Read(S), Write(S, 2)], [Read(S), Write(S, 3)]];
    let once = |function| root(function, false, &[When::AtOnce]);
    let hot_roots = [root(0, true, &[When::AtOnce; 2]), once(1), once(2)];
    vec![
        checked("checked: batches", &[batch, STRANGER], &two).batched(&[Writes, Off]),
        checked("checked: batches that read ahead", &[ahead, STRANGER], &two)
            .batched(&[WritesAndReads, Off]),
        taken_over("checked: a checkpoint is due", &[&[Read(A), Write(A, 1), Read(A)], STRANGER])
            .checkpoints(1, 0)
            .interrupted(3),
        taken_over(
            "checked: a checkpoint after reading anew",
            &[&[Read(A), Write(A, 1), Fence, Read(A)], STRANGER],
        )
        .checkpoints(1, 2)
        .interrupted(3),
        checked(
            "checked: a deletion after a checkpoint",
            &[&[Read(A), Fence, Fence, Write(A, 1)], &[Write(A, 3), Delete(A)]],
            &[root(0, false, &[When::AtTail, When::Init(root_id(0))]), lagging(1)],
        )
        .checkpoints(2, 1)
        .interrupted(3),
        Scenario {
            on_engine: &[0, 2, 3],
            has_reservations: true,
            ..checked(
                "checked: commits follow each other",
                &[&hot[0], &hot[1], &hot[2]],
                &hot_roots,
            )
        }
        .interrupted(3),
    ]
}

fn fresh_roots() -> Vec<Scenario> {
    let seat: &[Op] = &[Write(S, 3), Write(U, 3), Delete(S)];
    vec![
        fresh("fresh: only a read", false, &[&[Read(A)], STRANGER]),
        fresh("fresh: a read under a key", true, &[&[Read(A)], STRANGER]),
        fresh(
            "fresh: a read decides a write",
            false,
            &[&[Read(A), Write(B, 1), Read(A)], STRANGER],
        ),
        fresh("fresh: a deposit", true, &[DEPOSIT, STRANGER]),
        fresh(
            "fresh: a log-free write",
            false,
            &[&[Read(B), Write(X, 1), Read(A)], &[Write(B, 3), Write(A, 3)]],
        ),
        fresh("fresh: a side effect", false, &[&[Read(A), SideEffect, Read(A)], STRANGER]),
        fresh("fresh: a callee reads", false, &[&[Call(2)], STRANGER, &[Read(A)]]),
        fresh("fresh: a transaction", true, &[&[Read(U), Transaction(TakeSeat(S))], seat]),
        fresh("fresh: a transaction without a key", false, &[&[Transaction(TakeSeat(S))], seat]),
        fresh("fresh: a batch", false, &[&[Read(A), Write(B, 1), Write(U, 1)], STRANGER])
            .batched(&[Writes]),
    ]
}
