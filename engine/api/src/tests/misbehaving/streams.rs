//! A proxy with HTTP/2, and an engine behind it. It writes its frames itself, so it can break the rules of
//! HTTP/2. It reads no head: the body of a request says what the call does.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};

use serde::Deserialize;

use super::GIVE_UP_AFTER;

/// The input of a call that never ends. Any other call returns 4.
pub(super) const WAITS: &str = "\"held\"";

/// The types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
/// The flags of frames.
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

const PREFACE_BYTES: usize = 24;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const REFUSED_STREAM: u32 = 7;

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Case {
    pub(super) about: String,
    streams: u32,
    #[serde(default)]
    pub(super) waiting: usize,
    then: Option<Denial>,
    pub(super) is: String,
}

/// How the proxy says that it has not begun a request, which it has passed on.
#[derive(Clone, Copy, Deserialize)]
enum Denial {
    #[serde(rename = "refuses the stream")]
    RefusesStream,
    #[serde(rename = "goes away")]
    GoesAway,
}

pub(super) struct Proxy {
    pub(super) address: SocketAddr,
    passed_on: Arc<Count>,
}

type Count = (Mutex<usize>, Condvar);

impl Proxy {
    /// The threads end with the test's process.
    pub(super) fn start(&Case { streams, then, .. }: &Case) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, passed_on) = (listener.local_addr().unwrap(), Arc::<Count>::default());
        let count = Arc::clone(&passed_on);
        std::thread::spawn(move || {
            while let Ok((socket, _)) = listener.accept() {
                let count = Arc::clone(&count);
                std::thread::spawn(move || serve(socket, (streams, then), &count).ok());
            }
        });
        Self { address, passed_on }
    }

    /// Waits until the engine has had so many requests.
    pub(super) fn wait_for(&self, requests: usize, case: &Case) {
        let (count, changed) = &*self.passed_on;
        let is_short = |count: &mut usize| *count < requests;
        let count =
            *changed.wait_timeout_while(count.lock().unwrap(), GIVE_UP_AFTER, is_short).unwrap().0;
        assert_eq!(count, requests, "{}", case.about);
    }

    /// Checks what the last call of a case has come to, and that the engine has had it at most once.
    pub(super) fn check(&self, case: &Case, is: &str) {
        assert_eq!(is, case.is, "{}", case.about);
        self.wait_for(case.waiting + usize::from(is != "not sent"), case);
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = (payload.len() as u32).to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn result(stream: u32) -> Vec<u8> {
    let headers = [
        (":status", "200"),
        ("halfmoon-instance", "7a"),
        ("halfmoon-cursor", "9"),
        ("content-length", "1"),
    ];
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let head = headers.map(|(name, value)| [vec![0], text(name), text(value)].concat()).concat();
    [frame(HEADERS, END_HEADERS, stream, &head), frame(DATA, END_STREAM, stream, b"4")].concat()
}

#[expect(clippy::unwrap_in_result, reason = "a lock fails only if the test has failed")]
fn serve(
    mut socket: TcpStream,
    (streams, denial): (u32, Option<Denial>),
    (count, changed): &Count,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    socket.read_exact(&mut [0; PREFACE_BYTES])?;
    let limit = [&MAX_CONCURRENT_STREAMS.to_be_bytes()[..], &streams.to_be_bytes()].concat();
    socket.write_all(&frame(SETTINGS, 0, 0, &limit))?;

    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head)?;
        let [_, len_high, len_low, kind, flags, stream @ ..] = head;
        let mut payload = vec![0; u16::from_be_bytes([len_high, len_low]).into()];
        socket.read_exact(&mut payload)?;

        let stream = u32::from_be_bytes(stream);
        if kind == DATA {
            *count.lock().unwrap() += 1;
            changed.notify_all();
        }
        socket.write_all(&match (kind, denial) {
            (SETTINGS, _) if flags != ACK => frame(SETTINGS, ACK, 0, &[]),
            (PING, _) if flags != ACK => frame(PING, ACK, 0, &payload),
            (DATA, None) if payload != WAITS.as_bytes() => result(stream),
            (DATA, Some(Denial::RefusesStream)) => {
                frame(RST_STREAM, 0, stream, &REFUSED_STREAM.to_be_bytes())
            }
            // This names no stream as begun, and no error.
            (DATA, Some(Denial::GoesAway)) => frame(GOAWAY, 0, 0, &[0; 8]),
            _ => Vec::new(),
        })?;
    }
}
