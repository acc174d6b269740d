//! Transactions with thousands of objects.

use halfmoon::{App, Ctx, Function, Result, Table};
use halfmoon_client::testing::ENGINE;
use halfmoon_wire::Incarnation;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::limits::{INLINE_MAX_BYTES, SHORT_MAX_BYTES, TXN_WRITES_MAX, narrow};
use halfmoon_wire::payload::Body;

use super::{Gate, TestEngine, keyed, returned};

fn keys(input: &[u8]) -> Vec<[u8; 4]> {
    let count: u32 = str::from_utf8(input).unwrap().parse().unwrap();
    (0..count).map(u32::to_be_bytes).collect()
}

fn number(value: Option<&[u8]>) -> u8 {
    value.map_or(0, |value| value[0])
}

/// Adds one to so many objects, which all have the same number. Returns the new one.
fn add(ctx: &mut Ctx, input: &[u8], before_commit: &Gate) -> Result<Vec<u8>> {
    let keys = keys(input);
    ctx.transaction(|txn| {
        let old = txn.read_many("t", &keys)?;
        let new = number(old[0].as_deref()) + 1;
        assert!(old.iter().all(|old| number(old.as_deref()) == new - 1));
        keys.iter().try_for_each(|key| txn.write("t", key, [new]))?;
        txn.read("t", "waits for the writes")?;
        before_commit.pass();
        Ok(vec![new])
    })
}

fn app(before_commit: &Gate) -> App {
    let gate = before_commit.clone();
    let add = Function::new("add", move |ctx, input| add(ctx, input, &gate));
    App::new().table(Table::new("t").transactional()).function_with(add.max_attempts(1))
}

#[test]
fn batches_on_the_same_objects_each_count_once_also_after_the_log_is_trimmed() {
    let mut engine = TestEngine::new(app(&Gate::new_open()));
    let calls = ["a", "b", "c", "d"].map(|key| engine.invoke(keyed("add", key, b"3000")));
    let mut numbers = calls.map(|call| returned(&engine.answer(call)).unwrap()[0]);
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 2, 3, 4]);

    engine.trim();
    let mut engine = engine.replaced_by((ENGINE, Incarnation(2)));
    assert_eq!(engine.result("add", "e", b"100"), [5]);
}

#[test]
fn batches_that_meet_run_once_after_the_first_loss() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app(&gate));
    // So no reservation ends while a thread of the worker waits for a processor.
    engine.world.round_ns = 5000;
    let first = ["a", "b"].map(|key| engine.invoke(keyed("add", key, b"600")));
    engine.until_at_gate(&gate, 2);
    gate.open();
    first.into_iter().for_each(|call| drop(engine.answer(call)));
    assert_eq!(gate.arrived(), 3);

    let calls = ["c", "d", "e", "f"].map(|key| engine.invoke(keyed("add", key, b"600")));
    let mut numbers = calls.map(|call| returned(&engine.answer(call)).unwrap()[0]);
    numbers.sort_unstable();
    assert_eq!((numbers, gate.arrived()), ([3, 4, 5, 6], 3 + 4));
}

#[test]
fn a_transaction_that_only_reads_leaves_a_record_if_it_is_wide_and_its_function_may_write() {
    let look = |ctx: &mut Ctx, input: &[u8]| {
        ctx.transaction(|txn| txn.read_many("t", &keys(input)).map(|_| Vec::new()))
    };
    let app = app(&Gate::new_open()).function("look", look);
    let app = app.function_with(Function::new("only_look", look).read_only());
    let mut engine = TestEngine::new(app);
    let (narrow, wide) = (narrow::READS_MAX, narrow::READS_MAX + 1);
    for (function, count, commits) in
        [("look", narrow, 0), ("only_look", wide, 0), ("look", wide, 1)]
    {
        engine.result(function, &format!("{count}"), count.to_string().as_bytes());
        let entries = engine.entries();
        let found = entries.iter().filter(|entry| matches!(entry.body, Body::Commit { .. }));
        assert_eq!(found.count(), commits, "{function} of {count}");
    }
}

