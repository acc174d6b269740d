//! Tests that the engine's side allocates no memory after its creation, and the worker reads a value where
//! the network has written it.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::assert_matches;
use std::sync::atomic::Ordering;

use allocation_counter::measure;
use halfmoon_channel::{
    Answer, ChannelConfig, Data, Doorbell, EngineSide, Inbox, Incoming, Invoke, Operation, Outcome,
    Received, Request, WorkerSide,
};
use halfmoon_transport::Memory;

const MIB: usize = 1 << 20;

/// The engine's part of a read of 1 MiB: it takes the request, lets the value arrive, and answers. Returns
/// the value's offset in the arena.
fn answer(engine: &mut EngineSide, inbox: &mut Inbox, round: u64) -> u32 {
    let Some(Request::Ask { id, operation: Operation::Read { .. } }) =
        engine.poll_request(inbox).unwrap()
    else {
        panic!("a read")
    };

    let buffer = engine.alloc(MIB).unwrap();
    let region = engine.region();
    let first = usize::try_from(buffer.offset).unwrap() / 8;
    for word in &region.words()[first..first + MIB / 8] {
        word.store(round, Ordering::Relaxed);
    }

    engine.send_reply(id, &Outcome::Value(Data::Shared(buffer))).unwrap();
    assert!(engine.prepare_sleep());
    engine.awake();
    buffer.offset
}

#[test]
fn the_engine_neither_copies_nor_allocates_in_a_loop_of_large_reads() {
    let config = ChannelConfig::default();
    let mut engine = EngineSide::create(&config, &Doorbell::new().unwrap()).unwrap();
    let [memory, doorbell] = engine.spawn_fds().map(|fd| fd.try_clone_to_owned().unwrap());
    let mut worker = WorkerSide::connect_in_process(&memory, doorbell, "t").unwrap();
    let mut inbox = Inbox::default();

    let input = Data::Inline(b"");
    engine.poll_request(&mut inbox).unwrap().unwrap();
    let invoke = Invoke { function: "f", instance: 1, attempt: 1, time_limit_ms: 0, input };
    engine.invoke(&invoke).unwrap();
    assert_matches!(worker.receive().unwrap(), Incoming::Invoke(_));

    // The worker holds each value until it has the next one.
    let mut held = None;
    let mut offsets = Vec::new();
    for round in 0..100 {
        worker.ask(&Operation::Read { table: "t", key: b"k" }).unwrap();
        let mut offset = 0;
        let allocations = measure(|| offset = answer(&mut engine, &mut inbox, round));
        assert_eq!(allocations.count_total, 0, "the engine's side allocated in round {round}");

        let Incoming::Reply { answer: Answer::Value(Received::InArena(value)), .. } =
            worker.receive().unwrap()
        else {
            panic!("a value in the arena")
        };
        assert_eq!(value.arena_offset(), offset);
        let is_right = value.as_chunks::<8>().0.iter().all(|chunk| *chunk == round.to_ne_bytes());
        assert!(is_right && value.len() == MIB);

        offsets.push(offset);
        held = Some(value);
    }

    drop(held);
    assert!(engine.buffers_in_use() <= 2, "{} buffers are in use", engine.buffers_in_use());
    offsets.sort_unstable();
    offsets.dedup();
    assert!(offsets.len() <= 2, "the values were at {offsets:?}, and two places are enough");
}
