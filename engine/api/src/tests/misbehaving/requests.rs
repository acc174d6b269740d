//! What clients send. `requests.json` has a case for each operation and option that Python has, too.
//!
//! A client with a token does `do` for the function, table or id `name` (by default `f`), with the input `2`
//! and the key `key` (by default `k`). Its proxy refuses keys in paths. Its engine knows no path, but passes
//! the key check. The client's first requests have to be those of `sends`. Besides its `headers`, each has
//! exactly the usual ones.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use super::block_on;
use super::server::{self, Kind, Server};
use crate::client::id_of;
use crate::feeds::ChangesQuery;
use crate::{Client, Credentials, Request, Token};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    #[serde(rename = "do")]
    operation: String,
    name: Option<String>,
    key: Option<String>,
    namespace: Option<String>,
    timeout_ms: Option<u64>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    sends: Vec<Sent>,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Sent {
    /// The method and the path.
    line: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: String,
}

impl Sent {
    /// Checks the usual headers of a request, and leaves them out.
    fn of(request: server::Request, server: &Server) -> Self {
        let server::Request { method, path, mut headers, body } = request;
        assert_eq!(headers.remove("host"), Some(server.address.to_string()));
        assert_eq!(headers.remove("halfmoon-request-id").map(|id| id.len()), Some(16));
        let length = (method == "POST").then(|| body.len().to_string());
        assert_eq!(headers.remove("content-length"), length);
        for (name, usual) in [("user-agent", "halfmoon"), ("authorization", "Bearer hm_1")] {
            if headers[name] == usual {
                headers.remove(name);
            }
        }

        let (path, query) = path.split_once('?').unwrap_or((&path, ""));
        let query = serde_urlencoded::from_str(query).unwrap();
        Self { line: format!("{method} {path}"), query, headers, body }
    }
}

async fn run(case: &Case, mut client: Client) {
    let (name, key) = (case.name.as_deref().unwrap_or("f"), case.key.as_deref().unwrap_or("k"));
    let timeout = case.timeout_ms.map(Duration::from_millis);
    if let Some(namespace) = &case.namespace {
        client = client.namespace(namespace);
    }
    let with_options = |call: Request<_>| {
        case.headers.iter().fold(call.key(key), |call, (name, value)| call.header(name, value))
    };

    let is_refused = match (case.operation.as_str(), timeout) {
        ("call", None) => client.call(name, key, "2").await.is_err(),
        ("call", Some(timeout)) => {
            client.send(&with_options(Request::invoke(name, "2").deadline(timeout))).await.is_err()
        }
        ("start", None) => client.send(&with_options(Request::start(name, "2"))).await.is_err(),
        ("find", None) => client.send(&Request::invocation_by_key(name, key)).await.is_err(),
        ("show" | "state", None) => client.send(&Request::invocation(name)).await.is_err(),
        ("result", Some(within)) => {
            client.send(&Request::await_invocation(name, within)).await.is_err()
        }
        ("cancel", None) => client.send(&Request::cancel(name)).await.is_err(),
        ("resolve", None) => client.send(&Request::resolve(name, key, "2")).await.is_err(),
        ("changes", None) => {
            let (after, snapshot, exact) = (Some("c".to_owned()), Some(true), Some(true));
            let query = ChangesQuery { after, snapshot, exact, ..ChangesQuery::default() };
            client.changes(name, query.key(key.as_bytes())).next().await.is_err()
        }
        _ => panic!("{case:?}"),
    };
    assert!(is_refused, "{case:?}");
}

#[test]
fn all_clients_send_the_same_requests() {
    const CHECK: &str = "halfmoon-checks-that-keys-arrive";
    let cases: Vec<Case> = serde_json::from_str(include_str!("../requests.json")).unwrap();
    let credentials = Credentials::new(Some(&Token::Text("hm_1".to_owned())), None).unwrap();
    let instance = format!("halfmoon-instance: {}", id_of(CHECK, CHECK));
    let head = ["404 No", &instance, "halfmoon-in-reply-to: {id}; status=404; length={length}"];

    for case in &cases {
        for is_spread in [false, true] {
            let server = Server::new(Kind::Engine);
            server.answer_with(&head, &json!({ "error": { "code": "no_such_path" } }));
            server.refuse_key_paths();
            let client = Client::new(&server.address.to_string(), &credentials).unwrap();
            block_on(run(case, if is_spread { client.spread() } else { client }));

            let first = server.answered().into_iter().take(case.sends.len().max(1));
            let sent = Vec::from_iter(first.map(|request| Sent::of(request, &server)));
            assert_eq!(sent, case.sends, "{case:?}");
        }
    }
}
