//! Sends the spans of an engine to an OpenTelemetry collector, as JSON over HTTP (OTLP).
//!
//! The standard's environment variables name the collector. If they name none, nothing is traced. If the
//! collector is away for long, spans are lost, and the engine goes on. OpenTelemetry's own crates are not
//! used, because they would bring their own HTTP client and runtime, for one message that is written in a few
//! lines.

mod environment;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use halfmoon_engine::{Kind, Span, Spans};
use halfmoon_wire::NodeId;
use serde::Serialize;
use serde_json::{Value, json};

use environment::Settings;

/// How often spans are sent. This is also the first pause before a message is sent again; it then doubles.
const SEND_EVERY: Duration = Duration::from_secs(1);
/// The most spans in one message.
const BATCH_MAX: usize = 512;
/// How long a message is sent again. A collector restarts within this time. Later spans wait in their queue
/// meanwhile.
const RETRY_MAX: Duration = Duration::from_mins(1);
/// The longest pause before a message is sent again, unless the collector asks for a longer one.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// When an engine ends, it waits for at most this long for its last spans to be sent.
const END_MAX: Duration = Duration::from_secs(2);
/// OTLP's number for a span of a server.
const KIND_SERVER: u8 = 2;
/// OTLP's number for a span within a server.
const KIND_INTERNAL: u8 = 1;
/// OTLP's number for the status of a span that failed.
const STATUS_ERROR: u8 = 2;

/// Sends spans until it is dropped.
pub(crate) struct Exporter {
    spans: Arc<Spans>,
    /// The thread ends when this is dropped.
    alive: Option<Sender<()>>,
    /// The other end of this is dropped when the thread has ended.
    thread_ended: Receiver<()>,
}

struct Collector {
    agent: ureq::Agent,
    settings: Settings,
    /// The other end of this is dropped when the engine ends.
    end: Receiver<()>,
    /// Whether the collector has taken the last message.
    is_up: bool,
}

/// Why the collector has not taken a message.
struct Refusal {
    why: String,
    /// The least pause before the message is sent again. `None`: the collector would refuse it again.
    retry_after: Option<Duration>,
}

impl Exporter {
    /// Starts to send spans, if the environment names a collector.
    pub(crate) fn start(node: NodeId) -> std::io::Result<Option<Self>> {
        let (settings, warnings) = environment::read(node, std::env::vars_os());
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let Some(settings) = settings else { return Ok(None) };
        tracing::info!(address = settings.address, sampler = ?settings.sampler, "spans are sent");

        let spans = Arc::new(settings.sampler.spans());
        let sent_spans = Arc::clone(&spans);
        let ((alive, end), (running, thread_ended)) = (channel(), channel());
        let mut collector = Collector::new(settings, end);
        std::thread::Builder::new().name("traces".into()).spawn(move || {
            let _running: Sender<()> = running;
            let mut goes_on = true;
            while goes_on {
                goes_on = collector.pause(SEND_EVERY);
                while collector.send(&sent_spans) {}
            }
        })?;
        Ok(Some(Self { spans, alive: Some(alive), thread_ended }))
    }

    /// The place where the engine puts its spans.
    pub(crate) fn spans(&self) -> Arc<Spans> {
        Arc::clone(&self.spans)
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        drop(self.alive.take());
        self.thread_ended.recv_timeout(END_MAX).ok();
    }
}

impl Collector {
    fn new(settings: Settings, end: Receiver<()>) -> Self {
        // A redirect would take the headers, with their keys, to another server.
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(settings.timeout))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None);
        Self { agent: halfmoon_meta::http_agent(config.build()), settings, end, is_up: true }
    }

    /// Waits for this long. Returns `false`, and does so at once, if the engine ends.
    fn pause(&self, time: Duration) -> bool {
        self.end.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    /// Sends one batch of spans. Returns whether the caller should send another at once.
    fn send(&mut self, spans: &Spans) -> bool {
        let batch: Vec<Value> = std::iter::from_fn(|| spans.next())
            .take(BATCH_MAX)
            .map(|span| to_otlp(&span))
            .collect();
        if batch.is_empty() {
            return false;
        }

        let (len, lost) = (batch.len(), spans.take_lost());
        if lost > 0 {
            tracing::debug!(lost, "there were more spans than could be sent");
        }
        self.deliver(&batch);
        self.is_up && len == BATCH_MAX
    }

    /// Sends a message with these spans, and again while the collector is away, up to [`RETRY_MAX`].
    fn deliver(&mut self, spans: &[Value]) {
        let resource = json!({ "attributes": attributes(&self.settings.resource) });
        let scope = json!({ "scope": { "name": "halfmoon" }, "spans": spans });
        let message = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [scope] }] });
        let message = message.to_string();

        let (began, mut pause) = (Instant::now(), SEND_EVERY);
        while let Err(Refusal { why, retry_after }) = self.post(&message) {
            // The log says only once that the collector is away, and once that it is back.
            if std::mem::replace(&mut self.is_up, false) {
                let fate =
                    if retry_after.is_some() { "wait, and may get lost" } else { "are lost" };
                tracing::warn!(address = self.settings.address, error = why, "spans {fate}");
            }

            let Some(least) = retry_after else { return };
            if !self.pause(pause.max(least).min(RETRY_MAX)) || began.elapsed() >= RETRY_MAX {
                return;
            }
            pause = PAUSE_MAX.min(2 * pause);
        }

        if !std::mem::replace(&mut self.is_up, true) {
            tracing::info!(address = self.settings.address, "the collector takes spans again");
        }
    }

    /// Sends a message once.
    fn post(&self, message: &str) -> Result<(), Refusal> {
        let mut request = self.agent.post(&self.settings.address).content_type("application/json");
        for (name, value) in &self.settings.headers {
            request = request.header(name, value);
        }
        let away = |error: ureq::Error| Refusal {
            why: error.to_string(),
            retry_after: Some(Duration::ZERO),
        };
        let response = request.send(message).map_err(away)?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        // The standard allows another try after these statuses only.
        let is_temporary = matches!(status.as_u16(), 429 | 502 | 503 | 504);
        let seconds = response
            .headers()
            .get("retry-after")
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let retry_after = is_temporary.then(|| Duration::from_secs(seconds.unwrap_or(0)));
        Err(Refusal { why: format!("it answers {status}"), retry_after })
    }
}

