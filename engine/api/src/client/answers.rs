//! Decides whether an engine has given an answer, and to this request. Nothing here does I/O.
//!
//! - A1. Each request has an id of its own. An engine names that id in its answer, with the status and the
//!   length. An answer that names anything else does not count.
//! - A2. A proxy may drop the id, from the request or from the answer. Then an answer counts only if it has
//!   the form that an engine gives to such a request.
//! - A3. Such an answer has to be about the right call. The id of a call follows from its function and its
//!   key. A proxy may rewrite those, so this is asked of a server only once one of its ids has followed.
//!
//! Python has the same rules. All clients run the cases in `tests/misbehaving.json`.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};

use halfmoon_wire::broken;
use hyper::StatusCode;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING, X_CONTENT_TYPE_OPTIONS};
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::access::Access;
use crate::functions::{
    DeployCheck, Deployment, Functions, Runtimes, Schedules, Undeployed, Versions,
};
use crate::history::History;
use crate::http::{self, Reply};
use crate::invocations::{Handled, Invocation, Invocations, KeyQuery};
use crate::logs::Logs;
use crate::nodes::Nodes;
use crate::objects::{Dropped, Page, Size, Written};
use crate::queues::Queues;
use crate::secrets::{SecretChanged, Secrets};
use crate::status::{Health, Status};
use crate::tables::{Adopted, Resolved, TableSet, Tables};
use crate::{ErrorAnswer, ErrorCode, header, path};

/// The advice if a proxy may strip headers.
pub(super) const PASS_ON: &str =
    "let proxies pass on Idempotency-Key and all headers halfmoon-*, in both directions";

/// Whether an answer has the form that a success of some request has.
pub(super) type Form = fn(&Reply) -> bool;

/// What a client knows of the answer to a request that it sends.
pub(super) struct Expected<'a> {
    /// The value for the header [`header::REQUEST_ID`].
    pub(super) id: String,
    key: Option<&'a str>,
    path: &'a str,
    form: Form,
    has_id_followed: &'a AtomicBool,
}

impl<'a> Expected<'a> {
    /// Draws a new id. `key` is the idempotency key.
    pub(super) fn new(
        server: &'a http::Client,
        path: &'a str,
        key: Option<&'a str>,
        form: Form,
    ) -> Self {
        // After a fork, two processes have the same random state.
        let id = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
        Self { id, key, path, form, has_id_followed: &server.has_id_followed }
    }

    /// The error says why an answer does not count, and what the cause probably is.
    pub(super) fn check(&self, reply: &Reply) -> Result<(), String> {
        if let Some(named) = reply.headers.get(header::IN_REPLY_TO) {
            let (status, len) = (reply.status.as_u16(), reply.body.len() as u64);
            let names = |id: &str| {
                named.as_bytes() == header::in_reply_to(id.trim_ascii().as_bytes(), status, len)
            };
            if names(&self.id) || broken!(AnswerToOtherRequestCounts) {
                return Ok(());
            }
            // An engine names the key of a request that has come without an id.
            if !self.key.is_some_and(names) {
                let what = match named.as_bytes().starts_with(self.id.as_bytes()) {
                    true => "another status or length, so a proxy has probably changed it",
                    false => "another request, so it probably comes from a cache",
                };
                return Err(format!("its header {} names {what}", header::IN_REPLY_TO));
            }
        }

        let has_form = match reply.status {
            StatusCode::OK | StatusCode::ACCEPTED => (self.form)(reply),
            _ => is_error(reply),
        };
        if broken!(AnyFormCounts) {
            return Ok(());
        }
        if !has_form {
            return Err(self.explain_form(reply));
        }
        match reply.header(header::INSTANCE).is_none_or(|call| self.may_be_about(call)) {
            true => Ok(()),
            false => Err(format!(
                "it is about another call, so it probably comes from a cache, or a proxy strips \
                 headers; {PASS_ON}"
            )),
        }
    }

    fn explain_form(&self, reply: &Reply) -> String {
        let is_call = self.path.ends_with("/invoke") || self.path.ends_with("/start");
        let wanted = match reply.status {
            StatusCode::OK if is_call => {
                &[header::IN_REPLY_TO, header::INSTANCE, header::CURSOR][..]
            }
            StatusCode::ACCEPTED if is_call => &[header::IN_REPLY_TO, header::INSTANCE],
            _ => &[header::IN_REPLY_TO],
        };
        let missing = wanted.iter().copied().filter(|name| !reply.headers.contains_key(*name));
        let lack = match &Vec::from_iter(missing)[..] {
            [] => "the form of one".to_owned(),
            [name] => format!("the header {name}"),
            names => format!("the headers {}", names.join(", ")),
        };
        let cause = match reply.may_pass() {
            true => "limits requests, or has got no answer from an engine".to_owned(),
            false => format!("strips headers, or has answered by itself; {PASS_ON}"),
        };
        format!("it lacks {lack}, so a proxy probably {cause}")
    }

