//! Calls of a function that reads an object and writes it, or does so for thousands in a transaction. The
//! engine is the real one, without processes and HTTP. Its log and its storage nodes are the fakes that the
//! engine's tests use.

use std::rc::Rc;

use anyhow::ensure;
use halfmoon_client::testing::World;
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::value::Value;
use halfmoon_roots::command::{Command, Ended, Invoked};
use halfmoon_roots::testing::{Scripted, TestEngine};
use halfmoon_wire::many;

const MANIFEST: &[u8] = br#"{"functions":[{"name":"f"}],"tables":[{"name":"t"}]}"#;
const BATCH_MANIFEST: &[u8] =
    br#"{"functions":[{"name":"f"}],"tables":[{"name":"t","transactional":true}]}"#;
/// One repetition stands for this many objects of a transaction.
const BATCH_OBJECTS: u64 = 10;
const VALUE_BYTES: usize = 256;
/// The number of objects that the calls use.
const OBJECTS: u64 = 64;

/// Returns the function's next message to its engine. `sent` is the number of messages before it. This script
/// stands in for a function that reads an object, writes it, and ends. The input is the object's key.
fn read_and_write(input: &Value, sent: u64) -> Message {
    let (table, key) = ("t".to_owned(), input.bytes().to_vec());
    match sent {
        0 => Message::Ask(1, Operation::Read { table, key }),
        1 => {
            let value = Some(Value::from(vec![7; VALUE_BYTES]));
            Message::Ask(2, Operation::Write { table, key, value })
        }
        _ => Message::Finish(Finished::Returned(Value::default())),
    }
}

/// The same for a transaction that reads new objects, and then writes them. The input has the first key, and
/// the number of objects.
fn read_and_write_many(input: &Value, sent: u64) -> Message {
    let input = input.bytes();
    let [first, count] = [0, 1].map(|index| u64::from_le_bytes(input.as_chunks().0[index]));
    // The keys are in no order.
    let key = |index: u64| (first + index).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    let (table, at_once) = ("t".to_owned(), many::KEYS_MAX as u64);
    let reads = count.div_ceil(at_once);

    let operation = match sent.checked_sub(1) {
        None => Operation::TxnBegin,
        Some(read) if read < reads => {
            let keys = Vec::from_iter((read * at_once..count).take(many::KEYS_MAX).map(key));
            let keys = many::encode_keys(&Vec::from_iter(keys.iter().map(|key| &key[..])));
            Operation::ReadMany { table, keys: keys.into() }
        }
        Some(done) if done - reads < count => Operation::Write {
            table,
            key: key(done - reads).into(),
            value: Some(vec![7; 8].into()),
        },
        Some(done) if done - reads == count => Operation::TxnCommit,
        Some(_) => return Message::Finish(Finished::Returned(Value::default())),
    };
    Message::Ask(sent + 1, operation)
}

/// Calls the function, one call after the other.
pub(crate) fn call(times: u64) -> anyhow::Result<()> {
    let engine = TestEngine::new(World::new(), Rc::new(Scripted(read_and_write)), MANIFEST);
    call_each(engine, (0..times).map(|number| vec![(number % OBJECTS) as u8]))
}

/// Runs transactions of `width` objects each.
pub(crate) fn batches(times: u64, width: u64) -> anyhow::Result<()> {
    let script = Rc::new(Scripted(read_and_write_many));
    let engine = TestEngine::new(World::new(), script, BATCH_MANIFEST);
    let input = |number: u64| [number * width, width].map(u64::to_le_bytes).concat();
    call_each(engine, (0..times * BATCH_OBJECTS / width).map(input))
}

fn call_each(mut engine: TestEngine, inputs: impl Iterator<Item = Vec<u8>>) -> anyhow::Result<()> {
    for input in inputs {
        let request = engine.request("f", &input);
        let answer = engine.ask(|reply| Command::Invoke(Box::new(request), reply));
        let has_returned = matches!(answer, Invoked::Ended { ended: Ended::Returned(_), .. });
        ensure!(has_returned, "a call has not returned: {answer:?}");
    }
    Ok(())
}
