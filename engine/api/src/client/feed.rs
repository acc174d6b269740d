//! Reads the feed of a table, at one engine after the other.
//!
//! - R1. A request names the cursor of the last event that the program has got. So no event is lost or
//!   repeated, wherever a connection breaks.
//! - R2. A connection that is silent for three heartbeats is broken.
//! - R3. The program gets a heartbeat only if that has a new cursor.
//! - R4. A reader without a cursor or a snapshot begins *now*. [`Client::changes`] cannot wait for an engine.
//!   So before the client sends a change, it gets the first event for each such reader that was never asked.
//!
//! Python has the same rules. All clients run the cases in `tests/feeds.json`.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use halfmoon_wire::broken;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Method, StatusCode};
use tokio::time::{Instant, timeout, timeout_at};

use super::call::Retries;
use super::error::Failure;
use super::request::with_query;
use super::{Client, Error, NotSent, sizes};
use crate::feeds::{ChangesQuery, Event, EventKind, HEARTBEAT_EVERY_S};
use crate::http::{Call, Reply};
use crate::{ErrorAnswer, header, path};

const SILENCE_MAX: Duration = Duration::from_secs(3 * HEARTBEAT_EVERY_S);
/// The longest line. The longest record takes less, however it is escaped.
const LINE_MAX_BYTES: usize = 16 << 20;
/// How long a change waits for the first events of readers (R4). It allows for one engine that is down.
const BEGIN_WITHIN: Duration = Duration::from_secs(5);

/// A reader of a feed, from [`Client::changes`]. It has a connection of its own.
#[derive(Debug)]
pub struct Feed<'a> {
    client: &'a Client,
    table: String,
    query: ChangesQuery,
    /// The index of the server that is read, or is tried next.
    server: usize,
    stream: Option<Stream>,
    /// Set if the reader begins now, until it is first asked.
    beginning: Option<Arc<SharedBeginning>>,
}

/// What a reader that begins now shares with its client (R4).
#[derive(Debug)]
enum Beginning {
    Unasked {
        table: String,
        query: ChangesQuery,
        server: usize,
    },
    /// The client has asked for the reader's first event.
    First(Result<Event, Error>),
    /// The reader goes on by itself.
    Taken,
}

/// It is locked while the client asks, so that all changes wait for the same event.
type SharedBeginning = tokio::sync::Mutex<Beginning>;

/// The readers of a client that begin now, and may not have been asked. It has no more entries than the
/// program has had such readers at once.
#[derive(Debug)]
pub(super) struct Unbegun(Mutex<Vec<Weak<SharedBeginning>>>);

impl Unbegun {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    fn readers(&self) -> MutexGuard<'_, Vec<Weak<SharedBeginning>>> {
        let mut readers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        readers.retain(|reader| reader.strong_count() > 0);
        readers
    }
}

/// The lines of one answer.
#[derive(Debug)]
struct Stream {
    body: Incoming,
    buffer: BytesMut,
    /// So many bytes of the buffer have no end of a line.
    searched: usize,
}

impl Client {
    /// Reads the feed of a table, NAME or NAMESPACE/NAME. The reader connects when it is first asked.
    ///
    /// Without a cursor or a snapshot, the feed has each change that this client sends from now on. For the
    /// changes of others, it begins with its first event, which comes at once.
    ///
    /// ```no_run
    /// # use halfmoon_api::{Client, Error, feeds::ChangesQuery};
    /// # async fn example(client: &Client) -> Result<(), Error> {
    /// let query = ChangesQuery { snapshot: Some(true), ..ChangesQuery::default() }.prefix(b"zone-7/");
    /// let mut feed = client.changes("players", query);
    /// loop {
    ///     println!("{:?}", feed.next().await?.changes);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn changes(&self, table: &str, query: ChangesQuery) -> Feed<'_> {
        let server = match self.spread {
            Some(_) => RandomState::new().hash_one(()) as usize >> 1,
            None => self.preferred.load(Ordering::Relaxed),
        };
        let table = self.in_namespace(table).into_owned();

        let begins_now = query.after.is_none() && query.snapshot != Some(true);
        let beginning = begins_now.then(|| {
            let unasked = Beginning::Unasked { table: table.clone(), query: query.clone(), server };
            let beginning = Arc::new(SharedBeginning::new(unasked));
            self.unbegun.readers().push(Arc::downgrade(&beginning));
            beginning
        });
        Feed { client: self, table, query, server, stream: None, beginning }
    }

    /// Gets the first event of each reader that begins now, and was never asked (R4).
    pub(super) async fn begin_readers(&self) {
        let mut deadline = None;
        let readers = self.unbegun.readers().clone();
        for reader in readers {
            let Some(shared) = reader.upgrade() else { continue };
            let mut beginning = shared.lock().await;
            if let Beginning::Unasked { table, query, server } = &*beginning {
                let (table, query, server) = (table.clone(), query.clone(), *server);
                let mut feed =
                    Feed { client: self, table, query, server, stream: None, beginning: None };
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + BEGIN_WITHIN);
                let first = timeout_at(deadline, Box::pin(feed.read())).await;
                *beginning = Beginning::First(first.unwrap_or_else(|_| {
                    let why = "no engine has begun the feed before this client sent a change";
                    Err(Error::Unknown { why: why.to_owned(), id: None })
                }));
            }
            self.unbegun.readers().retain(|other| !other.ptr_eq(&reader));
        }
    }
}

