//! The client through the functions that C sees. It runs the cases that all clients share, with their
//! servers. Those speak HTTP/1.1. Only the proxy of `streams` and nginx speak HTTP/2 here.
#![expect(clippy::unwrap_used, reason = "tests")]
#![expect(clippy::undocumented_unsafe_blocks, reason = "the tests keep the rules of the header")]

#[path = "../../../engine/api/src/tests/misbehaving/cases.rs"]
#[expect(dead_code, reason = "the file is shared with other tests")]
mod cases;
#[path = "../../../engine/api/src/tests/misbehaving/feeds.rs"]
mod feeds;
#[path = "../../../engine/api/src/tests/misbehaving/nginx.rs"]
mod nginx;
#[path = "../../../engine/api/src/tests/misbehaving/routes.rs"]
#[expect(dead_code, reason = "the file is shared with other tests")]
mod routes;
#[path = "../../../engine/api/src/tests/misbehaving/server.rs"]
#[expect(dead_code, reason = "the file is shared with other tests")]
mod server;
#[path = "../../../engine/api/src/tests/misbehaving/streams.rs"]
mod streams;

use std::ffi::{CStr, CString};
use std::os::fd::BorrowedFd;
use std::ptr::{null, null_mut};
use std::time::Duration;

use cases::{Answer, GIVE_UP_AFTER, KEY, Network, Size, block_on, cases};
use halfmoon_api as client;
use halfmoon_c_client::*;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value, json};
use server::{AT_ONCE, Kind, Server};

/// What follows the address in the settings of nginx.
const NGINX_LISTENS: &str = "http2";

struct Client(*mut hm_client);

#[derive(Debug)]
struct Ended {
    tag: u64,
    status: i32,
    data: String,
    code: String,
    message: String,
}

/// The one error that `routes` expects.
#[derive(Debug)]
enum Error {
    Unknown { why: String },
}

fn options(servers: &CStr) -> hm_client_options {
    hm_client_options { servers: servers.as_ptr(), ..unsafe { std::mem::zeroed() } }
}

/// A request, with the texts that it points to.
fn request(function: &str, key: &str, input: &str) -> (hm_client_request, [CString; 3]) {
    let texts = [function, key, input].map(|text| CString::new(text).unwrap());
    let [function, key, pointer] = texts.each_ref().map(|text| text.as_ptr());
    let (input_len, input) = (input.len(), pointer.cast());
    (hm_client_request { function, key, input, input_len, deadline_ms: 0, tag: 0 }, texts)
}

fn take(pointer: *mut hm_client_answer) -> Option<Ended> {
    let &hm_client_answer { tag, status, data, len, code, message, .. } =
        unsafe { pointer.as_ref() }?;
    let data = String::from_utf8_lossy(unsafe { std::slice::from_raw_parts(data, len) }).into();
    let [code, message] =
        [code, message].map(|it| unsafe { CStr::from_ptr(it) }.to_string_lossy().into());
    unsafe { hm_client_answer_free(pointer) };
    Some(Ended { tag, status, data, code, message })
}

impl Client {
    fn new(servers: &str, change: impl FnOnce(&mut hm_client_options)) -> Result<Self, String> {
        let (servers, mut error) = (CString::new(servers).map_err(|it| it.to_string())?, [1; 60]);
        let mut options = options(&servers);
        change(&mut options);
        let client = unsafe { hm_client_new(&options, error.as_mut_ptr(), error.len()) };
        match client.is_null() {
            true => Err(unsafe { CStr::from_ptr(error.as_ptr()) }.to_string_lossy().into()),
            false => Ok(Self(client)),
        }
    }

    fn of_servers(servers: impl IntoIterator<Item = client::http::Server>) -> Self {
        let list = Vec::from_iter(servers.into_iter().map(|server| server.to_string()));
        Self::new(&list.join(","), |_| {}).unwrap()
    }

    fn call_within(&self, (function, key, input): (&str, &str, &str), deadline_ms: u64) -> Ended {
        let (request, _texts) = request(function, key, input);
        take(unsafe { hm_client_call(self.0, &hm_client_request { deadline_ms, ..request }) })
            .unwrap()
    }

