//! Measures how many appends the ordering core judges and encodes in a second, on one thread.
//!
//! `cargo run --release -p halfmoon-order --example order_rate`
#![allow(clippy::print_stdout, clippy::disallowed_methods, reason = "a measurement")]

use std::time::Instant;

use halfmoon_order::{Order, Verdict, Window};
use halfmoon_wire::{
    Append, Condition, Epoch, Incarnation, LocalId, Message, NodeId, RecordKind, SeqNum, Tag,
    append_views,
};

const APPENDS: u64 = 1_000_000;
const PAYLOAD_BYTES: usize = 256;

/// The number of steps of each instance.
const STEPS: u64 = 8;

/// The number of objects that the steps write to.
const OBJECTS: u64 = 50_000;

/// After this many appends, the records are committed and the appends answered, as in a cluster.
const ANSWERED_EVERY: u64 = 128;

/// The conditions and tags of an append.
#[derive(Default)]
struct Shape {
    conditions: Vec<Condition>,
    tags: Vec<Tag>,
}

fn main() {
    measure("without tags", |_| Shape::default());
    measure("conditional step and object", step);
}

/// Returns the shape of a function's write. It is the next step of a short-lived instance, and goes to one of
/// many objects.
fn step(index: u64) -> Shape {
    // Tags are hashes. These factors spread them in the same way.
    let instance = Tag((index / STEPS).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let object = Tag((index % OBJECTS + 1).wrapping_mul(0xd134_2543_de82_ef95));
    let is_next = Condition::Length { tag: instance, length: index % STEPS };
    Shape { conditions: vec![is_next], tags: vec![instance, object] }
}

fn measure(name: &str, shape: impl Fn(u64) -> Shape) {
    let messages: Vec<Vec<u8>> = (0..APPENDS).map(|index| message(index, shape(index))).collect();
    let mut order = Order::new(Epoch(1));
    let mut window = Window::new(64 << 20, SeqNum(1));

    let start = Instant::now();
    for (number, bytes) in (1u64..).zip(&messages) {
        let Some(Ok((_, append))) = append_views(bytes).and_then(|mut all| all.next()) else {
            return;
        };
        let verdict = order.append(number, NodeId(1), Incarnation(1), &append, &mut window);
        assert_eq!(verdict, Verdict::Ordered(SeqNum(number)));
        if number % ANSWERED_EVERY == 0 {
            order.note_committed(SeqNum(number));
            order.note_answered(NodeId(1), Incarnation(1), LocalId(number));
            window.release(SeqNum(number));
        }
    }

    let elapsed = start.elapsed();
    let each_ns = elapsed.as_nanos() / u128::from(APPENDS);
    let appends = f64::from(u32::try_from(APPENDS).unwrap_or(u32::MAX));
    let millions = appends / elapsed.as_secs_f64() / 1e6;
    println!("{name}: {PAYLOAD_BYTES} B records, {each_ns} ns each, {millions:.2} M/s");
}

/// Encodes one append.
fn message(index: u64, shape: Shape) -> Vec<u8> {
    let append = Append {
        local: LocalId(index + 1),
        kind: RecordKind::Data,
        horizon: SeqNum::MAX,
        conditions: shape.conditions,
        tags: shape.tags,
        payload: &[7; PAYLOAD_BYTES],
    };
    Message::Append { epoch: Epoch(1), append }.to_bytes()
}
