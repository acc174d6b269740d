//! `halfmoon invocations`: lists invocations, and resumes, cancels or retries them.

mod history;
mod many;

use std::collections::BTreeMap;
use std::process::ExitCode;

use halfmoon_api::history::History;
use halfmoon_api::invocations::{
    self as api, CancelQuery, Invocation, ListQuery, Output, Progress, ResumeQuery, ResumeVersion,
    State, UnansweredEngine,
};
use halfmoon_api::{Error, ErrorCode, Outcome, Request};
use halfmoon_cluster::output::with_causes;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, from_str, from_value};

use super::print;
use super::text::{gist, json_on_one_line, printable};
use crate::cli::{
    ChosenInvocations, Invocations, InvocationsCommand, InvocationsList, InvocationsShow, Target,
    VersionName,
};
use crate::client::{print_answer, send};

/// How many characters of an error a list shows.
const ERROR_CHARS_MAX: usize = 100;
const GOES_ON: &str = "goes on; `halfmoon invocations show` tells how it ends";

pub(crate) fn run(options: &Invocations) -> anyhow::Result<ExitCode> {
    match &options.command {
        None => list(&options.list),
        Some(InvocationsCommand::List(options)) => list(options),
        Some(InvocationsCommand::Show(options)) => show(options),
        Some(InvocationsCommand::Cancel(options)) if options.named.are_many() => {
            let query = CancelQuery { force: options.force };
            many::handle_all(&options.named, |all| Request::cancel_many(all, &query), "told to end")
        }
        Some(InvocationsCommand::Cancel(options)) => {
            let cancel = if options.force { Request::force_cancel } else { Request::cancel };
            request_for_each(&ids_of(&options.named)?, &options.named.target, cancel, outcome_text)
        }
        Some(InvocationsCommand::Dismiss(named)) => {
            request_for_each(&named.ids, &named.target, Request::dismiss, |_| "dismissed")
        }
        Some(InvocationsCommand::Retry(options)) => {
            let retry =
                if options.repeat_effects { Request::retry_with_effects } else { Request::retry };
            request_for_each(&options.named.ids, &options.named.target, retry, |outcome| {
                match outcome {
                    Outcome::Returned(_) => "had ended",
                    Outcome::Running(invocation) => outcome_text(invocation),
                }
            })
        }
        Some(InvocationsCommand::Resume(options)) => {
            let version = options.version.map(|version| match version {
                VersionName::Current => ResumeVersion::Current,
                VersionName::Recorded => ResumeVersion::Recorded,
            });
            let accepting = options.accept_inputs.then_some(ResumeVersion::CurrentWithOtherInputs);
            let query = ResumeQuery { version: accepting.or(version) };
            let named = &options.named;
            if named.are_many() {
                if query.version.is_some() && named.state.is_empty() && !named.target.json {
                    many::mention_waiting(named)?;
                }
                return many::handle_all(named, |all| Request::resume_many(all, &query), "resumed");
            }
            request_for_each(
                &ids_of(named)?,
                &named.target,
                |id| Request::resume(id, &query).answer_as::<api::HandledInvocation>(),
                |resumed| {
                    resumed
                        .warning
                        .iter()
                        .fold(GOES_ON.to_owned(), |text, it| text + "\nnote: " + it)
                },
            )
        }
    }
}

/// The invocations that are chosen by their ids, or by a key.
fn ids_of(chosen: &ChosenInvocations) -> anyhow::Result<Vec<String>> {
    let (Some(function), Some(key)) = (&chosen.function, &chosen.key) else {
        return Ok(chosen.ids.clone());
    };
    Ok(vec![send(&chosen.target, &Request::invocation_by_key(function, key))?.id])
}

fn list(options: &InvocationsList) -> anyhow::Result<ExitCode> {
    let query = ListQuery {
        states: states_of(&options.state),
        id: None,
        function: options.function.clone().filter(|function| !function.is_empty()),
        limit: Some(options.limit as usize),
    };
    print_answer(&options.target, Request::invocations(&query), describe_list)?;
    Ok(ExitCode::SUCCESS)
}

fn states_of(words: &[String]) -> Vec<State> {
    let words = words.iter().map(|word| word.trim().to_lowercase());
    words.filter(|word| !word.is_empty()).map(|word| word.as_str().into()).collect()
}

