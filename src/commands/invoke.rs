//! `halfmoon invoke`: calls a function.

use std::io::{IsTerminal as _, Read};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use halfmoon_api::invocations::{Invocation, Output, Progress};
use halfmoon_api::{Error, ErrorCode, Outcome, Request, Returned};
use halfmoon_cluster::output;
use halfmoon_wire::limits::INPUT_MAX_BYTES;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::cli::Invoke;
use crate::client::{send, send_to_any};
use crate::commands::print;
use crate::commands::text::{bytes_text, json_on_one_line};

/// The exit code if the function has not ended. The function goes on, and its result can be asked for later.
const STILL_RUNNING: u8 = 75;

/// A longer time of `--at` counts as this one, which can still be written as a date. Engines refuse both.
const PAUSE_MAX: Duration = Duration::from_hours(1000 * 365 * 24);

/// What `--json` prints.
#[derive(Serialize)]
struct Printed<'a> {
    id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<Box<RawValue>>,
    /// A result that is not JSON.
    #[serde(flatten)]
    other: Option<Output>,
    status: &'static str,
}

pub(crate) fn run(options: &Invoke) -> anyhow::Result<ExitCode> {
    let mut from_stdin = Vec::new();
    let input = if options.input == "-" {
        std::io::stdin().read_to_end(&mut from_stdin).context("cannot read standard input")?;
        without_line_end(&from_stdin)
    } else {
        options.input.as_bytes()
    };

    let mut outcome = call(options, input);

    // The key may belong to an earlier call, whose input had the line end.
    if input.len() < from_stdin.len() && outcome.as_ref().is_err_and(is_key_reused) {
        outcome = call(options, &from_stdin);
    }

    match outcome {
        Ok(Outcome::Returned(returned)) => print_result(options, &returned),
        Ok(Outcome::Running(invocation)) => print_running(options, &invocation),
        Err(error) if is_from_engine(&error) => {
            anyhow::bail!("{}: {}{}", options.function, indented(&error), file_hint(options))
        }
        Err(error) if matches!(error.downcast_ref(), Some(Error::Unknown { .. })) => {
            let advice = match options.key {
                // The error asks for that header if a proxy may strip it.
                _ if error.to_string().contains("Idempotency-Key") => "look at the proxy first",
                Some(_) => "send it again with the same --key to get its answer",
                None => "with --key, a call can be sent again safely",
            };
            anyhow::bail!("{}: {error}; the call may have run ({advice})", options.function)
        }
        Err(error) => Err(error),
    }
}

fn print_result(options: &Invoke, returned: &Returned) -> anyhow::Result<ExitCode> {
    if options.target.json {
        let (id, result) = (&*returned.id, json_on_one_line(&returned.result));
        let other = result.is_none().then(|| Output::exact(&returned.result));
        print(&serde_json::to_string(&Printed { id, result, other, status: "finished" })?);
    } else if std::io::stdout().is_terminal() {
        output::show(&bytes_text(&returned.result));
    } else {
        output::write(&returned.result);
        output::write(if is_text(&returned.result) { b"\n" } else { b"" });
    }
    Ok(ExitCode::SUCCESS)
}

/// The error of a function. None of its lines can pass for one of this command.
fn indented(error: &impl std::fmt::Display) -> String {
    error.to_string().replace('\n', "\n  ")
}

/// Whether a result gets a line end. Other bytes, such as those of a struct, stay as they are.
fn is_text(result: &[u8]) -> bool {
    let is_binary = |it: char| it.is_ascii_control() && !"\t\n\r\x1b".contains(it);
    std::str::from_utf8(result).is_ok_and(|text| !text.contains(is_binary))
}

fn print_running(options: &Invoke, invocation: &Invocation) -> anyhow::Result<ExitCode> {
    let id = &invocation.id;
    if options.target.json {
        print(&serde_json::to_string(&Printed {
            id,
            result: None,
            other: None,
            status: "running",
        })?);
    } else {
        print(&format!("running as {id}"));
    }

    if let Progress::Retrying { trouble, .. } = &invocation.progress {
        let more = format!("`halfmoon invocations show {id}` tells how it goes on");
        output::note(&format!("halfmoon: {}; {more}", indented(trouble)));
    }
    Ok(if is_asynchronous(options) { ExitCode::SUCCESS } else { STILL_RUNNING.into() })
}

