//! Tests that programs built with release 0.1.0 still run in this engine. The test plays a worker of such a
//! program. It spells out the layout and the messages of that release byte by byte, without this package's
//! code.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::os::fd::OwnedFd;

use halfmoon_channel::{
    Buffer, ChannelConfig, Data, Doorbell, EngineSide, Finish, Inbox, Invoke, Operation, Outcome,
    Request, RunsAs, Slot, WorkerSide,
};

/// A ring in the shared memory.
struct Ring {
    /// The offset of the word that says how far the ring is written. All offsets are in bytes.
    written: u64,
    /// The offset of the word that says how far the ring is read.
    read: u64,
    /// The offset of the first entry.
    entries: u64,
    /// Where the next entry begins, in words from `entries`.
    position: u64,
}

/// Bytes of a ring.
const RING_BYTES: u64 = 256 * 1024;

/// A worker of release 0.1.0. It reads and writes the shared memory through its descriptor, without a
/// mapping.
struct OldWorker {
    memory: OwnedFd,
    from_engine: Ring,
    to_engine: Ring,
}

impl OldWorker {
    fn new(engine: &EngineSide) -> Self {
        let memory = engine.spawn_fds()[0].try_clone_to_owned().unwrap();
        let from_engine = Ring { written: 512, read: 576, entries: 4096, position: 0 };
        let entries = 4096 + RING_BYTES;
        let to_engine = Ring { written: 640, read: 704, entries, position: 0 };
        Self { memory, from_engine, to_engine }
    }

    fn word(&self, offset: u64) -> u64 {
        let mut word = [0; 8];
        rustix::io::pread(&self.memory, &mut word, offset).unwrap();
        u64::from_le_bytes(word)
    }

    fn write(&self, offset: u64, bytes: &[u8]) {
        assert_eq!(rustix::io::pwrite(&self.memory, bytes, offset).unwrap(), bytes.len());
    }

    fn send(&mut self, message: &[u8]) {
        let len = u32::try_from(message.len()).unwrap();
        let entry = self.to_engine.entries + self.to_engine.position * 8;
        self.write(entry, &(u64::from(len) | u64::from(!len) << 32).to_le_bytes());
        self.write(entry + 8, message);
        self.to_engine.position += 1 + message.len().div_ceil(8) as u64;
        self.write(self.to_engine.written, &self.to_engine.position.to_le_bytes());
    }

    /// Takes the next message of the engine, if there is one.
    fn receive(&mut self) -> Option<Vec<u8>> {
        let Ring { written, read, entries, position } = self.from_engine;
        if self.word(written) == position {
            return None;
        }
        let entry = entries + position * 8;
        let [len, complement] = [self.word(entry) & 0xffff_ffff, self.word(entry) >> 32];
        assert_eq!(len ^ complement, 0xffff_ffff);
        let mut message = vec![0; usize::try_from(len).unwrap()];
        rustix::io::pread(&self.memory, &mut message, entry + 8).unwrap();
        self.from_engine.position += 1 + len.div_ceil(8);
        self.write(read, &self.from_engine.position.to_le_bytes());
        Some(message)
    }
}

/// A text or byte string in a message: its length, and then its bytes.
fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap().to_le_bytes(), bytes].concat()
}

/// The name of a buffer in a message.
fn buffer_name(buffer: Buffer) -> Vec<u8> {
    [buffer.offset, buffer.len, buffer.generation].map(u32::to_le_bytes).concat()
}

fn engine() -> EngineSide {
    EngineSide::create(&ChannelConfig::default(), &Doorbell::new().unwrap()).unwrap()
}

