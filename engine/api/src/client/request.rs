//! All requests of the API, each with the type of its answer.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use halfmoon_wire::broken;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::answers::{
    Document, Expected, Form, is_document, is_health, is_invocation, is_metrics, is_outcome,
    is_value,
};
use super::error::Failure;
use super::keys::{after_refusal, path_with_key, refusal_of_path};
use super::sizes::{self, Checked};
use super::{Error, NotSent};
use crate::access::Access;
use crate::functions::{
    DeployCheck, DeployQuery, Deployment, Functions, ProgramQuery, RollbackQuery, Runtimes,
    Schedules, Undeployed, Versions, VersionsQuery,
};
use crate::history::History;
use crate::http::{self, Call, Patience, Reply, RequestError};
use crate::invocations::{
    CancelQuery, Handled, Invocation, Invocations, KeyQuery, ListQuery, Output, Progress,
    ResumeQuery, RetryQuery, Selection, ShowQuery, TimeQuery,
};
use crate::logs::{Logs, LogsQuery};
use crate::nodes::Nodes;
use crate::objects::{
    AfterQuery, Batch, Dropped, GetQuery, Page, ScanQuery, Size, WriteQuery, Written,
};
use crate::queues::{Queues, QueuesQuery};
use crate::secrets::{SecretChanged, Secrets, SecretsQuery};
use crate::status::{Health, Status};
use crate::tables::{AdoptQuery, Adopted, ResolveQuery, Resolved, SetTableQuery, TableSet, Tables};
use crate::{header, path};

/// How long an engine may take to answer most requests. It may ask the other engines first.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// How long a deployment may take: the binary is stored on a quorum of the members and run once.
const DEPLOY_WITHIN: Duration = Duration::from_secs(120);
/// How long a request for the objects of a table may take. An engine gives up a little earlier.
const OBJECTS_WITHIN: Duration = Duration::from_secs(70);
/// How long a request for many invocations may take. The engine begins with no further ones after 10 s.
const MANY_WITHIN: Duration = Duration::from_secs(60);
/// How long an engine waits for the end of a call, unless the request says how long.
pub(super) const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// A client waits this much longer than the deadline of a call, for the answer that the call still runs.
const DEADLINE_MARGIN: Duration = Duration::from_secs(5);

/// A request whose answer is a `T`. [`Client::send`](super::Client::send) sends it, any number of times.
#[derive(Clone)]
#[must_use = "a request does nothing until a client sends it"]
pub struct Request<T> {
    method: Method,
    /// Path and query.
    path: String,
    headers: Vec<(String, String)>,
    body: Bytes,
    timeout: Duration,
    /// Whether an engine would take the sizes of the body and of the query's parts.
    sizes: Checked,
    /// Recognizes a success from which a proxy has dropped the id of the request.
    form: Form,
    /// Reads an answer whose status is a success.
    read: fn(&Reply) -> serde_json::Result<T>,
}

/// The answer to a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The function has returned a result.
    Returned(Returned),
    /// The call goes on. [`Request::await_invocation`] asks how it ends.
    Running(Invocation),
}

/// The result of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Returned {
    /// The id of the call.
    pub id: String,
    /// The bytes that the function has returned.
    pub result: Bytes,
    /// The position in the log at which the call has ended, for [`Request::cursor`].
    pub cursor: u64,
    /// The number of records that the call has appended to the log.
    pub appends: u64,
    /// The header [`header::SERVER_TIMING`], if the request has asked for it.
    pub server_timing: Option<String>,
}

impl<T> Request<T> {
    fn new(
        method: Method,
        path: String,
        form: Form,
        read: fn(&Reply) -> serde_json::Result<T>,
    ) -> Self {
        let (headers, body) = (Vec::new(), Bytes::new());
        Self { method, path, headers, body, timeout: ANSWER_WITHIN, sizes: Ok(()), form, read }
    }

    /// Sets how long the client waits for the whole answer. The default is 20 s, for a deployment 120 s, and
    /// for a call 5 s more than its deadline.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets a header, such as `traceparent`.
    pub fn header(mut self, name: &str, value: impl ToString) -> Self {
        self.headers.retain(|(known, _)| !known.eq_ignore_ascii_case(name));
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }

    pub(super) fn header_value(&self, name: &str) -> Option<&str> {
        Some(&self.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?.1)
    }

