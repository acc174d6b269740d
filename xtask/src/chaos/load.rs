//! Clients that make reservations through all gateways. A [`History`] records when each reservation began and
//! ended, and its answer.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::audit::{ClientAnswer, Snapshot};
use super::plan::Random;
use crate::http::{Reply, Request, send};

/// The number of clients.
pub(super) const CLIENTS: usize = 6;
/// Pause of a client between two reservations.
const RESERVE_PAUSE: Duration = Duration::from_millis(60);
/// How long one gateway may take to answer. After that, another one is asked.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The deadline that the gateway gets, in ms. It is a little shorter than [`ANSWER_WITHIN`], so that the
/// client still gets the answer that the deadline has passed.
const DEADLINE_MS: &str = "2500";
/// Pause before another gateway is asked.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a client tries to make one reservation while faults happen. Then it gives up on the answer.
const GIVE_UP_AFTER: Duration = Duration::from_secs(4);
/// The maximum padding of a request, in bytes. The padding makes the log grow faster.
const FILLER_MAX: u64 = 30_000;
/// The number of hotels in the travel application. It has as many flights.
const HOTELS: usize = 80;
/// The number of parts in which the application's tables are filled.
const POPULATE_PARTS: usize = 8;
/// The number of reservations that are looked up at once.
const LOOKED_UP_AT_ONCE: usize = 100;

/// The gateways of a cluster. Requests go to them in turn.
pub(super) struct Gateways {
    addresses: Vec<SocketAddr>,
    /// The number of requests so far.
    requests: AtomicUsize,
}

/// The result of a request to run a function.
enum Answer {
    /// The function's result.
    Result(Value),
    /// No answer, or none that is final.
    NotYet,
    /// A final answer that is not a result.
    Rejected(String),
}

impl Gateways {
    pub(super) fn new(addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, requests: AtomicUsize::new(0) }
    }

    fn next(&self) -> SocketAddr {
        self.addresses[self.requests.fetch_add(1, Ordering::Relaxed) % self.addresses.len()]
    }

    /// Sends a GET request to every gateway. Returns the answer of each, or `None` if it has not answered.
    pub(super) fn each(&self, path: &str) -> Vec<Option<Reply>> {
        let request =
            Request { method: "GET", path, headers: &[], body: b"", timeout: ANSWER_WITHIN };
        self.addresses.iter().map(|to| send(*to, &request).ok()).collect()
    }

    /// Asks one gateway, once.
    fn once(&self, function: &str, headers: &[(&str, &str)], input: &Value) -> Answer {
        let path = format!("/v1/functions/travel.{function}/invoke");
        let body = input.to_string();
        let headers = [headers, &[("halfmoon-deadline-ms", DEADLINE_MS)]].concat();
        let request = Request {
            method: "POST",
            path: &path,
            headers: &headers,
            body: body.as_bytes(),
            timeout: ANSWER_WITHIN,
        };

        // Without an answer, the request may or may not have had an effect.
        let Ok(reply) = send(self.next(), &request) else { return Answer::NotYet };
        match reply.status {
            200 => serde_json::from_slice(&reply.body).map_or(Answer::NotYet, Answer::Result),
            // A call that was parked, or given up after too many attempts, is answered with 5xx. Faults can
            // cause both.
            202 | 408 | 429 | 500.. => Answer::NotYet,
            status => Answer::Rejected(format!("{function}: {status}: {}", reply.text())),
        }
    }

    /// Asks one gateway after the other, until the function has returned a result.
    pub(super) fn invoke(
        &self,
        function: &str,
        headers: &[(&str, &str)],
        input: &Value,
        within: Duration,
    ) -> anyhow::Result<Value> {
        let end = Instant::now() + within;
        while Instant::now() < end {
            match self.once(function, headers, input) {
                Answer::Result(value) => return Ok(value),
                Answer::NotYet => std::thread::sleep(RETRY_PAUSE),
                Answer::Rejected(why) => anyhow::bail!(why),
            }
        }
        anyhow::bail!("{function} did not end within {} s", within.as_secs())
    }

    /// Deploys the travel application, which is in the program itself, and fills its tables.
    pub(super) fn deploy(&self, program: &Path, within: Duration) -> anyhow::Result<()> {
        let binary = std::fs::read(program)?;
        let request = Request {
            method: "POST",
            path: "/v1/deploy?namespace=travel&protocol=halfmoon-read",
            headers: &[],
            body: &binary,
            timeout: within,
        };
        let reply = send(self.next(), &request).context("not deployed")?;
        anyhow::ensure!(reply.status == 200, "not deployed: {}", reply.text());

        for part in 0..POPULATE_PARTS {
            let key = format!("populate-{part}");
            let input = json!({ "part": part, "atomic": true });
            self.invoke("populate", &[("idempotency-key", &key)], &input, within)?;
        }
        Ok(())
    }

    /// Reads what the state has of these reservations, and how many places are left.
    pub(super) fn inspect(&self, ids: &[String], within: Duration) -> anyhow::Result<Snapshot> {
        let headers = [("halfmoon-consistency", "linearizable")];
        let read = |input: Value| self.invoke("inspect", &headers, &input, within);

        let mut objects = read(json!({ "objects": true, "atomic": true }))?;
        let mut snapshot = Snapshot {
            rooms_left: take_map(&mut objects, "rooms_left")?,
            seats_left: take_map(&mut objects, "seats_left")?,
            ..Snapshot::default()
        };
        // The audit checks only the objects that it gets, so it would not notice a missing one.
        let (hotels, flights) = (snapshot.rooms_left.len(), snapshot.seats_left.len());
        anyhow::ensure!(
            hotels == HOTELS && flights == HOTELS,
            "the state has only {hotels} hotels and {flights} flights"
        );

        for ids in ids.chunks(LOOKED_UP_AT_ONCE) {
            let mut part = read(json!({ "ids": ids, "atomic": true }))?;
            snapshot.rows.append(&mut take_map(&mut part, "rows")?);
            snapshot.orders.append(&mut take_map(&mut part, "orders")?);
        }
        Ok(snapshot)
    }
}

