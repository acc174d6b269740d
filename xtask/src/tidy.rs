//! `cargo xtask tidy`: checks the rules of this repository that the compiler does not check.

mod coverage;
mod docs;
mod floors;
mod licence;
mod packages;
pub(crate) mod planted;
mod source;
mod stand_ins;
mod text;

use std::fs;
use std::path::PathBuf;

use crate::git;
use crate::run::{self, Tally};

/// A file of the repository.
pub(crate) struct TextFile {
    /// The file's path, from the root of the workspace.
    pub(crate) path: String,
    text: String,
}

/// A broken rule, and the place where it is broken.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    path: String,
    /// The line, from 1. 0 stands for the whole file.
    line: usize,
    message: String,
}

impl Violation {
    fn new(path: &str, line: usize, message: impl Into<String>) -> Self {
        Self { path: path.to_owned(), line, message: message.into() }
    }
}

/// Runs all checks. They count as one test.
pub(crate) fn run() -> anyhow::Result<Tally> {
    println!("$ tidy");
    let files = files()?;
    let metadata = run::metadata()?;
    let mut violations = packages::check(&metadata, &files)?;
    violations.extend(licence::check(&metadata)?);
    violations.extend(stand_ins::check(&metadata)?);
    for file in &files {
        violations.extend(text::check(file));
        if file.path.ends_with(".rs") {
            violations.extend(source::check(file));
            violations.extend(floors::check(file));
        }
    }
    violations.extend(planted::check(&files));
    violations.extend(coverage::check(&files)?);
    violations.extend(docs::check(&metadata, &files)?);

    for Violation { path, line, message } in &violations {
        if *line == 0 {
            println!("{path}: {message}");
        } else {
            println!("{path}:{line}: {message}");
        }
    }
    println!("tidy: {} files, {} violations", files.len(), violations.len());
    Ok(Tally::of("tidy", violations.is_empty()))
}

/// All text files that git tracks, and new ones that it does not ignore.
pub(crate) fn files() -> anyhow::Result<Vec<TextFile>> {
    let options = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let mut files = Vec::new();
    for path in git::ask(run::root(), &options)?.split_terminator('\0') {
        // Git also lists files that were deleted since the last commit. They are skipped, and so are binary
        // files.
        let Ok(bytes) = fs::read(PathBuf::from(path)) else { continue };
        if let Ok(text) = String::from_utf8(bytes) {
            files.push(TextFile { path: path.to_owned(), text });
        }
    }
    Ok(files)
}
