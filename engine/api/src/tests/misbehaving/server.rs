//! A server that misbehaves as a case says.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};

use super::Answer;
use crate::client::id_of;

/// The path of a probe.
pub(super) const PROBE: &str = "*";
/// This many calls wait for each other, so that each has a connection of its own.
pub(super) const AT_ONCE: usize = 4;
/// This is longer than a client bears any silence of the server's system.
const LATE: Duration = Duration::from_secs(9);
/// The server shows no further pages. So a client that keeps coming back gets a final error.
const PAGES_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    /// An engine whose function returns its input. A proxy drops the ids of requests, and speaks no HTTP/2.
    Engine,
    /// The same, and the proxy hangs up on probes.
    Strict,
    /// The same, and the proxy never gets round to probes.
    Queuing,
    Refusing,
    /// It drops all packets.
    Silent,
    /// It accepts connections, and answers nothing.
    Hanging,
}

/// What an engine does to the connections that it has. If it moves, it does the same to new ones.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Trouble {
    #[serde(rename = "moves and shows a page")]
    MovesAndShowsPage,
    #[serde(rename = "moves and drops packets")]
    MovesAndDropsPackets,
    #[serde(rename = "moves and hangs")]
    MovesAndHangs,
    #[serde(rename = "closes")]
    Closes,
    #[serde(rename = "refuses")]
    Refuses,
    #[serde(rename = "repeats")]
    Repeats,
    #[serde(rename = "swallows requests")]
    SwallowsRequests,
    #[serde(rename = "drops packets")]
    DropsPackets,
    #[serde(rename = "answers late")]
    AnswersLate,
}

pub(super) struct Server {
    pub(super) address: SocketAddr,
    socket: Socket,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The answer to all requests, if the server is no engine.
    answer: Option<Answer>,
    trouble: Option<Trouble>,
    /// Each connection, with its last answer.
    connections: Vec<(TcpStream, String)>,
    /// The connections before this one get no answers.
    answers_from: usize,
    is_strict: bool,
    is_queuing: bool,
    refuses_key_paths: bool,
    /// The requests that have got the fixed answer.
    answered: Vec<Request>,
    /// The paths of the requests that no engine has answered.
    lost: Vec<String>,
    calls: usize,
    probes: usize,
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: String,
}

impl Server {
    pub(super) fn new(kind: Kind) -> Self {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let answers_from = if kind == Kind::Hanging { usize::MAX } else { 0 };
        let state = Arc::new(Mutex::new(State {
            answers_from,
            is_strict: kind == Kind::Strict,
            is_queuing: kind == Kind::Queuing,
            ..State::default()
        }));
        if kind == Kind::Silent {
            drop_packets(&socket);
        }
        if kind != Kind::Refusing {
            socket.listen(128).unwrap();
            let (listener, state) = (socket.try_clone().unwrap().into(), Arc::clone(&state));
            std::thread::spawn(move || accept(&listener, &state));
        }
        Self { address, socket, state }
    }

    pub(super) fn answering(answer: Answer) -> Self {
        let server = Self::new(Kind::Engine);
        server.state.lock().unwrap().answer = Some(answer);
        server
    }

    pub(super) fn answer_with(&self, head: &[impl ToString], body: &Value) {
        let (head, body) = (head.iter().map(ToString::to_string).collect(), body.to_string());
        self.state.lock().unwrap().answer = Some(Answer { head, body, ..Answer::default() });
    }

    /// A path with a key gets the refusal of a proxy in place of the fixed answer.
    pub(super) fn refuse_key_paths(&self) {
        self.state.lock().unwrap().refuses_key_paths = true;
    }

    pub(super) fn begin(&self, trouble: Trouble) {
        let mut state = self.state.lock().unwrap();
        state.trouble = Some(trouble);
        if matches!(trouble, Trouble::SwallowsRequests | Trouble::Refuses) {
            state.answers_from = state.connections.len();
        } else if trouble == Trouble::MovesAndHangs {
            state.answers_from = usize::MAX;
        } else if trouble == Trouble::MovesAndDropsPackets {
            drop_packets(&self.socket);
        }
        for (stream, last) in &mut state.connections {
            match trouble {
                // A connection that has begun with HTTP/2 is closed already.
                Trouble::Closes => drop(stream.shutdown(Shutdown::Both)),
                Trouble::Repeats => stream.write_all(last.as_bytes()).unwrap(),
                Trouble::DropsPackets | Trouble::MovesAndDropsPackets => {
                    drop_packets(&SockRef::from(&*stream));
                }
                Trouble::MovesAndShowsPage
                | Trouble::MovesAndHangs
                | Trouble::SwallowsRequests
                | Trouble::Refuses
                | Trouble::AnswersLate => {}
            }
        }
    }

    pub(super) fn lost(&self) -> Vec<String> {
        self.state.lock().unwrap().lost.clone()
    }

    pub(super) fn answered(&self) -> Vec<Request> {
        self.state.lock().unwrap().answered.clone()
    }

    pub(super) fn probes(&self) -> usize {
        self.state.lock().unwrap().probes
    }

    pub(super) fn calls(&self) -> usize {
        self.state.lock().unwrap().calls
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.socket.shutdown(Shutdown::Both).ok();
        for (stream, _) in &self.state.lock().unwrap().connections {
            stream.shutdown(Shutdown::Both).ok();
        }
    }
}

