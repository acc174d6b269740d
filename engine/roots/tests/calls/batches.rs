//! Functions whose writes do not wait for each other.

use halfmoon::{App, Ctx, Error, Function, Result, Table};
use halfmoon_channel::limits::KEY_MAX_BYTES;

use super::{Gate, TestEngine, keyed, returned};

fn app(function: impl Fn(&mut Ctx, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static) -> App {
    App::new()
        .table(Table::new("t"))
        .function_with(Function::new("f", function).batched())
        .function("put", |ctx, key| ctx.write("t", key, "other").map(|()| Vec::new()))
        .function("get", |ctx, key| Ok(ctx.read("t", key)?.map_or(Vec::new(), |it| it.to_vec())))
}

impl TestEngine {
    /// The keys that the log has written, in order.
    fn written_keys(&self) -> Vec<Vec<u8>> {
        let entries = self.entries();
        entries.iter().flat_map(|entry| entry.writes()).map(|(it, _)| it.key.to_vec()).collect()
    }
}

#[test]
fn writes_return_before_their_commit_and_the_answer_does_not() {
    let gate = Gate::new_open();
    let passed = gate.clone();
    let mut engine = TestEngine::new(
        app(move |ctx, _| {
            (0..100).try_for_each(|key: u8| ctx.write("t", [key], "value"))?;
            Ok(Vec::new())
        })
        .function_with(
            Function::new("short", move |ctx, _| {
                ctx.write("t", "a", "value")?;
                passed.pass();
                Ok(Vec::new())
            })
            .batched(),
        ),
    );

    engine.result("f", "1", b"");
    assert_eq!(engine.written_keys(), (0..100).map(|key| vec![key]).collect::<Vec<_>>());

    engine.commit_up_to(engine.end_of_log());
    let mut answer = engine.invoke(keyed("short", "2", b""));
    engine.until_at_gate(&gate, 1);
    engine.until("the record", |engine| engine.written_keys().len() == 101);
    engine.rounds(100);
    assert!(answer.try_recv().is_err());

    engine.commit_all();
    assert!(returned(&engine.answer(answer)).is_some());
}

#[test]
fn the_writes_of_a_function_that_takes_long_or_fails_are_seen() {
    let gate = Gate::default();
    let passed = gate.clone();
    let mut engine = TestEngine::new(app(move |ctx, _| {
        ctx.write("t", "a", "first")?;
        passed.pass();
        ctx.write("t", "b", "second")?;
        Err(Error::retry_after(std::time::Duration::from_hours(1), "later"))
    }));

    let _answer = engine.invoke(keyed("f", "1", b""));
    engine.until("the first write", |engine| engine.written_keys() == [b"a"]);
    gate.open();
    engine.until("the second write", |engine| engine.written_keys().contains(&b"b".to_vec()));
}

#[test]
fn a_function_whose_read_is_overtaken_starts_over_and_writes_once() {
    let gate = Gate::default();
    let passed = gate.clone();
    let mut engine = TestEngine::new(app(move |ctx, _| {
        ctx.write("t", "a", "own")?;
        let seen = ctx.read("t", "b")?.map_or(Vec::new(), |it| it.to_vec());
        passed.pass();
        Ok(seen)
    }));

    // The other write is ordered, and this engine does not see it yet.
    engine.commit_up_to(engine.end_of_log());
    let _other = engine.invoke(keyed("put", "1", b"b"));
    engine.until("the other write", |engine| engine.written_keys() == [b"b"]);
    let answer = engine.invoke(keyed("f", "2", b""));
    // If the function is slow, its write is sent before it reads.
    engine.until("the read", |engine| gate.arrived() == 1 || engine.written_keys().len() == 2);

    gate.open();
    engine.commit_all();
    assert_eq!(returned(&engine.answer(answer)), Some(&b"other"[..]));
    assert_eq!(engine.written_keys(), [b"b", b"a"]);
    assert!(engine.counted(|m| &m.batches_lost_total) <= 1);
}

#[test]
fn a_write_that_is_refused_returns_its_own_error() {
    let mut engine = TestEngine::new(app(|ctx, _| {
        ctx.write("t", "a", "value")?;
        let errors = [
            ctx.write("t", vec![0; KEY_MAX_BYTES + 1], "value"),
            ctx.write("undeclared", "a", "value"),
            ctx.write("undeclared", "a", "value"),
        ];
        ctx.write("t", "b", vec![7; 50_000])?;
        Ok(errors.map(|result| u8::from(result.is_err())).to_vec())
    }));
    assert_eq!(engine.result("f", "1", b""), [1, 1, 1]);
    assert_eq!(engine.result("get", "2", b"b"), vec![7; 50_000]);
}
