//! Names of namespaces, functions and tables.

pub use halfmoon_wire::names::{BadName, DEFAULT_NAMESPACE, NAME_MAX_BYTES, check};

/// If a name is not known, at most this many similar ones are suggested.
pub const SUGGESTIONS_MAX: usize = 3;

/// The full name of a table, as it appears in tags, records and the state store.
#[must_use]
pub fn table(namespace: &str, table: &str) -> String {
    let mut name = String::with_capacity(namespace.len() + 1 + table.len());
    name.push_str(namespace);
    name.push('/');
    name.push_str(table);
    name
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
    fn the_most_similar_names_come_first() {
        let known = ["search", "reserve", "research", "geo"];
        assert_eq!(similar("serch", known.into_iter()), ["search"]);
        assert_eq!(similar("search", known.into_iter()), ["search", "research"]);
        assert!(similar("zzzzzz", known.into_iter()).is_empty());
    }
}
