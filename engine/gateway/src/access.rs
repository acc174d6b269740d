//! Decides which caller may send which request.
//!
//! An engine without a file of tokens accepts all requests, except those of [other sites](super::sites). With
//! such a file, a request needs a token: `Authorization: Bearer TOKEN`. Only the health checks of load
//! balancers need none, and the description of the API, and public webhooks.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use halfmoon_api::ErrorCode;
use halfmoon_api::access::Access;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_registry::walls::Reach;
use halfmoon_wire::FunctionName;
use halfmoon_wire::limits::KEY_MAX_BYTES;
use halfmoon_wire::payload::Provenance;

use super::answer::Problem;
use super::parameters::Takes;
use super::sites::{AllowedHosts, OtherSite};
use super::tokens::{Grant, Right, Tokens};
use super::{Context, headers};

/// The most bytes of a request's path in the audit log.
const LOGGED_PATH_MAX_BYTES: usize = 200;

/// The right that a request needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequiredRight {
    /// Nothing. Load balancers have no token.
    Nothing,
    /// A token, whatever it allows.
    Any,
    /// A right in the namespace that the request is about. Only the handler knows the namespace, so it calls
    /// [`Caller::check_namespace`].
    InNamespace(Right),
    /// Like [`Self::InNamespace`], for a request that changes nothing. The right `read` will do, too.
    ReadOr(Right),
    /// A right in all namespaces.
    Everywhere(Right),
    /// The right `invoke` in the namespace of a webhook, unless that is public. The handler checks it.
    UnlessPublic,
}

/// Why a caller may not send a request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AccessDenied {
    /// The request has no token.
    #[error("this request needs a token")]
    NoToken,
    /// The request has credentials of another kind.
    #[error("the header Authorization has to be `Bearer TOKEN`")]
    NotBearer,
    /// The token is not in the file of tokens.
    #[error("the token is not valid here")]
    UnknownToken,
    /// The token lacks a right.
    #[error("the token {name} does not have the right `{}`", right.name())]
    LacksRight {
        /// The name of the token.
        name: String,
        /// The right that the request needs.
        right: Right,
    },
    /// The token has neither the right `read`, nor another one that allows the request.
    #[error("the token {name} has neither the right `read` nor `{}`", other.name())]
    CannotRead {
        /// The name of the token.
        name: String,
        /// The other right.
        other: Right,
    },
    /// The token is for other namespaces.
    #[error("the token {name} is not valid in the namespace {namespace}")]
    OtherNamespace {
        /// The name of the token.
        name: String,
        /// The namespace that the request is about.
        namespace: String,
    },
    /// The token is for some namespaces, and the request is about the whole cluster.
    #[error(
        "the token {name} is not valid in all namespaces, and this request is about the whole cluster"
    )]
    NotEverywhere {
        /// The name of the token.
        name: String,
    },
    /// The node has no tokens, and a browser has sent the request for another site.
    #[error(transparent)]
    OtherSite(#[from] OtherSite),
    /// The node belongs to `halfmoon dev`, has no tokens, and runs as another user than the caller.
    #[error("without tokens, `halfmoon dev` serves only its own user and root")]
    OtherUser,
}

impl AccessDenied {
    /// The code of the answer.
    #[must_use]
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::NoToken | Self::NotBearer | Self::UnknownToken => ErrorCode::Unauthorized,
            Self::LacksRight { .. }
            | Self::CannotRead { .. }
            | Self::OtherNamespace { .. }
            | Self::NotEverywhere { .. }
            | Self::OtherSite(_)
            | Self::OtherUser => ErrorCode::Forbidden,
        }
    }

    /// The name of the token, if the token is in the file.
    const fn token_name(&self) -> Option<&String> {
        match self {
            Self::LacksRight { name, .. }
            | Self::CannotRead { name, .. }
            | Self::OtherNamespace { name, .. }
            | Self::NotEverywhere { name } => Some(name),
            Self::NoToken
            | Self::NotBearer
            | Self::UnknownToken
            | Self::OtherSite(_)
            | Self::OtherUser => None,
        }
    }
}

