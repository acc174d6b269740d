//! `halfmoon logs`: prints what functions have logged or printed.

use std::process::ExitCode;
use std::time::Duration;

use halfmoon_api::history::SilentEngine;
use halfmoon_api::logs::{Line, LogsQuery};
use halfmoon_api::{Error, ErrorCode, Request};
use halfmoon_cluster::output::{self, print, with_causes};

use super::invocations::check_id;
use super::text::{printable, time_text};
use crate::cli::Logs;
use crate::client::send;

/// The pause between two requests of `--follow`.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);
/// The digits of an id that a line shows. They do as a short id.
const ID_DIGITS: usize = 12;

pub(crate) fn run(options: &Logs) -> anyhow::Result<ExitCode> {
    options.id.as_deref().map(check_id).transpose()?;
    let (invocation, function) = (options.id.clone(), options.function.clone());
    let mut query = LogsQuery { invocation, function, after: None };

    let (mut troubles, mut has_printed) = (Vec::new(), false);
    loop {
        let logs = match send(&options.target, &Request::logs(&query)) {
            Ok(logs) => logs,
            // A cluster that has answered before may be restarting.
            Err(error) if options.follow && query.after.is_some() && may_pass(&error) => {
                note_troubles(&mut troubles, vec![with_causes(&error)]);
                std::thread::sleep(FOLLOW_EVERY);
                continue;
            }
            Err(error) => return Err(error),
        };

        for line in &logs.lines {
            let text =
                if options.target.json { serde_json::to_string(line)? } else { describe(line) };
            print(&text);
            if !output::is_open() {
                return Ok(ExitCode::SUCCESS);
            }
            has_printed = true;
        }
        note_troubles(&mut troubles, logs.unanswered.iter().map(describe_silent).collect());

        // The engines need not search for a short id again.
        let whole_id = logs.lines.iter().find_map(|line| line.invocation.clone());
        query.invocation = query.invocation.map(|id| whole_id.unwrap_or(id));
        query.after = Some(logs.next);
        match (logs.more, options.follow) {
            (true, _) => {}
            (false, true) => std::thread::sleep(FOLLOW_EVERY),
            (false, false) => break,
        }
    }

    if !has_printed {
        note("no lines; engines keep the latest ones of each function until they stop");
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether the same request may succeed later.
pub(super) fn may_pass(error: &anyhow::Error) -> bool {
    let code = error.downcast_ref().and_then(Error::code);
    matches!(code, None | Some(ErrorCode::Unavailable | ErrorCode::Overloaded))
}

/// The first digits of a call's id.
pub(super) fn short(id: &str) -> &str {
    id.get(..ID_DIGITS).unwrap_or(id)
}

pub(super) fn describe(Line { at_ms, invocation, function, level, text }: &Line) -> String {
    let id = invocation.as_deref().map_or("-", short);
    printable(&format!("{} {id:<ID_DIGITS$} {function} {level:<6} {text}", time_text(*at_ms)))
}

pub(super) fn describe_silent(SilentEngine { engine, why }: &SilentEngine) -> String {
    format!("engine {engine} does not answer ({why}), so what it has is missing")
}

/// Prints those of the present troubles that are new.
fn note_troubles(earlier: &mut Vec<String>, present: Vec<String>) {
    present.iter().filter(|trouble| !earlier.contains(trouble)).for_each(|trouble| note(trouble));
    *earlier = present;
}

fn note(text: &str) {
    output::note(&format!("halfmoon: {text}"));
}
