//! Environment variables as users and their tools set them.

use std::ffi::{OsStr, OsString};

/// Returns the value of an environment variable. An empty variable has none. Quotes around the value are
/// removed, because some programs keep the quotes when they read variables from a file.
pub fn unquoted(raw: &OsStr) -> Option<OsString> {
    let Some(text) = raw.to_str() else { return Some(raw.to_owned()) };
    let text = text.trim();
    let value = ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
        .unwrap_or(text);
    (!value.is_empty()).then(|| value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_is_read_without_quotes_and_an_empty_one_is_not_set() {
        for (raw, expected) in [
            ("", None),
            ("  ", None),
            ("\"\"", None),
            ("8080", Some("8080")),
            (" '8080' ", Some("8080")),
            ("\"a b\"", Some("a b")),
        ] {
            assert_eq!(unquoted(OsStr::new(raw)), expected.map(OsString::from), "{raw:?}");
        }
    }
}