impl From<AccessDenied> for Problem {
    fn from(denied: AccessDenied) -> Self {
        let hint = match denied {
            AccessDenied::NoToken | AccessDenied::NotBearer => {
                "send the header `Authorization: Bearer TOKEN`; commands take --token"
            }
            AccessDenied::UnknownToken => {
                "it may have been removed; `halfmoon token add` makes another"
            }
            AccessDenied::LacksRight { .. }
            | AccessDenied::CannotRead { .. }
            | AccessDenied::OtherNamespace { .. }
            | AccessDenied::NotEverywhere { .. } => {
                "`halfmoon token list` shows what each token allows"
            }
            AccessDenied::OtherSite(_) => "with --tokens, a node takes requests under any name",
            AccessDenied::OtherUser => "with --tokens, it serves everybody who has a token",
        };
        Self::new(denied.code(), denied).hint(hint)
    }
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// What the caller's token allows. `None` means everything, because the request needs no token.
    grant: Option<Arc<Grant>>,
}

/// What the log keeps of the idempotency key of a call, and of its caller.
pub(super) fn provenance(key: Option<Vec<u8>>, caller: Option<&Caller>) -> Provenance {
    let grant = caller.and_then(|caller| caller.grant.as_ref());
    let caller = grant.map(|grant| ["token ", &grant.name].concat()).unwrap_or_default();
    let mut key = key.unwrap_or_default();
    key.truncate(KEY_MAX_BYTES);
    Provenance { key, caller, at_ns: 0 }
}

impl Caller {
    const WITHOUT_TOKEN: Self = Self { grant: None };

    /// Finds the token in the headers of a request. Without `tokens`, every caller may do everything.
    pub fn authenticate(
        headers: &HeaderMap,
        tokens: Option<&Tokens>,
    ) -> Result<Self, AccessDenied> {
        let Some(tokens) = tokens else { return Ok(Self::WITHOUT_TOKEN) };
        let header = headers::value(headers, &AUTHORIZATION);
        let header = header.map_err(|_| AccessDenied::NotBearer)?.ok_or(AccessDenied::NoToken)?;
        let (scheme, token) =
            header.split_at_checked(BEARER.len()).ok_or(AccessDenied::NotBearer)?;
        if !scheme.eq_ignore_ascii_case(BEARER) {
            return Err(AccessDenied::NotBearer);
        }
        let grant = tokens.find(token.trim_ascii()).ok_or(AccessDenied::UnknownToken)?;
        Ok(Self { grant: Some(grant) })
    }

