//! Connections: slow clients, limits, and the end of the gateway.

use std::assert_matches;

use halfmoon_host::budget::Account;
use halfmoon_wire::FunctionName;

use super::*;

#[test]
fn a_client_that_is_slow_to_send_its_headers_is_dropped_and_an_idle_one_is_not() {
    let fixture = echo(Limits { head: Duration::from_millis(1), ..Limits::default() });
    let mut idle = fixture.connect();
    let mut slow = fixture.connect();
    slow.write_all(b"POST /v1/func").unwrap();
    let mut answer = Vec::new();
    slow.read_to_end(&mut answer).unwrap();
    assert!(answer.is_empty());

    for _ in 0..2 {
        idle.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").unwrap();
        let mut answer = [0; 4096];
        let len = idle.read(&mut answer).unwrap();
        assert!(answer[..len].starts_with(b"HTTP/1.1 200"));
    }
}

#[test]
fn the_connection_that_is_idle_for_longest_makes_room() {
    let fixture = echo(Limits { connections: 2, ..Limits::default() });
    let (mut oldest, mut newest) = (fixture.connect(), fixture.connect());
    // The gateway may begin to serve the two in any order. A request on each decides which is idle first.
    for connection in [&mut oldest, &mut newest] {
        connection.write_all(&request_head("POST", INVOKE, "", 0).into_bytes()).unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            connection.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
    }

    assert_eq!(fixture.send("POST", INVOKE, "", "in").body, "in");
    oldest.read_to_end(&mut Vec::new()).unwrap();
    newest.write_all(&request("POST", INVOKE, "", "")).unwrap();
    assert_eq!(Answer::read(&mut newest).status, 200);
}

#[test]
fn a_body_that_finds_no_memory_is_refused_and_may_be_sent_again() {
    let memory = Budget::new(16);
    let fixture = Fixture::start(
        Setup { memory: Some(Arc::clone(&memory)), ..Setup::default() },
        |command| {
            let Command::Invoke(invoke, reply) = command else { panic!("{command:?}") };
            reply.send(ended(Ended::Returned(invoke.input.into()))).unwrap();
        },
    );

    let of_function = memory.charge(Account::of(&FunctionName::recorded("travel.search")), 11);
    assert_eq!(fixture.send("POST", "/v1/functions/other/invoke", "", "0123").status, 200);
    let of_operator = memory.charge(Account::OPERATOR, 5);
    let chunked = format!(
        "POST {INVOKE} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n\
         a\r\n0123456789\r\n0\r\n\r\n"
    );
    for refused in [
        fixture.send("POST", INVOKE, "", "0123456789"),
        Answer::parse(&fixture.send_raw(chunked.as_bytes())),
        fixture.send("POST", "/v1/deploy", "", "\x7fELF code"),
    ] {
        assert_eq!((refused.status, refused.code().as_str()), (429, "overloaded"));
        assert!(refused.head.contains("retry-after"), "{}", refused.head);
        assert!(refused.body.contains("memory"), "{}", refused.body);
    }

    drop((of_function, of_operator));
    assert_eq!(fixture.send("POST", INVOKE, "", "0123456789").status, 200);
}

#[test]
fn neither_waiting_nor_slow_clients_take_all_connections() {
    let (note_begun, begun) = mpsc::channel();
    let limits = Limits { connections: 8, head: Duration::from_hours(1), ..Limits::default() };
    let fixture = Fixture::with_limits(limits, move |command| {
        let Command::Invoke(invoke, reply) = command else { panic!("{command:?}") };
        match invoke.function.name() {
            "search" => note_begun.send(reply).unwrap(),
            _ => reply.send(Invoked::Accepted).unwrap(),
        }
    });
    let begin = |bytes: &[u8]| {
        let mut stream = fixture.connect();
        stream.write_all(bytes).unwrap();
        stream
    };

    let waiting =
        [(); 4].map(|()| (begin(&request("POST", INVOKE, "", "")), begun.recv().unwrap()));
    let refused = fixture.send("POST", INVOKE, "", "");
    assert!(refused.status == 429 && refused.body.contains("4 clients wait"), "{}", refused.body);
    assert_eq!(fixture.send("POST", "/v1/functions/other/start", "", "").status, 202);

    let _slow = [(); 4].map(|()| begin(b"POST /v1/func"));
    assert_eq!(fixture.send("GET", "/readyz", "", "").status, 200);
    assert!(waiting.iter().all(|(_, reply)| !reply.is_closed()));
}

