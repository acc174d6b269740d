//! A provider of payments. It notes each request, and leaves some without an answer, so that they come again.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use halfmoon_programs::orders::{Ask, Charge, Entry};

use crate::chaos::net;
use crate::chaos::stage::lock;

/// Of this many charges, one gets no answer.
const UNANSWERED_EVERY: u64 = 12;
/// How long a request lingers while the provider is slow. The time of an attempt is longer.
const LINGER: Duration = Duration::from_secs(20);
/// How long a payment hangs. The time of its try is shorter.
const HANG: Duration = Duration::from_secs(3);

pub(super) struct Provider {
    pub(super) port: u16,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    books: Mutex<Books>,
    /// Notified when the provider is quick again.
    is_quick: Condvar,
}

#[derive(Default)]
struct Books {
    /// The number of requests for a charge.
    requests: u64,
    /// What these requests have said.
    charges: BTreeSet<Charge>,
    is_slow: bool,
    /// What is noted of each saga.
    sagas: BTreeMap<String, SagaBook>,
    /// The number of requests for the payments of sagas.
    payments: u64,
}

/// The entries of a saga, each with the time at which it came first, and the number of its requests.
pub(super) type SagaBook = BTreeMap<Entry, (Instant, u32)>;

impl Provider {
    /// Listens at all addresses of the run's network, until the run ends.
    pub(super) fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        let provider = Self { port: listener.local_addr()?.port(), shared: Arc::default() };

        let shared = Arc::clone(&provider.shared);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                // A worker may be killed in the middle of its request.
                std::thread::spawn(move || shared.serve(&stream).ok());
            }
        });
        Ok(provider)
    }

    pub(super) fn requests(&self) -> u64 {
        lock(&self.shared.books).requests
    }

    pub(super) fn charges(&self) -> BTreeSet<Charge> {
        lock(&self.shared.books).charges.clone()
    }

    pub(super) fn book_of(&self, saga: &str) -> SagaBook {
        lock(&self.shared.books).sagas.get(saga).cloned().unwrap_or_default()
    }

    /// Lets requests linger for as long as `meanwhile` takes. Charges stay quick.
    pub(super) fn be_slow<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        lock(&self.shared.books).is_slow = true;
        let result = meanwhile();
        lock(&self.shared.books).is_slow = false;
        self.shared.is_quick.notify_all();
        result
    }
}

impl Shared {
    fn serve(&self, mut stream: &TcpStream) -> anyhow::Result<()> {
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;

        let (request, mut books) = (serde_json::from_str(&line)?, lock(&self.books));
        match request {
            Ask::Charge(charge) => {
                books.charges.insert(charge);
                books.requests += 1;
                if books.requests.is_multiple_of(UNANSWERED_EVERY) {
                    return Ok(());
                }
            }
            // A restored cluster runs on the host. It has forgotten what sagas have done since its backup.
            Ask::Enter(..) if stream.peer_addr()?.ip() == net::HOST => {}
            Ask::Enter(saga, entry) => {
                let is_payment = matches!(entry, Entry::Payment(_));
                books
                    .sagas
                    .entry(saga)
                    .or_default()
                    .entry(entry)
                    .or_insert((Instant::now(), 0))
                    .1 += 1;
                books.payments += u64::from(is_payment);
                let turn = is_payment.then_some(books.payments % 11);
                drop(books);
                match turn {
                    Some(0 | 4 | 5) => return Ok(()),
                    Some(8) => std::thread::sleep(HANG),
                    Some(_) | None => {}
                }
            }
            Ask::Linger => drop(self.is_quick.wait_timeout_while(books, LINGER, |it| it.is_slow)),
        }
        Ok(stream.write_all(b"\n")?)
    }
}
