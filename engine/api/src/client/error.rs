//! Why a client cannot be made, and why a request has no result.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;

use crate::http::{Reply, RequestError, SilentProbe};
use crate::{ErrorAnswer, ErrorCode, Problem, header};

/// The longest pause that an answer may ask for.
const ASKED_MAX: Duration = Duration::from_secs(30);

/// Why a client or its credentials cannot be made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The file with the token cannot be read.
    #[error("cannot read the token in {}", file.display())]
    TokenFile {
        /// The file.
        file: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// The token cannot be sent in a header.
    #[error("the token has invalid characters")]
    Token,
    /// The certificate authorities cannot be read. The text says why.
    #[error("{0}")]
    Authorities(String),
    /// This URL has another scheme than those of HTTP.
    #[error("{0}: only http:// and https:// are supported")]
    Scheme(String),
    /// A server has no port, or its name cannot be resolved.
    #[error("{server} is not an address of the form host:port")]
    Address {
        /// The server, as it was given.
        server: String,
        /// The error of the resolver.
        source: Option<io::Error>,
    },
    /// This host cannot speak HTTPS.
    #[error("{0} is not a name that a certificate can have")]
    Name(String),
}

/// Why a request has no result.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No engine has received the request. It has had no effect, and may be sent again.
    #[error(transparent)]
    NotSent(NotSent),
    /// The request may or may not have taken effect: the connection broke, no answer came in time, the answer
    /// is not that of an engine to this request, or the engine does not know. Send a call again only with its
    /// idempotency key.
    #[error("{why}")]
    Unknown {
        /// What has happened.
        why: String,
        /// The id of the call, if an engine has named it.
        id: Option<String>,
    },
    /// The engine has answered with an error. Its code says whether the request has had an effect.
    #[error("{}", .0.problem)]
    Answered(Box<ErrorReply>),
}

/// Why a request was not sent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The client has no engine to ask.
    #[error("no engine is running")]
    NoServer,
    /// No connection came about.
    #[error("cannot connect to {address}: {cause}")]
    Unreachable {
        /// The server that was tried last.
        address: SocketAddr,
        /// The error of the system.
        cause: io::Error,
    },
    /// A server runs, but no encrypted connection came about.
    #[error("cannot make a secure connection to {address}: {why}")]
    Insecure {
        /// The server.
        address: SocketAddr,
        /// The reason, in which "it" is the server.
        why: String,
    },
    /// The request cannot be written as HTTP. The text says why.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// An engine would refuse the request by the size of one of its parts, with this code.
    #[error("{0}")]
    Size(Box<Problem>),
}

impl NotSent {
    /// Whether the request can be sent to no server, and at no time.
    pub(super) const fn is_of_request(&self) -> bool {
        matches!(self, Self::Malformed(_) | Self::Size(_))
    }

    pub(super) fn is_silent_probe(&self) -> bool {
        let Self::Unreachable { cause, .. } = self else { return false };
        cause.get_ref().is_some_and(|cause| cause.is::<SilentProbe>())
    }
}

/// An answer that is an error.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ErrorReply {
    /// The HTTP status.
    pub status: u16,
    /// The error.
    pub problem: Problem,
    /// The id of the call, if the request was about one.
    pub id: Option<String>,
    /// The position in the log at which the call has ended, if it has failed or was cancelled.
    pub cursor: Option<u64>,
    /// The time after which the request may be sent again, if the answer invites to that.
    pub retry_after: Option<Duration>,
    /// Whether the answer has the header [`header::EXPECTED_ERROR`].
    pub is_expected: bool,
    /// The header [`header::SERVER_TIMING`], if the request has asked for it.
    pub server_timing: Option<String>,
}

impl Error {
    /// The code of the answer, if this is [`Error::Answered`]. [`NotSent::Size`] has the code that an engine
    /// would answer.
    #[must_use]
    pub fn code(&self) -> Option<&ErrorCode> {
        match self {
            Self::Answered(reply) => Some(&reply.problem.code),
            Self::NotSent(NotSent::Size(problem)) => Some(&problem.code),
            Self::NotSent(_) | Self::Unknown { .. } => None,
        }
    }

    /// How long to wait before the request is sent again: at least `usual`, or what an overloaded engine asks
    /// for. The pause is up to twice as long, by chance, so that refused clients do not come back together.
    #[must_use]
    pub fn pause(&self, usual: Duration) -> Duration {
        let asked = match self {
            Self::Answered(reply) if reply.status == 429 => reply.retry_after,
            Self::Answered(_) | Self::NotSent(_) | Self::Unknown { .. } => None,
        };
        let least = usual.max(asked.unwrap_or_default().min(ASKED_MAX));
        let thousandths = (RandomState::new().hash_one(()) % 1000) as u32;
        least.saturating_add(least / 1000 * thousandths)
    }

