//! Reads the cases. The tests of the client for C share this file, and those with the servers.

use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use super::server::{AT_ONCE, Kind, PROBE, Server, Trouble};
use super::{nginx, routes, streams};

/// A client that has not recovered by then waits for the timeout of a call, which is longer.
pub(super) const GIVE_UP_AFTER: Duration = Duration::from_secs(30);
pub(super) const KEY: &str = "order-17";

#[derive(Deserialize)]
pub(super) struct Cases {
    pub(super) call: String,
    pub(super) answers: Vec<Answer>,
    pub(super) ids: Vec<Id>,
    pub(super) networks: Vec<Network>,
    pub(super) routes: Vec<routes::Route>,
    pub(super) streams: Vec<streams::Case>,
    pub(super) sizes: Vec<Size>,
    pub(super) proxies: Vec<nginx::Proxy>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Answer {
    pub(super) about: String,
    pub(super) is: String,
    /// A part of the error's text.
    pub(super) says: Option<String>,
    /// What the answer may be instead. nginx gives each body a length, and may have repeated the request.
    #[serde(rename = "behind_nginx")]
    pub(super) _behind_nginx: Option<String>,
    pub(super) to: Option<Vec<String>>,
    pub(super) head: Vec<String>,
    pub(super) framing: Option<Vec<String>>,
    pub(super) body: String,
}

#[derive(Deserialize)]
pub(super) struct Id {
    pub(super) function: String,
    pub(super) key: String,
    pub(super) id: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Network {
    pub(super) about: String,
    pub(super) addresses: Vec<Kind>,
    #[serde(default)]
    pub(super) is_one_name: bool,
    pub(super) then: Option<Trouble>,
    #[serde(default)]
    pub(super) idle_ms: u64,
}

impl Network {
    /// Checks what the servers have seen, after both rounds of calls.
    pub(super) fn check(&self, servers: &[Server]) {
        let lost = Vec::from_iter(servers.iter().flat_map(Server::lost));
        assert!(lost.len() <= 1, "{}: {lost:?}", self.about);
        if !matches!(self.then, Some(Trouble::MovesAndShowsPage | Trouble::Refuses)) {
            assert!(lost.iter().all(|path| path == PROBE), "{}: {lost:?}", self.about);
        }
        let calls: usize = servers.iter().map(Server::calls).sum();
        assert_eq!(calls, 2 * (1 + AT_ONCE), "{}", self.about);
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Size {
    #[serde(rename = "do")]
    pub(super) operation: String,
    part: String,
    count: usize,
    of: Option<String>,
    within: Option<String>,
    pub(super) code: Option<String>,
    says: Option<String>,
}

impl Size {
    /// The name, the key, the input and the value of a header.
    pub(super) fn parts(&self) -> [String; 4] {
        let long = self.of.as_deref().unwrap_or("k").repeat(self.count);
        let long = self.within.as_deref().unwrap_or("{}").replace("{}", &long);
        ["name", "key", "input", "header"]
            .map(|part| if part == self.part { long.clone() } else { "f".to_owned() })
    }

    /// A server that refuses all that it gets.
    pub(super) fn server() -> Server {
        let server = Server::new(Kind::Engine);
        let head = ["403 No", "halfmoon-in-reply-to: {id}; status=403; length={length}"];
        server.answer_with(&head, &json!({ "error": { "code": "forbidden" } }));
        server
    }

    /// Checks the error that the request has got.
    pub(super) fn check(&self, server: &Server, code: &str, message: &str) {
        assert_eq!(code, self.code.as_deref().unwrap_or("forbidden"), "{self:?}: {message}");
        assert!(
            self.says.as_ref().is_none_or(|says| message.contains(says)),
            "{self:?}: {message}"
        );
        assert_eq!(server.answered().len(), usize::from(self.code.is_none()), "{self:?}");
    }
}

pub(super) fn cases() -> Cases {
    let mut cases: Cases = serde_json::from_str(include_str!("../misbehaving.json")).unwrap();
    for answer in &mut cases.answers {
        for text in answer.head.iter_mut().chain([&mut answer.body]) {
            *text = text.replace("{call}", &cases.call);
        }
    }
    cases
}

pub(super) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}
