//! Deployments: the payload of their records, and the objects in which storage nodes keep them after the log
//! is trimmed.
//!
//! Folded deployments are appended to the value of an object in the state store. When the value is long
//! enough, the next ones go to another object. So no value becomes too long.

use crate::limits::RECORD_MAX_BYTES;
use crate::state::take_hash;
use crate::transition::Transition;
use crate::{DecodeError, ObjectKey, Reader, SeqNum, Writer};

/// Once the value of an object has this many bytes, further deployments go to the next object.
pub const PART_BYTES: usize = 1 << 20;
/// The most unused binaries that one deployment names. The next deployment names the others.
pub const UNUSED_MAX: usize = 256;

/// The number of hexadecimal digits of a binary's hash.
const HASH_DIGITS: usize = 64;

/// The payload of a deployment's record:
///
/// ```text
/// 0 u8 | count u32 | hash of each unused binary | text
/// ```
///
/// The text is JSON. If there are no unused binaries, the payload is the text alone. Release 0.1.0 writes
/// only such payloads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deployment<'a> {
    /// The hashes of the binaries that no function uses any more after this deployment. A binary that an
    /// earlier deployment has named as unused is left out, unless it was deployed again meanwhile.
    pub unused: Vec<[u8; 32]>,
    /// The functions and tables, as JSON for engines.
    pub text: &'a [u8],
}

impl<'a> Deployment<'a> {
    /// The payload.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        if self.unused.is_empty() {
            return self.text.to_vec();
        }

        let mut payload = Vec::new();
        let mut out = Writer(&mut payload);
        out.u8(0).u32(u32::try_from(self.unused.len()).unwrap_or(u32::MAX));
        for hash in &self.unused {
            out.raw(hash);
        }
        out.raw(self.text);
        payload
    }

    /// Parses a payload.
    pub fn parse(payload: &'a [u8]) -> Result<Self, DecodeError> {
        if payload.first() != Some(&0) {
            return Ok(Self { unused: Vec::new(), text: payload });
        }
        let mut reader = Reader::new(&payload[1..], "deployment");
        let count = reader.count(UNUSED_MAX)?;
        let unused = (0..count).map(|_| take_hash(&mut reader)).collect::<Result<_, _>>()?;
        Ok(Self { unused, text: reader.take_rest() })
    }

    /// The hashes of all binaries that the text may deploy. Storage nodes do not parse the text. So every
    /// word that looks like a hash counts as one.
    pub fn binaries(&self) -> impl Iterator<Item = [u8; 32]> {
        self.text.split(|byte| !byte.is_ascii_hexdigit()).filter_map(parse_hash)
    }
}

fn parse_hash(digits: &[u8]) -> Option<[u8; 32]> {
    if digits.len() != HASH_DIGITS {
        return None;
    }
    let mut hash = [0; 32];
    for (byte, pair) in hash.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(hash)
}

/// The key of an object that holds folded deployments. The objects are numbered from 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part([u8; 4]);

impl Part {
    /// The key of object `number`.
    #[must_use]
    pub const fn new(number: u32) -> Self {
        Self(number.to_be_bytes())
    }

    /// The object with this key. It is in a table that functions cannot use.
    #[must_use]
    pub fn object(&self) -> ObjectKey<'_> {
        // The first object has the empty key, and each of the others has its number.
        let key: &[u8] = if self.0 == [0; 4] { b"" } else { &self.0 };
        ObjectKey { table: "halfmoon.registry", key }
    }
}

/// Appends the payload of a record to an object's value. The record is a deployment, or a change of how a
/// table is logged. A change replaces the earlier one of the same table. So a table that changes often does
/// not fill the object.
pub fn add(value: &mut Vec<u8>, seq: SeqNum, payload: &[u8]) {
    if let Some(table) = Transition::table_of(payload)
        && let Ok(all) = deployments(value)
    {
        let mut others = Vec::with_capacity(value.len());
        for (seq, payload) in all {
            if Transition::table_of(payload) != Some(table) {
                Writer(&mut others).seq(seq).bytes(payload);
            }
        }
        *value = others;
    }

    Writer(value).seq(seq).bytes(payload);
}

/// The deployments in an object's value: the position of each record, and its payload.
pub fn deployments(value: &[u8]) -> Result<Vec<(SeqNum, &[u8])>, DecodeError> {
    let (mut reader, mut found) = (Reader::new(value, "folded deployments"), Vec::new());
    while !reader.rest().is_empty() {
        found.push((reader.seq()?, reader.bytes(RECORD_MAX_BYTES)?));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transition::{LoggingPolicy, Phase};

    #[test]
    fn a_deployment_names_its_binary_and_those_that_it_replaces() {
        let text =
            format!(r#"{{"namespace":"{}","version":"{}"}}"#, "ab".repeat(33), "0c".repeat(32));
        for unused in [vec![], vec![[1; 32], [2; 32]]] {
            let deployment = Deployment { unused, text: text.as_bytes() };
            let payload = deployment.encode();
            assert_eq!(Deployment::parse(&payload).as_ref(), Ok(&deployment));
            assert_eq!(deployment.binaries().collect::<Vec<_>>(), [[0x0c; 32]]);
        }
        assert!(Deployment::parse(&[0, 1, 0, 0, 0, 7]).is_err());
    }

    #[test]
    fn folded_deployments_are_parsed_as_they_were_added() {
        let (mut value, all) = (Vec::new(), [(SeqNum(3), &b"one"[..]), (SeqNum(9), b"")]);
        assert_eq!(deployments(&value), Ok(Vec::new()));
        all.iter().for_each(|(seq, payload)| add(&mut value, *seq, payload));
        assert_eq!(deployments(&value), Ok(all.to_vec()));
        assert!(deployments(&value[..value.len() - 1]).is_err());
    }

    #[test]
    fn only_the_last_change_of_each_table_is_kept() {
        let change = |table: &str, takeovers| {
            let table = table.to_owned();
            let (policy, begins) = (LoggingPolicy::Auto, Some(Phase::Read));
            Transition { table, policy, begins, takeovers, ..Transition::default() }.encode()
        };

        let mut value = Vec::new();
        let (a, b) = (change("a", 1), change("b", 2));
        add(&mut value, SeqNum(1), b"{}");
        add(&mut value, SeqNum(2), &a);
        add(&mut value, SeqNum(3), &b);
        add(&mut value, SeqNum(4), &change("a", 3));

        let found = deployments(&value).unwrap();
        let last = change("a", 3);
        assert_eq!(found, [(SeqNum(1), &b"{}"[..]), (SeqNum(3), &b), (SeqNum(4), &last)]);
    }
}
