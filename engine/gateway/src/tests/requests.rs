//! The forms in which clients write requests. Those that cannot be read are refused with a reason.

use super::*;

#[test]
fn malformed_requests_are_refused_before_the_main_thread_sees_them() {
    let fixture = Fixture::new(|command| panic!("{command:?}"));
    let long_key = format!("idempotency-key: {}\r\n", "k".repeat(300));
    for (path, headers, body, flaw) in [
        ("/v1/functions/a.b.c/invoke", "", "", "b.c"),
        ("/v1/functions/%00/invoke", "", "", ""),
        (INVOKE, "content-type: application/json\r\n", "{\"a\":", "not JSON"),
        (INVOKE, "halfmoon-deadline-ms: soon\r\n", "", "soon"),
        (INVOKE, "halfmoon-cursor: -1\r\n", "", "-1"),
        (INVOKE, "halfmoon-consistency: strict\r\n", "", "strict"),
        (INVOKE, "idempotency-key: \r\n", "", "idempotency-key"),
        (INVOKE, &long_key, "", "300"),
        ("/v1/invocations/xyz/resume", "", "", "xyz"),
        ("/v1/invocations/%FF/cancel", "", "", "UTF-8"),
        ("/v1/tables/%FF?protocol=auto", "", "", "UTF-8"),
        ("/v1/deploy?namespace=a/b", "", "\x7fELF", "a/b"),
        ("/v1/deploy?protocol=raft", "", "\x7fELF", "raft"),
        ("/v1/deploy", "", "#!/bin/sh", "ELF"),
        ("/v1/deploy", "", "\x7fELF mute", "5s"),
    ] {
        let answer = fixture.send("POST", path, headers, body);
        assert_eq!((answer.status, answer.code().as_str()), (400, "bad_request"), "{path}");
        assert!(answer.body.contains(flaw), "{flaw} in {}", answer.body);
    }

    assert_eq!(fixture.send("GET", "/nothing", "", "").code(), "no_such_path");
    assert_eq!(fixture.send("GET", INVOKE, "", "").code(), "wrong_method");

    let head = request_head("POST", INVOKE, "connection: close\r\n", 99_999_999);
    let answer = Answer::parse(&fixture.send_raw(head.as_bytes()));
    assert_eq!((answer.status, answer.code().as_str()), (413, "too_large"));
}

#[test]
fn malformed_http_does_not_harm_other_clients() {
    let (fixture, _invocations) =
        answer_invocations(|_| ended(Ended::Returned(b"fine".to_vec().into())));
    for nonsense in [
        &b"\x00\xff\x00\xff\r\n\r\n"[..],
        b"POST\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"POST /v1/functions/a/invoke HTTP/1.1\r\ncontent-length: -5\r\n\r\n",
        b"POST /v1/functions/a/invoke HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nZZ\r\n",
        &[b'a'; 100_000],
    ] {
        let answer = fixture.send_raw(nonsense);
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 4"), "{answer}");
    }

    // This client promises a body and goes away.
    let mut stream = fixture.connect();
    stream.write_all(b"POST /v1/functions/a/invoke HTTP/1.1\r\ncontent-length: 9\r\n\r\n").unwrap();
    drop(stream);
    assert_eq!(fixture.send("POST", INVOKE, "", "").body, "fine");
}

#[test]
fn a_body_is_only_checked_if_it_is_declared_as_one_json_text() {
    let fixture = echo(Limits::default());
    let json = "content-type: application/json\r\n";
    for (headers, body, input) in [
        // A byte order mark is removed, and no body is no error.
        (json, "\u{feff}{\"a\":1}", "{\"a\":1}"),
        (json, "", ""),
        (json, "\u{feff}", ""),
        (json, "[1]\n", "[1]\n"),
        ("CONTENT-TYPE: Application/JSON ; charset=\"UTF-8\"\r\n", "\"\u{e9}\"", "\"\u{e9}\""),
        ("content-type: application/json\r\ncontent-type: application/json\r\n", "1", "1"),
        // The function reads bodies of other types, whatever they contain.
        ("content-type: application/json\r\ncontent-type: text/plain\r\n", "{", "{"),
        ("content-type: application/json-seq\r\n", "\u{1e}1\n\u{1e}2\n", "\u{1e}1\n\u{1e}2\n"),
        ("content-type: application/jsonlines\r\n", "1\n2\n", "1\n2\n"),
        ("content-type: application/ld+json\r\n", "{\"@id\":1}", "{\"@id\":1}"),
        ("content-type:\r\n", "{", "{"),
        ("", "{", "{"),
    ] {
        let answer = fixture.send("POST", INVOKE, headers, body);
        assert_eq!((answer.status, answer.body.as_str()), (200, input), "{headers}{body}");
    }
}

