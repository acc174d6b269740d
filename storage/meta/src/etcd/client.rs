//! Sends requests to a member of etcd over HTTP, with TLS and a user if that is configured.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use halfmoon_tls::{Certificates, LoadedCertificates, PrivateKeyDer};
use halfmoon_wire::broken;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig, TlsProvider};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout, time};

use crate::{CasError, MetaError};

/// Largest answer that is read. A store that is full of the largest values would exceed this, but a real
/// cluster has a few hundred values of a few hundred bytes.
const ANSWER_MAX_BYTES: u64 = 32 << 20;

/// An error shows at most this many characters of etcd's answer.
const REASON_MAX_CHARS: usize = 200;

/// A connection that was idle for longer is not used again. A node reads more often. If a change were sent on
/// a connection that is gone, its outcome would be unknown for no reason.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// No connection is used for longer. Only a new one follows a name, and the old address may go on answering.
const CONNECTED_MAX: Duration = Duration::from_secs(30);

/// The most connections that are kept to each member.
const IDLE_CONNECTIONS_MAX: usize = 4;

/// A request that got no usable answer.
#[derive(Debug)]
pub(super) struct Unanswered {
    endpoint: String,
    why: String,
    /// Whether etcd may have received the request and carried it out.
    sent: bool,
    /// Whether the same request may succeed a little later.
    is_temporary: bool,
    /// Whether etcd asks for a user.
    wants_user: bool,
}

impl Unanswered {
    /// A request that this process could not send, and does not try again.
    fn unsent(endpoint: &str, error: &dyn std::error::Error) -> Self {
        let (endpoint, why) = (endpoint.to_owned(), error.to_string());
        Self { endpoint, why, sent: false, is_temporary: false, wants_user: false }
    }

    /// The same, if the request is not tried again.
    pub(super) fn for_good(self) -> Self {
        Self { is_temporary: false, ..self }
    }

    pub(super) const fn was_sent(&self) -> bool {
        self.sent
    }

    pub(super) const fn is_temporary(&self) -> bool {
        self.is_temporary
    }
}

impl From<Unanswered> for MetaError {
    fn from(unanswered: Unanswered) -> Self {
        Self::Etcd { endpoint: unanswered.endpoint, why: unanswered.why }
    }
}

impl From<Unanswered> for CasError {
    fn from(unanswered: Unanswered) -> Self {
        match unanswered.sent {
            true => Self::Unknown { source: unanswered.into() },
            false => Self::Failed(unanswered.into()),
        }
    }
}

/// A user of etcd.
#[derive(Serialize)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) password: String,
}

#[derive(Deserialize)]
struct Login {
    token: String,
}

/// The body of a refusal. It has `error` and `message` up to etcd 3.5, and `message` alone from 3.6 on.
#[derive(Default, Deserialize)]
struct Refusal {
    #[serde(default)]
    error: String,
    #[serde(default)]
    message: String,
}

/// An HTTP client with its connections to one endpoint, and the certificates with which it was created.
struct Agent {
    loaded: Option<Arc<LoadedCertificates>>,
    http: ureq::Agent,
    since: Instant,
}

/// What is known of an endpoint.
#[derive(Default)]
struct Endpoint {
    agent: Option<Arc<Agent>>,
    /// How many of its agents have had an error.
    failures: usize,
}

/// Sends requests to the members of an etcd.
pub(super) struct Client {
    /// The certificates for TLS. Their files may change while the process runs.
    certificates: Option<Certificates>,
    /// One entry for each endpoint in the address of the store.
    endpoints: Mutex<BTreeMap<String, Endpoint>>,
    user: Option<User>,
    /// The token that etcd has given the user. It expires at some time.
    token: Mutex<Option<String>>,
}

impl Client {
    /// A client that uses TLS if it has certificates.
    pub(super) fn new(certificates: Option<Certificates>, user: Option<User>) -> Self {
        Self { certificates, endpoints: Mutex::default(), user, token: Mutex::default() }
    }

