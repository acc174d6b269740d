//! The thread that makes the calls of one client.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use halfmoon_api::Client;
use halfmoon_api::feeds::ChangesQuery;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::answers::{Answer, Answers, Load};
use crate::feeds::Feed;
use crate::signals::without_signals;

/// A call, as the program has described it.
pub(crate) struct Call<'a> {
    pub(crate) function: &'a str,
    pub(crate) key: &'a str,
    pub(crate) input: &'a [u8],
    pub(crate) within: Duration,
    pub(crate) tag: u64,
}

/// A call on its way to the thread.
struct Job {
    function: String,
    key: String,
    input: Bytes,
    within: Duration,
    tag: u64,
    /// The thread that waits for the answer. `None`: the answer is for the event loop.
    waiter: Option<mpsc::SyncSender<Answer>>,
}

/// Dropping this ends the thread, and hangs up on the calls under way.
pub(crate) struct Driver {
    /// Each job is admitted by `answers`, or has a thread that waits for it. That bounds this queue.
    jobs: UnboundedSender<Job>,
    pub(crate) answers: Arc<Answers>,
    /// What the readers of feeds need.
    client: Arc<Client>,
    runtime: Handle,
    /// It ends once `jobs` is dropped, so it comes after that.
    _thread: Joined,
    process: u32,
}

/// Waits for the end of a thread when it is dropped.
struct Joined(Option<JoinHandle<()>>);

impl Driver {
    pub(crate) fn start(client: Client, max: Load) -> io::Result<Self> {
        let answers = Arc::new(Answers::new(max)?);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (jobs, received) = unbounded_channel();
        let (client, handle) = (Arc::new(client), runtime.handle().clone());
        let work = run(Arc::clone(&client), received, Arc::clone(&answers));
        let thread = std::thread::Builder::new().name("halfmoon-client".to_owned());
        let thread = without_signals(|| thread.spawn(move || runtime.block_on(work)))?;
        Ok(Self {
            jobs,
            answers,
            client,
            runtime: handle,
            _thread: Joined(Some(thread)),
            process: std::process::id(),
        })
    }

    /// Whether this process has the thread. A child after a fork does not.
    pub(crate) fn is_here(&self) -> bool {
        self.process == std::process::id()
    }

    /// Makes a call, and waits for its answer.
    pub(crate) fn call(&self, call: &Call<'_>) -> Answer {
        let (waiter, answer) = mpsc::sync_channel(1);
        self.send(call, Some(waiter));
        answer.recv().expect("each call gets an answer")
    }

    /// Begins a call for the event loop. Returns `false` if too much is under way.
    pub(crate) fn submit(&self, call: &Call<'_>) -> bool {
        let is_admitted = self.answers.admit(call.input.len());
        if is_admitted {
            self.send(call, None);
        }
        is_admitted
    }

    /// Begins to read a feed.
    pub(crate) fn changes(&self, table: String, query: ChangesQuery) -> io::Result<Feed> {
        Feed::start((Arc::clone(&self.client), &self.runtime), table, query)
    }

    fn send(&self, call: &Call<'_>, waiter: Option<mpsc::SyncSender<Answer>>) {
        let &Call { function, key, input, within, tag } = call;
        let (function, key) = (function.to_owned(), key.to_owned());
        let job = Job { function, key, input: Bytes::copy_from_slice(input), within, tag, waiter };
        self.jobs.send(job).expect("the thread runs for as long as the client lives");
    }
}

async fn run(client: Arc<Client>, mut jobs: UnboundedReceiver<Job>, answers: Arc<Answers>) {
    let announcer = Arc::clone(&answers);
    tokio::spawn(async move { announcer.announce().await });

    while let Some(Job { function, key, input, within, tag, waiter }) = jobs.recv().await {
        let (client, answers) = (Arc::clone(&client), Arc::clone(&answers));
        tokio::spawn(async move {
            let input_len = input.len();
            let answer = Answer::of(tag, client.call_within(&function, &key, input, within).await);
            match waiter {
                Some(waiter) => drop(waiter.send(answer)),
                None => answers.push(answer, input_len),
            }
        });
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        drop(self.0.take().map(JoinHandle::join));
    }
}
