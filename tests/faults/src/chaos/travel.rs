//! The workload of the travel application: clients reserve seats and rooms through all gateways, and give up
//! on an answer after a while. No effect may be lost or doubled, and places have to be sold in order.

mod order;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_bench::apps::audit::{ClientAnswer, Findings, audit};

use super::driver::Driver;
use super::plan::Random;
use super::stage::{Stage, Workload, lock};
use crate::gateways::RETRY_PAUSE;
use crate::travel::{Client, Reserve, Trouble, id};

/// The number of clients.
const CLIENTS: usize = 6;
/// Pause of a client between two reservations.
const RESERVE_PAUSE: Duration = Duration::from_millis(60);
/// How long a client tries to make one reservation while faults happen. Then it gives up on the answer.
const GIVE_UP_AFTER: Duration = Duration::from_secs(4);
/// Of the reservations without an answer, one in this many is sent again.
const ASK_AGAIN_EVERY: usize = 2;
/// The maximum padding of a request, in bytes. The padding makes the log grow faster.
const PADDING_MAX: usize = 30_000;
/// The most sales in a wrong order that are printed.
const PRINTED_MAX: usize = 5;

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
    fn deploy(&self, stage: &Stage) -> anyhow::Result<()> {
        client(stage).deploy(&stage.setup.cluster.program)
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
        let state = driver.supervise(|| client(stage).inspect(&ids)).context("no audit")?;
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
                *answer = client(stage).reserve(&request(*number))?;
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
    while stage.now() < began + GIVE_UP_AFTER {
        match client(stage).try_reserve(&request(number)) {
            Ok(Some(answer)) => {
                let ended = Some(stage.note_answer());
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

const fn client(stage: &Stage) -> Client<'_> {
    Client { gateways: &stage.gateways, trouble: Trouble::Expected }
}

/// The request with this number. Most inputs are small. Some are large, to make the log grow.
fn request(number: usize) -> Reserve {
    let mut random = Random(!(number as u64));
    Reserve { number, padding: if random.below(4) == 0 { random.index(PADDING_MAX) } else { 0 } }
}
