//! The client with HTTP/2. Each test plays the servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use hyper::http::response::Builder;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{JoinHandle, JoinSet};

use crate::{Client, Error, ErrorCode, Outcome, Request, header};

/// A request that has arrived.
struct Arrived {
    /// The number of its connection.
    link: usize,
    request: hyper::Request<RecvStream>,
    respond: SendResponse<Bytes>,
    /// Lets its connection send GOAWAY.
    send_away: Arc<Notify>,
}

impl Arrived {
    fn answer(self, status: u16, body: impl Into<Bytes>) -> usize {
        self.answer_with(hyper::Response::builder(), status, body)
    }

    fn answer_with(mut self, head: Builder, status: u16, body: impl Into<Bytes>) -> usize {
        let (id, body) = (self.request.headers()[header::REQUEST_ID].as_bytes(), body.into());
        let named = header::in_reply_to(id, status, body.len() as u64);
        let head = head.status(status).header(header::IN_REPLY_TO, named);
        let mut stream = self.respond.send_response(head.body(()).unwrap(), false).unwrap();
        stream.send_data(body, true).unwrap();
        self.link
    }

    async fn echo(mut self) -> usize {
        let (stream, mut body) = (self.request.body_mut(), Vec::new());
        while let Some(data) = stream.data().await.transpose().unwrap() {
            stream.flow_control().release_capacity(data.len()).unwrap();
            body.extend(data);
        }
        self.answer(200, body)
    }
}

async fn serve() -> (SocketAddr, UnboundedReceiver<Arrived>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, (sender, arrived)) = (listener.local_addr().unwrap(), unbounded_channel());
    tokio::spawn(async move {
        for link in 0..usize::MAX {
            let (socket, sender) = (listener.accept().await.unwrap().0, sender.clone());
            socket.set_nodelay(true).unwrap();
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(socket).await.unwrap();
                let send_away = Arc::new(Notify::new());
                loop {
                    let next = tokio::select! {
                        next = connection.accept() => next,
                        () = send_away.notified() => {
                            connection.graceful_shutdown();
                            continue;
                        }
                    };
                    let Some(Ok((request, respond))) = next else { return };
                    let send_away = Arc::clone(&send_away);
                    sender.send(Arrived { link, request, respond, send_away }).ok();
                }
            });
        }
    });
    (address, arrived)
}

fn client_of(addresses: &[SocketAddr]) -> Arc<Client> {
    Arc::new(Client::of_servers(addresses.iter().copied().map(Into::into)).multiplex())
}

/// Sends a call without a key.
fn send(client: &Arc<Client>) -> JoinHandle<Result<Outcome, Error>> {
    let client = Arc::clone(client);
    tokio::spawn(async move { client.send(&Request::invoke("f", "")).await })
}

#[tokio::test]
async fn many_calls_share_one_connection_and_each_gets_its_own_answer() {
    let (address, mut arrived) = serve().await;
    let client = client_of(&[address]);
    let calls = JoinSet::from_iter((0..50).map(|number: usize| {
        let (client, key) = (Arc::clone(&client), number.to_string());
        let input = key.repeat(if number == 49 { 3 << 20 } else { 1 });
        async move { assert!(client.call("f", &key, input.clone()).await.unwrap() == input) }
    }));

    let mut all = Vec::new();
    while all.len() < calls.len() {
        all.push(arrived.recv().await.unwrap());
    }
    let uri = all[0].request.uri().to_string();
    assert_eq!(uri, format!("http://{address}/v1/functions/f/keys/30/invoke"));
    let links = JoinSet::from_iter(all.into_iter().rev().map(Arrived::echo)).join_all().await;
    assert_eq!(links, [0; 50]);
    calls.join_all().await;
}

#[tokio::test]
async fn each_reset_is_unknown_and_only_a_refusal_keeps_the_connection() {
    let (address, mut arrived) = serve().await;
    let client = client_of(&[address]);
    // This call keeps the first connection from being idle.
    let _long = (send(&client), arrived.recv().await.unwrap());
    let reasons = [Reason::REFUSED_STREAM, Reason::CANCEL, Reason::NO_ERROR];
    for (reason, link) in reasons.into_iter().zip([0, 0, 1]) {
        let (sent, mut request) = (send(&client), arrived.recv().await.unwrap());
        request.respond.send_reset(reason);
        let error = sent.await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Unknown { .. }), "{reason}: {error:?}");
        assert!(request.link == link && arrived.is_empty(), "{reason}");
    }
}

#[tokio::test]
async fn a_connection_to_a_proxy_gets_no_more_requests_than_nginx_takes() {
    let (address, mut arrived) = serve().await;
    let client = client_of(&[address]);
    // This call keeps the first connection from being idle.
    let _long = (send(&client), arrived.recv().await.unwrap());
    for number in 2..=1001 {
        let (sent, head) = (send(&client), hyper::Response::builder().header("server", "nginx"));
        let link = arrived.recv().await.unwrap().answer_with(head, 200, "");
        assert_eq!(link, usize::from(number > 1000), "request {number}");
        sent.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn after_a_503_or_goaway_a_connection_finishes_its_calls_and_gets_no_others() {
    let (address, mut arrived) = serve().await;
    let client = client_of(&[address]);
    let (first, kept) = (send(&client), arrived.recv().await.unwrap());
    let refused = send(&client);
    arrived.recv().await.unwrap().answer(503, r#"{"error":{"code":"unavailable"}}"#);
    assert_eq!(refused.await.unwrap().unwrap_err().code(), Some(&ErrorCode::Unavailable));

    let (second, last) = (send(&client), arrived.recv().await.unwrap());
    last.send_away.notify_one();
    // A request may overtake GOAWAY, or cross it. A call with a key does not fail.
    loop {
        let caller = Arc::clone(&client);
        let sent = tokio::spawn(async move { caller.call("f", "k", "").await });
        let link = arrived.recv().await.unwrap().echo().await;
        sent.await.unwrap().unwrap();
        if link == 2 {
            break;
        }
    }
    assert_eq!([kept.echo().await, last.echo().await], [0, 1]);
    assert!(first.await.unwrap().is_ok() && second.await.unwrap().is_ok());
}

#[tokio::test]
async fn after_a_silence_a_busy_connection_is_kept_and_an_idle_one_is_replaced() {
    let (address, mut arrived) = serve().await;
    let client = client_of(&[address]);
    let mut long = Some((send(&client), arrived.recv().await.unwrap()));
    for link in [0, 1] {
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let sent = send(&client);
        assert_eq!(arrived.recv().await.unwrap().echo().await, link);
        sent.await.unwrap().unwrap();
        if let Some((sent, request)) = long.take() {
            request.echo().await;
            sent.await.unwrap().unwrap();
        }
    }
}

#[tokio::test]
async fn all_calls_wait_for_one_ping_of_an_engine_that_hangs_and_then_go_to_the_next() {
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, mut arrived) = serve().await;
    let client = client_of(&[hanging.local_addr().unwrap(), address]);
    let sent = [(); 5].map(|()| send(&client));
    for _ in &sent {
        arrived.recv().await.unwrap().echo().await;
    }

    hanging.set_nonblocking(true).unwrap();
    assert_eq!(hanging.incoming().map_while(Result::ok).count(), 1);
}
