//! Tests of both sides of a channel together: on one thread, on two threads, and in two processes.
#![expect(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

use std::assert_matches;
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, Stdio};

use halfmoon_channel::limits::{
    BUFFERS_MAX, INLINE_MAX_BYTES, OUTSTANDING_MAX, RING_BYTES, VALUE_MAX_BYTES,
};
use halfmoon_channel::{
    Answer, Buffer, ChannelConfig, ChannelError, Data, Doorbell, Draft, EngineSide, Finish, Inbox,
    Incoming, Invoke, Level, Operation, Outcome, Received, Request, SendError, WorkerError,
    WorkerSide, connect_from_env,
};
use halfmoon_transport::Memory;
use rustix::event::{PollFd, PollFlags};

fn engine() -> EngineSide {
    EngineSide::create(&ChannelConfig::default(), &Doorbell::new().unwrap()).unwrap()
}

fn worker_of(engine: &EngineSide) -> WorkerSide {
    let [memory, doorbell] = engine.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
    WorkerSide::connect_in_process(&memory, doorbell, "test 1").unwrap()
}

/// Makes both sides on one thread. The worker has said hello.
fn pair() -> (EngineSide, WorkerSide, Inbox) {
    let mut engine = engine();
    let worker = worker_of(&engine);
    let mut inbox = Inbox::default();
    let hello = engine.poll_request(&mut inbox).unwrap().unwrap();
    assert_matches!(hello, Request::Hello { sdk: "test 1", .. });
    (engine, worker, inbox)
}

fn invoke(engine: &mut EngineSide, input: &[u8]) -> Result<(), SendError> {
    let input = engine.place(input)?;
    engine.invoke(&Invoke { function: "f", instance: 7, attempt: 2, time_limit_ms: 0, input })
}

/// Like [`pair`], with an invocation that the worker has taken.
fn pair_with_invocation() -> (EngineSide, WorkerSide, Inbox) {
    let (mut engine, mut worker, inbox) = pair();
    invoke(&mut engine, b"input").unwrap();
    let Incoming::Invoke(invocation) = worker.receive().unwrap() else { panic!("an invocation") };
    assert_eq!((invocation.function.as_str(), &*invocation.input), ("f", &b"input"[..]));
    assert_eq!((invocation.instance, invocation.attempt), (7, 2));
    (engine, worker, inbox)
}

/// Sends a read. Returns its id.
fn ask(worker: &mut WorkerSide, key: &[u8]) -> u64 {
    worker.ask(&Operation::Read { table: "t", key }).unwrap()
}

/// The value in the worker's next message.
fn value(worker: &mut WorkerSide) -> Received {
    let Incoming::Reply { answer: Answer::Value(value), .. } = worker.receive().unwrap() else {
        panic!("a value")
    };
    value
}

/// Sleeps until the worker rings the doorbell.
fn wait(engine: &EngineSide) {
    if engine.prepare_sleep() {
        let fd = engine.doorbell().as_fd();
        let mut fds = [PollFd::from_borrowed_fd(fd, PollFlags::IN)];
        rustix::event::poll(&mut fds, None).unwrap();
        engine.doorbell().drain();
    }
    engine.awake();
}

#[test]
fn an_operation_is_answered_under_its_id() {
    let (mut engine, mut worker, mut inbox) = pair_with_invocation();
    let id = ask(&mut worker, b"key");
    let request = engine.poll_request(&mut inbox).unwrap().unwrap();
    let operation = Operation::Read { table: "t", key: b"key" };
    assert_eq!(request, Request::Ask { id, operation });
    assert_eq!(engine.unanswered(), 1);

    engine.send_value(id, b"value").unwrap();
    assert_eq!(&*value(&mut worker), b"value");

    worker.finish(&Finish::Returned(Data::Inline(b"result"))).unwrap();
    let finish = engine.poll_request(&mut inbox).unwrap().unwrap();
    assert_eq!(finish, Request::Finish(Finish::Returned(Data::Inline(b"result"))));
    assert!(!engine.is_busy());
}