fn attributes(named: impl IntoIterator<Item = (impl Serialize, impl Serialize)>) -> Vec<Value> {
    let attribute = |(key, value)| json!({ "key": key, "value": { "stringValue": value } });
    named.into_iter().map(attribute).collect()
}

/// A span as OTLP writes it in JSON: ids are hexadecimal, and large numbers are texts.
fn to_otlp(span: &Span) -> Value {
    let kind = match span.kind {
        Kind::Request => KIND_SERVER,
        Kind::Attempt => KIND_INTERNAL,
    };

    let mut value = json!({
        "traceId": format!("{:032x}", span.place.id),
        "spanId": format!("{:016x}", span.place.span),
        "name": span.function,
        "kind": kind,
        "startTimeUnixNano": span.began_ns.to_string(),
        "endTimeUnixNano": span.ended_ns.to_string(),
        "attributes": attributes([
            ("halfmoon.invocation", span.instance.to_string()),
            ("halfmoon.attempt", span.attempt.to_string()),
        ]),
    });

    if span.parent != 0 {
        value["parentSpanId"] = format!("{:016x}", span.parent).into();
    }

    if let Some(error) = &span.error {
        value["status"] = json!({ "code": STATUS_ERROR, "message": error });
    }

    value
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;

    use halfmoon_engine::Trace;
    use halfmoon_wire::InstanceId;

    use super::*;

    /// Delivers a message to a collector on this machine, which answers with these statuses in turn. Returns
    /// the requests that it has got, and whether the message was taken.
    fn deliver(statuses: &'static [u16], variables: &[(&str, &str)]) -> (Vec<String>, bool) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let (sender, requests) = channel();
        std::thread::spawn(move || {
            for (status, stream) in statuses.iter().zip(listener.incoming().map_while(Result::ok)) {
                let (mut reader, mut request) = (BufReader::new(&stream), String::new());
                while reader.read_line(&mut request).unwrap() > 2 {}
                let len = request.lines().find_map(|line| line.strip_prefix("content-length: "));
                reader.take(len.unwrap().parse().unwrap()).read_to_string(&mut request).unwrap();
                sender.send(request).unwrap();
                write!(&stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n").unwrap();
            }
        });

        let variables = [variables, &[("EXPORTER_OTLP_ENDPOINT", &address)]].concat();
        let (_alive, end) = channel();
        let mut collector = Collector::new(environment::tests::with(&variables).0.unwrap(), end);
        collector.deliver(&[json!({ "name": "shop.order" })]);
        (requests.try_iter().collect(), collector.is_up)
    }

    #[test]
    fn a_message_has_the_headers_and_attributes_of_the_environment() {
        let variables =
            [("EXPORTER_OTLP_HEADERS", "x-key=dummy"), ("RESOURCE_ATTRIBUTES", "zone=b")];
        let (requests, _) = deliver(&[200], &variables);
        for part in ["x-key: dummy\r\n", r#"{"key":"zone","value":{"stringValue":"b"}}"#] {
            assert!(requests[0].contains(part), "{part} in {requests:?}");
        }
    }

    #[test]
    fn a_message_is_sent_again_only_if_the_collector_may_take_it_later() {
        let (requests, is_taken) = deliver(&[503, 200], &[]);
        assert!(is_taken && requests.len() == 2 && requests[0] == requests[1], "{requests:?}");

        let (requests, is_taken) = deliver(&[400, 200], &[]);
        assert!(!is_taken && requests.len() == 1, "{requests:?}");
    }

    #[test]
    fn a_span_is_written_as_collectors_read_it() {
        let mut span = Span {
            place: Trace { id: 0xab, span: 0xcd },
            parent: 0,
            kind: Kind::Request,
            function: "shop.order".to_owned(),
            instance: InstanceId(7),
            attempt: 0,
            began_ns: 1_700_000_000_000_000_001,
            ended_ns: 1_700_000_000_000_000_002,
            error: None,
        };
        let root = to_otlp(&span);
        assert_eq!(root["traceId"], "000000000000000000000000000000ab");
        assert_eq!(root["spanId"], "00000000000000cd");
        assert_eq!(root["startTimeUnixNano"], "1700000000000000001");
        assert!(root.get("parentSpanId").is_none() && root.get("status").is_none());

        (span.parent, span.error) = (1, Some("why".to_owned()));
        let failed_child = to_otlp(&span);
        assert_eq!(failed_child["parentSpanId"], "0000000000000001");
        assert_eq!(failed_child["status"], json!({ "code": 2, "message": "why" }));
    }
}
