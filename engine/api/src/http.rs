//! A small client for HTTP/1.1 and HTTPS, which keeps connections alive. Its errors say whether a request may
//! have had an effect.

mod stopwatch;

use std::net::SocketAddr;
use std::sync::atomic::AtomicU16;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{AUTHORIZATION, HOST, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
pub use stopwatch::Stopwatch;
use stopwatch::{Timed, Timing};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::{self, Handle};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig};

/// The most idle connections to a server. If there are more, the one that was idle for longest is closed.
const IDLE_MAX: usize = 512;
/// The longest body of an answer. The longest result takes half of this as an array of numbers in JSON.
const ANSWER_MAX_BYTES: usize = 128 * 1024 * 1024;
/// The longest timeout. It is as good as none, and can be added to any time.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// What a client knows of a server that speaks HTTPS.
#[derive(Clone, Debug)]
pub struct Https {
    /// The authorities that the client trusts.
    pub config: Arc<ClientConfig>,
    /// The name for which the server's certificate has to be valid.
    pub name: ServerName<'static>,
}

/// A server, and what requests to it need.
#[derive(Clone, Debug)]
pub struct Server {
    /// The address at which the server listens.
    pub address: SocketAddr,
    /// The value of the header `Host` in all requests.
    pub host: String,
    /// The path below which a proxy serves the engine, such as `/halfmoon`. It is usually empty.
    pub prefix: String,
    /// Set if the server speaks HTTPS.
    pub https: Option<Https>,
    /// The header `Authorization` of all requests.
    pub authorization: Option<HeaderValue>,
}

impl From<SocketAddr> for Server {
    fn from(address: SocketAddr) -> Self {
        Self {
            address,
            host: address.to_string(),
            prefix: String::new(),
            https: None,
            authorization: None,
        }
    }
}

/// The beginning of the server's URL.
impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.https.is_some() { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.address, self.prefix)
    }
}

/// Connections to one server.
#[derive(Debug)]
pub struct Client {
    server: Server,
    /// Each connection is served by the runtime that has made it, so no other one uses it.
    idle: Mutex<Vec<(runtime::Id, Connection)>>,
    /// The lane version that the server has last named; 0 if it was never asked.
    pub(crate) lane_version: AtomicU16,
}

/// A connection. It ends when this is dropped.
#[derive(Debug)]
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    timing: Timing,
}

/// An answer.
#[derive(Debug)]
pub struct Reply {
    /// The status code.
    pub status: StatusCode,
    /// All headers.
    pub headers: hyper::HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

/// The reason why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The request was not sent, so it has had no effect.
    #[error("cannot connect to {address}: {cause}")]
    NotSent {
        /// The server.
        address: SocketAddr,
        /// The error of the system.
        cause: io::Error,
    },
    /// The server runs, but no encrypted connection came about. The request was not sent.
    #[error("cannot make a secure connection to {address}: {why}")]
    Insecure {
        /// The server.
        address: SocketAddr,
        /// The reason, in which "it" is the server.
        why: String,
    },
    /// The connection broke, and the server may have received the request before that. Whether the request
    /// took effect is unknown.
    #[error("the connection broke before the answer: {0}")]
    Unknown(hyper::Error),
    /// No answer came in time. Whether the request took effect is unknown.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The answer is longer than any that an engine gives. Whether the request took effect is unknown.
    #[error("the answer has more than {ANSWER_MAX_BYTES} bytes")]
    TooLong,
    /// The request itself is malformed.
    #[error("malformed request: {0}")]
    Malformed(hyper::http::Error),
}

/// A request.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path: &'a str,
    /// Further headers.
    pub headers: &'a [(&'a str, &'a str)],
    /// The body.
    pub body: Bytes,
    /// How long to wait for the whole answer.
    pub timeout: Duration,
}

impl Client {
    /// Makes a client. It connects when it sends its first request.
    #[must_use]
    pub fn new(server: impl Into<Server>) -> Self {
        Self {
            server: server.into(),
            idle: Mutex::new(Vec::new()),
            lane_version: AtomicU16::new(0),
        }
    }