    fn endpoints(&self) -> MutexGuard<'_, BTreeMap<String, Endpoint>> {
        self.endpoints.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an agent that uses the current certificates, and has had no error.
    fn agent(&self, endpoint: &str) -> Arc<Agent> {
        let current = self.certificates.as_ref().map(Certificates::current);
        let mut endpoints = self.endpoints();
        let Endpoint { agent, failures } = endpoints.entry(endpoint.to_owned()).or_default();
        agent.take_if(|agent| {
            current.as_ref().map(Arc::as_ptr) != agent.loaded.as_ref().map(Arc::as_ptr)
                || agent.since.elapsed() >= CONNECTED_MAX
        });
        let new = || Arc::new(Agent::new(current, self.user.is_some(), *failures));
        Arc::clone(agent.get_or_insert_with(new))
    }

    /// Gives up all connections of an agent that has had an error. A member that is cut off from the others
    /// keeps them open, while a balancer or a name would lead a new one to a sound member.
    fn give_up(&self, endpoint: &str, failed: &Arc<Agent>) {
        if let Some(Endpoint { agent, failures }) = self.endpoints().get_mut(endpoint)
            && !broken!(EtcdConnectionOutlivesError)
            && agent.take_if(|agent| Arc::ptr_eq(agent, failed)).is_some()
        {
            *failures = failures.wrapping_add(1);
        }
    }

    /// Sends a request to one endpoint. If etcd asks for the user, this logs in and sends the request again.
    pub(super) fn post<Request: Serialize, Answer: DeserializeOwned>(
        &self,
        endpoint: &str,
        path: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Answer, Unanswered> {
        let token = self.token.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let first = self.post_once(endpoint, path, request, timeout, token.as_deref());
        match (first, &self.user) {
            (Err(failure), Some(user)) if failure.wants_user => {
                let login_path = "/v3/auth/authenticate";
                // etcd has refused the request itself, whatever becomes of the login.
                let Login { token } = self
                    .post_once(endpoint, login_path, user, timeout, None)
                    .map_err(|failure| Unanswered { sent: false, ..failure })?;
                let second = self.post_once(endpoint, path, request, timeout, Some(&token));
                *self.token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token);
                second
            }
            (first, _) => first,
        }
    }

    /// Sends a request once, with this token.
    fn post_once<Request: Serialize, Answer: DeserializeOwned>(
        &self,
        endpoint: &str,
        path: &str,
        request: &Request,
        timeout: Duration,
        token: Option<&str>,
    ) -> Result<Answer, Unanswered> {
        let agent = self.agent(endpoint);
        let unanswered = |why: String| {
            self.give_up(endpoint, &agent);
            let endpoint = endpoint.to_owned();
            Unanswered { endpoint, why, sent: true, is_temporary: true, wants_user: false }
        };

        let body =
            serde_json::to_vec(request).map_err(|error| Unanswered::unsent(endpoint, &error))?;
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        let mut post = agent
            .http
            .post(format!("{scheme}://{endpoint}{path}"))
            .config()
            .timeout_connect(Some(timeout / 2))
            .timeout_global(Some(timeout))
            .build()
            .content_type("application/json");
        if let Some(token) = token {
            post = post.header("authorization", token);
        }

        let mut response = post.send(&body[..]).map_err(|error| Unanswered {
            sent: was_sent(&error),
            ..unanswered(describe_error(&error))
        })?;
        let status = response.status();
        // Once the body is read, another thread could get the connection.
        if !status.is_success() {
            self.give_up(endpoint, &agent);
        }
        let answer = response.body_mut().with_config().limit(ANSWER_MAX_BYTES).read_to_vec();
        let answer = answer.map_err(|error| unanswered(error.to_string()))?;

        if !status.is_success() {
            let reason = refusal_reason(&answer);
            let wants_user = wants_user(status.as_u16(), &reason);
            let (sent, is_temporary) = consequences(status.as_u16(), &reason);
            let why = format!("{status}: {reason}{}", hint(status.as_u16(), &reason));
            return Err(Unanswered { sent, is_temporary, wants_user, ..unanswered(why) });
        }

        serde_json::from_slice(&answer)
            .map_err(|error| unanswered(format!("its answer is not understood: {error}")))
    }
}