#[test]
fn an_object_takes_no_more_memory_or_log_among_ten_thousand_than_among_one_thousand() {
    let [few, many] = [1000, TXN_WRITES_MAX - 1].map(|count| {
        let gate = Gate::default();
        let mut engine = TestEngine::new(app(&gate));
        let call = engine.invoke(keyed("add", "a", count.to_string().as_bytes()));
        engine.until_at_gate(&gate, 1);
        let memory = engine.budget.taken();
        gate.open();
        assert_eq!(returned(&engine.answer(call)), Some(&[1][..]));

        let log = engine.world.log.borrow();
        let lengths = log.records.iter().map(|it| it.bytes.len());
        [memory / count, lengths.max().unwrap() / count]
    });
    assert!(few[0] > 100 && few[1] < 30, "{few:?}");
    assert!(many[0] <= few[0] * 6 / 5 && many[1] <= few[1], "{few:?}, {many:?}");
}

#[test]
fn values_that_do_not_fit_into_the_record_together_are_stored() {
    for len in [SHORT_MAX_BYTES, SHORT_MAX_BYTES + 100, INLINE_MAX_BYTES] {
        let fill = move |ctx: &mut Ctx, _: &[u8]| {
            let keys = keys(b"419");
            ctx.transaction(|txn| {
                keys.iter().try_for_each(|key| txn.write("t", key, vec![key[3]; len]))
            })?;
            for key in keys {
                assert_eq!(ctx.read("t", key)?.as_deref(), Some(&vec![key[3]; len][..]));
            }
            Ok(Vec::new())
        };
        let mut engine =
            TestEngine::with_long_values(app(&Gate::new_open()).function("fill", fill));
        engine.result("fill", "a", &[0; 64 << 10]);
    }
}

#[test]
fn a_call_with_an_old_seed_keeps_its_limits() {
    let gate = Gate::default();
    let (at_gate, open) = (gate.clone(), Gate::new_open());
    let late = move |ctx: &mut Ctx, input: &[u8]| {
        ctx.fence()?;
        at_gate.pass();
        add(ctx, input, &open).or_else(|error| Ok(error.to_string().into_bytes()))
    };
    let mut engine = TestEngine::new(app(&gate).function("late", late));
    let count = (narrow::WRITES_MAX + 1).to_string();
    let _caller = engine.invoke(keyed("late", "old", count.as_bytes()));
    engine.until_at_gate(&gate, 1);
    let mut engine = engine.killed_with_old_seeds();
    gate.open();

    let answer = String::from_utf8(engine.result("late", "old", count.as_bytes())).unwrap();
    assert!(answer.contains("before lane version 13"), "{answer}");
    assert_eq!(engine.result("late", "new", count.as_bytes()), [1]);
}

#[test]
fn batched_writes_are_wide_unless_their_call_has_an_old_seed() {
    for has_old_seed in [true, false] {
        let gate = Gate::default();
        let at_gate = gate.clone();
        let write_all = move |ctx: &mut Ctx, input: &[u8]| {
            ctx.side_effect(Vec::new)?;
            at_gate.pass();
            keys(input).iter().rev().try_for_each(|key| ctx.write("own", key, key))?;
            let values = ctx.read_many("own", &keys(input))?;
            Ok(values.iter().flatten().flat_map(|value| value.to_vec()).collect())
        };
        let function = Function::new("f", write_all).batched();
        let mut engine = TestEngine::new(App::new().table("own").function_with(function));
        let _caller = engine.invoke(keyed("f", "1", b"2000"));
        engine.until_at_gate(&gate, 1);
        let mut engine = if has_old_seed { engine.killed_with_old_seeds() } else { engine };
        gate.open();
        assert_eq!(engine.result("f", "1", b"2000"), keys(b"2000").concat());

        let longest = engine.entries().iter().map(|entry| entry.writes().count()).max();
        assert_eq!(longest > Some(narrow::WRITES_MAX), !has_old_seed, "{longest:?}");
        assert!(longest > Some(1), "the writes are not batched");
    }
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("OldCallIsWide", a_call_with_an_old_seed_keeps_its_limits),
        ("OldCallIsWide", batched_writes_are_wide_unless_their_call_has_an_old_seed),
    ]);
}
