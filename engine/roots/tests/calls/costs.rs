//! Random programs change a large value by many ranges, by long ones, and with waits between them. Each is
//! judged by its result, and by bounds on its cost that follow from the program.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function, Result, Table};
use halfmoon_roots::command::{Ended, Invoke, Wait};
use halfmoon_wire::broken::assert_found;

use super::launches::HOUR_NS;
use super::{TestEngine, keyed};

const LEN: usize = 400_000;
/// What a range adds to its bytes.
const RANGE_BYTES: usize = 8;
/// What a record may have beside its own change: earlier changes, and its names.
const RECORD_BYTES: usize = 2048;
/// What a wait stores: the image and the last piece of the journal, in its Suspend and in its Wake.
const WAIT_BYTES: usize = 16 * 1024;

/// One transaction of a program.
struct Change {
    /// The offset and the length of each range.
    ranges: Vec<(usize, usize)>,
    /// Whether the transaction reads the book after its ranges.
    reads: bool,
    /// Whether the function sleeps afterwards.
    waits: bool,
}

fn draw(seed: u8) -> Vec<Change> {
    let mut random = fastrand::Rng::with_seed(seed.into());
    let mut change = |_| {
        let (count, len_max) = match random.u8(..12) {
            0 => (random.usize(500..1500), 16),
            1 => (random.usize(1..40), 20_000),
            2 => (1, 30_000),
            _ => (random.usize(1..4), 16),
        };
        let mut range = |_| (random.usize(..LEN - len_max), random.usize(1..=len_max));
        let ranges = (0..count).map(&mut range).collect();
        Change { ranges, reads: random.bool(), waits: random.u8(..4) == 0 }
    };
    (0..24).map(&mut change).collect()
}

fn sum(book: &[u8]) -> u64 {
    book.iter().map(|byte| u64::from(*byte)).sum()
}

/// Runs the program with the seed in the input. Returns the sums of the books that it has read.
fn run(ctx: &mut Ctx, seed: &[u8]) -> Result<Vec<u8>> {
    let mut sums = Vec::new();
    for (number, change) in (1..).zip(draw(seed[0])) {
        sums.extend(ctx.transaction(|txn| {
            for (offset, len) in &change.ranges {
                txn.write_at("t", "book", *offset, vec![number; *len])?;
            }
            Ok(if change.reads { txn.read("t", "book")?.map(|book| sum(&book)) } else { None })
        })?);
        if change.waits {
            ctx.sleep(Duration::from_nanos(HOUR_NS))?;
        }
    }
    Ok(format!("{sums:?}").into_bytes())
}

fn engine_with(function: Function) -> TestEngine {
    let app = App::new()
        .table(Table::new("t").transactional())
        .function("fill", |ctx, input| {
            ctx.write("t", "book", vec![input[0]; LEN]).map(|()| Vec::new())
        })
        .function_with(function.timeout(Duration::from_mins(10)));
    let mut engine = TestEngine::new(app);
    engine.world.log.borrow_mut().has_timestamps = true;
    engine.result("fill", "first", &[0]);
    engine
}

/// The bytes that one storage node has got, in the log and in the state store.
fn sent_bytes(engine: &mut TestEngine) -> usize {
    let stored = |node| engine.world.node(node).store.values.values().map(Vec::len).sum::<usize>();
    let stored = (0..3).map(stored).max().unwrap();
    stored
        + engine.world.log.borrow().records.iter().map(|record| record.bytes.len()).sum::<usize>()
}

fn end_of_call(
    engine: &mut TestEngine,
    input: &[u8],
    meanwhile: impl FnOnce(&mut TestEngine),
) -> Ended {
    let request = Invoke { wait: Wait::Accepted, ..keyed("f", "key", input) };
    let id = request.id;
    engine.call(request);
    meanwhile(engine);
    engine.end_of(id)
}

/// Lets the call be suspended and woken so many times.
fn pass_waits(engine: &mut TestEngine, waits: usize) {
    for wait in 1..=waits as u64 {
        engine.until("a wait", |engine| engine.counted(|m| &m.suspensions_total) == wait);
        engine.pass(HOUR_NS);
    }
}

