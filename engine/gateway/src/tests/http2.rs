//! HTTP/2: many calls on one connection, and the limits of streams.

use std::assert_matches;

use axum::http::{Request, Response};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use halfmoon_host::budget::{Account, LONG_BYTES};
use halfmoon_wire::FunctionName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::oneshot;

use super::*;

/// The preface, and a frame without settings.
const BEGINNING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A call that has reached the main thread.
struct Begun {
    input: Vec<u8>,
    reply: oneshot::Sender<Invoked>,
}

impl Begun {
    fn answer(self, result: impl Into<Bytes>) {
        self.reply.send(ended(Ended::Returned(result.into()))).unwrap();
    }
}

/// A gateway whose calls the test answers.
fn gateway(setup: Setup) -> (Fixture, UnboundedReceiver<Begun>) {
    let (sender, calls) = unbounded_channel();
    let fixture = Fixture::start(setup, move |command| {
        let Command::Invoke(invoke, reply) = command else { panic!("{command:?}") };
        sender.send(Begun { input: invoke.input, reply }).ok();
    });
    (fixture, calls)
}

fn with_limits(limits: Limits) -> (Fixture, UnboundedReceiver<Begun>) {
    gateway(Setup { limits, ..Setup::default() })
}

pub(super) struct Client {
    sender: SendRequest<Bytes>,
    connection: tokio::task::JoinHandle<Result<(), h2::Error>>,
}

impl Client {
    async fn connect(fixture: &Fixture) -> Self {
        Self::over(tokio::net::TcpStream::connect(fixture.addresses().http).await.unwrap()).await
    }

    /// Returns once the gateway's settings have come. One answer that is not read holds up no other.
    pub(super) async fn over(socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        let mut settings = h2::client::Builder::new();
        settings.initial_connection_window_size(1 << 20);
        let (sender, mut connection) = settings.handshake(socket).await.unwrap();
        let mut pings = connection.ping_pong().unwrap();
        let connection = tokio::spawn(connection);
        pings.ping(h2::Ping::opaque()).await.unwrap();
        Self { sender, connection }
    }

    /// Sends the head of a request.
    fn open(&self, method: &str, url: &str, headers: &[(&str, &str)]) -> Open {
        let url = if url.starts_with('/') { &format!("http://localhost{url}") } else { url };
        let request = Request::builder().method(method).uri(url);
        let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
        let sent = self.sender.clone().send_request(request.body(()).unwrap(), false);
        let (answer, body) = sent.unwrap();
        Open { answer, body }
    }

    pub(super) fn call(&self, input: impl Into<Bytes>) -> Open {
        self.open("POST", INVOKE, &[("halfmoon-deadline-ms", "600000")]).with(input)
    }

    /// Begins a body that gets no further. Returns once the gateway has read some of it.
    async fn begin_slow_body(&self) -> Open {
        let mut half = self.open("POST", "/v1/deploy", &[]);
        // This is the whole window of the stream.
        half.body.send_data(vec![0; 512 * 1024].into(), false).unwrap();
        half.body.reserve_capacity(1);
        std::future::poll_fn(|cx| half.body.poll_capacity(cx)).await.unwrap().unwrap();
        half
    }

    async fn status_of(&self, url: &str, headers: &[(&str, &str)]) -> u16 {
        self.open("GET", url, headers).with("").whole().await.unwrap().status
    }
}

/// A stream. Dropping it resets it.
pub(super) struct Open {
    answer: ResponseFuture,
    body: SendStream<Bytes>,
}

impl Open {
    fn with(mut self, body: impl Into<Bytes>) -> Self {
        self.body.send_data(body.into(), true).unwrap();
        self
    }

    fn with_half(mut self) -> Self {
        self.body.send_data("half".into(), false).unwrap();
        self
    }

    async fn until_reset(&mut self) -> Reason {
        std::future::poll_fn(|cx| self.body.poll_reset(cx)).await.unwrap()
    }

    pub(super) async fn whole(self) -> Result<Answer, h2::Error> {
        let response: Response<RecvStream> = self.answer.await?;
        let (head, mut stream) = response.into_parts();
        let mut body = Vec::new();
        while let Some(data) = stream.data().await.transpose()? {
            stream.flow_control().release_capacity(data.len())?;
            body.extend(data);
        }
        let body = String::from_utf8_lossy(&body).into_owned();
        Ok(Answer { status: head.status.as_u16(), head: format!("{:?}", head.headers), body })
    }
}

