//! Texts that must not be in the source tree.

use super::source::is_test_file;
use super::{TextFile, Violation};

/// A text that must not occur. It is in two parts here, so that this file itself does not contain it.
struct Banned {
    parts: (&'static str, &'static str),
    scope: Scope,
    why: &'static str,
}

/// The files in which a text is banned.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// All files.
    All,
    /// Rust sources.
    Rust,
    /// Rust sources except tests and examples.
    Code,
}

impl Scope {
    fn covers(self, path: &str) -> bool {
        let is_rust = path.ends_with(".rs");
        match self {
            Self::All => true,
            Self::Rust => is_rust,
            Self::Code => is_rust && !is_test_file(path) && !path.contains("/examples/"),
        }
    }
}

const fn banned(parts: (&'static str, &'static str), scope: Scope, why: &'static str) -> Banned {
    Banned { parts, scope, why }
}

const UNFINISHED: &str =
    "unfinished work: do it, or say in a page of docs/design why it is not done";

const BANNED: &[Banned] = &[
    banned(("TO", "DO"), Scope::All, UNFINISHED),
    banned(("FIX", "ME"), Scope::All, UNFINISHED),
    banned(("X", "XX"), Scope::All, UNFINISHED),
    banned(("todo", "!("), Scope::Rust, UNFINISHED),
    banned(("unimplemented", "!("), Scope::Rust, UNFINISHED),
    banned(("#[ign", "ore"), Scope::Rust, "a test that cannot run says so when it runs"),
    banned(("#[all", "ow("), Scope::Code, "#[expect(…, reason = \"…\")] instead"),
    banned(("#![all", "ow("), Scope::Code, "#![expect(…, reason = \"…\")] instead"),
    banned(("Box<dyn Er", "ror"), Scope::Rust, "an error enum of the operation instead"),
];

/// A line that contains this text is exempt from the bans. Such a line is the `ignore` attribute of a test
/// that only other tests start, as a separate process.
const RUN_BY_TESTS: &str = "= \"run by other tests";

/// Files that were not written for this project.
const EXEMPT_FILES: &[&str] = &["Cargo.lock", "LICENSE-APACHE", "LICENSE-MIT"];

pub(super) fn check(file: &TextFile) -> Vec<Violation> {
    if EXEMPT_FILES.contains(&file.path.as_str()) {
        return vec![];
    }
    let mut violations = Vec::new();
    for banned in BANNED.iter().filter(|banned| banned.scope.covers(&file.path)) {
        let text = [banned.parts.0, banned.parts.1].concat();
        for (index, line) in file.text.lines().enumerate() {
            if contains_word(line, &text) && !line.contains(RUN_BY_TESTS) {
                let message = format!("{text}: {}", banned.why);
                violations.push(Violation::new(&file.path, index + 1, message));
            }
        }
    }

    for (index, line) in file.text.lines().enumerate() {
        if line.ends_with([' ', '\t']) {
            violations.push(Violation::new(&file.path, index + 1, "space at the end of the line"));
        }
    }

    if !file.text.is_empty() && !file.text.ends_with('\n') {
        violations.push(Violation::new(&file.path, 0, "no line end at the end of the file"));
    }
    violations
}

/// Whether a line contains `text`, and not only as a part of a longer word.
fn contains_word(line: &str, text: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(text).any(|(start, _)| {
        let before = line.get(..start).unwrap_or_default();
        let after = line.get(start + text.len()..).unwrap_or_default();
        let continues_word = text.starts_with(is_word) && before.ends_with(is_word);
        let is_continued = text.ends_with(is_word) && after.starts_with(is_word);
        !continues_word && !is_continued
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banned_words_are_found_where_they_stand_alone() {
        let marker = ["TO", "DO"].concat();
        let file = |text: String| TextFile { path: "a.rs".to_owned(), text };
        assert_eq!(check(&file(format!("// x\n// {marker}: y\n")))[0].line, 2);
        assert_eq!(check(&file(format!("let A{marker}S = 1;\n"))), []);
        assert_eq!(check(&file("a \n".to_owned())).len(), 1);
        assert_eq!(check(&file("a".to_owned())).len(), 1);
    }
}
