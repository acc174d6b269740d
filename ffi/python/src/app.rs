//! The declarations of a program, and the bytes of webhooks.

use std::time::Duration;

use halfmoon::webhook::{Request, Response, Webhook};
use halfmoon::{Function, Order, Prefer, Protocol, Table, embed};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::SDK;
use crate::errors::exception;

/// The functions and tables of a program.
#[pyclass(frozen, module = "halfmoon._native")]
pub(crate) struct App(pub(crate) halfmoon::App);

/// The attributes of a `Table` in Python.
#[derive(FromPyObject)]
struct TableSettings {
    name: String,
    protocol: String,
    order: String,
    prefer: Option<String>,
    transactional: bool,
    watched: bool,
    #[pyo3(attribute("_reads"))]
    reads: Vec<String>,
    store: Option<String>,
    feed: Option<Duration>,
}

/// The attributes of a `Handler` in Python.
#[derive(FromPyObject)]
struct FunctionSettings {
    name: String,
    is_async: bool,
    isolated: bool,
    read_only: bool,
    waits: bool,
    batched: bool,
    history: bool,
    private: bool,
    schedule: Option<(String, String)>,
    latest_only: bool,
    keep_keys: Option<Duration>,
    webhook: Option<WebhookSettings>,
    queue: Option<QueueSettings>,
    timeout: Option<Duration>,
    retry_for: Option<Duration>,
    max_attempts: Option<u32>,
    concurrency: Option<u32>,
}

/// The attributes of a `Webhook` in Python.
#[derive(FromPyObject)]
struct WebhookSettings {
    headers: Vec<String>,
    key_header: Option<String>,
    key_field: Option<String>,
    without_key: bool,
    public: Option<u32>,
}

/// The attributes of a `Queue` in Python.
#[derive(FromPyObject)]
struct QueueSettings {
    name: String,
    #[pyo3(attribute("_by"))]
    by: Option<String>,
    #[pyo3(attribute("_at_once"))]
    at_once: u32,
    #[pyo3(attribute("_rate"))]
    rate: Option<(u32, Duration)>,
}

#[pymethods]
impl App {
    #[new]
    fn new(tables: Vec<TableSettings>, functions: Vec<FunctionSettings>) -> PyResult<Self> {
        let mut app = halfmoon::App::new();
        for settings in tables {
            app = app.table(table(&settings)?);
        }
        let app = functions.into_iter().map(function).fold(app, halfmoon::App::function_with);
        app.check().map_err(|error| PyValueError::new_err(error.to_string()))?;
        Ok(Self(app))
    }

    fn manifest(&self) -> String {
        self.0.manifest_of(SDK)
    }
}

fn table(settings: &TableSettings) -> PyResult<Table> {
    let protocols = [
        ("auto", Protocol::Auto),
        ("halfmoon-read", Protocol::HalfmoonRead),
        ("halfmoon-write", Protocol::HalfmoonWrite),
        ("boki", Protocol::Boki),
        ("unlogged", Protocol::Unlogged),
    ];
    let orders = [("sequential", Order::Sequential), ("relaxed", Order::Relaxed)];
    let table = Table::new(&settings.name)
        .protocol(choose(&settings.protocol, &protocols)?)
        .order(choose(&settings.order, &orders)?);
    let table = match &settings.prefer {
        Some(it) => table.prefer(choose(it, &[("time", Prefer::Time), ("space", Prefer::Space)])?),
        None => table,
    };
    let table = if settings.transactional { table.transactional() } else { table };
    let table = if let Some(secret) = &settings.store { table.store(secret) } else { table };
    let table = settings.feed.into_iter().fold(table, Table::feed);
    Ok(if settings.watched { table.watched().reads(&settings.reads) } else { table })
}

/// The value that a word stands for.
pub(crate) fn choose<T: Copy>(word: &str, choices: &[(&str, T)]) -> PyResult<T> {
    let found = choices.iter().find(|(known, _)| known.eq_ignore_ascii_case(word));
    found.map(|(_, value)| *value).ok_or_else(|| {
        let known: Vec<&str> = choices.iter().map(|(known, _)| *known).collect();
        PyValueError::new_err(format!("{word:?} is none of {}", known.join(", ")))
    })
}

fn function(settings: FunctionSettings) -> Function {
    let webhook = settings.webhook.map(webhook);
    let mut function = embed::function(&settings.name, settings.is_async, webhook);
    for (is_set, set) in [
        (settings.isolated, Function::isolated as fn(Function) -> Function),
        (settings.read_only, Function::read_only),
        (settings.waits, Function::waits),
        (settings.batched, Function::batched),
        (settings.history, Function::history),
        (settings.private, Function::private),
        (settings.latest_only, Function::latest_only),
    ] {
        function = if is_set { set(function) } else { function };
    }

    if let Some(QueueSettings { name, by, at_once, rate }) = settings.queue {
        function = function.queue_from_parts(&name, by.as_deref(), at_once, rate);
    }
    function = settings.schedule.iter().fold(function, |it, (cron, zone)| it.schedule(cron, zone));
    function = settings.keep_keys.into_iter().fold(function, Function::keep_keys);
    function = settings.timeout.into_iter().fold(function, Function::timeout);
    function = settings.retry_for.into_iter().fold(function, Function::retry_for);
    function = settings.max_attempts.into_iter().fold(function, Function::max_attempts);
    settings.concurrency.into_iter().fold(function, Function::concurrency)
}

fn webhook(settings: WebhookSettings) -> Webhook {
    let webhook = settings.headers.iter().fold(Webhook::new(), |it, name| it.header(name));
    let webhook = settings.key_header.iter().fold(webhook, |it, name| it.key_header(name));
    let webhook = settings.key_field.iter().fold(webhook, |it, path| it.key_field(path));
    let webhook = if settings.without_key { webhook.without_key() } else { webhook };
    settings.public.into_iter().fold(webhook, Webhook::public)
}

type Headers = Vec<(String, String)>;

/// The method, the query, the headers and the body.
type RequestParts = (String, String, Headers, Vec<u8>);

#[pyfunction]
pub(crate) fn parse_request(input: &[u8]) -> PyResult<RequestParts> {
    let Request { method, query, headers, body } =
        embed::parse_request(input).map_err(exception)?;
    Ok((method, query, headers, body))
}

#[pyfunction]
pub(crate) fn encode_request(parts: RequestParts) -> Vec<u8> {
    let (method, query, headers, body) = parts;
    Request { method, query, headers, body }.encode()
}

#[pyfunction]
pub(crate) fn encode_response(
    status: u16,
    content_type: &str,
    body: &[u8],
    headers: Headers,
) -> PyResult<Vec<u8>> {
    let response = Response::new(status, content_type, body);
    let response = headers.into_iter().fold(response, |it, (name, value)| it.header(&name, &value));
    embed::encode_response(response).map_err(exception)
}

#[pyfunction]
pub(crate) fn parse_response(result: &[u8]) -> PyResult<(u16, String, Vec<u8>, Headers)> {
    let response = embed::parse_response(result);
    let response = response.ok_or_else(|| PyValueError::new_err("not the result of a webhook"))?;
    Ok((response.status, response.content_type, response.body, response.headers))
}
