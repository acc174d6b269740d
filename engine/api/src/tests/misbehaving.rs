//! The client against servers that misbehave. The clients for Python and C and the command run the same
//! cases, which are in `misbehaving.json`.
//!
//! Each of its `answers` is given to the requests in `to`, or else to all. `{id}`, `{key}`, `{call}` and
//! `{length}` are filled in. `framing` replaces the header with the length. "Unnamed" means that a
//! proxy has dropped the header that names the request.
//!
//! Its `ids` are those that a real engine has given to calls.
//!
//! In each of its `networks`, a client makes one call, and then four at once. `then` says what the engine
//! does after that. The client is idle for `idle_ms`, and makes the same calls again. At most one request
//! may get no answer of an engine.
//!
//! In each of its `routes`, a new client makes one call, which has to have one effect. A gateway `strips`
//! the `headers` or the `query` of requests, or the headers of the `answer`. With `key paths`, it refuses a
//! path with a key. `first` says what follows when the call has had its effect. `second` is what a second
//! gateway strips, if there is one.
//!
//! In each of its `streams`, a proxy with HTTP/2 allows so many `streams`. A client has so many calls
//! `waiting`, and makes one more, which it has no reason or no time to send again. `then` says what the proxy
//! does after it has passed that on.
//!
//! In each of its `sizes`, one `part` of a request has `count` times the text `of`, `within` another text.
//! With a `code`, the client has to refuse the request. Without one, it has to send it.
//!
//! Its `proxies` are settings of a real nginx, behind which the cases run again. `loses` says why a call may
//! then be unknown.

mod cases;
mod feeds;
mod nginx;
mod requests;
mod routes;
mod server;
mod streams;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cases::{Answer, Cases, GIVE_UP_AFTER, Id, KEY, Network, Size, block_on, cases};
use halfmoon_wire::broken;
use serde_json::{Value, json};
use server::{AT_ONCE, Kind, Server, Trouble};

use crate::client::{Resolver, Servers};
use crate::feeds::ChangesQuery;
use crate::functions::DeployQuery;
use crate::invocations::{CancelQuery, ResumeQuery, Selection};
use crate::objects::Batch;
use crate::{Client, Error, ErrorCode, Request};

/// What follows the address in the settings of nginx.
const NGINX_LISTENS: &str = "";

/// Sends each request with its own type, and as the command does for `--json`.
macro_rules! send_each {
    ($client:expr, $is_wanted:expr, $($name:literal: $request:expr,)*) => {{
        let mut results = Vec::new();
        $(if $is_wanted($name) {
            results.push(($name, Box::pin($client.send(&$request)).await.map(drop)));
            if $name != "invoke" {
                let as_json = $request.answer_as::<Value>();
                results.push(($name, Box::pin($client.send(&as_json)).await.map(drop)));
            }
        })*
        results
    }};
}

async fn send_all(
    client: &Client,
    id: &str,
    case: &Answer,
) -> Vec<(&'static str, Result<(), Error>)> {
    let is_wanted = |name: &str| case.to.as_ref().is_none_or(|to| to.iter().any(|it| it == name));
    send_each! {
        client,
        is_wanted,
        "invoke": Request::invoke("f", "2").key(KEY),
        "start": Request::start("f", "2").key(KEY),
        "find": Request::invocation_by_key("f", KEY),
        "show": Request::invocation(id),
        "show": Request::await_invocation(&id[..8].to_uppercase(), Duration::ZERO),
        "cancel": Request::cancel(id),
        "cancel": Request::force_cancel(id),
        "resolve": Request::resolve("t", "k", "1"),
        "": Request::retry(id),
        "": Request::retry_with_effects(id),
        "": Request::resume(id, &ResumeQuery::default()),
        "": Request::dismiss(id),
        "": Request::resume_many(&Selection::default(), &ResumeQuery::default()),
        "": Request::cancel_many(&Selection::default(), &CancelQuery::default()),
        "": Request::history(id),
        "": Request::logs(&Default::default()),
        "": Request::invocations(&Default::default()),
        "": Request::deploy("", &DeployQuery::default()),
        "": Request::deploy("", &DeployQuery::default()).check(),
        "": Request::rollback(&Default::default()),
        "": Request::undeploy("f"),
        "": Request::access(),
        "": Request::runtimes(),
        "": Request::versions(),
        "": Request::set_secret("s", "1"),
        "": Request::remove_secret("s"),
        "": Request::secrets(&Default::default()),
        "": Request::functions(),
        "": Request::schedules(),
        "": Request::queues(&Default::default()),
        "": Request::tables(),
        "": Request::set_table("t", &Default::default()),
        "": Request::get("t", b"k"),
        "": Request::scan("t", &Default::default()),
        "": Request::size("t", &Default::default()),
        "": Request::write("t", &Batch { objects: Vec::new() }),
        "": Request::drop_table("t", &Default::default()),
        "": Request::adopt("t"),
        "": Request::status(),
        "": Request::nodes(),
        "": Request::health(),
        "": Request::metrics(),
    }
}

