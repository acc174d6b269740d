//! Calls and their answers, deployments, and questions about the engine.

use std::assert_matches;

use halfmoon_api::functions::Functions;
use halfmoon_api::status::Status;
use halfmoon_api::tables::Tables;
use halfmoon_registry::Changes;
use halfmoon_roots::command::{Release, Released};

use super::*;

#[test]
fn a_result_comes_back_with_its_id_cursor_and_counts_of_appends() {
    let (fixture, invocations) =
        answer_invocations(|_| ended(Ended::Returned(br#"{"rooms":3}"#.to_vec().into())));
    let headers = "halfmoon-consistency: linearizable\r\nhalfmoon-cursor: 17\r\n";
    let answer = fixture.send("POST", INVOKE, headers, "input");
    assert_eq!((answer.status, answer.body.as_str()), (200, r#"{"rooms":3}"#));

    let invoke = invocations.recv().unwrap();
    assert_eq!(invoke.function.to_string(), "travel.search");
    assert_eq!(invoke.input, b"input");
    assert_eq!((invoke.consistency, invoke.cursor), (Consistency::Linearizable, SeqNum(17)));
    assert!(!invoke.keyed && invoke.wait == Wait::Result);

    for header in [
        "content-type: application/json",
        "halfmoon-cursor: 42",
        "halfmoon-appends: 3",
        "halfmoon-appends-by-kind: init=1,steps=2,fences=0,finish=0",
        &format!("halfmoon-instance: {}", invoke.id),
    ] {
        assert!(answer.head.contains(header), "{header} in {}", answer.head);
    }
}

#[test]
fn the_stages_come_back_only_on_request() {
    let (fixture, _invocations) = answer_invocations(|_| ended(Ended::Returned(Vec::new().into())));
    for (value, status, has_stages) in [("True", 200, true), ("0", 200, false), ("all", 400, false)]
    {
        let answer = fixture.send("POST", INVOKE, &format!("halfmoon-timing: {value}\r\n"), "");
        let found = (answer.status, answer.head.contains("server-timing: http;dur="));
        assert_eq!(found, (status, has_stages), "{}", answer.head);
    }
    assert!(!fixture.send("POST", INVOKE, "", "").head.contains("server-timing"));
}

#[test]
fn calls_have_the_same_id_if_they_have_the_same_function_and_key() {
    let (fixture, invocations) = answer_invocations(|_| ended(Ended::Returned(vec![0xff].into())));
    let call = |path, headers| {
        assert_eq!(fixture.send("POST", path, headers, "").status, 200);
        invocations.recv().unwrap()
    };
    let with_key = call(INVOKE, "idempotency-key: a\r\n");
    assert!(with_key.keyed);
    assert_eq!(call(INVOKE, "idempotency-key: a\r\n").id, with_key.id);
    assert_ne!(call(INVOKE, "idempotency-key: b\r\n").id, with_key.id);

    let other_function = call("/v1/functions/search/invoke", "idempotency-key: a\r\n");
    assert_ne!(other_function.id, with_key.id);
    let full_name = call("/v1/functions/default.search/invoke", "idempotency-key: a\r\n");
    assert_eq!(full_name.id, other_function.id);

    let without_key = call(INVOKE, "");
    assert!(!without_key.keyed);
    assert_ne!(call(INVOKE, "").id, without_key.id);
}

#[test]
fn a_key_is_the_same_with_and_without_quotes() {
    let (fixture, invocations) = answer_invocations(|_| ended(Ended::Returned(Bytes::new())));
    let id = |key: &str| {
        let answer = fixture.send("POST", INVOKE, &format!("idempotency-key: {key}\r\n"), "");
        assert_eq!(answer.status, 200, "{key}: {}", answer.body);
        invocations.recv().unwrap().id
    };
    let plain = id("k1");
    for same in ["\"k1\"", "  \"k1\"  ", "\"k1\";v=1", "\"k1\" ; v", "k1\r\nIDEMPOTENCY-KEY: k1"] {
        assert_eq!(id(same), plain, "{same}");
    }
    assert_eq!(id(r#""a\"b\\c""#), id(r#"a"b\c"#));

    for other in ["\"k1", "k1\"", "\"k1\"x", "K1", "\"k 1\""] {
        assert_ne!(id(other), plain, "{other}");
    }

    for (refused, why) in [("\"\"", "0 bytes"), ("k1\r\nidempotency-key: k2", "twice")] {
        let headers = format!("idempotency-key: {refused}\r\n");
        let answer = fixture.send("POST", INVOKE, &headers, "");
        assert_eq!(answer.code(), "bad_request");
        assert!(answer.body.contains(why), "{}", answer.body);
    }
}

#[test]
fn a_call_that_the_log_has_under_the_quoted_key_is_answered() {
    // The log has the call under the id that is derived from the key with its quotes. `invoke.known_ids`
    // lists the ids of all forms of a key, so the engine finds that call.
    let quoted = halfmoon_protocol::ids::root("travel.search", b"\"k1\"");
    let (fixture, _invocations) = answer_invocations(move |invoke| {
        if invoke.known_ids.contains(&quoted) {
            let known = Invoke { id: quoted, known_ids: vec![], ..invoke.clone() };
            return Invoked::KnownAs(Box::new(known));
        }
        ended(Ended::Returned(invoke.id.to_string().into()))
    });
    let answer = fixture.send("POST", INVOKE, "idempotency-key: \"k1\"\r\n", "in");
    assert_eq!((answer.status, answer.body), (200, quoted.to_string()));
    assert!(answer.head.contains(&format!("halfmoon-instance: {quoted}")), "{}", answer.head);
}

#[test]
fn every_outcome_without_a_result_has_its_status_and_code() {
    let answers = [
        (ended(Ended::Failed("no room".into())), 422, "function_failed"),
        (ended(Ended::Cancelled), 409, "cancelled"),
        (Invoked::BeyondTail { cursor: SeqNum(9), tail: SeqNum(8) }, 400, "bad_request"),
        (Invoked::KeyReused, 422, "key_reused"),
        (Invoked::Parked { error: "it crashed".into() }, 500, "parked"),
        (Invoked::GaveUp { error: "it crashed".into() }, 503, "gave_up"),
        (Invoked::Unknown(vec!["search".into()]), 404, "unknown_function"),
        (Invoked::Overloaded("4096 wait".into()), 429, "overloaded"),
        (Invoked::Unavailable("no sequencer".into()), 503, "unavailable"),
    ];
    for (outcome, status, code) in answers {
        let (fixture, _invocations) = answer_invocations(move |_| outcome.clone());
        let answer = fixture.send("POST", INVOKE, "", "");
        assert_eq!((answer.status, answer.code().as_str()), (status, code));
        assert!(answer.head.contains("halfmoon-instance: "), "{}", answer.head);
        assert_eq!(answer.head.contains("retry-after: 1"), [429, 503].contains(&status));
        let hint = answer.json()["error"]["hint"].as_str().unwrap_or_default().to_owned();
        assert_eq!(hint.contains("did you mean search?"), status == 404);
    }
}

#[test]
fn the_location_of_a_call_has_the_prefix_of_a_proxy_but_never_another_host() {
    let (fixture, _invocations) = answer_invocations(|_| Invoked::Accepted);
    for (prefix, expected) in
        [("/a/b/", "/a/b"), ("/", ""), ("//host", ""), ("/\\host", ""), ("a", "")]
    {
        let header = format!("x-forwarded-prefix: {prefix}\r\n");
        let head = fixture.send("POST", "/v1/functions/f/start", &header, "").head;
        assert!(head.contains(&format!("location: {expected}/v1/invocations/")), "{head}");
    }
}

#[test]
fn a_client_whose_deadline_passes_gets_the_id_of_its_call_once_that_is_sure_to_run() {
    // The call is never answered, and keeping its command keeps its reply channel open.
    let (mut calls, mut answers) = (Vec::new(), vec![Invoked::not_taken(), Invoked::Accepted]);
    let (sender, ids) = mpsc::channel();
    let fixture = Fixture::new(move |command| {
        let Command::Keep(id, reply) = command else { return calls.push(command) };
        assert_matches!(calls.last(), Some(Command::Invoke(invoke, _)) if invoke.id == id);
        sender.send(id).unwrap();
        reply.send(answers.pop().unwrap()).unwrap();
    });
    let answer = fixture.send("POST", INVOKE, "halfmoon-deadline-ms: 1\r\n", "");
    let id = ids.recv().unwrap();
    assert_eq!(answer.status, 202);
    assert_eq!(answer.json()["id"], id.to_string());
    assert!(answer.head.contains(&format!("location: /v1/invocations/{id}")), "{}", answer.head);

    let answer = fixture.send("POST", INVOKE, "halfmoon-deadline-ms: 1\r\n", "");
    assert_eq!((answer.status, answer.code().as_str()), (503, "unknown"));
}

#[test]
fn a_start_is_accepted_with_an_id() {
    let (fixture, invocations) = answer_invocations(|_| Invoked::Accepted);
    let answer = fixture.send("POST", "/v1/functions/order/start", "", "{}");
    assert_eq!((answer.status, &answer.json()["status"]), (202, &json!("accepted")));
    assert_eq!(invocations.recv().unwrap().wait, Wait::Accepted);
}

#[test]
fn a_start_that_is_not_in_the_log_yet_is_answered_as_unknown() {
    let (fixture, _invocations) = answer_invocations(|_| Invoked::Running);
    let answer = fixture.send("POST", "/v1/functions/f/start", "idempotency-key: k\r\n", "");
    assert_eq!((answer.status, answer.code().as_str()), (503, "unknown"));
    assert!(answer.head.contains("halfmoon-instance: "), "{}", answer.head);
    assert!(!answer.head.contains("retry-after"), "a second call may have a second effect");

    let answer = fixture.send("POST", INVOKE, "", "");
    assert_eq!(answer.status, 202, "a client that waits for a result can ask again");
}

#[test]
fn a_start_that_is_not_answered_in_time_is_unknown() {
    let mut kept = Vec::new();
    let fixture = Fixture::new(move |command| kept.push(command));
    let headers = "halfmoon-deadline-ms: 1\r\n";
    let answer = fixture.send("POST", "/v1/functions/f/start", headers, "");
    assert_eq!((answer.status, answer.code().as_str()), (503, "unknown"));
}

#[test]
fn a_binary_is_deployed_with_its_manifest() {
    let fixture = Fixture::new(|command| {
        let Command::Release(release, _, reply) = command else { panic!("{command:?}") };
        let Release::Deploy(binary) = *release else { panic!("{release:?}") };
        if binary.namespace == "full" {
            let refused = NotDone::Refused("the cluster is full".into());
            return reply.send(Err(refused)).unwrap();
        }
        let deploy = Deploy {
            auto: false,
            env: Default::default(),
            namespace: binary.namespace,
            version: binary.version,
            bytes: binary.binary.len() as u64,
            protocol: binary.protocol.unwrap_or_default(),
            reach: binary.reach,
            time_s: None,
            removes: Vec::new(),
            exact_limits: false,
            manifest: binary.manifest,
        };
        reply
            .send(Ok(Released { cursor: SeqNum(9), deploy, changes: Changes::default() }))
            .unwrap();
    });

    let answer = fixture.send("POST", "/v1/deploy?namespace=n&protocol=boki", "", "\x7fELF code");
    assert_eq!(answer.status, 200, "{}", answer.body);

    let json = answer.json();
    assert_eq!(
        json["version"],
        halfmoon_registry::manifest::Version::of(b"\x7fELF code").to_string()
    );
    assert_eq!((&json["functions"][0]["name"], &json["cursor"]), (&json!("hello"), &json!(9)));
    assert_eq!(json["protocol"], "boki");

    let refused = fixture.send("POST", "/v1/deploy?namespace=full", "", "\x7fELF code");
    assert_eq!((refused.status, refused.code().as_str()), (409, "deploy_refused"));

    for (len, status) in [(255, 200), (256, 400)] {
        let path = format!("/v1/deploy?program={}", "p".repeat(len));
        assert_eq!(fixture.send("POST", &path, "", "\x7fELF code").status, status);
    }
}

#[test]
fn a_change_that_may_have_been_made_is_unknown() {
    let fixture = Fixture::new(drop);
    for (path, body) in [("/v1/deploy", "\x7fELF code"), ("/v1/tables/t?protocol=auto", "")] {
        let answer = fixture.send("POST", path, "", body);
        assert_eq!((answer.status, answer.code().as_str()), (503, "unknown"), "{path}");
    }
}

/// Answers like engine 21, which has no functions and no tables.
fn show_documents(command: Command) {
    if let Command::ListFunctions(reply) = command {
        reply.send(Functions::default()).unwrap();
    } else if let Command::ListTables(reply) = command {
        reply.send(Tables::default()).unwrap();
    } else if let Command::Describe(reply) = command {
        reply.send(Status { node: 21, ..Status::default() }).unwrap();
    } else {
        panic!("{command:?}");
    }
}

#[test]
fn documents_metrics_and_health_are_shown() {
    let fixture = Fixture::new(show_documents);
    assert_eq!(fixture.send("GET", "/v1/functions", "", "").json(), json!({ "functions": [] }));
    assert_eq!(fixture.send("GET", "/v1/tables", "", "").json(), json!({ "tables": [] }));
    assert_eq!(fixture.send("GET", "/v1/status", "", "").json()["node"], 21);
    assert!(fixture.send("GET", "/metrics", "", "").body.contains("halfmoon_requests_total 0"));
    assert_eq!(fixture.send("GET", "/healthz", "", "").status, 200);
    assert_eq!(fixture.send("GET", "/readyz", "", "").status, 200);
}

#[test]
fn an_engine_that_has_not_seen_the_end_of_the_log_gives_no_lists() {
    let fixture = Fixture::start(Setup { is_starting: true, ..Setup::default() }, show_documents);
    for path in ["/v1/functions", "/v1/tables", "/v1/invocations"] {
        let reply = fixture.send("GET", path, "", "");
        assert_eq!(reply.status, 503, "{path}");
        assert!(reply.body.contains("has not seen the end of the log"), "{path}: {}", reply.body);
    }
    assert_eq!(fixture.send("GET", "/v1/status", "", "").status, 200);
}

#[test]
fn the_key_in_the_path_is_that_of_the_header() {
    let (fixture, invocations) = answer_invocations(|_| ended(Ended::Returned(Bytes::new())));
    let send =
        |rest: &str, headers| fixture.send("POST", &format!("/v1/functions/{rest}"), headers, "");
    let id = |rest, headers| {
        assert_eq!(send(rest, headers).status, 200, "{rest}");
        let invoke = invocations.recv().unwrap();
        invoke.keyed.then_some(invoke.id)
    };
    let header = "idempotency-key: a/ü\r\n";
    let of_header = id("keys/invoke", header);
    assert!(of_header.is_some());
    assert_eq!(id("keys/keys/612fc3bc/invoke", header), of_header);
    // A name with an escape goes through the router.
    for same in ["keys/keys/612FC3BC/start", "%6beys/keys/22612fc3bc22/invoke"] {
        assert_eq!(id(same, ""), of_header, "{same}");
    }
    assert_eq!(id("keys/invoke", ""), None);
    for (digits, headers) in [("6", ""), ("6x", ""), ("+6", ""), ("20", ""), ("62", header)] {
        assert_eq!(send(&format!("f/keys/{digits}/invoke"), headers).code(), "bad_request");
    }
}

#[test]
fn the_key_in_the_query_counts_if_the_header_is_missing() {
    let (fixture, invocations) = answer_invocations(|_| ended(Ended::Returned(Bytes::new())));
    let send =
        |query: &str, headers| fixture.send("POST", &format!("{INVOKE}?{query}"), headers, "");
    let id = |query, headers| {
        assert_eq!(send(query, headers).status, 200, "{query}");
        let invoke = invocations.recv().unwrap();
        invoke.keyed.then_some(invoke.id)
    };
    let of_header = id("idempotency_key=other", "idempotency-key: a b+ü\r\n");
    assert!(of_header.is_some());
    for same in [
        "idempotency_key=a+b%2B%C3%BC",
        "halfmoon-cursor=1&idempotency_key=%20%22a%20b%2B%C3%BC%22",
    ] {
        assert_eq!(id(same, ""), of_header, "{same}");
    }
    assert_eq!(id("", ""), None);
    for refused in ["", "%FF", "a&idempotency_key=b"] {
        assert_eq!(send(&format!("idempotency_key={refused}"), "").code(), "bad_request");
    }
}

#[test]
fn a_time_and_a_cursor_in_the_query_count_if_their_headers_are_missing() {
    let (fixture, invocations) = answer_invocations(|_| ended(Ended::Returned(Bytes::new())));
    let query = "halfmoon-start-at=1970-01-01T01%3A00%3A02%2B01%3A00&halfmoon-cursor=7";
    for (headers, cursor) in [("", 7), ("halfmoon-cursor: 8\r\n", 8)] {
        assert_eq!(fixture.send("POST", &format!("{INVOKE}?{query}"), headers, "").status, 200);
        let invoke = invocations.recv().unwrap();
        assert_eq!((invoke.start_at_ns, invoke.cursor.0), (Some(2_000_000_000), cursor));
    }
    for refused in ["consistency=strong", "cursor=%0A", "cursor=1&halfmoon-cursor=2"] {
        let reply = fixture.send("POST", &format!("{INVOKE}?halfmoon-{refused}"), "", "");
        assert_eq!(reply.code(), "bad_request", "{refused}");
    }
}

#[test]
fn a_call_with_a_key_is_unavailable_only_if_the_key_is_known_to_be_unused() {
    for (is_unused, code) in
        [(Some(true), "unavailable"), (Some(false), "unknown"), (None, "unknown")]
    {
        let fixture = Fixture::new(move |command| {
            if let Command::Invoke(_, reply) = command {
                reply.send(Invoked::Unavailable("it is stopping".into())).unwrap();
            } else if let (Command::IsKeyUnused(_, reply), Some(is_unused)) = (command, is_unused) {
                reply.send(is_unused).unwrap();
            }
        });
        assert_eq!(fixture.send("POST", INVOKE, "idempotency-key: a\r\n", "").code(), code);
        assert_eq!(fixture.send("POST", INVOKE, "", "").code(), "unavailable");
    }
}

#[test]
fn no_cache_may_keep_an_answer() {
    let (fixture, _invocations) = answer_invocations(|_| ended(Ended::Returned(Bytes::new())));
    for (method, path) in [("POST", INVOKE), ("GET", "/metrics"), ("GET", "/no"), ("OPTIONS", "*")]
    {
        let head = fixture.send(method, path, "", "").head;
        assert!(head.contains("cache-control: no-store"), "{path}: {head}");
    }
}