    /// The call that `routes` makes.
    fn call(
        &self,
        function: &str,
        key: &str,
        input: &str,
    ) -> std::future::Ready<Result<String, Error>> {
        let ended = self.call_within((function, key, input), GIVE_UP_AFTER.as_millis() as u64);
        std::future::ready(match ended.status {
            HM_CLIENT_OK => Ok(ended.data),
            HM_CLIENT_UNKNOWN => Err(Error::Unknown { why: ended.message }),
            _ => panic!("{ended:?}"),
        })
    }

    fn submit(&self, tag: u64, input: &str) -> i32 {
        let (request, _texts) = request("f", input.trim_matches('"'), input);
        unsafe { hm_client_submit(self.0, &hm_client_request { tag, ..request }) }
    }

    fn is_readable_within(&self, time: Duration) -> bool {
        let descriptor = unsafe { BorrowedFd::borrow_raw(hm_client_fd(self.0)) };
        let time = Timespec::try_from(time).unwrap();
        poll(&mut [PollFd::new(&descriptor, PollFlags::IN)], Some(&time)).unwrap() == 1
    }

    fn next(&self) -> Ended {
        assert!(self.is_readable_within(GIVE_UP_AFTER), "no answer");
        take(unsafe { hm_client_next(self.0) }).unwrap()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        unsafe { hm_client_free(self.0) };
    }
}

fn client_of(server: &Server) -> Client {
    Client::of_servers([server.address.into()])
}

#[test]
fn only_the_answer_of_an_engine_to_this_request_counts() {
    let is_for_calls =
        |case: &Answer| case.to.as_ref().is_none_or(|to| to.contains(&"invoke".into()));
    for case in cases().answers.into_iter().filter(is_for_calls) {
        let server = Server::answering(case.clone());
        // This deadline leaves no time for a second request.
        let ended = client_of(&server).call_within(("f", KEY, "2"), 1);
        let is = match ended.status {
            HM_CLIENT_OK if ended.data == "4" => "success",
            HM_CLIENT_ERROR if case.body.contains(&format!("\"{}\"", ended.code)) => "error",
            HM_CLIENT_UNKNOWN => "unknown",
            _ => "something else",
        };
        assert_eq!(is, case.is, "{}: {ended:?}", case.about);
        assert!(case.says.is_none_or(|says| ended.message.contains(&says)), "{ended:?}");
    }
}

fn run_in(case: &Network) {
    let servers = Vec::from_iter(case.addresses.iter().copied().map(Server::new));
    let client = Client::of_servers(servers.iter().map(|server| server.address.into()));
    let round = |name: &str| {
        let alone = format!("\"{name} alone\"");
        assert_eq!(block_on(client.call("f", alone.trim_matches('"'), &alone)).unwrap(), alone);
        let input = |number: u64| format!("\"{name} together {number}\"");
        (0..AT_ONCE as u64)
            .for_each(|tag| assert_eq!(client.submit(tag, &input(tag)), HM_CLIENT_OK));
        for ended in [(); AT_ONCE].map(|()| client.next()) {
            assert_eq!(ended.data, input(ended.tag), "{}: {ended:?}", case.about);
        }
    };

    round("first");
    case.then.into_iter().for_each(|trouble| servers[0].begin(trouble));
    std::thread::sleep(Duration::from_millis(case.idle_ms));
    round("second");
    case.check(&servers);
}

#[test]
fn a_client_recovers_after_one_short_timeout() {
    // C cannot give the client a resolver.
    let networks = Vec::from_iter(cases().networks.into_iter().filter(|case| !case.is_one_name));
    std::thread::scope(|scope| {
        for case in &networks {
            let thread = std::thread::Builder::new().name(case.about.clone());
            thread.spawn_scoped(scope, || run_in(case)).unwrap();
        }
    });
}

