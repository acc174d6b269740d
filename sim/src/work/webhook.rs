//! The program of the webhook. What it does with an event depends on the event's number.

use halfmoon_channel::webhook::Request;

use super::caller::{Caller, Stopped};
use super::programs::own_table;
use crate::check::functions::PUT_OFF;
use crate::time::MILLI;

/// The result for a forged request.
const FORGED: &[u8] = b"401 text/plain\n";

/// How long the webhook takes to refuse a forged request, in ns. Real ones arrive meanwhile.
pub(super) const REFUSES_AFTER_NS: u64 = 5 * MILLI;

/// A request for an event. The signature of a real one is the number of its delivery.
pub(super) fn request(event: u8, delivery: Option<u8>) -> Vec<u8> {
    let headers = delivery.iter().map(|it| ("signature".to_owned(), it.to_string())).collect();
    Request { method: "POST".to_owned(), query: String::new(), headers, body: vec![event] }.encode()
}

/// The result with which an event is handled. Some events fail after their write.
pub(super) const fn last_result(event: u8) -> &'static [u8] {
    if event % 3 == 1 { b"503 text/plain\nhalf done" } else { b"200 text/plain\n" }
}

/// Writes an object of its own. The first delivery of some events only reads it, and asks for another one.
pub(super) async fn hook(caller: &Caller, input: &[u8]) -> Result<Vec<u8>, Stopped> {
    let request = Request::decode(input).expect("clients send requests");
    let Some(delivery) = request.header("signature") else {
        caller.sleep(REFUSES_AFTER_NS).await;
        return Ok(FORGED.to_vec());
    };

    // Under one of the two protocols, a read is logged.
    let (event, key) = (request.body[0], caller.instance().0.to_le_bytes());
    let table = own_table(event % 2);
    caller.read(&table, &key).await?;
    if event % 3 == 2 && delivery == "0" {
        return Ok(PUT_OFF.to_vec());
    }
    caller.write(&table, &key, Vec::new()).await?;
    Ok(last_result(event).to_vec())
}
