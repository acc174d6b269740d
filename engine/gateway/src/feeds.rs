//! Sends the feed of a table as server-sent events.
//!
//! The answer has no end. An error after its head is an event of the type `error`, and the last one.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderName};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use halfmoon_api::ErrorAnswer;
use halfmoon_api::feeds::{ChangesQuery, HEARTBEAT_EVERY_S};
use halfmoon_feeds::{Engine, FeedCommand, Hub, Keys, Limits, Pump, Reader, Start};
use halfmoon_host::budget::Charge;
use halfmoon_roots::command::{Command, Commands, NotDone};
use halfmoon_wire::limits::KEY_MAX_BYTES;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::access::Caller;
use super::answer::Problem;
use super::ask::Unanswered;
use super::ending::EngineState;
use super::objects::{self, InQuery};
use super::room::Room;
use super::routes::{self, InPath};
use super::tokens::Right;
use super::{Context, headers, tables};

/// The right that reads feeds, besides `read`.
pub(super) const OTHER_RIGHT: Right = Right::Deploy;

/// A browser sends the `id` of its last event in this header when it connects again.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// This header keeps nginx from holding events back.
const BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// How long the main thread may take for one step of a reader.
const STEP_WITHIN: Duration = Duration::from_secs(15);
/// How often a reader that waits for memory looks again.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// What the readers at one address share.
#[derive(Clone)]
pub(super) struct Readers {
    hub: Arc<Hub<MainThread>>,
    engine_state: watch::Receiver<EngineState>,
}

struct MainThread(Arc<Commands>);

/// The answer to one reader.
struct Feed {
    reader: Reader<MainThread>,
    table: String,
    is_exact: bool,
    context: Arc<Context>,
    room: Room,
    engine_state: watch::Receiver<EngineState>,
    /// The headers of the request, with its token.
    headers: HeaderMap,
    /// Ends when the next heartbeat is due, and with it a check of the token and of the engine.
    heartbeat: Pin<Box<Sleep>>,
    /// The memory that the reader keeps between its steps.
    kept: Charge,
    _place: [Charge; 2],
}

impl Readers {
    pub(super) fn new(context: &Context, engine_state: watch::Receiver<EngineState>) -> Self {
        Self {
            hub: Hub::new(MainThread(Arc::clone(&context.commands)), Limits::default()),
            engine_state,
        }
    }
}

impl Engine for MainThread {
    fn send(&self, command: FeedCommand) {
        self.0.push(Command::Feed(Box::new(command))).ok();
    }

    fn spawn(&self, pump: Pump) {
        tokio::spawn(pump.run());
    }
}

