//! Rules for Rust sources: the width of lines, the names of module files, and unsafe code.

use super::{TextFile, Violation};

/// The maximum length of a line, in characters. `rustfmt` wraps code after 100. This limit is for the lines
/// that it does not change, such as comments.
const COLUMNS_MAX: usize = 110;

/// Whether a file has only tests.
pub(super) fn is_test_file(path: &str) -> bool {
    path.ends_with("/tests.rs") || path.contains("/tests/")
}

pub(super) fn check(file: &TextFile) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut add =
        |line, message: String| violations.push(Violation::new(&file.path, line, message));
    for (index, line) in file.text.lines().enumerate() {
        let columns = line.chars().count();
        // A table in a comment cannot be wrapped.
        let is_table = ["//! |", "/// |"].iter().any(|start| line.trim_start().starts_with(start));
        if columns > COLUMNS_MAX && !is_table {
            add(index + 1, format!("{columns} columns; at most {COLUMNS_MAX}"));
        }
    }

    if file.path.ends_with("/mod.rs") {
        add(0, "a module's file is foo.rs, not foo/mod.rs".to_owned());
    }
    violations
}

/// Whether the code has the keyword `unsafe`.
pub(super) fn has_unsafe_code(text: &str) -> bool {
    words(&blank_comments_and_literals(text)).any(|word| word == "unsafe")
}

/// All identifiers and keywords.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !(c.is_alphanumeric() || c == '_')).filter(|word| !word.is_empty())
}

/// Replaces all comments and literals by spaces. The breaks between lines stay where they are.
fn blank_comments_and_literals(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let len = literal_len(rest);
        if len > 0 && !continues_word(&out, first) {
            let literal = rest.get(..len).unwrap_or(rest);
            out.extend(literal.chars().map(|c| if c == '\n' { '\n' } else { ' ' }));
            rest = rest.get(len..).unwrap_or_default();
        } else {
            out.push(first);
            rest = rest.get(first.len_utf8()..).unwrap_or_default();
        }
    }
    out
}

/// Whether `first` continues an identifier. In this case, an `r` or `b` does not begin a literal.
fn continues_word(out: &str, first: char) -> bool {
    first.is_alphabetic() && out.ends_with(|c: char| c.is_alphanumeric() || c == '_')
}

/// The length of the comment or literal that begins here; 0 if there is none.
fn literal_len(text: &str) -> usize {
    // Skips `from` bytes, and looks for `end`. Returns the length of the text up to and including `end`.
    let len_to = |end: &str, from: usize| {
        let position = text.get(from..).and_then(|rest| rest.find(end));
        position.map_or(text.len(), |position| from + position + end.len())
    };

    if text.starts_with("//") {
        return text.find('\n').unwrap_or(text.len());
    }
    if text.starts_with("/*") {
        return len_to("*/", 2);
    }

    // Literals of bytes and of C strings have a letter before the quote.
    let prefix = text.find(|c| c != 'b' && c != 'c').filter(|len| *len <= 1).unwrap_or(0);
    let body = text.get(prefix..).unwrap_or_default();
    if let Some(raw) = body.strip_prefix('r') {
        let hashes = raw.len() - raw.trim_start_matches('#').len();
        if raw.get(hashes..).is_some_and(|rest| rest.starts_with('"')) {
            return len_to(&format!("\"{}", "#".repeat(hashes)), prefix + hashes + 2);
        }
        return 0;
    }

    if body.starts_with('"') {
        return prefix + quoted_len(body, '"');
    }

    // A quote and one character, perhaps escaped, are a literal. Otherwise, the quote begins a lifetime.
    let mut inner = body.strip_prefix('\'').unwrap_or_default().chars();
    match (inner.next(), inner.next()) {
        (Some('\\'), _) | (Some(_), Some('\'')) => prefix + quoted_len(body, '\''),
        _ => 0,
    }
}

/// The length of a literal that begins and ends with `quote`.
fn quoted_len(text: &str, quote: char) -> usize {
    let mut escaped = false;
    for (index, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            c if c == quote => return index + 1,
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_literals_are_blanked_line_for_line() {
        // Dots stand for the spaces that replace comments and literals.
        for (source, expected) in [
            ("a // unsafe {\nb", "a ...........\nb"),
            ("x /* { \n } */ y", "x .....\n..... y"),
            ("f(\"}\\\"{\") {", "f(......) {"),
            ("f(r#\"{\"}\"#) {", "f(........) {"),
            ("m('{', '\\'', b'}') <'a>", "m(..., ...., ....) <'a>"),
            ("for b in b\"x\" {}", "for b in .... {}"),
        ] {
            assert_eq!(blank_comments_and_literals(source), expected.replace('.', " "));
        }
    }

    #[test]
    fn a_line_that_is_too_wide_is_a_violation() {
        let wide = TextFile {
            path: "b.rs".to_owned(),
            text: format!("// {}\n", "ä".repeat(COLUMNS_MAX)),
        };
        assert_eq!(check(&wide).len(), 1);
    }

    #[test]
    fn only_the_keyword_unsafe_counts_as_unsafe_code() {
        assert!(!has_unsafe_code("#![forbid(unsafe_code)]\n// unsafe\nlet x = \"unsafe\";"));
        assert!(has_unsafe_code("#[unsafe(no_mangle)] fn a() {}"));
        assert!(has_unsafe_code("unsafe { b() }"));
    }
}
