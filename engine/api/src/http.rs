//! A small client for HTTP and HTTPS, which keeps connections alive. Its errors say whether a request may
//! have had an effect. It speaks HTTP/1.1, unless it is told to try HTTP/2.

mod links;
mod patience;
mod stopwatch;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use halfmoon_wire::broken;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue, MAX_FORWARDS, SERVER,
    USER_AGENT, VIA,
};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use links::Links;
use patience::{FRESH_FOR, PROBE_EVERY, Watch};
pub(crate) use patience::{Patience, SilentProbe};
pub use stopwatch::Stopwatch;
use stopwatch::{Timed, Timing};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::{self, Handle};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig};

/// The most idle connections to a server. If there are more, the one that was idle for longest is closed.
const IDLE_MAX: usize = 512;
/// The longest body of an answer. The longest result takes half of this as an array of numbers in JSON.
const ANSWER_MAX_BYTES: usize = 128 * 1024 * 1024;
/// The longest head of a request that an engine takes.
const HEAD_MAX_BYTES: usize = 32 * 1024;
/// What HTTP/2 counts for each header besides its name and its value. HTTP/1.1 needs less.
const HEADER_EXTRA_BYTES: usize = 32;
/// HTTP/2 has the method, the scheme and the path in headers, too. This is their size without the path.
const FIRST_LINE_BYTES: usize =
    ":methodPOST:schemehttps:path:authority".len() + 3 * HEADER_EXTRA_BYTES;
/// The most bytes of a body that an error quotes.
const QUOTED_MAX_BYTES: usize = 1024;
/// The name of the client. Without one, an engine may take the request of a proxy for that of a browser.
const AGENT: HeaderValue = HeaderValue::from_static("halfmoon");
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
    idle: Mutex<Vec<Idle>>,
    links: Links,
    /// Whether the id of a call has ever followed from its key at this server.
    pub(crate) has_id_followed: AtomicBool,
    /// Until then, the server gets calls without the key in their path.
    pub(crate) checked_until: Mutex<Option<std::time::Instant>>,
    /// Until then, the server gets no probe. `None`: it has not answered yet, or has failed since.
    trusted_until: Mutex<Option<Instant>>,
}

/// A connection. It ends when this is dropped.
#[derive(Debug)]
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    timing: Timing,
}

/// Its type is hidden, so HTTP and TLS are compiled here, and not again in each package that sends requests.
type Connecting<'a> = Pin<Box<dyn Future<Output = Result<Connection, RequestError>> + Send + 'a>>;

/// Says why an answer does not count.
type Check<'a> = &'a (dyn Fn(&Reply) -> Result<(), String> + Sync);

/// A connection that waits for its next request.
#[derive(Debug)]
struct Idle {
    connection: Connection,
    user: User,
    since: Instant,
}