    /// The function and the idempotency key, if the request is a call that has one.
    pub(super) fn keyed_call(&self) -> Option<(&str, &str)> {
        let key = self.header_value(header::IDEMPOTENCY_KEY)?;
        let rest = self.path.strip_prefix(path::FUNCTIONS)?.strip_prefix('/')?;
        Some((rest.strip_suffix("/invoke").or_else(|| rest.strip_suffix("/start"))?, key))
    }

    /// Refuses a request that no engine would take.
    pub(super) fn check_form(&self) -> Result<(), Error> {
        let path = &self.path;
        // Engines drop empty parts of a path. Without its name, the request would be another one.
        if path.contains("//") || path.contains("/?") || path.ends_with('/') {
            return Err(Error::NotSent(NotSent::Malformed("the name or id is empty".to_owned())));
        }

        let key = self.keyed_call().map_or(Ok(()), |(_, key)| sizes::idempotency_key(key));
        let checked = sizes::name_in(path).and(key).and_then(|()| self.sizes.clone());
        checked.map_err(|problem| Error::NotSent(NotSent::Size(problem)))
    }

    pub(super) fn read(&self, reply: &Reply) -> Result<T, Error> {
        if !reply.status.is_success() {
            return Err(Error::of_reply(reply));
        }
        (self.read)(reply).map_err(|error| Error::unreadable(reply, &error))
    }

    /// Parses the body of the answer as another type. `serde_json::Value` keeps the keys that this release
    /// does not know.
    pub fn answer_as<U: DeserializeOwned>(self) -> Request<U> {
        let Self { method, path, headers, body, timeout, sizes, form, .. } = self;
        Request { method, path, headers, body, timeout, sizes, form, read: json }
    }

    /// Whether the request can have an effect.
    #[doc(hidden)]
    #[must_use]
    pub fn is_change(&self) -> bool {
        self.method != Method::GET
    }

    /// Whether the request calls a function, asks about one call, or resolves a promise. An engine takes
    /// these requests at its gateway address. It may take all other requests at a second address, which is
    /// for administration.
    #[doc(hidden)]
    #[must_use]
    pub fn is_for_callers(&self) -> bool {
        let is_below =
            |list| self.path.strip_prefix(list).is_some_and(|rest| rest.starts_with('/'));
        let resolves = is_below(path::TABLES) && self.path.contains("/resolve?");
        resolves
            || is_below(path::FUNCTIONS) && !self.path.ends_with("/undeploy")
            || self.method == Method::GET
                && is_below(path::INVOCATIONS)
                && !self.path.ends_with("/history")
    }
}

impl Request<Outcome> {
    /// Calls a function, NAME or NAMESPACE.NAME, and waits for its result.
    pub fn invoke(function: &str, input: impl Into<Bytes>) -> Self {
        Self::call(path::fill(path::INVOKE, function), input.into())
    }

    /// Calls a function, and waits until the call is durable. It then runs even if every process is killed.
    pub fn start(function: &str, input: impl Into<Bytes>) -> Self {
        Self::call(path::fill(path::START, function), input.into())
    }

    /// Repeats an invocation that has failed or was cancelled. If it may have had effects, the answer is the
    /// error `had_effects`, which names them.
    pub fn retry(id: &str) -> Self {
        Self::new(Method::POST, path::fill(path::RETRY, id), is_outcome, outcome)
    }

    /// Repeats such an invocation even if it has had effects. Its function makes them again.
    pub fn retry_with_effects(id: &str) -> Self {
        let path = with_query(&path::fill(path::RETRY, id), &RetryQuery { repeat_effects: true });
        Self::new(Method::POST, path, is_outcome, outcome)
    }

    fn call(path: String, body: Bytes) -> Self {
        let timeout = DEADLINE_DEFAULT + DEADLINE_MARGIN;
        let sizes = sizes::input("the input", &body);
        Self { body, timeout, sizes, ..Self::new(Method::POST, path, is_outcome, outcome) }
    }

    /// Sets the idempotency key. Requests to one function with the same key are one call.
    pub fn key(self, key: &str) -> Self {
        self.header(header::IDEMPOTENCY_KEY, key)
    }

    /// Sets how long the engine waits for the end of the call; the default is 30 s. The call goes on after
    /// that. This also sets the timeout.
    pub fn deadline(self, deadline: Duration) -> Self {
        self.header(header::DEADLINE_MS, deadline.as_millis().max(1))
            .timeout(deadline.saturating_add(DEADLINE_MARGIN))
    }

