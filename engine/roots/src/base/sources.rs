//! Which namespaces a text about a root comes from, if not from the root's own.
//!
//! A callee's failure or step may quote the keys and values of its namespace. Records keep such a text as a
//! string, so its sources are its beginning: `[in bank] the function panicked: …`. A function that begins its
//! own text like this only hides that text. An engine that says more about such a text has to `quote` it.

use halfmoon_registry::names;
use halfmoon_wire::FunctionName;

const BEFORE: &str = "[in ";
const AFTER: &str = "] ";

/// The namespace of a function, unless it is that of the root.
pub(crate) fn of<'a>(function: &'a FunctionName, root: &FunctionName) -> Option<&'a str> {
    Some(function.namespace()).filter(|namespace| *namespace != root.namespace())
}

/// Adds a source to a text.
pub(crate) fn add(namespace: &str, text: &str) -> String {
    match split(text).0.contains(&namespace) {
        true => text.to_owned(),
        false => [BEFORE, namespace, AFTER, text].concat(),
    }
}

/// Puts words before a text. Its sources stay at the beginning.
pub(crate) fn quote(words: &str, text: &str) -> String {
    let rest = split(text).1;
    [&text[..text.len() - rest.len()], words, rest].concat()
}

/// The sources of a text, and the rest of it.
#[must_use]
pub fn split(mut text: &str) -> (Vec<&str>, &str) {
    let mut namespaces = Vec::new();
    while let Some((namespace, rest)) =
        text.strip_prefix(BEFORE).and_then(|it| it.split_once(AFTER))
        && names::check(namespace).is_ok()
    {
        namespaces.push(namespace);
        text = rest;
    }
    (namespaces, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_has_each_source_once() {
        let text = ["bank", "audit", "bank"]
            .iter()
            .fold("[in a b] no".to_owned(), |text, it| add(it, &text));
        assert_eq!(split(&text), (vec!["audit", "bank"], "[in a b] no"));
    }
}
