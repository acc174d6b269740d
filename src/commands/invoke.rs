//! `halfmoon invoke`: calls a function.

use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use halfmoon_cluster::http::{Call, Reply};
use halfmoon_engine::gateway::put_result;
use halfmoon_wire::limits::INPUT_MAX_BYTES;
use hyper::Method;
use serde_json::{Value, json};

use crate::cli::Invoke;
use crate::client::{percent_encode, send};
use crate::commands::{print, status::error_text};

/// The exit code if the function has not ended. The function goes on, and its result can be asked for later.
const STILL_RUNNING: u8 = 75;

pub(crate) fn run(options: &Invoke) -> anyhow::Result<ExitCode> {
    let mut from_stdin = Vec::new();
    let input = if options.input == "-" {
        std::io::stdin().read_to_end(&mut from_stdin).context("cannot read standard input")?;
        without_line_end(&from_stdin)
    } else {
        options.input.as_bytes()
    };

    let mut reply = call(options, input)?;

    // The key may belong to an earlier call, whose input had the line end.
    if input.len() < from_stdin.len() && is_key_reused(&reply) {
        reply = call(options, &from_stdin)?;
    }

    match reply.status.as_u16() {
        200 if options.target.json => {
            let id = reply.header("halfmoon-instance");
            let mut value = json!({ "id": id, "status": "finished" });
            put_result(&mut value, &reply.body);
            print(&value.to_string());
            Ok(ExitCode::SUCCESS)
        }
        200 => {
            let mut out = std::io::stdout().lock();
            out.write_all(&reply.body).and_then(|()| out.write_all(b"\n"))?;
            Ok(ExitCode::SUCCESS)
        }
        202 => {
            let id = reply.header("halfmoon-instance").unwrap_or("?");
            if options.target.json {
                print(&json!({ "id": id, "status": "running" }).to_string());
            } else {
                print(&format!("running as {id}"));
            }

            // The reply has a field `trouble` if attempts of the call have failed. The call still goes on.
            let body: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
            if let Some(trouble) = body["trouble"].as_str() {
                let more = format!("`halfmoon invocations show {id}` tells how it goes on");
                writeln!(std::io::stderr(), "halfmoon: {trouble}; {more}").ok();
            }
            Ok(if options.asynchronous { ExitCode::SUCCESS } else { STILL_RUNNING.into() })
        }
        _ => anyhow::bail!("{}: {}{}", options.function, error_text(&reply), file_hint(options)),
    }
}

fn call(options: &Invoke, input: &[u8]) -> anyhow::Result<Reply> {
    anyhow::ensure!(
        input.len() <= INPUT_MAX_BYTES,
        "the input has {} bytes, more than the {INPUT_MAX_BYTES} that are allowed; write large data \
         to a table and pass its key",
        input.len()
    );

    let action = if options.asynchronous { "start" } else { "invoke" };
    let path = format!("/v1/functions/{}/{action}", percent_encode(&options.function));
    let deadline = options.timeout.saturating_mul(1000).to_string();
    let mut headers = vec![("halfmoon-deadline-ms", deadline.as_str())];
    headers.extend(options.key.as_deref().map(|key| ("idempotency-key", key)));

    let request = Call {
        method: Method::POST,
        path: &path,
        headers: &headers,
        body: Bytes::copy_from_slice(input),
        timeout: Duration::from_secs(options.timeout.saturating_add(5)),
    };
    send(&options.target, &request)
}

/// Removes the line end from a single line of text, so that `echo visits` gives the same input as the
/// argument `visits`. Anything else stays unchanged.
fn without_line_end(input: &[u8]) -> &[u8] {
    let Some(line) = input.strip_suffix(b"\n") else { return input };
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let is_single = !line.iter().any(|byte| matches!(byte, b'\n' | b'\r' | 0));
    if is_single && std::str::from_utf8(line).is_ok() { line } else { input }
}

/// Whether the reply says that the idempotency key was used before with another input.
fn is_key_reused(reply: &Reply) -> bool {
    let body: Value = serde_json::from_slice(&reply.body).unwrap_or(Value::Null);
    reply.status.as_u16() == 422 && body["error"]["code"] == "key_reused"
}

/// A hint for a failed call whose input is also the name of a file: perhaps the user meant what is in the
/// file.
fn file_hint(options: &Invoke) -> String {
    let input = &options.input;
    if input == "-" || !Path::new(input).is_file() {
        return String::new();
    }
    format!("; the input was the text {input:?}, and `- < {input}` passes what is in that file")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_line_loses_its_line_end_and_nothing_else_is_changed() {
        assert_eq!(without_line_end(b"visits\n"), b"visits");
        assert_eq!(without_line_end(b"visits\r\n"), b"visits");
        assert_eq!(without_line_end(b"\n"), b"");
        for same in ["", "visits", "a\nb\n", "a\n\n", "a\rb\n", "\0\n"] {
            assert_eq!(without_line_end(same.as_bytes()), same.as_bytes());
        }
        assert_eq!(without_line_end(b"\x1f\x8b\xff\n"), b"\x1f\x8b\xff\n");
    }
}