#[test]
fn a_stream_that_has_left_was_sent_and_calls_that_wait_block_no_other() {
    for case in cases().streams {
        let proxy = streams::Proxy::start(&case);
        let client = Client::of_servers([proxy.address.into()]);
        for number in 0..case.waiting {
            let (request, _texts) = request("f", &number.to_string(), streams::WAITS);
            assert_eq!(unsafe { hm_client_submit(client.0, &request) }, HM_CLIENT_OK);
        }
        proxy.wait_for(case.waiting, &case);

        // This deadline leaves no time for a second request.
        let ended = client.call_within(("f", KEY, "2"), 1);
        let is = match ended.status {
            HM_CLIENT_OK => "success",
            HM_CLIENT_UNKNOWN => "unknown",
            HM_CLIENT_NOT_SENT => "not sent",
            _ => panic!("{ended:?}"),
        };
        proxy.check(&case, is);
    }
}

#[test]
fn a_client_refuses_what_an_engine_would_refuse_by_its_size() {
    for case in cases().sizes.into_iter().filter(|case| case.operation == "call") {
        let (server, [name, key, input, _]) = (Size::server(), case.parts());
        let ended = client_of(&server).call_within((&name, &key, &input), 0);
        let status = if case.code.is_some() { HM_CLIENT_INVALID } else { HM_CLIENT_ERROR };
        assert_eq!(ended.status, status, "{case:?}");
        case.check(&server, &ended.code, &ended.message);
    }
}

#[test]
fn all_clients_send_the_same_requests() {
    let cases = include_str!("../../../engine/api/src/tests/requests.json");
    let cases: Vec<Value> = serde_json::from_str(cases).unwrap();
    let is_of_c =
        |it: &&Value| it["do"] == "call" && it["headers"].is_null() && it["namespace"].is_null();
    assert!(cases.iter().filter(is_of_c).count() >= 3);

    for case in cases.iter().filter(is_of_c) {
        let server = Server::new(Kind::Engine);
        let head = ["403 No", "halfmoon-in-reply-to: {id}; status=403; length={length}"];
        server.answer_with(&head, &json!({ "error": { "code": "forbidden" } }));
        let client = Client::new(&server.address.to_string(), |it| it.token = c"hm_1".as_ptr());
        let call = (case["name"].as_str().unwrap_or("f"), case["key"].as_str().unwrap_or("k"), "2");
        let deadline_ms = case["timeout_ms"].as_u64().map_or(0, |ms| ms.max(1));
        assert_eq!(client.unwrap().call_within(call, deadline_ms).code, "forbidden", "{case}");

        let server::Request { method, path, mut headers, body } = server.answered().remove(0);
        assert_eq!(headers.remove("authorization").unwrap(), "Bearer hm_1");
        for usual in ["host", "user-agent", "content-length", "halfmoon-request-id"] {
            headers.remove(usual).unwrap();
        }
        let sent = json!({ "line": format!("{method} {path}"), "headers": headers, "body": body });
        assert_eq!(sent, case["sends"][0]);
    }
}

#[test]
fn all_clients_refuse_the_same_addresses_and_the_reason_is_cut_to_fit() {
    let cases = include_str!("../../../engine/api/src/tests/addresses.json");
    let cases: Vec<(String, bool, String)> = serde_json::from_str(cases).unwrap();
    for (address, _, is) in cases.into_iter().filter(|(_, has_authority, _)| !has_authority) {
        assert_eq!(Client::new(&address, |_| {}).is_err(), is == "refused", "{address}");
    }

    assert_eq!(Client::new(&"ü".repeat(40), |_| {}).err().unwrap(), "ü".repeat(29));
    assert!(Client::new(" ,", |_| {}).err().unwrap().contains("no server"));
    let missing = Client::new("127.0.0.1:1", |options| options.token = c"@/none".as_ptr());
    assert!(missing.err().unwrap().contains("/none: No such file"));
    assert!(unsafe { hm_client_new(null(), null_mut(), 0) }.is_null());
}

