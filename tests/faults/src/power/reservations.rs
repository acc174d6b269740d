//! Clients make reservations until a crash, and an audit finds the acknowledged ones that are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use halfmoon_bench::apps::audit::ClientAnswer;

use super::documents::Documents;
use crate::cluster::Dev;
use crate::gateways::{END_WITHIN, Gateways};
use crate::process::ProcessTree;
use crate::travel::{Client, Reserve, Trouble, id};

/// The number of clients.
const CLIENTS: usize = 4;
/// One in this many reservations has a long input.
const LONG_EVERY: usize = 7;
/// The number of spaces that pad the JSON of a long input. Such an input does not fit into a record, so
/// storage nodes keep it as a stored value that spans many pages.
const LONG_BYTES: usize = 300_000;
/// The number of reservations that are sent again after a crash.
const REPEATED: usize = 100;

pub(super) const fn client(gateways: &Gateways) -> Client<'_> {
    Client { gateways, trouble: Trouble::Wrong }
}

fn reserve(gateways: &Gateways, number: usize) -> anyhow::Result<ClientAnswer> {
    let padding = if number.is_multiple_of(LONG_EVERY) { LONG_BYTES } else { 0 };
    client(gateways).reserve(&Reserve { number, padding })
}

/// The reservations that were acknowledged to clients.
#[derive(Default)]
pub(super) struct Acknowledged {
    /// The number of the next reservation.
    next: usize,
    /// The answer to each acknowledged reservation, by its number.
    replies: BTreeMap<usize, ClientAnswer>,
}

impl Acknowledged {
    /// The number of acknowledged reservations.
    pub(super) fn len(&self) -> usize {
        self.replies.len()
    }

    /// Runs clients that make reservations. Once they have `answers` answers, calls `crash` with the
    /// cluster's processes. The clients keep sending during the crash. One more overwrites the `documents`.
    pub(super) fn reserve_until_crash(
        &mut self,
        dev: Dev,
        answers: usize,
        documents: Option<&mut Documents>,
        crash: impl FnOnce(ProcessTree) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Dev { processes, gateways } = dev;
        let next = AtomicUsize::new(self.next);
        let has_crashed = AtomicBool::new(false);
        let replies = Mutex::new(BTreeMap::new());

        let run_client = || {
            while !has_crashed.load(Ordering::SeqCst) {
                let number = next.fetch_add(1, Ordering::SeqCst);
                // Without an answer, the reservation may or may not have been made. The audit ignores it.
                if let Ok(reply) = reserve(&gateways, number)
                    && let Ok(mut replies) = replies.lock()
                {
                    replies.insert(number, reply);
                }
            }
        };

        let count = || replies.lock().map_or(0, |replies| replies.len());
        std::thread::scope(|scope| {
            for _ in 0..CLIENTS {
                scope.spawn(run_client);
            }
            if let Some(documents) = documents {
                scope.spawn(|| documents.write_until_crash(&gateways));
            }

            let began = Instant::now();
            while count() < answers && began.elapsed() < END_WITHIN {
                std::thread::sleep(Duration::from_millis(1));
            }

            let is_enough = count() >= answers;
            let result = crash(processes);
            has_crashed.store(true, Ordering::SeqCst);
            anyhow::ensure!(is_enough, "{} answers in {} s", count(), END_WITHIN.as_secs());
            result
        })?;

        self.next = next.into_inner();
        self.replies.extend(replies.into_inner().unwrap_or_default());
        Ok(())
    }

    /// Counts the acknowledged reservations that are missing, or differ from what their clients were told.
    pub(super) fn count_missing(&self, gateways: &Gateways) -> anyhow::Result<usize> {
        let ids: Vec<String> = self.replies.keys().copied().map(id).collect();
        let mut rows = client(gateways).inspect(&ids)?.rows;
        let mut missing = BTreeSet::new();

        // Every acknowledged reservation has to be in the state.
        for (number, reply) in &self.replies {
            if rows.remove(&id(*number)).map_or(ClientAnswer::Refused, ClientAnswer::Done) != *reply
            {
                missing.insert(number);
            }
        }

        // The latest reservations are sent again, and have to get the same answers.
        for (number, reply) in self.replies.iter().rev().take(REPEATED) {
            if reserve(gateways, *number)? != *reply {
                missing.insert(number);
            }
        }
        Ok(missing.len())
    }
}