    /// Lets the function begin no earlier than this time, which is written by RFC 3339.
    pub fn start_at(self, time: &str) -> Self {
        self.header(header::START_AT, time)
    }

    /// Lets the call see everything that an earlier call with this cursor saw or wrote.
    pub fn cursor(self, cursor: u64) -> Self {
        self.header(header::CURSOR, cursor)
    }

    /// Lets the call see everything that was acknowledged to any client. That is the default.
    pub fn linearizable(self) -> Self {
        self.header(header::CONSISTENCY, "linearizable")
    }
}

impl Request<Invocation> {
    /// Shows an invocation, and its result if it has ended.
    pub fn invocation(id: &str) -> Self {
        Self::new(Method::GET, path::fill(path::INVOCATION, id), is_invocation, json)
    }

    /// Shows an invocation once it has ended or is parked, or after `within`. An engine waits for a minute at
    /// most.
    pub fn await_invocation(id: &str, within: Duration) -> Self {
        let wait_ms = Some(u64::try_from(within.as_millis()).unwrap_or(u64::MAX));
        let query = ShowQuery { exact: true, wait_ms };
        let path = with_query(&path::fill(path::INVOCATION, id), &query);
        Self::new(Method::GET, path, is_invocation, exact_invocation)
            .timeout(within.saturating_add(ANSWER_WITHIN))
    }

    /// Shows the invocation of a function, NAME or NAMESPACE.NAME, that has this idempotency key.
    pub fn invocation_by_key(function: &str, key: &str) -> Self {
        let query = KeyQuery { key: key.to_owned() };
        let path = with_query(&path::fill(path::INVOCATION_BY_KEY, function), &query);
        Self {
            sizes: sizes::idempotency_key(key),
            ..Self::new(Method::GET, path, is_invocation, json)
        }
    }

    /// Makes the next attempt now, for an invocation that is parked or waits.
    pub fn resume(id: &str, query: &ResumeQuery) -> Self {
        Self::new(
            Method::POST,
            with_query(&path::fill(path::RESUME, id), query),
            is_invocation,
            json,
        )
    }

    /// Cancels an invocation. A function that waits is told at a wait, and can undo what it has done. The
    /// effects of any other are not undone.
    pub fn cancel(id: &str) -> Self {
        Self::new(Method::POST, path::fill(path::CANCEL, id), is_invocation, json)
    }

    /// Cancels an invocation at once, even if its function waits. Its effects so far are not undone.
    pub fn force_cancel(id: &str) -> Self {
        let query = CancelQuery { force: true };
        Self::new(
            Method::POST,
            with_query(&path::fill(path::CANCEL, id), &query),
            is_invocation,
            json,
        )
    }

    /// Takes an invocation off the list of those that have failed unnoticed, or are in doubt.
    pub fn dismiss(id: &str) -> Self {
        Self::new(Method::POST, path::fill(path::DISMISS, id), is_invocation, json)
    }
}

impl Request<Handled> {
    /// Makes the next attempt now, for up to 1000 invocations.
    pub fn resume_many(selection: &Selection, query: &ResumeQuery) -> Self {
        Self::many(path::RESUME_MANY, selection, query)
    }

    /// Cancels up to 1000 invocations.
    pub fn cancel_many(selection: &Selection, query: &CancelQuery) -> Self {
        Self::many(path::CANCEL_MANY, selection, query)
    }

    fn many(path: &str, selection: &Selection, query: &impl Serialize) -> Self {
        let path = with_query(&with_query(path, selection), query);
        document(Method::POST, path).timeout(MANY_WITHIN)
    }
}

impl Request<History> {
    /// Shows the request and the steps of an invocation.
    pub fn history(id: &str) -> Self {
        document(Method::GET, path::fill(path::HISTORY, id))
    }
}

impl Request<Logs> {
    /// Lists the lines that functions have logged or printed.
    pub fn logs(query: &LogsQuery) -> Self {
        document(Method::GET, with_query(path::LOGS, query))
    }
}

impl Request<Invocations> {
    /// Lists the invocations of all engines.
    pub fn invocations(query: &ListQuery) -> Self {
        document(Method::GET, with_query(path::INVOCATIONS, query))
    }

    /// Limits a list to a period, or turns its order around.
    pub fn by_time(self, query: &TimeQuery) -> Self {
        Self { path: with_query(&self.path, query), ..self }
    }
}

