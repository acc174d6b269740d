//! `halfmoon deploy --check`: says what a program would make of the calls that have not ended.

use std::collections::BTreeMap;
use std::process::ExitCode;

use halfmoon_api::Request;
use halfmoon_api::functions::{CheckedCall, DeployCheck};

use super::short;
use crate::cli::Target;
use crate::client::send;
use crate::commands::print;
use crate::commands::text::printable;

/// The most differences that are shown for one function.
const SHOWN_MAX: usize = 5;

pub(super) fn run(target: &Target, request: &Request<DeployCheck>) -> anyhow::Result<ExitCode> {
    let report = send(target, request)?;
    if target.json {
        print(&serde_json::to_string(&report)?);
    } else {
        describe(&report).iter().for_each(|line| print(line));
    }
    let could_all_move = report.calls.iter().all(|call| call.differs.is_none());
    Ok(if could_all_move { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn describe(DeployCheck { version, suspended, running, more, calls }: &DeployCheck) -> Vec<String> {
    let at_least = if *more { "at least " } else { "" };
    let mut lines = vec![format!(
        "version {} is not deployed; it has replayed {} of {at_least}{suspended} waiting or parked calls",
        short(version),
        calls.len()
    )];

    let mut by_function = BTreeMap::<_, Vec<_>>::new();
    calls.iter().for_each(|call| by_function.entry(&call.function).or_default().push(call));
    for (function, calls) in by_function {
        let movable = calls.iter().filter(|call| call.differs.is_none()).count();
        lines.push(format!("  {function:<32} {movable} of {} could move", calls.len()));
        lines.extend(differences(&calls));
    }

    let uncompared = calls.iter().filter(|call| call.uncompared && call.differs.is_none()).count();
    if uncompared > 0 {
        lines.push(format!(
            "calls with recorded steps whose arguments cannot be compared: {uncompared}"
        ));
    }
    if *running > 0 {
        lines.push(format!("calls that are on an engine, and so were not replayed: {running}"));
    }
    lines
}

/// One line for each kind of difference, with a call that has it. Texts that differ only in their words with
/// digits, or in an input, are of one kind.
fn differences(calls: &[&CheckedCall]) -> Vec<String> {
    let mut kinds = BTreeMap::<Vec<&str>, (usize, &str, &str)>::new();
    for CheckedCall { id, differs, .. } in calls {
        let Some(why) = differs else { continue };
        let words = why.split(" with `").take(1).flat_map(str::split_whitespace);
        let kind = words.filter(|word| !word.contains(char::is_numeric)).collect();
        kinds.entry(kind).or_insert((0, id, why)).0 += 1;
    }

    let line = |(count, id, why): &(usize, &str, &str)| {
        format!("    {count} like {id}: {}", printable(why))
    };
    let mut lines: Vec<_> = kinds.values().take(SHOWN_MAX).map(line).collect();
    lines.extend((kinds.len() > SHOWN_MAX).then(|| "    --json has all differences".to_owned()));
    lines
}