impl Feed<'_> {
    /// Waits for the next event. If the engine fails, the reader goes on at another one, until none has sent
    /// anything for a minute. After an error, or if the future is dropped, the next call goes on where this
    /// one was.
    pub async fn next(&mut self) -> Result<Event, Error> {
        if let Some(shared) = &self.beginning {
            let beginning = std::mem::replace(&mut *shared.lock().await, Beginning::Taken);
            self.beginning = None;
            if let Beginning::First(first) = beginning {
                self.query.after = first.as_ref().ok().map(|event| event.cursor.clone());
                return first;
            }
        }
        self.read().await
    }

    async fn read(&mut self) -> Result<Event, Error> {
        let mut retries = Retries::new(Duration::MAX);
        loop {
            let failure = match self.receive().await {
                Ok(event) => {
                    let last = self.query.after.replace(event.cursor.clone());
                    if event.kind != EventKind::Heartbeat || last != self.query.after {
                        return Ok(event);
                    }
                    retries = Retries::new(Duration::MAX);
                    continue;
                }
                Err(failure) => failure,
            };

            self.stream = None;
            self.server += usize::from(failure.error.is_of_engine());
            if failure.error.may_have_moved() {
                Box::pin(self.client.servers.look_up()).await;
            }
            if !retries.after_failure(&failure).await {
                return Err(failure.error);
            }
        }
    }

    async fn receive(&mut self) -> Result<Event, Failure> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => self.stream.insert(Box::pin(self.connect()).await?),
        };
        loop {
            let line = stream.line().await.map_err(|why| Error::Unknown { why, id: None })?;
            if let Some(data) = line.strip_prefix(b"data:") {
                return Ok(
                    serde_json::from_slice(data).map_err(|_| error_in(line.slice_ref(data)))?
                );
            }
        }
    }

    async fn connect(&self) -> Result<Stream, Failure> {
        let servers = self.client.servers.current();
        let index =
            self.server.checked_rem(servers.len()).ok_or(Error::NotSent(NotSent::NoServer))?;
        if self.table.is_empty() {
            return Err(Error::NotSent(NotSent::Malformed("the name is empty".to_owned())).into());
        }

        let after = self.query.after.clone().filter(|_| !broken!(FeedClientForgetsCursor));
        let query = ChangesQuery { after, ..self.query.clone() };
        let path = &with_query(&path::fill(path::TABLE_CHANGES, &self.table), &query);
        let checked = sizes::name_in(path).and(sizes::feed(&query));
        checked.map_err(|problem| Error::NotSent(NotSent::Size(problem)))?;

        let id = format!("{:016x}", RandomState::new().hash_one(()));
        let headers = &[(header::REQUEST_ID, &*id)];
        let call =
            Call { method: Method::GET, path, headers, body: Bytes::new(), timeout: SILENCE_MAX };
        match servers[index].open_stream(call).await? {
            Ok(body) => Ok(Stream { body, buffer: BytesMut::new(), searched: 0 }),
            Err(reply) => Err(Error::of_reply(&reply).into()),
        }
    }
}

/// The error that a line has in place of an event.
fn error_in(data: Bytes) -> Error {
    let status = serde_json::from_slice(&data).map(|ErrorAnswer { error }| error.code.status());
    let status = status.ok().and_then(|status| StatusCode::from_u16(status).ok());
    Error::of_reply(&Reply {
        status: status.unwrap_or_default(),
        headers: hyper::HeaderMap::new(),
        body: data,
    })
}

impl Stream {
    /// The next line. The error says why there is none.
    async fn line(&mut self) -> Result<Bytes, String> {
        loop {
            if let Some(end) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
                return Ok(self
                    .buffer
                    .split_to(std::mem::take(&mut self.searched) + end + 1)
                    .freeze());
            }
            self.searched = self.buffer.len();
            if self.searched > LINE_MAX_BYTES {
                return Err(format!("a line of the feed has more than {LINE_MAX_BYTES} bytes"));
            }

            let frame = timeout(SILENCE_MAX, self.body.frame()).await;
            let frame = frame.map_err(|_| format!("the feed is silent for {SILENCE_MAX:?}"))?;
            let frame = frame.ok_or("the feed has ended")?;
            let frame = frame.map_err(|error| format!("the feed broke off: {error}"))?;
            self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| &data[..]));
        }
    }
}