/// Describes a list of invocations for a person.
fn describe_list(list: &api::Invocations) -> Vec<String> {
    let mut lines = Vec::new();
    if list.invocations.is_empty() {
        lines.push("no invocations in these states".to_owned());
    } else {
        let head = ["ID", "STATE", "FUNCTION", "AGE", "ATTEMPTS", "NEXT", "LAST ERROR"];
        lines.push(table_row(head.map(str::to_owned)));
    }

    for invocation in &list.invocations {
        let next = match invocation.next_in_ms {
            Some(ms) => format!("in {}", duration_text(ms)),
            None => String::new(),
        };
        let error = gist(invocation.error.as_deref().unwrap_or_default());
        lines.push(table_row([
            invocation.id.clone(),
            invocation.state.to_string(),
            invocation.function.clone().unwrap_or_default(),
            duration_text(invocation.age_ms),
            invocation.attempts.to_string(),
            next,
            printable(&error).chars().take(ERROR_CHARS_MAX).collect(),
        ]));
    }

    if list.more {
        lines.push("there are more; see --limit, --state and --function".to_owned());
    }

    lines.extend(list.unanswered.iter().map(describe_unanswered));
    lines
}

fn describe_unanswered(UnansweredEngine { engine, why, unfinished }: &UnansweredEngine) -> String {
    format!("engine {engine} does not answer ({why}); it has {unfinished} unfinished invocations")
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
    let (target, id) = (&options.target, options.id.as_deref().unwrap_or_default());
    let request = match (&options.function, &options.key) {
        (Some(function), Some(key)) => Request::invocation_by_key(function, key),
        _ => check_id(id).map(|()| Request::invocation(id))?,
    };
    let history_of = |id: &str| send(target, &Request::history(id).answer_as::<Value>());

    let mut shown: BTreeMap<String, Box<RawValue>> = match send(target, &request.answer_as()) {
        Ok(shown) => shown,
        // Engines may have the steps of a call for longer than its result.
        Err(error) if code_of(&error) == Some(&ErrorCode::UnknownInvocation) && !target.json => {
            let history: History = from_value(history_of(id).map_err(|_| error)?)?;
            print(&format!("{} has ended, and its result is no longer kept", history.id));
            history::describe(&history).iter().for_each(|line| print(&printable(line)));
            return Ok(ExitCode::SUCCESS);
        }
        Err(error) => return Err(error),
    };

    // The result comes as a text, so that no engine rounds its numbers.
    let text = shown.get("result_text").map(|text| from_str::<String>(text.get())).transpose()?;
    if let Some(json) = text.and_then(|text| json_on_one_line(text.as_bytes())) {
        shown.remove("result_text");
        shown.insert("result".to_owned(), json);
    }
    let invocation: Invocation = from_str(&serde_json::to_string(&shown)?)?;
    let mut lines = describe(&invocation);
    match history_of(&invocation.id) {
        Ok(history) => {
            let parsed: History = from_value(history.clone())?;
            if let (Progress::Finished { .. }, Some(name)) =
                (&invocation.progress, &parsed.function)
            {
                lines.insert(1, format!("function: {name}"));
            }
            lines.extend(history::describe(&parsed));
            shown.insert("history".to_owned(), to_raw_value(&history)?);
        }
        // The token may only call functions, or the address takes only calls.
        Err(error)
            if matches!(code_of(&error), Some(ErrorCode::Forbidden | ErrorCode::NoSuchPath)) => {}
        Err(error) => lines.push(format!("steps: not known: {}", with_causes(&error))),
    }

    if target.json {
        print(&serde_json::to_string(&shown)?.replace(['\n', '\r'], " "));
    } else {
        lines.iter().for_each(|line| print(&printable(line)));
    }
    Ok(ExitCode::SUCCESS)
}

fn code_of(error: &anyhow::Error) -> Option<&ErrorCode> {
    error.downcast_ref().and_then(Error::code)
}

pub(super) fn check_id(id: &str) -> anyhow::Result<()> {
    let is_id = !id.is_empty() && id.chars().all(|c| c.is_ascii_hexdigit());
    anyhow::ensure!(
        is_id,
        "{id:?} is not an invocation's id: 32 hexadecimal digits, or the first 6 to 24"
    );
    Ok(())
}