#[test]
fn a_client_that_has_closed_its_sending_side_is_answered() {
    let (let_end, may_end) = mpsc::channel();
    let limits = Limits { check_every: Duration::from_millis(1), ..Limits::default() };
    let fixture = Fixture::with_limits(limits, move |command| {
        let Command::Invoke(invoke, reply) = command else { panic!("{command:?}") };
        may_end.recv().unwrap();
        reply.send(ended(Ended::Returned(invoke.input.into()))).unwrap();
    });

    for is_slow in [false, true] {
        let mut stream = fixture.connect();
        stream.write_all(format!("{}in", request_head("POST", INVOKE, "", 2)).as_bytes()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();

        let mut answer = String::new();
        if is_slow {
            // The gateway sends the first byte early, to see whether the client is still there.
            let mut first_byte = [0];
            stream.read_exact(&mut first_byte).unwrap();
            answer.push(char::from(first_byte[0]));
        }
        let_end.send(()).unwrap();
        stream.read_to_string(&mut answer).unwrap();
        let answer = Answer::parse(&answer);
        assert_eq!((answer.status, answer.body.as_str()), (200, "in"));
    }
}

#[test]
fn the_gateway_stops_waiting_for_an_answer_when_its_client_has_gone() {
    let limits = Limits { check_every: Duration::from_millis(1), ..Limits::default() };
    let (note_closed, closed) = mpsc::channel();
    let fixture = Fixture::with_limits(limits, move |command| {
        let Command::Invoke(_, mut reply) = command else { panic!("{command:?}") };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(reply.closed());
        note_closed.send(()).unwrap();
    });

    let mut stream = fixture.connect();
    let ten_minutes = "halfmoon-deadline-ms: 600000\r\n";
    stream.write_all(request_head("POST", INVOKE, ten_minutes, 0).as_bytes()).unwrap();
    drop(stream);
    closed.recv().unwrap();
}

#[test]
fn a_client_that_is_refused_while_it_is_still_sending_gets_the_answer() {
    let fixture = echo(Limits::default());
    // This is more than an input may have.
    let body = vec![b'x'; 9 * 1024 * 1024];
    for (method, path, headers, status) in [
        ("POST", INVOKE, "", 413),
        ("POST", INVOKE, "halfmoon-cursor: x\r\n", 400),
        ("POST", "/v1/functions/a.b.c/invoke", "", 400),
        ("POST", "/nothing", "", 404),
        ("PUT", INVOKE, "", 405),
        ("POST", "/v1/deploy?namespace=%ff&namespace=b", "", 400),
    ] {
        let mut stream = fixture.connect();
        stream.write_all(request_head(method, path, headers, body.len()).as_bytes()).unwrap();
        stream.write_all(&body).unwrap_or_else(|error| panic!("{method} {path}: {error}"));
        let answer = Answer::read(&mut stream);
        assert_eq!(answer.status, status, "{method} {path}: {}", answer.body);
        assert!(answer.head.contains("connection: close"), "{}", answer.head);
    }
}

#[test]
fn a_request_that_is_still_arriving_when_the_gateway_stops_is_answered() {
    let mut fixture = echo(Limits::default());
    let mut stream = fixture.connect();
    let head = request_head("POST", INVOKE, "expect: 100-continue\r\n", 9);
    stream.write_all(head.as_bytes()).unwrap();
    // This shows that the gateway has begun to read the body.
    let mut go_on = [0; 25];
    stream.read_exact(&mut go_on).unwrap();
    assert_eq!(&go_on, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"half").unwrap();

    fixture.gateway.take().unwrap().stop(Duration::from_mins(1));
    let answer = Answer::read(&mut stream);
    assert_eq!((answer.status, answer.code().as_str()), (503, "unavailable"));
}

#[test]
fn a_gateway_that_drains_closes_each_connection_after_its_answer() {
    let fixture = echo(Limits::default());
    fixture.gateway.as_ref().unwrap().drain();
    let request = request_head("POST", INVOKE, "", 0);
    let answer = Answer::parse(&fixture.send_raw(request.as_bytes()));
    assert_eq!(answer.status, 200);
    assert!(answer.head.contains("connection: close"), "{}", answer.head);
}

#[test]
fn a_stopped_engine_answers_that_it_is_stopping() {
    // The main thread drops each command without an answer, as it does at its end.
    let fixture = Fixture::new(drop);
    assert_eq!(fixture.send("POST", INVOKE, "", "").code(), "unknown", "the call may have begun");
    assert_eq!(fixture.send("GET", "/v1/status", "", "").code(), "unavailable");
}

#[test]
fn a_gateway_that_stops_closes_idle_connections() {
    let mut fixture = echo(Limits::default());
    let mut stream = fixture.connect();
    stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 200");

    fixture.gateway.take().unwrap().stop(Duration::from_mins(1));
    stream.read_to_end(&mut Vec::new()).unwrap();
}

#[test]
fn a_port_in_use_is_named_as_the_reason() {
    let fixture = Fixture::new(drop);
    let directory = tempfile::tempdir().unwrap();
    let context = context(Commands::new(|| {}), directory.path());
    let error = Gateway::start(fixture.addresses(), context).unwrap_err();
    assert_matches!(error, GatewayError::InUse { .. }, "{error}");
}
