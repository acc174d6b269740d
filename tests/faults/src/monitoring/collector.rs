//! A collector of traces. It receives the spans that engines send by OTLP, as JSON over HTTP.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::Value;

/// Receives spans for as long as this process runs.
pub(super) struct Collector {
    address: SocketAddr,
    spans: Arc<Mutex<Vec<Value>>>,
}

impl Collector {
    pub(super) fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let spans = Arc::<Mutex<Vec<Value>>>::default();
        let received = Arc::clone(&spans);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // If a message was cut off, the engine sends it again. Otherwise, the check of the trace
                // fails because spans are missing.
                if let Ok(message) = receive(stream) {
                    let mut received = received.lock().unwrap_or_else(PoisonError::into_inner);
                    received.extend(spans_of(&message));
                }
            }
        });
        Ok(Self { address, spans })
    }

    /// The engines' `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub(super) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The spans of a trace so far.
    pub(super) fn trace(&self, trace: &str) -> Vec<Value> {
        let spans = self.spans.lock().unwrap_or_else(PoisonError::into_inner);
        spans.iter().filter(|span| span["traceId"] == trace).cloned().collect()
    }
}

/// Reads a request, and answers it. Returns its body.
fn receive(stream: TcpStream) -> anyhow::Result<Value> {
    let mut reader = BufReader::new(stream);
    let (mut line, mut len) = (String::new(), 0);
    while reader.read_line(&mut line)? > 2 {
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            len = value.trim().parse()?;
        }
        line.clear();
    }

    let mut body = vec![0; len];
    reader.read_exact(&mut body)?;

    let answer = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}";
    reader.get_mut().write_all(answer)?;
    Ok(serde_json::from_slice(&body)?)
}

/// All spans in a message.
fn spans_of(message: &Value) -> Vec<Value> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let resources = list(&message["resourceSpans"]);
    let scopes = resources.iter().flat_map(|resource| list(&resource["scopeSpans"]));
    scopes.flat_map(|scope| list(&scope["spans"])).collect()
}