#[test]
fn a_program_costs_about_its_ranges() {
    for seed in 0..2 {
        let (mut book, mut sums, mut own_bytes, mut waits) = (vec![0; LEN], Vec::new(), 0, 0);
        for (number, change) in (1..).zip(draw(seed)) {
            change.ranges.iter().for_each(|(offset, len)| book[*offset..][..*len].fill(number));
            sums.extend(change.reads.then(|| sum(&book)));
            own_bytes +=
                change.ranges.iter().map(|(_, len)| RANGE_BYTES + len).sum::<usize>().min(LEN);
            waits += usize::from(change.waits);
        }

        let mut engine = engine_with(Function::new("f", run).waits());
        let before = sent_bytes(&mut engine);
        let ended = end_of_call(&mut engine, &[seed], |engine| pass_waits(engine, waits));
        assert_eq!(ended, Ended::Returned(format!("{sums:?}").into()), "seed {seed}");

        // A change is in a record, in some stored patches, and in the journal. That has the book once, too.
        let sent = sent_bytes(&mut engine) - before;
        let sent_max = 8 * own_bytes + 24 * RECORD_BYTES + waits * WAIT_BYTES + 2 * LEN;
        assert!(sent <= sent_max, "seed {seed}: {sent} bytes are sent for {own_bytes}");
        // Each run of the function gets the book from its journal, and from the cache.
        let copied = engine.counted(|m| &m.value_bytes_copied_total);
        let copied_max = 8 * own_bytes + (waits + 1) * 6 * LEN;
        assert!(
            copied <= copied_max as u64,
            "seed {seed}: {copied} bytes are copied for {own_bytes}"
        );
    }
}

#[test]
fn a_call_that_waits_between_small_changes_stores_the_book_once() {
    const TICKS: u8 = 12;
    let ticks = Function::new("f", |ctx, _| {
        for tick in 1..=TICKS {
            ctx.transaction(|txn| {
                let seen = sum(&txn.read("t", "book")?.unwrap());
                assert_eq!(seen, u64::from(tick - 1));
                txn.write_at("t", "book", usize::from(tick) * 1000, [1])
            })?;
            ctx.sleep(Duration::from_nanos(HOUR_NS))?;
        }
        Ok(Vec::new())
    });
    let mut engine = engine_with(ticks.waits().max_attempts(1));
    let before = sent_bytes(&mut engine);
    assert_eq!(
        end_of_call(&mut engine, b"", |engine| pass_waits(engine, TICKS.into())),
        Ended::Returned(Vec::new().into())
    );
    let sent = sent_bytes(&mut engine) - before;
    assert!(sent <= LEN + usize::from(TICKS) * WAIT_BYTES, "{sent} bytes");
}

/// The function has an effect, and then asks for another attempt until the book has changed.
#[test]
fn a_retry_sees_new_data_unless_an_effect_has_followed_the_read() {
    for sends in [false, true] {
        let attempts = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&attempts);
        let mut engine = engine_with(Function::new("f", move |ctx, _| {
            ctx.write("t", "other", "")?;
            let first = ctx.read("t", "book")?.unwrap()[0];
            let is_last = counted.fetch_add(1, Ordering::Relaxed) >= 40;
            let again = || Error::retry_after(Duration::from_millis(100), "not yet");
            if sends {
                ctx.try_side_effect(|| if is_last { Ok(Vec::new()) } else { Err(again()) })?;
            }
            if first == 0 && !is_last { Err(again()) } else { Ok(vec![first]) }
        }));
        let ended = end_of_call(&mut engine, b"", |engine| {
            engine.until("a retry", |_| attempts.load(Ordering::Relaxed) > 1);
            engine.result("fill", "second", &[1]);
        });
        assert_eq!(ended, Ended::Returned(vec![u8::from(!sends)].into()));
    }
}

