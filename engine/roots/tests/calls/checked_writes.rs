//! Functions that read an object and write it back, without a transaction.

use halfmoon::{App, Ctx, Function, Result};
use halfmoon_wire::broken::assert_found;

use super::{Gate, TestEngine, keyed, returned};

const WAYS: [&str; 4] = ["deposit", "batched", "by_callee", "with_callee"];

fn balance(ctx: &mut Ctx) -> Result<u8> {
    Ok(ctx.read("t", "k")?.map_or(0, |value| value[0]))
}

fn write_back(ctx: &mut Ctx, new: &[u8]) -> Result<Vec<u8>> {
    ctx.write("t", "k", new).map(|()| new.to_vec())
}

/// Each function in [`WAYS`] adds one, and returns the sum. `with_callee` waits at the gate before it writes.
fn engine(gate: &Gate) -> TestEngine {
    let deposit =
        |ctx: &mut Ctx, _: &[u8]| balance(ctx).and_then(|old| write_back(ctx, &[old + 1]));
    let gate = gate.clone();
    let app = App::new()
        .table("t")
        .function("deposit", deposit)
        .function_with(Function::new("batched", deposit).batched())
        .function("by_callee", |ctx, _| Ok(ctx.call("deposit", "")?.to_vec()))
        .function("next", |_, old| Ok(vec![old[0] + 1]))
        .function("with_callee", move |ctx, _| {
            let old = balance(ctx)?;
            let new = ctx.call("next", [old])?;
            gate.pass();
            write_back(ctx, &new)
        });
    TestEngine::new(app)
}

#[test]
fn deposits_at_once_lose_nothing_and_do_not_fail() {
    let mut engine = engine(&Gate::new_open());
    let calls = (0..40).zip(WAYS.iter().cycle());
    let answers =
        Vec::from_iter(calls.map(|(key, way)| engine.invoke(keyed(way, &format!("{key}"), b""))));

    let mut sums = Vec::new();
    for answer in answers {
        let outcome = engine.answer(answer);
        sums.extend_from_slice(returned(&outcome).unwrap_or_else(|| panic!("{outcome:?}")));
    }
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=40));
}

#[test]
fn a_function_that_reads_anew_may_give_its_callee_another_input() {
    let gate = Gate::default();
    let mut engine = engine(&gate);
    let slow = engine.invoke(keyed("with_callee", "slow", b""));
    engine.until_at_gate(&gate, 1);
    assert_eq!(returned(&engine.call(keyed("deposit", "quick", b""))), Some(&[1][..]));

    gate.open();
    let outcome = engine.answer(slow);
    assert_eq!(returned(&outcome), Some(&[2][..]), "{outcome:?}");
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("WritesUnchecked", a_function_that_reads_anew_may_give_its_callee_another_input),
        ("StretchKept", a_function_that_reads_anew_may_give_its_callee_another_input),
    ]);
}
