//! The workload of the travel application: clients reserve seats and rooms through all gateways, and give up
//! on an answer after a while. No effect may be lost or doubled, and places have to be sold in order.

#[path = "../../../bench/src/audit.rs"]
#[expect(unreachable_pub, reason = "the audit that the demo has, which is public there")]
mod audit;
mod order;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::driver::Driver;
use super::gateways::{ANSWER_WITHIN, RETRY_PAUSE};
use super::plan::Random;
use super::stage::{END_WITHIN, Stage, Workload, lock};
use super::verdict::PRINTED_MAX;
use audit::{ClientAnswer, Findings, Snapshot, audit};

/// The number of clients.
const CLIENTS: usize = 6;
/// Pause of a client between two reservations.
const RESERVE_PAUSE: Duration = Duration::from_millis(60);
/// How long a client tries to make one reservation while faults happen. Then it gives up on the answer.
const GIVE_UP_AFTER: Duration = Duration::from_secs(4);
/// Of the reservations without an answer, one in this many is sent again.
const ASK_AGAIN_EVERY: usize = 2;
/// The maximum padding of a request, in bytes. The padding makes the log grow faster.
const FILLER_MAX: u64 = 30_000;
/// The number of hotels in the travel application. It has as many flights.
const HOTELS: usize = 80;
/// The number of parts in which the application's tables are filled.
const POPULATE_PARTS: usize = 8;
/// The number of reservations that are looked up at once.
const LOOKED_UP_AT_ONCE: usize = 100;

/// One reservation, as its client saw it.
#[derive(Clone, Debug)]
struct Reservation {
    number: usize,
    /// When the client first sent the request, counted from the start of the run.
    began: Duration,
    /// When the client got an answer.
    ended: Option<Duration>,
    answer: ClientAnswer,
}

/// The clients of the travel application.
#[derive(Default)]
pub(super) struct Travel {
    /// All reservations.
    history: Mutex<Vec<Reservation>>,
    /// The number of the next reservation.
    next: AtomicUsize,
}

impl Workload for Travel {
    /// Deploys the travel application, which is in the program itself, and fills its tables.
    fn deploy(&self, stage: &Stage) -> anyhow::Result<()> {
        let path = "/v1/deploy?namespace=travel&protocol=halfmoon-read";
        let reply = stage.gateways.post(path, &[], &fs::read(&stage.setup.program)?, END_WITHIN);
        let reply = reply.context("a deployment has no answer")?;
        anyhow::ensure!(reply.status == 200, "not deployed: {}", reply.text());

        for part in 0..POPULATE_PARTS {
            let key = format!("populate-{part}");
            let input = json!({ "part": part, "atomic": true });
            invoke(stage, "populate", &[("idempotency-key", &key)], &input)?;
        }
        Ok(())
    }

    fn run(&self, stage: &Stage) {
        std::thread::scope(|scope| {
            for _ in 0..CLIENTS {
                scope.spawn(|| self.run_client(stage));
            }
        });
        stage.note(self.ask_some_again(stage));
        stage.note(self.write_history(stage));
    }

    fn judge(&self, stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
        let history = lock(&self.history);
        let answers = history.iter().map(|one| (id(one.number), one.answer.clone()));
        let answers: BTreeMap<String, ClientAnswer> = answers.collect();
        let count = |wanted| answers.values().filter(|answer| **answer == wanted).count();
        let (sold_out, unknown) = (count(ClientAnswer::Refused), count(ClientAnswer::Unknown));
        println!("reservations: {}, sold out {sold_out}, unknown {unknown}", answers.len());

        let ids: Vec<String> = answers.keys().cloned().collect();
        let state = driver.supervise(|| inspect(stage, &ids)).context("no audit")?;
        let (findings, order) = (audit(&answers, &state), order::out_of_order(&history));
        let Findings { effects, lost, doubled, contradicted, .. } = findings;
        println!(
            "audit: {effects} effects, lost {lost}, doubled {doubled}, contradicted {contradicted}, out \
             of order {}",
            order.len()
        );

        order.into_iter().take(PRINTED_MAX).for_each(|finding| stage.note_wrong(finding));
        anyhow::ensure!(findings.clean(), "the audit finds: {}", findings.examples.join("; "));
        Ok(())
    }
}

