//! The ledger has the commit on which each stage outside the core has last passed.
//!
//! A stage is *due* once one of its own files has changed since then, or [`OTHER_LINES_MAX`] other lines.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::git;
use crate::run::{Tally, Time, root};
use crate::stages::{self, When};

pub(crate) const FILE: &str = ".ci/passed.json";

/// About the work of one feature.
const OTHER_LINES_MAX: u64 = 5000;

/// What the ledger knows of a stage.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    /// The last commit on which all of it has run and passed. `None`: there is none, or it has failed since.
    passed: Option<String>,
    /// How long that run took, with the builds that it needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<Time>,
    /// What a later run could not try on its machine, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    skipped: Vec<String>,
}

/// Why a stage is due.
#[derive(Debug, PartialEq, Eq)]
enum Reason {
    NotPassed,
    /// The commit of the entry is no ancestor, as after a rebase or in a shallow clone.
    UnknownCommit,
    OwnFile(String),
    OtherLines(u64),
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotPassed => write!(f, "it has not passed yet"),
            Self::UnknownCommit => write!(f, "it has passed on a commit outside this history"),
            Self::OwnFile(path) => write!(f, "{path} has changed"),
            Self::OtherLines(lines) => write!(f, "{lines} lines have changed"),
        }
    }
}

/// The ledger of a repository.
pub(crate) struct Ledger<'a> {
    repository: &'a Path,
}

impl<'a> Ledger<'a> {
    pub(crate) const fn of(repository: &'a Path) -> Self {
        Self { repository }
    }

    /// The entries, by the names of their stages.
    pub(crate) fn entries(&self) -> anyhow::Result<BTreeMap<String, Entry>> {
        let text = fs::read_to_string(self.repository.join(FILE)).context(FILE)?;
        serde_json::from_str(&text).context(FILE)
    }

    /// Runs a stage, and writes its entry. A stage that fails is due, even if it has passed before.
    pub(crate) fn record(&self, name: &str, run: impl FnOnce() -> Tally) -> anyhow::Result<Tally> {
        let (before, tally, after) = (self.commit()?, run(), self.commit()?);
        let Some(commit) = before.filter(|commit| after.as_ref() == Some(commit)) else {
            println!("{name} gets no entry in {FILE}: it has not run on one commit, unchanged");
            return Ok(tally);
        };

        let mut entries = self.entries()?;
        let entry = entries.entry(name.to_owned()).or_default();
        entry.skipped.clone_from(&tally.skipped);
        if !tally.failed.is_empty() {
            (entry.passed, entry.time) = (None, None);
        } else if tally.skipped.is_empty() {
            entry.passed = Some(commit);
            entry.time = tally.times.last().map(|&(_, time)| time);
        }
        fs::write(self.repository.join(FILE), serde_json::to_string_pretty(&entries)? + "\n")?;
        println!("the entry of {name} is written to {FILE}");
        Ok(tally)
    }

    /// The commit that is checked out. `None`: a file other than the ledger differs from it.
    fn commit(&self) -> anyhow::Result<Option<String>> {
        let changes = self.git(&["status", "--porcelain", "--", &format!(":!{FILE}")])?;
        changes.is_empty().then(|| git::head(self.repository)).transpose()
    }

    /// Why a stage with these files and folders of its own is due, if it is.
    fn reason(&self, entry: &Entry, own: &[&str]) -> anyhow::Result<Option<Reason>> {
        let Some(commit) = &entry.passed else { return Ok(Some(Reason::NotPassed)) };
        if self.git(&["merge-base", "--is-ancestor", commit, "HEAD"]).is_err() {
            return Ok(Some(Reason::UnknownCommit));
        }

        // Without a path, git would list all files.
        if !own.is_empty() {
            let changed = self.git(&[&["diff", "--name-only", commit, "--"], own].concat())?;
            if let Some(path) = changed.lines().next() {
                return Ok(Some(Reason::OwnFile(path.to_owned())));
            }
        }

        // Each row has the added lines, the removed lines, and a path.
        let rows = self.git(&["diff", "--numstat", commit, "--", &format!(":!{FILE}")])?;
        let counts = rows.lines().flat_map(|row| row.split('\t').take(2));
        let lines = counts.filter_map(|count| count.parse::<u64>().ok()).sum();
        Ok((lines >= OTHER_LINES_MAX).then_some(Reason::OtherLines(lines)))
    }

    fn git(&self, arguments: &[&str]) -> anyhow::Result<String> {
        git::ask(self.repository, arguments)
    }
}

/// Prints the stages that are due, and why. Returns their names.
pub(crate) fn print_due() -> anyhow::Result<Vec<&'static str>> {
    let ledger = Ledger::of(root());
    let (mut entries, mut due) = (ledger.entries()?, Vec::new());
    for stage in stages::all() {
        let When::Due(own) = stage.when else { continue };
        let entry = entries.remove(stage.name).unwrap_or_default();
        if let Some(reason) = ledger.reason(&entry, own)? {
            println!("due: {}: {reason}", stage.name);
            entry.skipped.iter().for_each(|why| println!("     its last run has left out {why}"));
            due.push(stage.name);
        }
    }

    match due.len() {
        0 => println!("no stage is due"),
        count => println!("stages that are due: {count}; `cargo xtask ci --due` runs them"),
    }
    Ok(due)
}
