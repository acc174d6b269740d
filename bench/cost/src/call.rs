//! Calls of a function that reads an object and writes it. The engine is the real one, without processes and
//! HTTP. Its log and its storage nodes are the fakes that the engine's tests use.

use std::rc::Rc;

use anyhow::ensure;
use halfmoon_client::testing::World;
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::value::Value;
use halfmoon_roots::command::{Command, Ended, Invoked};
use halfmoon_roots::testing::{Scripted, TestEngine};

const MANIFEST: &[u8] = br#"{"functions":[{"name":"f"}],"tables":[{"name":"t"}]}"#;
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

/// Calls the function, one call after the other.
pub(crate) fn call(times: u64) -> anyhow::Result<()> {
    let mut engine = TestEngine::new(World::new(), Rc::new(Scripted(read_and_write)), MANIFEST);
    for number in 0..times {
        let key = u8::try_from(number % OBJECTS)?;
        let request = engine.request("f", &[key]);
        let answer = engine.ask(|reply| Command::Invoke(Box::new(request), reply));
        let has_returned = matches!(answer, Invoked::Ended { ended: Ended::Returned(_), .. });
        ensure!(has_returned, "a call has not returned: {answer:?}");
    }
    Ok(())
}