#[test]
fn a_worker_of_release_0_1_0_is_served_as_that_release_served_it() {
    let (mut engine, mut inbox) = (engine(), Inbox::default());
    let mut worker = OldWorker::new(&engine);

    let [magic, layout, memory_bytes, ring_bytes, arena_bytes] =
        [0, 8, 16, 24, 32].map(|offset| worker.word(offset));
    assert_eq!(magic, u64::from_le_bytes(*b"halfmoon"));
    assert_eq!((layout, ring_bytes), (2, RING_BYTES));
    assert_eq!(memory_bytes, 4096 + 2 * RING_BYTES + arena_bytes);

    // The first third of the arena is the engine's, and the rest is the worker's.
    let workers_part = u32::try_from(arena_bytes / 3).unwrap();
    worker.send(&[&[1], &2_u32.to_le_bytes()[..], &with_length(b"rust 0.1.0")].concat());
    let hello = engine.poll(&mut inbox).unwrap();
    assert_eq!(hello, Some((Slot::FIRST, Request::Hello { version: 2, sdk: "rust 0.1.0" })));

    for round in 0..3_u64 {
        for runs_as in RunsAs::ALL {
            assert_eq!(engine.vacant(runs_as), Some(Slot::FIRST), "the worker has only this slot");
        }

        let input = Data::Inline(b"in");
        let invoke = Invoke { function: "f", instance: 7, attempt: 1, time_limit_ms: 9, input };
        engine.invoke_in(Slot::FIRST, &invoke).unwrap();
        assert!(RunsAs::ALL.into_iter().all(|runs_as| engine.vacant(runs_as).is_none()));

        let expected = [
            &[1][..],
            &7_u128.to_le_bytes(),
            &1_u32.to_le_bytes(),
            &9_u64.to_le_bytes(),
            &with_length(b"f"),
            &[0],
            &with_length(b"in"),
        ];
        assert_eq!(worker.receive(), Some(expected.concat()));

        // The worker reads an object.
        let id = round * 2 + 1;
        let ask = |id: u64| [&[2], &id.to_le_bytes()[..]].concat();
        worker.send(&[ask(id), vec![1], with_length(b"t"), with_length(b"k")].concat());
        let read = Request::Ask { id, operation: Operation::Read { table: "t", key: b"k" } };
        assert_eq!(engine.poll(&mut inbox).unwrap(), Some((Slot::FIRST, read)));
        engine.reply_in(Slot::FIRST, id, &Outcome::Value(Data::Inline(b"v"))).unwrap();
        assert_eq!(worker.receive(), Some([ask(id), vec![2, 0], with_length(b"v")].concat()));

        // The worker writes a long value, whose buffer comes back.
        let buffer = Buffer { offset: workers_part, len: 5000, generation: 1 };
        let (id, long) = (id + 1, Data::Shared(buffer));
        let object = [with_length(b"t"), with_length(b"k")].concat();
        worker.send(&[ask(id), vec![2], object, vec![1, 1], buffer_name(buffer)].concat());
        let operation = Operation::Write { table: "t", key: b"k", value: Some(long) };
        let write = Request::Ask { id, operation };
        assert_eq!(engine.poll(&mut inbox).unwrap(), Some((Slot::FIRST, write)));
        engine.release(buffer).unwrap();
        assert_eq!(worker.receive(), Some([vec![4], buffer_name(buffer)].concat()));
        engine.reply_in(Slot::FIRST, id, &Outcome::Done).unwrap();
        assert_eq!(worker.receive(), Some([ask(id), vec![1]].concat()));

        // The worker gets no message about the buffer of its result. It takes the buffer back with the next
        // invocation.
        worker.send(&[vec![5, 1, 1], buffer_name(buffer)].concat());
        let finish = Request::Finish(Finish::Returned(long));
        assert_eq!(engine.poll(&mut inbox).unwrap(), Some((Slot::FIRST, finish)));
        engine.release_result(buffer).unwrap();
        assert!(engine.flush().unwrap());
        assert_eq!(worker.receive(), None);
    }

    engine.send_shutdown().unwrap();
    assert_eq!(worker.receive(), Some(vec![3]));
}

#[test]
fn in_an_engine_of_release_0_1_0_a_worker_runs_one_invocation_at_a_time() {
    let (mut engine, mut inbox) = (engine(), Inbox::default());
    // This word says which messages the engine knows. Release 0.1.0 leaves it at 0.
    OldWorker::new(&engine).write(40, &[0; 8]);
    let [memory, doorbell] = engine.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
    let worker = WorkerSide::connect_in_process(&memory, doorbell, "new").unwrap();
    let hello = engine.poll(&mut inbox).unwrap();
    assert_eq!(hello, Some((Slot::FIRST, Request::Hello { version: 2, sdk: "new" })));
    assert!(worker.tasks().is_none() && worker.thread(1).is_none());
}