impl Agent {
    fn new(loaded: Option<Arc<LoadedCertificates>>, has_user: bool, failures: usize) -> Self {
        let mut config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
            .max_idle_age(IDLE_MAX)
            .max_redirects(0)
            .proxy(None);
        // With this header, an etcd that checks certificates logs a warning for each request. Without it,
        // that etcd takes the name in its own certificate for the user.
        if !has_user {
            config = config.accept("");
        }
        if let Some(loaded) = &loaded {
            config = config.tls_config(tls(loaded));
        }
        let resolver = OnOwnThread { failures };
        let http = ureq::Agent::with_parts(config.build(), DefaultConnector::default(), resolver);
        Self { loaded, http, since: Instant::now() }
    }
}

/// An HTTP client that starts no thread. That of `ureq` starts one for each request, to limit the time for a
/// name, and panics if the host refuses it. The system's resolver has limits of its own.
#[must_use]
pub fn http_agent(config: ureq::config::Config) -> ureq::Agent {
    ureq::Agent::with_parts(config, DefaultConnector::default(), OnOwnThread { failures: 0 })
}

/// Looks a name up for each request.
#[derive(Debug)]
struct OnOwnThread {
    failures: usize,
}

impl Resolver for OnOwnThread {
    fn resolve(
        &self,
        uri: &ureq::http::Uri,
        config: &ureq::config::Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let unlimited = NextTimeout { after: time::Duration::NotHappening, ..timeout };
        let mut addresses = DefaultResolver::default().resolve(uri, config, unlimited)?;
        take_turns(&mut addresses, self.failures);
        Ok(addresses)
    }
}

/// Puts another address of a name first after each failure. `ureq` stays with the first that accepts.
fn take_turns(addresses: &mut [SocketAddr], failures: usize) {
    if failures > 0 && !addresses.is_empty() && !broken!(EtcdNameKeepsFirstAddress) {
        // A name server may rotate the addresses, too, which could undo this.
        addresses.sort_unstable();
        addresses.rotate_left(failures % addresses.len());
    }
}

/// Configures TLS. Only an etcd with `--client-cert-auth` asks for the certificate of this process.
fn tls(loaded: &LoadedCertificates) -> TlsConfig {
    let key = PrivateKey::from_pem(pem(&loaded.key).as_bytes()).ok();
    let owned = |der: &halfmoon_tls::CertificateDer<'_>| Certificate::from_der(der).to_owned();
    let chain: Vec<_> = loaded.chain.iter().map(owned).collect();
    TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(halfmoon_tls::provider())
        .root_certs(RootCerts::from(loaded.ca_certificates.iter().map(owned)))
        .client_cert(key.map(|key| ClientCert::new_with_certs(&chain, key)))
        .build()
}

/// Encodes a private key as PEM, the form that `ureq` needs.
fn pem(key: &PrivateKeyDer<'_>) -> String {
    let kind = if matches!(key, PrivateKeyDer::Pkcs1(_)) {
        "RSA PRIVATE KEY"
    } else if matches!(key, PrivateKeyDer::Sec1(_)) {
        "EC PRIVATE KEY"
    } else {
        "PRIVATE KEY"
    };
    let text = STANDARD.encode(key.secret_der());
    let lines: Vec<&str> = (0..text.len())
        .step_by(64)
        .filter_map(|start| text.get(start..text.len().min(start + 64)))
        .collect();
    format!("-----BEGIN {kind}-----\n{}\n-----END {kind}-----\n", lines.join("\n"))
}

/// Returns the reason that etcd gives for a refusal. It is never empty.
fn refusal_reason(answer: &[u8]) -> String {
    let Refusal { error, message } = serde_json::from_slice(answer).unwrap_or_default();
    let text = String::from_utf8_lossy(answer);
    let reasons = [error.as_str(), message.as_str(), text.trim()];
    let first = reasons.into_iter().find(|reason| !reason.is_empty());
    first.unwrap_or("it gives no reason").chars().take(REASON_MAX_CHARS).collect()
}

/// Whether etcd asks for a user, or no longer takes the token of the last login.
fn wants_user(status: u16, reason: &str) -> bool {
    is_token_stale(reason)
        || matches!(status, 400 | 401 | 403)
            && (reason.contains("user name is empty") || reason.contains("token"))
}