#[test]
fn the_worker_reads_a_value_where_the_network_has_written_it() {
    let (mut engine, mut worker, mut inbox) = pair_with_invocation();
    let id = ask(&mut worker, b"key");
    engine.poll_request(&mut inbox).unwrap().unwrap();
    let buffer = engine.alloc(VALUE_MAX_BYTES).unwrap();
    let buffer = engine.trim(buffer, 1 << 20).unwrap();
    let region = engine.region();

    // This is what the network does: it stores words into the region, at the buffer's offset.
    let first = usize::try_from(buffer.offset).unwrap() / 8;
    for (word, value) in region.words()[first..first + (1 << 17)].iter().zip(0_u64..) {
        word.store(value, std::sync::atomic::Ordering::Relaxed);
    }

    engine.send_reply(id, &Outcome::Value(Data::Shared(buffer))).unwrap();
    let Received::InArena(value) = value(&mut worker) else {
        panic!("the value is not in the arena")
    };
    assert_eq!(value.arena_offset(), buffer.offset);
    assert_eq!(value.len(), 1 << 20);
    assert!(value.chunks(8).zip(0_u64..).all(|(chunk, word)| chunk == word.to_ne_bytes()));

    // The worker sends the release together with its next message.
    assert_eq!(engine.buffers_in_use(), 1);
    drop(value);
    worker.log(Level::Info, "released").unwrap();
    engine.poll_request(&mut inbox).unwrap().unwrap();
    assert_eq!(engine.buffers_in_use(), 0);
}

#[test]
fn the_engine_reads_a_draft_from_the_arena() {
    let (mut engine, worker, mut inbox) = pair_with_invocation();
    let mut draft = worker.draft(VALUE_MAX_BYTES).unwrap();
    draft.fill(0xa5);
    let value = Some(Data::Shared(draft.buffer()));
    worker.ask(&Operation::Write { table: "t", key: b"k", value }).unwrap();
    let request = engine.poll_request(&mut inbox).unwrap().unwrap();
    let Request::Ask { operation: Operation::Write { value: Some(data), .. }, .. } = request else {
        panic!("a write")
    };

    let mut copy = Vec::new();
    engine.copy_out(data, &mut copy).unwrap();
    assert_eq!(copy.len(), VALUE_MAX_BYTES);
    assert!(copy.iter().all(|byte| *byte == 0xa5));
}

/// Sends a write of a draft, and lends the draft. Returns the buffer and the id of the write.
fn write(worker: &mut WorkerSide, mut draft: Draft) -> (Buffer, u64) {
    let buffer = draft.buffer();
    let value = Some(Data::Shared(buffer));
    draft.lend();
    let id = worker.ask(&Operation::Write { table: "t", key: b"k", value }).unwrap();
    (buffer, id)
}

/// Whether the worker's next answer says that this write is done.
fn is_done(worker: &mut WorkerSide, write: u64) -> bool {
    matches!(worker.receive().unwrap(), Incoming::Reply { id, answer: Answer::Done } if id == write)
}

#[test]
fn the_buffer_of_a_write_comes_back_with_its_release_and_not_with_the_answer() {
    let (mut engine, mut worker, mut inbox) = pair_with_invocation();
    let mut lent = Vec::new();
    for _ in 0..2 {
        let draft = worker.draft(VALUE_MAX_BYTES).unwrap();
        let (buffer, id) = write(&mut worker, draft);
        engine.poll_request(&mut inbox).unwrap().unwrap();
        engine.send_reply(id, &Outcome::Done).unwrap();
        assert!(is_done(&mut worker, id));
        lent.push(buffer);
    }

    // The engine has answered both writes, but still has both buffers. Together they fill the worker's part
    // of the arena.
    worker.draft(1).unwrap_err();
    assert!(worker.has_lent());
    worker.finish(&Finish::Unwound).unwrap();
    engine.poll_request(&mut inbox).unwrap().unwrap();
    worker.draft(1).unwrap_err();
    engine.release(lent[0]).unwrap();
    assert_matches!(worker.receive_soon().unwrap(), Some(Incoming::Released));

    let draft = worker.draft(VALUE_MAX_BYTES).unwrap();
    assert_eq!(draft.buffer().offset, lent[0].offset);
    engine.release(lent[1]).unwrap();
    assert_matches!(worker.receive().unwrap(), Incoming::Released);
    assert!(!worker.has_lent());
}

