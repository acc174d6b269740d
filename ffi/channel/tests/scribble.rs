//! Tests with workers that break the rules: they write anything to any place in the shared memory, at any
//! time. The engine's side returns an error or goes on. It never panics, hangs, or reads and writes outside
//! of the memory.
#![expect(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

use std::assert_matches;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use halfmoon_channel::{
    Buffer, ChannelConfig, ChannelError, Data, Doorbell, EngineSide, Finish, Inbox, Invoke, Level,
    Operation, Outcome, Request, WorkerSide,
};
use halfmoon_fuzz::Fuzzer;
use proptest::collection::vec;
use proptest::prelude::*;

// Places in the memory, in bytes. The drawing in `layout.rs` shows them.

/// Where the header has its control words.
const CONTROL: u64 = 512;
/// Where the rings begin.
const RINGS: u64 = 4096;
/// Where the ring from worker to engine begins.
const TO_ENGINE: u64 = RINGS + 256 * 1024;
/// Where the worker's position in that ring is.
const TO_ENGINE_HEAD: u64 = CONTROL + 2 * 64;

/// An engine, and the memory that it shares with a worker.
struct TestEngine {
    engine: EngineSide,
    memory: OwnedFd,
    inbox: Inbox,
    /// The data of the last message.
    data: Vec<u8>,
}

impl TestEngine {
    fn new() -> Self {
        let mut config = ChannelConfig::default();
        config.arena_bytes = 256 * 1024;
        let engine = EngineSide::create(&config, &Doorbell::new().unwrap()).unwrap();
        let [memory, _] = engine.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
        Self { engine, memory, inbox: Inbox::default(), data: Vec::new() }
    }

    fn worker(&self) -> WorkerSide {
        let doorbell = self.engine.doorbell().as_fd().try_clone_to_owned().unwrap();
        WorkerSide::connect_in_process(&self.memory, doorbell, "t").unwrap()
    }

    /// Writes to the shared memory through its descriptor, as a worker could.
    fn write(&self, offset: u64, bytes: &[u8]) {
        rustix::io::pwrite(&self.memory, bytes, offset).unwrap();
    }

    /// Runs one turn of the engine, which takes and answers all requests. Returns `false` once the engine has
    /// found the channel broken.
    fn turn(&mut self) -> bool {
        let input = Data::Inline(b"in");
        let invoke = Invoke { function: "f", instance: 1, attempt: 1, time_limit_ms: 0, input };
        // This may fail because the worker is busy or its ring is broken. Both are fine.
        drop(self.engine.invoke(&invoke));

        for _ in 0..64 {
            let id = match self.engine.poll_request(&mut self.inbox) {
                Err(_) => return false,
                Ok(None) => break,
                Ok(Some(request)) => {
                    let data = data_of(&request);
                    self.data.clear();
                    if let Some(data) = data {
                        self.engine.copy_out(data, &mut self.data).unwrap();
                    }
                    if let Request::Ask { id, .. } = request { Some(id) } else { None }
                }
            };
            if let Some(id) = id
                && self.engine.send_value(id, &[9; 3000]).is_err()
                && self.engine.send_reply(id, &Outcome::Absent).is_err()
            {
                return false;
            }
        }

        if self.engine.prepare_sleep() {
            self.engine.awake();
        }
        true
    }
}

/// The data in a message, if it has some.
fn data_of<'a>(request: &Request<'a>) -> Option<Data<'a>> {
    match *request {
        Request::Finish(Finish::Returned(data) | Finish::Failed(data)) => Some(data),
        Request::Ask { operation, .. } => match operation {
            Operation::Write { value, .. } => value,
            Operation::Call { input, .. } | Operation::CallBegin { input, .. } => Some(input),
            Operation::SideEffectDone { result } => Some(result),
            _ => None,
        },
        _ => None,
    }
}

/// Values that are likely to have a meaning: small numbers, lengths with their complement, extremes.
fn words() -> impl Strategy<Value = u64> {
    prop_oneof![
        any::<u64>(),
        0_u64..5000,
        (0_u32..5000).prop_map(|len| u64::from(len) | u64::from(!len) << 32),
        Just(u64::MAX),
        Just(1 << 32),
    ]
}