#[test]
fn calls_and_bytes_count_until_their_answers_are_taken() {
    let server = Server::new(Kind::Engine);
    let bounds = |it: &mut hm_client_options| (it.calls_max, it.bytes_max) = (2, 10);
    let client = Client::new(&server.address.to_string(), bounds).unwrap();
    let submit = |inputs: &[&str]| Vec::from_iter(inputs.iter().map(|it| client.submit(7, it)));

    assert_eq!(submit(&["1", "2", "3"]), [HM_CLIENT_OK, HM_CLIENT_OK, HM_CLIENT_FULL]);
    assert!(client.is_readable_within(GIVE_UP_AFTER));
    assert_eq!(submit(&["3"]), [HM_CLIENT_FULL]);
    assert_eq!([client.next().tag, client.next().tag], [7, 7]);
    assert!(!client.is_readable_within(Duration::ZERO));
    assert!(unsafe { hm_client_next(client.0) }.is_null());

    // The function returns its input, so its answer has as many bytes.
    assert_eq!(submit(&["12345678901", "1"]), [HM_CLIENT_OK, HM_CLIENT_FULL]);
    assert!(client.is_readable_within(GIVE_UP_AFTER));
    assert_eq!(submit(&["1"]), [HM_CLIENT_FULL]);
    assert_eq!(client.next().data, "12345678901");
    assert_eq!(submit(&["123456", "12345", "1234"]), [HM_CLIENT_OK, HM_CLIENT_FULL, HM_CLIENT_OK]);
}

#[test]
fn at_its_deadline_a_call_goes_on_or_was_not_sent() {
    let server = Server::new(Kind::Engine);
    let head = ["202 Accepted", "halfmoon-in-reply-to: {id}; status=202; length={length}"];
    server.answer_with(&head, &json!({ "id": "7a", "status": "running" }));
    assert_eq!(client_of(&server).call_within(("f", KEY, ""), 50).status, HM_CLIENT_RUNNING);

    let refusing = Server::new(Kind::Refusing);
    let ended = client_of(&refusing).call_within(("f", KEY, ""), 50);
    assert!(ended.status == HM_CLIENT_NOT_SENT && ended.message.contains("connect"), "{ended:?}");
}

#[test]
fn an_invalid_request_is_not_sent() {
    let server = Server::new(Kind::Engine);
    let client = client_of(&server);
    let (valid, _texts) = request("f", KEY, "2");
    for request in [
        hm_client_request { function: null(), ..valid },
        hm_client_request { key: null(), ..valid },
        hm_client_request { key: c" ".as_ptr(), ..valid },
        hm_client_request { key: c"\xff".as_ptr(), ..valid },
        hm_client_request { input: null(), ..valid },
    ] {
        assert_eq!(unsafe { hm_client_submit(client.0, &request) }, HM_CLIENT_INVALID);
        let ended = take(unsafe { hm_client_call(client.0, &request) }).unwrap();
        assert_eq!(ended.status, HM_CLIENT_INVALID);
    }
    assert_eq!(unsafe { hm_client_submit(null(), &valid) }, HM_CLIENT_INVALID);
    assert_eq!(server.calls(), 0);
}

#[test]
fn a_reader_goes_on_after_its_last_event() {
    feeds::run_cases(|address| unsafe {
        let client = Client::of_servers([address.into()]);
        assert!(hm_client_changes(client.0, &std::mem::zeroed()).is_null());
        let request = hm_client_feed_request { table: c"t".as_ptr(), ..std::mem::zeroed() };
        let (feed, mut lines) = (hm_client_changes(client.0, &request), Vec::new());
        loop {
            // The reader begins now, so its first event is there already.
            let wait_ms = if lines.is_empty() { 0 } else { GIVE_UP_AFTER.as_millis() as u64 };
            let pointer = hm_client_feed_next(feed, wait_ms);
            let event = pointer.as_ref().unwrap();
            let [kind, cursor, code] = [event.kind, event.cursor, event.code]
                .map(|it| CStr::from_ptr(it).to_string_lossy().into_owned());
            for change in std::slice::from_raw_parts(event.changes, event.count) {
                assert_eq!(std::slice::from_raw_parts(change.value, change.value_len), b"1.50");
            }
            let status = event.status;
            hm_client_event_free(pointer);
            if status != HM_CLIENT_OK {
                hm_client_feed_free(feed);
                return (lines, code);
            }
            lines.push(format!("{kind} {cursor}"));
        }
    });
}