/// Whether a user or a role has changed since the login. That ends all tokens in the format JWT. The second
/// text is that of etcd 3.4, which sends it with the status 500.
fn is_token_stale(reason: &str) -> bool {
    reason.contains("revision of auth store is old") || reason.contains("revision in header is old")
}

/// Returns whether etcd may have carried out a request that it has answered with an error, and whether the
/// same request may succeed a little later.
fn consequences(status: u16, reason: &str) -> (bool, bool) {
    match status {
        _ if is_token_stale(reason) => (false, true),
        // etcd is behind, and has not even proposed the change.
        429 if reason.contains("etcdserver: too many requests") => (false, true),
        // etcd carries out the change that takes it over its quota, and then gives this answer.
        429 if reason.contains("space exceeded") => (true, false),
        // The request was given up on its way, perhaps by a proxy. etcd may still carry it out.
        408 | 409 | 429 | 499 => (true, true),
        // A request that etcd refuses as wrong has no effect, and would be refused again.
        400..500 => (false, false),
        // etcd itself may not know whether it has carried out the request.
        _ => (true, true),
    }
}

/// Returns what to do about a refusal, if that is known.
fn hint(status: u16, reason: &str) -> &'static str {
    match status {
        404 => {
            "; its JSON gateway seems to be off: an etcd with --config-file needs \
             `enable-grpc-gateway: true` in that file"
        }
        400 if reason.contains("HTTPS") => "; it wants TLS: begin its address with etcds://",
        429 if reason.contains("space exceeded") => {
            "; etcd is full: compact and defragment it, and then run `etcdctl alarm disarm`"
        }
        _ if wants_user(status, reason) && !is_token_stale(reason) => {
            "; it wants a user and a password: name the user in its address (etcd://USER@HOST:PORT), and \
             set HALFMOON_ETCD_PASSWORD"
        }
        _ => "",
    }
}

/// Returns the error of TLS, if that is the cause.
fn tls_error(error: &ureq::Error) -> Option<&halfmoon_tls::Error> {
    if let ureq::Error::Rustls(error) = error {
        return Some(error);
    }
    let ureq::Error::Io(error) = error else { return None };
    error.get_ref()?.downcast_ref()
}

/// Describes a failed connection for a person.
fn describe_error(error: &ureq::Error) -> String {
    use std::io::ErrorKind::{ConnectionAborted, ConnectionReset, UnexpectedEof};
    if let Some(error) = tls_error(error) {
        return halfmoon_tls::explain(error);
    }
    let closed = [ConnectionAborted, ConnectionReset, UnexpectedEof];
    let is_closed = matches!(error, ureq::Error::Protocol(_))
        || matches!(error, ureq::Error::Io(error) if closed.contains(&error.kind()));
    if is_closed || error.to_string().contains("disconnected") {
        return format!("{error}; does it want TLS? Then its address begins with etcds://");
    }
    format!("{error}; is it up, and reachable?")
}

/// Whether the other end may have received the request.
fn was_sent(error: &ureq::Error) -> bool {
    use std::io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable};
    let refused = [ConnectionRefused, HostUnreachable, AddrNotAvailable];
    let is_refused = matches!(error, ureq::Error::Io(error) if refused.contains(&error.kind()))
        || tls_error(error).is_some_and(halfmoon_tls::is_refusal);
    let unsent = matches!(
        error,
        ureq::Error::HostNotFound
            | ureq::Error::ConnectionFailed
            | ureq::Error::BadUri(_)
            | ureq::Error::Timeout(ureq::Timeout::Connect | ureq::Timeout::Resolve)
    );
    !is_refused && !unsent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_of_a_name_gets_its_turn_in_whatever_order_they_come() {
        let all = [1, 2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], 2379)));
        for step in 0..all.len() {
            let mut firsts = [1, 2, 3].map(|failures| {
                let mut addresses = all;
                addresses.rotate_left(step * failures % all.len());
                take_turns(&mut addresses, failures);
                addresses[0]
            });
            firsts.sort_unstable();
            assert_eq!(firsts, all);
        }
    }

    #[test]
    fn each_planted_bug_is_found() {
        broken::assert_found(&[(
            "EtcdNameKeepsFirstAddress",
            each_address_of_a_name_gets_its_turn_in_whatever_order_they_come,
        )]);
    }
}
