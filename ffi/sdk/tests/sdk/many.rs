//! Tests of many invocations in one worker. The tests play the engine.
#![expect(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use halfmoon::limits::{THREADS_MAX, VALUE_MAX_BYTES};
use halfmoon::testing::{Ended, harness, serve_in_process};
use halfmoon::{App, AsyncCtx, Ctx, Error, Function, Result, Table};
use halfmoon_channel::{
    ChannelConfig, Data, Doorbell, EndReason, EngineSide, Finish, Inbox, Invoke, Operation,
    Outcome, Request, RunsAs, Slot,
};
use rustix::event::{PollFd, PollFlags};

/// How an invocation has ended.
#[derive(PartialEq, Eq, Debug)]
enum End {
    Returned(Vec<u8>),
    Unwound,
    Crashed(String),
}

/// An engine that answers each read with the key as its value, and every other operation with `Done`.
struct Engine {
    side: EngineSide,
    inbox: Inbox,
    /// How the invocations have ended, by their slots.
    ends: BTreeMap<Slot, End>,
    /// Whether the engine ends each attempt that asks for an operation.
    ends_attempts: bool,
}

impl Engine {
    fn new(app: App) -> Self {
        let doorbell = Doorbell::new().unwrap();
        let side = EngineSide::create(&ChannelConfig::default(), &doorbell).unwrap();
        let [memory, doorbell] = side.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
        std::thread::spawn(move || serve_in_process(&app, &memory, doorbell));
        let mut engine =
            Self { side, inbox: Inbox::default(), ends: BTreeMap::new(), ends_attempts: false };
        engine.serve_until(|engine| engine.side.is_greeted());
        engine
    }

    fn invoke(&mut self, runs_as: RunsAs, function: &str, input: &[u8]) -> Slot {
        let slot = self.side.vacant(runs_as).unwrap();
        let input = self.side.place(input).unwrap();
        let invoke = Invoke { function, instance: 1, attempt: 1, time_limit_ms: 0, input };
        self.side.invoke_in(slot, &invoke).unwrap();
        slot
    }

    /// Serves the worker until `is_done`.
    fn serve_until(&mut self, mut is_done: impl FnMut(&Self) -> bool) {
        while !is_done(self) {
            let is_flushed = self.side.flush().unwrap();
            let has_message = self.handle_next();
            if !has_message && is_flushed && self.side.prepare_sleep() {
                let mut fds =
                    [PollFd::from_borrowed_fd(self.side.doorbell().as_fd(), PollFlags::IN)];
                rustix::event::poll(&mut fds, None).unwrap();
                self.side.doorbell().drain();
            }
            self.side.awake();
        }
    }

    /// Handles the next message. Returns `false` if there is none.
    fn handle_next(&mut self) -> bool {
        let Some((slot, request)) = self.side.poll(&mut self.inbox).unwrap() else { return false };
        match request {
            Request::Ask { id, operation } => {
                let (key, lent) = match operation {
                    Operation::Read { key, .. } => (Some(key), None),
                    Operation::Write { value: Some(Data::Shared(buffer)), .. } => {
                        (None, Some(buffer))
                    }
                    _ => (None, None),
                };
                let outcome = match key {
                    _ if self.ends_attempts => Outcome::Ended(EndReason::Restart),
                    Some(key) => Outcome::Value(Data::Inline(key)),
                    None => Outcome::Done,
                };
                self.side.reply_in(slot, id, &outcome).unwrap();
                if let Some(buffer) = lent {
                    self.side.release(buffer).unwrap();
                }
            }
            Request::Finish(finish) => {
                let (end, lent) = match finish {
                    Finish::Returned(data) => {
                        let mut result = Vec::new();
                        self.side.copy_out(data, &mut result).unwrap();
                        let lent =
                            if let Data::Shared(buffer) = data { Some(buffer) } else { None };
                        (End::Returned(result), lent)
                    }
                    Finish::Unwound => (End::Unwound, None),
                    Finish::Crashed { text } => (End::Crashed(text.to_owned()), None),
                    other => panic!("{other:?}"),
                };
                if let Some(buffer) = lent {
                    self.side.release_result(buffer).unwrap();
                }
                self.ends.insert(slot, end);
            }
            _ => {}
        }
        true
    }
}