#[test]
fn a_body_that_is_not_json_is_refused_with_the_reason() {
    let fixture = Fixture::new(|command| panic!("{command:?}"));
    let json = "content-type: application/json\r\n";
    let zipped = "content-type: application/json\r\ncontent-encoding: gzip\r\n";
    for (headers, body, status, why) in [
        (json, &b"{\"a\":"[..], 400, "line 1 column 5"),
        (json, b"\xff\xfe{\0}\0", 400, "UTF-16"),
        (json, b"{\0}\0", 400, "UTF-16"),
        (json, b"\0{\0}", 400, "UTF-16"),
        (json, b"\"caf\xe9\"", 400, "byte 5"),
        (zipped, b"\x1f\x8b\x08", 415, "gzip"),
    ] {
        let headers = format!("connection: close\r\n{headers}");
        let head = request_head("POST", INVOKE, &headers, body.len());
        let answer = Answer::parse(&fixture.send_raw(&[head.as_bytes(), body].concat()));
        assert_eq!(answer.status, status, "{}", answer.body);
        assert!(answer.body.contains(why), "{why} in {}", answer.body);
    }
}

#[test]
fn a_header_may_have_quotes_spaces_and_capitals() {
    let (fixture, invocations) = answer_invocations(|_| ended(Ended::Returned(Bytes::new())));
    for value in ["17", " 17 ", "+17", "\"17\"", "017", "17\r\nhalfmoon-cursor: 17"] {
        let headers =
            format!("Halfmoon-Cursor: {value}\r\nhalfmoon-consistency: \"Linearizable\"\r\n");
        let answer = fixture.send("POST", INVOKE, &headers, "");
        assert_eq!(answer.status, 200, "{value}: {}", answer.body);
        let invoke = invocations.recv().unwrap();
        assert_eq!((invoke.cursor, invoke.consistency), (SeqNum(17), Consistency::Linearizable));
    }

    for value in ["", "1.5", "5s", "5,000", "-1", "0x10", "1\r\nhalfmoon-deadline-ms: 2"] {
        let headers = format!("halfmoon-deadline-ms: {value}\r\n");
        let answer = fixture.send("POST", INVOKE, &headers, "");
        assert_eq!((answer.status, answer.code().as_str()), (400, "bad_request"), "{value}");
        assert!(answer.body.contains("halfmoon-deadline-ms"), "{}", answer.body);
    }

    let beyond_64_bits = "halfmoon-deadline-ms: 99999999999999999999999\r\n";
    assert_eq!(fixture.send("POST", INVOKE, beyond_64_bits, "").status, 200);
}

#[test]
fn surplus_slashes_in_a_path_are_ignored() {
    let (fixture, invocations) = answer_invocations(|_| ended(Ended::Returned(Bytes::new())));
    for path in [
        "/v1/functions/travel.search/invoke/",
        "//v1/functions/travel.search/invoke",
        "/v1/functions//travel.search/invoke//?halfmoon-cursor=1",
        "/v1/functions/travel%2Esearch/invoke",
        "http://x/v1/functions/travel.search/invoke/",
    ] {
        assert_eq!(fixture.send("POST", path, "", "").status, 200, "{path}");
        assert_eq!(invocations.recv().unwrap().function.to_string(), "travel.search");
    }
    assert_eq!(fixture.send("GET", "/healthz/", "", "").status, 200);
    assert_eq!(fixture.send("GET", "//", "", "").code(), "no_such_path");
}

#[test]
fn a_request_with_a_wrong_method_is_told_the_right_one() {
    let fixture = Fixture::new(|command| panic!("{command:?}"));
    for (method, path, allowed, why) in [
        ("GET", INVOKE, "post", "takes POST, not GET"),
        ("GET", INVOKE, "post", "-X POST"),
        ("post", INVOKE, "post", "capitals"),
        ("POST", "/v1/functions", "get,head", "takes GET or HEAD, not POST"),
    ] {
        let answer = fixture.send(method, path, "", "");
        assert_eq!((answer.status, answer.code().as_str()), (405, "wrong_method"));
        assert!(answer.body.contains(why), "{why} in {}", answer.body);
        assert!(answer.head.contains(&format!("allow: {allowed}")), "{}", answer.head);
    }
}

#[test]
fn each_answer_names_its_request_its_status_and_its_length() {
    let fixture = echo(Limits::default());
    let (id, long) = ("halfmoon-request-id: r1\r\nidempotency-key: k1\r\n", "7".repeat(1 << 20));
    for (method, path, headers, body, named) in [
        ("POST", INVOKE, id, "short", "r1"),
        ("POST", INVOKE, id, "", "r1"),
        ("POST", INVOKE, id, &long, "r1"),
        ("POST", "/v1/functions/a.b.c/invoke", id, "", "r1"),
        ("GET", INVOKE, id, "", "r1"),
        ("GET", "/nothing", id, "", "r1"),
        ("GET", "/metrics", id, "", "r1"),
        ("GET", "/v1/openapi.json", id, "", "r1"),
        ("POST", INVOKE, "idempotency-key: k1\r\n", "short", "k1"),
    ] {
        let Answer { status, head, body } = fixture.send(method, path, headers, body);
        let line = format!("halfmoon-in-reply-to: {named}; status={status}; length={}", body.len());
        assert!(head.lines().any(|given| given == line), "{path}: {line} in {head}");
    }

    for headers in [String::new(), format!("halfmoon-request-id: {}\r\n", "r".repeat(257))] {
        assert!(!fixture.send("POST", INVOKE, &headers, "").head.contains("in-reply-to"));
    }
}