#[tokio::test]
async fn one_connection_has_many_calls_under_way_and_each_gets_its_own_answer() {
    let (fixture, mut calls) = with_limits(Limits { connections: 8192, ..Limits::default() });
    let client = Client::connect(&fixture).await;
    assert_eq!(client.sender.current_max_send_streams(), 1024);
    let input = |number: usize| number.to_string().repeat(if number == 7 { 3 << 20 } else { 1 });

    let open = Vec::from_iter((0..200).map(|number| client.call(input(number))));
    let mut begun = Vec::new();
    while begun.len() < open.len() {
        begun.push(calls.recv().await.unwrap());
    }
    for mut call in begun.into_iter().rev() {
        let input = std::mem::take(&mut call.input);
        call.answer(input);
    }
    for (number, open) in open.into_iter().enumerate() {
        let answer = open.whole().await.unwrap();
        assert!(answer.status == 200 && answer.body == input(number), "{number}: {}", answer.head);
    }

    let answer = client.open("HEAD", "/healthz", &[]).with("").whole().await.unwrap();
    assert_eq!((answer.status, answer.body.as_str()), (200, ""));
}

#[test]
fn a_preface_may_come_in_pieces_but_has_to_come_in_time() {
    let fixture = echo(Limits::default());
    let mut stream = fixture.connect();
    stream.write_all(&BEGINNING[..1]).unwrap();
    // The gateway serves connections in their order, so it has usually seen that byte after this.
    assert_eq!(fixture.send("GET", "/healthz", "", "").status, 200);
    stream.write_all(&BEGINNING[1..]).unwrap();
    let mut settings = [0; 4];
    stream.read_exact(&mut settings).unwrap();
    assert_eq!(settings[3], 4, "{settings:?}");

    let fixture = echo(Limits { head: Duration::from_millis(1), ..Limits::default() });
    assert_eq!(fixture.send_raw(&BEGINNING[..20]), "");
}

#[tokio::test]
async fn a_client_has_gone_if_it_resets_its_stream_or_closes_its_connection() {
    let (fixture, mut calls) = gateway(Setup::default());
    let client = Client::connect(&fixture).await;
    let (mut first, mut reset) = (client.call(""), calls.recv().await.unwrap());
    let (_second, mut other) = (client.call(""), calls.recv().await.unwrap());

    first.body.send_reset(Reason::CANCEL);
    reset.reply.closed().await;
    assert_eq!(client.status_of("/healthz", &[]).await, 200);
    assert!(!other.reply.is_closed());

    client.connection.abort();
    other.reply.closed().await;
}

#[tokio::test]
async fn a_body_that_is_reset_is_not_taken_for_a_whole_one() {
    let (fixture, mut calls) = gateway(Setup::default());
    let client = Client::connect(&fixture).await;
    for reason in [Reason::NO_ERROR, Reason::CANCEL] {
        let mut half = client.open("POST", INVOKE, &[]).with_half();
        assert_eq!(client.status_of("/healthz", &[]).await, 200);
        half.body.send_reset(reason);
        assert_eq!(client.status_of("/healthz", &[]).await, 200);
    }
    let _whole = client.call("whole");
    assert_eq!(calls.recv().await.unwrap().input, b"whole");
}