/// An outcome, as the cases name it.
const fn word_for<T>(result: &Result<T, Error>) -> &'static str {
    match result {
        Ok(_) => "success",
        Err(Error::Answered(_)) => "error",
        Err(Error::Unknown { .. }) => "unknown",
        Err(Error::NotSent(_)) => "not sent",
    }
}

#[test]
fn only_the_answer_of_an_engine_to_this_request_counts() {
    let Cases { call, answers, .. } = cases();
    for case in answers {
        let server = Server::answering(case.clone());
        let results = block_on(send_all(&Client::from(server.address), &call, &case));
        assert!(!results.is_empty(), "{}", case.about);
        for (index, (name, result)) in results.iter().enumerate() {
            assert_eq!(
                word_for(result),
                case.is,
                "{}: request {index} {name}: {result:?}",
                case.about
            );
            if let (Some(says), Err(error)) = (&case.says, result) {
                assert!(error.to_string().contains(says), "{}: {error}", case.about);
            }
        }
    }
}

#[test]
fn an_unnamed_answer_about_a_call_with_another_key_does_not_count() {
    let (ids, server) = (cases().ids, Server::new(Kind::Engine));
    let client = Client::from(server.address);
    for Id { id: answered, .. } in &ids {
        let head = ["200 OK", &format!("halfmoon-instance: {answered}"), "halfmoon-cursor: 9"];
        server.answer_with(&head, &json!({ "id": answered, "status": "running" }));
        for Id { function, key, id } in &ids {
            let called = block_on(client.send(&Request::invoke(function, "").key(key)));
            let found = block_on(client.send(&Request::invocation_by_key(function, key)));
            assert_eq!([called.is_ok(), found.is_ok()], [id == answered; 2], "{key}: {answered}");
        }
    }
}

/// Makes one call, and then several at once. Each has to get its own input back.
async fn make_calls(client: &Arc<Client>, round: &str) {
    let call = |input: String| {
        let client = Arc::clone(client);
        async move {
            assert_eq!(
                client.call("f", input.trim_matches('"'), input.clone()).await.unwrap(),
                input
            )
        }
    };
    call(format!("\"{round} alone\"")).await;
    let calls = (0..AT_ONCE).map(|number| call(format!("\"{round} together {number}\"")));
    tokio::task::JoinSet::from_iter(calls).join_all().await;
}

fn run_in(case: &Network) {
    let mut servers = Vec::from_iter(case.addresses.iter().copied().map(Server::new));
    let addresses = Arc::new(Mutex::new(Vec::from_iter(servers.iter().map(|it| it.address))));
    let known = Arc::clone(&addresses);
    let resolver: Resolver =
        Box::new(move || known.lock().unwrap().iter().copied().map(SocketAddr::into).collect());
    let client = Arc::new(match case.is_one_name {
        true => Client::of(Servers::new([(resolver(), Some(resolver))])),
        false => Client::of_servers(resolver()),
    });

    // The runtime stands still between the rounds, as that of a blocking program does.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let round = |name| {
        let calls = async { tokio::time::timeout(GIVE_UP_AFTER, make_calls(&client, name)).await };
        runtime.block_on(calls).unwrap_or_else(|_| panic!("{}: no {name} round", case.about));
    };
    round("first");
    if let Some(trouble) = case.then {
        servers[0].begin(trouble);
        if matches!(
            trouble,
            Trouble::MovesAndShowsPage | Trouble::MovesAndDropsPackets | Trouble::MovesAndHangs
        ) {
            servers.push(Server::new(Kind::Engine));
            *addresses.lock().unwrap() = vec![servers[1].address];
        }
    }
    std::thread::sleep(Duration::from_millis(case.idle_ms));
    round("second");
    case.check(&servers);
}