/// Describes one invocation for a person.
fn describe(invocation: &Invocation) -> Vec<String> {
    let function_line =
        |function: &String, attempts| format!("function: {function}, attempts: {attempts}");
    // Only the first line of a traceback begins at the margin, so an error cannot pass for another key.
    let error_lines = |error: &String| -> Vec<String> {
        let indented = format!("error: {}", error.replace('\n', "\n  "));
        indented.split('\n').map(str::to_owned).collect()
    };

    let mut lines = Vec::new();
    let state = match &invocation.progress {
        Progress::Running { function, attempts, trouble, .. } => {
            lines.extend(function.as_ref().map(|function| function_line(function, attempts)));
            lines.extend(trouble.iter().flat_map(error_lines));
            "running"
        }
        Progress::Retrying { function, attempts, trouble, next_in_ms, ends_in_ms } => {
            lines.extend(function.as_ref().map(|function| function_line(function, attempts)));
            lines.extend(error_lines(trouble));
            for (what, ms) in
                [("next attempt", next_in_ms), ("parked if it keeps failing", ends_in_ms)]
            {
                lines.extend(ms.map(|ms| format!("{what}: in {}", duration_text(ms))));
            }
            "retrying"
        }
        Progress::Waiting { function, what, next_in_ms } => {
            lines.push(format!("function: {function}, which {what}"));
            lines.extend(next_in_ms.map(|ms| format!("deadline: in {}", duration_text(ms))));
            "waiting"
        }
        Progress::Parked { function, attempts, error, .. } => {
            lines.push(function_line(function, attempts));
            lines.extend(error_lines(&error.message));
            "parked"
        }
        Progress::Finished { end, .. } => {
            lines.push(match end {
                Ok(Output::Json(Value::String(text)) | Output::Text(text)) => {
                    format!("result: {text}")
                }
                Ok(Output::Json(json)) => format!("result: {json}"),
                Ok(Output::Bytes(bytes)) => format!("result: {}", Value::from(&bytes[..])),
                Err(error) if error.is_cancelled() => format!("error: {error}"),
                Err(error) => format!("error: {}", error.message),
            });
            "finished"
        }
        Progress::Other { status, state } => state.as_ref().unwrap_or(status),
        Progress::Accepted | Progress::Unfinished | _ => "running",
    };

    lines.insert(0, format!("{} {state}", invocation.id));
    lines
}

/// Sends the same request, such as `cancel`, for each named invocation. If one fails, the others are still
/// sent.
fn request_for_each<T, Text: std::fmt::Display>(
    ids: &[String],
    target: &Target,
    request: impl Fn(&str) -> Request<T>,
    text: impl Fn(&T) -> Text,
) -> anyhow::Result<ExitCode> {
    let mut errors = Vec::new();
    for id in ids {
        let describe = |answer: &T| vec![format!("{id} {}", text(answer))];
        let printed = check_id(id).and_then(|()| print_answer(target, request(id), describe));
        errors.extend(printed.err().map(|error| format!("{id}: {error:#}")));
    }

    anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(ExitCode::SUCCESS)
}

/// Describes the state of an invocation after a request to change it.
fn outcome_text(invocation: &Invocation) -> &'static str {
    let Progress::Finished { end, .. } = &invocation.progress else {
        return GOES_ON;
    };
    match end {
        Ok(_) => "had ended",
        Err(error) if error.is_cancelled() => "cancelled",
        Err(error) if error.code == ErrorCode::InDoubt => {
            "has ended in doubt; ask the provider, then `halfmoon invocations dismiss` it"
        }
        Err(_) => "has ended with an error",
    }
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
        let lines = describe_list(&from_value(answer).unwrap());
        assert_eq!(lines.len(), 5, "{lines:#?}");
        assert!(
            lines[1].ends_with("61 s         9  in 12 s    the provider is away"),
            "{}",
            lines[1]
        );
        assert!(lines[2].contains("parked") && lines[2].contains("25 h"), "{}", lines[2]);
        assert!(lines[4].starts_with("engine 21 does not answer"), "{}", lines[4]);
        let none = describe_list(&api::Invocations::default());
        assert_eq!(none, ["no invocations in these states"]);
    }

    #[test]
    fn an_invocation_is_shown_with_its_next_attempt() {
        let answer = json!({ "id": "7a", "status": "running", "state": "retrying", "function": "pay",
            "attempts": 9, "trouble": "away\nfor long", "next_in_ms": 0, "ends_in_ms": 3_000_000 });
        let expected = [
            "7a retrying",
            "function: pay, attempts: 9",
            "error: away",
            "  for long",
            "next attempt: in 0 s",
            "parked if it keeps failing: in 50 min",
        ];
        assert_eq!(describe(&from_value(answer).unwrap()), expected);

        let cancelled = json!({ "status": "finished", "error": { "code": "cancelled" } });
        assert_eq!(outcome_text(&from_value(cancelled).unwrap()), "cancelled");
    }
}