    /// The address at which the server listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Sends a request and waits for the whole answer.
    pub async fn send(&self, call: Call<'_>) -> Result<Reply, RequestError> {
        let timeout = call.timeout;
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let mut request = self.build(call)?;

        // A server may have closed an idle connection. Each such try uses one up, so the loop ends.
        loop {
            let idle = self.take_idle();
            let was_idle = idle.is_some();
            let mut connection = match idle {
                Some(connection) => connection,
                None => timeout_at(deadline, self.connect())
                    .await
                    .map_err(|_| self.not_sent(io::ErrorKind::TimedOut.into()))??,
            };

            let late = |_| RequestError::Timeout(timeout);
            connection.timing.begin_request();
            let answer = connection.sender.try_send_request(request);
            match timeout_at(deadline, answer).await.map_err(late)? {
                Ok(response) => {
                    let reply = timeout_at(deadline, receive(response)).await.map_err(late)??;
                    self.give_back(connection);
                    return Ok(reply);
                }
                // The request comes back only if no byte of it was written.
                Err(mut error) => match error.take_message() {
                    Some(unsent) if was_idle => request = unsent,
                    Some(_) => return Err(self.not_sent(io::Error::other(error.into_error()))),
                    None => return Err(RequestError::Unknown(error.into_error())),
                },
            }
        }
    }

    fn not_sent(&self, cause: io::Error) -> RequestError {
        RequestError::NotSent { address: self.server.address, cause }
    }

    fn build(&self, call: Call<'_>) -> Result<Request<Full<Bytes>>, RequestError> {
        let mut request = Request::builder()
            .method(call.method)
            .uri([&self.server.prefix, call.path].concat())
            .header(HOST, self.server.host.as_str());
        if let Some(authorization) = &self.server.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }

        for (name, value) in call.headers {
            request = request.header(*name, value.as_bytes());
        }

        request.body(Full::new(call.body)).map_err(RequestError::Malformed)
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let own = Handle::current().id();
        while let Some(index) = idle.iter().rposition(|(runtime, _)| *runtime == own) {
            let (_, connection) = idle.remove(index);
            if connection.sender.is_ready() {
                return Some(connection);
            }
        }
        None
    }

    fn give_back(&self, connection: Connection) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() == IDLE_MAX {
            idle.remove(0);
        }
        idle.push((Handle::current().id(), connection));
    }

    async fn connect(&self) -> Result<Connection, RequestError> {
        let address = self.server.address;
        let not_sent = |cause| self.not_sent(cause);
        let stream = TcpStream::connect(address).await.map_err(not_sent)?;
        stream.set_nodelay(true).map_err(not_sent)?;
        match &self.server.https {
            None => begin_http(stream, address).await,
            // This future is large, and most connections do without it. So it is boxed.
            Some(https) => Box::pin(begin_https(stream, address, https)).await,
        }
    }
}

/// Waits for the body of an answer.
async fn receive(response: Response<Incoming>) -> Result<Reply, RequestError> {
    let (head, body) = response.into_parts();
    match Limited::new(body, ANSWER_MAX_BYTES).collect().await {
        Ok(body) => Ok(Reply { status: head.status, headers: head.headers, body: body.to_bytes() }),
        Err(error) => Err(error
            .downcast()
            .map_or(RequestError::TooLong, |error| RequestError::Unknown(*error))),
    }
}

/// Begins TLS on a connection, and then HTTP.
async fn begin_https(
    stream: TcpStream,
    address: SocketAddr,
    https: &Https,
) -> Result<Connection, RequestError> {
    let connector = TlsConnector::from(Arc::clone(&https.config));
    let stream = connector.connect(https.name.clone(), stream).await;
    let not_sent = |cause| match halfmoon_tls::tls_error(&cause) {
        Some(error) => RequestError::Insecure { address, why: explain(error) },
        None => RequestError::NotSent { address, cause },
    };
    begin_http(stream.map_err(not_sent)?, address).await
}

/// Begins HTTP on a connection.
async fn begin_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: SocketAddr,
) -> Result<Connection, RequestError> {
    let not_sent = |error| RequestError::NotSent { address, cause: io::Error::other(error) };
    let timing = Timing::default();
    let stream = Timed { stream, timing: timing.clone() };
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(not_sent)?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "connection to {address} ended");
        }
    });
    Ok(Connection { sender, timing })
}

/// Says why TLS has failed. A client finds its authorities in other places than a node does.
fn explain(error: &rustls::Error) -> String {
    use CertificateError::{BadSignature, UnknownIssuer};
    if matches!(error, rustls::Error::InvalidMessage(_)) {
        "the server does not speak HTTPS there, perhaps HTTP".to_owned()
    } else if matches!(error, rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature)) {
        "its certificate is from an authority that this client does not trust; name the cluster's `ca.pem` \
         (commands take --ca, or a directory that has it with --tls-dir)"
            .to_owned()
    } else {
        halfmoon_tls::explain(error)
    }
}

impl Reply {
    /// A header's value, if it is there and is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// A header's value, if it is there and is a whole number.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.header(name)?.parse().ok()
    }
}