#[test]
fn a_client_recovers_after_one_short_timeout() {
    let networks = cases().networks;
    std::thread::scope(|scope| {
        for case in &networks {
            let thread = std::thread::Builder::new().name(case.about.clone());
            thread.spawn_scoped(scope, || run_in(case)).unwrap();
        }
    });
}

#[test]
fn probes_are_rare() {
    let servers = [Kind::Engine; 2].map(Server::new);
    let client = Client::of_servers(servers.iter().map(|server| server.address.into()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for pause_ms in [0, 0, 1100, 1100] {
        std::thread::sleep(Duration::from_millis(pause_ms));
        runtime.block_on(client.call("f", KEY, "1")).unwrap();
    }
    // One goes to the new server, and one follows the first pause.
    assert_eq!(servers[0].probes(), 2);
}

fn run_behind(case: &streams::Case) {
    let proxy = streams::Proxy::start(case);
    // A request that counts as not sent would go to the second address.
    let client = Arc::new(Client::of_servers([proxy.address; 2].map(Into::into)).multiplex());
    block_on(async {
        let _waiting = tokio::task::JoinSet::from_iter((0..case.waiting).map(|number| {
            let client = Arc::clone(&client);
            async move { client.call("f", &number.to_string(), streams::WAITS).await }
        }));
        // With the planted bug, the call would wait for its whole timeout.
        let timeout = GIVE_UP_AFTER / if broken!(FullLinkGetsRequest) { 100 } else { 1 };
        let request = Request::invoke("f", "2").timeout(timeout);
        // Tasks begin in their order, so this call is the last one to get a stream.
        let last = tokio::spawn(async move { client.send(&request).await });
        let is = word_for(&last.await.unwrap());
        // The runtime has to go on, because a link may still have to write the calls that wait.
        let case = case.clone();
        tokio::task::spawn_blocking(move || proxy.check(&case, is)).await.unwrap();
    });
}

#[test]
fn no_stream_is_repeated_and_calls_that_wait_block_no_other() {
    cases().streams.iter().for_each(run_behind);
}

#[test]
fn a_client_refuses_what_an_engine_would_refuse_by_its_size() {
    for case in cases().sizes {
        let (server, [name, key, input, header]) = (Size::server(), case.parts());
        let client = Client::from(server.address);
        let error = block_on(async {
            match case.operation.as_str() {
                "call" => client.call(&name, &key, input).await.err(),
                "start" => {
                    let request = Request::start(&name, input).key(&key).header("note", header);
                    client.send(&request).await.err()
                }
                "find" => client.send(&Request::invocation_by_key(&name, &key)).await.err(),
                "resolve" => client.send(&Request::resolve(&name, &key, input)).await.err(),
                "changes" => {
                    let query = ChangesQuery::default().key(key.as_bytes());
                    client.changes(&name, query).next().await.err()
                }
                _ => panic!("{case:?}"),
            }
        });
        let error = error.unwrap();
        assert_eq!(matches!(error, Error::NotSent(_)), case.code.is_some(), "{case:?}");
        case.check(&server, error.code().map_or("", ErrorCode::as_str), &error.to_string());
    }
}

#[test]
fn each_planted_bug_is_found() {
    fn run(about: &str) {
        cases().networks.iter().filter(|case| case.about == about).for_each(run_in);
    }
    fn behind(about: &str) {
        cases().streams.iter().filter(|case| case.about == about).for_each(run_behind);
    }
    broken::assert_found(&[
        ("RefusedStreamIsBelieved", || behind("a proxy refuses a stream after passing it on")),
        ("GoAwayIsBelieved", || behind("a proxy disowns a stream after passing it on")),
        ("FullLinkGetsRequest", || behind("a proxy allows 100 streams")),
        ("AnswerToOtherRequestCounts", only_the_answer_of_an_engine_to_this_request_counts),
        ("AnyFormCounts", only_the_answer_of_an_engine_to_this_request_counts),
        (
            "AnswerAboutOtherCallCounts",
            an_unnamed_answer_about_a_call_with_another_key_does_not_count,
        ),
        ("ClientSendsNoProbe", || run("the first engine hangs")),
        ("ClientProbesEachConnection", probes_are_rare),
        ("ClientUsesOldConnection", || run("a proxy has forgotten idle connections")),
        ("ClientTriesEachDeadConnection", || {
            run("a balancer keeps connections to an engine that cannot serve");
        }),
        ("KeyNotInPath", || routes::run("a gateway without keys dies with its first call")),
        ("KeyOnlyInHeader", || routes::run("no key paths: the key is only in the query")),
        ("KeysAreTakenToPass", || routes::run("no key paths: no key arrives")),
        ("RelayedRefusalIsBelieved", || routes::run("a proxy has tried another engine before")),
        ("ClientKeepsOldAddress", || run("a name moves, and its old address has a page")),
    ]);
}

#[test]
fn a_reader_goes_on_after_its_last_event() {
    fn test() {
        feeds::run_cases(|address| {
            let (client, mut lines) = (Client::from(address), Vec::new());
            let mut feed = client.changes("t", ChangesQuery::default());
            block_on(async {
                loop {
                    match feed.next().await {
                        Ok(event) => lines.push(format!("{} {}", event.kind, event.cursor)),
                        Err(error) => return (lines, error.code().unwrap().to_string()),
                    }
                }
            })
        });
    }
    test();
    broken::assert_found(&[("FeedClientForgetsCursor", test)]);
}

#[test]
fn a_reader_that_begins_now_has_its_cursor_before_its_client_sends_a_change() {
    fn test() {
        let event = json!({ "cursor": "c", "kind": "heartbeat", "position": 1, "changes": [] });
        let (head, body) =
            (["200 OK", "content-type: text/event-stream"], format!("data: {event}\n"));
        let head = head.map(str::to_owned).into();
        let server = Server::answering(Answer { head, body, ..Answer::default() });
        let client = Client::from(server.address);
        let paths = || Vec::from_iter(server.answered().into_iter().map(|request| request.path));

        block_on(async {
            let snapshot = ChangesQuery { snapshot: Some(true), ..ChangesQuery::default() };
            let _with_snapshot = client.changes("other", snapshot);
            drop(client.changes("dropped", ChangesQuery::default()));
            let mut feed = client.changes("t", ChangesQuery::default());
            let call = Request::invoke("f", "");
            drop(tokio::join!(client.send(&call), client.send(&call)));
            let invoke = "/v1/functions/f/invoke";
            assert_eq!(paths(), ["/v1/tables/t/changes", invoke, invoke]);

            assert_eq!(feed.next().await.unwrap().cursor, "c");
            server.answer_with(&["410 Gone"], &json!({ "error": { "code": "cursor_gone" } }));
            assert_eq!(feed.next().await.unwrap_err().code(), Some(&ErrorCode::CursorGone));
            assert_eq!(paths()[3..], ["/v1/tables/t/changes?after=c"]);

            // If the reader cannot begin, the change is sent, and the reader gets the error.
            let mut feed = client.changes("t", ChangesQuery::default());
            client.send(&call).await.unwrap_err();
            assert_eq!(feed.next().await.unwrap_err().code(), Some(&ErrorCode::CursorGone));
            assert_eq!(paths()[4..], ["/v1/tables/t/changes", invoke]);
        });
    }
    test();
    broken::assert_found(&[("ChangeOvertakesReader", test)]);
}
