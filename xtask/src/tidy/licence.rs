//! Checks the licences of all dependencies against a list of permissive ones.

use anyhow::Context as _;
use serde_json::Value;

use super::Violation;

/// Licences that only require passing on their text and a notice.
const ALLOWED: &[&str] = &[
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CC0-1.0",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "MIT-0",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];

/// Packages that have their licence only in a file, and what this licence is.
const LICENCE_FILES: &[(&str, &str)] = &[("rdma-sys", "MIT")];

pub(super) fn check(metadata: &Value) -> anyhow::Result<Vec<Violation>> {
    let mut violations = Vec::new();
    for package in metadata["packages"].as_array().context("no packages")? {
        let name = package["name"].as_str().unwrap_or_default();
        let from_file = LICENCE_FILES.iter().find(|(package, _)| *package == name);
        let licence = package["license"].as_str().or(from_file.map(|(_, licence)| *licence));
        match licence {
            Some(expression) if is_allowed(expression) => {}
            Some(other) => {
                let message = format!("{name} is under {other}, which is not on the allow list");
                violations.push(Violation::new("Cargo.lock", 0, message));
            }
            None => {
                violations.push(Violation::new("Cargo.lock", 0, format!("{name} has no licence")));
            }
        }
    }
    Ok(violations)
}

/// Whether the licences in [`ALLOWED`] satisfy an SPDX expression. An expression that cannot be parsed is
/// refused.
fn is_allowed(expression: &str) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let words: Vec<&str> = spaced.split_whitespace().collect();
    let mut rest = words.as_slice();
    parse_or(&mut rest) == Some(true) && rest.is_empty()
}

/// Reads licences that are joined by `OR`, and removes them from `words`. Returns whether they are allowed.
fn parse_or(words: &mut &[&str]) -> Option<bool> {
    let mut allowed = parse_and(words)?;
    while let Some(rest) = words.strip_prefix(&["OR"]) {
        *words = rest;
        allowed |= parse_and(words)?;
    }
    Some(allowed)
}

/// As [`parse_or`], for licences that are joined by `AND`.
fn parse_and(words: &mut &[&str]) -> Option<bool> {
    let mut allowed = parse_one(words)?;
    while let Some(rest) = words.strip_prefix(&["AND"]) {
        *words = rest;
        allowed &= parse_one(words)?;
    }
    Some(allowed)
}

/// As [`parse_or`], for one licence or an expression in parentheses.
fn parse_one(words: &mut &[&str]) -> Option<bool> {
    let (&first, rest) = words.split_first()?;
    *words = rest;
    if first == "(" {
        let allowed = parse_or(words)?;
        *words = words.strip_prefix(&[")"])?;
        return Some(allowed);
    }
    if let [with, exception, rest @ ..] = *words
        && *with == "WITH"
    {
        *words = rest;
        return Some(ALLOWED.contains(&format!("{first} WITH {exception}").as_str()));
    }
    Some(ALLOWED.contains(&first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_is_allowed_if_the_allowed_licences_satisfy_it() {
        for good in [
            "MIT",
            "MIT/Apache-2.0",
            "Apache-2.0 OR GPL-2.0-only",
            "(MIT OR GPL-3.0) AND Unicode-3.0",
            "Apache-2.0 WITH LLVM-exception OR Apache-2.0 OR MIT",
        ] {
            assert!(is_allowed(good), "{good}");
        }
        for bad in [
            "GPL-3.0-only",
            "MIT AND GPL-2.0",
            "(MIT OR Apache-2.0) AND LGPL-2.1-or-later",
            "Apache-2.0 WITH Something-exception",
            "",
            "MIT OR",
            "(MIT",
            "MIT Apache-2.0",
        ] {
            assert!(!is_allowed(bad), "{bad}");
        }
    }
}
