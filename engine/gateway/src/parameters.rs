//! Refuses what a request says and its handler would skip. A filter that is skipped makes a request do more
//! than was meant.
//!
//! The OpenAPI document says what each request takes. So a request that it does not describe takes nothing.

use std::sync::LazyLock;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_ENCODING;
use axum::http::{Method, Uri};
use halfmoon_api::{ErrorCode, OPENAPI, path};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::answer::Problem;

/// What clients send as a body if they have nothing to say.
const EMPTY_BODIES: [&[u8]; 3] = [b"", b"{}", b"null"];
/// The most bytes of such a body, with its spaces, and the time in which it has to arrive.
const EMPTY_BODY_MAX_BYTES: usize = 16;
const EMPTY_BODY_WITHIN: Duration = Duration::from_secs(10);

static DOCUMENT: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(OPENAPI).expect("the OpenAPI document is JSON"));

/// What the requests to one route may have.
pub(super) enum Takes {
    /// The senders of a webhook choose its query and its body.
    Anything,
    /// The request changes nothing, so a parameter that is skipped does no harm.
    AnyText,
    /// The request changes something.
    Only { parameters: Vec<Parameter>, has_body: bool },
}

pub(super) struct Parameter {
    name: &'static str,
    /// An empty value usually comes from a variable that is not set. It must not stand for "all".
    may_be_empty: bool,
}

impl Takes {
    pub(super) fn of(method: &Method, route: &str) -> Self {
        if route == path::WEBHOOK {
            return Self::Anything;
        } else if method == Method::GET {
            return Self::AnyText;
        }

        let described = &DOCUMENT["paths"][route][method.as_str().to_ascii_lowercase()];
        let in_query = |it: &'static Value| {
            let name = it["name"].as_str().filter(|_| it["in"] == "query")?;
            // A loop begins with an empty `after`.
            Some(Parameter { name, may_be_empty: it["required"] == true || name == "after" })
        };
        let parameters = described["parameters"].as_array().into_iter().flatten();
        let has_body = described["requestBody"].is_object();
        Self::Only { parameters: parameters.filter_map(in_query).collect(), has_body }
    }

    /// Checks the query of a request, and the encoding of its body.
    pub(super) fn check_head(&self, request: &Request) -> Result<(), Problem> {
        let query = request.uri().query();
        // Handlers would replace such bytes, so different keys would become one.
        if !matches!(self, Self::Anything)
            && query.is_some_and(|query| percent_decode_str(query).decode_utf8().is_err())
        {
            return Err(Problem::bad_request("the query is not UTF-8"));
        }
        let Self::Only { parameters, .. } = self else { return Ok(()) };

        for (name, value) in form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
            let Some(known) = parameters.iter().find(|known| known.name == name) else {
                return Err(unknown(&name, parameters));
            };
            if value.trim().is_empty() && !known.may_be_empty {
                let problem = Problem::bad_request(format!("the parameter {name} is empty"));
                return Err(problem.hint("give it a value, or leave it out"));
            }
        }

        for encoding in request.headers().get_all(CONTENT_ENCODING) {
            let encoding = String::from_utf8_lossy(encoding.as_bytes());
            if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("identity") {
                let why = format!("the body has the encoding {encoding}");
                return Err(Problem::new(ErrorCode::UnsupportedEncoding, why)
                    .hint("send it as it is, without a Content-Encoding"));
            }
        }
        Ok(())
    }

    /// Checks all of a request that its handler does not read.
    pub(super) async fn check(&self, request: Request) -> Result<Request, Problem> {
        self.check_head(&request)?;
        if !matches!(self, Self::Only { has_body: false, .. }) {
            return Ok(request);
        }

        let (head, body) = request.into_parts();
        let body = axum::body::to_bytes(body, EMPTY_BODY_MAX_BYTES);
        match tokio::time::timeout(EMPTY_BODY_WITHIN, body).await {
            Ok(Ok(body)) if EMPTY_BODIES.contains(&body.trim_ascii()) => {
                Ok(Request::from_parts(head, Body::empty()))
            }
            Ok(_) | Err(_) => Err(Problem::bad_request("this request takes no body")
                .hint("parameters belong in the query; curl sends no body with -X POST")),
        }
    }

    /// The path and the query of a request, for the audit log. The value of a variable may be a secret, and
    /// so may that of a parameter whose name is misspelt.
    pub(super) fn for_log(&self, uri: &Uri) -> String {
        let known = if let Self::Only { parameters, .. } = self { &parameters[..] } else { &[] };
        let mut shown = form_urlencoded::Serializer::new(String::new());
        for (name, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
            let value = match known.iter().find(|known| known.name == name) {
                Some(Parameter { name: "env", .. }) => value.split_once('=').map(|(name, _)| name),
                Some(_) => Some(&*value),
                None => None,
            };
            shown.append_pair(&name, value.unwrap_or_default());
        }
        let query = shown.finish();
        if query.is_empty() { uri.path().to_owned() } else { format!("{}?{query}", uri.path()) }
    }
}

fn unknown(name: &str, parameters: &[Parameter]) -> Problem {
    let problem = Problem::bad_request(format!("this request has no parameter {name:?}"));
    match Vec::from_iter(parameters.iter().map(|known| known.name)).join(", ") {
        names if names.is_empty() => problem.hint("it takes no query"),
        names => problem.hint(format!("it takes {names}")),
    }
}