#[test]
fn the_worker_refuses_the_release_of_a_buffer_that_the_engine_did_not_have() {
    let (mut engine, mut worker, _inbox) = pair_with_invocation();
    let draft = worker.draft(100).unwrap();
    engine.release(draft.buffer()).unwrap();
    assert_eq!(worker.receive().unwrap_err(), WorkerError::Buffer(draft.buffer()));
}

#[test]
fn the_ring_has_room_for_all_releases_after_as_many_replies_as_possible() {
    let (mut engine, mut worker, mut inbox) = pair_with_invocation();
    let mut lent = Vec::new();
    for _ in 0..BUFFERS_MAX {
        let draft = worker.draft(100).unwrap();
        let (buffer, id) = write(&mut worker, draft);
        engine.poll_request(&mut inbox).unwrap().unwrap();
        engine.send_reply(id, &Outcome::Done).unwrap();
        assert!(is_done(&mut worker, id));
        lent.push(buffer);
    }

    let long = [1; INLINE_MAX_BYTES];
    for _ in 0..OUTSTANDING_MAX {
        let id = ask(&mut worker, b"key");
        engine.poll_request(&mut inbox).unwrap().unwrap();
        engine.send_reply(id, &Outcome::Value(Data::Inline(&long))).unwrap();
    }

    lent.iter().for_each(|buffer| engine.release(*buffer).unwrap());
    (0..OUTSTANDING_MAX).for_each(|_| assert_eq!(value(&mut worker).len(), INLINE_MAX_BYTES));
    lent.iter().for_each(|_| assert_matches!(worker.receive().unwrap(), Incoming::Released));
}

#[test]
fn a_worker_that_lends_one_buffer_again_and_again_and_does_not_read_breaks_the_rules() {
    let (mut engine, worker, mut inbox) = pair_with_invocation();
    let draft = worker.draft(100).unwrap();
    let value = Some(Data::Shared(draft.buffer()));
    let mut refused = None;
    while refused.is_none() {
        worker.ask(&Operation::Write { table: "t", key: b"k", value }).unwrap();
        let request = engine.poll_request(&mut inbox).unwrap().unwrap();
        let Request::Ask { id, .. } = request else { panic!("{request:?}") };
        engine.keep(draft.buffer());
        refused = engine.release(draft.buffer()).and(engine.send_reply(id, &Outcome::Done)).err();
    }
    assert_eq!(refused, Some(SendError::Channel(ChannelError::NotReading)));
}

#[test]
fn the_buffer_of_a_dropped_draft_is_used_again() {
    let (_engine, worker, _inbox) = pair_with_invocation();
    for _ in 0..10 {
        let drafts = [(); 2].map(|()| worker.draft(VALUE_MAX_BYTES).unwrap());
        worker.draft(1).unwrap_err();
        drop(drafts);
    }
}

#[test]
fn a_draft_has_nothing_of_earlier_buffers() {
    let (_engine, worker, _inbox) = pair_with_invocation();
    drop(worker.place(&[0xa5; 100_000]).unwrap());
    for len in [70_001, 200_000, 1, 300_000] {
        let mut drafts = [len, len].map(|len| worker.draft(len).unwrap());
        assert!(drafts.iter().all(|draft| draft.iter().all(|byte| *byte == 0)), "{len}");
        drafts.iter_mut().for_each(|draft| draft.fill(0xa5));
    }
}

#[test]
fn the_ring_has_room_for_the_replies_to_all_requests() {
    let (mut engine, mut worker, mut inbox) = pair_with_invocation();
    for _ in 0..OUTSTANDING_MAX {
        ask(&mut worker, b"key");
        engine.poll_request(&mut inbox).unwrap().unwrap();
    }
    let long = [1; INLINE_MAX_BYTES];
    for id in 1..=OUTSTANDING_MAX as u64 {
        engine.send_reply(id, &Outcome::Value(Data::Inline(&long))).unwrap();
    }
    engine.send_reply(1, &Outcome::Done).unwrap_err();
    for _ in 0..OUTSTANDING_MAX {
        assert_eq!(value(&mut worker).len(), INLINE_MAX_BYTES);
    }
}