impl Request<Deployment> {
    /// Deploys the functions of a binary.
    pub fn deploy(binary: impl Into<Bytes>, query: &DeployQuery) -> Self {
        let request = document(Method::POST, with_query(path::DEPLOY, query));
        let body = binary.into();
        Self { sizes: sizes::binary(&body), body, timeout: DEPLOY_WITHIN, ..request }
            .header("content-type", "application/octet-stream")
    }

    /// Gives the workers of a new deployment an environment variable, which is written as `NAME=VALUE`.
    pub fn env(mut self, variable: &str) -> Self {
        let separator = if self.path.contains('?') { "&" } else { "?" };
        self.path.extend([separator, &with_query("", &[("env", variable)])[1..]]);
        self
    }

    /// Names the program of a new deployment, for people.
    pub fn program(self, name: &str) -> Self {
        let query = ProgramQuery { program: Some(name.to_owned()) };
        Self { path: with_query(&self.path, &query), ..self }
    }

    /// Deploys nothing, and replays a sample of the unfinished calls on the binary of a new deployment.
    pub fn check(self) -> Request<DeployCheck> {
        let query = self.path.find('?').map_or("", |start| &self.path[start..]);
        let path = [path::DEPLOY_CHECK, query].concat();
        Request { path, form: is_document::<DeployCheck>, ..self.answer_as() }
    }

    /// Deploys an earlier version again, and removes the functions that it leaves behind.
    pub fn rollback(query: &RollbackQuery) -> Self {
        document(Method::POST, with_query(path::ROLLBACK, query)).timeout(DEPLOY_WITHIN)
    }
}

impl Request<Undeployed> {
    /// Removes a function, NAME or NAMESPACE.NAME. Its calls that have begun go on.
    pub fn undeploy(function: &str) -> Self {
        document(Method::POST, path::fill(path::UNDEPLOY, function)).timeout(DEPLOY_WITHIN)
    }
}

impl Request<Access> {
    /// Asks what the client's token allows.
    pub fn access() -> Self {
        document(Method::GET, path::ACCESS.to_owned())
    }
}

impl Request<Runtimes> {
    /// Lists the runtimes of an engine.
    pub fn runtimes() -> Self {
        document(Method::GET, path::RUNTIMES.to_owned())
    }
}

impl Request<Versions> {
    /// Lists the versions that are kept.
    pub fn versions() -> Self {
        document(Method::GET, path::VERSIONS.to_owned())
    }

    /// Counts the unfinished calls of each version, too.
    pub fn with_calls(self) -> Self {
        Self { path: with_query(&self.path, &VersionsQuery { calls: true }), ..self }
            .timeout(MANY_WITHIN)
    }
}

impl Request<SecretChanged> {
    /// Sets a secret, NAME or NAMESPACE.NAME.
    pub fn set_secret(secret: &str, value: impl Into<Bytes>) -> Self {
        let (path, body) = (path::fill(path::SECRET, secret), value.into());
        Self { sizes: sizes::secret(&body), body, ..document(Method::POST, path) }
    }

    /// Removes a secret, NAME or NAMESPACE.NAME.
    pub fn remove_secret(secret: &str) -> Self {
        document(Method::POST, path::fill(path::REMOVE_SECRET, secret))
    }
}

impl Request<Secrets> {
    /// Lists the secrets of a namespace.
    pub fn secrets(query: &SecretsQuery) -> Self {
        document(Method::GET, with_query(path::SECRETS, query))
    }
}

impl Request<Functions> {
    /// Lists the deployed functions.
    pub fn functions() -> Self {
        document(Method::GET, path::FUNCTIONS.to_owned())
    }
}

impl Request<Schedules> {
    /// Lists the schedules.
    pub fn schedules() -> Self {
        document(Method::GET, path::SCHEDULES.to_owned())
    }
}

impl Request<Queues> {
    /// Lists the queues, or the keys of one.
    pub fn queues(query: &QueuesQuery) -> Self {
        document(Method::GET, with_query(path::QUEUES, query))
    }
}

impl Request<Tables> {
    /// Lists the declared tables.
    pub fn tables() -> Self {
        document(Method::GET, path::TABLES.to_owned())
    }
}

