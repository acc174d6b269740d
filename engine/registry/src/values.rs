//! Tells whether programs can read a value of a table. A promise keeps its first value, so one that nobody
//! reads would hold up its calls.
//!
//! A program declares only the *kinds* of values that its type may take. So this refuses no value that can be
//! read, but lets some pass that cannot, such as an object that lacks a field.

use serde::de::IgnoredAny;

use crate::Registry;

/// The name of each kind in a manifest, and what people call it.
const KINDS: [(&str, &str); 9] = [
    ("string", "a text in quotes"),
    ("text", "a text that is not JSON"),
    ("integer", "an integer"),
    ("number", "a number with a fraction"),
    ("boolean", "a boolean"),
    ("array", "an array"),
    ("object", "an object"),
    ("null", "null"),
    ("empty", "empty"),
];

fn kind_of(value: &[u8]) -> &'static str {
    let value = value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value);
    let is_json = serde_json::from_slice::<IgnoredAny>(value).is_ok();
    match value.trim_ascii() {
        _ if value.is_empty() => "empty",
        _ if !is_json => "text",
        [b'"', ..] => "string",
        [b'[', ..] => "array",
        [b'{', ..] => "object",
        b"null" => "null",
        b"true" | b"false" => "boolean",
        number if number.iter().any(|byte| b".eE".contains(byte)) => "number",
        _ => "integer",
    }
}

/// Checks a value against what each of some programs reads. A kind of a later release may include any value.
fn check(programs: &[&[String]], value: &[u8]) -> Result<(), String> {
    let is_known = |kind: &String| KINDS.iter().any(|(name, _)| name == kind);
    let reads_all = |kinds: &&[String]| kinds.is_empty() || !kinds.iter().all(is_known);
    if programs.is_empty() || programs.iter().any(reads_all) {
        return Ok(());
    }

    let is_read = |kind: &str| programs.iter().copied().flatten().any(|read| read == kind);
    let own = kind_of(value);
    if is_read(own) {
        return Ok(());
    }
    let words = |is_wanted: &dyn Fn(&str) -> bool| {
        let wanted = KINDS.iter().filter(|(name, _)| is_wanted(name));
        wanted.map(|(_, words)| *words).collect::<Vec<_>>().join(", or ")
    };
    Err(format!("it is {}, and has to be {}", words(&|kind| kind == own), words(&is_read)))
}

impl Registry {
    /// Says why no kept version reads a value of the table with this full name, if that is sure. Calls that
    /// wait may run any of them.
    pub fn check_value(&self, table: &str, value: &[u8]) -> Result<(), String> {
        let Some((namespace, table)) = table.split_once('/') else { return Ok(()) };
        let deploys = self.releases().map(|it| &it.deploy).filter(|it| it.namespace == namespace);
        let declared = deploys.flat_map(|it| &it.manifest.tables).filter(|it| it.name == table);
        check(&declared.map(|it| &it.reads[..]).collect::<Vec<_>>(), value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_refused_only_if_no_program_reads_its_kind() {
        let values = [r#" "7""#, "seven", "\u{feff}-7\n", "7e0", "true", "[7]", "{}", "null", ""];
        assert_eq!(values.map(|it| kind_of(it.as_bytes())), KINDS.map(|(name, _)| name));

        let [integer, string, later] = ["integer", "string", "date"].map(|it| [it.to_owned()]);
        let why = check(&[&integer], b"").unwrap_err();
        assert_eq!(why, "it is empty, and has to be an integer");
        assert!(check(&[&integer], br#""7""#).is_err());
        for other in [&string[..], &later, &[]] {
            assert_eq!(check(&[&integer, other], br#""7""#), Ok(()));
        }
    }
}
