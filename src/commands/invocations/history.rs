//! The part of `halfmoon invocations show` that tells what an invocation was asked, and what it has done.

use std::time::Duration;

use halfmoon_api::history::{History, Step};
use serde_json::Value;

use crate::commands::logs::describe_silent;
use crate::commands::text::{gist, time_text};

/// How many characters of an input are shown without `--json`.
const INPUT_CHARS_MAX: usize = 1000;

pub(super) fn describe(history: &History) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(history.key.as_ref().map(|key| format!("key: {key}")));
    lines.extend(history.version.as_ref().map(|version| format!("version: {version}")));
    lines.extend(describe_input(history));
    lines.extend(history.started_at_ms.map(|ms| format!("started: {}", time_text(ms))));
    lines.extend(history.caller.as_ref().map(|caller| format!("caller: {caller}")));

    lines.push(match &history.steps_missing {
        Some(why) => format!("steps ({why}):"),
        None => "steps:".to_owned(),
    });
    lines.extend(history.steps.iter().map(describe_step));
    lines.extend(history.unanswered.iter().map(describe_silent));
    lines
}

fn describe_step(Step { kind, detail, at_ms, depth, took_ms, result, error, .. }: &Step) -> String {
    let (indent, kind) = ("  ".repeat(*depth as usize), kind.as_str().replace('_', " "));
    let detail = if kind == "failure" { gist(detail) } else { detail.clone() };
    let mut line =
        format!("  {}  {indent}{kind} {detail}", time_text(*at_ms)).trim_end().to_owned();
    if let Some(ms) = took_ms.filter(|ms| *ms > 0) {
        line += &format!(" ({})", humantime::format_duration(Duration::from_millis(ms)));
    }

    // The end of the invocation has its error in its detail.
    let error = error.as_ref().filter(|_| kind != "end" || *depth > 0);
    let on_one_line = |text: &str| text.replace(char::is_control, " ");
    line.extend(result.as_ref().map(|result| format!(" -> {}", on_one_line(result))));
    line.extend(error.map(|error| format!(" -> error: {}", on_one_line(&gist(error)))));
    line
}

fn describe_input(history: &History) -> Option<String> {
    let input = (history.input.as_ref().map(Value::to_string))
        .or_else(|| history.input_text.clone())
        .or_else(|| history.input_bytes.as_deref().map(|bytes| Value::from(bytes).to_string()))?;

    let shown: String = input.chars().take(INPUT_CHARS_MAX).collect();
    Some(match history.input_len {
        Some(len) => format!("input: {shown}… ({len} bytes)"),
        None if shown.len() < input.len() => format!("input: {shown}… (--json has all of it)"),
        None => format!("input: {shown}"),
    })
}