fn drop_packets(socket: &Socket) {
    // The filter has one instruction, which keeps no byte of a packet.
    socket.attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).unwrap();
}

fn accept(listener: &TcpListener, state: &Arc<Mutex<State>>) {
    let together = Arc::new(Barrier::new(AT_ONCE));
    while let Ok((stream, _)) = listener.accept() {
        stream.set_nodelay(true).unwrap();
        let connections = &mut state.lock().unwrap().connections;
        let number = connections.len();
        connections.push((stream.try_clone().unwrap(), String::new()));
        let (state, together) = (Arc::clone(state), Arc::clone(&together));
        std::thread::spawn(move || {
            serve(&stream, number, &state, &together).ok();
            stream.shutdown(Shutdown::Both).ok();
        });
    }
}

#[expect(clippy::unwrap_in_result, reason = "a lock fails only if the test has failed")]
fn serve(
    mut stream: &TcpStream,
    number: usize,
    shared: &Mutex<State>,
    together: &Barrier,
) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    while let Some(request) = read_request(&mut reader) {
        let (mut state, is_probe) = (shared.lock().unwrap(), request.path == PROBE);
        // The server hangs up on the preface of HTTP/2, unless it hangs.
        if request.method == "PRI" && state.answers_from == usize::MAX {
            state.lost.push(request.path);
            drop(state);
            return io::copy(&mut reader, &mut io::sink()).map(drop);
        } else if request.method == "PRI" {
            return Ok(());
        }
        state.probes += usize::from(is_probe);
        let answer = if let Some(answer) = &state.answer {
            let answer = match state.refuses_key_paths && request.path.contains("/keys/") {
                true => plain("404 No\r\nconnection: close", ""),
                false => fill(answer, &request),
            };
            state.answered.push(request);
            return stream.write_all(answer.as_bytes());
        } else if number < state.answers_from && state.trouble == Some(Trouble::Refuses) {
            state.lost.push(request.path);
            match state.lost.len() {
                ..=PAGES_MAX => plain("503 No", r#"{"error":{"code":"unavailable","hint":""}}"#),
                _ => plain("404 Not Found", r#"{"error":{"code":"no_such_path"}}"#),
            }
        } else if number < state.answers_from {
            state.lost.push(request.path);
            // A call that is lost fails the test, which need not wait for its timeout.
            if is_probe { continue } else { return Ok(()) }
        } else if is_probe && state.is_queuing {
            continue;
        } else if is_probe && state.is_strict {
            return Ok(());
        } else if is_probe {
            plain("200 OK", r#"{"status":"ready"}"#)
        } else if state.trouble == Some(Trouble::MovesAndShowsPage) {
            state.lost.push(request.path);
            match state.lost.len() {
                ..=PAGES_MAX => plain("200 OK", "<h1>We have moved</h1>"),
                _ => plain("404 Not Found", r#"{"error":{"code":"no_such_path"}}"#),
            }
        } else if !request.path.starts_with("/v1/functions/f/") {
            let head = format!("404 No\r\nhalfmoon-instance: {}", request.call());
            plain(&head, r#"{"error":{"code":"unknown_function"}}"#)
        } else {
            state.calls += 1;
            let is_late = state.trouble == Some(Trouble::AnswersLate);
            drop(state);
            if request.body.contains("together") {
                together.wait();
            } else if is_late {
                std::thread::sleep(LATE);
            }
            state = shared.lock().unwrap();
            let head = format!("200 OK\r\nhalfmoon-instance: {}", request.call());
            plain(&format!("{head}\r\nhalfmoon-cursor: 9"), &request.body)
        };
        stream.write_all(answer.as_bytes())?;
        state.connections[number].1 = answer;
    }
    Ok(())
}

impl Request {
    pub(super) fn function(&self) -> &str {
        self.path.split('/').nth(3).unwrap_or_default()
    }

    fn call(&self) -> String {
        id_of(self.function(), &self.headers["idempotency-key"])
    }
}

pub(super) fn read_request(reader: &mut BufReader<&TcpStream>) -> Option<Request> {
    let mut lines = reader.by_ref().lines().map_while(Result::ok);
    let first = lines.next()?;
    let mut words = first.split(' ').map(str::to_owned);
    let (method, path) = (words.next()?, words.next()?);
    let header =
        |line: String| line.split_once(": ").map(|(k, v)| (k.to_lowercase(), v.to_owned()));
    let headers: BTreeMap<_, _> = lines.map_while(header).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |len| len.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    Some(Request { method, path, headers, body: String::from_utf8(body).unwrap() })
}

pub(super) fn plain(head: &str, body: &str) -> String {
    format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn fill(Answer { head, framing, body, .. }: &Answer, request: &Request) -> String {
    let framing = framing.clone().unwrap_or_else(|| vec!["content-length: {length}".to_owned()]);
    let header = |name| request.headers.get(name).map_or("", String::as_str);
    let head = [head.as_slice(), &framing].concat().join("\r\n");
    format!("HTTP/1.1 {head}\r\nconnection: close\r\n\r\n{body}")
        .replace("{id}", header("halfmoon-request-id"))
        .replace("{key}", header("idempotency-key"))
        .replace("{length}", &body.len().to_string())
}
