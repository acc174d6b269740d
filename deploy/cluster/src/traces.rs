//! Sends the spans of an engine to an OpenTelemetry collector, as JSON over HTTP (OTLP).
//!
//! The standard's environment variables name the collector. If they name none, nothing is traced. While the
//! collector is away, spans are lost, and the engine goes on. OpenTelemetry's own crates are not used,
//! because they would bring their own HTTP client and runtime, for one message that is written in a few
//! lines.

use std::env;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_engine::{Kind, Span, Spans};
use halfmoon_wire::NodeId;
use serde_json::{Value, json};

/// How often spans are sent.
const SEND_EVERY: Duration = Duration::from_secs(1);
/// The most spans in one message.
const BATCH_MAX: usize = 512;
/// How long the collector may take for a message. When an engine ends, it sends a last message, and waits for
/// at most this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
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
    thread: Option<JoinHandle<()>>,
}

struct Collector {
    agent: ureq::Agent,
    address: String,
    /// What each message says of this engine.
    resource: Value,
    /// Whether the collector has taken the last message.
    is_up: bool,
}

impl Exporter {
    /// Starts to send spans, if the environment names a collector.
    pub(crate) fn start(node: NodeId) -> anyhow::Result<Option<Self>> {
        let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let Some(address) = address(variable) else { return Ok(None) };
        if !address.starts_with("http://") {
            tracing::warn!(
                address,
                "nothing is traced: spans go over HTTP without TLS only, such as to a \
                collector on this machine"
            );
            return Ok(None);
        }

        let sample_ratio = match variable("OTEL_TRACES_SAMPLER_ARG") {
            Some(sample_ratio) => sample_ratio
                .parse()
                .ok()
                .filter(|sample_ratio| (0.0..=1.0).contains(sample_ratio))
                .with_context(|| {
                    format!("OTEL_TRACES_SAMPLER_ARG is not from 0 to 1: {sample_ratio:?}")
                })?,
            None => 1.0,
        };

        let service = variable("OTEL_SERVICE_NAME").unwrap_or_else(|| "halfmoon".to_owned());
        tracing::info!(address, share = sample_ratio, "spans are sent");

        let config = ureq::Agent::config_builder().timeout_global(Some(SEND_TIMEOUT)).proxy(None);
        let resource = json!({ "attributes": attributes([
            ("service.name", service),
            ("service.instance.id", format!("engine-{node}")),
            ("service.version", env!("CARGO_PKG_VERSION").to_owned()),
        ]) });

        let agent = config.build().into();
        let mut collector = Collector { agent, address, resource, is_up: true };
        let spans = Arc::new(Spans::new(sample_ratio));
        let sent_spans = Arc::clone(&spans);
        let (alive, end) = channel::<()>();
        let thread = std::thread::Builder::new().name("traces".into()).spawn(move || {
            while end.recv_timeout(SEND_EVERY) == Err(RecvTimeoutError::Timeout) {
                while collector.send(&sent_spans) {}
            }
            collector.send(&sent_spans);
        })?;
        Ok(Some(Self { spans, alive: Some(alive), thread: Some(thread) }))
    }

    /// The place where the engine puts its spans.
    pub(crate) fn spans(&self) -> Arc<Spans> {
        Arc::clone(&self.spans)
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        drop(self.alive.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that sends spans has panicked");
        }
    }
}

impl Collector {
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

        let scope = json!({ "scope": { "name": "halfmoon" }, "spans": batch });
        let message =
            json!({ "resourceSpans": [{ "resource": self.resource, "scopeSpans": [scope] }] });
        let request = self.agent.post(&self.address).content_type("application/json");
        let result = request.send(message.to_string().as_bytes());

        // The log says only once that the collector is away, and once that it is back.
        let was_up = std::mem::replace(&mut self.is_up, result.is_ok());
        match result {
            Ok(_) if !was_up => {
                tracing::info!(address = self.address, "the collector takes spans again");
            }
            Err(error) if was_up => {
                tracing::warn!(address = self.address, %error, "spans are lost");
            }
            Ok(_) | Err(_) => {}
        }

        self.is_up && len == BATCH_MAX
    }
}

/// The collector's address in the environment.
fn address(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let is_off = variable("OTEL_SDK_DISABLED").is_some_and(|off| off.eq_ignore_ascii_case("true"));
    if is_off {
        return None;
    }
    variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or_else(|| {
        let base = variable("OTEL_EXPORTER_OTLP_ENDPOINT")?;
        Some(format!("{}/v1/traces", base.trim_end_matches('/')))
    })
}

fn attributes<const N: usize>(named: [(&str, String); N]) -> Vec<Value> {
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
    use halfmoon_engine::Trace;
    use halfmoon_wire::InstanceId;

    use super::*;

    #[test]
    fn the_environment_names_the_collector_as_the_standard_says() {
        let address = |variables: &[(&str, &str)]| {
            address(|name| {
                let found = variables.iter().find(|(known, _)| *known == name)?;
                Some(found.1.to_owned())
            })
        };

        let general_endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4318/");
        let traces_endpoint = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://d:1/x");
        assert_eq!(address(&[]), None);
        assert_eq!(address(&[general_endpoint]).unwrap(), "http://c:4318/v1/traces");
        assert_eq!(address(&[general_endpoint, traces_endpoint]).unwrap(), "http://d:1/x");
        assert_eq!(address(&[general_endpoint, ("OTEL_SDK_DISABLED", "true")]), None);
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
