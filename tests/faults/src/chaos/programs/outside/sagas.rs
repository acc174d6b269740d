//! [Sagas](Saga) of the shop in Rust. Some are resumed or cancelled at a random moment.

use std::sync::Mutex;
use std::time::Duration;

use halfmoon_api::invocations::{CancelQuery, ResumeQuery, ResumeVersion, Selection, State};
use halfmoon_api::{Outcome, Request};
use halfmoon_programs::orders::{Entry, Saga, TRIES};

use super::provider::{Provider, SagaBook};
use crate::chaos::programs::Programs;
use crate::chaos::programs::client::KEY_LASTS;
use crate::chaos::programs::draw::Dice;
use crate::chaos::stage::{Stage, lock};
use crate::gateways::ANSWER_WITHIN;

/// Pause between two sagas.
const PAUSE: Duration = Duration::from_millis(600);
/// A cancel goes to one of this many latest sagas.
const RECENT: usize = 5;

/// The sagas that were sent.
#[derive(Default)]
pub(super) struct Sagas(Mutex<Vec<Saga>>);

impl Sagas {
    /// Starts and cancels sagas until the faults are over.
    pub(super) fn run(
        &self,
        programs: &Programs,
        stage: &Stage,
        mut dice: Dice,
    ) -> anyhow::Result<()> {
        let mut ids = Vec::new();
        while !stage.is_over() {
            let (name, rounds) =
                (format!("saga-{}", ids.len()), if dice.one_in(2) { 1 } else { 3 });
            let saga = Saga {
                name,
                round: 0,
                rounds,
                is_long: dice.one_in(12),
                is_fragile: dice.one_in(3),
            };
            lock(&self.0).push(saga.clone());

            let start = Request::start("rust.saga", serde_json::to_vec(&saga)?).key(&saga.name);
            ids.push(
                match stage.insist(|| Ok(stage.gateways.call(start.clone(), ANSWER_WITHIN)?))? {
                    Outcome::Running(invocation) => invocation.id,
                    Outcome::Returned(returned) => returned.id,
                },
            );

            // The call may have ended, and the request may be lost.
            let chosen = ids.iter().rev().take(RECENT).find(|_| dice.one_in(2 * RECENT as u64));
            if chosen.is_some_and(|id| stage.gateways.ask(&Request::cancel(id)).is_ok()) {
                programs.count("cancels of sagas");
            }
            act_on_many(programs, stage, &mut dice);
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Checks that each saga is done, or has undone its last round. All of them have ended.
    pub(super) fn audit(&self, stage: &Stage, provider: &Provider) {
        let (sagas, mut done) = (lock(&self.0), 0);
        for saga in sagas.iter() {
            let book = provider.book_of(&saga.name);
            done += usize::from(book.contains_key(&Entry::Done));
            if let Some(what) = flaw(saga, &book) {
                stage.note_wrong(format!("{saga:?} {what}: {book:?}"));
            }
        }
        stage.print(&format!("{} sagas are audited, and {done} of them are done", sagas.len()));
    }
}

/// Now and then, resumes or cancels all sagas that wait or fail.
fn act_on_many(programs: &Programs, stage: &Stage, dice: &mut Dice) {
    let states = vec![State::Waiting, State::Retrying];
    let sagas = Selection { states, function: Some("rust.saga".to_owned()) };
    let (request, what) = if dice.one_in(6) {
        let current = ResumeQuery { version: Some(ResumeVersion::Current) };
        (Request::resume_many(&sagas, &current), "resumes of many sagas")
    } else if dice.one_in(20) {
        (Request::cancel_many(&sagas, &CancelQuery::default()), "cancels of many sagas")
    } else {
        return;
    };
    if stage.gateways.ask(&request.timeout(ANSWER_WITHIN)).is_ok() {
        programs.count(what);
    }
}

fn flaw(saga: &Saga, book: &SagaBook) -> Option<&'static str> {
    let requests = |entry| book.get(&entry).map_or(0, |(_, requests)| *requests);
    let rounds_with = |entry: fn(u8) -> Entry| -> Vec<u8> {
        (0..saga.rounds).filter(|round| requests(entry(*round)) > 0).collect()
    };
    let (paid, refunded) = (rounds_with(Entry::Payment), rounds_with(Entry::Refund));
    let is_settled = match refunded[..] {
        [] => requests(Entry::Done) > 0 && paid.len() == usize::from(saga.rounds),
        [last] => requests(Entry::Done) == 0 && paid.iter().all(|round| *round <= last),
        _ => false,
    };

    let greetings = book.iter().filter(|(entry, _)| matches!(entry, Entry::Greeting(_)));
    let mut greeted: Vec<_> = greetings.map(|(_, (at, _))| *at).collect();
    greeted.sort_unstable();

    if paid.iter().any(|round| requests(Entry::Payment(*round)) > TRIES) {
        Some("has sent a payment too often")
    } else if !is_settled {
        Some("is neither done nor undone")
    } else if greeted.is_empty()
        || greeted.array_windows().any(|[one, next]| *next - *one < KEY_LASTS)
    {
        Some("has not spawned one call under a valid key")
    } else {
        None
    }
}