/// Says which requests may use a connection. It is served by the runtime that has made it. After a fork, two
/// processes have it, and would read each other's answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct User {
    process: u32,
    runtime: runtime::Id,
    watch: Watch,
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
    /// The same in HTTP/2, where it may also be only the request's stream that has broken.
    #[error("the connection broke before the answer: {0}")]
    Reset(h2::Error),
    /// No answer came in time. Whether the request took effect is unknown.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The answer is longer than any that an engine gives. Whether the request took effect is unknown.
    #[error("the answer has more than {ANSWER_MAX_BYTES} bytes")]
    TooLong,
    /// The answer is that of a proxy, or belongs to another request. Whether this one took effect is unknown.
    #[error("the answer is not that of an engine to this request: {why}. It is: {}", reply.quote())]
    Foreign {
        /// The answer.
        reply: Box<Reply>,
        /// What is wrong with it, and the likely cause.
        why: String,
    },
    /// The request itself is malformed.
    #[error("malformed request: {0}")]
    Malformed(hyper::http::Error),
    /// An engine would refuse a head of so many bytes. The request was not sent.
    #[error("the head of the request has {0} bytes; at most {HEAD_MAX_BYTES} are allowed")]
    LongHead(usize),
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
            links: Links::default(),
            has_id_followed: AtomicBool::new(false),
            checked_until: Mutex::new(None),
            trusted_until: Mutex::new(None),
        }
    }

    /// The server.
    #[must_use]
    pub const fn server(&self) -> &Server {
        &self.server
    }

    /// The address at which the server listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Lets all requests share connections with HTTP/2, if the server speaks that.
    pub(crate) fn multiplex(&self) {
        self.links.are_wanted.store(true, Ordering::Relaxed);
    }

    /// Sends a request and waits for the whole answer, whoever gives it.
    pub async fn send(&self, call: Call<'_>) -> Result<Reply, RequestError> {
        self.send_with(call, Patience::Unlimited, &|_| Ok(())).await
    }

    /// Sends a request and waits for the whole answer. `check` says why an answer does not count.
    pub(crate) async fn send_with(
        &self,
        call: Call<'_>,
        patience: Patience,
        check: Check<'_>,
    ) -> Result<Reply, RequestError> {
        let (timeout, watch) = (call.timeout, patience.watch(call.body.len()));
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let user = User { process: std::process::id(), runtime: Handle::current().id(), watch };
        // A link begins with a probe.
        if self.links.are_wanted.load(Ordering::Relaxed)
            && patience != Patience::Unprobed
            && let Some(reply) = self.try_link(&call, (user, patience, deadline), check).await?
        {
            return Ok(reply);
        }
        let mut request = self.build(call)?;

        // A server may have closed an idle connection. Each such try uses one up, so the loop ends.
        let failure = loop {
            let (mut connection, was_idle) = timeout_at(deadline, self.connection(user, patience))
                .await
                .map_err(|_| self.not_sent(io::ErrorKind::TimedOut.into()))??;

            connection.timing.begin_request();
            let answer = timeout_at(deadline, connection.sender.try_send_request(request));
            let response = match answer.await {
                Ok(Ok(response)) => response,
                // The request comes back only if no byte of it was written.
                Ok(Err(mut error)) => match error.take_message() {
                    Some(unsent) if was_idle => {
                        request = unsent;
                        continue;
                    }
                    Some(_) => return Err(self.not_sent(io::Error::other(error.into_error()))),
                    None => break RequestError::Unknown(error.into_error()),
                },
                Err(_) => break RequestError::Timeout(timeout),
            };

            let reply = match timeout_at(deadline, receive(response)).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(error)) => break error,
                Err(_) => break RequestError::Timeout(timeout),
            };
            self.trust_for(if patience == Patience::Unprobed { PROBE_EVERY } else { FRESH_FOR });
            // The right answer may still come, so the connection is not used again.
            if let Err(why) = check(&reply) {
                break RequestError::Foreign { reply: Box::new(reply), why };
            }
            self.give_back(Idle { connection, user, since: Instant::now() });
            if reply.status == StatusCode::SERVICE_UNAVAILABLE && patience != Patience::Unlimited {
                self.close_idle();
            }
            return Ok(reply);
        };

        if !matches!(failure, RequestError::Foreign { .. }) {
            *self.trusted_until() = None;
        }
        if patience != Patience::Unlimited {
            self.close_idle();
        }
        Err(failure)
    }

    /// Sends a request on a connection of its own. Returns the body if it is a stream of events, and else the
    /// whole answer.
    pub(crate) async fn open_stream(
        &self,
        call: Call<'_>,
    ) -> Result<Result<Incoming, Reply>, RequestError> {
        let (timeout, request) = (call.timeout, self.build(call)?);
        let mut connection = self.connect(Patience::Long, Watch::Everything).await?;
        let answer = async {
            let response =
                connection.sender.send_request(request).await.map_err(RequestError::Unknown)?;
            let kind = response.headers().get(CONTENT_TYPE);
            let is_stream = kind.is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"));
            match is_stream && response.status() == StatusCode::OK {
                true => Ok(Ok(response.into_body())),
                false => receive(response).await.map(Err),
            }
        };
        tokio::time::timeout(timeout, answer).await.map_err(|_| RequestError::Timeout(timeout))?
    }

    /// A connection for a request, and whether it was idle.
    async fn connection(
        &self,
        user: User,
        patience: Patience,
    ) -> Result<(Connection, bool), RequestError> {
        let is_wary = patience != Patience::Unlimited;
        if is_wary {
            // The runtime may have stood still. It now sees what has happened to its idle connections.
            tokio::task::yield_now().await;
        }

        let mut may_probe = is_wary && patience != Patience::Sole;
        if let Some(Idle { connection, since, .. }) = self.take_idle(user) {
            if !is_wary || since.elapsed() < FRESH_FOR || broken!(ClientUsesOldConnection) {
                return Ok((connection, true));
            }
            may_probe = true;
            self.close_idle();
        }

        let mut connection = self.connect(patience, user.watch).await?;
        let trusted_until = *self.trusted_until();
        let is_trusted = self.server.https.is_some()
            || patience == Patience::Unprobed
            || trusted_until.is_some_and(|until| Instant::now() < until)
                && !broken!(ClientProbesEachConnection);
        if may_probe && !is_trusted && !broken!(ClientSendsNoProbe) {
            // This future is large, and most requests do without it. So it is boxed.
            let stays_open = Box::pin(self.probe(&mut connection, patience)).await;
            let stays_open = stays_open.map_err(|cause| self.not_sent(cause))?;
            self.trust_for(if trusted_until.is_some() { PROBE_EVERY } else { FRESH_FOR });
            if !stays_open {
                connection = self.connect(patience, user.watch).await?;
            }
        }
        Ok((connection, false))
    }

    /// Sends the ping of HTTP, and returns whether the connection stays open. Only silence is an error,
    /// because a proxy may refuse the request, or hang up.
    async fn probe(&self, connection: &mut Connection, patience: Patience) -> io::Result<bool> {
        let request = Request::options("*").header(HOST, self.server.host.as_str());
        let request =
            request.header(USER_AGENT, AGENT).header(MAX_FORWARDS, 0).body(Full::default());
        let answered = async {
            let request = request.map_err(RequestError::Malformed)?;
            let response = connection.sender.send_request(request).await;
            receive(response.map_err(RequestError::Unknown)?).await?;
            Ok::<_, RequestError>(connection.sender.ready().await.is_ok())
        };
        let stays_open = patience.step(async { Ok(answered.await.unwrap_or(false)) }).await;
        stays_open.map_err(|error| io::Error::new(error.kind(), SilentProbe))
    }

    fn trusted_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.trusted_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn trust_for(&self, time: Duration) {
        let mut until = self.trusted_until();
        *until = (*until).max(Some(Instant::now() + time));
    }

    fn not_sent(&self, cause: io::Error) -> RequestError {
        RequestError::NotSent { address: self.server.address, cause }
    }

    fn build(&self, call: Call<'_>) -> Result<Request<Full<Bytes>>, RequestError> {
        let path = [&self.server.prefix, call.path].concat();
        let first_line_len = FIRST_LINE_BYTES + path.len();
        let mut request = Request::builder()
            .method(call.method)
            .uri(path)
            .header(HOST, self.server.host.as_str());
        for (name, value) in call.headers {
            request = request.header(*name, value.as_bytes());
        }

        let len = call.body.len();
        let mut request = request.body(Full::new(call.body)).map_err(RequestError::Malformed)?;
        // hyper would leave out the length of an empty body, and some proxies refuse such a POST.
        if request.method() == Method::POST {
            request.headers_mut().insert(CONTENT_LENGTH, len.into());
        }
        request.headers_mut().entry(USER_AGENT).or_insert(AGENT);
        if let Some(authorization) = &self.server.authorization {
            request.headers_mut().entry(AUTHORIZATION).or_insert_with(|| authorization.clone());
        }

        let head_len = (request.headers().iter()).fold(first_line_len, |sum, (name, value)| {
            sum + name.as_str().len() + value.len() + HEADER_EXTRA_BYTES
        });
        if head_len > HEAD_MAX_BYTES { Err(RequestError::LongHead(head_len)) } else { Ok(request) }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_idle(&self, user: User) -> Option<Idle> {
        let mut all = self.idle();
        while let Some(index) = all.iter().rposition(|idle| idle.user == user) {
            let idle = all.remove(index);
            if idle.connection.sender.is_ready() {
                return Some(idle);
            }
        }
        None
    }

    fn give_back(&self, idle: Idle) {
        let mut all = self.idle();
        if all.len() == IDLE_MAX {
            all.remove(0);
        }
        all.push(idle);
    }

    fn close_idle(&self) {
        if !broken!(ClientTriesEachDeadConnection) {
            self.idle().clear();
        }
    }

    fn connect(&self, patience: Patience, watch: Watch) -> Connecting<'_> {
        Box::pin(async move {
            let address = self.server.address;
            let stream = self.open(patience, watch).await?;
            match &self.server.https {
                None => begin_http(stream, address).await,
                // This future is large, and most connections do without it. So it is boxed.
                Some(https) => Box::pin(begin_https(stream, address, https, patience)).await,
            }
        })
    }

    /// Opens a connection of TCP.
    async fn open(&self, patience: Patience, watch: Watch) -> Result<TcpStream, RequestError> {
        let address = self.server.address;
        let not_sent = |cause| self.not_sent(cause);
        let stream = patience.step(TcpStream::connect(address)).await.map_err(not_sent)?;
        stream.set_nodelay(true).map_err(not_sent)?;
        if let Err(error) = watch.begin(&stream) {
            tracing::debug!(%error, "the system does not watch the connection to {address}");
        }
        Ok(stream)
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
    patience: Patience,
) -> Result<Connection, RequestError> {
    begin_http(begin_tls(stream, address, https, patience, &[]).await?, address).await
}

