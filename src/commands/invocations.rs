//! `halfmoon invocations`: lists invocations, and resumes, cancels or retries them.

use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use halfmoon_cluster::http::Call;
use hyper::Method;
use serde_json::Value;

use crate::cli::{
    InvocationIds, Invocations, InvocationsCommand, InvocationsList, InvocationsShow, Target,
    VersionName,
};
use crate::client::send;
use crate::commands::{print, status::error_text};

/// How long an engine may take to answer. It asks the other engines first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How many characters of an error a list shows.
const ERROR_CHARS_MAX: usize = 100;

pub(crate) fn run(options: &Invocations) -> anyhow::Result<ExitCode> {
    match &options.command {
        None => list(&options.list),
        Some(InvocationsCommand::List(options)) => list(options),
        Some(InvocationsCommand::Show(options)) => show(options),
        Some(InvocationsCommand::Cancel(named)) => request_for_each(named, "cancel"),
        Some(InvocationsCommand::Retry(named)) => request_for_each(named, "retry"),
        Some(InvocationsCommand::Resume(options)) => {
            let action = match options.version {
                None => "resume",
                Some(VersionName::Current) => "resume?version=current",
                Some(VersionName::Recorded) => "resume?version=recorded",
            };
            request_for_each(&options.named, action)
        }
    }
}

fn request(target: &Target, method: Method, path: &str) -> anyhow::Result<Value> {
    let call = Call { method, path, headers: &[], body: Bytes::new(), timeout: ANSWER_TIMEOUT };
    let reply = send(target, &call)?;
    anyhow::ensure!(reply.status.is_success(), "{}", error_text(&reply));
    Ok(serde_json::from_slice(&reply.body)?)
}

fn list(options: &InvocationsList) -> anyhow::Result<ExitCode> {
    let mut path = format!("/v1/invocations?limit={}", options.limit);
    let states = options.state.join(",");
    for (name, value) in [("state", Some(&states)), ("function", options.function.as_ref())] {
        let Some(value) = value.filter(|value| !value.is_empty()) else { continue };
        anyhow::ensure!(
            value.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ',')),
            "--{name} {value}: only letters, digits, '-', '_' and '.'"
        );
        path = format!("{path}&{name}={value}");
    }

    let answer = request(&options.target, Method::GET, &path)?;
    if options.target.json {
        print(&answer.to_string());
    } else {
        describe_list(&answer).iter().for_each(|line| print(line));
    }

    Ok(ExitCode::SUCCESS)
}

/// Describes a list of invocations for a person.
fn describe_list(answer: &Value) -> Vec<String> {
    let invocations = answer["invocations"].as_array().map_or(&[][..], Vec::as_slice);
    let text = |value: &Value| value.as_str().unwrap_or("").to_owned();
    let mut lines = Vec::new();
    if invocations.is_empty() {
        lines.push("no invocations in these states".to_owned());
    } else {
        let head = ["ID", "STATE", "FUNCTION", "AGE", "ATTEMPTS", "NEXT", "LAST ERROR"];
        lines.push(table_row(head.map(str::to_owned)));
    }

    for invocation in invocations {
        let next = match invocation["next_in_ms"].as_u64() {
            Some(ms) => format!("in {}", duration_text(ms)),
            None => String::new(),
        };
        let error = text(&invocation["error"]).replace('\n', " ");
        lines.push(table_row([
            text(&invocation["id"]),
            text(&invocation["state"]),
            text(&invocation["function"]),
            duration_text(invocation["age_ms"].as_u64().unwrap_or(0)),
            invocation["attempts"].to_string(),
            next,
            error.chars().take(ERROR_CHARS_MAX).collect(),
        ]));
    }

    if answer["more"] == true {
        lines.push("there are more; see --limit, --state and --function".to_owned());
    }

    for engine in answer["unanswered"].as_array().into_iter().flatten() {
        lines.push(format!(
            "engine {} does not answer ({}); it has {} unfinished invocations",
            engine["engine"],
            text(&engine["why"]),
            engine["unfinished"]
        ));
    }

    lines
}

fn table_row([id, state, function, age, attempts, next, error]: [String; 7]) -> String {
    let line = format!(
        "{id:<32}  {state:<9}  {function:<20}  {age:>6}  {attempts:>8}  {next:<9}  {error}"
    );
    line.trim_end().to_owned()
}

/// Formats a duration for a person.
fn duration_text(ms: u64) -> String {
    let s = ms / 1000;
    match s {
        0..120 => format!("{s} s"),
        120..7200 => format!("{} min", s / 60),
        7200..172_800 => format!("{} h", s / 3600),
        _ => format!("{} d", s / 86_400),
    }
}

