//! The part of `halfmoon invocations show` that tells what an invocation was asked, and what it has done.

use halfmoon_api::history::{History, Step};
use serde_json::Value;

use crate::commands::logs::describe_silent;
use crate::commands::text::time_text;

/// How many characters of an input are shown without `--json`.
const INPUT_CHARS_MAX: usize = 1000;

pub(super) fn describe(history: &History) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(history.key.as_ref().map(|key| format!("key: {key}")));
    lines.extend(describe_input(history));
    lines.extend(history.started_at_ms.map(|ms| format!("started: {}", time_text(ms))));
    lines.extend(history.caller.as_ref().map(|caller| format!("caller: {caller}")));

    lines.push(match &history.steps_missing {
        Some(why) => format!("steps ({why}):"),
        None => "steps:".to_owned(),
    });
    for Step { kind, detail, at_ms, depth } in &history.steps {
        let indent = "  ".repeat(*depth as usize);
        let kind = kind.as_str().replace('_', " ");
        lines.push(
            format!("  {}  {indent}{kind} {detail}", time_text(*at_ms)).trim_end().to_owned(),
        );
    }

    lines.extend(history.unanswered.iter().map(describe_silent));
    lines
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