impl Request<TableSet> {
    /// Decides how a table, NAME or NAMESPACE/NAME, is logged.
    pub fn set_table(table: &str, query: &SetTableQuery) -> Self {
        document(Method::POST, with_query(&path::fill(path::TABLE, table), query))
    }
}

impl Request<Bytes> {
    /// Reads the value of a key. The table is NAME or NAMESPACE/NAME. If it has no such key, the answer is
    /// the error `unknown_object`.
    pub fn get(table: &str, key: &[u8]) -> Self {
        let path = with_query(&path::fill(path::TABLE_GET, table), &GetQuery::of(key));
        let request = Self::new(Method::GET, path, is_value, |reply| Ok(reply.body.clone()));
        Self { sizes: sizes::key("the key", key), timeout: OBJECTS_WITHIN, ..request }
    }
}

impl Request<Page> {
    /// Reads a page of a table's objects.
    pub fn scan(table: &str, query: &ScanQuery) -> Self {
        let path = with_query(&path::fill(path::TABLE_SCAN, table), query);
        let sizes =
            sizes::key("the prefix", query.prefix.as_deref().unwrap_or_default().as_bytes());
        Self { sizes, timeout: OBJECTS_WITHIN, ..document(Method::GET, path) }
    }
}

impl Request<Size> {
    /// Counts the objects of a table, and their bytes.
    pub fn size(table: &str, query: &AfterQuery) -> Self {
        document(Method::GET, with_query(&path::fill(path::TABLE_SIZE, table), query))
    }
}

impl Request<Written> {
    /// Writes objects, and deletes those without a value.
    pub fn write(table: &str, batch: &Batch) -> Self {
        let body = Bytes::from(serde_json::to_vec(batch).expect("a batch is JSON"));
        let request = document(Method::POST, path::fill(path::TABLE_WRITE, table));
        Self { sizes: sizes::batch(batch, &body), body, timeout: OBJECTS_WITHIN, ..request }
            .header("content-type", "application/json")
    }

    /// Leaves the objects as they are that exist.
    pub fn keep_existing(self) -> Self {
        Self { path: with_query(&self.path, &WriteQuery { keep_existing: true }), ..self }
    }
}

impl Request<Dropped> {
    /// Deletes all objects of a table, and removes it unless a deployed binary declares it.
    pub fn drop_table(table: &str, query: &AfterQuery) -> Self {
        let path = with_query(&path::fill(path::TABLE_DROP, table), query);
        document(Method::POST, path).timeout(OBJECTS_WITHIN)
    }
}

impl Request<Adopted> {
    /// Makes the cluster the owner of an external table, which is NAME or NAMESPACE/NAME.
    pub fn adopt(table: &str) -> Self {
        document(Method::POST, path::fill(path::ADOPT, table))
    }

    /// Adopts the table even if its database has gone back. The writes that the database lacks are lost.
    pub fn accept_loss(self) -> Self {
        Self { path: with_query(&self.path, &AdoptQuery { accept_loss: true }), ..self }
    }
}

impl Request<Resolved> {
    /// Gives a promise a value, unless it has one. The table is NAME or NAMESPACE/NAME.
    pub fn resolve(table: &str, key: &str, value: impl Into<Bytes>) -> Self {
        let path =
            with_query(&path::fill(path::RESOLVE, table), &ResolveQuery { key: key.to_owned() });
        let body = value.into();
        let sizes = sizes::key("the key", key.as_bytes()).and(sizes::input("the value", &body));
        Self { body, sizes, ..document(Method::POST, path) }
    }
}

impl Request<Status> {
    /// Shows what the engine does.
    pub fn status() -> Self {
        document(Method::GET, path::STATUS.to_owned())
    }
}

impl Request<Nodes> {
    /// Lists the nodes of the cluster. The engine asks each of them.
    pub fn nodes() -> Self {
        document(Method::GET, path::NODES.to_owned())
    }
}

impl Request<Health> {
    /// Asks whether the engine takes calls. If it does not, the answer is the error `unavailable`.
    pub fn health() -> Self {
        Self::new(Method::GET, path::HEALTH.to_owned(), is_health, json)
    }
}

impl Request<String> {
    /// Gets the engine's metrics, in the format of Prometheus.
    pub fn metrics() -> Self {
        let text = |reply: &Reply| Ok(String::from_utf8_lossy(&reply.body).into_owned());
        Self::new(Method::GET, path::METRICS.to_owned(), is_metrics, text)
    }
}