#[test]
fn as_many_functions_as_a_process_has_threads_run_at_once() {
    let all = Arc::new(Barrier::new(THREADS_MAX as usize));
    let app = App::new().function("f", move |ctx: &mut Ctx, input: &[u8]| {
        let read = ctx.read("t", input)?.ok_or("nothing")?;
        all.wait();
        ctx.write("t", "k", vec![7; 5_000])?;
        Ok(read.repeat(2_000))
    });

    let mut engine = Engine::new(app);
    for _ in 0..3 {
        let inputs: BTreeMap<Slot, Vec<u8>> = (0..THREADS_MAX)
            .map(|number| {
                let input = number.to_string().into_bytes();
                (engine.invoke(RunsAs::Thread, "f", &input), input)
            })
            .collect();
        assert_eq!(engine.side.vacant(RunsAs::Thread), None);
        engine.serve_until(|engine| engine.ends.len() == inputs.len());
        for (slot, end) in std::mem::take(&mut engine.ends) {
            assert_eq!(end, End::Returned(inputs[&slot].repeat(2_000)), "{slot:?}");
        }
    }
}

#[test]
fn a_panic_ends_only_its_own_invocation() {
    let app = App::new().function("f", |ctx: &mut Ctx, input: &[u8]| {
        assert!(input != b"bad", "it is bad");
        Ok(ctx.read("t", input)?.ok_or("nothing")?.to_vec())
    });

    let mut engine = Engine::new(app);
    let slots =
        ["good", "bad", "better"].map(|input| engine.invoke(RunsAs::Thread, "f", input.as_bytes()));
    engine.serve_until(|engine| engine.ends.len() == 3);
    assert_eq!(engine.ends[&slots[0]], End::Returned(b"good".to_vec()));
    assert_eq!(engine.ends[&slots[1]], End::Crashed("panic: it is bad".to_owned()));
    assert_eq!(engine.ends[&slots[2]], End::Returned(b"better".to_vec()));

    // The worker still takes invocations.
    let again = engine.invoke(RunsAs::Thread, "f", b"again");
    engine.ends.clear();
    engine.serve_until(|engine| engine.ends.contains_key(&again));
}

/// Reads, waits at the barrier for all other invocations, and writes.
async fn meet(ctx: &mut AsyncCtx, input: &[u8], all: &tokio::sync::Barrier) -> Result<Vec<u8>> {
    let read = ctx.read("t", input).await?.ok_or("nothing")?;
    all.wait().await;
    ctx.write("t", "k", &read).await?;
    Ok(read.to_vec())
}

#[test]
fn thousands_of_async_functions_wait_at_once() {
    const COUNT: u32 = 3_000;
    let all = tokio::sync::Barrier::new(COUNT as usize);
    let app = App::new().async_function("f", async move |ctx: &mut AsyncCtx, input: &[u8]| {
        meet(ctx, input, &all).await
    });

    let mut engine = Engine::new(app);
    for _ in 0..2 {
        let inputs: BTreeMap<Slot, Vec<u8>> = (0..COUNT)
            .map(|number| {
                let input = number.to_string().into_bytes();
                (engine.invoke(RunsAs::Task, "f", &input), input)
            })
            .collect();
        engine.serve_until(|engine| engine.ends.len() == inputs.len());
        for (slot, end) in std::mem::take(&mut engine.ends) {
            assert_eq!(end, End::Returned(inputs[&slot].clone()), "{slot:?}");
        }
    }
}