fn show(options: &InvocationsShow) -> anyhow::Result<ExitCode> {
    let answer = request(&options.target, Method::GET, &invocation_path(&options.id)?)?;
    if options.target.json {
        print(&answer.to_string());
    } else {
        describe(&answer).iter().for_each(|line| print(line));
    }
    Ok(ExitCode::SUCCESS)
}

fn invocation_path(id: &str) -> anyhow::Result<String> {
    let is_id = !id.is_empty() && id.chars().all(|c| c.is_ascii_hexdigit());
    anyhow::ensure!(is_id, "{id:?} is not an invocation's id: 32 hexadecimal digits");
    Ok(format!("/v1/invocations/{id}"))
}

/// Describes one invocation for a person.
fn describe(answer: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let state = text(&answer["state"]).or_else(|| text(&answer["status"])).unwrap_or_default();
    let mut lines = vec![format!("{} {state}", text(&answer["id"]).unwrap_or_default())];
    if let Some(function) = text(&answer["function"]) {
        lines.push(format!("function: {function}, attempts: {}", answer["attempts"]));
    }

    let error = text(&answer["error"]["message"]).or_else(|| text(&answer["trouble"]));
    lines.extend(error.map(|error| format!("error: {error}")));
    if let Some(ms) = answer["next_in_ms"].as_u64() {
        lines.push(format!("next attempt: in {}", duration_text(ms)));
    }
    if let Some(ms) = answer["ends_in_ms"].as_u64() {
        lines.push(format!("parked if it keeps failing: in {}", duration_text(ms)));
    }

    for name in ["result", "result_text", "result_bytes"] {
        if let Some(result) = answer.get(name) {
            lines.push(format!("result: {}", text(result).unwrap_or_else(|| result.to_string())));
        }
    }

    lines
}

/// Sends the same request, such as `cancel`, for each named invocation. If one fails, the others are still
/// sent.
fn request_for_each(named: &InvocationIds, action: &str) -> anyhow::Result<ExitCode> {
    let mut errors = Vec::new();
    for id in &named.ids {
        let answer = invocation_path(id)
            .and_then(|path| request(&named.target, Method::POST, &format!("{path}/{action}")));
        match answer {
            Ok(answer) if named.target.json => print(&answer.to_string()),
            Ok(answer) => print(&describe_outcome(id, &answer)),
            Err(error) => errors.push(format!("{id}: {error:#}")),
        }
    }

    anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(ExitCode::SUCCESS)
}

/// Describes the state of an invocation after a request to change it.
fn describe_outcome(id: &str, answer: &Value) -> String {
    let outcome = match answer["error"]["code"].as_str() {
        Some("cancelled") => "cancelled",
        Some(_) => "had ended with an error",
        None if answer["status"] == "finished" => "had ended",
        None => "goes on; `halfmoon invocations show` tells how it ends",
    };
    format!("{id} {outcome}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_list_has_a_line_for_each_invocation() {
        let answer = json!({
            "invocations": [
                { "id": "7a", "state": "retrying", "function": "pay", "age_ms": 61_000, "attempts": 9,
                  "error": "the provider\nis away", "next_in_ms": 12_000, "ends_in_ms": 3_000_000 },
                { "id": "7b", "state": "parked", "function": "order", "age_ms": 90_000_000, "attempts": 3,
                  "error": "a bug", "next_in_ms": null, "ends_in_ms": null },
            ],
            "more": true,
            "unanswered": [{ "engine": 21, "why": "it does not run", "unfinished": 4 }],
        });
        let lines = describe_list(&answer);
        assert_eq!(lines.len(), 5, "{lines:#?}");
        assert!(
            lines[1].ends_with("61 s         9  in 12 s    the provider is away"),
            "{}",
            lines[1]
        );
        assert!(lines[2].contains("parked") && lines[2].contains("25 h"), "{}", lines[2]);
        assert!(lines[4].starts_with("engine 21 does not answer"), "{}", lines[4]);
        let none = describe_list(&json!({ "invocations": [] }));
        assert_eq!(none, ["no invocations in these states"]);
    }

    #[test]
    fn an_invocation_is_shown_with_its_next_attempt() {
        let answer = json!({ "id": "7a", "status": "running", "state": "retrying", "function": "pay",
            "attempts": 9, "trouble": "away", "next_in_ms": 0, "ends_in_ms": 3_000_000 });
        let expected = [
            "7a retrying",
            "function: pay, attempts: 9",
            "error: away",
            "next attempt: in 0 s",
            "parked if it keeps failing: in 50 min",
        ];
        assert_eq!(describe(&answer), expected);

        let cancelled = json!({ "status": "finished", "error": { "code": "cancelled" } });
        assert_eq!(describe_outcome("7a", &cancelled), "7a cancelled");
    }
}
