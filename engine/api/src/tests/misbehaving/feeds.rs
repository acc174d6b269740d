//! Feeds that break off. The clients for Python and C run the same cases, which are in `feeds.json`.
//!
//! A server gives one of the `answers` to each request, which has to name the cursor `after`. With the
//! `status` 200, the answer has an event for each of its `lines`, then the text `rest`, and then an error
//! with its `code`. A line is a kind and a cursor. Each event but a heartbeat gives the key `k` the value
//! `1.50`. The program has to get the lines in `gives`, and then the error `ends`.

use std::collections::BTreeMap;
use std::io::{BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};

use serde::Deserialize;
use serde_json::json;

use super::server::read_request;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    about: String,
    answers: Vec<Answer>,
    gives: Vec<String>,
    ends: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Answer {
    after: Option<String>,
    status: Option<u16>,
    lines: Vec<String>,
    rest: String,
    code: Option<String>,
}

impl Answer {
    fn text(&self) -> String {
        let event = |line: &String| {
            let (kind, cursor) = line.split_once(' ').unwrap();
            let changes =
                if kind == "heartbeat" { json!([]) } else { json!([{"key": "k", "text": "1.50"}]) };
            let data = json!({"cursor": cursor, "kind": kind, "position": 1, "changes": changes});
            format!("id: {cursor}\ndata: {data}\n\n")
        };
        let error =
            self.code.as_ref().map(|code| json!({"error": {"code": code, "message": "no"}}));
        let Some(status) = self.status else {
            let last = error.map(|error| format!("event: error\ndata: {error}\n\n"));
            let body = String::from_iter(
                self.lines.iter().map(event).chain([self.rest.clone()]).chain(last),
            );
            return format!("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n{body}");
        };
        format!(
            "HTTP/1.1 {status} No\r\n\r\n{}",
            error.map_or(self.rest.clone(), |it| it.to_string())
        )
    }
}

/// Runs each case. `read` reads the feed at an address, and returns its lines and the code of its first
/// error.
pub(super) fn run_cases(read: impl Fn(SocketAddr) -> (Vec<String>, String)) {
    let cases: Vec<Case> = serde_json::from_str(include_str!("../feeds.json")).unwrap();
    for Case { about, answers, gives, ends } in cases {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, expected) =
            (listener.local_addr().unwrap(), answers.iter().map(|it| it.after.clone()));
        let expected = Vec::from_iter(expected);
        let server = std::thread::spawn(move || {
            let serve = |answer: &Answer| {
                let (mut stream, _) = listener.accept().unwrap();
                let path = read_request(&mut BufReader::new(&stream)).unwrap().path;
                stream.write_all(answer.text().as_bytes()).unwrap();
                let query = path.split_once('?').unwrap_or_default().1.split('&');
                BTreeMap::from_iter(query.filter_map(|it| it.split_once('=')))
                    .get("after")
                    .map(|it| (*it).to_owned())
            };
            Vec::from_iter(answers.iter().map(serve))
        });
        assert_eq!(read(address), (gives, ends), "{about}");
        assert_eq!(server.join().unwrap(), expected, "{about}");
    }
}
