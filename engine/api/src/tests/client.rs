//! Tests of the client. Each test plays the servers.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::client::id_of;
use crate::functions::DeployQuery;
use crate::invocations::{ListQuery, Progress, ResumeQuery, ResumeVersion, State, TimeQuery};
use crate::objects::{BATCH_MAX, Batch, Object, ScanQuery};
use crate::tables::{Prefer, Protocol, SetTableQuery};
use crate::{Client, Credentials, Error, ErrorCode, NotSent, Outcome, Request, Token};

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// An address that refuses connections for as long as the socket lives.
fn refusing() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Accepts a connection, and reads the head of a request without a body. Probes are answered.
async fn accept(listener: &TcpListener) -> (TcpStream, String) {
    let (mut stream, _) = listener.accept().await.unwrap();
    loop {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        if !head.starts_with(b"OPTIONS * ") {
            return (stream, String::from_utf8(head).unwrap());
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
    }
}

/// Answers one request as an engine. `head` is the status, and further headers. Returns the head of the
/// request.
async fn answer(listener: &TcpListener, head: &str, body: &str) -> String {
    let (stream, request) = accept(listener).await;
    let id = request.lines().find_map(|line| line.strip_prefix("halfmoon-request-id: ")).unwrap();
    let (status, len) = (&head[..3], body.len());
    let head = format!("{head}\r\nhalfmoon-in-reply-to: {id}; status={status}; length={len}");
    write_answer(stream, &head, body).await;
    request
}

/// Like [`answer`], but as a proxy, which does not name the request.
async fn answer_plainly(listener: &TcpListener, head: &str, body: &str) -> String {
    let (stream, request) = accept(listener).await;
    write_answer(stream, head, body).await;
    request
}

async fn write_answer(mut stream: TcpStream, head: &str, body: &str) {
    let len = body.len();
    let answer =
        format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {len}\r\n\r\n{body}");
    stream.write_all(answer.as_bytes()).await.unwrap();
}

/// What a call gets if its server answers like this.
async fn outcome_of(head: &str, body: &str) -> Result<Outcome, Error> {
    let (listener, address) = listen().await;
    let (client, request) = (Client::from(address), Request::invoke("f", ""));
    tokio::join!(client.send(&request), answer(&listener, head, body)).0
}

fn client_of(addresses: [SocketAddr; 2]) -> Client {
    Client::of_servers(addresses.map(Into::into))
}

#[tokio::test]
async fn requests_go_below_the_path_of_their_server() {
    let (listener, address) = listen().await;
    let client = Client::new(&format!("http://{address}/a/b:c/"), &Credentials::default()).unwrap();
    let request = Request::invoke("f", "");
    let (_, head) = tokio::join!(client.send(&request), answer(&listener, "200 OK", ""));
    assert!(head.starts_with("POST /a/b:c/v1/functions/f/invoke "), "{head}");
    assert!(head.contains(&format!("host: {address}\r\n")), "{head}");
}

#[test]
fn names_and_queries_are_encoded() {
    let (states, function) = (vec![State::Parked, State::Failed], Some("a&b".to_owned()));
    let list = ListQuery { states, function, limit: Some(5), id: None };
    let (namespace, protocol) = (Some("shop".to_owned()), Some(Protocol::Boki));
    let deploy =
        DeployQuery { namespace, protocol, without_transactions: true, ..DeployQuery::default() };
    let time = TimeQuery { since_ms: Some(3), until_ms: None, newest_first: true };
    let set = SetTableQuery { protocol: Protocol::Auto, prefer: Some(Prefer::Space) };
    let resume = ResumeQuery { version: Some(ResumeVersion::Recorded) };

    fn shown<T>(request: &Request<T>) -> (String, bool) {
        (format!("{request:?}"), request.is_for_callers())
    }
    for ((line, is_for_callers), expected, is_call) in [
        (shown(&Request::start("shop.a b?", "")), "POST /v1/functions/shop.a%20b%3F/start", true),
        (shown(&Request::invocation("7a")), "GET /v1/invocations/7a", true),
        (
            shown(&Request::await_invocation("7a", Duration::from_secs(2))),
            "GET /v1/invocations/7a?exact=true&wait_ms=2000",
            true,
        ),
        (shown(&Request::functions()), "GET /v1/functions", false),
        (shown(&Request::access()), "GET /v1/access", false),
        (
            shown(&Request::invocations(&ListQuery::default()).by_time(&time)),
            "GET /v1/invocations?since_ms=3&newest_first=true",
            false,
        ),
        (shown(&Request::invocations(&ListQuery::default())), "GET /v1/invocations", false),
        (
            shown(&Request::invocations(&list)),
            "GET /v1/invocations?state=parked%2Cfailed&function=a%26b&limit=5",
            false,
        ),
        (
            shown(&Request::resume("7a", &resume)),
            "POST /v1/invocations/7a/resume?version=recorded",
            false,
        ),
        (
            shown(&Request::deploy("", &deploy).program("a&b.py")),
            "POST /v1/deploy?namespace=shop&protocol=boki&without_transactions=true&program=a%26b.py",
            false,
        ),
        (
            shown(&Request::set_table("shop/t", &set)),
            "POST /v1/tables/shop%2Ft?protocol=auto&prefer=space",
            false,
        ),
    ] {
        assert_eq!((line.as_str(), is_for_callers), (expected, is_call));
    }
}

#[tokio::test]
async fn a_call_sends_its_token_and_its_options_and_gets_the_result() {
    let (listener, address) = listen().await;
    let credentials = Credentials::new(Some(&Token::Text("hm_1".to_owned())), None).unwrap();
    let client = Client::new(&address.to_string(), &credentials).unwrap();
    let request = Request::invoke("f", "").key("old").key("k1").cursor(7).linearizable();
    let request = request.deadline(Duration::MAX);

    let head = "200 OK\r\nhalfmoon-instance: 7a\r\nhalfmoon-cursor: 9\r\nhalfmoon-appends: 2";
    let (outcome, sent) = tokio::join!(client.send(&request), answer(&listener, head, "out"));
    for line in [
        "authorization: Bearer hm_1\r\n",
        "idempotency-key: k1\r\n",
        "halfmoon-cursor: 7\r\n",
        "halfmoon-consistency: linearizable\r\n",
        "halfmoon-deadline-ms: 1844",
    ] {
        assert!(sent.contains(line), "{line} in {sent}");
    }
    assert!(!sent.contains("old"), "{sent}");

    let Outcome::Returned(returned) = outcome.unwrap() else { panic!("no result") };
    assert_eq!((returned.id.as_str(), &returned.result[..]), ("7a", &b"out"[..]));
    assert_eq!((returned.cursor, returned.appends), (9, 2));

    let accepted = outcome_of("202 Accepted", r#"{"id":"7a","status":"accepted"}"#).await;
    assert!(matches!(accepted, Ok(Outcome::Running(call)) if call.progress == Progress::Accepted));
}

#[tokio::test]
async fn a_request_that_was_not_sent_goes_to_the_next_engine() {
    let ((_socket, down), (listener, up)) = (refusing(), listen().await);
    let request = Request::invoke("f", "");
    let error = Client::from(down).send(&request).await.unwrap_err();
    assert!(matches!(error, Error::NotSent(NotSent::Unreachable { .. })), "{error:?}");

    let client = client_of([down, up]);
    let (outcome, _) = tokio::join!(client.send(&request), answer(&listener, "200 OK", ""));
    assert!(matches!(outcome, Ok(Outcome::Returned(_))), "{outcome:?}");
}

#[tokio::test]
async fn a_request_that_may_have_arrived_is_unknown_and_goes_to_no_other_engine() {
    let ((first, first_address), (second, second_address)) = (listen().await, listen().await);
    let client = client_of([first_address, second_address]);
    let request = Request::invoke("f", "").key("first");
    let (outcome, ()) = tokio::join!(client.send(&request), async { drop(accept(&first).await) });
    assert!(matches!(outcome, Err(Error::Unknown { .. })), "{outcome:?}");

    // The first request that the second engine gets is the next one.
    let request = request.key("next");
    let (outcome, sent) = tokio::join!(client.send(&request), answer(&second, "200 OK", ""));
    assert!(outcome.is_ok() && sent.contains("idempotency-key: next"), "{outcome:?}: {sent}");
}

#[tokio::test]
async fn a_timeout_is_unknown_only_if_a_connection_came_about() {
    // The system accepts connections for this listener, and nothing answers on them.
    let (_listener, address) = listen().await;
    let mut timeout = Duration::from_millis(20);
    loop {
        match Client::from(address).send(&Request::status().timeout(timeout)).await {
            Err(Error::Unknown { why, .. }) => break assert!(why.contains("no answer"), "{why}"),
            // On a busy machine, the time may be over before the connection is there.
            Err(Error::NotSent(_)) if timeout.as_secs() < 60 => timeout *= 2,
            other => panic!("{other:?}"),
        }
    }

    // With HTTPS, there is no connection until the server answers.
    let directory = tempfile::tempdir().unwrap();
    let authority = authority_in(directory.path());
    let credentials = Credentials::new(None, Some(&authority)).unwrap();
    let client = Client::new(&format!("https://{address}"), &credentials).unwrap();
    let error = client.send(&Request::status().timeout(timeout)).await.unwrap_err();
    assert!(matches!(error, Error::NotSent(NotSent::Unreachable { .. })), "{error:?}");
}

/// The client of Python runs the same cases.
#[test]
fn with_an_authority_an_address_without_a_scheme_means_https() {
    let directory = tempfile::tempdir().unwrap();
    let authority = authority_in(directory.path());
    let cases: Vec<(String, bool, String)> =
        serde_json::from_str(include_str!("addresses.json")).unwrap();
    for (address, has_authority, expected) in cases {
        let credentials = Credentials::new(None, has_authority.then_some(&*authority)).unwrap();
        let url = |server: &crate::http::Server| {
            let scheme = if server.https.is_some() { "https" } else { "http" };
            format!("{scheme}://{}{}", server.host, server.prefix)
        };
        let servers = credentials.servers(&address);
        assert_eq!(servers.map_or("refused".to_owned(), |all| url(&all[0])), expected, "{address}");
    }
}

#[tokio::test]
async fn an_awaited_result_is_asked_for_as_a_text_and_read_as_json() {
    let (listener, address) = listen().await;
    let (client, request) =
        (Client::from(address), Request::await_invocation("7a", Duration::ZERO));
    let result = "[123456789012345678901]";
    let body =
        format!(r#"{{"id":"7a","status":"finished","state":"finished","result_text":"{result}"}}"#);
    let shown = tokio::join!(client.send(&request), answer(&listener, "200 OK", &body)).0.unwrap();
    let Progress::Finished { end, .. } = shown.progress else { panic!("{shown:?}") };
    assert_eq!(end, Ok(result.as_bytes().into()));
}

/// Writes the certificate of a new authority. Returns its file.
fn authority_in(directory: &std::path::Path) -> std::path::PathBuf {
    let mut authority = rcgen::CertificateParams::default();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = authority.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let file = directory.join("ca.pem");
    std::fs::write(&file, certificate.pem()).unwrap();
    file
}

#[tokio::test]
async fn an_answer_that_leaves_the_effect_open_is_unknown() {
    let unsure = r#"{"error":{"code":"unknown","message":"it may run"}}"#;
    let error = outcome_of("503 X\r\nhalfmoon-instance: 7a", unsure).await.unwrap_err();
    assert!(matches!(&error, Error::Unknown { id: Some(id), .. } if id == "7a"), "{error:?}");

    for (head, body) in [("504 X", "<html>"), ("502 X", r#"{"error":{}}"#), ("202 X", "<html>")] {
        let error = outcome_of(head, body).await.unwrap_err();
        assert!(matches!(error, Error::Unknown { .. }), "{head}: {error:?}");
    }
}

#[tokio::test]
async fn an_error_has_its_code_even_if_that_is_of_a_later_release() {
    let full = r#"{"error":{"code":"overloaded","message":"it is full","hint":"wait"}}"#;
    let error = outcome_of("429 X\r\nretry-after: 1", full).await.unwrap_err();
    assert_eq!(error.to_string(), "it is full (wait)");
    assert_eq!(error.code(), Some(&ErrorCode::Overloaded));
    let Error::Answered(reply) = error else { panic!("{error:?}") };
    assert_eq!((reply.status, reply.retry_after), (429, Some(Duration::from_secs(1))));

    let later = r#"{"error":{"code":"asleep","message":"m","until":3}}"#;
    let error = outcome_of("409 X", later).await.unwrap_err();
    assert_eq!(error.code(), Some(&ErrorCode::Other("asleep".to_owned())));
}

/// The client of Python runs the same cases.
#[tokio::test]
async fn refused_clients_pause_as_asked_and_do_not_come_back_together() {
    #[derive(serde::Deserialize)]
    struct Case {
        status: u16,
        retry_after: String,
        least_s: f64,
        most_s: f64,
    }
    let cases: Vec<Case> = serde_json::from_str(include_str!("pauses.json")).unwrap();
    for Case { status, retry_after, least_s, most_s } in cases {
        let head = format!("{status} X\r\nretry-after: {retry_after}");
        let of_engine = outcome_of(&head, r#"{"error":{"code":"overloaded"}}"#).await.unwrap_err();
        let (listener, address) = listen().await;
        let (client, request) = (Client::from(address), Request::invoke("f", ""));
        let of_proxy =
            tokio::join!(client.try_send(&request), answer_plainly(&listener, &head, ""));
        let (of_proxy, usual) = (of_proxy.0.unwrap_err(), Duration::from_millis(10));

        let is_as_asked = |pause: &Duration| (least_s..=most_s).contains(&pause.as_secs_f64());
        for pauses in
            [[usual; 10].map(|it| of_engine.pause(it)), [usual; 10].map(|it| of_proxy.pause(it))]
        {
            assert!(
                pauses.iter().all(is_as_asked) && pauses != [pauses[0]; 10],
                "{head}: {pauses:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_malformed_request_is_not_sent() {
    let (_listener, address) = listen().await;
    let client = Client::from(address);
    let errors = [
        client.send(&Request::invocation("")).await.unwrap_err(),
        client.send(&Request::invoke("", "")).await.unwrap_err(),
        client.send(&Request::invoke("f", "").key("a\nb")).await.unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, Error::NotSent(NotSent::Malformed(_))), "{error:?}");
    }
}

#[tokio::test]
async fn the_sizes_of_requests_that_only_rust_has_are_checked_before_any_connection() {
    let (_socket, address) = refusing();
    let client = Client::from(address);
    // Each request is as large as it may be, or has one more byte or object.
    for more in [0, 1] {
        let (key, zeros) = ("k".repeat(1024 + more), |len: usize| vec![0; len + more]);
        let one = |key: &str, value| Batch { objects: vec![Object { key: key.into(), value }] };
        let many = Batch { objects: vec![Object::default(); BATCH_MAX + more] };
        let scan = ScanQuery { prefix: Some(key.clone()), ..ScanQuery::default() };
        let deploy = Request::deploy(zeros(256 << 20), &DeployQuery::default());
        let (bad, large) = (ErrorCode::BadRequest, ErrorCode::TooLarge);
        let requests: [(Request<()>, _); _] = [
            (Request::get("t", key.as_bytes()).answer_as(), &bad),
            (Request::scan("t", &scan).answer_as(), &bad),
            (Request::write("t", &one(&key, None)).answer_as(), &bad),
            (Request::write("t", &many).keep_existing().answer_as(), &large),
            (Request::set_secret("s", zeros(64 << 10)).answer_as(), &large),
            (deploy.check().answer_as(), &large),
        ];
        for (request, code) in requests {
            let error = client.send(&request).await.unwrap_err();
            assert!(matches!(error, Error::NotSent(_)), "{error:?}");
            assert_eq!(error.code(), (more == 1).then_some(code), "{error}");
        }
    }
}

#[tokio::test]
async fn a_call_that_a_server_has_answered_is_never_not_sent() {
    // A proxy may have refused only the answer.
    let (listener, address) = listen().await;
    let (client, request) = (Client::from(address), Request::invoke("f", "").key("k"));
    let refuse = async move {
        let (stream, _) = accept(&listener).await;
        drop(listener);
        write_answer(stream, "403 Forbidden", "").await;
    };
    let error = tokio::join!(client.send(&request), refuse).0.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");

    let (listener, address) = listen().await;
    let client = Client::from(address);
    let refuse = async move {
        answer(&listener, "429 No", r#"{"error":{"code":"overloaded"}}"#).await;
    };
    let call = client.call_within("f", "k", "", Duration::from_secs(1));
    let error = tokio::join!(call, refuse).0.unwrap_err();
    assert_eq!(error.code(), Some(&ErrorCode::Overloaded), "{error:?}");
}

#[tokio::test]
async fn a_call_is_sent_with_its_key_until_it_has_ended() {
    let error = |code: &str| format!(r#"{{"error":{{"code":"{code}","message":""}}}}"#);
    let id = id_of("shop.f", "k");
    let running = ("202 Accepted", format!(r#"{{"id":"{id}","status":"running"}}"#));
    let (away, refused) = (("503 Away", error("unavailable")), ("403 No", error("forbidden")));
    for (answers, wanted) in [
        (
            vec![
                away.clone(),
                ("502 Proxy", String::new()),
                running.clone(),
                ("200 OK", "7".to_owned()),
            ],
            "Ok(b\"7\")",
        ),
        (vec![running.clone(), ("422 No", error("function_failed"))], "Err(Answered"),
        (vec![away, refused.clone()], "Err(Answered"),
        (vec![running, refused], "Err(Unknown"),
    ] {
        let (listener, address) = listen().await;
        let serve = async {
            for (head, body) in &answers {
                let head = format!("{head}\r\nhalfmoon-instance: {id}");
                let request = answer(&listener, &head, body).await;
                assert!(
                    request.contains("/shop.f/") && request.contains("idempotency-key: k"),
                    "{request}"
                );
            }
        };
        let client = Client::from(address).namespace("shop");
        let result = format!("{:?}", tokio::join!(client.call("f", "k", ""), serve).0);
        assert!(result.starts_with(wanted), "{answers:?}: {result}");
    }
}

/// Answers a request at whichever server gets it. Returns the number of that server.
async fn spread_to(client: &Client, servers: &[TcpListener; 2], key: &str) -> usize {
    let (request, head) = (Request::invoke("f", "").key(key), "200 OK\r\nhalfmoon-cursor: 7");
    let either = async {
        tokio::select! {
            _ = answer(&servers[0], head, "") => 0,
            _ = answer(&servers[1], head, "") => 1,
        }
    };
    tokio::join!(client.send(&request), either).1
}

#[tokio::test]
async fn only_a_client_that_spreads_uses_all_engines_and_a_key_keeps_its_engine() {
    let ((one, first), (other, second)) = (listen().await, listen().await);
    let (servers, plain) = ([one, other], client_of([first, second]));
    let mut counts = [0; 2];
    for key in (0..40).map(|number| format!("order-{number}")) {
        assert_eq!(spread_to(&plain, &servers, &key).await, 0);

        let [client, twin] = [(); 2].map(|()| client_of([first, second]).spread());
        let server = spread_to(&client, &servers, &key).await;
        assert_eq!(spread_to(&twin, &servers, &key).await, server);
        counts[server] += 1;
    }
    assert!(counts.iter().all(|count| *count >= 10), "{counts:?}");
}