fn call(options: &Invoke, input: &[u8]) -> anyhow::Result<Outcome> {
    anyhow::ensure!(
        input.len() <= INPUT_MAX_BYTES,
        "the input has {} bytes, more than the {INPUT_MAX_BYTES} that are allowed; write large data \
         to a table and pass its key",
        input.len()
    );

    let new = if is_asynchronous(options) { Request::start } else { Request::invoke };
    let mut request =
        new(&options.function, input.to_vec()).deadline(Duration::from_secs(options.timeout));
    if let Some(key) = &options.key {
        request = request.key(key);
    }
    if let Some(time) = &options.at {
        let from_now =
            pause_of(time)?.and_then(|pause| SystemTime::now().checked_add(pause.min(PAUSE_MAX)));
        request = match from_now {
            Some(time) => request.start_at(&humantime::format_rfc3339(time).to_string()),
            None => request.start_at(time),
        };
    }
    let send = if options.engines.spread { send_to_any } else { send };
    send(&options.target, &request)
}

/// The duration that `--at` names, unless it names a time.
fn pause_of(time: &str) -> anyhow::Result<Option<Duration>> {
    let Ok(pause) = humantime::parse_duration(time) else { return Ok(None) };
    let mut units = time.split(|letter: char| !letter.is_alphabetic());
    anyhow::ensure!(
        units.all(|unit| unit != "M"),
        "--at {time}: `M` may mean minutes or months; write `min` or `months`"
    );
    Ok(Some(pause))
}

const fn is_asynchronous(options: &Invoke) -> bool {
    options.asynchronous || options.at.is_some()
}

/// Removes the line end from a single line of text, so that `echo visits` gives the same input as the
/// argument `visits`. Anything else stays unchanged.
fn without_line_end(input: &[u8]) -> &[u8] {
    let Some(line) = input.strip_suffix(b"\n") else { return input };
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let is_binary = |letter: char| letter.is_control() && letter != '\t';
    if std::str::from_utf8(line).is_ok_and(|text| !text.contains(is_binary)) { line } else { input }
}

/// Whether the error says that the idempotency key was used before with another input.
fn is_key_reused(error: &anyhow::Error) -> bool {
    error.downcast_ref().and_then(Error::code) == Some(&ErrorCode::KeyReused)
}

/// Whether the error is an engine's answer to the call.
fn is_from_engine(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Answered(_) | Error::Unknown { id: Some(_), .. }))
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
    fn only_a_result_that_is_text_gets_a_line_end() {
        assert!(["", "7", "grüße\n\tzwei"].iter().all(|text| is_text(text.as_bytes())));
        assert!(!is_text(&7_u64.to_le_bytes()) && !is_text(b"\xff"));
    }

    #[test]
    fn a_unit_that_may_be_minutes_or_months_is_refused() {
        assert!(["5M", "5 M", "1h30M", "1M 2d"].iter().all(|time| pause_of(time).is_err()));
        assert_eq!(pause_of("5m").unwrap(), Some(Duration::from_mins(5)));
        assert!(pause_of("5months").unwrap().is_some());
        assert_eq!(pause_of("2027-01-31T09:00:00Z").unwrap(), None);
    }

    #[test]
    fn a_single_line_loses_its_line_end_and_nothing_else_is_changed() {
        assert_eq!(without_line_end(b"visits\n"), b"visits");
        assert_eq!(without_line_end(b"visits\r\n"), b"visits");
        assert_eq!(without_line_end(b"\n"), b"");
        for same in ["", "visits", "a\nb\n", "a\n\n", "a\rb\n", "\0\n", "\x08\x07\x10\n", "\x1b\n"]
        {
            assert_eq!(without_line_end(same.as_bytes()), same.as_bytes());
        }
        assert_eq!(without_line_end(b"\x1f\x8b\xff\n"), b"\x1f\x8b\xff\n");
    }
}
