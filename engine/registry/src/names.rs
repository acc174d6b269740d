//! Names of namespaces, functions and tables.

use std::fmt;

pub use halfmoon_channel::names::{BadName, NAME_MAX_BYTES, check};

/// If a client names a function without a namespace, this one is meant.
pub const DEFAULT_NAMESPACE: &str = "default";

/// If a name is not known, at most this many similar ones are suggested.
pub const SUGGESTIONS_MAX: usize = 3;

/// The full name of a function: its namespace, and its name there.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FunctionName {
    namespace: String,
    name: String,
}

impl FunctionName {
    /// The function `name` of `namespace`.
    pub fn new(namespace: &str, name: &str) -> Result<Self, BadName> {
        check(namespace)?;
        check(name)?;
        Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    /// Parses `name` or `namespace.name`. A name without a namespace gets the namespace `home`.
    pub fn parse(text: &str, home: &str) -> Result<Self, BadName> {
        match text.split_once('.') {
            Some((namespace, name)) => Self::new(namespace, name),
            None => Self::new(home, text),
        }
    }

    /// The function with this name, or a placeholder if its name is not known. Under the placeholder, such
    /// functions can share seats.
    pub fn or_unknown(name: Option<&str>) -> Self {
        let known = name.and_then(|name| Self::parse(name, DEFAULT_NAMESPACE).ok());
        known.unwrap_or_else(|| Self {
            namespace: DEFAULT_NAMESPACE.to_owned(),
            name: String::new(),
        })
    }

    /// The namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The name within the namespace.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// Prints the name that clients use, which leaves out the default namespace.
impl fmt::Display for FunctionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace == DEFAULT_NAMESPACE {
            f.write_str(&self.name)
        } else {
            write!(f, "{}.{}", self.namespace, self.name)
        }
    }
}

/// The full name of a table, as it appears in tags, records and the state store.
#[must_use]
pub fn table(namespace: &str, table: &str) -> String {
    format!("{namespace}/{table}")
}

/// The known names that are similar to `wanted`, the most similar first. A name is similar if at most a third
/// of its letters differ. If `wanted` has at least three letters, it is also enough that one of the two names
/// contains the other.
#[must_use]
pub fn similar<'a>(wanted: &str, known: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut ranked: Vec<(usize, &str)> = Vec::new();
    for name in known {
        let distance = strsim::levenshtein(wanted, name);
        let is_close = distance * 3 <= name.len().max(wanted.len());
        let contains = wanted.len() >= 3 && (name.contains(wanted) || wanted.contains(name));
        if is_close || contains {
            ranked.push((distance, name));
        }
    }

    ranked.sort_unstable();
    ranked.into_iter().take(SUGGESTIONS_MAX).map(|(_, name)| name.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_without_a_namespace_gets_that_of_its_caller() {
        let name = FunctionName::parse("search", "travel").unwrap();
        assert_eq!(name.to_string(), "travel.search");
        let name = FunctionName::parse("travel.search", "default").unwrap();
        assert_eq!((name.namespace(), name.name()), ("travel", "search"));
        assert_eq!(FunctionName::parse("hello", "default").unwrap().to_string(), "hello");
    }

    #[test]
    fn bad_names_are_refused() {
        for bad in ["", "a b", "a.b.c", ".x", "x.", "1st", "é", &"x".repeat(65), "a/b"] {
            assert!(FunctionName::parse(bad, "default").is_err(), "{bad}");
        }
    }

    #[test]
    fn the_most_similar_names_come_first() {
        let known = ["search", "reserve", "research", "geo"];
        assert_eq!(similar("serch", known.into_iter()), ["search"]);
        assert_eq!(similar("search", known.into_iter()), ["search", "research"]);
        assert!(similar("zzzzzz", known.into_iter()).is_empty());
    }
}