#[test]
fn an_async_function_that_the_engine_gives_up_is_dropped() {
    let app = App::new().async_function("f", async |ctx: &mut AsyncCtx, input: &[u8]| {
        if input.is_empty() {
            std::future::pending::<()>().await;
        }
        Ok(ctx.read("t", input).await?.ok_or("nothing")?.to_vec())
    });

    let mut engine = Engine::new(app);
    let hangs = engine.invoke(RunsAs::Task, "f", b"");
    let ends = engine.invoke(RunsAs::Task, "f", b"x");
    engine.serve_until(|engine| engine.ends.contains_key(&ends));
    assert!(engine.side.is_busy_in(hangs));

    engine.side.give_up(hangs).unwrap();
    engine.serve_until(|engine| engine.ends.contains_key(&hangs));
    assert_eq!(engine.ends[&hangs], End::Unwound);
}

#[test]
fn a_function_waits_for_room_that_other_functions_take() {
    const COUNT: usize = 20;
    let all = Barrier::new(COUNT);
    let app = App::new().function("f", move |ctx: &mut Ctx, _: &[u8]| {
        // All ask for room at the same time, and the worker has room for two such values.
        all.wait();
        let draft = ctx.draft(VALUE_MAX_BYTES)?;
        ctx.write_draft("t", "k", draft)?;
        Ok(vec![])
    });

    let mut engine = Engine::new(app);
    for _ in 0..COUNT {
        engine.invoke(RunsAs::Thread, "f", b"");
    }
    engine.serve_until(|engine| engine.ends.len() == COUNT);
    assert!(engine.ends.values().all(|end| *end == End::Returned(vec![])), "{:?}", engine.ends);
}

#[test]
fn after_an_attempt_was_ended_its_thread_runs_other_invocations() {
    let app = App::new().function("f", |ctx: &mut Ctx, _: &[u8]| {
        match ctx.read("t", "k") {
            Err(Error::Ended(_)) => {}
            other => panic!("{other:?}"),
        }
        Ok(vec![])
    });

    let mut engine = Engine::new(app);
    engine.ends_attempts = true;
    for _ in 0..3 {
        let slot = engine.invoke(RunsAs::Thread, "f", b"");
        engine.serve_until(|engine| engine.ends.contains_key(&slot));
        assert_eq!(engine.ends.remove(&slot), Some(End::Unwound));
    }
}

#[test]
fn an_async_function_also_runs_in_an_engine_that_lets_only_one_invocation_run_at_a_time() {
    async fn count(ctx: &mut AsyncCtx, input: &[u8]) -> Result<Vec<u8>> {
        let count = ctx.update("t", input, |old| vec![old.map_or(1, |old| old[0] + 1)]).await?;
        // This sleep only shows that a function can use the worker's timers.
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok(count)
    }
    async fn double(_: &mut AsyncCtx, number: u32) -> Result<u32> {
        Ok(number * 2)
    }

    let leaf = async |_: &mut AsyncCtx, input: &[u8]| Ok(input.to_vec());
    let app = App::new()
        .table(Table::new("t").transactional())
        .function_with(Function::new_async("leaf", leaf).isolated())
        .async_function("double", halfmoon::json_async(double))
        .async_function("f", async |ctx: &mut AsyncCtx, input: &[u8]| {
            let leaf = ctx.call("leaf", input).await?;
            count(ctx, &leaf).await
        });

    for index in 0..4 {
        let mut engine = harness(&app).unwrap();
        engine.interrupt_at(index);
        assert_eq!(engine.invoke("f", b"k").unwrap(), Ended::Returned(vec![1]));
        assert_eq!(engine.invoke("f", b"k").unwrap(), Ended::Returned(vec![2]));
        assert_eq!(engine.invoke("double", b"21").unwrap(), Ended::Returned(b"42".to_vec()));
    }
}

#[test]
fn an_async_function_has_as_much_stack_as_a_blocking_one() {
    fn use_stack() -> Vec<u8> {
        let large = [1_u8; 3 << 20];
        std::hint::black_box(&large)[..1].to_vec()
    }
    let app = App::new().async_function("deep", async |_: &mut AsyncCtx, _: &[u8]| Ok(use_stack()));
    let mut engine = Engine::new(app);
    let slot = engine.invoke(RunsAs::Task, "deep", b"");
    engine.serve_until(|engine| engine.ends.contains_key(&slot));
    assert_eq!(engine.ends[&slot], End::Returned(vec![1]));
}