    /// Checks that the caller has a right in some namespace.
    pub(super) fn check_right(&self, right: Right) -> Result<(), AccessDenied> {
        match &self.grant {
            Some(grant) if !grant.has(right) => {
                Err(AccessDenied::LacksRight { name: grant.name.clone(), right })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the caller has the right `read`, or this other one, in some namespace.
    pub(super) fn check_read_or(&self, other: Right) -> Result<(), AccessDenied> {
        match &self.grant {
            Some(grant) if !grant.has(Right::Read) && !grant.has(other) => {
                Err(AccessDenied::CannotRead { name: grant.name.clone(), other })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the caller has a right in all namespaces.
    pub fn check_right_everywhere(&self, right: Right) -> Result<(), AccessDenied> {
        self.check_right(right)?;
        match &self.grant {
            Some(grant) if grant.namespaces.is_some() => {
                Err(AccessDenied::NotEverywhere { name: grant.name.clone() })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the caller's rights count in a namespace.
    pub(super) fn check_namespace(&self, namespace: &str) -> Result<(), AccessDenied> {
        match &self.grant {
            Some(grant) if !grant.covers(namespace) => Err(AccessDenied::OtherNamespace {
                name: grant.name.clone(),
                namespace: namespace.to_owned(),
            }),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the caller may learn of a function with this name.
    pub(super) fn may_see(&self, function: &str) -> bool {
        if self.namespaces().is_none() {
            return true;
        }
        let function = FunctionName::parse(function, DEFAULT_NAMESPACE);
        function.is_ok_and(|function| self.check_namespace(function.namespace()).is_ok())
    }

    /// The namespaces that the caller may see; `None` means all.
    pub(super) fn namespaces(&self) -> Option<&[String]> {
        self.grant.as_ref()?.namespaces.as_deref()
    }

    /// What the functions that the caller deploys may call; `None` means everything.
    pub(super) fn reach(&self) -> Option<Reach> {
        self.grant.as_ref()?.reach()
    }

    /// What the caller may do.
    pub(super) fn access(&self) -> Access {
        let has = |right: &Right| match *right == Right::Metrics {
            true => self.check_right_everywhere(*right).is_ok(),
            false => self.check_right(*right).is_ok(),
        };
        Access {
            name: self.grant.as_ref().map(|grant| grant.name.clone()),
            rights: Right::ALL.into_iter().filter(has).map(|it| it.name().to_owned()).collect(),
            namespaces: self.namespaces().map(<[_]>::to_vec),
        }
    }

    /// The name of the caller in the audit log.
    fn name(&self) -> &str {
        self.grant.as_ref().map_or("anybody", |grant| &grant.name)
    }
}

/// The beginning of the header `Authorization`, before the token.
const BEARER: &[u8] = b"Bearer ";

/// The address that a request comes from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin(pub(super) SocketAddr);

/// What the middleware [`guard`] needs to check the requests to one route.
#[derive(Clone)]
pub(super) struct Guard {
    tokens: Option<Arc<Tokens>>,
    allowed_hosts: Arc<AllowedHosts>,
    /// The address on which the gateway listens.
    address: IpAddr,
    required_right: RequiredRight,
    pub(super) takes: Arc<Takes>,
    /// Whether requests to this route are written to the audit log, with their callers and results.
    is_audited: bool,
}

impl Guard {
    pub(super) fn new(
        context: &Context,
        address: IpAddr,
        required_right: RequiredRight,
        takes: Takes,
        is_audited: bool,
    ) -> Self {
        let (tokens, allowed_hosts) =
            (context.tokens.clone(), context.allowed_hosts.clone().into());
        Self { tokens, allowed_hosts, address, required_right, takes: takes.into(), is_audited }
    }

    /// Finds out who has sent a request with these headers, unless it is refused.
    pub(super) fn admit(&self, headers: &HeaderMap) -> Result<Caller, AccessDenied> {
        let authenticate = || {
            if self.tokens.is_none() {
                self.allowed_hosts.check(headers, self.address)?;
            }
            Caller::authenticate(headers, self.tokens.as_deref())
        };
        match self.required_right {
            RequiredRight::Nothing | RequiredRight::UnlessPublic => Ok(Caller::WITHOUT_TOKEN),
            RequiredRight::Any => authenticate(),
            RequiredRight::InNamespace(right) => {
                let caller = authenticate()?;
                caller.check_right(right)?;
                Ok(caller)
            }
            RequiredRight::ReadOr(other) => {
                let caller = authenticate()?;
                caller.check_read_or(other)?;
                Ok(caller)
            }
            RequiredRight::Everywhere(right) => {
                let caller = authenticate()?;
                caller.check_right_everywhere(right)?;
                Ok(caller)
            }
        }
    }
}

/// Refuses a request, or passes it to its handler, together with the [`Caller`].
pub(super) async fn guard(
    State(guard): State<Guard>,
    mut request: Request,
    next: Next,
) -> Response {
    let audited = guard.is_audited.then(|| AuditedRequest::new(&request, &guard.takes));
    let (caller_name, response) = match guard.admit(request.headers()) {
        Ok(caller) => {
            let name = caller.name().to_owned();
            request.extensions_mut().insert(caller);
            match guard.takes.check(request).await {
                Ok(request) => (Some(name), next.run(request).await),
                Err(problem) => (Some(name), problem.into_response()),
            }
        }
        Err(denied) => (denied.token_name().cloned(), Problem::from(denied).into_response()),
    };

    // Requests without a valid token are not logged, because anyone could fill the audit log with them.
    if let (Some(audited), Some(caller_name)) = (audited, caller_name) {
        audited.log(&caller_name, response.status());
    }

    response
}

/// What the audit log says of a request that changes the cluster.
struct AuditedRequest {
    path: String,
    origin: String,
}

impl AuditedRequest {
    fn new(request: &Request, takes: &Takes) -> Self {
        let path = takes.for_log(request.uri());
        let origin = request.extensions().get::<Origin>();
        Self {
            path: path.get(..LOGGED_PATH_MAX_BYTES).unwrap_or(&path).to_owned(),
            origin: origin.map_or_else(String::new, |origin| origin.0.ip().to_string()),
        }
    }

    fn log(&self, by: &str, status: StatusCode) {
        let Self { path, origin: from } = self;
        let status = status.as_u16();
        tracing::info!(target: "halfmoon_audit", %by, %from, status, "POST {path}");
    }
}