impl Travel {
    /// Runs one client. It makes reservations until the faults are over.
    fn run_client(&self, stage: &Stage) {
        while !stage.is_over() {
            let reservation = reserve(stage, self.next.fetch_add(1, Ordering::Relaxed));
            lock(&self.history).push(reservation);
            std::thread::sleep(RESERVE_PAUSE);
        }
    }

    /// Sends some of the unanswered reservations again, until they are answered. The others stay unanswered.
    fn ask_some_again(&self, stage: &Stage) -> anyhow::Result<()> {
        for Reservation { number, answer, .. } in lock(&self.history).iter_mut() {
            if *answer == ClientAnswer::Unknown && *number % ASK_AGAIN_EVERY == 0 {
                let (key, input) = (id(*number), input(*number));
                let result = invoke(stage, "frontend", &[("idempotency-key", &key)], &input)?;
                *answer = parse_answer(result);
            }
        }
        Ok(())
    }

    /// Writes a line for each reservation to a file: what its client was told, and when.
    fn write_history(&self, stage: &Stage) -> anyhow::Result<()> {
        let mut file = File::create(stage.setup.folder.join("history"))?;
        for reservation in lock(&self.history).iter() {
            let ended = reservation.ended.map_or("-".to_owned(), |at| at.as_millis().to_string());
            let (id, began) = (id(reservation.number), reservation.began.as_millis());
            writeln!(file, "{id} {began} ms to {ended} ms: {:?}", reservation.answer)?;
        }
        Ok(())
    }
}

/// Makes a reservation, or gives up on the answer after a while.
fn reserve(stage: &Stage, number: usize) -> Reservation {
    let began = stage.now();
    let (key, input) = (id(number), input(number));
    while stage.now() < began + GIVE_UP_AFTER {
        match ask(stage, "frontend", &[("idempotency-key", &key)], &input) {
            Ok(Some(result)) => {
                let (ended, answer) = (Some(stage.note_answer()), parse_answer(result));
                return Reservation { number, began, ended, answer };
            }
            Ok(None) => std::thread::sleep(RETRY_PAUSE),
            Err(rejection) => {
                stage.note(Err(rejection));
                break;
            }
        }
    }
    Reservation { number, began, ended: None, answer: ClientAnswer::Unknown }
}

/// Asks one gateway for the result of a function, once. `None`: there is no answer, or none that is final. A
/// final answer that is not a result is an error.
fn ask(
    stage: &Stage,
    function: &str,
    headers: &[(&str, &str)],
    input: &Value,
) -> anyhow::Result<Option<Value>> {
    let (path, body) = (format!("/v1/functions/travel.{function}/invoke"), input.to_string());
    let Some(reply) = stage.gateways.post(&path, headers, body.as_bytes(), ANSWER_WITHIN) else {
        return Ok(None);
    };
    match reply.status {
        200 => Ok(serde_json::from_slice(&reply.body).ok()),
        // A call that was parked, or given up after too many attempts, is answered with 5xx. Faults can cause
        // both.
        202 | 408 | 429 | 500.. => Ok(None),
        status => anyhow::bail!("{function}: {status}: {}", reply.text()),
    }
}

/// Asks one gateway after the other, until the function has a final answer. No fault may be under way.
fn invoke(
    stage: &Stage,
    function: &str,
    headers: &[(&str, &str)],
    input: &Value,
) -> anyhow::Result<Value> {
    let end = stage.now() + END_WITHIN;
    while stage.now() < end {
        match ask(stage, function, headers, input)? {
            Some(result) => return Ok(result),
            None => std::thread::sleep(RETRY_PAUSE),
        }
    }
    anyhow::bail!("{function} did not end within {} s", END_WITHIN.as_secs())
}

/// Reads what the state has of these reservations, and how many places are left.
fn inspect(stage: &Stage, ids: &[String]) -> anyhow::Result<Snapshot> {
    let headers = [("halfmoon-consistency", "linearizable")];
    let read = |input: Value| invoke(stage, "inspect", &headers, &input);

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

/// Takes the map with this name out of the result of `inspect`.
fn take_map<M: DeserializeOwned>(result: &mut Value, name: &str) -> anyhow::Result<M> {
    serde_json::from_value(result[name].take()).with_context(|| format!("no map of {name}"))
}

/// The id of a reservation. It is also the idempotency key of its request.
fn id(number: usize) -> String {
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