/// Places in the header's control lines, at the start of the rings, and anywhere.
fn places() -> impl Strategy<Value = u64> {
    prop_oneof![
        4 => (0_u64..7).prop_map(|line| CONTROL + 64 * line),
        2 => (0_u64..64).prop_map(|word| RINGS + 8 * word),
        4 => (0_u64..64).prop_map(|word| TO_ENGINE + 8 * word),
        1 => (0_u64..(RINGS + 512 * 1024 + 256 * 1024) / 8).prop_map(|word| 8 * word),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_engine_survives_whatever_is_written_to_the_memory(
        rounds in vec(vec((places(), vec(words(), 1..6)), 1..8), 1..8),
    ) {
        let mut test = TestEngine::new();
        let worker = test.worker();
        assert!(test.turn());
        for round in rounds {
            // This may fail, because the worker's own ring may be broken.
            drop(worker.ask(&Operation::Read { table: "t", key: b"k" }));
            for (offset, words) in round {
                let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
                test.write(offset, &bytes);
            }
            if !test.turn() {
                break;
            }
        }
    }

    #[test]
    fn the_engine_survives_whatever_message_is_sent(
        messages in vec((vec(any::<u8>(), 0..60), 0_u8..7), 1..20),
    ) {
        let mut test = TestEngine::new();
        let mut head = 0_u64;
        for (mut bytes, kind) in messages {
            bytes.insert(0, kind);
            let len = u32::try_from(bytes.len()).unwrap();
            let words = bytes.len().div_ceil(8) as u64;
            // The word before a message has its length, and the complement of the length.
            let first_word = u64::from(len) | u64::from(!len) << 32;
            bytes.splice(0..0, first_word.to_le_bytes());
            test.write(TO_ENGINE + head * 8, &bytes);
            head += 1 + words;
            test.write(TO_ENGINE_HEAD, &head.to_le_bytes());
            if !test.turn() {
                break;
            }
        }
    }
}

#[test]
fn a_worker_that_scribbles_while_the_engine_reads_harms_only_itself() {
    for seed in 0..30_u64 {
        let mut test = TestEngine::new();
        let worker = test.worker();
        let stop = Arc::new(AtomicBool::new(false));
        let memory = test.memory.try_clone().unwrap();
        let stopped = Arc::clone(&stop);
        let scribbler = std::thread::spawn(move || {
            let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
            while !stopped.load(Ordering::Relaxed) {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                let place = CONTROL + (state % 6) * 64;
                let value = if state & 64 == 0 { state } else { state % 4096 };
                rustix::io::pwrite(&memory, &value.to_le_bytes(), place).unwrap();
            }
        });

        for _ in 0..200 {
            drop(worker.log(Level::Info, "a line"));
            if !test.turn() {
                break;
            }
        }

        stop.store(true, Ordering::Relaxed);
        scribbler.join().unwrap();
    }
}

/// A worker that writes raw entries into the ring, so it can send what `WorkerSide` never would.
struct Forger {
    test: TestEngine,
    /// The worker's position in the ring, in words.
    head: u64,
}

impl Forger {
    fn new() -> Self {
        let mut forger = Self { test: TestEngine::new(), head: 0 };
        let version = halfmoon_channel::LAYOUT_VERSION;
        assert!(forger.send(&Request::Hello { version, sdk: "forged" }).is_ok());
        forger
    }

    /// Writes an entry with `bytes`. The entry claims a length of `len`, and the ring's position claims that
    /// the entry has `words` words.
    fn push(&mut self, bytes: &[u8], len: u32, words: u64) {
        let mut entry = (u64::from(len) | u64::from(!len) << 32).to_le_bytes().to_vec();
        entry.extend_from_slice(bytes);
        self.test.write(TO_ENGINE + self.head * 8, &entry);
        self.head += words;
        self.test.write(TO_ENGINE_HEAD, &self.head.to_le_bytes());
    }

    fn poll(&mut self) -> Result<(), ChannelError> {
        self.test.engine.poll_request(&mut self.test.inbox).map(drop)
    }

    /// Sends a message, and has the engine take it.
    fn send(&mut self, request: &Request<'_>) -> Result<(), ChannelError> {
        self.forge(request);
        self.poll()
    }

    fn forge(&mut self, request: &Request<'_>) {
        let mut bytes = Vec::new();
        request.encode(&mut bytes).unwrap();
        let len = u32::try_from(bytes.len()).unwrap();
        self.push(&bytes, len, 1 + bytes.len().div_ceil(8) as u64);
    }

    fn invoke(&mut self, input: Data<'_>) {
        let invoke = Invoke { function: "f", instance: 1, attempt: 1, time_limit_ms: 0, input };
        self.test.engine.invoke(&invoke).unwrap();
    }
}

#[test]
fn an_entry_over_the_limit_is_refused() {
    let mut forger = Forger::new();
    forger.push(&[4; 5000], 5000, 1 + 625);
    assert_matches!(forger.poll(), Err(ChannelError::Ring(_)));
}

#[test]
fn an_entry_that_ends_after_the_rings_position_is_refused() {
    let mut forger = Forger::new();
    forger.push(&[4; 100], 100, 2);
    assert_matches!(forger.poll(), Err(ChannelError::Ring(_)));
}

#[test]
fn an_impossible_position_of_the_ring_is_refused() {
    for position in [0, 256 * 1024 / 8 + 100, u64::MAX] {
        let mut forger = Forger::new();
        forger.test.write(TO_ENGINE_HEAD, &u64::to_le_bytes(position));
        assert_matches!(forger.poll(), Err(ChannelError::Ring(_)), "{position}");
    }
}

#[test]
fn the_release_of_a_buffer_that_was_never_sent_is_refused() {
    let mut forger = Forger::new();
    let buffer = forger.test.engine.alloc(5000).unwrap();
    let refused = forger.send(&Request::Release(buffer));
    assert_matches!(refused, Err(ChannelError::Buffer(_)));
}

#[test]
fn a_second_release_of_a_buffer_is_refused() {
    let mut forger = Forger::new();
    let first = forger.test.engine.alloc(5000).unwrap();
    forger.invoke(Data::Shared(first));
    forger.send(&Request::Release(first)).unwrap();
    assert_eq!(forger.test.engine.buffers_in_use(), 0);

    forger.send(&Request::Ask { id: 1, operation: Operation::Now }).unwrap();
    let second = forger.test.engine.alloc(5000).unwrap();
    assert_eq!(second.offset, first.offset, "the place is used again");
    forger.test.engine.send_reply(1, &Outcome::Value(Data::Shared(second))).unwrap();
    let refused = forger.send(&Request::Release(first));
    assert_matches!(refused, Err(ChannelError::Buffer(_)), "the place has another buffer by now");
    assert_eq!(forger.test.engine.buffers_in_use(), 1);
}

#[test]
fn a_request_whose_id_is_not_the_next_one_is_refused() {
    for id in [0, 2, u64::MAX] {
        let mut forger = Forger::new();
        forger.invoke(Data::Inline(b""));
        let refused = forger.send(&Request::Ask { id, operation: Operation::Now });
        assert_matches!(refused, Err(ChannelError::Rules(_)), "{id}");
    }
}

#[test]
fn a_worker_says_hello_first_and_once() {
    let mut forger = Forger { test: TestEngine::new(), head: 0 };
    forger.invoke(Data::Inline(b""));
    let refused = forger.send(&Request::Ask { id: 1, operation: Operation::Now });
    assert_matches!(refused, Err(ChannelError::Rules(_)));

    let mut forger = Forger::new();
    let refused = forger.send(&Request::Hello { version: 1, sdk: "again" });
    assert_matches!(refused, Err(ChannelError::Rules(_)));

    let mut forger = Forger { test: TestEngine::new(), head: 0 };
    let refused = forger.send(&Request::Hello { version: 77, sdk: "from the future" });
    assert_matches!(refused, Err(ChannelError::Version { theirs: 77 }));
}

/// The first byte of a piece of a case that is no message. An offset of four bytes follows, and then what the
/// worker writes there.
const SCRIBBLE: u8 = 0xfe;

/// What a worker of this version sends during an invocation.
fn conversation(version: u32) -> Vec<Vec<u8>> {
    let ask = |id, operation| Request::Ask { id, operation };
    let shared = Data::Shared(Buffer { offset: 128 * 1024, len: 5000, generation: 1 });
    let requests = [
        Request::Hello { version, sdk: "forged" },
        ask(1, Operation::Read { table: "t", key: b"k" }),
        ask(2, Operation::Write { table: "t", key: b"k", value: Some(shared) }),
        Request::Release(Buffer { offset: 0, len: 3000, generation: 1 }),
        Request::Log { level: Level::Info, text: "a line" },
        ask(3, Operation::Call { function: "g", input: Data::Inline(b"in") }),
        Request::Finish(Finish::Returned(Data::Inline(b"out"))),
    ];

    let mut pieces = Vec::from(requests.map(|request| {
        let mut bytes = Vec::new();
        request.encode(&mut bytes).unwrap();
        bytes
    }));
    // One message names its slot.
    pieces[4].splice(0..0, [0xff, 0, 0, 0, 0]);
    pieces.push([&[SCRIBBLE][..], &(CONTROL as u32).to_le_bytes(), &[0; 8]].concat());
    pieces
}

#[test]
fn channel_conversations_survive_fuzzing() {
    let versions = [halfmoon_channel::LAYOUT_VERSION, halfmoon_channel::MANY_INVOCATIONS_VERSION];
    let fuzzer = Fuzzer::new("channel conversations", versions.map(conversation).into());
    Fuzzer { cases: 2000, ..fuzzer }.run(|case| {
        let mut forger = Forger { test: TestEngine::new(), head: 0 };
        case.iter().all(|piece| {
            if let Some((offset, bytes)) =
                piece.strip_prefix(&[SCRIBBLE]).and_then(<[u8]>::split_first_chunk)
            {
                let offset = u64::from(u32::from_le_bytes(*offset)) % (TO_ENGINE + 256 * 1024);
                forger.test.write(offset, bytes);
            } else {
                forger.push(piece, piece.len() as u32, 1 + piece.len().div_ceil(8) as u64);
            }
            forger.test.turn()
        })
    });
}