#[test]
fn a_worker_with_too_many_unanswered_requests_breaks_the_rules() {
    let (mut engine, mut worker, mut inbox) = pair_with_invocation();
    for _ in 0..OUTSTANDING_MAX {
        ask(&mut worker, b"key");
        engine.poll_request(&mut inbox).unwrap().unwrap();
    }
    ask(&mut worker, b"key");
    let error = engine.poll_request(&mut inbox).unwrap_err();
    assert_eq!(error, ChannelError::Rules("too many requests are unanswered"));
}

#[test]
fn a_worker_that_asks_outside_an_invocation_breaks_the_rules() {
    let (mut engine, mut worker, mut inbox) = pair();
    ask(&mut worker, b"key");
    let error = engine.poll_request(&mut inbox).unwrap_err();
    assert_matches!(error, ChannelError::Rules(_));
}

#[test]
fn a_function_may_not_finish_while_it_waits_for_an_answer() {
    let (mut engine, mut worker, mut inbox) = pair_with_invocation();
    ask(&mut worker, b"key");
    worker.finish(&Finish::Unwound).unwrap();
    engine.poll_request(&mut inbox).unwrap().unwrap();
    let error = engine.poll_request(&mut inbox).unwrap_err();
    assert_matches!(error, ChannelError::Rules(_));
}

#[test]
fn one_invocation_runs_at_a_time() {
    let (mut engine, _worker, _inbox) = pair_with_invocation();
    assert_eq!(invoke(&mut engine, b"again").unwrap_err(), SendError::Busy);
}

#[test]
fn a_worker_that_names_a_buffer_of_the_engine_breaks_the_rules() {
    let (mut engine, worker, mut inbox) = pair_with_invocation();
    let buffer = engine.alloc(100).unwrap();
    worker.ask(&Operation::SideEffectDone { result: Data::Shared(buffer) }).unwrap();
    let error = engine.poll_request(&mut inbox).unwrap_err();
    assert_matches!(error, ChannelError::Buffer(_));
}

#[test]
fn the_engine_does_not_wait_for_a_worker_that_does_not_read() {
    let (mut engine, _worker, _inbox) = pair();
    let count = RING_BYTES / 8;
    let refused = (0..=count).find_map(|_| engine.send_shutdown().err());
    assert_eq!(refused, Some(SendError::Channel(ChannelError::NotReading)));
}

#[test]
fn a_doorbell_rings_only_for_a_sleeping_engine() {
    let (mut engine, worker, mut inbox) = pair();
    let has_rung = |engine: &EngineSide| {
        let mut count = [0; 8];
        rustix::io::read(engine.doorbell(), &mut count).is_ok()
    };

    worker.log(Level::Info, "awake").unwrap();
    assert!(!has_rung(&engine), "the engine is awake");
    assert!(!engine.prepare_sleep(), "there is a message");
    engine.poll_request(&mut inbox).unwrap().unwrap();

    assert!(engine.prepare_sleep());
    worker.log(Level::Info, "asleep").unwrap();
    worker.log(Level::Info, "again").unwrap();
    assert!(has_rung(&engine));
    assert!(!has_rung(&engine), "the doorbell rings only once for each sleep");
}

#[test]
fn threads_exchange_values_of_all_sizes() {
    let mut engine = engine();
    let fds = engine.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
    let thread = std::thread::spawn(move || {
        let [memory, doorbell] = fds;
        serve(&mut WorkerSide::connect_in_process(&memory, doorbell, "t").unwrap());
    });
    drive(&mut engine, 3_000);
    thread.join().unwrap();
}

#[test]
fn processes_exchange_values_of_all_sizes() {
    let mut engine = engine();
    let mut command = this_test_as_worker();
    engine.pass_to_child(&mut command);
    let mut child = command.spawn().unwrap();
    drive(&mut engine, 3_000);
    assert!(child.wait().unwrap().success());
}

#[test]
fn a_worker_dies_with_its_engine() {
    let mut command = this_test_as_worker();
    command.env("TEST_ENGINE", "1").stdout(Stdio::piped());
    // This process starts a process that plays the engine. That one starts a worker, and is then killed.
    let mut child = command.spawn().unwrap();
    let mut line = String::new();
    let mut out = std::io::BufReader::new(child.stdout.take().unwrap());
    while !line.contains("WORKER") {
        line.clear();
        std::io::BufRead::read_line(&mut out, &mut line).unwrap();
    }

    child.kill().unwrap();
    child.wait().unwrap();
    // The worker holds the other end of the pipe until it dies.
    std::io::copy(&mut out, &mut std::io::sink()).unwrap();
}