/// Shows the method and the path. A body may be long, and headers may be secret.
impl<T> fmt::Debug for Request<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

impl http::Client {
    /// Sends a typed request, and reads its answer.
    pub async fn ask<T>(&self, request: &Request<T>) -> Result<T, Error> {
        request.check_form()?;
        let reply = self.exchange(request, Patience::Unlimited).await;
        request.read(&reply.map_err(|failure| failure.error)?)
    }

    /// Sends a typed request, and returns an engine's answer to it.
    pub(super) async fn exchange<T>(
        &self,
        request: &Request<T>,
        patience: Patience,
    ) -> Result<Reply, Failure> {
        if let Some((function, key)) = request.keyed_call()
            && !self.is_checked()
        {
            let reply = self.send_to(Some(key), request, patience).await;
            let Some(refusal) = refusal_of_path(&reply) else { return Ok(reply?) };
            let again = async {
                self.check_keys(function, &request.headers, refusal, patience).await?;
                Ok(self.send_to(None, request, patience).await?)
            };
            return Box::pin(again).await.map_err(after_refusal);
        }
        Ok(self.send_to(None, request, patience).await?)
    }

    /// Sends a request once. A call whose key is not `in_path` has that in its query.
    pub(super) async fn send_to<T>(
        &self,
        in_path: Option<&str>,
        request: &Request<T>,
        patience: Patience,
    ) -> Result<Reply, RequestError> {
        let Request { method, path, headers, body, timeout, form, .. } = request;
        let expected =
            Expected::new(self, path, request.header_value(header::IDEMPOTENCY_KEY), *form);
        let mut headers = Vec::from_iter(headers.iter().map(|(name, value)| (&**name, &**value)));
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case(header::REQUEST_ID));
        headers.push((header::REQUEST_ID, &expected.id));
        let in_query = |&(name, value): &(&str, _)| {
            let name =
                header::ALSO_IN_QUERY.into_iter().find(|it| it.eq_ignore_ascii_case(name))?;
            path.starts_with(path::FUNCTIONS).then_some((name, value))
        };
        let keyed_call =
            request.keyed_call().filter(|_| in_path.is_none() && !broken!(KeyOnlyInHeader));
        let key = keyed_call.map(|(_, key)| (path::KEY_PARAMETER, key));
        let repeated = Vec::from_iter(headers.iter().filter_map(in_query).chain(key));
        let with_key = in_path.map(|key| path_with_key(path, key));
        let path = with_key.as_ref().unwrap_or(path);
        let (method, path, body) = (method.clone(), &with_query(path, &repeated), body.clone());
        let call = Call { method, path, headers: &headers, body, timeout: *timeout };
        self.send_with(call, patience, &|reply| expected.check(reply)).await
    }
}

/// A request whose answer is a document in JSON.
fn document<T: Document>(method: Method, path: String) -> Request<T> {
    Request::new(method, path, is_document::<T>, json)
}

pub(super) fn with_query(path: &str, query: &impl Serialize) -> String {
    let query = serde_urlencoded::to_string(query).expect("a query has only words and numbers");
    let separator = if path.contains('?') { '&' } else { '?' };
    if query.is_empty() { path.to_owned() } else { format!("{path}{separator}{query}") }
}

fn json<T: DeserializeOwned>(reply: &Reply) -> serde_json::Result<T> {
    serde_json::from_slice(&reply.body)
}

/// Reads an invocation whose result has come as a text. So no parser has rounded its numbers.
fn exact_invocation(reply: &Reply) -> serde_json::Result<Invocation> {
    let mut invocation: Invocation = json(reply)?;
    if let Progress::Finished { end: Ok(output), .. } = &mut invocation.progress
        && let Output::Text(text) = output
    {
        *output = text.as_bytes().into();
    }
    Ok(invocation)
}

fn outcome(reply: &Reply) -> serde_json::Result<Outcome> {
    if reply.status == StatusCode::ACCEPTED {
        return json(reply).map(Outcome::Running);
    }
    Ok(Outcome::Returned(Returned {
        id: reply.header(header::INSTANCE).unwrap_or_default().to_owned(),
        result: reply.body.clone(),
        cursor: reply.number(header::CURSOR).unwrap_or(0),
        appends: reply.number(header::APPENDS).unwrap_or(0),
        server_timing: reply.header(header::SERVER_TIMING).map(str::to_owned),
    }))
}
