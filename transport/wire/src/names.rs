//! The names of functions, tables and namespaces, and their rule. Programs and engines check it.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// If a client names a function without a namespace, this one is meant.
pub const DEFAULT_NAMESPACE: &str = "default";
/// The most bytes of a name.
pub const NAME_MAX_BYTES: usize = 64;
/// The rule in words.
pub const RULE: &str = "1 to 64 letters, digits, '_' and '-', beginning with a letter or '_'";

/// A name that breaks the rule.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{name:?} is not a name: {RULE}")]
pub struct BadName {
    name: String,
}

/// The full name of a function: its namespace, and its name there. As a `str`, it is the name that clients
/// and records use, which leaves out the default namespace. A clone shares the text.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct FunctionName {
    text: Arc<str>,
    /// Where the name begins in the text, behind the namespace and its dot.
    name_at: usize,
}

impl FunctionName {
    /// The function `name` of `namespace`.
    pub fn new(namespace: &str, name: &str) -> Result<Self, BadName> {
        check(namespace)?;
        check(name)?;
        Ok(match namespace {
            DEFAULT_NAMESPACE => Self::recorded(name),
            _ => Self::recorded(&[namespace, ".", name].concat()),
        })
    }

    /// Parses `name` or `namespace.name`. A name without a namespace gets the namespace `home`.
    pub fn parse(text: &str, home: &str) -> Result<Self, BadName> {
        let (namespace, name) = text.split_once('.').unwrap_or((home, text));
        Self::new(namespace, name)
    }

    /// The name that an engine has written as this text. If the text breaks the rule, no function has it.
    #[must_use]
    pub fn recorded(text: &str) -> Self {
        Self {
            text: text.into(),
            name_at: text.bytes().position(|byte| byte == b'.').map_or(0, |dot| dot + 1),
        }
    }

    /// A placeholder for names that are not known. Under it, such functions can share seats.
    #[must_use]
    pub fn unknown() -> Self {
        Self::default()
    }

    /// The namespace.
    #[inline]
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.name_at.checked_sub(1).map_or(DEFAULT_NAMESPACE, |dot| &self.text[..dot])
    }

    /// The name within the namespace.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.text[self.name_at..]
    }
}

impl Deref for FunctionName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

/// Sorts by the namespace first.
impl Ord for FunctionName {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // Most look-ups are made with a clone of the name that they find.
        if Arc::ptr_eq(&self.text, &other.text) { Ordering::Equal } else { self.cmp_texts(other) }
    }
}

impl PartialOrd for FunctionName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl FunctionName {
    fn cmp_texts(&self, other: &Self) -> Ordering {
        let by_namespace = match (self.name_at, other.name_at) {
            (0, 0) => Ordering::Equal,
            _ => self.namespace().cmp(other.namespace()),
        };
        by_namespace.then_with(|| self.text.cmp(&other.text))
    }

    /// The name with its namespace, even if that is the default one. Ids follow from this and a key.
    #[must_use]
    pub fn with_namespace(&self) -> String {
        [self.namespace(), ".", self.name()].concat()
    }
}

impl fmt::Display for FunctionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

impl fmt::Debug for FunctionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

/// Checks that a name keeps to the [`RULE`].
pub fn check(name: &str) -> Result<(), BadName> {
    let has_good_start =
        name.bytes().next().is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    let has_good_letters =
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-');
    if has_good_start && has_good_letters && name.len() <= NAME_MAX_BYTES {
        return Ok(());
    }
    Err(BadName { name: name.chars().take(NAME_MAX_BYTES).collect() })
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
    fn names_are_sorted_by_their_namespace_and_are_the_same_after_a_record() {
        let texts = ["a.z", "a-b.a", "a", "default.b", "z", "e.a"];
        let names = texts.map(|text| FunctionName::parse(text, DEFAULT_NAMESPACE).unwrap());
        assert!(names.is_sorted_by(|a, b| a < b), "{names:?}");
        assert_eq!(names.each_ref().map(|name| FunctionName::recorded(name)), names);
    }

    #[test]
    fn names_that_break_the_rule_are_refused() {
        assert!(RULE.contains(&format!("1 to {NAME_MAX_BYTES} letters")));
        for good in ["a", "_", "A-b_9", &"x".repeat(NAME_MAX_BYTES)] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["", "1st", "-a", "a b", "a.b", "a/b", "é", &"x".repeat(NAME_MAX_BYTES + 1)] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }
}