/// Runs this test binary again, with only the function below.
fn this_test_as_worker() -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "as_another_process", "--ignored", "--nocapture"]);
    command
}

#[test]
#[ignore = "run by other tests, as a worker or as an engine"]
fn as_another_process() {
    if std::env::var_os("TEST_ENGINE").is_some() {
        let mut engine = engine();
        let mut command = this_test_as_worker();
        command.env_remove("TEST_ENGINE");
        engine.pass_to_child(&mut command);
        let mut child = command.spawn().unwrap();

        // The worker says hello. Then it waits for an invocation for ever.
        let mut inbox = Inbox::default();
        while engine.poll_request(&mut inbox).unwrap().is_none() {
            wait(&engine);
        }

        println!("WORKER");
        std::io::stdout().flush().unwrap();
        // This waits for ever, because this process is killed before its worker ends.
        child.wait().unwrap();
    }
    serve(&mut connect_from_env("t").unwrap().expect("started as a worker"));
}

/// The value of the object with this number. Its length and content follow from the number.
fn value_of(number: u64) -> Vec<u8> {
    let lengths = [0, 1, 7, 8, 100, INLINE_MAX_BYTES, INLINE_MAX_BYTES + 1, 5_000, 70_000];
    let len = lengths[usize::try_from(number).unwrap() % lengths.len()];
    let byte = u8::try_from(number % 251).unwrap();
    vec![byte; len]
}

/// Plays the worker. Each invocation reads the objects 0, 1, … and checks them, until one is absent.
fn serve(worker: &mut WorkerSide) {
    loop {
        match worker.receive().unwrap() {
            Incoming::Shutdown => return,
            other @ (Incoming::Reply { .. } | Incoming::Released | Incoming::GivenUp) => {
                panic!("{other:?} outside an invocation")
            }
            Incoming::Invoke(_) => {}
        }

        for number in 0_u64.. {
            let id = ask(worker, &number.to_le_bytes());
            let Incoming::Reply { id: reply_id, answer } = worker.receive().unwrap() else {
                panic!("a reply")
            };
            assert_eq!(reply_id, id);
            match answer {
                Answer::Value(value) => assert_eq!(&*value, &*value_of(number)),
                Answer::Absent => break,
                other => panic!("{other:?}"),
            }
        }

        let value = value_of(8);
        let draft = worker.place(&value).unwrap().expect("long");
        worker.finish(&Finish::Returned(Data::Shared(draft.buffer()))).unwrap();
    }
}

/// Plays the engine for one invocation. The objects with numbers below `count` exist.
fn drive(engine: &mut EngineSide, count: u64) {
    let mut inbox = Inbox::default();
    invoke(engine, b"").unwrap();

    loop {
        match engine.poll_request(&mut inbox).unwrap() {
            None => wait(engine),
            Some(Request::Hello { .. }) => {}
            Some(Request::Ask { id, operation: Operation::Read { key, .. } }) => {
                let number = u64::from_le_bytes(key.try_into().unwrap());
                if number == count {
                    engine.send_reply(id, &Outcome::Absent).unwrap();
                } else {
                    engine.send_value(id, &value_of(number)).unwrap();
                }
            }
            Some(Request::Finish(Finish::Returned(data))) => {
                let mut result = Vec::new();
                engine.copy_out(data, &mut result).unwrap();
                assert_eq!(result, value_of(8));
                break;
            }
            Some(other) => panic!("{other:?}"),
        }
    }

    engine.send_shutdown().unwrap();
}

#[test]
fn memory_that_is_not_a_sealed_channel_is_refused() {
    let doorbell = || Doorbell::new().unwrap().as_fd().try_clone_to_owned().unwrap();
    let plain: OwnedFd =
        rustix::fs::memfd_create("plain", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    WorkerSide::connect_in_process(&plain, doorbell(), "t").unwrap_err();

    // The memory of a real channel is sealed, so a worker cannot shrink it.
    let engine = engine();
    let [memory, _] = engine.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
    rustix::fs::ftruncate(&memory, 100).unwrap_err();
}
