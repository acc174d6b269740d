//! A small HTTP client for tests.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::Context as _;

/// How long an answer may take by default. A gateway always answers sooner, even if it only says "still
/// running".
const ANSWER_MAX: Duration = Duration::from_secs(40);

/// A request to a server.
pub(crate) struct Request<'a> {
    pub(crate) method: &'a str,
    pub(crate) path: &'a str,
    /// Headers in addition to those of every request.
    pub(crate) headers: &'a [(&'a str, &'a str)],
    pub(crate) body: &'a [u8],
    /// The timeout for connecting, and for each read and each write.
    pub(crate) timeout: Duration,
}

pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The status line and the headers, in lower case.
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    /// The value of a header, in lower case.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers.find(|(found, _)| *found == name).map(|(_, value)| value.trim())
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim_end().to_owned()
    }
}

/// Sends a POST request with an idempotency key.
pub(crate) fn post(to: SocketAddr, path: &str, key: &str, body: &[u8]) -> anyhow::Result<Reply> {
    let headers = [("idempotency-key", key)];
    send(to, &Request { method: "POST", path, headers: &headers, body, timeout: ANSWER_MAX })
}

/// Sends a request on a new connection.
pub(crate) fn send(to: SocketAddr, request: &Request<'_>) -> anyhow::Result<Reply> {
    let Request { method, path, headers, body, timeout } = request;
    let mut stream = TcpStream::connect_timeout(&to, *timeout)?;
    stream.set_read_timeout(Some(*timeout))?;
    stream.set_write_timeout(Some(*timeout))?;

    let len = body.len();
    let mut head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {to}\r\nconnection: close\r\ncontent-length: {len}\r\n\
         content-type: application/octet-stream\r\n"
    );
    for (name, value) in *headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += "\r\n";

    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;

    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    parse(&bytes)
}

/// Parses an answer. An answer that was cut off is an error.
fn parse(bytes: &[u8]) -> anyhow::Result<Reply> {
    let head_end = bytes.windows(4).position(|four| four == b"\r\n\r\n");
    let head_end = head_end.context("no whole answer")?;
    let (head, body) = (&bytes[..head_end], &bytes[head_end + 4..]);
    let head = std::str::from_utf8(head)?.to_ascii_lowercase();

    let status = head.split(' ').nth(1).context("no status")?.parse()?;
    let reply = Reply { status, head, body: body.to_vec() };
    let len = reply.header("content-length").context("no length")?;
    anyhow::ensure!(len.parse() == Ok(body.len()), "an answer that was cut off");
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_was_cut_off_is_an_error() {
        let whole = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";
        let reply = parse(whole).unwrap();
        assert_eq!((reply.status, reply.text().as_str()), (200, "hi"));
        for len in 0..whole.len() {
            assert!(parse(&whole[..len]).is_err(), "cut off after {len} bytes");
        }
    }
}