/// Begins TLS on a connection, and offers these protocols.
async fn begin_tls(
    stream: TcpStream,
    address: SocketAddr,
    https: &Https,
    patience: Patience,
    protocols: &[&[u8]],
) -> Result<TlsStream<TcpStream>, RequestError> {
    let connector = TlsConnector::from(Arc::clone(&https.config));
    let connector = connector.with_alpn(protocols.iter().map(|name| name.to_vec()).collect());
    let stream = patience.step(connector.connect(https.name.clone(), stream)).await;
    stream.map_err(|cause| match halfmoon_tls::tls_error(&cause) {
        Some(error) => RequestError::Insecure { address, why: explain(error) },
        None => RequestError::NotSent { address, cause },
    })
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
        "the server does not speak HTTPS there, perhaps HTTP; if so, begin its address with http://"
            .to_owned()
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

    /// Whether a proxy has left its name. Engines send neither of these headers.
    pub(crate) fn names_proxy(&self) -> bool {
        self.headers.contains_key(SERVER) || self.headers.contains_key(VIA)
    }

    /// Whether the status says that the same request may get another answer later.
    pub(crate) fn may_pass(&self) -> bool {
        self.status.is_server_error() || matches!(self.status.as_u16(), 408 | 429)
    }

    /// The status, and the beginning of the body.
    pub(crate) fn quote(&self) -> String {
        let beginning = &self.body[..self.body.len().min(QUOTED_MAX_BYTES)];
        format!("{} {}", self.status, String::from_utf8_lossy(beginning))
    }
}