pub(super) async fn changes(
    State(context): State<Arc<Context>>,
    Extension(Readers { hub, engine_state }): Extension<Readers>,
    Extension(room): Extension<Room>,
    Extension(caller): Extension<Caller>,
    InPath(table): InPath,
    query: InQuery<ChangesQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let table = objects::users_table(&caller, &table)?;
    let last_id = headers::value(&headers, &LAST_EVENT_ID)?.filter(|id| !id.is_empty());
    let last_id = last_id.map(|id| String::from_utf8_lossy(id).into_owned());
    let is_back = last_id.is_some();
    let query = objects::parsed(query)?;
    let is_exact = query.exact == Some(true);
    let (keys, start) = parse(query, last_id)?;

    let open = async {
        let _place = room.add_reader(&table)?;
        check_engine(&context, &engine_state)?;
        let reader = in_time(Reader::open(hub, table.clone(), keys, start)).await?;
        let (heartbeat, kept) = (Box::pin(sleep(Duration::ZERO)), Charge::default());
        Ok::<_, Problem>(Feed {
            reader,
            table,
            is_exact,
            context,
            room,
            engine_state,
            headers,
            heartbeat,
            kept,
            _place,
        })
    };
    let body = match open.await {
        Ok(feed) => Body::from_stream(futures_util::stream::unfold(Some(feed), Feed::go_on)),
        // After any other status than 200, a browser would give up.
        Err(passing) if is_back && passing.is_repeatable() => last_event(passing).into(),
        Err(problem) => return Err(problem),
    };
    let head = [
        (CONTENT_TYPE, "text/event-stream"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (BUFFERING, "no"),
    ];
    Ok((head, body).into_response())
}

fn parse(query: ChangesQuery, last_id: Option<String>) -> Result<(Keys, Start), Problem> {
    let ChangesQuery { key, key_base64, prefix, prefix_base64, after, snapshot, exact: _ } = query;
    let keys = match (key, key_base64, prefix, prefix_base64) {
        (Some(key), None, None, None) => Keys::One(key.into_bytes()),
        (None, Some(digits), None, None) => Keys::One(objects::decode("key_base64", &digits)?),
        (None, None, prefix, None) => Keys::Prefix(prefix.unwrap_or_default().into_bytes()),
        (None, None, None, Some(digits)) => {
            Keys::Prefix(objects::decode("prefix_base64", &digits)?)
        }
        _ => return Err(Problem::bad_request("a feed is of one key, or of one prefix")),
    };
    let (Keys::One(bytes) | Keys::Prefix(bytes)) = &keys;
    objects::check_len("the key or the prefix", bytes, KEY_MAX_BYTES)
        .map_err(Problem::bad_request)?;

    // An empty cursor is refused. If it stood for "now", a reader that has lost its own would skip commits.
    let start = match last_id.or(after) {
        Some(cursor) => Start::After(
            cursor
                .parse()
                .map_err(|why| Problem::bad_request(format!("`after` or Last-Event-ID: {why}")))?,
        ),
        None if snapshot == Some(true) => Start::Snapshot,
        None => Start::Now,
    };
    Ok((keys, start))
}

async fn in_time<T>(step: impl Future<Output = Result<T, NotDone>>) -> Result<T, Problem> {
    match timeout(STEP_WITHIN, step).await.map_err(|_| Unanswered::Late)? {
        // What the engine appends for a feed is none of the reader's business.
        Err(NotDone::Unsure(why)) => Err(Problem::unavailable(why)),
        result => result.map_err(tables::not_done),
    }
}

/// An engine that is cut off gets no commits. Its readers would take that for a quiet table.
fn check_engine(context: &Context, state: &watch::Receiver<EngineState>) -> Result<(), Problem> {
    match *state.borrow() {
        EngineState::Running => routes::check_ready(context),
        EngineState::Stopping | EngineState::Stopped => Err(Unanswered::Stopped.into()),
    }
}

fn last_event(problem: Problem) -> Bytes {
    let json =
        serde_json::to_string(&ErrorAnswer { error: problem.error }).expect("an error is JSON");
    format!("event: error\ndata: {json}\n\n").into()
}

impl Feed {
    async fn go_on(feed: Option<Self>) -> Option<(Result<Bytes, Infallible>, Option<Self>)> {
        let mut feed = feed?;
        Some(match feed.next_events().await {
            Ok(text) => (Ok(text), Some(feed)),
            Err(problem) => (Ok(last_event(problem)), None),
        })
    }

    /// The text of the next events. It counts as memory of the table's readers until the client has it.
    async fn next_events(&mut self) -> Result<Bytes, Problem> {
        loop {
            let is_due = tokio::select! {
                biased;
                () = &mut self.heartbeat => true,
                _ = self.engine_state.wait_for(|state| *state != EngineState::Running) => true,
                () = self.reader.wait() => false,
            };
            if is_due {
                self.check()?;
                self.heartbeat
                    .as_mut()
                    .reset(Instant::now() + Duration::from_secs(HEARTBEAT_EVERY_S));
            }

            let text = self.step().await?;
            let heartbeat =
                || Some(is_due.then(|| self.reader.heartbeat())??.text(self.is_exact).clone());
            if let Some(text) = text.or_else(heartbeat) {
                return Ok(text);
            }
        }
    }

    async fn step(&mut self) -> Result<Option<Bytes>, Problem> {
        let share = self.room.of_table(&self.table);
        let until = Instant::now() + STEP_WITHIN;
        while !share.has_memory() && Instant::now() < until {
            sleep(LOOK_EVERY).await;
        }

        let text = match &in_time(self.reader.next()).await?[..] {
            [] => Bytes::new(),
            [one] => one.text(self.is_exact).clone(),
            many => Vec::from_iter(many.iter().map(|event| &event.text(self.is_exact)[..]))
                .concat()
                .into(),
        };
        share.keep(&mut self.kept, self.reader.kept_bytes())?;
        Ok(Some(share.keep_until_sent(text)?).filter(|text| !text.is_empty()))
    }

    fn check(&self) -> Result<(), Problem> {
        let caller = Caller::authenticate(&self.headers, self.context.tokens.as_deref())?;
        caller.check_read_or(OTHER_RIGHT)?;
        tables::full_name(&caller, &self.table)?;
        check_engine(&self.context, &self.engine_state)
    }
}