    /// Whether the cause lies with the engine, so that another one may do better.
    pub(super) fn is_of_engine(&self) -> bool {
        matches!(self.code(), None | Some(ErrorCode::Unavailable | ErrorCode::Overloaded))
            && !matches!(self, Self::NotSent(why) if why.is_of_request())
    }

    /// Whether the engine may have another address by now.
    pub(super) fn may_have_moved(&self) -> bool {
        match self {
            Self::NotSent(why) => {
                matches!(why, NotSent::Unreachable { .. } | NotSent::Insecure { .. })
            }
            Self::Unknown { .. } => true,
            Self::Answered(reply) => reply.problem.code == ErrorCode::Unavailable,
        }
    }

    /// The error for an engine's answer whose status is not a success.
    pub(super) fn of_reply(reply: &Reply) -> Self {
        let id = reply.header(header::INSTANCE).map(str::to_owned);
        let problem = match serde_json::from_slice(&reply.body) {
            Ok(ErrorAnswer { error }) if error.code == ErrorCode::Unknown => {
                return Self::Unknown { why: error.to_string(), id };
            }
            Ok(ErrorAnswer { error }) if error.code != ErrorCode::default() => error,
            Ok(_) | Err(_) => return Self::Unknown { why: reply.quote(), id },
        };

        Self::Answered(Box::new(ErrorReply {
            status: reply.status.as_u16(),
            problem,
            id,
            cursor: reply.number(header::CURSOR),
            retry_after: retry_after(reply),
            is_expected: reply.header(header::EXPECTED_ERROR) == Some("true"),
            server_timing: reply.header(header::SERVER_TIMING).map(str::to_owned),
        }))
    }

    /// The error for a success whose body is not what the request gets.
    pub(super) fn unreadable(reply: &Reply, error: &serde_json::Error) -> Self {
        let why = format!("the answer does not parse ({error}): {}", reply.quote());
        Self::Unknown { why, id: reply.header(header::INSTANCE).map(str::to_owned) }
    }
}

fn retry_after(reply: &Reply) -> Option<Duration> {
    reply.number(RETRY_AFTER.as_str()).map(Duration::from_secs)
}

/// An error, and what [`Error`] has no fields for.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// The pause that an overloaded proxy has asked for.
    asked: Option<Duration>,
    pub(super) proxy: Proxy,
}

/// What a proxy has had to do with an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Proxy {
    /// Nothing that the error does not say.
    Unnoticed,
    /// It has passed on that an engine cannot take the request. It may have tried another engine before.
    Relays,
    /// Its answer does not count, and will not do so later.
    Distorts,
}

impl Failure {
    /// The error that an engine's answer has been read as.
    pub(super) fn of_answer(error: Error, reply: &Reply) -> Self {
        let is_relayed = reply.names_proxy() && matches!(reply.status.as_u16(), 429 | 503);
        Self { proxy: if is_relayed { Proxy::Relays } else { Proxy::Unnoticed }, ..error.into() }
    }

    /// Like [`Error::pause`].
    pub(crate) fn pause(&self, usual: Duration) -> Duration {
        self.error.pause(usual.max(self.asked.unwrap_or_default().min(ASKED_MAX)))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { error, asked: None, proxy: Proxy::Unnoticed }
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        let RequestError::Foreign { reply, .. } = &error else { return Error::from(error).into() };
        let asked = retry_after(reply).filter(|_| reply.status == StatusCode::TOO_MANY_REQUESTS);
        let proxy = if reply.may_pass() { Proxy::Unnoticed } else { Proxy::Distorts };
        Self { error: error.into(), asked, proxy }
    }
}

#[doc(hidden)]
impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        Self::NotSent(match error {
            RequestError::NotSent { address, cause } => NotSent::Unreachable { address, cause },
            RequestError::Insecure { address, why } => NotSent::Insecure { address, why },
            RequestError::Malformed(error) => NotSent::Malformed(error.to_string()),
            RequestError::LongHead(_) => {
                let (code, message) = (ErrorCode::BadRequest, error.to_string());
                NotSent::Size(Box::new(Problem { code, message, hint: None }))
            }
            RequestError::Unknown(_)
            | RequestError::Reset(_)
            | RequestError::Timeout(_)
            | RequestError::TooLong
            | RequestError::Foreign { .. } => {
                return Self::Unknown { why: error.to_string(), id: None };
            }
        })
    }
}
