//! The *argument hash* of a step. A replay finds a recorded answer by its place. If a mended loop begins one
//! element earlier, each element would get the answer of its neighbour. So a step says what it has answered.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{DecodeError, Reader, Writer, broken};

/// This kind comes before that of a step whose argument hash is only for other versions.
const KIND: u8 = 36;
/// The same for any other argument hash.
const KIND_WITH_OWN: u8 = 48;

/// JSON with more levels counts as bytes. No SDK writes it.
const DEPTH_MAX: usize = 128;

/// What a function has asked for with one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArgumentHash {
    /// A hash of the arguments that another version has to repeat. `None`: any will do.
    pub digest: Option<u64>,
    /// The beginning of the function's version.
    pub version: u64,
    /// A hash of the arguments that the same version has to repeat. `None`: any will do.
    pub own: Option<u64>,
}

impl ArgumentHash {
    /// Whether the answer that was recorded with this hash counts for `now`.
    #[must_use]
    pub fn answers(self, now: Self) -> bool {
        let compared = match self.version == now.version {
            true => self.own.zip(now.own).filter(|_| !broken!(OwnHashesPass)),
            false => self.digest.zip(now.digest),
        };
        compared.is_none_or(|(recorded, now)| recorded == now)
    }

    pub(super) fn encode(self, out: &mut Writer<'_>) {
        match (self.digest, self.own) {
            (None, None) => {}
            (Some(digest), None) => drop(out.u8(KIND).u64(digest).u64(self.version)),
            (digest, Some(own)) => {
                out.u8(KIND_WITH_OWN).u64(own).u64(self.version);
                out.option(digest, |out, digest| _ = out.u64(digest));
            }
        }
    }

    /// Parses an argument hash, if one comes next.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        if !matches!(reader.rest().first(), Some(&(KIND | KIND_WITH_OWN))) {
            return Ok(None);
        }
        let (kind, first, version) = (reader.u8()?, Some(reader.u64()?), reader.u64()?);
        Ok(Some(match kind {
            KIND => Self { digest: first, version, own: None },
            _ => Self { digest: reader.option(Reader::u64)?, version, own: first },
        }))
    }

    /// Whether a value that begins with this byte may have parts in an order that means nothing.
    #[must_use]
    pub const fn may_be_unordered(first: u8) -> bool {
        matches!(first, b'{' | b'[')
    }

    /// The hash by which a replay compares a value. In JSON, the order of an object's members does not count,
    /// because a hash map has another one in each attempt.
    #[must_use]
    pub fn digest_of(value: &[u8]) -> u64 {
        let mut rest = value;
        let is_json = value.first().is_some_and(|first| Self::may_be_unordered(*first));
        let of_json = is_json.then(|| take_json(&mut rest, DEPTH_MAX)).flatten();
        of_json
            .filter(|_| rest.trim_ascii().is_empty() && !broken!(OrderOfMembersCounts))
            .unwrap_or_else(|| xxh3_64(value))
    }

    /// A hash of two hashes, which depends on their order.
    #[must_use]
    pub fn digest_of_both(first: u64, second: u64) -> u64 {
        xxh3_64_with_seed(&second.to_le_bytes(), first)
    }
}

/// Hashes the JSON value at the beginning of `rest`. Unlike a parser, this builds and checks nothing, because
/// each write of each call comes here.
fn take_json(rest: &mut &[u8], levels: usize) -> Option<u64> {
    let text = rest.trim_ascii_start();
    let len = match *text.first()? {
        open @ (b'{' | b'[') => {
            *rest = &text[1..];
            return take_parts(rest, open == b'{', levels.checked_sub(1)?);
        }
        b'"' => {
            let mut len = 1;
            loop {
                len += text.get(len..)?.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
                if text[len] == b'"' {
                    break len + 1;
                }
                len += 2;
            }
        }
        _ => text.iter().position(|byte| matches!(byte, b',' | b']' | b'}' | ..=b' '))?,
    };
    *rest = &text[len..];
    (len > 0).then(|| xxh3_64(&text[..len]))
}

/// Hashes the rest of an object or an array, after its first byte.
fn take_parts(rest: &mut &[u8], is_object: bool, levels: usize) -> Option<u64> {
    let end = if is_object { b'}' } else { b']' };
    let mut digest = u64::from(end);
    if take_byte(rest, end) {
        return Some(digest);
    }
    loop {
        let part = take_json(rest, levels)?;
        digest = match is_object {
            true if !take_byte(rest, b':') => return None,
            true => {
                digest.wrapping_add(ArgumentHash::digest_of_both(part, take_json(rest, levels)?))
            }
            false => ArgumentHash::digest_of_both(digest, part),
        };
        if !take_byte(rest, b',') {
            return take_byte(rest, end).then_some(digest);
        }
    }
}

fn take_byte(rest: &mut &[u8], wanted: u8) -> bool {
    rest.trim_ascii_start().strip_prefix(&[wanted]).inspect(|after| *rest = after).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_order_of_members_and_the_spaces_between_them_do_not_count() {
        let digest = |text: &str| ArgumentHash::digest_of(text.as_bytes());
        assert_eq!(
            digest(r#"[{"a":1,"b":{"c":"}\",","d":[]}},{}]"#),
            digest(r#"[ {"b": {"d": [ ], "c": "}\","}, "a": 1 }, {} ] "#)
        );

        let deep = "[".repeat(100_000);
        let others = [
            r#"{"a":1,"b":2}"#,
            r#"{"a":2,"b":1}"#,
            r#"{"a":1,"b":"2"}"#,
            r#"{"a":1,"b":2}x"#,
            r#"{"a":{"b":2}}"#,
            r#"{"a":1,"b":2"#,
            r#"{"a\"#,
            r#"["a b"]"#,
            r#"["ab"]"#,
            "[1,2]",
            "[2,1]",
            "[[1],2]",
            "[1,]",
            "[]",
            "{}",
            "",
            &deep,
        ];
        let digests: std::collections::BTreeSet<_> = others.into_iter().map(digest).collect();
        assert_eq!(digests.len(), others.len());
    }

    #[test]
    fn each_version_is_compared_by_its_own_hash() {
        let recorded = ArgumentHash { digest: Some(1), version: 1, own: Some(1) };
        assert!(recorded.answers(ArgumentHash { digest: Some(2), ..recorded }));
        assert!(recorded.answers(ArgumentHash { own: None, ..recorded }));
        assert!(!recorded.answers(ArgumentHash { own: Some(2), ..recorded }));
        assert!(recorded.answers(ArgumentHash { version: 2, own: Some(2), ..recorded }));
        assert!(!recorded.answers(ArgumentHash { version: 2, digest: Some(2), ..recorded }));
    }

    #[test]
    #[cfg(feature = "mutants")]
    fn each_planted_bug_is_found() {
        broken::assert_found(&[
            ("OwnHashesPass", each_version_is_compared_by_its_own_hash),
            (
                "OrderOfMembersCounts",
                only_the_order_of_members_and_the_spaces_between_them_do_not_count,
            ),
        ]);
    }

    #[test]
    fn each_form_of_an_argument_hash_is_parsed_again() {
        for (digest, own) in [(Some(1), None), (None, Some(2)), (Some(1), Some(2))] {
            let (argument_hash, mut bytes) = (ArgumentHash { digest, version: 3, own }, Vec::new());
            argument_hash.encode(&mut Writer(&mut bytes));
            let mut reader = Reader::new(&bytes, "argument hash");
            assert_eq!(
                (ArgumentHash::decode(&mut reader), reader.rest()),
                (Ok(Some(argument_hash)), &[][..])
            );
        }
    }
}