#[tokio::test]
async fn a_client_that_resets_too_many_streams_is_sent_away_and_keeps_its_other_calls() {
    let (fixture, mut calls) = with_limits(Limits { resets: 2, ..Limits::default() });
    let client = Client::connect(&fixture).await;
    for _ in 0..5 {
        assert_eq!(client.status_of("/nothing", &[]).await, 404, "an answer is no reset");
    }

    let (kept, begun) = (client.call(""), calls.recv().await.unwrap());
    let mut others = Vec::new();
    for _ in 0..3 {
        others.push((client.call(""), calls.recv().await.unwrap()));
    }
    for (open, mut begun) in others {
        drop(open);
        begun.reply.closed().await;
    }
    begun.answer("kept");
    assert_eq!(kept.whole().await.unwrap().body, "kept");
    client.connection.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_client_that_goes_on_resetting_loses_its_connection() {
    let (fixture, mut calls) = with_limits(Limits { resets: 2, ..Limits::default() });
    let client = Client::connect(&fixture).await;
    let (kept, _begun) = (client.call(""), calls.recv().await.unwrap());
    let mut others = Vec::new();
    for _ in 0..5 {
        others.push((client.call(""), calls.recv().await.unwrap()));
    }
    let (open, _begun): (Vec<_>, Vec<_>) = others.into_iter().unzip();
    drop(open);
    assert!(kept.whole().await.is_err());
}

#[tokio::test]
async fn a_refused_body_ends_only_its_stream() {
    let memory = Budget::new(1 << 20);
    let (fixture, _calls) =
        gateway(Setup { memory: Some(Arc::clone(&memory)), ..Setup::default() });
    let client = Client::connect(&fixture).await;
    let long = client.open("POST", INVOKE, &[("content-length", "9000000")]).with_half();
    assert_eq!(long.whole().await.unwrap().code(), "too_large");

    let _taken = memory.charge(Account::of(&FunctionName::recorded("travel.search")), 1 << 20);
    let refused = client.call(vec![0; 4 << 20]).whole().await.unwrap();
    assert!(refused.status == 429 && refused.body.contains("memory"), "{}", refused.body);

    let head = client.open("GET", "/healthz", &[("x", &"x".repeat(40_000))]).with("");
    assert!(head.whole().await.is_ok_and(|answer| answer.status == 431));
    assert_eq!(client.status_of("/healthz", &[]).await, 200);
}

#[tokio::test]
async fn a_client_that_is_refused_may_go_on_sending() {
    let fixture = echo(Limits::default());
    let client = Client::connect(&fixture).await;
    let Open { answer, mut body } = client.open("POST", "/nothing", &[]);
    // This is more than the windows, so the gateway has to read it.
    body.send_data(vec![0; 2 << 20].into(), false).unwrap();
    body.reserve_capacity(1);
    assert_eq!(answer.await.unwrap().status(), 404);
    let room = std::future::poll_fn(|cx| body.poll_capacity(cx)).await;
    assert_matches!(room, Some(Ok(_)));
}

#[tokio::test]
async fn waiting_streams_count_as_waiting_connections() {
    let (fixture, mut calls) = with_limits(Limits { connections: 8, ..Limits::default() });
    let client = Client::connect(&fixture).await;
    assert_eq!(client.sender.current_max_send_streams(), 4);
    let mut waiting = Vec::new();
    for _ in 0..4 {
        waiting.push((client.call(""), calls.recv().await.unwrap()));
    }

    let refused = Client::connect(&fixture).await.call("").whole().await.unwrap();
    assert!(refused.status == 429 && refused.body.contains("4 clients wait"), "{}", refused.body);
    assert_eq!(fixture.send("POST", INVOKE, "", "").status, 429);
}

#[tokio::test]
async fn without_a_place_a_stream_is_refused_and_slow_ones_make_room() {
    let (fixture, mut calls) = with_limits(Limits { connections: 4, ..Limits::default() });
    let [first, second, third] = [
        Client::connect(&fixture).await,
        Client::connect(&fixture).await,
        Client::connect(&fixture).await,
    ];
    let (waiting, begun) = (first.call(""), calls.recv().await.unwrap());
    let mut one = first.begin_slow_body().await;
    let (mut two, mut three) = (second.begin_slow_body().await, second.begin_slow_body().await);

    let mut refusals = 0;
    let ask = async {
        loop {
            if let Err(error) = third.open("GET", "/healthz", &[]).with("").whole().await {
                assert_eq!(error.reason(), Some(Reason::REFUSED_STREAM));
                refusals += 1;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let reason = tokio::select! {
        reason = one.until_reset() => reason,
        reason = two.until_reset() => reason,
        reason = three.until_reset() => reason,
        () = ask => unreachable!(),
    };
    assert!(reason == Reason::CANCEL && refusals > 0, "{reason:?}, {refusals}");
    begun.answer("kept");
    assert_eq!(waiting.whole().await.unwrap().body, "kept");
}

#[tokio::test]
async fn an_idle_or_slow_connection_makes_room_and_one_with_a_call_does_not() {
    let (fixture, mut calls) = with_limits(Limits { connections: 2, ..Limits::default() });
    let busy = Client::connect(&fixture).await;
    let (waiting, begun) = (busy.call(""), calls.recv().await.unwrap());
    let idle = Client::connect(&fixture).await;
    let slow = Client::connect(&fixture).await;
    drop(idle.connection.await.unwrap());

    let half = slow.begin_slow_body().await;
    let _last = Client::connect(&fixture).await;
    assert!(half.whole().await.is_err());

    begun.answer("kept");
    assert_eq!(waiting.whole().await.unwrap().body, "kept");
}

#[tokio::test]
async fn an_answer_that_is_not_taken_is_reset_and_frees_its_memory() {
    let memory = Budget::new(1 << 30);
    let limits = Limits { stall: Duration::from_secs(1), ..Limits::default() };
    let (fixture, mut calls) = with_limits(limits);
    let client = Client::connect(&fixture).await;
    let (waiting, begun) = (client.call(""), calls.recv().await.unwrap());

    let mut unread = client.call("");
    // This is just more than the window of the stream.
    let result = memory.count(Account::READERS, vec![0; LONG_BYTES + 1].into());
    calls.recv().await.unwrap().answer(result);
    assert_eq!(unread.until_reset().await, Reason::CANCEL);
    assert_eq!(memory.taken(), 0);

    begun.answer("kept");
    assert_eq!(waiting.whole().await.unwrap().body, "kept");
}

#[tokio::test]
async fn a_client_that_does_not_even_take_a_short_answer_loses_its_connection() {
    let fixture = echo(Limits { stall: Duration::from_millis(1), ..Limits::default() });
    let socket = tokio::net::TcpStream::connect(fixture.addresses().http).await.unwrap();
    let handshake = h2::client::Builder::new().initial_window_size(1).handshake(socket);
    let (sender, connection) = handshake.await.unwrap();
    let client = Client { sender, connection: tokio::spawn(connection) };
    let _unread = client.call("more than a byte");
    drop(client.connection.await.unwrap());
}

#[tokio::test]
async fn an_idle_connection_is_sent_away_and_one_with_a_call_is_not() {
    let idle = Duration::from_secs(2);
    let (fixture, mut calls) = with_limits(Limits { idle, ..Limits::default() });
    let busy = Client::connect(&fixture).await;
    let (waiting, begun) = (busy.call(""), calls.recv().await.unwrap());

    // This client does not confirm that it is sent away.
    let (socket, goaway) = (fixture.connect(), "\0\0\x08\x07\0\0\0\0\0");
    let silent = tokio::task::spawn_blocking(|| exchange(socket, BEGINNING));
    assert!(silent.await.unwrap().contains(goaway));

    assert_eq!(busy.status_of("/healthz", &[]).await, 200);
    begun.answer("kept");
    assert_eq!(waiting.whole().await.unwrap().body, "kept");
}

#[tokio::test]
async fn a_gateway_that_drains_sends_a_client_away_and_answers_its_open_calls() {
    let (fixture, mut calls) = gateway(Setup::default());
    let client = Client::connect(&fixture).await;
    let (waiting, begun) = (client.call(""), calls.recv().await.unwrap());
    fixture.gateway.as_ref().unwrap().drain();
    assert_eq!(client.status_of("/healthz", &[]).await, 200);

    begun.answer("kept");
    assert_eq!(waiting.whole().await.unwrap().body, "kept");
    client.connection.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_gateway_that_stops_answers_a_request_that_is_still_arriving_and_ends_idle_connections() {
    let mut fixture = echo(Limits::default());
    let (client, idle) = (Client::connect(&fixture).await, Client::connect(&fixture).await);
    let half = client.open("POST", INVOKE, &[]).with_half();
    assert_eq!(client.status_of("/healthz", &[]).await, 200);

    let gateway = fixture.gateway.take().unwrap();
    let stop = tokio::task::spawn_blocking(|| gateway.stop(Duration::from_hours(1)));
    assert_eq!(half.whole().await.unwrap().code(), "unavailable");
    idle.connection.await.unwrap().unwrap();
    stop.await.unwrap();
}

#[tokio::test]
async fn each_stream_of_another_user_is_refused() {
    let (fixture, _calls) = gateway(Setup { is_other_user: Some(|_| true), ..Setup::default() });
    let client = Client::connect(&fixture).await;
    assert_eq!(client.call("").whole().await.unwrap().code(), "forbidden");
    assert_eq!(client.status_of("/v1/access", &[]).await, 403);
}

#[tokio::test]
async fn the_guard_against_other_sites_takes_the_authority_for_the_host() {
    let fixture = echo(Limits::default());
    let client = Client::connect(&fixture).await;
    let language = ("accept-language", "en");
    for (authority, headers, status) in [
        ("localhost:1", &[language, ("origin", "http://localhost:1")][..], 200),
        ("localhost:1", &[language, ("host", "LOCALHOST:1")], 200),
        ("site.example", &[], 200),
        ("site.example", &[language], 403),
        ("site.example", &[language, ("host", "localhost")], 400),
        ("localhost:1", &[("origin", "http://site.example")], 403),
    ] {
        let url = format!("http://{authority}/v1/access");
        assert_eq!(client.status_of(&url, headers).await, status, "{authority} {headers:?}");
        let call = client.open("POST", &format!("http://{authority}{INVOKE}"), headers).with("");
        assert_eq!(call.whole().await.unwrap().status, status, "{authority} {headers:?}");
    }
}
