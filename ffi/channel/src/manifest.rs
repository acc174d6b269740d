//! Finds a program's manifest in what it has printed. Its `main` may print, too, and so may a harness of
//! tests that it is part of.

use serde_json::{Deserializer, Value};

/// The most bytes that are read of what a program prints.
pub const PRINTED_MAX_BYTES: usize = 1024 * 1024;
/// The most JSON objects that are tried, whole or broken.
const TRIES_MAX: usize = 4096;

/// The first JSON object that has a list of functions.
#[must_use]
pub fn find(printed: &[u8]) -> Option<&[u8]> {
    let starts = (0..printed.len()).filter(|at| printed[*at] == b'{');
    // Every SDK begins with its name. So any number of other objects may come before.
    let of_sdks = starts.clone().filter(|at| printed[*at..].starts_with(br#"{"sdk":"#));
    of_sdks.chain(starts).take(TRIES_MAX).find_map(|at| {
        let mut values = Deserializer::from_slice(&printed[at..]).into_iter::<Value>();
        let has_functions = values.next()?.ok()?["functions"].is_array();
        has_functions.then(|| &printed[at..at + values.byte_offset()])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifest_is_found_among_anything_else() {
        let manifest = br#"{"sdk":"c 0.7.0","functions":[{"name":"f"}]}"#;
        let many = "{}\n".repeat(2 * TRIES_MAX);
        let others: [&[u8]; 6] = [
            b"",
            b"starting\n",
            b"\xff {",
            br#"{"sdk":1}"#,
            br#"{"functions":[]}"#,
            many.as_bytes(),
        ];
        for other in others {
            assert_eq!(find(&[other, manifest, other].concat()), Some(&manifest[..]));
        }
        assert_eq!(find(br#"a { "functions": [] } b"#), Some(&br#"{ "functions": [] }"#[..]));
        assert_eq!(find(br#"{"functions":"#), None);
    }
}