/// Takes the map with this name out of the result of `inspect`.
fn take_map<M: DeserializeOwned>(result: &mut Value, name: &str) -> anyhow::Result<M> {
    serde_json::from_value(result[name].take()).with_context(|| format!("no map of {name}"))
}

/// One reservation, as its client saw it.
#[derive(Clone, Debug)]
pub(super) struct Reservation {
    pub(super) number: usize,
    /// When the client first sent the request, counted from the start of the load.
    pub(super) began: Duration,
    /// When the client got an answer.
    pub(super) ended: Option<Duration>,
    pub(super) answer: ClientAnswer,
    /// The text of a final answer that is not a result. Any such answer fails the run.
    pub(super) rejection: Option<String>,
}

/// All reservations.
#[derive(Default)]
pub(super) struct History {
    pub(super) reservations: Vec<Reservation>,
}

/// The load, which all clients share.
pub(super) struct Load<'a> {
    pub(super) gateways: &'a Gateways,
    pub(super) began: Instant,
    /// Whether clients stop making reservations.
    is_over: &'a AtomicBool,
    history: &'a Mutex<History>,
    /// The number of the next reservation.
    next: AtomicUsize,
}

/// The id of a reservation. It is also the idempotency key of its request.
pub(super) fn id(number: usize) -> String {
    format!("reservation-{number}")
}

/// Parses the result of a reservation.
fn parse_answer(mut result: Value) -> ClientAnswer {
    match serde_json::from_value(result["row"].take()) {
        Ok(Some(row)) => ClientAnswer::Done(row),
        Ok(None) => ClientAnswer::Refused,
        Err(_) => ClientAnswer::Unknown,
    }
}

/// The input of a reservation. The same number always has the same input.
fn input(number: usize) -> Value {
    let mut random = Random(number as u64);
    let (hotel, flight) = (random.below(HOTELS as u64), random.below(HOTELS as u64));
    // Most inputs are small. Some are large, to make the log grow.
    let filler_len = if random.below(4) == 0 { random.below(FILLER_MAX) } else { 0 };
    let filler = "x".repeat(usize::try_from(filler_len).unwrap_or(0));
    json!({
        "op": "reserve", "id": id(number), "hotel": hotel, "flight": flight, "atomic": true,
        "filler": filler,
    })
}

impl<'a> Load<'a> {
    pub(super) fn new(
        gateways: &'a Gateways,
        is_over: &'a AtomicBool,
        history: &'a Mutex<History>,
    ) -> Self {
        Self { gateways, began: Instant::now(), is_over, history, next: AtomicUsize::new(0) }
    }

    /// Runs one client. It makes reservations until the load is over.
    pub(super) fn run(&self) {
        while !self.is_over.load(Ordering::Acquire) {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let reservation = self.reserve(number);
            let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
            history.reservations.push(reservation);
            drop(history);
            std::thread::sleep(RESERVE_PAUSE);
        }
    }

    /// Makes a reservation, or gives up on the answer after a while.
    fn reserve(&self, number: usize) -> Reservation {
        let began = self.began.elapsed();
        let (key, input) = (id(number), input(number));
        let mut reservation = Reservation {
            number,
            began,
            ended: None,
            answer: ClientAnswer::Unknown,
            rejection: None,
        };
        while self.began.elapsed() < began + GIVE_UP_AFTER {
            match self.gateways.once("frontend", &[("idempotency-key", &key)], &input) {
                Answer::Result(value) => {
                    reservation.ended = Some(self.began.elapsed());
                    reservation.answer = parse_answer(value);
                    break;
                }
                Answer::NotYet => std::thread::sleep(RETRY_PAUSE),
                Answer::Rejected(why) => {
                    reservation.rejection = Some(why);
                    break;
                }
            }
        }
        reservation
    }
}

/// Asks again for a reservation that has no answer, until there is one.
pub(super) fn ask_again(
    gateways: &Gateways,
    number: usize,
    within: Duration,
) -> anyhow::Result<ClientAnswer> {
    let key = id(number);
    gateways
        .invoke("frontend", &[("idempotency-key", &key)], &input(number), within)
        .map(parse_answer)
}
