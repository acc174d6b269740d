//! What requests take of an engine: memory for their bodies and answers, and connections while they wait.
//!
//! The memory is the budget by which the main thread admits calls. The gateway asks it first, so that it does
//! not read what would be refused.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use halfmoon_api::ErrorCode;
use halfmoon_host::budget::{Account, Budget, Charge, LONG_BYTES};
use halfmoon_host::metrics::{Metrics, count};
use halfmoon_wire::FunctionName;
use http_body_util::BodyExt as _;
use hyper::body::Body as _;

use super::Context;
use super::answer::Problem;

/// The room for the requests to one address.
#[derive(Clone, Debug)]
pub(super) struct Room {
    memory: Arc<Budget>,
    /// The connections on which clients may wait for calls. All others are soon free again. A stream of
    /// HTTP/2 counts as a connection here.
    connections: Arc<Budget>,
    /// The readers of feeds. They have connections, too.
    readers: Arc<Budget>,
    metrics: Arc<Metrics>,
}

/// The room of one function, or of one kind of requests.
#[derive(Clone, Copy)]
pub(super) struct Share<'a> {
    room: &'a Room,
    account: Account,
    /// The account in words.
    whose: &'a str,
}

/// A body that has arrived.
#[derive(Debug)]
pub(super) struct ReceivedBody {
    pub(super) bytes: Vec<u8>,
    /// The memory of `bytes`. Keep this until they are gone, or are counted elsewhere.
    pub(super) reserved: Charge,
}

impl Room {
    /// The room at an address with so many connections. Calls leave a quarter of them to other requests. The
    /// readers of feeds take half at most.
    pub(super) fn new(context: &Context, connections: usize) -> Self {
        let (memory, metrics) = (Arc::clone(&context.memory), Arc::clone(&context.metrics));
        let readers = Budget::new(connections.div_ceil(2));
        Self { memory, connections: Budget::new(connections - connections / 4), readers, metrics }
    }

    /// Lets one more client read the feed of a table, until the result is dropped.
    pub(super) fn add_reader(&self, table: &str) -> Result<[Charge; 2], Problem> {
        let share = self.of_table(table);
        if !self.readers.has_share(share.account, 0) {
            let (all, own) = (self.readers.taken(), self.readers.of(share.account));
            return Err(share
                .refuse(format!("{all} clients read feeds here, {own} of them that of {table}")));
        }
        let of_feeds = Share { room: self, account: Account::FEEDS, whose: "feeds" };
        Ok([of_feeds.wait()?, self.readers.charge(share.account, 1)])
    }

    /// The room of the readers of a table's feed.
    pub(super) fn of_table<'a>(&'a self, table: &'a str) -> Share<'a> {
        Share { room: self, account: Account::of_table(table), whose: table }
    }

    pub(super) fn of<'a>(&'a self, function: &'a FunctionName) -> Share<'a> {
        Share { room: self, account: Account::of(function), whose: function }
    }

    pub(super) const fn of_operator(&self) -> Share<'_> {
        Share { room: self, account: Account::OPERATOR, whose: "requests that are no calls" }
    }

    pub(super) const fn of_readers(&self) -> Share<'_> {
        Share { room: self, account: Account::READERS, whose: "questions for results and objects" }
    }
}

impl Share<'_> {
    /// Lets a client wait on its connection, until the result is dropped. `None`: too many do.
    pub(super) fn try_wait(self) -> Option<Charge> {
        let connections = &self.room.connections;
        connections.has_share(self.account, 0).then(|| connections.charge(self.account, 1))
    }

    /// Like [`Self::try_wait`], for a request that is refused otherwise.
    pub(super) fn wait(self) -> Result<Charge, Problem> {
        self.try_wait().ok_or_else(|| {
            let (all, own) =
                (self.room.connections.taken(), self.room.connections.of(self.account));
            self.refuse(format!("{all} clients wait here, {own} of them for {}", self.whose))
        })
    }

    /// Reads a body of at most `max_bytes`. Memory is reserved for each piece as it arrives, so a slow client
    /// takes little from others.
    pub(super) async fn read(
        self,
        request: Request,
        max_bytes: usize,
    ) -> Result<ReceivedBody, Problem> {
        // A body that is too long is refused at once, and not after it has arrived.
        let announced = request.headers().get(CONTENT_LENGTH).and_then(|len| len.to_str().ok());
        let announced: usize = announced.and_then(|len| len.parse().ok()).unwrap_or(0);
        if announced > max_bytes {
            return Err(too_large(max_bytes));
        }
        self.check_memory(0, announced)?;

        let mut body = request.into_body();
        let (mut bytes, mut reserved) = (Vec::new(), Charge::default());
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| Problem::bad_request(format!("the body broke off: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };

            let len = bytes.len() + data.len();
            if len > max_bytes {
                return Err(too_large(max_bytes));
            }
            self.check_memory(reserved.amount(), len)?;
            reserved.set(&self.room.memory, || self.account, len);
            // The last growth is no greater than needed, because an input may wait for long.
            if len > bytes.capacity() && (len..2 * len).contains(&announced) {
                bytes.reserve_exact(announced - bytes.len());
            }
            bytes.extend_from_slice(&data);
        }
        Ok(ReceivedBody { bytes, reserved })
    }

    /// Counts a long answer until its client has taken it.
    pub(super) async fn count(self, response: Response) -> Response {
        if long_len(&response).is_none() {
            return response;
        }
        let (head, body) = response.into_parts();
        let bytes = body.collect().await.expect("an answer is in memory").to_bytes();
        Response::from_parts(head, Body::from(self.room.memory.count(self.account, bytes)))
    }

    /// Like [`Self::count`], for a request that has changed nothing. It is refused if there is no room.
    pub(super) async fn count_or_refuse(self, response: Response) -> Response {
        match self.check_memory(0, long_len(&response).unwrap_or(0)) {
            Ok(()) => self.count(response).await,
            Err(full) => full.into_response(),
        }
    }

    /// Whether the account may take more memory.
    pub(super) fn has_memory(self) -> bool {
        self.room.memory.has_room(self.account, 0, 0)
    }

    /// Counts so many bytes in place of those that a charge has, unless there is no room.
    pub(super) fn keep(self, charge: &mut Charge, bytes: usize) -> Result<(), Problem> {
        self.check_memory(charge.amount(), bytes)?;
        charge.set(&self.room.memory, || self.account, bytes);
        Ok(())
    }

    /// Counts a part of an answer until its client has taken it, unless there is no room.
    pub(super) fn keep_until_sent(self, bytes: Bytes) -> Result<Bytes, Problem> {
        self.check_memory(0, bytes.len())?;
        let memory = &self.room.memory;
        Ok(if memory.counts(bytes.len()) { memory.count(self.account, bytes) } else { bytes })
    }

    fn check_memory(self, has: usize, wanted: usize) -> Result<(), Problem> {
        let memory = &self.room.memory;
        if memory.counts(wanted) && !memory.has_room(self.account, has, wanted) {
            return Err(self.refuse(memory.why_full(self.account, self.whose)));
        }
        Ok(())
    }

    fn refuse(self, why: String) -> Problem {
        count(&self.room.metrics.requests_refused_total);
        Problem::overloaded(why)
    }
}

/// The length of an answer, if it is long.
fn long_len(response: &Response) -> Option<usize> {
    usize::try_from(response.body().size_hint().exact()?).ok().filter(|len| *len > LONG_BYTES)
}

fn too_large(max_bytes: usize) -> Problem {
    let why = format!("the body has more than {max_bytes} bytes");
    Problem::new(ErrorCode::TooLarge, why)
}
