//! `halfmoon bench compare`: lists the figures that differ between two reports.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use halfmoon_bench::compare::{Change, Run, compare, table};
use serde_json::json;

use super::figures::JSON;
use crate::cli::bench::BenchCompare;
use crate::commands::print;

pub(super) fn run(arguments: &BenchCompare) -> anyhow::Result<ExitCode> {
    let changes = compare(&read(&arguments.before)?, &read(&arguments.after)?);
    anyhow::ensure!(!changes.is_empty(), "the two reports have no figure in common");
    if arguments.json {
        print(&json!({ "changes": changes }).to_string());
        return Ok(ExitCode::SUCCESS);
    }

    let is_shown = |change: &&Change| arguments.all || change.is_clear;
    let shown: Vec<&Change> = changes.iter().filter(is_shown).collect();
    if !shown.is_empty() {
        print(table(shown.iter().copied()).text().trim_end());
    }

    let clear = changes.iter().filter(|change| change.is_clear).count();
    print(&format!(
        "{clear} of {} figures differ by more than the spread of the rounds",
        changes.len()
    ));
    Ok(ExitCode::SUCCESS)
}

/// Reads a report: its directory, or the JSON file in it.
fn read(place: &Path) -> anyhow::Result<Run> {
    let file = if place.is_dir() { place.join(JSON) } else { place.to_owned() };
    let text = std::fs::read_to_string(&file);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is not a report", file.display()))
}