/// A callee reads the book, and perhaps writes something else. Its caller waits for a change of the book by
/// retries, and then writes it back. That is refused if it still has the old one.
#[test]
fn a_retry_calls_anew_unless_the_callee_has_had_an_effect() {
    for (callee, expected) in [("look", Some(1)), ("write", None)] {
        let attempts = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&attempts);
        let function = Function::new("f", move |ctx, input| {
            if !input.is_empty() {
                let first = ctx.read("t", "book")?.unwrap()[0];
                return (input == b"write")
                    .then(|| ctx.write("t", "mark", ""))
                    .transpose()
                    .map(|_| vec![first]);
            }
            ctx.write("t", "other", "")?;
            let first = ctx.call("f", callee)?[0];
            if first == 0 && counted.fetch_add(1, Ordering::Relaxed) < 40 {
                return Err(Error::retry_after(Duration::from_millis(100), "not yet"));
            }
            Ok(Vec::from_iter(ctx.write("t", "book", [first]).is_ok().then_some(first)))
        });
        let mut engine = engine_with(function);
        let ended = end_of_call(&mut engine, b"", |engine| {
            engine.until("a retry", |_| attempts.load(Ordering::Relaxed) > 1);
            engine.result("fill", "second", &[1]);
        });
        assert_eq!(ended, Ended::Returned(Vec::from_iter(expected).into()));
        assert_eq!(attempts.load(Ordering::Relaxed) > 40, expected.is_none());
    }
}

/// The callee reads through a callee of its own, in a transaction, or before a side effect. The function that
/// fails is the root, or a callee of it.
#[test]
fn a_retry_through_other_callees_sees_new_data_and_repeats_no_effect() {
    let cases = [("nested", 1), ("transaction", 1), ("effect", 0)];
    for ((callee, expected), start) in cases.into_iter().flat_map(|it| [(it, "poll"), (it, "call")])
    {
        let (attempts, effects) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
        let (counted, sent) = (Arc::clone(&attempts), Arc::clone(&effects));
        let function = Function::new("f", move |ctx, input| match input {
            b"call" => Ok(ctx.call("f", "poll")?.to_vec()),
            b"poll" => {
                ctx.write("t", "other", "")?;
                let first = ctx.call("f", callee)?[0];
                if first == 0 && counted.fetch_add(1, Ordering::Relaxed) < 40 {
                    return Err(Error::retry_after(Duration::from_millis(100), "not yet"));
                }
                Ok(vec![first])
            }
            b"nested" => Ok(ctx.call("f", "look")?.to_vec()),
            b"transaction" => ctx.transaction(|txn| Ok(vec![txn.read("t", "book")?.unwrap()[0]])),
            b"effect" => {
                let first = ctx.read("t", "book")?.unwrap()[0];
                ctx.side_effect(|| sent.fetch_add(1, Ordering::Relaxed).to_string().into_bytes())?;
                Ok(vec![first])
            }
            _ => Ok(vec![ctx.read("t", "book")?.unwrap()[0]]),
        });
        let mut engine = engine_with(function);
        let ended = end_of_call(&mut engine, start.as_bytes(), |engine| {
            engine.until("a retry", |_| attempts.load(Ordering::Relaxed) > 1);
            engine.result("fill", "second", &[1]);
        });
        assert_eq!(ended, Ended::Returned(vec![expected].into()), "{start}, {callee}");
        assert_eq!(effects.load(Ordering::Relaxed), u32::from(callee == "effect"));
    }
}

#[test]
fn each_planted_bug_is_found() {
    let retry: fn() = a_retry_sees_new_data_unless_an_effect_has_followed_the_read;
    assert_found(&[
        ("RetrySeesOldData", retry),
        ("LookForgottenAfterEffect", retry),
        ("CalleeLooksKept", a_retry_calls_anew_unless_the_callee_has_had_an_effect),
        ("CalleeLooksKept", a_retry_through_other_callees_sees_new_data_and_repeats_no_effect),
        ("JournalForgetsPatches", a_call_that_waits_between_small_changes_stores_the_book_once),
    ]);
}