    fn may_be_about(&self, call: &str) -> bool {
        let below = |list: &str| self.path.strip_prefix(list)?.strip_prefix('/');
        match below(path::INVOCATIONS).and_then(|rest| rest.split(['/', '?']).next()) {
            // A request may name only some digits of the id.
            Some(id) if id.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
                call.contains(&id.to_ascii_lowercase())
            }
            Some(_) => true,
            None => below(path::FUNCTIONS)
                .and_then(|rest| rest.split('/').next())
                .is_some_and(|function| self.may_be_call_of(function, call)),
        }
    }

    fn may_be_call_of(&self, function: &str, call: &str) -> bool {
        let in_query =
            self.path.split_once('?').map(|(_, query)| serde_urlencoded::from_str(query));
        let in_query = in_query.and_then(Result::ok).map(|KeyQuery { key }| key);
        let key = in_query.as_deref().or(self.key).unwrap_or_default().trim_ascii();
        // Engines drop the quotes of a key. The log may still have a call under the key with quotes.
        if key.is_empty() || key.starts_with('"') {
            return true;
        }
        if follows(call, function, key) {
            self.has_id_followed.store(true, Ordering::Relaxed);
            return true;
        }
        !self.has_id_followed.load(Ordering::Relaxed) || broken!(AnswerAboutOtherCallCounts)
    }
}

/// Whether the id of a call follows from this function and this key.
pub(super) fn follows(call: &str, function: &str, key: &str) -> bool {
    let key = key.trim_ascii();
    let quoted = || format!("\"{}\"", key.replace('\\', "\\\\").replace('"', "\\\""));
    call == id_of(function, key) || call == id_of(function, &quoted())
}

/// The id that engines give to the call with this key.
#[must_use]
pub fn id_of(function: &str, key: &str) -> String {
    let namespace = if function.contains('.') { "" } else { "default." };
    let mut hasher = blake3::Hasher::new_derive_key("halfmoon root");
    for part in [&[namespace, function].concat(), key] {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part.as_bytes());
    }
    let mut id = [0; 16];
    hasher.finalize_xof().fill(&mut id);
    format!("{:032x}", u128::from_le_bytes(id))
}

/// Other servers have errors with a code and a message, too. So all else has to fit.
fn is_error(reply: &Reply) -> bool {
    let Ok(ErrorAnswer { error }) = serde_json::from_slice(&reply.body) else { return false };
    let is_whole = if error.code.is_verdict() {
        reply.header(header::INSTANCE).is_some()
    } else {
        error.hint.is_some() || !reply.status.is_server_error() || error.code == ErrorCode::Unknown
    };
    is_whole && !matches!(error.code, ErrorCode::Other(_)) && reply.status == error.code.status()
}

/// An answer in JSON.
pub(super) trait Document: DeserializeOwned {
    /// Keys that it always has. Without them, any object would parse.
    const KEYS: &[&str];
}

macro_rules! documents {
    ($($name:ty: $keys:expr,)*) => {
        $(impl Document for $name {
            const KEYS: &[&str] = &$keys;
        })*
    };
}

documents! {
    Access: ["rights"],
    Adopted: ["name", "era"],
    DeployCheck: ["version", "calls"],
    Deployment: ["version", "functions"],
    Dropped: ["deleted"],
    Functions: ["functions"],
    Handled: ["invocations", "more"],
    History: ["id", "steps"],
    Invocation: ["id", "status"],
    Invocations: ["invocations", "more"],
    Logs: ["lines", "next"],
    Nodes: ["nodes", "members"],
    Page: ["objects"],
    Queues: ["queues"],
    Resolved: ["cursor"],
    Runtimes: ["runtimes"],
    Schedules: ["schedules"],
    SecretChanged: ["existed", "cursor"],
    Secrets: ["secrets"],
    Size: ["objects", "bytes"],
    Status: ["node", "epoch"],
    TableSet: ["name", "protocol"],
    Tables: ["tables"],
    Undeployed: ["cursor"],
    Versions: ["versions"],
    Written: ["objects", "cursor"],
}

pub(super) fn is_document<T: Document>(reply: &Reply) -> bool {
    has_keys(reply, T::KEYS) && serde_json::from_slice::<T>(&reply.body).is_ok()
}

/// The result of a call, or the news that it goes on.
pub(super) fn is_outcome(reply: &Reply) -> bool {
    if reply.status == StatusCode::ACCEPTED {
        return is_invocation(reply);
    }
    let has_ended = reply.number(header::CURSOR).is_some();
    has_ended && reply.header(header::INSTANCE).is_some() && has_length(reply)
}

pub(super) fn is_invocation(reply: &Reply) -> bool {
    reply.header(header::INSTANCE).is_some() && is_document::<Invocation>(reply)
}

/// The value of an object.
pub(super) fn is_value(reply: &Reply) -> bool {
    reply.header(CONTENT_TYPE.as_str()) == Some("application/octet-stream")
        && reply.headers.contains_key(X_CONTENT_TYPE_OPTIONS)
        && reply.status == StatusCode::OK
        && has_length(reply)
}

pub(super) fn is_health(reply: &Reply) -> bool {
    serde_json::from_slice(&reply.body)
        .is_ok_and(|Health { status }| matches!(&*status, "ready" | "alive"))
}

pub(super) fn is_metrics(reply: &Reply) -> bool {
    let mut lines = reply.body.split(|byte| *byte == b'\n');
    lines.any(|line| line.starts_with(b"halfmoon_")) && has_length(reply)
}

fn has_keys(reply: &Reply, keys: &[&str]) -> bool {
    serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(&reply.body)
        .is_ok_and(|object| keys.iter().all(|key| object.contains_key(*key)))
}

/// A body that only ends with its connection may have been cut.
fn has_length(reply: &Reply) -> bool {
    reply.headers.contains_key(CONTENT_LENGTH) || reply.headers.contains_key(TRANSFER_ENCODING)
}
